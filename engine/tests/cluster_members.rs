//! Moves replicas between nodes under load; every interrupted change is completed or undone.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use net::ClientError;
use net::protocol::Refusal;

use crate::harness::{
    Cluster, Groups, Load, LoadConfig, Settings, Topology, assert_kept, extent, move_to, time_limit, until,
    voters,
};

/// Time within which one membership change is complete, on two busy CPUs.
const CHANGE_MAX: Duration = Duration::from_secs(30);
const SOON: Duration = Duration::from_secs(20);

fn four_nodes(engine: &'static str) -> Settings {
    Settings { engine, nodes: 4, replicas: 3, shards: 4, ..Settings::default() }
}

/// Returns the nodes of a shard's voters.
fn nodes_of(groups: &Groups, shard: u32) -> BTreeSet<u64> {
    groups.wait("the shard to be led", shard, SOON, |shard| Some(voters(shard).into_keys().collect()))
}

/// Starts all nodes and waits until each answers, which may take longer than a client tries to connect.
fn start_again(cluster: &mut Cluster) {
    cluster.start_all();
    for node in cluster.nodes() {
        until("a node to answer", CHANGE_MAX, || node.status().map_err(|error| error.to_string()));
    }
}

fn replace_a_node_under_load(engine: &'static str) {
    const LEAVES: u64 = 3;
    let mut cluster = Cluster::start(four_nodes(engine));
    let topology = Topology::at(cluster.endpoints());
    let all: BTreeSet<u64> = (1..=4).collect();
    let remain: BTreeSet<u64> = all.iter().copied().filter(|node| *node != LEAVES).collect();
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_until_writes_flow(load.now(), SOON);
    let mut moved = 0;
    for shard in 0..=cluster.settings.shards {
        if nodes_of(topology.groups(), shard).contains(&LEAVES) {
            topology.place(shard, &all, CHANGE_MAX);
            moved += 1;
        }
        // This also pins the shards that were elsewhere, or the cluster would fill the empty node again.
        topology.place(shard, &remain, CHANGE_MAX);
    }
    assert!(moved >= 3, "node {LEAVES} had replicas of {moved} shards");
    load.wait_for_operations(200, SOON);
    // The node that left holds neither replicas nor their directories.
    until("the node that left to be empty", SOON, || {
        let status = cluster.node(LEAVES).status().map_err(|error| error.to_string())?;
        let left: Vec<u32> = status.shards().map(|replica| replica.shard).collect();
        let folders = cluster.node(LEAVES).replica_folders(0);
        if left.is_empty() && folders.is_empty() { Ok(()) } else { Err(format!("{left:?}, {folders:?}")) }
    });
    cluster.node_mut(LEAVES).kill();
    load.wait_for_operations(200, SOON);
    load.finish_without(Load::failed).check(cluster.endpoints());
}

#[test]
fn a_node_is_replaced_under_load_on_rocksdb() {
    replace_a_node_under_load("rocksdb");
}

#[test]
fn a_node_is_replaced_under_load_in_memory() {
    replace_a_node_under_load("memory");
}

/// Waits, without pausing, until a node logs a joint configuration of shard 1 after `from` bytes of its log.
/// The change takes only milliseconds, so it may be complete when this returns.
fn wait_for_joint_change(cluster: &Cluster, node: u64, from: usize) {
    let deadline = Instant::now() + CHANGE_MAX;
    while !changes(cluster, node, from).iter().any(|change| is_joint(change)) {
        assert!(Instant::now() < deadline, "no joint change within {CHANGE_MAX:?}");
    }
}

/// Returns the configurations of shard 1 that a node has logged after `from` bytes of its log.
fn changes(cluster: &Cluster, node: u64, from: usize) -> Vec<String> {
    let log = cluster.node(node).log();
    let lines = log.get(from..).unwrap_or_default().lines();
    let whole = lines
        .filter(|line| line.contains("the membership of the shard changed shard=1 ") && line.ends_with('}'));
    whole.map(str::to_owned).collect()
}

fn is_joint(change: &str) -> bool {
    !change.contains("voters_outgoing: []")
}

/// A node that has lost its disk is replaced in a joint change, which adds one voter and removes another at
/// once.
#[test]
fn a_joint_change_completes_after_a_crash_of_all_nodes() {
    let rounds = extent(2, 5);
    let mut cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    let groups = Groups::at(cluster.endpoints());
    let load = Load::start(cluster.endpoints(), LoadConfig { workers: 2, ..LoadConfig::default() });
    load.wait_until_writes_flow(load.now(), SOON);
    let mut caught = 0;
    for round in 0..rounds {
        // A follower that has not applied the end of the last change still needs a majority of the old voters.
        cluster.wait_until_all_caught_up(CHANGE_MAX);
        let leader = cluster.wait_until_all_shards_have_leaders()[&1];
        let wiped = if leader == 1 { 2 } else { 1 };
        // Until the meta shard has replaced its member too, another lost disk would cost its majority.
        let before = [0, 1].map(|shard| {
            (shard, groups.wait("the shard to be led", shard, SOON, |it| Some(voters(it)[&wiped])))
        });
        let from = cluster.node(leader).log().len();
        cluster.node_mut(wiped).restart_wiped();
        wait_for_joint_change(&cluster, leader, from);
        cluster.kill_all();
        let last = changes(&cluster, leader, from).pop().expect("just seen");
        caught += usize::from(is_joint(&last));
        println!(
            "round {round}: node {leader} led when all died, and knew of {}",
            &last[last.find("members=").unwrap_or(0)..]
        );
        start_again(&mut cluster);
        for (shard, before) in before {
            groups.wait_for_successor(shard, wiped, before, CHANGE_MAX);
        }
    }
    println!("{caught} of {rounds} rounds ended in the middle of the change");
    load.wait_for_operations(100, SOON);
    load.finish().check(cluster.endpoints());
}

#[test]
fn interrupted_membership_changes_complete() {
    let mut cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    let topology = Topology::at(cluster.endpoints());
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_until_writes_flow(load.now(), SOON);
    let all: BTreeSet<u64> = (1..=3).collect();
    for round in 0..extent::<u64>(4, 6) {
        // One round removes a replica, and the next one adds it again.
        let leaves = round / 2 % 3 + 1;
        let nodes = all.iter().copied().filter(|node| *node != leaves || round % 2 == 1).collect();
        // The answer may be lost. The group must still get to where the map places it.
        let asked = topology.ask(move_to(1, &nodes)).map(|account| account.epoch);
        load.wait_for_operations(round / 2 * 20, SOON);
        cluster.kill_all();
        start_again(&mut cluster);
        let map = topology.wait_until_settled(&all, CHANGE_MAX, |_| {});
        let placed = &map.shard(1).expect("a user shard").plan.placed;
        println!("round {round}: {asked:?}, then the shard was on {placed:?}");
        // Two nodes are enough to settle, but a move to a node without contact is refused.
        until("the controller to hear all nodes", SOON, || {
            let silent = topology.account()?.silent_ms;
            if silent.is_empty() { Ok(()) } else { Err(format!("{silent:?}")) }
        });
        topology.place(1, &nodes, CHANGE_MAX);
    }
    load.wait_for_operations(200, SOON);
    load.finish().check(cluster.endpoints());
}

#[test]
fn a_leader_that_is_moved_away_hands_over_first() {
    let cluster = Cluster::start(Settings { shards: 2, ..Settings::default() });
    let topology = Topology::at(cluster.endpoints());
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_until_writes_flow(load.now(), SOON);
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let from = load.now();
    let remain: BTreeSet<u64> = (1..=3).filter(|node| *node != leader).collect();
    topology.place(1, &remain, CHANGE_MAX);
    let outages = load.wait_until_writes_flow(from, SOON);
    println!("{outages:?}");
    // The group has two voters now. One more may be removed, but not the last one.
    let second = *remain.iter().next().expect("two remain");
    let last: BTreeSet<u64> = remain.iter().copied().filter(|node| *node != second).collect();
    topology.place(1, &last, CHANGE_MAX);
    let refused = topology.ask(move_to(1, &BTreeSet::new()));
    assert!(
        matches!(&refused, Err(ClientError::Refused(Refusal::Conflict { .. } | Refusal::Invalid { .. }))),
        "{refused:?}"
    );
    let result = load.finish_without(Load::failed);
    assert_kept(cluster.endpoints(), result.written);
}

#[test]
fn a_stopped_node_hands_its_leaderships_over() {
    let mut cluster = Cluster::start(Settings { shards: 6, ..Settings::steady() });
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_until_writes_flow(load.now(), SOON);
    let leaders = cluster.wait_for_preferred_leaders();
    let (from, logged) = (load.now(), cluster.node(1).log_bytes());
    let status = cluster.node_mut(1).stop(SOON);
    assert_eq!(status.code(), Some(0), "{status}");
    // The node has lost each leadership while it still ran, so no shard had to wait for an election timeout.
    let log = cluster.node(1).log_from(logged);
    let led: Vec<u32> = leaders.into_iter().filter(|(_, node)| *node == 1).map(|(shard, _)| shard).collect();
    assert!(!led.is_empty());
    for shard in led {
        for event in
            [format!("transferring the leadership shard={shard} "), format!("shard={shard} role=Follower")]
        {
            assert!(log.contains(&event), "no `{event}` in\n{log}");
        }
    }
    let longest = load.wait_until_writes_flow(from, SOON).into_iter().max().expect("there are shards");
    println!("longest outage {longest:?}");
    assert!(longest.longest < time_limit(Duration::from_millis(500)), "{longest:?}");
    cluster.node_mut(1).start();
    cluster.wait_until_caught_up(1, SOON);
    let result = load.finish();
    assert_kept(cluster.endpoints(), result.written);
}
