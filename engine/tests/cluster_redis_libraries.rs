//! Unmodified libraries for locks, rate limits, job queues and messaging run on the one-shard port, and a
//! queue loses no job when nodes are killed. `tools/verify/redis-libraries` has the applications and their checks.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use crate::harness::{Cluster, Hosts, Redis, Settings, Signal};

const TOOL: &str = "../tools/verify/redis-libraries";

/// The host of the tool, if the nodes have hosts of their own.
const CLIENT_HOST: u64 = 4;

fn start() -> Cluster {
    // The libraries keep the CPUs busy while they start, which must not cause elections.
    when_serving(Cluster::start(Settings {
        one_shard: true,
        request_timeout_ms: 15_000,
        ..Settings::steady()
    }))
}

/// Waits until every node serves its one-shard port.
fn when_serving(cluster: Cluster) -> Cluster {
    for node in cluster.nodes() {
        Redis::when_serving(node.resp_one_shard, 0);
    }
    cluster
}

/// Runs the tool, and lets nodes fail on its request. Returns the number of nodes of each failure. With `hosts`, a node falls
/// silent because its packets are dropped; otherwise it is frozen.
fn run_tool(cluster: &mut Cluster, hosts: Option<&Hosts>, arguments: &[&str]) -> Vec<usize> {
    let mut command = Command::new(TOOL);
    command.args(["--one-shard", &cluster.address_list(|node| node.resp_one_shard)]);
    command.args(["--cluster", &cluster.address_list(|node| node.resp_cluster), "--control-pipe"]);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = None;
    match hosts {
        Some(hosts) => hosts.on(CLIENT_HOST.try_into().unwrap(), || child = command.spawn().ok()),
        None => child = command.spawn().ok(),
    }
    let mut child = child.expect("the tool starts");
    let mut confirmations = child.stdin.take().expect("a pipe was asked for");
    let mut kills = Vec::new();
    for line in BufReader::new(child.stdout.take().expect("a pipe was asked for")).lines() {
        let line = line.expect("the tool prints text");
        let (action, ids) = line.split_once(' ').expect("an action and its nodes");
        let ids: Vec<u64> = ids.split(' ').map(|id| id.parse().expect("the number of a node")).collect();
        match (action, &ids[..], hosts) {
            ("kill", [id], _) => cluster.node_mut(*id).kill(),
            ("kill", ..) => cluster.kill_all(),
            ("restart", ..) => ids.iter().for_each(|id| cluster.node_mut(*id).start()),
            ("silence", [id], None) => cluster.node(*id).signal(Signal::Stop),
            ("revive", [id], None) => cluster.node(*id).signal(Signal::Continue),
            ("silence", [id], Some(hosts)) => {
                (1..=CLIENT_HOST).filter(|other| other != id).for_each(|other| {
                    hosts.cut(*id, other, "");
                    hosts.cut(other, *id, "");
                })
            }
            ("revive", _, Some(hosts)) => hosts.repair(),
            _ => panic!("unknown request of the tool: {line}"),
        }
        kills.extend(matches!(action, "kill" | "silence").then_some(ids.len()));
        writeln!(confirmations, "done").expect("the tool waits for this");
    }
    assert!(child.wait().expect("a child can be waited for").success(), "the reason is printed above");
    kills
}

#[test]
fn libraries_run_unchanged_with_workers_on_another_node() {
    run_tool(&mut start(), None, &["--only", "libraries"]);
}

#[test]
fn acknowledged_jobs_survive_kills_of_the_leader_and_of_all_nodes() {
    let kills = run_tool(&mut start(), None, &["--only", "crashes", "--jobs", "900", "--kills", "3"]);
    assert_eq!(kills, [1, 3, 1]);
}

#[test]
fn sentinel_clients_work_through_a_kill_of_each_node() {
    assert_eq!(run_tool(&mut start(), None, &["--only", "sentinel"]), [1, 1, 1]);
}

#[test]
fn sentinel_clients_leave_a_frozen_node() {
    let mut cluster = when_serving(Cluster::start(Settings { one_shard: true, ..Settings::default() }));
    assert_eq!(run_tool(&mut cluster, None, &["--only", "silence"]), [1, 1, 1]);
}

#[test]
fn sentinel_clients_leave_a_node_whose_packets_are_dropped() {
    const NETWORK: &str = "127.78.0.";
    // The hosts reach no registry.
    assert!(Command::new(TOOL).arg("--install").status().expect("the tool starts").success());
    let mut cluster = Cluster::prepare(Settings { one_shard: true, ..Settings::default() });
    let hosts = match Hosts::new(NETWORK, CLIENT_HOST.try_into().unwrap()) {
        Ok(hosts) => hosts,
        Err(why) => return eprintln!("SKIPPED, for the test needs a network of its own: {why}"),
    };
    for id in 1..=3 {
        let addresses =
            cluster.node(id).addresses().at(format!("{NETWORK}{id}").parse().expect("an address"));
        cluster.node_mut(id).set_addresses(addresses);
    }
    for id in 1..=3 {
        cluster.configure(id, &[1, 2, 3]);
        hosts.on(id.try_into().unwrap(), || cluster.node_mut(id).start());
    }
    cluster.wait_until_all_shards_have_leaders();
    assert_eq!(run_tool(&mut when_serving(cluster), Some(&hosts), &["--only", "silence"]), [1, 1, 1]);
}
