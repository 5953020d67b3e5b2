//! Broken links between nodes that all run: packets are dropped between network namespaces.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use net::peer::{PeerEncoder, PeerHello, Purpose, RelayTarget, decode_peer_hello_reply};
use net::protocol::decode_error;
use net::resp::Value;

use crate::client::Http;
use crate::harness::{
    Cluster, FakePeer, Hosts, Node, Redis, SOON, Secured, Settings, Wire, exchange, extent, frames_of,
    replies_of, time_limit, until,
};

/// Time after a cut within which every key is served through every node.
const OUTAGE_MAX: Duration = Duration::from_secs(5);
/// Enough keys for all shards.
const KEYS: usize = 24;

/// Starts nodes on hosts of their own, with more options of `ringkv init`.
fn start(count: usize, options: &str) -> Option<(Secured, Hosts)> {
    let mut cluster = Secured::prepare();
    let hosts = Hosts::new(&cluster.network, count);
    let hosts =
        hosts.inspect_err(|why| eprintln!("SKIPPED, for the test needs a network of its own: {why}")).ok()?;
    let nodes: String = (1..=count).map(|id| format!(" --node {id}=10.0.0.{id}")).collect();
    cluster.run(&format!("ringkv init --out shop --cluster shop --no-sizing {options}{nodes}"));
    // A request waits while its node finds a relay. That takes 3 of the default 5 s, and on a busy machine all of them.
    let timeout = extent(30_000, 5_000);
    cluster.run(&format!(
        "sed -i 's/^request_timeout_ms = 5000/request_timeout_ms = {timeout}/' shop/node-*/ringkv.toml"
    ));
    (1..=count).for_each(|id| hosts.on(id, || cluster.start_node(id, &[])));
    wait_until_well(&cluster);
    Some((cluster, hosts))
}

fn wait_until_well(cluster: &Secured) {
    until("all links to work", SOON, || cluster.try_run("ringkv status --profile shop/admin"));
}

/// Waits until `ringkv status` fails with all these lines.
fn wait_for_faults(cluster: &Secured, faults: &[&str]) {
    until("the status to name the links", SOON, || {
        let text = cluster.try_run("ringkv status --profile shop/admin || echo exit code $?")?;
        let is_named = text.ends_with("exit code 1") && faults.iter().all(|fault| text.contains(fault));
        is_named.then_some(()).ok_or(text)
    });
}

/// Waits until every key is incremented through every node, each exactly once. `login` is the first command.
fn increment_everywhere(cluster: &Secured, login: &str, name: &str) {
    let (begun, tls) = (Instant::now(), cluster.profile("admin").credentials.tls);
    for node in &cluster.nodes {
        let commands: String = (0..KEYS).map(|key| format!("INCR {name}{key}\r\n")).collect();
        let replies = replies_of(exchange(node.resp, tls.as_ref(), format!("{login}\r\n{commands}")));
        assert_eq!(replies[1..], vec![Value::Integer(node.id.try_into().unwrap()); KEYS], "node {}", node.id);
    }
    eprintln!("{name}: all keys were served through all nodes after {:?}", begun.elapsed());
    assert!(begun.elapsed() < time_limit(OUTAGE_MAX));
}

/// Checks HTTP, blocking commands and messages from one node to another.
fn use_other_commands(from: &Node, to: &Node) {
    let (mut near, mut far) = (Http::connect(from.http, SOON), Http::connect(to.http, SOON));
    let (mut sender, mut receiver) = (Redis::connect(from.resp), Redis::connect(to.resp));
    for key in 0..KEYS {
        let (target, value) = (format!("/v1/kv/large{key}"), format!("{}-{key} ", from.id).repeat(20_000));
        assert!(near.request("PUT", &target, &[], value.as_bytes()).status < 300);
        assert!(far.get(&target).body == value.as_bytes());
        receiver.send(&[&format!("BLPOP queue{key} 15")]);
        assert_eq!(sender.ask(&format!("RPUSH queue{key} job")), Value::Integer(1));
        assert!(matches!(receiver.read(), Some(Value::Array(popped)) if popped.len() == 2));
    }
    receiver.ask(&format!("SUBSCRIBE news{}", to.id));
    sender.ask_until(&format!("PUBLISH news{} hello", to.id), SOON, |it| *it == Value::Integer(1));
    assert!(matches!(receiver.read(), Some(Value::Array(parts)) if parts[2] == Value::Bulk("hello".into())));
    assert_eq!(near.get("/ready").status, 200);
}

#[test]
fn link_that_fails_in_one_direction_stops_nothing() {
    let Some((mut cluster, hosts)) = start(3, "--shards 6") else { return };
    increment_everywhere(&cluster, "PING", "intact");
    hosts.cut(1, 2, "");
    increment_everywhere(&cluster, "PING", "cut");
    let faults =
        ["node 1 cannot reach node 2 directly; node 3 relays", "node 2 cannot reach node 1 directly"];
    wait_for_faults(&cluster, &faults);
    use_other_commands(&cluster.nodes[0], &cluster.nodes[1]);
    use_other_commands(&cluster.nodes[1], &cluster.nodes[0]);
    let relayed = cluster.nodes.iter().map(|node| node.metric("ringkv_peer_relayed").unwrap());
    assert_eq!(Vec::from_iter(relayed), [1, 1, 0]);
    let refusal = cluster.try_run("ringkv status --profile shop/admin --can-stop 3").unwrap_err();
    assert!(refusal.contains("node 1 reaches node 2 through node 3"), "{refusal}");

    // Node 1 may stop only if the replicas behind the link vote and keep up, here after the loss of their disk.
    cluster.nodes[1].kill();
    cluster.run("rm -r data/node-2");
    hosts.on(2, || cluster.start_node(2, &[]));
    cluster.run("ringkv status --profile shop/admin --can-stop 1 --wait 60");
    wait_for_faults(&cluster, &faults);

    hosts.cut(1, 3, "");
    wait_for_faults(&cluster, &["node 1 cannot reach node 2;", "node 1 cannot reach node 3;"]);
    assert_eq!(Http::connect(cluster.nodes[0].http, SOON).get("/ready").status, 503);
    assert_eq!(cluster.nodes[0].metric("ringkv_peer_reachable").unwrap(), 0);
    hosts.repair();
    wait_until_well(&cluster);
    increment_everywhere(&cluster, "PING", "repaired");
}

#[test]
fn five_nodes_with_tls_forward_around_several_broken_links() {
    let Some((cluster, hosts)) = start(5, "--tls --shards 5 --replicas 3 --cores 2") else { return };
    cluster.add_user("app", "~* +@all");
    let login = "AUTH app app-password";
    increment_everywhere(&cluster, login, "intact");
    for (from, to) in [(1, 2), (2, 1), (3, 1)] {
        hosts.cut(from, to, "");
    }
    increment_everywhere(&cluster, login, "cut");
    wait_for_faults(
        &cluster,
        &["node 1 cannot reach node 2 directly", "node 1 cannot reach node 3 directly"],
    );
    // A firewall that blocks only forwarded requests. The first of them reveals it.
    hosts.cut(5, 4, "dport 7051");
    increment_everywhere(&cluster, login, "blocked");
    wait_for_faults(&cluster, &["node 5 cannot reach node 4 directly"]);
    cluster.add_user("other", "~* +@read");
}

/// Asks node 3, in the name of node `from`, to relay to the binary port of `node`. Returns the address or the refusal.
fn ask_relay(cluster: &Cluster, from: u64, node: u64) -> Result<Option<String>, String> {
    let (relay_to, mut frame) = (Some(RelayTarget { node, is_binary: true }), BytesMut::new());
    let hello = PeerHello { purpose: Purpose::Identity, relay_to, ..FakePeer::hello(from, "tested") };
    PeerEncoder::new(0, 1 << 20).hello(&hello, &mut frame).unwrap();
    let reply = frames_of(exchange(cluster.node(3).peer, None, frame)).remove(0);
    decode_peer_hello_reply(&reply).map(|it| it.relayed_to).map_err(|_| decode_error(&reply).unwrap().message)
}

#[test]
fn node_relays_although_clients_have_all_connections() {
    let cluster = Cluster::start(Settings { shards: 1, connections_max: 20, ..Settings::default() });
    let clients = Vec::from_iter((0..40).filter_map(|_| Wire::connect(cluster.node(3).binary, None).ok()));
    assert!((1..=20).contains(&clients.len()), "{} clients", clients.len());
    assert_eq!(ask_relay(&cluster, 1, 2), Ok(Some(cluster.node(2).binary.to_string())));
}

#[test]
fn node_relays_only_between_nodes_of_its_cluster() {
    let cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    let ask = |from, node| ask_relay(&cluster, from, node);
    assert_eq!(ask(1, 2), Ok(Some(cluster.node(2).binary.to_string())));
    assert!(ask(9, 2).unwrap_err().contains("node 9 is not in this node's cluster map"));
    assert_eq!(ask(1, 9), Err("node 9 is not in its cluster map".to_owned()));
}
