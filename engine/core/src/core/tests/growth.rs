//! Tests of shards that get more replicas, and of requests for splits and scrubs.

use net::protocol::Assignment;

use super::*;
use crate::cluster::settings::REPLICAS;

/// Returns the number of voters of each shard, according to its leader.
fn voters(cluster: &mut Cluster) -> Vec<usize> {
    let of_shard = |shard| {
        let leader = cluster.leader(shard)?;
        Some(cluster.replica(leader, shard).members.conf.voters.len())
    };
    (0..=SHARDS).filter_map(of_shard).collect()
}

#[test]
fn single_voter_gets_two_more_at_once() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() }).with_level(FLOOR);
    let dry_run = Assignment { dry_run: true, ..Assignment::new(REPLICAS, 3) };
    assert_eq!(operate(&mut cluster, &dry_run.op()).unwrap().waiting.len(), 5);
    assert_eq!(cluster.node(1).core.known_map().shards[0].plan.copies, 1);
    operate(&mut cluster, &Assignment::new(REPLICAS, 3).op()).unwrap();
    for _ in 0..600 {
        cluster.pass(100);
        assert!(!voters(&mut cluster).contains(&2));
    }
    assert_eq!(voters(&mut cluster), [3; 5]);
}

#[test]
fn scrub_is_for_the_leader_of_its_shard() {
    let mut cluster = Cluster::at_level(FLOOR);
    let shard = (1..=SHARDS).find(|shard| cluster.leader(*shard) != cluster.leader(0)).unwrap();
    let (scrub, other) = (Op::Cluster(ClusterOp::Scrub {}), cluster.leader(0).unwrap());
    assert!(matches!(cluster.do_at_shard(shard, scrub.clone()), Ok(Answer::Cluster(_))));
    let asked = cluster.ask_shard(other, scrub, shard);
    cluster.settle();
    assert!(matches!(cluster.answer(other, asked), Some(Err(Refusal::NotLeader { .. }))));
}

#[test]
fn large_shard_is_split_unless_a_disk_is_full() {
    let mut cluster = Cluster::at_level(FLOOR);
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
    cluster.node(other).events.push_back(Event::DiskFull(true));
    assert_eq!(splits(&mut cluster), 0);
    cluster.node(other).events.push_back(Event::DiskFull(false));
    assert_eq!(splits(&mut cluster), 1);
}

#[test]
fn single_voter_does_not_wait_for_ever() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() }).with_level(FLOOR);
    let leaders = [0, 1].map(|shard| cluster.leader(shard).unwrap());
    // This node answers, but its learner acknowledges nothing.
    let stalled = (1..=3).find(|node| !leaders.contains(node)).unwrap();
    cluster.node(stalled).disk_works = false;
    cluster.node(stalled).events.push_back(Event::DiskFull(true));
    let nodes = vec![leaders[1], stalled, 6 - leaders[1] - stalled];
    operate(&mut cluster, &ClusterOp::Move { shard: 1, nodes, dry_run: false }).unwrap();
    let count = |cluster: &mut Cluster| cluster.replica(leaders[1], 1).members.conf.voters.len();
    cluster.pass(30_000);
    assert_eq!(count(&mut cluster), 1);
    cluster.pass_until("the other learner votes", 60_000, |cluster| count(cluster) == 2);
}

#[test]
fn shard_does_not_shrink_onto_a_troubled_node() {
    let mut cluster = Cluster::at_level(FLOOR);
    let kept = cluster.leader(1).unwrap() % 3 + 1;
    cluster.node(kept).events.push_back(Event::DiskFull(true));
    cluster.pass(1_000);
    operate(&mut cluster, &ClusterOp::Move { shard: 1, nodes: vec![kept], dry_run: false }).unwrap();
    cluster.pass(10_000);
    assert_eq!(voters(&mut cluster), [3; 5]);
    cluster.node(kept).events.push_back(Event::DiskFull(false));
    cluster.pass_until("the shard shrinks", 20_000, |cluster| voters(cluster) == [3, 1, 3, 3, 3]);
}

#[test]
fn shard_does_not_shrink_onto_a_log_that_is_damaged_after_its_verification() {
    let mut cluster = Cluster::at_level(FLOOR);
    let kept = cluster.leader(1).unwrap() % 3 + 1;
    // The full disk delays the change beyond the verification.
    cluster.node(kept).events.push_back(Event::DiskFull(true));
    cluster.pass(1_000);
    operate(&mut cluster, &ClusterOp::Move { shard: 1, nodes: vec![kept], dry_run: false }).unwrap();
    cluster.pass(10_000);
    // An entry of another shard that is not applied keeps the damaged segment in the log.
    let key = ["a", "b", "c", "d"].into_iter().find(|key| {
        let shard = shard_of(key);
        shard != 1 && cluster.leader(shard) != Some(kept)
    });
    let key = key.unwrap();
    cluster.hold_batches(&[kept]);
    cluster.do_at_leader(key, put(key, "v")).unwrap();
    cluster.pass(500);
    cluster.node(kept).core.scrub.note_damaged(wal::SegmentId(1));
    cluster.pass(1_000);
    cluster.node(kept).events.push_back(Event::DiskFull(false));
    cluster.pass(10_000);
    assert_eq!(voters(&mut cluster), [3; 5]);
    cluster.apply_held(&[kept]);
    cluster.pass_until("the shard shrinks", 20_000, |cluster| voters(cluster) == [3, 1, 3, 3, 3]);
}

#[test]
fn only_a_confirmed_change_lowers_the_number_of_replicas() {
    let mut cluster = Cluster::at_level(crate::cluster::level::GROWING_REPLICAS);
    let leave = |node| ClusterOp::Leave { node, stay: false, dry_run: false };
    for op in [ClusterOp::Move { shard: 1, nodes: vec![2], dry_run: false }, leave(3)] {
        let answer = cluster.do_at_shard(0, Op::Cluster(op));
        assert!(matches!(&answer, Err(Refusal::Conflict { why }) if why.contains("--yes")), "{answer:?}");
    }
    operate(&mut cluster, &leave(3).confirmed()).unwrap();
    cluster.pass_until("the shards shrink", 60_000, |cluster| voters(cluster) == [2; 5]);
    operate(&mut cluster, &ClusterOp::Leave { node: 3, stay: true, dry_run: false }).unwrap();
    cluster.pass_until("the replicas return", 60_000, |cluster| voters(cluster) == [3; 5]);
}
