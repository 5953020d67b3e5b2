//! `ringkv admin` on a real cluster, in the order an operator would use it: output and exit codes.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use crate::harness::{Cluster, Groups, Settings};

fn described(cluster: &Cluster) -> Value {
    cluster.run(0, "admin describe 1 --output json").json()
}

fn voters(described: &Value) -> BTreeSet<u64> {
    let members = described["members"].as_array().expect("a list");
    let voters = members.iter().filter(|member| member["role"] == "voter");
    voters.map(|member| member["node"].as_u64().expect("a number")).collect()
}

/// Waits until the leader of shard 1 can hand over: another voter must have acknowledged its first entry.
fn wait_for_a_successor(cluster: &Cluster) {
    Groups::at(cluster.endpoints()).wait("the other voter to follow", 1, Duration::from_secs(20), |group| {
        group.members.iter().all(|member| member.is_active && member.lag == 0).then_some(())
    });
}

#[test]
fn an_operator_moves_a_replica_and_a_leader_and_looks_after_the_log() {
    let cluster = Cluster::start(Settings { nodes: 4, replicas: 3, shards: 2, ..Settings::default() });
    cluster.wait_until_all_shards_have_leaders();
    for key in 0..40 {
        cluster.run(0, &format!("set key{key} value"));
    }

    let before = described(&cluster);
    let nodes = voters(&before);
    assert_eq!(nodes.len(), 3, "{before}");
    assert_eq!(before["members"][0]["generation"], "initial");
    let newcomer = (1..=4).find(|node| !nodes.contains(node)).expect("three of four");
    let leader = before["leader"].as_u64().expect("a number");
    let follower = *nodes.iter().find(|node| **node != leader).expect("three");

    cluster.run(1, &format!("admin transfer-leader 1 {newcomer}")).complains("no voting replica");
    cluster.run(3, "admin describe 77").complains("no shard 77");
    cluster.run(2, "admin snapshot").complains("<SHARD>");

    let said = cluster.run(0, "admin move 1 1,2,3,4 --wait").out;
    assert!(said.ends_with("all shards are in place\n"), "{said}");
    let with = described(&cluster);
    assert_eq!(voters(&with), (1..=4).collect(), "{with}");
    let founding = |member: &&Value| member["generation"] == "initial";
    assert_eq!(with["members"].as_array().expect("a list").iter().filter(founding).count(), 3, "{with}");

    cluster.run(1, "admin move 1 2").complains("has 4, and would keep 1; to confirm it, add --yes");
    cluster.run(0, &format!("admin move 1 {follower},{newcomer} --yes"));
    let without = described(&cluster);
    assert_eq!(voters(&without), [follower, newcomer].into(), "{without}");

    for (command, would) in [
        (
            format!("transfer-leader 1 {newcomer}"),
            format!("would transfer the leadership to node {newcomer}"),
        ),
        ("snapshot 1".to_owned(), "would take a snapshot".to_owned()),
        ("compact 1".to_owned(), "would delete the log entries".to_owned()),
    ] {
        let said = cluster.run(0, &format!("admin {command} --dry-run")).out;
        assert!(said.contains(&would), "{said}");
        cluster.run(2, &format!("admin {command} --dry-run --wait")).complains("cannot be used with");
    }
    let said = cluster.run(0, &format!("admin transfer-leader 1 {newcomer} --wait")).out;
    assert_eq!(said, format!("shard 1: node {newcomer} leads\n"));
    wait_for_a_successor(&cluster);
    cluster.run(0, "admin transfer-leader 1 --wait");

    let text = cluster.run(0, "admin snapshot 1 --wait --output json").out;
    let snapshot: Value = serde_json::from_str(&text).expect("one JSON document");
    assert_eq!(snapshot["done"], true);
    assert!(
        snapshot["description"]["snapshot"]["index"].as_u64() >= snapshot["index"].as_u64(),
        "{snapshot}"
    );
    cluster.run(0, "admin compact 1 --wait");
    assert!(described(&cluster)["first_index"].as_u64() > before["first_index"].as_u64());

    let table = cluster.run(0, "admin describe").out;
    for shard in 0..=2 {
        assert!(table.contains(&format!("shard {shard}: node ")), "{table}");
    }
    let status: Value = cluster.run(0, "status --output json").json();
    let replicas: BTreeSet<u64> =
        status["shards"][1]["members"].as_array().expect("a list").iter().filter_map(Value::as_u64).collect();
    assert_eq!(replicas, voters(&described(&cluster)), "{status}");
    assert_eq!(cluster.run(0, "get key7").out, "value\n");
}

#[test]
fn an_operator_looks_at_the_map() {
    let cluster = Cluster::start(Settings { nodes: 3, shards: 2, ..Settings::default() });
    cluster.wait_until_all_shards_have_leaders();
    let table = cluster.run(0, "admin map").out;
    assert!(table.starts_with("epoch ") && table.contains(": 3 nodes, 2 shards\n"), "{table}");
    for line in ["0-8191", "8192-16383", "meta", "no shard is moving"] {
        assert!(table.contains(line), "{line}: {table}");
    }
    for node in cluster.nodes() {
        assert!(table.contains(&node.binary.to_string()), "{table}");
    }
    let reported: Value = cluster.run(0, "admin map --output json").json();
    assert_eq!(reported["map"]["shards"].as_array().map(Vec::len), Some(3), "{reported}");
    assert_eq!(reported["moving"].as_array().map(Vec::len), Some(0), "{reported}");

    let same = cluster
        .run(0, &format!("admin join --dry-run --config {}", cluster.node(2).config_path().display()))
        .out;
    assert_eq!(same, "node 2 is in the cluster as configured; nothing would change\n");
    cluster.run(3, "admin join --config nowhere.toml").complains("nowhere.toml");
    cluster.run(2, "admin leave").complains("<NODE>");
    cluster.run(2, "admin leave 3 --dry-run --wait").complains("cannot be used with");
    cluster.run(2, "admin move 1").complains("<NODES>");
    cluster.run(2, "admin split 1 --at slot").complains("--at");
    cluster.run(1, "admin leave 9").complains("refused, nothing was changed");
}

/// Returns the nodes on which a shard is placed, according to `admin map`.
fn placed(cluster: &Cluster, shard: usize) -> Vec<u64> {
    let reported: Value = cluster.run(0, "admin map --output json").json();
    let placed = reported["map"]["shards"][shard]["plan"]["placed"].as_array().expect("a list");
    placed.iter().filter_map(Value::as_u64).collect()
}

#[test]
fn an_operator_moves_a_shard_cuts_it_in_two_and_lets_a_node_go() {
    let cluster = Cluster::start(Settings { nodes: 4, replicas: 3, shards: 2, ..Settings::default() });
    cluster.wait_until_all_shards_have_leaders();
    for key in 0..20 {
        cluster.run(0, &format!("set key{key} value"));
    }
    let before = voters(&described(&cluster));
    let newcomer = (1..=4).find(|node| !before.contains(node)).expect("three of four");
    let stays = *before.iter().next().expect("three");
    let third = *before.iter().last().expect("three");

    cluster.run(1, "admin move 1 1,9,2").complains("no node 9");
    cluster.run(1, "admin move 7 1,2,3").complains("no shard 7");
    cluster.run(1, "admin split 0").complains("no shard 0 with slots");
    cluster.run(1, "admin split 1 --at 16000").complains("must be one of the shard's slots");
    cluster.run(1, "admin map --epoch 99").complains("not available");

    let nodes = format!("{newcomer},{stays},{third}");
    let tried = cluster.run(0, &format!("admin move 1 {nodes} --dry-run")).out;
    assert!(tried.contains(&format!("shard 1 would belong on nodes {nodes}")), "{tried}");
    assert_eq!(voters(&described(&cluster)), before, "nothing was done");
    let moved = cluster.run(0, &format!("admin move 1 {nodes} --wait")).out;
    assert!(moved.ends_with("all shards are in place\n"), "{moved}");
    assert_eq!(voters(&described(&cluster)), [newcomer, stays, third].into());
    assert_eq!(placed(&cluster, 1), [newcomer, stays, third]);
    assert!(cluster.run(0, "admin map").out.contains("pinned"));
    cluster.run(0, "admin rebalance --wait");
    assert!(!cluster.run(0, "admin map").out.contains("pinned"));

    let cut = cluster.run(0, "admin split 1").out;
    assert!(cut.contains("shard 1 is split at slot 4096; the slots from there on become shard 3"), "{cut}");
    assert!(cut.ends_with("shard 1 was split into shards 1 and 3\n"), "{cut}");
    let table = cluster.run(0, "admin map").out;
    assert!(table.contains("0-4095 ") && table.contains("4096-8191 "), "{table}");

    let leave = cluster.run(0, "admin leave 4 --dry-run").out;
    assert!(leave.contains("node 4 would move its replicas to other nodes"), "{leave}");
    assert!(cluster.run(0, "admin map").out.contains(": 4 nodes, 3 shards"), "nothing was done");
    let left = cluster.run(0, "admin leave 4").out;
    assert!(left.ends_with("node 4 has left the cluster; its process can be stopped\n"), "{left}");
    assert!(cluster.run(0, "admin map").out.contains(": 3 nodes, 3 shards"));
    assert!(cluster.run(0, "admin map --epoch 2").out.contains(": 4 nodes, 2 shards"));
    cluster.run(1, "admin leave 3").complains("only 2 nodes would remain");
    for key in 0..20 {
        assert_eq!(cluster.run(0, &format!("get key{key}")).out, "value\n");
    }
}
