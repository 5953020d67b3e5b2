//! Tests of shards that get more replicas, and of requests for splits.

use net::protocol::ClusterOp;

use super::cluster::{Cluster, SHARDS, Settings, shard_of};
use super::operators::operate;
use super::put;
use crate::cluster::settings::{Assignment, LEVEL, REPLICAS};

/// Returns the number of voters of each shard, according to its leader.
fn voters(cluster: &mut Cluster) -> Vec<usize> {
    let of_shard = |shard| {
        let leader = cluster.leader(shard)?;
        Some(cluster.node(leader).core.shards.replica(shard).members.conf.voters.len())
    };
    (0..=SHARDS).filter_map(of_shard).collect()
}

#[test]
fn single_voter_waits_for_two_learners() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() });
    cluster.raise_level(LEVEL);
    cluster.holds_offers = true;
    let dry_run = Assignment { dry_run: true, ..Assignment::new(REPLICAS, 3) };
    assert_eq!(operate(&mut cluster, &dry_run.op()).unwrap().waiting.len(), 5);
    assert_eq!(cluster.node(1).core.known_map().shards[0].plan.copies, 1);
    operate(&mut cluster, &Assignment::new(REPLICAS, 3).op()).unwrap();
    // The snapshots arrive one at a time, seconds apart.
    for _ in 0..30 {
        for _ in 0..20 {
            cluster.pass(100);
            assert!(!voters(&mut cluster).contains(&2));
        }
        if let Some((from, replica, offer)) = cluster.held_offers.pop() {
            cluster.send_snapshot(from, replica, offer);
        }
    }
    assert_eq!(voters(&mut cluster), [3; 5]);
}

#[test]
fn large_shard_is_split_unless_a_disk_is_full() {
    let mut cluster = Cluster::at_level(LEVEL);
    let shard = (1..=SHARDS).find(|shard| cluster.leader(*shard) != cluster.leader(0)).unwrap();
    for key in (0..).map(|number| format!("key{number}")).filter(|key| shard_of(key) == shard).take(20) {
        cluster.do_at_leader(&key, put(&key, &"x".repeat(100))).unwrap();
    }
    for (name, value) in [("split-bytes", "2KiB"), ("split-interval", "2s")] {
        operate(&mut cluster, &Assignment::new(name, value).op()).unwrap();
    }
    let splits = |cluster: &mut Cluster| {
        for _ in 0..40 {
            for node in &mut cluster.nodes {
                // The engines claim that all shards are large.
                if let Some((replica, engine, mut survey)) = node.core.next_survey(|_| 1 << 20) {
                    node.core.on_survey(replica, survey.step(&*engine.0).unwrap());
                }
            }
            cluster.pass(500);
        }
        cluster.node(1).core.known_map().shards.len() - 5
    };
    let other = cluster.leader(shard).unwrap() % 3 + 1;
    cluster.node(other).events.push_back(super::Event::DiskFull(true));
    assert_eq!(splits(&mut cluster), 0);
    cluster.node(other).events.push_back(super::Event::DiskFull(false));
    assert_eq!(splits(&mut cluster), 1);
}

#[test]
fn single_voter_does_not_wait_for_ever() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() });
    cluster.raise_level(LEVEL);
    let (leader, full) = (cluster.leader(1).unwrap(), cluster.leader(1).unwrap() % 3 + 1);
    cluster.holds_offers = true;
    cluster.node(full).events.push_back(super::Event::DiskFull(true));
    operate(
        &mut cluster,
        &ClusterOp::Move { shard: 1, nodes: vec![leader, full, full % 3 + 1], dry_run: false },
    )
    .unwrap();
    cluster.pass_until("the other learner votes", 90_000, |cluster| {
        for (from, replica, offer) in std::mem::take(&mut cluster.held_offers) {
            if offer.node != full {
                cluster.send_snapshot(from, replica, offer);
            }
        }
        voters(cluster).get(1) == Some(&2)
    });
}

#[test]
fn shard_does_not_shrink_onto_a_troubled_node() {
    let mut cluster = Cluster::at_level(LEVEL);
    let keeper = cluster.leader(1).unwrap() % 3 + 1;
    cluster.node(keeper).events.push_back(super::Event::DiskFull(true));
    cluster.pass(1_000);
    operate(&mut cluster, &ClusterOp::Move { shard: 1, nodes: vec![keeper], dry_run: false }).unwrap();
    cluster.pass(10_000);
    assert_eq!(voters(&mut cluster), [3; 5]);
    cluster.node(keeper).events.push_back(super::Event::DiskFull(false));
    cluster.pass_until("the shard shrinks", 20_000, |cluster| voters(cluster) == [3, 1, 3, 3, 3]);
}
