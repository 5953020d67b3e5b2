//! The first steps of a new user: redis-cli on one node while another node is stopped, written to, restarted,
//! and read.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use crate::harness::{Cluster, Said, Settings, until};

/// Runs redis-cli and returns its output.
fn redis_cli(address: SocketAddr, arguments: &[&str]) -> String {
    let mut command = Command::new("redis-cli");
    command.args(["-h", &address.ip().to_string(), "-p", &address.port().to_string()]).args(arguments);
    Said::of(command, 0).out.trim_end().to_owned()
}

#[test]
fn redis_cli_reads_and_writes_while_a_node_is_down() {
    // The reads after a stop or a restart are not retried, and may meet an election.
    let mut cluster = Cluster::start(Settings { request_timeout_ms: 15_000, ..Settings::default() });
    cluster.wait_for_preferred_leaders();
    let plain = |cluster: &Cluster, node| cluster.node(node).resp;
    assert_eq!(redis_cli(plain(&cluster, 1), &["set", "mykey", "myvalue"]), "OK");
    assert_eq!(redis_cli(plain(&cluster, 1), &["get", "mykey"]), "myvalue");
    assert_eq!(redis_cli(plain(&cluster, 2), &["get", "mykey"]), "myvalue", "any node serves every key");
    for number in 0..20 {
        assert_eq!(redis_cli(plain(&cluster, 3), &["set", &format!("key{number}"), "v"]), "OK");
    }
    let keys: BTreeSet<String> =
        redis_cli(plain(&cluster, 1), &["KEYS", "*"]).lines().map(str::to_owned).collect();
    let mut wanted: BTreeSet<String> = (0..20).map(|number| format!("key{number}")).collect();
    wanted.insert("mykey".to_owned());
    assert_eq!(keys, wanted);

    for stopped in 1..=3 {
        let others: Vec<u64> = (1..=3).filter(|node| *node != stopped).collect();
        cluster.node_mut(stopped).stop(Duration::from_secs(20));
        let value = format!("while {stopped} was down");
        // Errors while there is no leader are retried, as users would do.
        until("a write while a node is down", Duration::from_secs(20), || {
            match redis_cli(plain(&cluster, others[0]), &["set", "mykey", &value]) {
                said if said == "OK" => Ok(()),
                said => Err(said),
            }
        });
        assert_eq!(redis_cli(plain(&cluster, others[1]), &["get", "mykey"]), value);
        cluster.node_mut(stopped).start();
        until("the node to serve again", Duration::from_secs(20), || {
            cluster.node(stopped).status().map_err(|error| error.to_string())?;
            cluster.leaders().map(|_| ())
        });
        assert_eq!(
            redis_cli(plain(&cluster, stopped), &["get", "mykey"]),
            value,
            "read at the node that was down"
        );
    }
}

#[test]
fn redis_cli_follows_the_cluster() {
    let cluster = Cluster::start(Settings::default());
    cluster.wait_for_preferred_leaders();
    let address = cluster.node(1).resp_cluster;
    for number in 0..20 {
        let (key, value) = (format!("key{number}"), format!("value{number}"));
        assert_eq!(redis_cli(address, &["-c", "set", &key, &value]), "OK");
        assert_eq!(redis_cli(address, &["-c", "get", &key]), value);
    }
    // Without `-c`, redis-cli shows the redirection.
    let moved = (0..20).map(|number| redis_cli(address, &["get", &format!("key{number}")]));
    let ports: BTreeSet<String> = cluster.nodes().iter().map(|node| node.resp_cluster.to_string()).collect();
    let moved: Vec<String> = moved.filter(|said| said.starts_with("MOVED ")).collect();
    assert!(!moved.is_empty(), "no key of twenty was elsewhere");
    for said in moved {
        let to = said.split_whitespace().nth(2).expect("MOVED slot address");
        assert!(ports.contains(to), "{said}");
    }
    let checked = redis_cli(address, &["--cluster", "check", &address.to_string()]);
    assert!(checked.contains("[OK] All 16384 slots covered."), "{checked}");
}
