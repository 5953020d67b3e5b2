//! A node that has missed the removal of a user must not let that user in.

use std::fs;
use std::net::TcpStream;
use std::time::Duration;

use engine::data_dir::map_file;
use net::protocol::ClusterOp;
use net::resp::Value;

use crate::harness::{Cluster, Redis, Settings, Signal, Topology, until};

const SOON: Duration = Duration::from_secs(60);
const LOGIN: &str = "AUTH former secret";
const COMMANDS: [&str; 2] = ["SET k by-former", "ACL SETUSER former on >secret ~* +@all"];

/// Starts a cluster with a secret, in which the last node has no replica, and has saved the user `former`.
fn start() -> (Cluster, u64) {
    let mut cluster = Cluster::prepare(Settings {
        nodes: 2,
        shards: 1,
        replicas: 1,
        request_timeout_ms: 3_000,
        ..Settings::default()
    });
    let secret = cluster.node(1).config_path().with_file_name("secret");
    fs::write(&secret, "0123456789abcdef".repeat(4)).unwrap();
    fs::set_permissions(&secret, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    for node in cluster.nodes() {
        let config = fs::read_to_string(node.config_path()).unwrap();
        fs::write(node.config_path(), format!("{config}\n[security]\nsecret_file = {secret:?}\n")).unwrap();
    }
    cluster.start_all();
    cluster.wait_until_all_shards_have_leaders();
    let topology = Topology::at(cluster.endpoints());
    until("the cluster to answer", SOON, || topology.account());
    (0..=1).for_each(|shard| drop(topology.place(shard, &[1].into(), SOON)));
    succeed(&cluster, 1, COMMANDS[1]);
    until("node 2 to save the user", SOON, || {
        let saved = map_file::read(&cluster.node(2).data_dir()).unwrap();
        saved.filter(|map| map.users.contains_key("former")).map(drop).ok_or_else(String::new)
    });
    (cluster, 2)
}

/// Repeats a command of the user `default` until it succeeds.
fn succeed(cluster: &Cluster, node: u64, command: &str) -> Value {
    until(command, SOON, || match Redis::connect(cluster.node(node).resp).ask(command) {
        Value::Error(error) => Err(format!("{error:?}")),
        reply => Ok(reply),
    })
}

/// Reads the replies to [`COMMANDS`], and checks that they had no effect.
fn assert_refused(cluster: &Cluster, mut former: Redis) {
    let replies: Vec<Value> = COMMANDS.iter().map_while(|_| former.read()).collect();
    assert!(!replies.contains(&Value::OK), "{replies:?}");
    assert_eq!(succeed(cluster, 1, "EXISTS k"), Value::Integer(0));
    assert_eq!(succeed(cluster, 1, "ACL DELUSER former"), Value::Integer(0));
}

#[test]
fn a_removed_user_does_not_get_in_through_a_node_that_starts() {
    let (mut cluster, node) = start();
    cluster.node_mut(node).kill();
    assert_eq!(succeed(&cluster, 1, "ACL DELUSER former"), Value::Integer(1));
    // The node checks the commands before the new map can reach it.
    cluster.node(1).signal(Signal::Stop);
    cluster.node_mut(node).start();
    let port = cluster.node(node).resp;
    until("the port to be open", SOON, || TcpStream::connect(port).map_err(|error| error.to_string()));
    let mut former = Redis::connect(port);
    former.send(&[LOGIN, COMMANDS[0], COMMANDS[1]]);
    assert_eq!(former.read(), Some(Value::OK), "the node has the saved users");
    cluster.node(1).signal(Signal::Continue);
    assert_refused(&cluster, former);
    assert_eq!(succeed(&cluster, node, "SET other v"), Value::OK);
}

#[test]
fn a_removed_user_does_not_get_in_through_a_node_that_has_left() {
    let (cluster, node) = start();
    let mut former = Redis::connect(cluster.node(node).resp);
    assert_eq!(former.ask(LOGIN), Value::OK);
    let topology = Topology::at(vec![cluster.node(1).binary.to_string()]);
    topology.change(&ClusterOp::Leave { node, stay: false, dry_run: false });
    topology.wait_until_settled(&[1].into(), SOON, |_| {});
    assert_eq!(succeed(&cluster, 1, "ACL DELUSER former"), Value::Integer(1));
    former.send(&COMMANDS);
    assert_refused(&cluster, former);
}
