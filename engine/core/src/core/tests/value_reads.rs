//! Tests of reads whose values lie in files: what the core looks up, and what a task makes of the files' contents.

use std::cell::Cell;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use net::protocol::{Request, Watched};

use super::cold_keys::only_reads;
use super::*;
use crate::core::replica::Outputs;
use crate::core::{End, ReadDone, ReadTask};
use crate::host::ring::OpenFile;
use crate::store::values::{Extent, FileId, Located, ValueRead};
use crate::store::{
    Applied, EngineRepair, EngineValueFiles, Look, Lookup, META_TAG, OpenError, ROW_TAG, ReadTier, ScanPage,
    StorageEngine, StoreError, StoreStats, WriteSet,
};

const ID: RequestId = RequestId(1 << 40);
/// The result of a read that has failed.
const UNREADABLE: Located = Located::Known(Lookup::NotInMemory);

/// An engine with the value of each user key in a file, except for keys that end in "hot" (in memory), "far" (the
/// pointer is two blocks away) or "cold" (only a thread can find it). Only reads work.
struct InFiles {
    inner: Arc<dyn StorageEngine>,
    lookups: AtomicUsize,
    /// The rows of collections, and the pointers of far keys, that were sought; no others are in memory.
    cached: Mutex<Vec<Vec<u8>>>,
    /// True if a split has left the shard with one other slot.
    is_trimmed: AtomicBool,
    /// True if the engine is destroyed between a read and the check of its slots.
    is_destroyed: AtomicBool,
}

/// The read of a block, and what its lookup finds next.
struct Block(Cell<Option<Located>>);

impl ValueRead for Block {
    fn extent(&self) -> Extent {
        Stored(Bytes::new()).extent()
    }

    fn file(&self) -> Option<&OpenFile> {
        None
    }

    fn finish(&self, _: &[u8]) -> Option<Bytes> {
        None
    }

    fn is_value(&self) -> bool {
        false
    }

    fn resume(&self, _: &[u8]) -> Located {
        self.0.take().unwrap()
    }
}

fn after_block(next: Located) -> Located {
    Located::InFile(Box::new(Block(Some(next).into())))
}

struct Stored(Bytes);

impl ValueRead for Stored {
    fn extent(&self) -> Extent {
        Extent { file: FileId::from_random(1), offset: 0, bytes: self.0.len().try_into().unwrap(), crc32c: 0 }
    }

    fn file(&self) -> Option<&OpenFile> {
        None
    }

    fn finish(&self, _: &[u8]) -> Option<Bytes> {
        Some(self.0.clone())
    }
}

impl StorageEngine for InFiles {
    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        match self.locate(key)? {
            Located::Known(own) if key[0] == META_TAG => Ok(own),
            _ if tier == ReadTier::All => self.inner.get(key, tier),
            Located::Known(lookup) => Ok(lookup),
            Located::InFile(_) => Ok(Lookup::NotInMemory),
        }
    }

    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        read(&|key, tier| self.get(key, tier));
        Ok(())
    }

    only_reads!();
}

impl EngineValueFiles for InFiles {
    fn is_young(&self, _: &[u8]) -> bool {
        false
    }

    fn locate(&self, key: &[u8]) -> Result<Located, StoreError> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        Ok(match self.inner.get(key, ReadTier::All)? {
            _ if key == [META_TAG, b'h'] && self.is_destroyed.load(Ordering::Relaxed) => {
                return Err(StoreError::Destroyed { path: "state".into() });
            }
            _ if key == [META_TAG, b'h'] && self.is_trimmed.load(Ordering::Relaxed) => {
                Located::Known(Lookup::Found(Bytes::from_static(&[1, 0, 0, 0, 0, 1])))
            }
            _ if key.ends_with(b"list-hot") && self.is_trimmed.load(Ordering::Relaxed) => {
                Located::Known(Lookup::Missing)
            }
            row if key[0] == ROW_TAG => {
                let is_cached = self.cached.lock().unwrap().iter().any(|it| it == key);
                Located::Known(if is_cached { row } else { Lookup::NotInMemory })
            }
            _ if key.ends_with(b"cold") || key.ends_with(b"far") => Located::Known(Lookup::NotInMemory),
            Lookup::Found(record) if key[0] != META_TAG && !key.ends_with(b"hot") => {
                Located::InFile(Box::new(Stored(record)))
            }
            lookup => Located::Known(lookup),
        })
    }

    fn seek(&self, key: &[u8]) -> Result<Located, StoreError> {
        if key[0] == ROW_TAG {
            self.cached.lock().unwrap().push(key.to_vec());
            return self.locate(key).map(after_block);
        }
        if !key.ends_with(b"far") {
            return self.locate(key);
        }
        self.cached.lock().unwrap().push(key.to_vec());
        Ok(after_block(after_block(match self.inner.get(key, ReadTier::All)? {
            Lookup::Found(record) => Located::InFile(Box::new(Stored(record))),
            missing => Located::Known(missing),
        })))
    }

    fn seek_all(&self, keys: &[&[u8]]) -> Result<Option<Vec<Located>>, StoreError> {
        keys.iter().map(|key| self.seek(key).map(Some)).collect()
    }

    fn get_start(&self, key: &[u8], tier: ReadTier) -> Result<(Lookup, usize), StoreError> {
        let has_pointer = self.cached.lock().unwrap().iter().any(|it| it == key);
        Ok((if has_pointer { self.inner.get(key, tier)? } else { self.get(key, tier)? }, 0))
    }
}

impl EngineRepair for InFiles {}

/// A cluster in which the leader of the keys `{k}…` reads from files.
struct Fixture {
    cluster: Cluster,
    leader: u64,
    engine: Arc<InFiles>,
}

impl Fixture {
    fn new() -> Fixture {
        let mut cluster = collections::cluster_with(Settings { lease: true, ..Settings::default() });
        for key in ["{k}a", "{k}b", "{k}hot", "{k}cold", "{k}far"] {
            cluster.do_at_leader("k", put(key, &key[3..])).unwrap();
        }
        let numbers: Vec<String> = (0..5000).map(|it| format!("{it:020}")).collect();
        for numbers in numbers.chunks(1000) {
            let push = ["RPUSH", "{k}list-hot"].into_iter().chain(numbers.iter().map(String::as_str));
            cluster.do_at_leader("k", execute("k", WRITE, &[&push.collect::<Vec<_>>()])).unwrap();
        }
        let leader = cluster.leader_of("k");
        let replica = cluster.replica(leader, shard_of("k"));
        let (lookups, cached, is_trimmed, is_destroyed) = Default::default();
        let inner = replica.engine.clone();
        let engine = Arc::new(InFiles { inner, lookups, cached, is_trimmed, is_destroyed });
        replica.engine = engine.clone();
        Fixture { cluster, leader, engine }
    }

    fn put_for(&mut self, key: &str, ttl_ms: u64) {
        let put = Mutation::Put { key: bytes(key), value: bytes("brief"), ttl_ms: Some(ttl_ms) };
        self.cluster.do_at_leader("k", write(vec![put])).unwrap();
    }

    /// Starts a `get` between two turns, some time after the last one.
    fn start(&mut self, key: &str, later_ms: u64) -> ReadStart {
        let core = &mut self.cluster.node(self.leader).core;
        let time = (core.now.saturating_add(Nanos::from_millis(later_ms)), core.clock().wall_ms + later_ms);
        core.start_read(|| time, (ORIGIN, ID), shard_of("k"), 0, &get(key, ReadConsistency::Linearizable))
    }

    /// Passes a read in as an event, and returns its task.
    fn ask(&mut self, op: Op) -> ReadTask {
        let request = Request { id: ID, shard: shard_of("k"), epoch: 1, namespace: 0, op };
        self.cluster.node(self.leader).core.handle(Event::Request { origin: ORIGIN, request });
        self.task()
    }

    /// Ends the turn, whose only effect must be a task.
    fn task(&mut self) -> ReadTask {
        match <[Effect; 1]>::try_from(self.cluster.node(self.leader).core.settle().collect::<Vec<_>>()) {
            Ok([Effect::Read(task)]) => task,
            other => panic!("{other:?}"),
        }
    }
}

/// Does one round of the reads of a task.
fn complete(task: &mut ReadTask) -> Option<ReadDone> {
    let results: Vec<_> = task.reads().map(|read| read.resume(&[])).collect();
    task.resume(results)
}

/// Does the reads of a task until it has none. Returns its result, and the number of reads of each round.
fn resume(task: &mut ReadTask) -> (Option<ReadDone>, Vec<usize>) {
    let (mut done, mut rounds) = (None, Vec::new());
    while task.reads().next().is_some() {
        rounds.push(task.reads().count());
        done = complete(task);
    }
    (done, rounds)
}

fn answer(done: Option<ReadDone>) -> Result<Answer, Refusal> {
    match done {
        Some(ReadDone(End::Answered { origin: ORIGIN, reply })) if reply.id == ID => reply.result,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_get_looks_its_key_up_once_and_returns_that_state() {
    let mut it = Fixture::new();
    assert!(matches!(it.start("{k}a", 0), ReadStart::Pending));
    let mut first = it.task();
    let mut second = it.ask(get("{k}a", ReadConsistency::Stale));
    let mut exists = it.ask(Op::Exists { key: bytes("{k}a"), consistency: ReadConsistency::Linearizable });
    it.cluster.do_at_leader("k", write(vec![Mutation::Delete { key: bytes("{k}a") }])).unwrap();
    assert_eq!(value(answer(complete(&mut first))).unwrap(), "a");
    assert!(matches!(
        answer(complete(&mut second)),
        Ok(Answer::Value { value: Some(_), freshness: Some(_) })
    ));
    assert!(matches!(answer(complete(&mut exists)), Ok(Answer::Exists { exists: true, freshness: None })));
    assert_eq!(it.engine.lookups.load(Ordering::Relaxed), 3);
    assert!(matches!(it.start("{k}hot", 0), ReadStart::Answered(Answer::Value { value: Some(_), .. })));
}

#[test]
fn a_thread_repeats_a_get_without_a_pointer_or_an_intact_value() {
    let mut it = Fixture::new();
    for (key, reads) in [("{k}cold", 0), ("{k}a", 1)] {
        assert!(matches!(it.start(key, 0), ReadStart::Pending));
        let mut task = it.task();
        assert_eq!(task.reads().count(), reads);
        assert!(task.resume([UNREADABLE]).is_none() && task.reads().count() == 0);
        assert_eq!(value(answer(task.run(ReadTier::All))).unwrap(), &key[3..]);
    }
}

#[test]
fn lookups_continue_through_blocks_without_a_thread() {
    let mut it = Fixture::new();
    assert!(matches!(it.start("{k}far", 0), ReadStart::Pending));
    let (done, rounds) = resume(&mut it.task());
    assert_eq!((value(answer(done)), rounds), (Some("far".to_owned()), vec![1, 1, 1]));
    let (done, rounds) = resume(&mut it.ask(get("{k}no-far", ReadConsistency::Stale)));
    assert_eq!((value(answer(done)), rounds), (None, vec![1, 1]));

    let (done, rounds) = resume(&mut it.ask(execute("k", READ, &[&["MGET", "{k}a", "{k}far", "{k}no-far"]])));
    let all = Value::Array(vec![Value::bulk("a"), Value::bulk("far"), Value::Null]);
    assert_eq!((replies(answer(done)), rounds), (vec![all], vec![3, 2, 1]));
    let (done, rounds) = resume(&mut Fixture::new().ask(execute("k", READ, &[&["STRLEN", "{k}far"]])));
    assert_eq!(
        (replies(answer(done)), rounds),
        (vec![Value::Integer(3)], vec![1, 1]),
        "only blocks are read"
    );
}

#[test]
fn the_pages_of_several_commands_are_read_side_by_side() {
    let mut it = Fixture::new();
    let commands = ["1000", "2500", "4000"].map(|index| ["LINDEX", "{k}list-hot", index]);
    let (done, rounds) = resume(&mut it.ask(execute("k", READ, &commands.each_ref().map(|it| &it[..]))));
    assert_eq!(replies(answer(done)), [1000, 2500, 4000].map(|it| Value::bulk(format!("{it:020}"))));
    assert!(rounds.len() <= 2 && rounds.last() == Some(&3), "{rounds:?}");
}

#[test]
fn a_program_that_runs_again_after_a_trim_is_refused() {
    let commands: [&[&str]; 2] = [&["LINDEX", "{k}list-hot", "2500"], &["GET", "{k}far"]];
    // With both commands, the second run needs the disk too.
    for count in [1, 2] {
        let mut it = Fixture::new();
        let mut task = it.ask(execute("k", READ, &commands[..count]));
        it.engine.is_trimmed.store(true, Ordering::Relaxed);
        let (done, rounds) = resume(&mut task);
        assert!(done.is_none() && !rounds.is_empty(), "{count}");
        assert!(matches!(answer(task.run(ReadTier::All)), Err(Refusal::Unavailable { .. })));
    }
}

#[test]
fn a_read_is_refused_if_its_slots_can_no_longer_be_checked() {
    let mut it = Fixture::new();
    let task = it.ask(execute("k", READ, &[&["GET", "{k}cold"]]));
    it.engine.is_destroyed.store(true, Ordering::Relaxed);
    for done in [task.run(ReadTier::All), task.try_run()] {
        assert!(matches!(answer(done), Err(Refusal::Unavailable { .. })));
    }
}

#[test]
fn an_expired_value_in_a_file_waits_for_the_log() {
    let mut it = Fixture::new();
    it.put_for("{k}a", 10);
    assert!(matches!(it.start("{k}a", 20), ReadStart::Pending));
    let done = complete(&mut it.task()).unwrap();
    assert!(matches!(done.0, End::Due { .. }), "{done:?}");
    it.cluster.node(it.leader).events.push_back(Event::Read(done));
    it.cluster.pass(200);
    assert_eq!(value(it.cluster.answer(it.leader, ID).unwrap()), None);
}

#[test]
fn a_program_runs_over_one_state_in_files_and_memory() {
    let mut it = Fixture::new();
    // A value with an expiry makes the program read the clock.
    it.put_for("{k}b", 60_000);
    let mut task = it.ask(execute("k", READ, &[&["MGET", "{k}hot", "{k}b", "{k}none"], &["GET", "{k}a"]]));
    assert_eq!(task.reads().count(), 2);
    it.cluster.do_at_leader("k", put("{k}hot", "newer")).unwrap();
    let all = Value::Array(vec![Value::bulk("hot"), Value::bulk("brief"), Value::Null]);
    assert_eq!(replies(answer(complete(&mut task))), [all, Value::bulk("a")]);
}

#[test]
fn a_thread_runs_a_program_that_needs_more_than_its_values() {
    let mut it = Fixture::new();
    for command in [&["MGET", "{k}a", "{k}cold"][..], &["GETRANGE", "{k}a", "0", "-1"]] {
        assert_eq!(it.ask(execute("k", READ, &[command])).reads().count(), 0, "{command:?}");
    }
    let mut damaged = it.ask(execute("k", READ, &[&["MGET", "{k}a", "{k}b"]]));
    let first = damaged.reads().next().unwrap().resume(&[]);
    assert!(damaged.resume([first, UNREADABLE]).is_none());
    // The history of an absent key is in a record of its own.
    let mut op = execute("k", READ, &[&["GET", "{k}a"]]);
    let Op::Execute { program, .. } = &mut op else { unreachable!() };
    program.watched.push(Watched { namespace: 0, key: bytes("{k}none"), version: u64::MAX });
    let mut watching = it.ask(op);
    assert!(watching.reads().count() == 1 && complete(&mut watching).is_none());
    assert_eq!(replies(answer(watching.run(ReadTier::All))), [Value::bulk("a")]);
}

#[test]
fn commands_on_headers_start_no_read_of_a_file() {
    let mut it = Fixture::new();
    let task = it.ask(execute("k", READ, &[&["STRLEN", "{k}a"], &["TTL", "{k}b"]]));
    assert_eq!(task.reads().count(), 0);
    assert_eq!(replies(answer(task.run(ReadTier::All))), [Value::Integer(1), Value::Integer(-1)]);
}

#[test]
fn fetch_skips_a_value_that_is_too_long_to_compute() {
    let mut it = Fixture::new();
    // These digits stay above the limit if they are compressed.
    let digits = |number: u64| format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let long = Vec::from_iter((0..1500).map(digits)).concat();
    it.cluster.do_at_leader("k", put("{k}long", &long)).unwrap();
    let core = &mut it.cluster.node(it.leader).core;
    let clock = core.clock();
    let replica = core.shards.replica_mut(shard_of("k"));
    let mut reads = |key: &str| {
        let Op::Execute { program, .. } = execute("k", WRITE, &[&["APPEND", key, "x"]]) else {
            unreachable!()
        };
        replica.fetch_keys(&program, 0, clock, &mut Outputs::new()).map(|fetch| fetch.reads)
    };
    // The shard computes only after many cold keys.
    for _ in 0..40 {
        reads("{k}a");
    }
    assert_eq!([reads("{k}a"), reads("{k}long")], [Some(1), Some(0)]);
}

#[test]
fn only_reads_of_unknown_length_may_take_long() {
    let mut it = Fixture::new();
    let count = Op::Count {
        slots: net::map::SlotRange { first: 0, last: net::slot::SLOT_COUNT - 1 },
        consistency: ReadConsistency::Linearizable,
    };
    let fast = execute("k", READ, &[&["GET", "{k}cold"], &["STRLEN", "{k}a"]]);
    let slow = execute("k", READ, &[&["GET", "{k}cold"], &["LCS", "{k}a", "{k}b"]]);
    let ops = [get("{k}cold", ReadConsistency::Linearizable), fast, slow, count];
    assert_eq!(ops.map(|op| it.ask(op).may_take_long()), [false, false, true, true]);
}

#[test]
fn trial_reads_the_disk_but_no_long_collection() {
    let mut it = Fixture::new();
    let task = it.ask(execute("k", READ, &[&["GET", "{k}cold"]]));
    assert_eq!(replies(answer(task.try_run())), [Value::bulk("cold")]);
    let task = it.ask(execute("k", READ, &[&["GETRANGE", "{k}cold", "0", "1"]]));
    assert!(task.may_take_long() && task.may_be_tried());
    assert_eq!(replies(answer(task.try_run())), [Value::bulk("co")]);
    assert!(it.ask(execute("k", READ, &[&["RINGKV.KEYSPACE", "k", "k", "10"]])).try_run().is_none());

    let mut cluster = collections::cluster_with(Settings { lease: true, ..Settings::default() });
    let elements = format!(" {}", "e".repeat(500)).repeat(50);
    for _ in 0..40 {
        collections::run(&mut cluster, programs::WRITE, &format!("RPUSH list{elements}"));
    }
    let program = collections::program(crate::machine::directive::Space::OneShard, &["LRANGE list 0 -1"]);
    let (shard, op) = (collections::SHARD, Op::Execute { program, consistency: READ });
    (it.leader, it.cluster) = (cluster.leader(shard).unwrap(), cluster);
    let request = Request { id: ID, shard, epoch: 1, namespace: 0, op };
    it.cluster.node(it.leader).core.handle(Event::Request { origin: ORIGIN, request });
    let task = it.task();
    assert!(task.may_be_tried() && task.try_run().is_none() && task.run(ReadTier::All).is_some());
}
