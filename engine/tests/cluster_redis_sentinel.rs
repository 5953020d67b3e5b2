//! The clients of Redis Sentinel find a node that serves, and learn of its failure. `tools/verify/redis-libraries` runs real ones.

use std::net::SocketAddr;
use std::time::Duration;

use net::resp::Value;

use crate::harness::{Cluster, Redis, SOON, Secured, Settings, Signal, exchange, replies_of, until};

/// Longer than the pause before a node repeats an announcement.
const QUIET: Duration = Duration::from_secs(4);
const WHERE: &str = "SENTINEL get-master-addr-by-name shop";

fn start() -> Cluster {
    Cluster::start(Settings {
        one_shard: true,
        cores: 2,
        resp: "sentinel_name = \"shop\"",
        ..Settings::default()
    })
}

fn words(words: &[&str]) -> Value {
    Value::Array(words.iter().map(|word| Value::bulk(word.to_string())).collect())
}

fn reply_for(address: SocketAddr) -> Value {
    words(&[&address.ip().to_string(), &address.port().to_string()])
}

fn wait_until_it_names_itself(address: SocketAddr) {
    until("a node to name itself", SOON, || match Redis::connect(address).ask(WHERE) {
        reply if reply == reply_for(address) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn nodes_name_themselves_and_announce_that_after_a_failure() {
    check_announcement(|cluster| cluster.node_mut(1).kill());
}

#[test]
fn silent_node_is_announced_and_listed_as_failed() {
    let cluster = check_announcement(|cluster| cluster.node(1).signal(Signal::Stop));
    let node = cluster.node(2);
    for (port, command, sign) in [
        (node.resp, "SENTINEL SENTINELS shop", "s_down"),
        (node.resp_cluster, "CLUSTER NODES", "master,fail"),
        (node.resp, "INFO replication", "connected_slaves:1"),
    ] {
        until(command, SOON, || match format!("{:?}", Redis::connect(port).ask(command)) {
            reply if reply.contains(sign) => Ok(()),
            reply => Err(reply),
        });
    }
}

/// Checks that node 2 announces itself after node 1 has failed.
fn check_announcement(fail: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = start();
    for node in cluster.nodes() {
        wait_until_it_names_itself(node.resp);
        wait_until_it_names_itself(node.resp_one_shard);
    }
    let others = format!("{:?}", Redis::connect(cluster.node(1).resp).ask("SENTINEL SENTINELS shop"));
    let is_listed = [1, 2, 3].map(|id| others.contains(&format!("\"{}\"", cluster.node(id).resp.port())));
    assert_eq!(is_listed, [false, true, true], "{others}");

    let address = cluster.node(2).resp_one_shard;
    let (host, port) = (address.ip(), address.port());
    let announcement = words(&["message", "+switch-master", &format!("shop {host} {port} {host} {port}")]);
    let mut subscriber = Redis::connect(address);
    assert!(matches!(subscriber.ask("SUBSCRIBE +switch-master"), Value::Array(_)));
    Redis::connect(cluster.node(3).resp).ask("PUBLISH +switch-master forged");
    // The start of the node may still be announced.
    subscriber.stream.set_read_timeout(Some(QUIET)).unwrap();
    while subscriber.stream.peek(&mut [0]).is_ok() {
        assert_eq!(subscriber.read().as_ref(), Some(&announcement));
    }
    subscriber.stream.set_read_timeout(Some(SOON)).unwrap();
    fail(&mut cluster);
    assert_eq!(subscriber.read(), Some(announcement));
    cluster
}

#[test]
fn node_without_a_majority_names_no_master_and_closes_the_connections_of_its_clients() {
    let mut cluster = start();
    let address = cluster.node(3).resp;
    wait_until_it_names_itself(address);
    // One connection for each core.
    let mut clients = [address; 2].map(Redis::connect);
    let mut of_other_port = Redis::connect(cluster.node(3).resp_one_shard);
    cluster.node_mut(1).kill();
    cluster.node_mut(2).kill();
    for client in &mut clients {
        client.stream.set_read_timeout(Some(SOON)).unwrap();
        assert_eq!(client.read(), None);
    }
    let replies = of_other_port.ask_all(&[WHERE, "SENTINEL MASTERS", "ROLE"]);
    assert_eq!(replies[..2], [Value::NullArray, Value::Array(Vec::new())]);
    assert!(matches!(&replies[2], Value::Error(text) if text.starts_with("CLUSTERDOWN")), "{replies:?}");
    cluster.node_mut(1).start();
    wait_until_it_names_itself(address);
}

#[test]
fn user_of_an_application_finds_a_node_with_tls_and_resp3() {
    let cluster = Secured::start("--tls");
    cluster.add_user("app", "+@connection");
    let (address, tls) = (cluster.nodes[0].resp, cluster.tls());
    let request = "HELLO 3 AUTH app app-password\r\nSENTINEL get-master-addr-by-name mymaster\r\nSENTINEL MASTER mymaster\r\n";
    until(
        "the node to name itself",
        SOON,
        || match &replies_of(exchange(address, Some(&tls), request))[..] {
            [_, named, Value::Map(_)] if *named == reply_for(address) => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
}
