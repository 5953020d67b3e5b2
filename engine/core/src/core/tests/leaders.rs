//! Tests of the choice of a successor.

use net::protocol::Assignment;

use super::*;

fn elections(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.core.counters.leader_changes).sum()
}

#[test]
fn nodes_that_all_stop_pass_each_leadership_at_most_once() {
    let mut cluster = Cluster::new().settled();
    let before = elections(&cluster);
    cluster.nodes.iter_mut().for_each(|node| node.events.push_back(Event::Shutdown));
    cluster.pass_until("all have stopped", 500, |cluster| cluster.nodes.iter().all(|node| node.stopped));
    cluster.pass(3_000);
    assert!(elections(&cluster) - before <= u64::from(SHARDS) + 1, "{}", elections(&cluster) - before);
}

#[test]
fn leaderships_of_stopping_nodes_reach_the_one_that_stays() {
    let mut cluster = Cluster::new().settled();
    [1, 2].into_iter().for_each(|node| cluster.node(node).events.push_back(Event::Shutdown));
    cluster
        .pass_until("both have stopped", 1_000, |cluster| cluster.node(1).stopped && cluster.node(2).stopped);
    assert!((0..=SHARDS).all(|shard| cluster.leader(shard) == Some(3)));
}

#[test]
fn leader_that_is_removed_passes_over_a_full_disk() {
    let mut cluster = Cluster::with(Settings { nodes: 4, replicas: 3, ..Settings::default() }).settled();
    let (shard, leader) = (shard_of("k"), cluster.leader_of("k"));
    let mut nodes = Vec::from_iter((1..=4).filter(|node| *node != leader));
    // The first node of a move is the preferred leader.
    nodes.sort_by_key(|node| cluster.node(*node).shard(shard).is_none());
    let full = nodes[0];
    operate(&mut cluster, &ClusterOp::Move { shard, nodes, dry_run: false }).unwrap();
    cluster.node(full).events.push_back(Event::DiskFull(true));
    cluster.pass_until("it has left", 20_000, |cluster| {
        assert_ne!(cluster.leader(shard), Some(full));
        cluster.node(leader).shard(shard).is_none()
    });
}

#[test]
fn operator_who_names_no_node_gets_the_best_voter() {
    for position in 0..2 {
        let mut cluster = Cluster::new().settled();
        let leader = cluster.leader_of("k");
        let mut others = Vec::from_iter((1..=3).filter(|node| *node != leader));
        cluster.node(others.remove(position)).events.push_back(Event::DiskFull(true));
        cluster.pass(500);
        cluster.do_at_leader("k", Op::Admin(AdminOp::TransferLeader { node: None })).unwrap();
        assert_eq!(cluster.leader_of("k"), others[0]);
    }
}

#[test]
fn pinned_leader_outside_the_leader_zones_keeps_its_shard() {
    let mut cluster = Cluster::with(Settings { has_zones: true, ..Settings::default() }).with_level(FLOOR);
    operate(&mut cluster, &ClusterOp::Move { shard: 1, nodes: vec![3, 1, 2], dry_run: false }).unwrap();
    operate(&mut cluster, &Assignment::new("leader-zones", "z1").op()).unwrap();
    cluster.pass(60_000);
    let before = elections(&cluster);
    cluster.pass(30_000);
    assert_eq!((cluster.leader(1), cluster.leader(2), elections(&cluster)), (Some(3), Some(1), before));
}
