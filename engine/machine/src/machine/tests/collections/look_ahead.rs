//! A machine whose pages are on the disk reads most of them ahead, with the same results.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::store::{Look, OpenError, ScanPage, StoreStats};

/// An engine whose rows are not in memory until they have been read.
#[derive(Default)]
struct OnDisk {
    inner: MemEngine,
    cached: Mutex<BTreeSet<Vec<u8>>>,
    single_reads: AtomicUsize,
}

impl StorageEngine for OnDisk {
    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        let mut cached = self.cached.lock().unwrap();
        if key[0] == ROW_TAG && !cached.contains(key) {
            if tier == ReadTier::Memory {
                return Ok(Lookup::NotInMemory);
            }
            self.single_reads.fetch_add(1, Ordering::Relaxed);
            cached.insert(key.to_vec());
        }
        self.inner.get(key, tier)
    }

    fn prefetch(&self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        self.cached.lock().unwrap().extend(keys);
    }

    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        self.inner.read_consistently(read)
    }

    fn apply(&self, set: &WriteSet<'_>) -> Result<(), StoreError> {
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
    let disk = Arc::new(OnDisk::default());
    let mut machine = Machine::open(disk.clone(), founders()).expect("a machine");
    one_shard(fill).apply(&mut machine);
    let mut indexes = 2..;
    for _ in 0..2 {
        disk.cached.lock().unwrap().clear();
        disk.single_reads.store(0, Ordering::Relaxed);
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
}
