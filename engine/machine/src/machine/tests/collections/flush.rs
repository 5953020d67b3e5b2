//! `RINGKV.FLUSH`.

use super::*;
use crate::machine::command::{COMPARED_RANGE, KEYS_RANGE};

fn flush(space: Space, namespace: u8) -> Request {
    Request { level: Level(7), ..Request::new(space, namespace, "RINGKV.FLUSH") }
}

/// Returns the number of stored keys.
fn keys(machine: &Machine) -> usize {
    records(machine, &KEYS_RANGE.0, &KEYS_RANGE.1).len()
}

#[test]
fn flush_of_the_last_database_takes_rows_and_due_records() {
    let mut machine = machine();
    sharded(&format!("{}; SET s v PX 100000", push("k", 500))).apply(&mut machine);
    assert!(rows(&machine) > 0 && machine.times().due_ms < u64::MAX);
    assert_eq!(flush(Space::Sharded, 0).replies(&mut machine), [Value::Integer(16383)]);
    assert!(machine.take_report().has_flushed);
    assert_eq!(records(&machine, &COMPARED_RANGE.0, &COMPARED_RANGE.1), []);
    assert_eq!(records(&machine, &[META_TAG, b'e'], &[META_TAG, b'f']), []);
    assert_eq!(machine.times().due_ms, u64::MAX);
}

#[test]
fn flush_leaves_other_databases_whole_and_its_bodies_to_the_walk() {
    for (space, namespace) in [(Space::Sharded, 0), (Space::Sharded, 2), (Space::OneShard, 1)] {
        let mut machine = machine();
        let other = |lines: &str| Request::new(space, namespace, lines);
        other(&format!("{}; SET s v PX 100000", push("k", 500))).apply(&mut machine);
        let before = (rows(&machine), machine.times().due_ms);
        Request::new(Space::Sharded, 1, &push("k", 500)).apply(&mut machine);
        flush(Space::Sharded, 1).apply(&mut machine);
        let garbage = walk(&machine);
        collect(&mut machine, garbage);
        assert_eq!((keys(&machine), (rows(&machine), machine.times().due_ms)), (2, before));
        assert_eq!(other("LINDEX k 250").replies(&mut machine), [Value::bulk(format!("{:0100}", 250))]);
    }
}

#[test]
fn flush_in_a_batch_equals_one_alone() {
    let requests = [
        one_shard(&push("k", 500)),
        one_shard("SET s v PX 100000"),
        // Its entry ends like that of a flush.
        Request { level: Level(7), ..one_shard("SET s RINGKV.FLUSH") },
        flush(Space::OneShard, 0),
        one_shard("RPUSH k new; EXISTS s"),
    ];
    let entries = Vec::from_iter((1..).zip(&requests).map(|(index, request)| request.entry(index)));
    let (mut leader, mut follower) = (machine(), machine());
    entries.chunks(1).for_each(|entry| drop(leader.apply(entry).expect("apply")));
    let outcomes = follower.apply(&entries).expect("apply").outcomes;
    assert_eq!(outcomes[2].1, Outcome::Executed(Some("+OK\r\n".into())));
    assert_eq!(outcomes[4].1, Outcome::Executed(Some(":1\r\n:0\r\n".into())));
    assert_eq!(records(&follower, &[], &[u8::MAX]), records(&leader, &[], &[u8::MAX]));
    assert_eq!((keys(&follower), rows(&follower)), (1, 0));
}

#[test]
fn retried_flush_keeps_later_writes() {
    let mut machine = machine();
    sharded("SET old v").apply(&mut machine);
    let session = Some(Session { client: 1, sequence: 1, acked_below: 1, since: Some(1) });
    let flush = Request { session, ..flush(Space::Sharded, 0) };
    let first = flush.replies(&mut machine);
    sharded("SET k v").apply(&mut machine);
    assert_eq!((flush.replies(&mut machine), keys(&machine)), (first, 1));
}

#[test]
fn flush_after_a_split_covers_only_the_parent() {
    let mut machine = machine();
    let (kept, given) = (slot_of(b"bar"), slot_of(b"foo"));
    sharded(&format!("SET bar v; {}", push("foo", 500))).apply(&mut machine);
    let split = SplitEntry::Split { at: kept + 1, into: 9, slots: ALL_SLOTS };
    next(&mut machine, |index| normal(index, split.encode()));
    let (mut request, before) = (flush(Space::Sharded, 0), rows(&machine));
    request.program.slot = given;
    assert_eq!((request.apply(&mut machine), keys(&machine)), (Outcome::WrongShard, 2));
    request.program.slot = 0;
    assert_eq!(request.replies(&mut machine), [Value::Integer(kept.into())]);
    assert_eq!((keys(&machine), rows(&machine)), (1, before));
}

#[test]
fn watch_of_an_absent_key_notices_a_flush_of_its_database() {
    let mut machine = machine();
    let mut commits_after = |requests: &[Request]| {
        let [Value::Integer(mark)] = sharded("RINGKV.WATCH k").replies(&mut machine)[..] else {
            panic!("no mark")
        };
        requests.iter().for_each(|request| drop(request.apply(&mut machine)));
        let mut exec = sharded("EXISTS k");
        exec.program.watched.push(Watched { namespace: 0, key: "k".into(), version: mark.cast_unsigned() });
        exec.apply(&mut machine) != Outcome::Executed(None)
    };
    assert!(!commits_after(&[sharded("SET k v"), flush(Space::Sharded, 0)]));
    assert!(commits_after(&[flush(Space::Sharded, 1), flush(Space::OneShard, 0)]));
}
