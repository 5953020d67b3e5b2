//! Tests of what a node knows about its readiness.

use super::*;
use crate::cluster::backlog::Backlog;
use crate::core::status::startup::Startup;
use crate::core::{Cause, Reach};

fn reach(cluster: &mut Cluster, node: u64) -> Reach {
    cluster.node(node).core.reach(|_| true)
}

/// Moves all shards to these nodes. `look` runs after each tick.
fn move_all(cluster: &mut Cluster, nodes: &[u64], mut look: impl FnMut(&mut Cluster, u32)) {
    for shard in (0..=SHARDS).rev() {
        operate(cluster, &ClusterOp::Move { shard, nodes: nodes.to_vec(), dry_run: false })
            .expect("accepted");
        for _ in 0..300 {
            cluster.pass(50);
            look(cluster, shard);
        }
    }
}

#[test]
fn a_node_knows_the_leaders_of_shards_that_come_and_go() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() });
    cluster.pass(2_000);
    for to in [1, 2] {
        let mut unserved_ticks = 0;
        move_all(&mut cluster, &[to], |cluster, shard| {
            let is_served = (1..=3).all(|node| reach(cluster, node).unserved.is_empty());
            unserved_ticks = if is_served { 0 } else { unserved_ticks + 1 };
            assert!(unserved_ticks <= 2, "shard {shard} moves to node {to}");
        });
        for node in 1..=3 {
            let map = cluster.node(node).core.map();
            assert!(map.shards.iter().all(|shard| shard.leader == Some(to)), "node {node}: {map:?}");
        }
    }
}

#[test]
fn only_nodes_with_votes_count() {
    let mut cluster =
        Cluster::with(Settings { nodes: 5, replicas: 3, hibernate: true, ..Settings::default() });
    move_all(&mut cluster, &[1, 2, 3], |_, _| {});
    cluster.cut.extend([3, 4, 5]);
    cluster.pass(5_000);
    assert!(reach(&mut cluster, 1).unserved.is_empty(), "two of five nodes serve all shards");
    // Node 1 hibernates as the leader, and node 4 has only its reports.
    cluster.cut = vec![2, 3];
    cluster.pass(5_000);
    for node in [1, 4] {
        let why = reach(&mut cluster, node).obstacle().expect("three of five nodes serve no shard");
        assert!(why.starts_with("4 of 4 shards") && why.ends_with("no contact with node 2, 3"), "{why}");
    }
}

#[test]
fn leader_that_no_longer_reports_is_forgotten() {
    let mut cluster = Cluster::with(Settings { nodes: 4, replicas: 3, ..Settings::default() });
    move_all(&mut cluster, &[1, 2, 3], |_, _| {});
    for _ in 0..60 {
        cluster.pass(1_000);
        assert!(reach(&mut cluster, 4).unserved.is_empty(), "repeated reports keep their leaders");
    }
    // Node 4 has contact with two of the three nodes of each shard, but one of them has lost its votes.
    cluster.cut.push(3);
    cluster.wipe(2, 2);
    cluster.pass(30_000);
    assert!((0..=SHARDS).all(|shard| cluster.node(4).core.leader_of(shard).is_none()));
    assert!(reach(&mut cluster, 4).obstacle().is_some());
    cluster.cut.clear();
    cluster.pass_until("the shards serve again", 30_000, |cluster| reach(cluster, 4).unserved.is_empty());
}

#[test]
fn a_start_does_not_end_while_the_node_hears_no_leader() {
    let mut cluster = Cluster::with(Settings { log_bytes_max: 16 << 10, ..Settings::default() });
    cluster.cut.push(3);
    cluster.pass(20_000);
    for _ in 0..100 {
        assert!(cluster.do_at_leader("k", put("k", &"x".repeat(1000))).is_ok());
        cluster.pass(50);
    }
    cluster.holds_offers = true;
    cluster.cut.clear();
    cluster.pass(12_000);
    cluster.node(3).core.startup = Startup::default();
    for cut in [vec![], vec![3], vec![]] {
        cluster.cut = cut;
        cluster.pass(15_000);
        assert!(cluster.node(3).core.catching_up().is_some(), "the node still needs a snapshot");
    }
    cluster.holds_offers = false;
    for (from, replica, offer) in std::mem::take(&mut cluster.held_offers) {
        cluster.send_snapshot(from, replica, offer);
    }
    cluster.pass_until("the start ends", 15_000, |cluster| cluster.node(3).core.catching_up().is_none());
}

fn backlog(cluster: &mut Cluster, node: u64) -> Backlog {
    let status = serde_json::from_slice(&cluster.node(node).core.status_json()).expect("JSON");
    Backlog::of(&status).expect("a backlog")
}

/// Returns a cluster whose start has ended, and two followers of the key `k`.
fn started() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new();
    cluster.pass(12_000);
    let follower = cluster.leader_of("k") % 3 + 1;
    (cluster, follower, follower % 3 + 1)
}

#[test]
fn node_that_alone_is_far_behind_is_unready() {
    let (mut cluster, slow, other) = started();
    cluster.node(slow).disk_works = false;
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    cluster.pass(3_500);
    assert_eq!(backlog(&mut cluster, slow).behind().as_deref(), Some("3 s behind"));
    assert_eq!(cluster.node(slow).core.catching_up(), None);
    cluster.pass(3_000);
    assert_eq!(cluster.node(slow).core.catching_up().as_deref(), Some("the node is 6 s behind"));
    assert_eq!(backlog(&mut cluster, other), Backlog::default());

    cluster.cut.push(other);
    cluster.pass(3_000);
    assert_eq!(cluster.node(slow).core.catching_up(), None, "the others are no majority");
    cluster.cut.clear();
    cluster.node(slow).release_writes();
    cluster.pass(10_000);
    assert_eq!(backlog(&mut cluster, slow), Backlog::default());
}

#[test]
fn follower_whose_full_log_refuses_entries_is_behind() {
    let (mut cluster, full, _) = started();
    cluster.node(full).disk_has_room = false;
    let value = "x".repeat(60 << 10);
    cluster.pass_until("the log is full", 60_000, |cluster| {
        // A write may meet a change of the leader.
        cluster.do_at_leader("k", put("k", &value)).ok();
        cluster.node(full).core.counters.appends_dropped > 0
    });
    cluster.pass(8_000);
    assert!(backlog(&mut cluster, full).behind_ms > Some(7_000));
    cluster.node(full).disk_has_room = true;
    cluster.pass_until("the node catches up", 20_000, |it| backlog(it, full) == Backlog::default());
}

#[test]
fn slowed_writes_show_in_the_status_of_a_ready_node() {
    let (mut cluster, node, _) = started();
    for _ in 0..6 {
        let core = &mut cluster.node(node).core;
        core.throttle.note_cause(Cause::Apply, core.now);
        cluster.pass(500);
    }
    assert_eq!(
        backlog(&mut cluster, node),
        Backlog { slowed_by: ["apply".into()].into(), ..Backlog::default() }
    );
    assert_eq!(cluster.node(node).core.catching_up(), None);
}

/// Founds a cluster whose nodes support these levels. Returns the lowest level of any node when the first one is ready.
fn level_when_ready(supported: [Level; 3]) -> Level {
    let mut cluster = Cluster::idle(Settings::default());
    (1..).zip(supported).for_each(|(node, level)| cluster.support(node, level));
    cluster.pass_until("a node is ready", 10_000, |cluster| {
        cluster.nodes.iter().any(|node| node.core.catching_up().is_none())
    });
    assert!(cluster.now < Nanos::from_millis(4_000), "the node has waited for a level that does not come");
    cluster.nodes.iter().map(|node| node.core.known_map().level).min().expect("three nodes")
}

#[test]
fn a_new_cluster_is_ready_when_it_has_the_level_that_all_nodes_support() {
    for lowest in [9, 8].map(Level) {
        assert_eq!(level_when_ready([Level(9), lowest, Level(9)]), lowest);
    }
}
