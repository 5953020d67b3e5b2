//! Tests of updates of cold keys: when the leader logs their results, and how a write waits for its keys.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use net::protocol::Request;

use super::*;
use crate::core::Pressure;
use crate::machine::command::{COMPARED_RANGE, decode};
use crate::store::{
    Applied, EngineRepair, EngineValueFiles, Look, Lookup, META_TAG, OpenError, ReadTier, ScanPage,
    StorageEngine, StoreError, StoreStats, WriteSet,
};

/// Keys of one slot.
const A: &str = "{k}a";
const B: &str = "{k}b";

/// Implements the other methods of an engine that replaces only the lookups of its `inner` one.
macro_rules! only_reads {
    () => {
        fn apply(&self, _: &WriteSet<'_>) -> Result<(), StoreError> {
            unreachable!("the state machine has the inner engine")
        }

        fn applied(&self) -> Result<Applied, StoreError> {
            self.inner.applied()
        }

        fn applied_durable(&self) -> Result<Applied, StoreError> {
            self.inner.applied_durable()
        }

        fn scan(
            &self,
            start: &[u8],
            end: &[u8],
            limit: usize,
            bytes_max: usize,
        ) -> Result<ScanPage, StoreError> {
            self.inner.scan(start, end, limit, bytes_max)
        }

        fn create_checkpoint(&self, _: &Path) -> Result<Applied, StoreError> {
            unreachable!()
        }

        fn read_checkpoint(&self, _: &Path, _: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError> {
            unreachable!()
        }

        fn install_checkpoint(&self, _: &Path) -> Result<Applied, OpenError> {
            unreachable!()
        }

        fn flush(&self) -> Result<(), StoreError> {
            self.inner.flush()
        }

        fn destroy(&self) -> Result<(), StoreError> {
            unreachable!()
        }

        fn stats(&self) -> Result<StoreStats, StoreError> {
            self.inner.stats()
        }
    };
}
pub(super) use only_reads;

/// An engine without young values. A user's key is in memory once a reader thread has looked it up.
struct Cold {
    inner: Arc<dyn StorageEngine>,
    cached: Mutex<BTreeSet<Vec<u8>>>,
}

impl StorageEngine for Cold {
    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        let mut cached = self.cached.lock().unwrap();
        if tier == ReadTier::All {
            cached.insert(key.to_vec());
        }
        if key[0] == META_TAG || cached.contains(key) {
            self.inner.get(key, tier)
        } else {
            Ok(Lookup::NotInMemory)
        }
    }

    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        self.inner.read_consistently(read)
    }

    only_reads!();
}

impl EngineValueFiles for Cold {
    fn is_young(&self, _: &[u8]) -> bool {
        false
    }
}

impl EngineRepair for Cold {}

/// Returns a cluster in which [`A`] is 1, and all keys of its shard are cold.
fn start() -> Cluster {
    let mut cluster = Cluster::at_level(FLOOR).settled();
    cluster.do_at_leader(A, put(A, "1")).unwrap();
    evict(&mut cluster);
    cluster
}

fn evict(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        let replica = node.core.shards.replica_mut(shard_of(A));
        replica.engine = Arc::new(Cold { inner: replica.engine.clone(), cached: Mutex::default() });
    }
}

/// Sends so many updates that the shard's leader begins to compute them. They change nothing.
fn raise_score(cluster: &mut Cluster) {
    for _ in 0..40 {
        cluster.do_at_leader(A, execute(A, WRITE, &[&["HDEL", "{k}absent", "field"]])).unwrap();
    }
}

fn computing() -> Cluster {
    let mut cluster = start();
    raise_score(&mut cluster);
    cluster
}

fn increment(key: &str) -> Op {
    execute(key, WRITE, &[&["INCR", key]])
}

/// Returns the only reply of a program, and whether its entry has results.
fn outcome(cluster: &mut Cluster, answer: Result<Answer, Refusal>) -> (i64, bool) {
    let Ok(Answer::Executed { index, .. }) = answer else { panic!("{answer:?}") };
    let [Value::Integer(reply)] = replies(answer)[..] else { panic!("the reply is no number") };
    let leader = cluster.leader_of(A);
    let core = &cluster.node(leader).core;
    let stream = core.shards.replica(shard_of(A)).log().stream();
    let entries = core.log.wal.borrow().entries(stream, index, index + 1, u64::MAX).unwrap();
    (reply, decode(&entries[0].payload).unwrap().program.expect("a program").is_computed())
}

fn run(cluster: &mut Cluster, op: Op) -> (i64, bool) {
    let answer = cluster.do_at_leader(A, op);
    outcome(cluster, answer)
}

fn outcome_of(cluster: &mut Cluster, id: RequestId) -> (i64, bool) {
    let leader = cluster.leader_of(A);
    let answer = cluster.answer(leader, id).expect("answered");
    outcome(cluster, answer)
}

/// Sends an increment to the leader, and returns the read of its key instead of performing it.
fn hold_fetch(cluster: &mut Cluster, id: RequestId, key: &str) -> Effect {
    let leader = cluster.leader_of(key);
    let core = &mut cluster.node(leader).core;
    let request = Request { id, shard: shard_of(key), epoch: 1, namespace: 0, op: increment(key) };
    core.handle(Event::Request { origin: ORIGIN, request });
    match <[Effect; 1]>::try_from(core.settle().collect::<Vec<_>>()) {
        Ok([read @ Effect::Read(_)]) => read,
        other => panic!("{other:?}"),
    }
}

#[test]
fn results_are_logged_once_many_keys_were_cold() {
    let mut cluster = start();
    assert_eq!(run(&mut cluster, increment(A)), (2, false));
    raise_score(&mut cluster);
    assert_eq!(run(&mut cluster, increment(A)), (3, true));
    assert_eq!(run(&mut cluster, execute(B, WRITE, &[&["HSET", B, "f", "1", "g", "2"]])), (2, true));
    cluster.pass(200);
    let data = [1, 2, 3].map(|node| {
        let engine = &cluster.replica(node, shard_of(A)).engine;
        engine.scan(&COMPARED_RANGE.0, &COMPARED_RANGE.1, usize::MAX, usize::MAX).unwrap().items
    });
    assert!(data[0].len() == 2 && data[0] == data[1] && data[0] == data[2], "{data:?}");
    assert_eq!(cluster.read(A).as_deref(), Some("3"));
}

#[test]
fn programs_are_logged_for_young_keys() {
    let mut cluster = Cluster::at_level(FLOOR).settled();
    raise_score(&mut cluster);
    assert_eq!(run(&mut cluster, increment(B)), (1, false));
}

#[test]
fn write_waits_for_its_key_and_later_writes_stay_behind_it() {
    let (mut cluster, first) = (computing(), RequestId(1 << 40));
    let (leader, fetch) = (cluster.leader_of(A), hold_fetch(&mut cluster, first, A));
    let later = [put(A, "10"), increment(A)].map(|op| cluster.ask(leader, op, A));
    cluster.settle();
    assert!([first, later[0], later[1]].iter().all(|id| cluster.answer(leader, *id).is_none()));
    cluster.node(leader).perform(fetch);
    cluster.settle();
    assert_eq!(outcome_of(&mut cluster, first), (2, true));
    assert_eq!(outcome_of(&mut cluster, later[1]), (11, false));
}

/// Lets the leader read the key of an increment, but keeps the result from it.
fn hold_record(cluster: &mut Cluster, id: RequestId) -> Event {
    let Effect::Read(task) = hold_fetch(cluster, id, A) else { unreachable!() };
    Event::Read(task.run(ReadTier::All).expect("a thread has an answer"))
}

#[test]
fn fetched_record_needs_no_second_lookup() {
    let (mut cluster, id) = (computing(), RequestId(1 << 40));
    let (leader, record) = (cluster.leader_of(A), hold_record(&mut cluster, id));
    evict(&mut cluster);
    cluster.node(leader).events.push_back(record);
    cluster.settle();
    assert_eq!(outcome_of(&mut cluster, id), (2, true));
}

#[test]
fn waiting_writes_keep_4_mib_of_records() {
    let mut cluster = computing();
    cluster.nodes.iter_mut().for_each(|node| node.core.config.inflight_bytes_max = 64 << 20);
    let (leader, keys) = (cluster.leader_of(A), Vec::from_iter((0..600).map(|n| format!("{{k}}{n}"))));
    // An update of a compressed value is not computed.
    let noise = std::iter::successors(Some(1u32), |n| Some(n.wrapping_mul(1_664_525).wrapping_add(1)));
    let text = String::from_iter(noise.take(8000).map(|n| char::from(b'!' + n.to_be_bytes()[0] % 90)));
    for (first, are_in_memory) in [(1 << 40, false), (1 << 41, true), (1 << 42, false)] {
        keys.iter().for_each(|key| _ = cluster.do_at_leader(key, put(key, &text)).unwrap());
        evict(&mut cluster);
        keys.iter().filter(|_| are_in_memory).for_each(|key| _ = cluster.read(key));
        let fetch = hold_fetch(&mut cluster, RequestId(first), A);
        let append = |key: &String| cluster.ask(leader, execute(key, WRITE, &[&["APPEND", key, "v"]]), key);
        let ids = Vec::from_iter(keys.iter().map(append));
        cluster.settle();
        // Now a write can only be computed if it has kept its record.
        evict(&mut cluster);
        cluster.node(leader).perform(fetch);
        cluster.settle();
        let outcomes = Vec::from_iter(ids.into_iter().map(|id| outcome_of(&mut cluster, id)));
        assert!(outcomes.iter().all(|(length, _)| *length == 8001));
        let kept = outcomes.iter().filter(|(_, is_computed)| *is_computed).count();
        assert!((520..=525).contains(&kept), "{kept} records, in memory: {are_in_memory}");
    }
}

#[test]
fn fetched_record_of_a_key_that_was_written_since_is_dropped() {
    let (mut cluster, id) = (computing(), RequestId(1 << 40));
    let leader = cluster.leader_of(A);
    cluster.hold_batches(&[leader]);
    cluster.ask(leader, put(A, "5"), A);
    cluster.settle();
    let record = hold_record(&mut cluster, id);
    cluster.apply_held(&[leader]);
    cluster.settle();
    cluster.node(leader).events.push_back(record);
    cluster.settle();
    assert_eq!(outcome_of(&mut cluster, id), (6, true));
}

#[test]
fn slow_fetch_leaves_the_program_to_the_replicas() {
    let (mut cluster, [first, second]) = (computing(), [1 << 40, 1 << 41].map(RequestId));
    let (leader, late) = (cluster.leader_of(A), hold_fetch(&mut cluster, first, A));
    cluster.pass(50);
    assert_eq!(outcome_of(&mut cluster, first), (2, false));

    let fetch = hold_fetch(&mut cluster, second, B);
    cluster.node(leader).perform(late);
    cluster.settle();
    assert_eq!(cluster.answer(leader, second), None, "that was the read of another write");
    cluster.node(leader).perform(fetch);
    cluster.settle();
    assert_eq!(outcome_of(&mut cluster, second), (1, true));
}

#[test]
fn key_with_an_unapplied_write_is_not_computed() {
    let rivals = [
        (put(A, "5"), (6, false)),
        (write(vec![Mutation::Delete { key: bytes(A) }]), (1, false)),
        (execute(A, WRITE, &[&["SET", A, "5"]]), (6, false)),
        (execute(A, WRITE, &[&["INCRBY", A, "4"]]), (6, false)),
        (execute(A, WRITE, &[&["RINGKV.FLUSH"]]), (1, false)),
        (put(B, "5"), (2, true)),
        (increment(B), (2, true)),
    ];
    for ((rival, expected), is_same_turn) in rivals.iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut cluster = computing();
        let leader = cluster.leader_of(A);
        // A key that is in memory needs no turn for its fetch, so a put still waits for its bundle.
        assert_eq!(run(&mut cluster, execute(A, WRITE, &[&["INCRBY", A, "0"]])), (1, true));
        cluster.hold_batches(&[leader]);
        cluster.ask(leader, rival.clone(), A);
        if !is_same_turn {
            cluster.settle();
        }
        let id = cluster.ask(leader, increment(A), A);
        cluster.settle();
        cluster.apply_held(&[leader]);
        cluster.settle();
        assert_eq!(outcome_of(&mut cluster, id), *expected, "after {rival:?}");
    }
}

#[test]
fn unapplied_write_from_before_the_recording_is_not_missed() {
    let mut cluster = computing();
    cluster.pass(1_100);
    let leader = cluster.leader_of(A);
    cluster.hold_batches(&[leader]);
    cluster.ask(leader, put(A, "5"), A);
    cluster.settle();
    let id = cluster.ask(leader, increment(A), A);
    cluster.settle();
    cluster.apply_held(&[leader]);
    cluster.settle();
    assert_eq!(outcome_of(&mut cluster, id), (6, false));
}

#[test]
fn results_keep_the_session_of_their_program() {
    let (mut cluster, mut op) = (computing(), increment(A));
    for retry in [false, true] {
        op.set_stamp(SessionStamp { client: 7, sequence: 1, acked_below: 1, retry, since: Some(1) });
        assert_eq!(run(&mut cluster, op.clone()), (2, true));
    }
    assert_eq!(cluster.read(A).as_deref(), Some("2"));
}

/// The results would take far more of the disks' reserve than the command.
#[test]
fn removal_of_an_element_is_not_computed_on_full_disks() {
    let mut cluster = computing();
    assert_eq!(run(&mut cluster, execute(B, WRITE, &[&["SADD", B, "x", "y"]])), (2, true));
    cluster.nodes.iter_mut().for_each(|node| node.events.push_back(Event::DiskFull(true)));
    cluster.pass(1_000);
    raise_score(&mut cluster);
    assert_eq!(run(&mut cluster, execute(B, WRITE, &[&["SREM", B, "x"]])), (1, false));
}

#[test]
fn update_is_not_computed_under_pressure() {
    let mut cluster = computing();
    for (pressure, expected) in [(Pressure::allowing(1 << 20), (1, false)), (Pressure::NONE, (2, true))] {
        cluster.nodes.iter_mut().for_each(|node| node.core.set_pressure(pressure, Pressure::NONE));
        cluster.pass(5_000);
        raise_score(&mut cluster);
        assert_eq!(run(&mut cluster, increment(B)), expected);
    }
}

#[test]
fn requests_with_results_or_malformed_updates_are_refused() {
    let mut cluster = computing();
    let results: &[&str] = &["RINGKV.COMPUTED", ":9\r\n"];
    let record: &[&str] = &["RINGKV.RECORD", A, "header", "9"];
    let programs: [&[&[&str]]; 7] = [
        &[results],
        &[results, record],
        &[record],
        &[&["INCR", A], results],
        &[&["INCR", A], record],
        &[&["INCR", A], &[]],
        &[&["INCR"]],
    ];
    for commands in programs {
        let answer = cluster.do_at_leader(A, execute(A, WRITE, commands));
        assert!(matches!(answer, Err(Refusal::Invalid { .. })), "{commands:?}: {answer:?}");
    }
    let long = cluster.do_at_shard(shard_of(A), increment(&format!("{A}{}", "k".repeat(2000))));
    assert!(matches!(long, Err(Refusal::TooLarge { .. })), "{long:?}");
    assert_eq!(cluster.read(A).as_deref(), Some("1"));
}
