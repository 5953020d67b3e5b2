//! Tests of three cores in one thread, without a driver. The network and the disks carry out every request at
//! once.

mod actions;
mod apply;
mod bundles;
mod clocks;
mod cluster;
mod cold_keys;
mod collections;
mod compaction;
mod early_reads;
mod full_disks;
mod gaps;
mod growth;
mod healing;
mod history;
#[cfg(not(debug_assertions))]
mod instructions;
mod leaders;
#[cfg(feature = "mutations")]
mod levels;
mod locks;
mod maps;
mod members;
mod operators;
mod outages;
mod overload;
mod polls;
mod programs;
mod quiet;
mod readiness;
mod scripts;
mod scrub;
mod short_reads;
mod snapshots;
mod split;
mod stuck;
mod throttle;
mod value_reads;
mod views;
mod watches;

use bytes::Bytes;
use net::map::META_SHARD;
use net::protocol::{
    Access, AdminOp, Answer, ClusterOp, Expected, Mutation, MutationOutcome, Op, Program, ProgramCommand,
    ReadConsistency, Refusal, SessionStamp, WriteConsistency,
};
use net::resp::Value;
use net::slot::slot_of;
use net::types::RequestId;
use raft::Nanos;

use super::{Effect, Event, ReadStart};
use crate::cluster::level::{self, FLOOR, Level};
use crate::cluster::{placement, replica_id};
use crate::machine::directive::Space;
use cluster::{Cluster, ORIGIN, SHARDS, Settings, shard_of};
use operators::operate;
use programs::{READ, WRITE, execute, replies};

fn put(key: &str, value: &str) -> Op {
    write(vec![Mutation::Put { key: bytes(key), value: bytes(value), ttl_ms: None }])
}

fn put_for(key: &str, ttl_ms: u64) -> Op {
    write(vec![Mutation::Put { key: bytes(key), value: bytes("v"), ttl_ms: Some(ttl_ms) }])
}

fn scan(start: Bytes, end: Option<&str>, limit: u32, keys_only: bool) -> Op {
    Op::Scan { start, end: end.map(bytes), limit, consistency: ReadConsistency::Linearizable, keys_only }
}

/// Returns a key of a shard.
fn key_in(shard: u32) -> String {
    (0..).map(|number| format!("k{number}")).find(|key| shard_of(key) == shard).unwrap()
}

fn write(mutations: Vec<Mutation>) -> Op {
    Op::Write { session: None, consistency: WriteConsistency::Strong, mutations }
}

fn get(key: &str, consistency: ReadConsistency) -> Op {
    Op::Get { key: bytes(key), consistency }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[track_caller]
fn assert_written(answer: Result<Answer, Refusal>) {
    assert!(matches!(answer, Ok(Answer::Written { .. })), "{answer:?}");
}

fn value(answer: Result<Answer, Refusal>) -> Option<String> {
    match answer.expect("an answer") {
        Answer::Value { value, .. } => value.map(|value| String::from_utf8(value.data.to_vec()).unwrap()),
        other => panic!("not a value: {other:?}"),
    }
}

#[test]
fn leaders_spread_as_preferred() {
    let cluster = Cluster::new().settled();
    for shard in 0..=SHARDS {
        assert_eq!(
            cluster.leader(shard),
            Some(placement::preferred_leader(shard, &[1, 2, 3])),
            "shard {shard}"
        );
    }
}

#[test]
fn a_write_is_read_back_from_every_replica() {
    let mut cluster = Cluster::new();
    // Wait until every shard is led by its preferred leader: until then a read may find no leader.
    cluster.pass(20_000);
    for number in 0..50 {
        let key = format!("key{number}");
        assert_written(cluster.do_at_leader(&key, put(&key, "v")));
    }
    for number in 0..50 {
        let key = format!("key{number}");
        for node in 1..=3 {
            assert_eq!(cluster.read_at(node, &key, 200).as_deref(), Some("v"), "{key} at node {node}");
        }
    }
}

#[test]
fn compare_and_swap_returns_the_value_that_it_found() {
    let mut cluster = Cluster::new();
    let swap = |expected, new: &str| {
        write(vec![Mutation::CompareAndSwap { key: bytes("k"), expected, new: Some(bytes(new)) }])
    };
    let outcome = |answer| match answer {
        Ok(Answer::Written { outcomes, .. }) => outcomes[0],
        other => panic!("{other:?}"),
    };
    let first = outcome(cluster.do_at_leader("k", swap(Expected::Absent, "one")));
    let MutationOutcome::Swapped { version } = first else { panic!("{first:?}") };
    let again = outcome(cluster.do_at_leader("k", swap(Expected::Absent, "two")));
    assert_eq!(again, MutationOutcome::NotSwapped { current: Some(version) });
    let right = outcome(cluster.do_at_leader("k", swap(Expected::Version(version), "two")));
    assert!(matches!(right, MutationOutcome::Swapped { .. }));
    assert_eq!(cluster.read("k").as_deref(), Some("two"));
}

#[test]
fn nothing_is_acknowledged_before_a_majority_has_flushed() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader_of("k");
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.node(id).disk_works = false;
    }
    let id = cluster.ask(leader, put("k", "v"), "k");
    cluster.settle();
    assert_eq!(cluster.answer(leader, id), None, "the leader alone has it");
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let held = std::mem::take(&mut cluster.node(other).held_writes);
    assert!(!held.is_empty());
    for batch in held {
        cluster.node(other).events.push_back(Event::WalWritten { batch });
    }
    cluster.settle();
    assert!(matches!(cluster.answer(leader, id), Some(Ok(Answer::Written { .. }))));
}

#[test]
fn a_write_may_be_acknowledged_before_the_leaders_own_flush() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader_of("k");
    cluster.node(leader).disk_works = false;
    let id = cluster.ask(leader, put("k", "v"), "k");
    cluster.settle();
    assert!(
        matches!(cluster.answer(leader, id), Some(Ok(Answer::Written { .. }))),
        "two followers have flushed it"
    );
}

#[test]
fn an_isolated_leader_serves_no_reads_and_its_writes_time_out() {
    let mut cluster = Cluster::new();
    let old = cluster.leader_of("k");
    assert!(cluster.do_at_leader("k", put("k", "before")).is_ok());
    cluster.cut.push(old);
    let lost = cluster.ask(old, put("k", "lost"), "k");
    for _ in 0..100 {
        cluster.pass(50);
        if cluster.leader(1 + u32::from(slot_of(b"k")) * SHARDS / 16384).is_some() {
            break;
        }
    }
    assert_ne!(cluster.leader_of("k"), old);
    assert!(cluster.do_at_leader("k", put("k", "after")).is_ok());
    let refused = cluster.call((old, shard_of("k")), get("k", ReadConsistency::Linearizable), 3_000);
    assert!(refused.is_err(), "a deposed leader must not answer: {refused:?}");
    assert_eq!(cluster.answer(old, lost), Some(Err(Refusal::Timeout)));
    cluster.cut.clear();
    cluster.pass(2_000);
    assert_eq!(cluster.read("k").as_deref(), Some("after"));
}

#[test]
fn overload_is_refused_as_busy_and_passes() {
    let mut cluster = Cluster::idle(Settings { inflight_bytes_max: 64 << 10, ..Settings::default() });
    cluster.elect();
    let leader = cluster.leader_of("k");
    cluster.stop_disks();
    let value = "x".repeat(8 << 10);
    let asked: Vec<RequestId> = (0..40).map(|_| cluster.ask(leader, put("k", &value), "k")).collect();
    cluster.settle();
    let refused: Vec<_> = asked.iter().filter_map(|id| cluster.answer(leader, *id)).collect();
    assert!(refused.len() >= 30, "{} of 40 refused", refused.len());
    assert!(refused.iter().all(|answer| matches!(answer, Err(Refusal::Busy { .. }))));
    for id in 1..=3 {
        cluster.node(id).release_writes();
    }
    cluster.settle();
    assert!(cluster.do_at_leader("k", put("k", "small")).is_ok());
}

#[test]
fn requests_over_a_limit_or_for_another_shard_are_refused_with_the_reason() {
    let mut cluster = Cluster::new();
    let long = "k".repeat(2000);
    assert!(matches!(cluster.do_at_leader(&long, put(&long, "v")), Err(Refusal::TooLarge { .. })));
    let large = "v".repeat(70 << 10);
    assert!(matches!(cluster.do_at_leader("k", put("k", &large)), Err(Refusal::TooLarge { .. })));
    assert!(matches!(cluster.do_at_leader("k", write(Vec::new())), Err(Refusal::Invalid { .. })));
    let leader = cluster.leader_of("k");
    let id = cluster.ask(leader, put("another key", "v"), "k");
    cluster.settle();
    assert!(matches!(cluster.answer(leader, id), Some(Err(Refusal::WrongShard { .. }))));
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let id = cluster.ask(follower, put("k", "v"), "k");
    cluster.settle();
    assert!(
        matches!(cluster.answer(follower, id), Some(Err(Refusal::NotLeader { leader: Some(l), .. })) if l == leader)
    );
}

#[test]
fn reads_that_wait_are_bounded_in_bytes_and_each_is_answered() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader_of("k");
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    // The follower asks a leader that does not hear it, so the following reads wait.
    cluster.cut.push(leader);
    let long = format!("{{k}}{}", "x".repeat(1000));
    let asked: Vec<RequestId> =
        (0..50).map(|_| cluster.ask(follower, get(&long, ReadConsistency::Follower), "k")).collect();
    cluster.settle();
    let answers: Vec<_> = asked.iter().map(|id| cluster.answer(follower, *id)).collect();
    let busy = answers.iter().filter(|answer| matches!(answer, Some(Err(Refusal::Busy { .. })))).count();
    assert!((40..50).contains(&busy), "{busy} of 50 refused: 8 KiB hold about seven");
    cluster.pass(5_000);
    let late: Vec<_> = asked.iter().filter_map(|id| cluster.answer(follower, *id)).collect();
    assert_eq!(late.len(), 50 - busy, "those that waited were answered in the end");
    assert!(late.iter().all(Result::is_err));
}

#[test]
fn a_leader_whose_peer_promises_no_votes_reads_by_quorum_alone() {
    let mut cluster = Cluster::with(Settings { lease: true, ..Settings::default() });
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    let leader = cluster.leader_of("k");
    let promises = |cluster: &mut Cluster, millis| {
        let vote_hold = Nanos::from_millis(millis);
        let node = leader % 3 + 1;
        cluster.node(leader).events.push_back(Event::PeerLinked {
            node,
            vote_hold,
            store: 0,
            level: Level(8),
        });
        cluster.settle();
    };
    let reads_alone = |cluster: &mut Cluster| {
        cluster.cut.push(leader);
        let read = cluster.ask(leader, get("k", ReadConsistency::Linearizable), "k");
        cluster.settle();
        cluster.cut.clear();
        let answered = cluster.answer(leader, read).is_some();
        cluster.pass(200);
        answered
    };
    cluster.pass(200);
    assert!(reads_alone(&mut cluster), "by its lease");
    promises(&mut cluster, 0);
    assert!(!reads_alone(&mut cluster), "the other may vote for another at any time");
    promises(&mut cluster, 500);
    assert!(reads_alone(&mut cluster), "it was restarted with leases");
}

#[test]
fn a_read_is_answered_between_turns_only_with_a_lease() {
    let mut cluster = Cluster::with(Settings { lease: true, ..Settings::default() });
    cluster.do_at_leader("k", put("k", "v")).unwrap();
    let leader = cluster.leader_of("k");
    let read = |cluster: &mut Cluster, node, later_ms, set_ms| {
        let core = &mut cluster.node(node).core;
        let time =
            (core.now.saturating_add(Nanos::from_millis(later_ms)), core.clock().wall_ms + later_ms + set_ms);
        let answer = core.start_read(
            || time,
            (ORIGIN, RequestId(0)),
            shard_of("k"),
            0,
            &get("k", ReadConsistency::Linearizable),
        );
        assert_eq!(core.settle().count(), 0);
        if let ReadStart::Answered(answer) = answer { value(Ok(answer)) } else { None }
    };
    assert_eq!(read(&mut cluster, leader, 0, 0).unwrap(), "v");
    assert_eq!(read(&mut cluster, leader % 3 + 1, 0, 0), None);
    assert_eq!(read(&mut cluster, leader, 5_000, 0), None, "the process stood still");
    assert_eq!(read(&mut cluster, leader, 0, 5_000), None, "the host stood still");
}
