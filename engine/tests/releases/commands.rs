//! Commands and scripts of earlier releases do what they did, or have a replacement that does.

use std::collections::BTreeSet;
use std::process::Command;

use super::{done, ringkv};
use crate::harness::{
    Cluster, Groups, RINGKV, Redis, SOON, Said, Settings, Topology, repository, scratch, until, voters,
};

fn nodes_of(cluster: &Cluster, shard: u32) -> BTreeSet<u64> {
    Groups::at(cluster.endpoints())
        .wait("a leader", shard, SOON, |group| Some(voters(group).into_keys().collect()))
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
    nodes.insert(spare);
    let intact = Vec::from_iter(nodes.iter().map(u64::to_string)).join(",");
    done(&cluster, &format!("admin move 1 {intact},{failed} --no-wait"));
    Groups::at(cluster.endpoints()).wait_for_voters(1, &[1, 2, 3, 4].into(), SOON);
    done(&cluster, &format!("admin move 1 {intact} --no-wait --yes"));
    Groups::at(cluster.endpoints()).wait_for_voters(1, &nodes, SOON);
    assert_eq!(done(&cluster, "get key").out, "value\n");
}

#[test]
fn changes_of_the_cluster_are_awaited() {
    let cluster = Cluster::start(Settings { shards: 1, replicas: 2, ..Settings::default() });
    done(&cluster, "set key value");
    let settled = "all shards are in place\n";
    assert!(done(&cluster, "admin move 1 3,1 --wait").out.ends_with(settled));
    assert_eq!(nodes_of(&cluster, 1), [1, 3].into());
    assert!(done(&cluster, "admin split 1 --wait").out.ends_with("split into shards 1 and 2\n"));
    assert!(done(&cluster, "admin join --config ringkv.toml --wait").out.ends_with(settled));

    let is_leaving =
        || done(&cluster, "admin map --output json").json()["map"]["nodes"][2]["leaving"] == true;
    done(&cluster, "admin leave 3 --no-wait");
    assert!(is_leaving());
    assert!(done(&cluster, "admin leave 3 --stay --wait").out.ends_with(settled));
    assert!(!is_leaving());
    assert!(done(&cluster, "admin rebalance --wait").out.ends_with(settled));
    ringkv(&cluster, "admin rebalance --wait --dry-run").exits(2).complains("cannot be used with");
    assert_eq!(done(&cluster, "get key").out, "value\n");
}

#[test]
fn the_check_script_calls_doctor() {
    let dir = scratch();
    let check = |more: &[&str]| {
        let mut command = Command::new(repository().join("linux-tuning/check"));
        Said::run(command.env("RINGKV_BIN", RINGKV).arg("--data").arg(dir.path()).args(more))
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
fn commands_use_all_256_namespaces() {
    let cluster = Cluster::start(Settings::single(2));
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
    ringkv(&cluster, "get n --namespace 256").exits(2).complains("--namespace");
}
