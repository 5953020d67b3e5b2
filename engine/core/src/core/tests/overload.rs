//! Tests of writes that arrive faster than replicas commit or apply them.

use super::collections::{self, SHARD};
use super::*;
use crate::core::STALLED;
use crate::core::overload::pace::Backlogs;
use crate::core::replica::Load;

/// Returns a settled cluster, the leader of [`SHARD`], and the other two nodes.
fn cluster() -> (Cluster, u64, [u64; 2]) {
    let cluster = collections::cluster_with(Settings { inflight_bytes_max: 64 << 20, ..Settings::default() });
    let leader = cluster.leader(SHARD).unwrap();
    (cluster, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

/// Sends programs of these commands at once.
fn ask(cluster: &mut Cluster, leader: u64, lines: &[&str], count: usize) -> Vec<RequestId> {
    let op = Op::Execute { program: collections::program(Space::OneShard, lines), consistency: WRITE };
    let asked = (0..count).map(|_| cluster.ask_shard(leader, op.clone(), SHARD)).collect();
    cluster.settle();
    asked
}

/// Sends programs whose work is a little over a fifth of the backlog that a leader may have.
fn ask_large(cluster: &mut Cluster, leader: u64, count: usize) -> Vec<RequestId> {
    ask(cluster, leader, &["INCR k"; 1000], count)
}

fn successes(cluster: &mut Cluster, leader: u64, asked: &[RequestId]) -> usize {
    asked.iter().filter(|id| cluster.answer(leader, **id).is_some_and(|answer| answer.is_ok())).count()
}

fn unapplied(cluster: &mut Cluster, node: u64) -> u64 {
    let status = cluster.node(node).shard(SHARD).unwrap();
    status.last_index - status.applied
}

#[test]
fn leader_logs_only_what_it_can_apply_in_time_and_other_shards_continue() {
    let (mut cluster, leader, _) = cluster();
    cluster.hold_batches(&[leader]);
    let asked = ask_large(&mut cluster, leader, 14);
    assert_eq!(unapplied(&mut cluster, leader), 5);
    let core = &cluster.node(leader).core;
    assert_eq!(core.shards.matching(|replica| core.backlogs.obstacle(replica).is_some()), [SHARD]);
    let batches = cluster.node(leader).held_batches.as_ref().unwrap();
    assert!(batches.iter().all(|batch| batch.entries.len() <= 4), "a batch is a slice of the backlog");
    cluster.apply_held(&[leader]);
    cluster.settle();
    assert_eq!(successes(&mut cluster, leader, &asked), 14);
}

#[test]
fn replica_whose_clients_have_waited_long_gets_a_larger_slice() {
    let (mut cluster, leader, [follower, _]) = cluster();
    cluster.hold_batches(&[leader, follower]);
    ask_large(&mut cluster, leader, 2);
    cluster.pass(150);
    let slices = [leader, follower].map(|node| {
        let core = &mut cluster.node(node).core;
        let (now, replica) = (core.now, core.shards.replica_mut(SHARD));
        // A core with four such replicas.
        let mut backlogs = Backlogs::default();
        for _ in 0..4 {
            replica.load = Load::default();
            backlogs.recount(replica);
        }
        let times = [now, now.saturating_add(Nanos::from_millis(1_000))];
        times.map(|time| backlogs.part_of(Nanos::from_millis(60), replica, time).0 / 1_000_000)
    });
    assert_eq!(slices, [[30, 60], [15, 15]]);
}

#[test]
fn commands_of_unknown_duration_enter_the_log_a_few_at_a_time() {
    let (mut cluster, leader, _) = cluster();
    for line in ["SUnionStore a b", "GEORADIUS a 0 0 1 km StoreDist b"] {
        cluster.hold_batches(&[leader]);
        ask(&mut cluster, leader, &[line], 99);
        assert_eq!(unapplied(&mut cluster, leader), 4, "{line}");
        cluster.apply_held(&[leader]);
        cluster.pass(50);
    }
    cluster.hold_batches(&[leader]);
    ask(&mut cluster, leader, &["RESTORE a 0 value"], 99);
    assert_eq!(unapplied(&mut cluster, leader), 99);
}

#[test]
fn leader_waits_for_a_majority_to_apply_and_refuses_before_the_log() {
    let (mut cluster, leader, followers) = cluster();
    cluster.hold_batches(&followers);
    let asked = ask_large(&mut cluster, leader, 6);
    assert_eq!(successes(&mut cluster, leader, &asked), 6);
    cluster.pass(150);
    // The first one uses up the credit.
    let asked = ask_large(&mut cluster, leader, 2);
    cluster.pass(1_000);
    assert_eq!(cluster.answer(leader, asked[1]), Some(Err(STALLED)));
    assert_eq!(collections::run(&mut cluster, READ, "GET k"), Value::Bulk(bytes("7000")));

    let asked = ask_large(&mut cluster, leader, 2);
    cluster.apply_held(&followers[..1]);
    cluster.pass(300);
    assert_eq!(successes(&mut cluster, leader, &asked), 2, "one slow follower does not set the pace");
    cluster.cut.push(followers[0]);
    ask_large(&mut cluster, leader, 1);
    cluster.pass(1_100);
    assert!(cluster.replica(leader, SHARD).pacing.is_paced(), "unless the other one is down");
}

#[test]
fn uncommitted_log_is_bounded_by_what_was_committed_lately() {
    let (mut cluster, leader, _) = cluster();
    cluster.stop_disks();
    let asked = ask(&mut cluster, leader, &[&format!("SET k {}", random_text(60 << 10))], 100);
    assert!((60..80).contains(&unapplied(&mut cluster, leader)), "about 4 MiB");
    (1..=3).for_each(|node| cluster.node(node).release_writes());
    cluster.pass(100);
    assert_eq!(successes(&mut cluster, leader, &asked), 100);
}

/// Returns text that does not compress.
fn random_text(length: usize) -> String {
    let states = std::iter::successors(Some(1u64), |it| {
        Some(it.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1))
    });
    states.take(length).map(|it| char::from(b'!' + u8::try_from((it >> 33) % 94).unwrap())).collect()
}

#[test]
fn state_machine_is_flushed_before_a_restart_would_take_long() {
    let (mut cluster, leader, _) = cluster();
    let unflushed = [9_000, 11_000].map(|replay_ms| {
        ask(&mut cluster, leader, &["INCR k"], 1);
        cluster.replica(leader, SHARD).apply.backlog.replay = Nanos::from_millis(replay_ms);
        cluster.pass(300);
        let replica = cluster.replica(leader, SHARD);
        (replica.retention.durable < replica.raft.applied(), replica.apply.backlog.replay > Nanos::ZERO)
    });
    assert_eq!(unflushed, [(true, true), (false, false)]);
}

#[test]
fn core_that_alone_is_behind_hands_over_and_gets_its_shards_back_later() {
    let (mut cluster, leader, followers) = cluster();
    cluster.hold_batches(&[1, 2, 3]);
    ask_large(&mut cluster, leader, 1);
    cluster.pass(3_000);
    cluster.apply_held(&followers);
    cluster.pass(3_000);
    assert_eq!(cluster.leader(SHARD), Some(leader), "all were behind, as after a long command");
    cluster.pass(4_000);
    assert!(cluster.node(leader).core.shards.led().is_empty());
    cluster.apply_held(&[leader]);
    cluster.pass(4_000);
    assert!(cluster.node(leader).core.shards.led().is_empty());
    cluster.pass_until("the leadership returns", 20_000, |cluster| cluster.leader(SHARD) == Some(leader));
}
