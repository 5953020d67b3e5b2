//! `ringkv admin` on a real cluster, in the order an operator would use it: output and exit codes.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::harness::{Cluster, Groups, Settings};

const RINGKV: &str = env!("CARGO_BIN_EXE_ringkv");

/// Exit code and output of a command.
struct Said {
    code: Option<i32>,
    out: String,
    error: String,
}

fn ringkv(cluster: &Cluster, arguments: &str) -> Said {
    let mut command = Command::new(RINGKV);
    command.args(arguments.split_whitespace()).args(["--endpoints", &cluster.endpoints().join(",")]);
    let output = command.output().expect("the binary starts");
    let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let said = Said { code: output.status.code(), out: said(&output.stdout), error: said(&output.stderr) };
    eprintln!("$ ringkv {arguments}\n{}{}", said.out, said.error);
    said
}

fn done(cluster: &Cluster, arguments: &str) -> String {
    let said = ringkv(cluster, arguments);
    assert_eq!(said.code, Some(0), "{arguments}: {}{}", said.out, said.error);
    said.out
}

fn refused(cluster: &Cluster, arguments: &str, code: i32, why: &str) {
    let said = ringkv(cluster, arguments);
    assert_eq!(said.code, Some(code), "{arguments}: {}{}", said.out, said.error);
    assert!(said.error.contains(why), "{arguments}: {}", said.error);
}

fn described(cluster: &Cluster) -> Value {
    let text = done(cluster, "admin describe 1 --output json");
    serde_json::from_str(&text).expect("one JSON document")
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
        done(&cluster, &format!("set key{key} value"));
    }

    let before = described(&cluster);
    let nodes = voters(&before);
    assert_eq!(nodes.len(), 3, "{before}");
    assert_eq!(before["members"][0]["generation"], "initial");
    let newcomer = (1..=4).find(|node| !nodes.contains(node)).expect("three of four");
    let leader = before["leader"].as_u64().expect("a number");
    let follower = *nodes.iter().find(|node| **node != leader).expect("three");

    refused(&cluster, &format!("admin transfer-leader 1 {newcomer}"), 1, "no voting replica");
    refused(&cluster, "admin describe 77", 3, "no shard 77");
    refused(&cluster, "admin snapshot", 2, "<SHARD>");

    let said = done(&cluster, "admin move 1 1,2,3,4 --wait");
    assert!(said.ends_with("all shards are in place\n"), "{said}");
    let with = described(&cluster);
    assert_eq!(voters(&with), (1..=4).collect(), "{with}");
    let founding = |member: &&Value| member["generation"] == "initial";
    assert_eq!(with["members"].as_array().expect("a list").iter().filter(founding).count(), 3, "{with}");

    refused(&cluster, "admin move 1 2", 1, "has 4, and would keep 1; to confirm it, add --yes");
    done(&cluster, &format!("admin move 1 {follower},{newcomer} --yes"));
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
        let said = done(&cluster, &format!("admin {command} --dry-run"));
        assert!(said.contains(&would), "{said}");
        refused(&cluster, &format!("admin {command} --dry-run --wait"), 2, "cannot be used with");
    }
    let said = done(&cluster, &format!("admin transfer-leader 1 {newcomer} --wait"));
    assert_eq!(said, format!("shard 1: node {newcomer} leads\n"));
    wait_for_a_successor(&cluster);
    done(&cluster, "admin transfer-leader 1 --wait");

    let text = done(&cluster, "admin snapshot 1 --wait --output json");
    let snapshot: Value = serde_json::from_str(&text).expect("one JSON document");
    assert_eq!(snapshot["done"], true);
    assert!(
        snapshot["description"]["snapshot"]["index"].as_u64() >= snapshot["index"].as_u64(),
        "{snapshot}"
    );
    done(&cluster, "admin compact 1 --wait");
    assert!(described(&cluster)["first_index"].as_u64() > before["first_index"].as_u64());

    let table = done(&cluster, "admin describe");
    for shard in 0..=2 {
        assert!(table.contains(&format!("shard {shard}: node ")), "{table}");
    }
    let status: Value =
        serde_json::from_str(&done(&cluster, "status --output json")).expect("one JSON document");
    let replicas: BTreeSet<u64> =
        status["shards"][1]["members"].as_array().expect("a list").iter().filter_map(Value::as_u64).collect();
    assert_eq!(replicas, voters(&described(&cluster)), "{status}");
    assert_eq!(done(&cluster, "get key7"), "value\n");
}

#[test]
fn an_operator_looks_at_the_map() {
    let cluster = Cluster::start(Settings { nodes: 3, shards: 2, ..Settings::default() });
    cluster.wait_until_all_shards_have_leaders();
    let table = done(&cluster, "admin map");
    assert!(table.starts_with("epoch ") && table.contains(": 3 nodes, 2 shards\n"), "{table}");
    for line in ["0-8191", "8192-16383", "meta", "no shard is moving"] {
        assert!(table.contains(line), "{line}: {table}");
    }
    for node in cluster.nodes() {
        assert!(table.contains(&node.binary.to_string()), "{table}");
    }
    let reported: Value =
        serde_json::from_str(&done(&cluster, "admin map --output json")).expect("one document");
    assert_eq!(reported["map"]["shards"].as_array().map(Vec::len), Some(3), "{reported}");
    assert_eq!(reported["moving"].as_array().map(Vec::len), Some(0), "{reported}");

    let same =
        done(&cluster, &format!("admin join --dry-run --config {}", cluster.node(2).config_path().display()));
    assert_eq!(same, "node 2 is in the cluster as configured; nothing would change\n");
    refused(&cluster, "admin join --config nowhere.toml", 3, "nowhere.toml");
    refused(&cluster, "admin leave", 2, "<NODE>");
    refused(&cluster, "admin leave 3 --dry-run --wait", 2, "cannot be used with");
    refused(&cluster, "admin move 1", 2, "<NODES>");
    refused(&cluster, "admin split 1 --at slot", 2, "--at");
    refused(&cluster, "admin leave 9", 1, "refused, nothing was changed");
}

/// Returns the nodes on which a shard is placed, according to `admin map`.
fn placed(cluster: &Cluster, shard: usize) -> Vec<u64> {
    let reported: Value =
        serde_json::from_str(&done(cluster, "admin map --output json")).expect("one document");
    let placed = reported["map"]["shards"][shard]["plan"]["placed"].as_array().expect("a list");
    placed.iter().filter_map(Value::as_u64).collect()
}

#[test]
fn an_operator_moves_a_shard_cuts_it_in_two_and_lets_a_node_go() {
    let cluster = Cluster::start(Settings { nodes: 4, replicas: 3, shards: 2, ..Settings::default() });
    cluster.wait_until_all_shards_have_leaders();
    for key in 0..20 {
        done(&cluster, &format!("set key{key} value"));
    }
    let before = voters(&described(&cluster));
    let newcomer = (1..=4).find(|node| !before.contains(node)).expect("three of four");
    let stays = *before.iter().next().expect("three");
    let third = *before.iter().last().expect("three");

    refused(&cluster, "admin move 1 1,9,2", 1, "no node 9");
    refused(&cluster, "admin move 7 1,2,3", 1, "no shard 7");
    refused(&cluster, "admin split 0", 1, "no shard 0 with slots");
    refused(&cluster, "admin split 1 --at 16000", 1, "must be one of the shard's slots");
    refused(&cluster, "admin map --epoch 99", 1, "not available");

    let nodes = format!("{newcomer},{stays},{third}");
    let tried = done(&cluster, &format!("admin move 1 {nodes} --dry-run"));
    assert!(tried.contains(&format!("shard 1 would belong on nodes {nodes}")), "{tried}");
    assert_eq!(voters(&described(&cluster)), before, "nothing was done");
    let moved = done(&cluster, &format!("admin move 1 {nodes} --wait"));
    assert!(moved.ends_with("all shards are in place\n"), "{moved}");
    assert_eq!(voters(&described(&cluster)), [newcomer, stays, third].into());
    assert_eq!(placed(&cluster, 1), [newcomer, stays, third]);
    assert!(done(&cluster, "admin map").contains("pinned"));
    done(&cluster, "admin rebalance --wait");
    assert!(!done(&cluster, "admin map").contains("pinned"));

    let cut = done(&cluster, "admin split 1");
    assert!(cut.contains("shard 1 is split at slot 4096; the slots from there on become shard 3"), "{cut}");
    assert!(cut.ends_with("shard 1 was split into shards 1 and 3\n"), "{cut}");
    let table = done(&cluster, "admin map");
    assert!(table.contains("0-4095 ") && table.contains("4096-8191 "), "{table}");

    let leave = done(&cluster, "admin leave 4 --dry-run");
    assert!(leave.contains("node 4 would move its replicas to other nodes"), "{leave}");
    assert!(done(&cluster, "admin map").contains(": 4 nodes, 3 shards"), "nothing was done");
    let left = done(&cluster, "admin leave 4");
    assert!(left.ends_with("node 4 has left the cluster; its process can be stopped\n"), "{left}");
    assert!(done(&cluster, "admin map").contains(": 3 nodes, 3 shards"));
    assert!(done(&cluster, "admin map --epoch 2").contains(": 4 nodes, 2 shards"));
    refused(&cluster, "admin leave 3", 1, "only 2 nodes would remain");
    for key in 0..20 {
        assert_eq!(done(&cluster, &format!("get key{key}")), "value\n");
    }
}
