//! Tests of operator requests to the cluster, and of the controller's reaction to silent nodes.

use std::sync::Arc;

use net::map::NodeInfo;
use net::protocol::ClusterAccount;

use super::*;
use crate::core::{MapNews, usize_of};

/// Repeats a request to the leader of the meta shard until that is not busy. A move may lower the number of replicas.
pub fn operate(cluster: &mut Cluster, op: &ClusterOp) -> Result<ClusterAccount, Refusal> {
    let op = if matches!(op, ClusterOp::Move { .. }) { op.clone().confirmed() } else { op.clone() };
    for _ in 0..50 {
        let leader = cluster.leader(META_SHARD).expect("the meta shard has a leader");
        match cluster.call((leader, META_SHARD), Op::Cluster(op.clone()), 200) {
            Err(Refusal::Busy { .. }) => {}
            answer => {
                return answer.map(|answer| match answer {
                    Answer::Cluster(account) => *account,
                    other => panic!("not an account: {other:?}"),
                });
            }
        }
    }
    panic!("still busy")
}

fn refused(answer: Result<ClusterAccount, Refusal>) -> String {
    match answer {
        Err(Refusal::Conflict { why }) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn no_move_starts_that_needs_a_silent_node() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader(META_SHARD).unwrap();
    let silent = leader % 3 + 1;
    let split = ClusterOp::Split { shard: 1, at: None, dry_run: true };
    let to = ClusterOp::Move { shard: 1, nodes: vec![leader, silent], dry_run: true };
    for op in [&split, &to] {
        operate(&mut cluster, op).expect("all nodes are there");
    }
    cluster.cut.push(silent);
    cluster.pass(5_000);
    let why = refused(operate(&mut cluster, &split));
    assert!(why.contains(&format!("no contact with node {silent}")), "{why}");
    let why = refused(operate(&mut cluster, &to));
    assert!(why.contains(&format!("no contact with node {silent} for")), "{why}");
    cluster.cut.clear();
    cluster.pass(5_000);
    for op in [&split, &to] {
        operate(&mut cluster, op).expect("all nodes are there again");
    }
}

#[test]
fn the_silence_of_a_node_is_counted_from_its_addition_to_the_map() {
    let mut cluster = Cluster::new();
    cluster.pass(60_000);
    // The process of node 9 was not started yet.
    let node = NodeInfo { id: 9, cores: 1, weight: 1, ..NodeInfo::default() };
    cluster.cut.push(9);
    operate(&mut cluster, &ClusterOp::Join { node }).expect("taken in");
    let account = operate(&mut cluster, &ClusterOp::Map { epoch: None }).unwrap();
    assert!(account.map.unwrap().node(9).is_some());
    let silent = account.silent_ms.get(&9).copied().unwrap_or(0);
    assert!(silent < 20_000, "{silent}");
    cluster.pass(20_000);
    let account = operate(&mut cluster, &ClusterOp::Map { epoch: None }).unwrap();
    assert!(account.silent_ms[&9] >= 20_000);
}

#[test]
fn a_leader_that_was_paused_does_not_take_the_others_for_silent() {
    let mut cluster = Cluster::new();
    cluster.pass(1_000);
    let leader = cluster.leader(META_SHARD).unwrap();
    // All hosts stood still: the messages of the nodes are handled after the first look at the clock.
    cluster.now = cluster.now.saturating_add(Nanos::from_millis(3_600_000));
    let asked = cluster.ask_shard(leader, Op::Cluster(ClusterOp::Map { epoch: None }), META_SHARD);
    cluster.settle();
    // The answer is made at once, and waits for a majority.
    cluster.pass(300);
    match cluster.answer(leader, asked).expect("answered") {
        Ok(Answer::Cluster(account)) => assert_eq!(account.silent_ms, [].into()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_shard_is_placed_from_the_first_epoch() {
    let mut cluster = Cluster::new();
    cluster.pass(40_000);
    for op in [ClusterOp::Map { epoch: None }, ClusterOp::Rebalance { dry_run: false }] {
        let account = operate(&mut cluster, &op).unwrap();
        let map = account.map.unwrap();
        assert_eq!(map.epoch, 1, "there was nothing to change");
        for shard in &map.shards {
            assert_eq!(shard.plan.placed.len(), 3, "shard {}", shard.id);
            assert_eq!(shard.leader, Some(shard.plan.placed[0]), "shard {}", shard.id);
        }
        assert!(account.moving.is_empty() && account.waiting.is_empty() && account.unheard.is_empty());
    }
}

#[test]
fn a_replica_that_does_not_know_its_slots_yet_refuses_and_learns_them_from_the_map() {
    let mut cluster = Cluster::new();
    assert_written(cluster.do_at_leader("key", put("key", "v")));
    cluster.pass(200);
    let shard = shard_of("key");
    let other = cluster.leader(shard).unwrap() % 3 + 1;
    cluster.replica(other, shard).slots = None;
    let read = |cluster: &mut Cluster| {
        cluster.call((other, shard_of("key")), get("key", ReadConsistency::Follower), 100)
    };
    assert!(matches!(read(&mut cluster), Err(Refusal::NotLeader { .. })));
    let mut map = cluster.node(other).core.cluster.map.clone();
    map.epoch += 1_000;
    map.shards[usize_of(shard)].plan.epoch = map.epoch;
    cluster.node(other).events.push_back(Event::Map(MapNews::Whole(Arc::new(map))));
    cluster.settle();
    assert_eq!(value(read(&mut cluster)).as_deref(), Some("v"));
}

#[test]
fn a_leader_that_is_cut_off_answers_no_cluster_operation_from_its_own_map() {
    let mut cluster = Cluster::new().settled();
    let leader = cluster.leader(META_SHARD).unwrap();
    // Its process stands still while the others elect a successor, which adds a node.
    cluster.cut.extend([leader, 9]);
    cluster.node(leader).asleep = true;
    cluster.pass(5_000);
    let node = NodeInfo { id: 9, cores: 1, weight: 1, ..NodeInfo::default() };
    operate(&mut cluster, &ClusterOp::Join { node }).expect("taken in");
    cluster.node(leader).asleep = false;
    let leave = ClusterOp::Leave { node: 9, stay: true, dry_run: false };
    let asked = [ClusterOp::Users, ClusterOp::Map { epoch: None }, leave]
        .map(|op| cluster.ask_shard(leader, Op::Cluster(op), META_SHARD));
    cluster.pass(5_000);
    for id in asked {
        let answer = cluster.answer(leader, id).expect("answered");
        assert!(matches!(answer, Err(Refusal::NotLeader { .. } | Refusal::Unavailable { .. })), "{answer:?}");
    }
}

#[test]
fn cluster_operation_is_confirmed_without_an_entry_or_a_tick() {
    let mut cluster = Cluster::new().settled();
    let leader = cluster.leader(META_SHARD).unwrap();
    let log_end = |cluster: &mut Cluster| cluster.replica(leader, META_SHARD).raft.last_index();
    let before = log_end(&mut cluster);
    assert!(matches!(cluster.do_at_shard(META_SHARD, Op::Cluster(ClusterOp::Users)), Ok(Answer::Cluster(_))));
    cluster.cut.push(leader);
    let asked = cluster.ask_shard(leader, Op::Cluster(ClusterOp::Users), META_SHARD);
    cluster.pass(100);
    assert_eq!(cluster.answer(leader, asked), None);
    cluster.cut.clear();
    cluster.pass(200);
    assert!(matches!(cluster.answer(leader, asked), Some(Ok(Answer::Cluster(_)))));
    assert_eq!(log_end(&mut cluster), before);
}
