//! Tests of requests that meet the locks of transactions across shards.

use net::keys::ALL_SLOTS;
use raft::{Checksum, Entry, EntryKind, Index, Term};

use super::*;
use crate::cluster::level::NEWEST;
use crate::machine::command::{Stamp, encode_request};
use crate::machine::transaction::{Attempt, Kind, Prepared, Step};

fn settled() -> (Cluster, u64) {
    let mut cluster = Cluster::at_level(NEWEST).settled();
    assert!(cluster.do_at_leader("k", put("{k}locked", "old")).is_ok());
    let leader = cluster.leader_of("k");
    (cluster, leader)
}

fn stamp(kind: Kind, retry: bool) -> SessionStamp {
    SessionStamp { client: 1 + kind as u64, sequence: 1, acked_below: 1, retry, since: Some(1) }
}

/// Returns a step of one attempt. Its prepare sets `{k}locked`.
fn step(kind: Kind, parts: Vec<Prepared>, retry: bool) -> Op {
    let Op::Execute { mut program, consistency } = execute("k", WRITE, &[&["SET", "{k}locked", "new"]])
    else {
        unreachable!()
    };
    program.commands.truncate(usize::from(kind == Kind::Prepare));
    let attempt = Attempt { id: 1, began_ms: 0, home: 0, patience_ms: u16::MAX };
    program.commands.insert(0, Step::new(kind, attempt, parts).directive());
    program.set_stamp(stamp(kind, retry));
    Op::Execute { program, consistency }
}

fn prepare(cluster: &mut Cluster) -> Prepared {
    match cluster.do_at_leader("k", step(Kind::Prepare, Vec::new(), false)) {
        Ok(Answer::Executed { index, replies: Some(_), .. }) => Prepared { slot: slot_of(b"k"), index },
        other => panic!("{other:?}"),
    }
}

/// Lets the leader hear that a prepare is committed at this index, as it does after an election or a repair.
fn announce(cluster: &mut Cluster, leader: u64, index: u64) {
    let Op::Execute { program, .. } = step(Kind::Prepare, Vec::new(), false) else { unreachable!() };
    let session = program.stamp().map(crate::convert::session);
    let stamp =
        Stamp { time_ms: 1, version: index, level: NEWEST, compresses: false, value_bytes_max: 1 << 16 };
    let data = encode_request(stamp, session, ALL_SLOTS, &program);
    let entry = Entry {
        term: Term(1),
        index: Index(index),
        kind: EntryKind::Normal,
        checksum: Checksum::of(&data),
        data,
    };
    let core = &mut cluster.node(leader).core;
    core.shards.replica_mut(shard_of("k")).locks.on_committed(&[entry], core.now);
}

#[test]
fn retry_of_a_prepare_does_not_wait_for_its_own_locks() {
    let (mut cluster, _) = settled();
    let index = prepare(&mut cluster).index;
    let retried = replies(cluster.do_at_leader("k", step(Kind::Prepare, Vec::new(), true)));
    assert_eq!(retried[0], net::resp::Value::Integer(index.cast_signed()));
}

#[test]
fn sort_with_a_pattern_waits_for_the_locks_of_its_slot() {
    let (mut cluster, leader) = settled();
    replies(cluster.do_at_leader("k", execute("k", WRITE, &[&["RPUSH", "{k}list", "locked"]])));
    let parts = vec![prepare(&mut cluster)];
    let sort = execute("k", READ, &[&["SORT_RO", "{k}list", "BY", "nosort", "GET", "{k}*"]]);
    let sort = cluster.ask(leader, sort, "k");
    cluster.settle();
    assert_eq!(cluster.answer(leader, sort), None);
    replies(cluster.do_at_leader("k", step(Kind::Finish, parts, false)));
    let sorted = replies(cluster.answer(leader, sort).expect("the lock has ended"));
    assert_eq!(sorted, [net::resp::Value::Array(vec![net::resp::Value::bulk("new")])]);
}

#[test]
fn put_that_waits_for_its_round_is_refused_if_a_lock_appears() {
    let (mut cluster, leader) = settled();
    cluster.stop_disks();
    (0..3).for_each(|number| _ = cluster.ask(leader, put(&format!("{{k}}{number}"), "v"), "k"));
    cluster.settle();
    let waiting = cluster.ask(leader, put("{k}locked", "lost"), "k");
    cluster.settle();
    announce(&mut cluster, leader, 1_000);
    cluster.start_disks();
    assert!(matches!(cluster.answer(leader, waiting), Some(Err(Refusal::Unavailable { .. }))));
}

#[test]
fn stored_lock_survives_a_second_commit_of_its_prepare() {
    let (mut cluster, leader) = settled();
    let index = prepare(&mut cluster).index;
    announce(&mut cluster, leader, index);
    assert!(cluster.do_at_leader("k", put("{k}other", "v")).is_ok());
    assert!(cluster.replica(leader, shard_of("k")).locks.has_key(b"{k}locked"));
}
