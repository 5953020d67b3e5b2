//! Nodes and clients on hosts with names and with IPv6 addresses: names of which not all addresses answer, a
//! node that gets a new address, and redirections that Redis and HTTP clients can follow.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use crate::harness;
use crate::harness::{Cluster, HostNames, RINGKV, Said, Settings, until};

fn name(node: u64) -> String {
    format!("node-{node}.ringkv")
}

/// Runs a command and returns its output.
fn output(program: &str, arguments: &[&str]) -> String {
    Said::run(Command::new(program).args(arguments)).exits(0).out.trim_end().to_owned()
}

/// Replaces the addresses of all nodes by names, as other nodes and clients see them. A node still listens on
/// an IP address, but node 3 listens on all addresses of its name.
fn name_hosts(cluster: &Cluster) {
    for node in cluster.nodes() {
        let text = fs::read_to_string(node.config_path()).expect("it was written");
        let (own, mut listed) = text
            .split_once("[cluster]")
            .map(|(own, rest)| (own.to_owned(), rest.to_owned()))
            .expect("a section");
        for other in cluster.nodes() {
            let addresses = [other.binary, other.peer, other.resp, other.resp_cluster, other.http];
            for address in addresses {
                let named = format!("{}:{}", name(other.id), address.port());
                listed = listed.replace(&address.to_string(), &named);
            }
        }
        let own = if node.id == 3 { own.replace("127.0.0.1:", &format!("{}:", name(3))) } else { own };
        fs::write(node.config_path(), format!("{own}[cluster]{listed}"))
            .expect("the test folder is writable");
    }
}

/// Writes and reads keys of all shards through one address, with the command line.
fn use_keys(endpoint: &str, value: &str) {
    for number in 0..8 {
        let key = format!("key{number}");
        let ask = |arguments: &[&str]| output(RINGKV, &[arguments, &["--endpoints", endpoint]].concat());
        assert_eq!(ask(&["set", &key, value]), "OK");
        assert_eq!(ask(&["get", &key]), value);
    }
}

#[test]
fn hosts_are_found_by_name_and_again_when_they_have_moved() {
    let folder = tempfile::tempdir().expect("a folder");
    let names = match HostNames::mount(folder.path()) {
        Ok(names) => names,
        Err(why) => return eprintln!("SKIPPED, for the test needs host names of its own: {why}"),
    };
    let all: Vec<String> = (1..=3).map(name).collect();
    // Nothing listens on the first address that the resolver returns, nor on the last one.
    let addresses: [&[&str]; 3] =
        [&["::1", "127.0.0.1", "127.0.0.99"], &["::1", "127.0.0.1"], &["127.0.0.1"]];
    let known: Vec<(&str, &[&str])> = all.iter().map(String::as_str).zip(addresses).collect();
    names.set(&known);
    let mut cluster = Cluster::prepare(Settings::default());
    name_hosts(&cluster);
    cluster.start_until_led();
    let map = cluster.map();
    let at = |node: u64, port: u16| format!("{}:{port}", name(node));
    assert_eq!(map.node(2).expect("a node").binary_addr, at(2, cluster.node(2).binary.port()));
    use_keys(&at(1, cluster.node(1).binary.port()), "one");
    let port = cluster.node(1).resp_cluster.port().to_string();
    for number in 0..8 {
        let read = output("redis-cli", &["-c", "-h", &name(1), "-p", &port, "get", &format!("key{number}")]);
        assert_eq!(read, "one", "redis-cli follows names");
    }

    // Node 3 gets another address, with nothing but its name in any configuration.
    cluster.node_mut(3).stop(Duration::from_secs(20));
    let moved: &[&str] = &["127.0.0.3"];
    names.set(&[known[0], known[1], (all[2].as_str(), moved)]);
    let addresses = cluster.node(3).addresses().at(Ipv4Addr::new(127, 0, 0, 3).into());
    cluster.node_mut(3).set_addresses(addresses);
    cluster.node_mut(3).start();
    cluster.wait_until_caught_up(3, Duration::from_secs(30));
    cluster.wait_for_preferred_leaders();
    use_keys(&at(2, cluster.node(2).binary.port()), "two");
    use_keys(&at(3, cluster.node(3).binary.port()), "three");
}

#[test]
fn redirections_to_ipv6_addresses_can_be_followed() {
    let cluster = Cluster::start(Settings { ip: Ipv6Addr::LOCALHOST.into(), ..Settings::default() });
    cluster.wait_for_preferred_leaders();
    use_keys(&cluster.node(1).binary.to_string(), "one");
    let redis = |port: SocketAddr, arguments: &[&str]| {
        let port = port.port().to_string();
        output("redis-cli", &[&["-h", "::1", "-p", &port], arguments].concat())
    };
    let port = cluster.node(1).resp_cluster;
    let mut redirected = 0;
    for number in 0..8 {
        let key = format!("key{number}");
        let told = redis(port, &["get", &key]);
        if let Some(to) = told.strip_prefix("MOVED ").and_then(|told| told.split(' ').nth(1)) {
            let known = |node: &harness::Node| to == format!("::1:{}", node.resp_cluster.port());
            assert!(cluster.nodes().iter().any(known), "{told}");
            redirected += 1;
        }
        assert_eq!(redis(port, &["-c", "get", &key]), "one");
    }
    assert!(redirected > 0, "node 1 does not lead all shards");
    let nodes = redis(port, &["cluster", "nodes"]);
    assert!(nodes.lines().all(|line| line.contains(" ::1:") && line.contains('@')), "{nodes}");
    // redis-benchmark reads CLUSTER NODES.
    let port = port.port().to_string();
    let arguments = ["-h", "::1", "-p", &port, "--cluster", "-t", "set", "-n", "300", "-c", "3", "-q"];
    let measured = output("redis-benchmark", &arguments);
    assert!(measured.contains("requests per second"), "{measured}");
    // An HTTP client that asks for redirections gets an address with brackets.
    until("a redirection to be followed", Duration::from_secs(20), || {
        let http = |number: u64| format!("http://{}/v1/kv/key{number}", cluster.node(2).http);
        let told = (0..8).map(|number| {
            output(
                "curl",
                &["-sgL", "-H", "RingKV-Route: redirect", "-w", " %{num_redirects}", &http(number)],
            )
        });
        let told: Vec<String> = told.collect();
        assert!(told.iter().all(|it| it.starts_with("one ")), "{told:?}");
        if told.iter().any(|it| it == "one 1") { Ok(()) } else { Err(format!("{told:?}")) }
    });
}
