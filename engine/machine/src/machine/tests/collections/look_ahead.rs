//! A machine whose keys and pages are on the disk reads most of them ahead, with the same results.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::*;
use crate::machine::command::Parts;
use crate::scripting::{Conditions, PROVISIONAL, Ran, Runner, Task};
use crate::store::{EngineRepair, EngineValueFiles, Look, OpenError, ScanPage, StoreStats};

/// An engine whose rows are not in memory until they have been read. A key that ends with `bad` is damaged.
#[derive(Default)]
struct OnDisk {
    inner: MemEngine,
    cached: Mutex<BTreeSet<Vec<u8>>>,
    single_reads: AtomicUsize,
    /// True if the same holds for the keys of users.
    has_cold_keys: bool,
    /// True if each write empties the cache.
    forgets: bool,
    /// Number of times that several reads went to the disk together, and of lookups of what was there.
    rounds: AtomicUsize,
    lookups: AtomicUsize,
}

impl OnDisk {
    fn with_cold_keys() -> Arc<OnDisk> {
        Arc::new(OnDisk { has_cold_keys: true, ..OnDisk::default() })
    }

    fn stores(&self, key: &[u8]) -> bool {
        key[0] == ROW_TAG || (self.has_cold_keys && (META_TAG + 1..ROW_TAG).contains(&key[0]))
    }

    /// Empties the cache. Returns the single reads, the rounds and the lookups since the last call.
    fn take_counts(&self) -> [usize; 3] {
        self.cached.lock().unwrap().clear();
        [&self.single_reads, &self.rounds, &self.lookups].map(|count| count.swap(0, Ordering::Relaxed))
    }
}

impl StorageEngine for OnDisk {
    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        let mut cached = self.cached.lock().unwrap();
        self.lookups.fetch_add(usize::from(self.stores(key)), Ordering::Relaxed);
        if self.stores(key) && !cached.contains(key) {
            if tier == ReadTier::Memory {
                return Ok(Lookup::NotInMemory);
            }
            if key.ends_with(b"bad") {
                return Err(StoreError::corrupt("disk", "a bad block"));
            }
            self.single_reads.fetch_add(1, Ordering::Relaxed);
            cached.insert(key.to_vec());
        }
        self.inner.get(key, tier)
    }

    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        self.inner.read_consistently(read)
    }

    fn apply(&self, set: &WriteSet<'_>) -> Result<(), StoreError> {
        if self.forgets {
            self.cached.lock().unwrap().clear();
        }
        self.inner.apply(set)
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        self.inner.applied()
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        self.inner.applied_durable()
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes: usize) -> Result<ScanPage, StoreError> {
        self.inner.scan(start, end, limit, bytes)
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
        unreachable!()
    }

    fn destroy(&self) -> Result<(), StoreError> {
        unreachable!()
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        unreachable!()
    }
}

impl EngineValueFiles for OnDisk {
    fn prefetch(&self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        self.rounds.fetch_add(1, Ordering::Relaxed);
        self.cached.lock().unwrap().extend(keys.filter(|key| self.stores(key) && !key.ends_with(b"bad")));
    }
}

impl EngineRepair for OnDisk {}

#[test]
fn pages_are_read_ahead_and_nothing_else_changes() {
    let disk = Arc::new(OnDisk::default());
    let mut machines = [machine(), Machine::open(disk.clone(), founders()).expect("a machine")];
    let fields: String = (0..40_000).map(|number| format!(" f{number} {number:070}")).collect();
    machines.iter_mut().for_each(|machine| _ = one_shard(&format!("HSET h{fields}")).apply(machine));
    for batch in 0..10 {
        let entry = |number: u64| one_shard(&format!("HSET h f{} new; HLEN h", number * 401)).entry(number);
        let entries: Vec<_> = (2 + 20 * batch..2 + 20 * (batch + 1)).map(entry).collect();
        let [warm, cold] = machines.each_mut().map(|machine| machine.apply(&entries).expect("apply"));
        assert_eq!(warm, cold);
    }
    let (pages, single_reads) =
        (disk.cached.lock().unwrap().len(), disk.single_reads.load(Ordering::Relaxed));
    // The first batch is not read ahead.
    assert!(pages > 150 && single_reads < pages / 2, "{single_reads} of {pages} pages were read one by one");
    let [warm, cold] = machines.each_ref().map(|machine| records(machine, &[0], &[OWNER_TAG + 1]));
    assert!(warm == cold);
}

/// Fills a machine, and then applies two batches, each with all pages on the disk. Returns the number of pages that the second
/// one has read, and of those that it has read one by one.
fn cold_reads(fill: &str, batch: &[String]) -> (usize, usize) {
    cold_reads_on(Arc::default(), fill, batch)
}

fn cold_reads_on(disk: Arc<OnDisk>, fill: &str, batch: &[String]) -> (usize, usize) {
    let mut machine = Machine::open(disk.clone(), founders()).expect("a machine");
    one_shard(fill).apply(&mut machine);
    let mut indexes = 2..;
    for _ in 0..2 {
        disk.take_counts();
        let entries: Vec<_> =
            batch.iter().zip(&mut indexes).map(|(line, index)| one_shard(line).entry(index)).collect();
        machine.apply(&entries).expect("apply");
    }
    let pages = disk.cached.lock().unwrap().len();
    (pages, disk.single_reads.load(Ordering::Relaxed))
}

#[test]
fn all_members_of_a_command_are_read_ahead_with_their_inner_pages() {
    // The commands change nothing, so they need no pages but those of their members.
    for (fill, command, element) in
        [("SADD k", "SADD k", " #"), ("ZADD k", "ZADD k XX CH", " 1 #"), ("HSET k", "HDEL k", " # v")]
    {
        let elements = |step, element: &str| -> String {
            (0..20_000).step_by(step).map(|number| element.replace('#', &format!("m{number:040}"))).collect()
        };
        let named = elements(100, if command == "HDEL k" { " absent#" } else { element });
        let (pages, single_reads) =
            cold_reads(&format!("{fill}{}", elements(1, element)), &[format!("{command}{named}")]);
        assert!(pages > 100 && single_reads == 0, "{command}: {single_reads} of {pages}");
    }
}

#[test]
fn walks_over_a_whole_collection_read_ahead() {
    let members: String = (0..20_000).map(|number| format!(" 1 m{number:040}")).collect();
    for command in ["COPY k to REPLACE", "ZRANGE k 0 -1", "ZREVRANGE k 0 -1"] {
        let (pages, single_reads) = cold_reads(&format!("ZADD k{members}"), &[command.to_owned()]);
        assert!(pages > 200 && single_reads < pages / 3, "{command}: {single_reads} of {pages}");
    }
    let (pages, _) = cold_reads(&format!("ZADD k{members}"), &["ZRANGE k 0 99".to_owned()]);
    assert!(pages < 10, "a short range has read {pages} pages");
}

#[test]
fn pages_without_hashed_members_are_probed() {
    // These hashes have pages, but are small enough to keep their order.
    let fields: String = (0..100).map(|number| format!(" f{number} {number:060}")).collect();
    let fill: Vec<_> = (0..20).map(|key| format!("HSET h{key}{fields}")).collect();
    let batch: Vec<_> = (0..20).map(|key| format!("HSETNX h{key} f30 v")).collect();
    assert_eq!(cold_reads(&fill.join("; "), &batch), (20, 0));
    assert_eq!(
        cold_reads_on(OnDisk::with_cold_keys(), &fill.join("; "), &batch),
        (40, 0),
        "with their heads"
    );
}

/// Returns a line for each number, which takes the place of `#`.
fn lines(line: &str, count: u64) -> String {
    Vec::from_iter((0..count).map(|number| line.replace('#', &number.to_string()))).join("; ")
}

/// Applies entry 1, and then the others with all keys on the disk. Returns their [counts](OnDisk::take_counts), after
/// checking that a machine in memory gets the same results.
fn cold_counts(first: MachineEntry, entries: &[MachineEntry]) -> [usize; 3] {
    let disk = OnDisk::with_cold_keys();
    let mut machines = [machine(), Machine::open(disk.clone(), founders()).expect("a machine")];
    for machine in &mut machines {
        machine.apply(std::slice::from_ref(&first)).expect("apply");
    }
    disk.take_counts();
    let [warm, cold] = machines.each_mut().map(|machine| machine.apply(entries).expect("apply"));
    assert_eq!(warm, cold);
    let [warm, cold] = machines.each_ref().map(|machine| records(machine, &[0], &[OWNER_TAG + 1]));
    assert!(warm == cold);
    disk.take_counts()
}

#[test]
fn cold_keys_of_commands_are_read_together_and_looked_up_once() {
    for (fill, command) in [
        ("HSET k# f 1", "HINCRBY k# f 1"),
        ("ZADD k# 1 m", "ZADD k# INCR 1 m"),
        ("SET k# 1", "INCR k#"),
        ("SET k# 1", "APPEND k# more"),
        ("SET k# 1", "SET k# 2 NX"),
        ("SET k# 1", "DEL k#"),
        ("SET k# 1", "SET blind# 2; EXPIRE k# 100"),
    ] {
        // Half of the keys are missing. Each comes twice, and its second command must see the first.
        let nth = |n: u64| one_shard(&command.replace('#', &(n % 100).to_string())).entry(2 + n);
        let counts = cold_counts(one_shard(&lines(fill, 50)).entry(1), &Vec::from_iter((0..200).map(nth)));
        // The first key also has the lookup that misses.
        assert_eq!(counts, [0, 1, 101], "{command}");
    }
}

#[test]
fn cold_keys_of_mutations_are_read_together() {
    let keys = Vec::from_iter((0..90).map(|number| format!("k{number}")));
    let first = entry(1, 1, None, &Vec::from_iter(keys.iter().map(|key| put(key, "old"))));
    let entries = Vec::from_iter(keys.iter().zip(2_u64..).map(|(key, index)| {
        let mutation = match index % 3 {
            0 => swap(key, Expected::Value(b"old"), Some("new")),
            1 => swap(key, Expected::Version(1), None),
            _ => delete(key),
        };
        entry(index, 1, None, &[mutation])
    }));
    assert_eq!(cold_counts(first, &entries), [0, 1, 91]);
}

#[test]
fn one_entry_with_many_watches_takes_several_windows() {
    let mut request = one_shard("SET done 1");
    let watch = |number: u64| Watched { namespace: 0, key: format!("k{number}").into(), version: 1 };
    request.program.watched = (0..600).map(watch).collect();
    assert_eq!(cold_counts(one_shard(&lines("SET k# 1", 600)).entry(1), &[request.entry(2)]), [0, 3, 603]);
}

#[test]
fn keys_of_a_staged_script_are_read_together() {
    let mut script = Request { level: Level(7), ..one_shard(&lines("INCR n#", 300)) };
    script.program.commands.insert(1, scripted((1, 0, "+OK\r\n".into())));
    // The first key has the version of an earlier entry of the same run.
    let watch = |number: u64| Watched {
        namespace: 0,
        key: format!("k{number}").into(),
        version: if number == 0 { 2 } else { 1 },
    };
    script.program.watched = (0..600).map(watch).collect();
    let (parts, program) = Parts::of(script.program.clone(), script.level, script.value_bytes_max, 4096);
    let mut entries = vec![one_shard("SET k0 2; SET n0 7").entry(2)];
    for (part, index) in parts.zip(3_u64..) {
        entries.push(MachineEntry { want_outcome: false, ..normal(index, part) });
    }
    let last_index = entries[entries.len() - 1].index + 1;
    entries.push(Request { program, ..script }.entry(last_index));
    // The watches alone take three windows.
    assert_eq!(cold_counts(one_shard(&lines("SET k# 1", 600)).entry(1), &entries)[..2], [0, 4]);
}

#[test]
fn keys_after_a_long_key_are_read_together() {
    let request = one_shard(&format!("INCR {}; {}", "k".repeat(600), lines("INCR k#", 20)));
    assert_eq!(cold_counts(one_shard(&lines("SET k# 1", 20)).entry(1), &[request.entry(2)])[..2], [1, 1]);
}

#[test]
fn expired_keys_are_read_together() {
    let first = one_shard(&lines("SET k# 1 PX 1", 100)).entry(1);
    assert_eq!(cold_counts(first, &[entry(2, 10_000, None, &[])]), [0, 1, 100]);
}

#[test]
fn a_later_run_does_not_read_the_same_keys_ahead() {
    let disk = Arc::new(OnDisk { has_cold_keys: true, forgets: true, ..OnDisk::default() });
    let mut machine = Machine::open(disk.clone(), founders()).expect("a machine");
    one_shard("SET gone 1 PX 1").apply(&mut machine);
    disk.take_counts();
    // The sweep of that key ends the first run. It takes a round of its own.
    let nth = |index: u64| Request { time_ms: 10_000, ..one_shard(&format!("INCR k{index}")) }.entry(index);
    machine.apply(&Vec::from_iter((2..100).map(nth))).expect("apply");
    let [single_reads, rounds, _] = disk.take_counts();
    assert!(single_reads > 0 && rounds == 2, "{single_reads} single reads, {rounds} rounds");
}

#[test]
fn results_never_hide_later_writes() {
    let first = one_shard(&format!("{}; SET gone 1 PX 1", lines("SET k# 1", 8))).entry(1);
    let steps = [
        "INCR k0",
        "RENAME k1 k2; DEL k3; SET k4 7",
        "INCR k1; INCR k2; INCR k3; INCR k4",
        "HSET k3 f 1; DEL k5; HSET k5 f 1",
        "HINCRBY k5 f 1; EXPIRE k6 0; SET k6 5 NX; SET gone 5 NX",
    ];
    // A sweep ends the first run.
    let nth = |(line, index): (&str, u64)| Request { time_ms: 10_000, ..one_shard(line) }.entry(index);
    let entries = Vec::from_iter(steps.into_iter().cycle().zip(2..100).map(nth));
    assert_eq!(cold_counts(first, &entries)[0], 0);
}

#[test]
fn keys_in_memory_are_not_read_ahead() {
    let disk = OnDisk::with_cold_keys();
    let mut machine = Machine::open(disk.clone(), founders()).expect("a machine");
    one_shard(&lines("INCR k#", 10)).apply(&mut machine);
    one_shard(&lines("INCR k#", 10)).apply(&mut machine);
    assert_eq!(disk.take_counts(), [0, 1, 11 + 10]);
}

#[test]
fn a_key_that_cannot_be_read_ahead_halts_at_its_own_entry() {
    let mut machine = Machine::open(OnDisk::with_cold_keys(), founders()).expect("a machine");
    let commands = ["INCR a", "INCR b", "SET bad 1 NX", "INCR c"].into_iter().zip(1..);
    let entries = Vec::from_iter(commands.map(|(line, index)| one_shard(line).entry(index)));
    let (batch, error) = machine.apply_some(&entries, None);
    assert_eq!(batch.applied.index, 2);
    assert!(error.is_some_and(|error| error.halts()));
}

#[test]
fn declared_keys_of_scripts_are_read_together() {
    let disk = OnDisk::with_cold_keys();
    let mut machine = Machine::open(disk.clone(), founders()).expect("a machine");
    one_shard(&lines("SET k# 1", 20)).apply(&mut machine);
    disk.take_counts();
    let script = |number: u64| one_shard(&format!("EVAL return(redis.call('get',KEYS[1])) 1 k{number}"));
    let conditions = Conditions {
        now_ms: 1,
        ahead_ms: 0,
        rest_us: 0,
        applied_ms: 1,
        is_time_stopped: false,
        level: Level(6),
        key_bytes_max: 1 << 10,
        value_bytes_max: 1 << 20,
        entry_bytes_max: 1 << 20,
    };
    let task = Task {
        shard: 1,
        engine: disk.clone(),
        programs: (0..20).map(|number| (Arc::new(script(number).program), false)).collect(),
        first_version: PROVISIONAL,
        overlay: Default::default(),
        conditions,
        control: Arc::default(),
        next_time_us: Arc::default(),
        permit: Default::default(),
    };
    let mut runner = Runner::new(Duration::from_secs(60), 32 << 20, Box::new(|_, _| 0));
    let results = runner.run(task, &|| Duration::ZERO).results;
    let has_read = |ran: &&Ran| matches!(ran, Ran::Executed(it) if it.watched[0].version == 1);
    assert_eq!(results.iter().filter(has_read).count(), 20);
    assert_eq!(disk.take_counts()[..2], [0, 1]);
}
