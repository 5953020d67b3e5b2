//! The commands and options of earlier releases do what they did, and name their present form.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use engine_node::config::Config;
use serde_json::Value;

use super::{RINGKV, done, repository, ringkv, run};
use crate::harness::{Cluster, Groups, Redis, Settings, Topology, until, voters};

const SOON: Duration = Duration::from_secs(60);

/// Runs a command in an earlier form, which must succeed and name `present` on standard error. Returns its output.
#[track_caller]
fn earlier(cluster: &Cluster, arguments: &str, present: &str) -> String {
    let ran = done(cluster, arguments);
    assert!(ran.error.contains(&format!("the present form is `{present}")), "{arguments}: {ran:?}");
    assert!(!ran.out.contains("hint"), "{arguments}: {ran:?}");
    ran.out
}

#[track_caller]
fn fails(cluster: &Cluster, arguments: &str, code: i32, why: &str) {
    let ran = ringkv(cluster, arguments);
    assert!(ran.code == Some(code) && ran.error.contains(why), "{arguments}: {ran:?}");
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("one JSON document")
}

fn nodes_of(cluster: &Cluster, shard: u32) -> BTreeSet<u64> {
    Groups::at(cluster.endpoints())
        .wait("a leader", shard, SOON, |group| Some(voters(group).into_keys().collect()))
}

#[test]
fn replicas_are_added_and_removed_one_by_one() {
    let cluster = Cluster::start(Settings { shards: 1, replicas: 1, ..Settings::default() });
    done(&cluster, "set key value");
    let first = *nodes_of(&cluster, 1).first().expect("one replica");
    let (second, third) = (first % 3 + 1, (first + 1) % 3 + 1);
    let on = |node: u64| format!("--shard 1 --node {node}");

    fails(&cluster, &format!("admin add-replica {}", on(first)), 1, "already has a replica");
    fails(&cluster, &format!("admin add-replica {}", on(9)), 1, "no node 9");
    fails(&cluster, "admin add-replica --shard 7 --node 1", 3, "no shard 7");
    fails(&cluster, &format!("admin remove-replica {} --yes", on(second)), 1, "has no replica");
    fails(&cluster, &format!("admin remove-replica {} --yes", on(first)), 1, "the only replica");

    // The second change does not undo the first, which has only begun.
    let begun =
        json(&earlier(&cluster, &format!("admin add-replica {} --output json", on(second)), "admin move"));
    assert!(begun["begun"] == true && begun["done"] == false && begun["node"] == second, "{begun}");
    let added = earlier(&cluster, &format!("admin add-replica {} --wait", on(third)), "admin move");
    assert_eq!(added, format!("shard 1: node {third} has a replica that votes\n"));
    Groups::at(cluster.endpoints()).wait_for_voters(1, &[1, 2, 3].into(), SOON);

    fails(&cluster, &format!("admin remove-replica {}", on(first)), 1, "add --yes");
    let removed =
        earlier(&cluster, &format!("admin remove-replica {} --wait --yes", on(first)), "admin move");
    assert_eq!(removed, format!("shard 1: node {first} has no replica any more\n"));
    assert_eq!(nodes_of(&cluster, 1), [second, third].into());
    assert_eq!(done(&cluster, "get key").out, "value\n");
}

#[test]
fn the_replica_of_a_failed_node_is_replaced_by_adding_and_removing() {
    let mut cluster = Cluster::start(Settings { nodes: 4, shards: 1, replicas: 3, ..Settings::default() });
    done(&cluster, "set key value");
    let mut nodes = nodes_of(&cluster, 1);
    let spare = (1..=4).find(|node| !nodes.contains(node)).expect("three of four");
    let failed = nodes.pop_last().expect("three");
    cluster.node_mut(failed).kill();
    let topology = Topology::at(cluster.endpoints());
    until("the cluster to miss the node", SOON, || {
        let silent = topology.account()?.silent_ms;
        if silent.keys().eq([&failed]) { Ok(()) } else { Err(format!("{silent:?}")) }
    });
    done(&cluster, &format!("admin add-replica --shard 1 --node {spare} --wait"));
    done(&cluster, &format!("admin remove-replica --shard 1 --node {failed} --wait --yes"));
    nodes.insert(spare);
    assert_eq!(nodes_of(&cluster, 1), nodes);
    assert_eq!(done(&cluster, "get key").out, "value\n");
}

#[test]
fn shards_and_nodes_are_named_by_options() {
    let cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    done(&cluster, "set key value");
    let before = json(&earlier(&cluster, "admin describe --shard 1 --output json", "SHARD"));
    assert_eq!(before["shard"], 1, "{before}");

    let snapshot = json(&earlier(&cluster, "admin snapshot --shard 1 --wait --output json", "SHARD"));
    assert!(snapshot["begun"] == true && snapshot["done"] == true, "{snapshot}");
    assert!(
        snapshot["description"]["snapshot"]["index"].as_u64() >= before["applied"].as_u64(),
        "{snapshot}"
    );
    let compacted = json(&earlier(&cluster, "admin compact --shard 1 --wait --output json", "SHARD"));
    assert!(compacted["description"]["first_index"].as_u64() > before["first_index"].as_u64(), "{compacted}");

    let next = before["leader"].as_u64().expect("a number") % 3 + 1;
    let moved = earlier(&cluster, &format!("admin transfer-leader --shard 1 --node {next} --wait"), "NODE");
    assert_eq!(moved, format!("shard 1: node {next} leads\n"));
    fails(&cluster, "admin transfer-leader --shard 1 --node 9", 1, "node 9");
    assert!(!done(&cluster, "admin describe 1").error.contains("hint"));
}

#[test]
fn the_timeout_of_the_earlier_form_ends_the_wait() {
    let mut cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    // No majority of the remaining nodes can confirm this change of the voters.
    let leaders = cluster.wait_for_preferred_leaders();
    let third = 6 - leaders[&0] - leaders[&1];
    done(&cluster, &format!("admin move 1 {},{third} --wait --yes", leaders[&1]));
    cluster.node_mut(third).kill();
    let ran =
        ringkv(&cluster, &format!("admin remove-replica --shard 1 --node {third} --wait --yes --timeout 5"));
    assert!(ran.code == Some(4) && ran.error.contains("not complete after 5 s"), "{ran:?}");
}

#[test]
fn changes_of_the_cluster_are_watched() {
    let cluster = Cluster::start(Settings { shards: 1, replicas: 2, ..Settings::default() });
    done(&cluster, "set key value");
    let settled = "all shards are in place\n";
    assert!(earlier(&cluster, "admin move 1 3,1 --watch", "--wait").ends_with(settled));
    assert_eq!(nodes_of(&cluster, 1), [1, 3].into());
    assert!(earlier(&cluster, "admin split 1 --watch", "--wait").ends_with("split into shards 1 and 2\n"));
    assert!(earlier(&cluster, "admin join --config ringkv.toml --watch", "--wait").ends_with(settled));

    let is_leaving =
        || json(&done(&cluster, "admin map --output json").out)["map"]["nodes"][2]["leaving"] == true;
    done(&cluster, "admin leave 3 --no-wait");
    assert!(is_leaving());
    assert!(earlier(&cluster, "admin leave 3 --stay --watch", "--cancel").ends_with(settled));
    assert!(!is_leaving());
    assert!(earlier(&cluster, "admin rebalance --watch", "--wait").ends_with(settled));
    fails(&cluster, "admin rebalance --watch --dry-run", 2, "cannot be used with");
    assert_eq!(done(&cluster, "get key").out, "value\n");
}

#[test]
fn init_writes_the_password_and_warns() {
    let ran = run(Command::new(RINGKV).args(["init", "-", "--password", "sesame"]));
    assert!(ran.code == Some(0) && ran.error.contains("warning") && !ran.error.contains("sesame"), "{ran:?}");
    Config::parse(&ran.out, Path::new("ringkv.toml")).expect("a valid configuration");
    let written: toml::Table = ran.out.parse().expect("TOML");
    assert_eq!(written["resp"]["password"].as_str(), Some("sesame"));
}

#[test]
fn the_check_script_calls_doctor() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let check = |more: &[&str]| {
        let mut command = Command::new(repository().join("linux-tuning/check"));
        run(command.env("RINGKV_BIN", RINGKV).arg("--data").arg(dir.path()).args(more))
    };
    let (all, quiet) = (check(&[]), check(&["--quiet"]));
    let is_good = |line: &str| line.starts_with("ok ");
    assert!(all.out.lines().any(is_good) && all.error.contains("ringkv doctor"), "{all:?}");
    assert!(!quiet.out.is_empty() && !quiet.out.lines().any(is_good), "{quiet:?}");
    for ran in [all, quiet] {
        assert_eq!(ran.code, Some(i32::from(ran.out.contains("FAULT"))), "{ran:?}");
    }
    assert_eq!(check(&["--unknown"]).code, Some(2));
}

#[test]
fn the_script_for_http_routes_passes() {
    let cluster = Cluster::start(Settings { shards: 2, ..Settings::default() });
    let url = format!("http://{}", cluster.node(1).http);
    let ran = run(Command::new(repository().join("tools/http-routes")).args(["--url", &url]));
    assert_eq!(ran.code, Some(0), "{ran:?}");
}

#[test]
fn commands_use_all_256_namespaces() {
    let cluster = Cluster::start(Settings { nodes: 1, shards: 2, ..Settings::default() });
    for namespace in ["--namespace 16", "--namespace 255"] {
        assert_eq!(ringkv(&cluster, &format!("get n {namespace}")).code, Some(1));
        done(&cluster, &format!("set n 41 {namespace}"));
        assert_eq!(done(&cluster, &format!("incr n {namespace}")).out, "42\n");
        assert_eq!(done(&cluster, &format!("scan --values {namespace}")).out, "n\t42\n");
        done(&cluster, &format!("dump one.dump --force {namespace}"));
        done(&cluster, &format!("del n {namespace}"));
        assert_eq!(done(&cluster, &format!("scan {namespace}")).out, "");
        done(&cluster, "load one.dump --namespace 99");
        assert_eq!(done(&cluster, "get n --namespace 99").out, "42\n");
        Redis::connect(cluster.node(1).resp).ask("FLUSHALL");
        assert_eq!(ringkv(&cluster, "get n --namespace 99").code, Some(1));
    }
    fails(&cluster, "get n --namespace 256", 2, "--namespace");
}
