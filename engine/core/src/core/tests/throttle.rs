//! Tests of work in the background that falls behind the writes.

use super::collections::{self, SHARD};
use super::*;
use crate::core::overload::throttle::Slowed;
use crate::core::{Pressure, compaction_pressure};

const KEY: &str = "k";

/// Returns a settled cluster, the leader of [`KEY`], and the other two nodes.
fn cluster() -> (Cluster, u64, [u64; 2]) {
    let mut cluster = Cluster::new();
    for node in &mut cluster.nodes {
        node.core.config.tuning.request_timeout = Nanos::from_millis(4_000);
    }
    cluster.pass(20_000);
    let leader = cluster.leader_of(KEY);
    (cluster, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn press(cluster: &mut Cluster, nodes: &[u64], pressure: Pressure) {
    nodes.iter().for_each(|node| cluster.node(*node).core.set_pressure(pressure, Pressure::NONE));
    cluster.pass(100);
}

/// Sends puts of 60 KiB at once. The highest pressure lets about four of them pass per second.
fn ask_puts(cluster: &mut Cluster, leader: u64, count: usize) -> Vec<RequestId> {
    let asked = (0..count).map(|_| cluster.ask(leader, put(KEY, &"x".repeat(60 << 10)), KEY)).collect();
    cluster.settle();
    asked
}

/// Returns how many of the requests were written, and how many were refused as busy, since the last call.
fn answers(cluster: &mut Cluster, leader: u64, asked: &[RequestId]) -> (usize, usize) {
    let answers = Vec::from_iter(asked.iter().filter_map(|id| cluster.answer(leader, *id)));
    let busy = answers.iter().filter(|answer| matches!(answer, Err(Refusal::Busy { .. }))).count();
    (answers.iter().filter(|answer| answer.is_ok()).count(), busy)
}

#[test]
fn compactions_slow_writes_the_more_they_are_behind() {
    let kib_per_s = |tables, gib: u64| {
        Some(compaction_pressure(tables, gib << 30))
            .filter(|it| *it > Pressure::NONE)
            .map(|it| it.bytes_per_s() >> 10)
    };
    assert_eq!(
        [39, 40, 44, 72, 9_999].map(|tables| kib_per_s(tables, 63)),
        [None, Some(65_536), Some(32_768), Some(256), Some(256)]
    );
    assert_eq!([64, 80, 192].map(|gib| kib_per_s(0, gib)), [65_536, 32_768, 256].map(Some));
}

#[test]
fn node_with_late_compactions_stops_leading_and_only_a_majority_slows_writes() {
    let (mut cluster, first, _) = cluster();
    let mut fall_behind = |node: u64| {
        cluster.node(node).core.set_pressure(Pressure::NONE, compaction_pressure(99, 0));
        cluster.pass(10_000);
        let leader = cluster.leader_of(KEY);
        ask_puts(&mut cluster, leader, 3);
        (leader, cluster.node(leader).core.take_slowed().waited)
    };
    let (second, waited) = fall_behind(first);
    assert_eq!((second != first, waited), (true, [0; 6]));
    assert_eq!(fall_behind(second), (6 - first - second, [0, 0, 0, 0, 0, 2]));
}

#[test]
fn writes_wait_for_a_majority_under_pressure_and_are_refused_before_the_log() {
    let (mut cluster, leader, followers) = cluster();
    press(&mut cluster, &followers, Pressure::allowing(0));
    let last_index = |cluster: &mut Cluster| cluster.node(leader).shard(shard_of(KEY)).unwrap().last_index;
    let before = last_index(&mut cluster);
    let asked = ask_puts(&mut cluster, leader, 12);
    assert_eq!(answers(&mut cluster, leader, &asked), (1, 2), "half of the bytes in flight may wait");
    assert!(cluster.do_at_leader(KEY, write(vec![Mutation::Delete { key: bytes(KEY) }])).is_ok());
    assert_eq!(cluster.read(KEY), None);
    cluster.pass(1_000);
    assert_eq!(answers(&mut cluster, leader, &asked), (4, 5), "the others have waited for too long");
    assert_eq!(last_index(&mut cluster), before + 6);
    let core = &mut cluster.node(leader).core;
    assert_eq!(core.take_slowed(), Slowed { waited: [9, 0, 0, 0, 0, 0], refused: [7, 0, 0, 0, 0, 0] });
    assert_eq!(core.status().inflight_bytes, 0);

    let asked = ask_puts(&mut cluster, leader, 8);
    press(&mut cluster, &followers, Pressure::NONE);
    assert_eq!(answers(&mut cluster, leader, &asked), (8, 0), "the end of the pressure ends the wait");
    cluster.pass(1_100);
    assert!(!cluster.node(leader).core.throttle.is_active());
}

#[test]
fn one_node_under_pressure_slows_writes_only_if_another_one_is_full() {
    let (mut cluster, leader, [pressed, full]) = cluster();
    press(&mut cluster, &[pressed], Pressure::allowing(0));
    assert!(!cluster.node(leader).core.throttle.is_active());
    cluster.node(full).events.push_back(Event::DiskFull(true));
    cluster.pass(200);
    let asked = ask_puts(&mut cluster, leader, 3);
    assert_eq!(answers(&mut cluster, leader, &asked), (1, 0));
}

#[test]
fn waiting_writes_are_answered_when_the_leader_stops() {
    let (mut cluster, leader, _) = cluster();
    press(&mut cluster, &[1, 2, 3], Pressure::allowing(0));
    let asked = ask_puts(&mut cluster, leader, 8);
    cluster.node(leader).events.push_back(Event::Shutdown);
    cluster.pass(100);
    assert!(asked.iter().all(|id| cluster.answer(leader, *id).is_some()));
}

#[test]
fn writes_wait_for_expiry() {
    let (mut cluster, leader, _) = cluster();
    cluster.replica(leader, shard_of(KEY)).clock.expiry_excess = 1 << 20;
    cluster.pass(50);
    let asked = ask_puts(&mut cluster, leader, 3);
    assert_eq!(answers(&mut cluster, leader, &asked), (1, 0));
    // The state machine has reported with that write that it is not behind.
    cluster.pass(50);
    assert_eq!(answers(&mut cluster, leader, &asked), (2, 0));
    assert_eq!(cluster.node(leader).core.take_slowed().waited, [0, 2, 0, 0, 0, 0]);
}

#[test]
fn the_bodies_of_many_deleted_collections_are_collected_together() {
    let mut cluster = collections::cluster();
    let keys = Vec::from_iter((0..300).map(|number| format!("list{number}")));
    for key in &keys {
        collections::run(&mut cluster, WRITE, &format!("RPUSH {key} {}", "x".repeat(10_000)));
    }
    let delete = collections::program(Space::OneShard, &[&format!("DEL {}", keys.join(" "))]);
    // The log is compacted first, so that the only later entries are collect entries.
    cluster.pass(1_000);
    collections::send(&mut cluster, delete, WRITE).unwrap();
    cluster.stop_disks();
    cluster.pass(50);
    let leader = cluster.leader(SHARD).unwrap();
    let status = cluster.node(leader).shard(SHARD).unwrap();
    assert_eq!(status.last_index - status.committed, 2);
}
