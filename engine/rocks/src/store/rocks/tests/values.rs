//! The RocksDB engine with value files, beside a log that reuses their files as a node's log does.

mod blocks;
mod catalog;
mod headers;
mod ranges;
mod renames;
mod space;

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::*;
use crate::store::values::{Extent, FileId, LOGGED_BYTES_MIN, ValueRead, ValueStore};
use crate::store::{EngineRepair, EngineValueFiles};
use crate::width::{u64_of, usize_of};

const SEGMENT_BYTES: u32 = 256 << 10;
/// The first bytes of a value are not in the log, like the header of a record.
const HEAD_BYTES: usize = 9;
const VALUE_BYTES: usize = 8000;

static SHARED: LazyLock<RocksShared> = LazyLock::new(|| shared(4 << 20));

pub(super) fn shared(blob_cache_bytes: usize) -> RocksShared {
    let config = RocksConfig {
        block_cache_bytes: 4 << 20,
        blob_cache_bytes,
        memtables_bytes: 1 << 20,
        memtable_bytes: 512 << 10,
        ..RocksConfig::default()
    };
    let values =
        ValuesConfig { space_percent: 200, segment_bytes: SEGMENT_BYTES.into(), ..ValuesConfig::default() };
    RocksShared::with_threads(config, values, 1).expect("the shared parts")
}

/// Returns the files in a directory that have this extension.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).expect("a directory").map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

fn inodes(folder: &Path, extension: &str) -> BTreeSet<u64> {
    files(folder, extension).iter().map(|path| fs::metadata(path).expect("a file").ino()).collect()
}

/// Segments that contain nothing but values.
struct Log {
    folder: tempfile::TempDir,
    /// Oldest first.
    segments: VecDeque<Segment>,
    last_number: u64,
}

struct Segment {
    id: FileId,
    path: PathBuf,
    file: File,
    bytes: u32,
    last_index: u64,
}

impl Log {
    fn append(&mut self, index: u64, data: &[u8]) -> Option<Extent> {
        let bytes = u32::try_from(data.len()).ok().filter(|bytes| *bytes <= SEGMENT_BYTES)?;
        if self.segments.back().is_none_or(|last| last.bytes + bytes > SEGMENT_BYTES) {
            self.begin_segment();
        }
        let last = self.segments.back_mut()?;
        let extent = Extent { file: last.id, offset: last.bytes, bytes, crc32c: crc32c::crc32c(data) };
        last.file.write_all_at(data, last.bytes.into()).expect("a write");
        (last.bytes, last.last_index) = (last.bytes + bytes, index);
        Some(extent)
    }

    fn begin_segment(&mut self) {
        self.last_number += 1;
        let path = self.folder.path().join(wal::file_name(wal::SegmentId(self.last_number)));
        // The collector may delete a spare at any time.
        let _ = files(self.folder.path(), "free").first().map(|spare| fs::rename(spare, &path));
        let file = File::options().write(true).create(true).truncate(false).open(&path).expect("a segment");
        // This destroys the values of a reused file at once.
        file.write_all_at(&vec![0; usize_of(SEGMENT_BYTES)], 0).expect("a write");
        let seed = u32::try_from(value_files::random() >> 32).expect("32 bits");
        let id = FileId::of_segment(self.last_number, seed).expect("a small number");
        self.segments.push_back(Segment { id, path, file, bytes: 0, last_index: 0 });
    }

    /// Drops the segments whose values are durable in the engine, but for the last `keep` ones.
    fn purge(&mut self, durable: Applied, keep: usize) {
        while self.segments.len() > keep && self.segments[0].last_index <= durable.index {
            let segment = self.segments.pop_front().expect("there is one");
            fs::remove_file(segment.path).expect("the log has a name");
        }
    }
}

/// An engine whose large values pass through a log.
struct Logging {
    engine: RocksEngine,
    log: Mutex<Log>,
    /// If true, the values of every third write set are in no segment, like the results of `APPEND`.
    skips: bool,
}

impl Logging {
    fn open(root: &Path, shared: &RocksShared) -> Logging {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let engine = RocksEngine::open_with_log(root, shared, folder.path()).expect("open");
        let log = Log { folder, segments: VecDeque::new(), last_number: 0 };
        Logging { engine, log: Mutex::new(log), skips: false }
    }

    fn log(&self) -> std::sync::MutexGuard<'_, Log> {
        self.log.lock().expect("not poisoned")
    }

    fn write(&self, writes: &[Write<'_>]) {
        apply(self, writes);
    }

    fn put(&self, numbers: impl Iterator<Item = u64>, version: u64) {
        numbers.for_each(|it| self.write(&[Write::Put { key: &key(it), value: &value(it, version) }]));
    }

    fn delete(&self, numbers: impl Iterator<Item = u64>) {
        numbers.for_each(|number| self.write(&[Write::Delete { key: &key(number) }]));
    }

    /// Flushes, and drops all segments, so that the collector may empty their files.
    fn empty_log(&self) {
        self.flush().expect("flush");
        self.log().purge(self.applied_durable().expect("durable"), 0);
    }

    fn database(&self) -> PathBuf {
        RocksEngine::first_database(&self.engine.root)
    }

    fn file_bytes(&self) -> usize {
        let sizes = files(&self.database(), "val").into_iter().filter_map(|path| fs::metadata(path).ok());
        usize_of(sizes.map(|about| about.len()).sum::<u64>())
    }
}

/// Implements methods by calling those of the inner engine.
macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $kind),*) -> $result {
            self.engine.$name($($argument),*)
        })*
    };
}

impl StorageEngine for Logging {
    fn apply(&self, writes: &WriteSet<'_>) -> Result<(), StoreError> {
        let (durable, index, mut log) = (self.applied_durable()?, writes.applied.index, self.log());
        log.purge(durable, 1);
        let logged = writes.writes.iter().enumerate().filter_map(|(write, it)| match it {
            _ if self.skips && index.is_multiple_of(3) => None,
            Write::Put { value, .. } if value.len() >= LOGGED_BYTES_MIN => {
                Some(Logged { write, extent: log.append(index, &value[HEAD_BYTES..])? })
            }
            _ => None,
        });
        let logged: Vec<Logged> = logged.collect();
        drop(log);
        self.engine.apply_logged(writes, &logged)
    }

    forward! {
        applied() -> Result<Applied, StoreError>;
        applied_durable() -> Result<Applied, StoreError>;
        get(key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError>;
        visit_some(start: &[u8], end: &[u8], skip: &crate::store::Skip<'_>, visit: &mut KeyVisitor<'_>) -> Result<(), StoreError>;
        read_consistently(read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError>;
        scan(start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError>;
        view() -> Result<Option<Arc<dyn StateView>>, StoreError>;
        visit_keys(start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), StoreError>;
        create_checkpoint(path: &Path) -> Result<Applied, StoreError>;
        read_checkpoint(path: &Path, key: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError>;
        install_checkpoint(path: &Path) -> Result<Applied, OpenError>;
        flush() -> Result<(), StoreError>;
        reclaim() -> Result<(), StoreError>;
        reclaim_removed() -> Result<(), StoreError>;
        destroy() -> Result<(), StoreError>;
        stats() -> Result<StoreStats, StoreError>;
    }
}

impl EngineValueFiles for Logging {
    forward! {
        locate(key: &[u8]) -> Result<Located, StoreError>;
        get_start(key: &[u8], tier: ReadTier) -> Result<(Lookup, usize), StoreError>;
        get_many(keys: &[(crate::store::young::Key, crate::store::Need)], answers: &mut crate::store::Answers<'_>) -> ();
        seek(key: &[u8]) -> Result<Located, StoreError>;
        seek_all(keys: &[&[u8]]) -> Result<Option<Vec<Located>>, StoreError>;
        scan_headers(start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError>;
    }
}

impl EngineRepair for Logging {
    forward! {
        verify_checkpoint(path: &Path, pace: &dyn Fn(usize)) -> Result<(), StoreError>;
    }
}

fn open(root: &Path) -> Box<dyn StorageEngine> {
    Box::new(Logging { skips: true, ..Logging::open(root, &SHARED) })
}

conformance_tests!(open);

/// Returns an empty engine with a log, on a node of its own whose cache of values has this size.
fn new_store(cache_bytes: usize) -> (tempfile::TempDir, Logging) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let store = Logging::open(folder.path(), &shared(cache_bytes));
    (folder, store)
}

fn key(number: u64) -> Vec<u8> {
    [&[1][..], &number.to_be_bytes()].concat()
}

fn value(number: u64, version: u64) -> Vec<u8> {
    [version.to_le_bytes(), number.to_le_bytes()].concat().repeat(VALUE_BYTES / 16)
}

fn model(numbers: impl Iterator<Item = u64>, version: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    numbers.map(|number| (key(number), value(number, version))).collect()
}

/// Reads the bytes of a located value, as an executor does.
fn finish(read: &dyn ValueRead) -> Bytes {
    let (extent, file) = (read.extent(), read.file().expect("a real file"));
    let data = file.read(extent.offset.into(), usize_of(extent.bytes)).expect("a read");
    read.finish(data.as_ref()).expect("the file still has the value")
}

#[test]
fn a_flush_links_segments_and_copies_nothing() {
    let (folder, store) = new_store(0);
    // Too little for a flush, after which the log would drop a segment.
    store.put(0..40, 1);
    store.flush().expect("flush");
    let (database, segments) = (store.database(), inodes(store.log().folder.path(), "wal"));
    assert_eq!((segments.len(), inodes(&database, "val")), (2, segments));
    assert!(files(&database, "blob").is_empty());
    let stats = store.stats().expect("stats");
    assert!(stats.blob_bytes >= u64_of(39 * VALUE_BYTES) && stats.table_bytes < 8000, "{stats:?}");
    drop(store);
    let without_log = RocksEngine::open(folder.path(), &shared(0)).expect("open");
    assert!(contents(&without_log) == model(0..40, 1));
}

#[test]
fn the_cache_keeps_no_bundle_alive() {
    let (_folder, engine) = new_engine(4 << 20);
    let (key, bundle) = (key(0), Bytes::from(value(0, 1).repeat(8)));
    let shared = [bundle.slice(..VALUE_BYTES)];
    let writes = [Write::Put { key: &key, value: &shared[0] }];
    let set = WriteSet { shared: &shared, applied: Applied { index: 1, term: 1 }, writes: &writes };
    engine.apply_logged(&set, &[]).expect("apply");
    drop(shared);
    assert!(!bundle.is_unique(), "a young value is not copied");
    engine.flush().expect("flush");
    assert_eq!(engine.get(&key, ReadTier::Memory).expect("get"), Lookup::Found(value(0, 1).into()));
    assert!(bundle.is_unique());
}

#[test]
fn values_that_look_like_pointers_are_returned_as_they_are() {
    let (folder, store) = new_store(0);
    let values = [1, 20, 21, 22, 500, 5000].map(|bytes| vec![0xFF; bytes]);
    let expected: BTreeMap<_, _> = (0..).map(key).zip(values).collect();
    expected.iter().for_each(|(key, value)| store.write(&[Write::Put { key, value }]));
    store.write(&[Write::Put { key: b"\x00own", value: &[0xFF; 30] }]);
    store.empty_log();
    store.reclaim().expect("reclaim");
    drop(store);
    let store = Logging::open(folder.path(), &shared(0));
    assert_eq!(contents(&store), expected);
    for (key, value) in expected.into_iter().chain([(b"\x00own".to_vec(), vec![0xFF; 30])]) {
        assert_eq!(store.get(&key, ReadTier::All).expect("get"), Lookup::Found(value.into()));
    }
}

#[test]
fn reclaiming_frees_sparse_files_and_a_full_disk_also_denser_ones() {
    let (folder, store) = new_store(0);
    store.put(0..960, 1);
    store.delete((0..960).filter(|number| number % 3 == 0));
    store.empty_log();
    // A third of garbage is within the usual limit, but not within that for a full disk.
    store.reclaim_removed().expect("reclaim");
    assert!(store.file_bytes() <= 640 * VALUE_BYTES * 12 / 10, "{} bytes", store.file_bytes());
    assert!(contents(&store) == model((0..960).filter(|number| number % 3 != 0), 1));

    store.delete((0..960).filter(|number| number % 12 != 1));
    store.reclaim().expect("reclaim");
    assert!(store.file_bytes() <= 80 * VALUE_BYTES * 2, "{} bytes", store.file_bytes());
    drop(store);
    let store = Logging::open(folder.path(), &shared(0));
    assert!(contents(&store) == model((1..960).step_by(12), 1));

    store.write(&[Write::DeleteRange { start: &key(0), end: &key(960) }]);
    store.reclaim_removed().expect("reclaim");
    assert_eq!(store.file_bytes(), 0);
}

#[test]
fn parallel_flushes_and_passes_keep_all_values() {
    let config = RocksConfig { blob_cache_bytes: 0, memtables_bytes: 1 << 20, ..RocksConfig::default() };
    let values = ValuesConfig { segment_bytes: SEGMENT_BYTES.into(), ..ValuesConfig::default() };
    let shared = RocksShared::with_threads(config, values, 3).expect("the shared parts");
    let folders = [(); 5].map(|()| tempfile::tempdir().expect("a temporary folder"));
    let stores = folders.each_ref().map(|folder| Logging::open(folder.path(), &shared));
    for number in 0..320 {
        (0..).zip(&stores).for_each(|(version, store)| store.put(number..number + 1, version));
    }
    for store in &stores {
        store.delete((0..320).filter(|number| number % 4 != 0));
        store.empty_log();
    }
    // One round serves all databases of the node.
    stores[0].reclaim().expect("reclaim");
    let bytes: usize = stores.iter().map(Logging::file_bytes).sum();
    assert!(bytes <= 5 * 80 * VALUE_BYTES * 2, "{bytes} bytes");
    for (version, store) in (0..).zip(&stores) {
        assert!(contents(store) == model((0..320).step_by(4), version));
    }
}

#[test]
fn a_checkpoint_keeps_the_files_that_its_engine_has_emptied() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (shared, copy) = (shared(0), folder.path().join("copy"));
    let store = Logging::open(&folder.path().join("store"), &shared);
    store.put(0..100, 1);
    store.create_checkpoint(&copy).expect("checkpoint");
    for version in 2..5 {
        store.put(0..100, version);
        store.empty_log();
        store.reclaim().expect("reclaim");
    }
    assert!(inodes(&copy, "val").is_disjoint(&inodes(&store.database(), "val")));
    store.verify_checkpoint(&copy, &|_| ()).expect("it is intact");
    store.install_checkpoint(&copy).expect("install");
    assert!(contents(&store) == model(0..100, 1));
}

#[test]
fn a_view_keeps_its_files_but_not_those_of_later_writes() {
    let (_folder, store) = new_store(0);
    store.put(0..100, 1);
    store.empty_log();
    let view = store.view().expect("a view").expect("it has views");
    for version in 2..12 {
        store.reclaim().expect("reclaim");
        store.put(0..100, version);
        store.empty_log();
    }
    store.reclaim().expect("reclaim");
    assert!(store.file_bytes() <= 400 * VALUE_BYTES, "{} bytes", store.file_bytes());
    let page = view.scan(&key(0), &key(100), 100, usize::MAX).expect("a page");
    assert!(page.items.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).eq(model(0..100, 1)));
}

#[test]
fn a_full_disk_gets_no_copies_of_files_that_others_keep() {
    for has_view in [false, true] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let store = Logging::open(&folder.path().join("store"), &shared(0));
        store.put(0..320, 1);
        store.empty_log();
        let view = has_view.then(|| store.view().expect("a view"));
        if !has_view {
            store.create_checkpoint(&folder.path().join("copy")).expect("checkpoint");
        }
        let before = inodes(&store.database(), "val");
        store.delete((0..320).filter(|number| number % 3 == 0));
        store.reclaim_removed().expect("reclaim");
        assert_eq!(inodes(&store.database(), "val"), before);
        drop(view);
    }
}

#[test]
fn cached_pointers_follow_flushes_and_the_collector() {
    // The cache has room for all pointers, but not for a quarter of the values, whenever flushes happen.
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(768 << 10));
    let store = Logging::open(folder.path(), &shared);
    store.put(0..900, 1);
    store.empty_log();
    store.put((0..900).filter(|number| number % 4 == 1), 2);
    store.delete((0..900).filter(|number| number % 4 > 1));
    store.empty_log();
    store.reclaim().expect("reclaim");
    assert!(shared.value_stats().moved_bytes > 0);
    // This opens the files, and leaves the cache as it is.
    contents(&store);
    let mut in_files = [0; 2];
    for number in 0..900 {
        // The collector may have written another file since. Opening that does not help a stale pointer.
        let located = (0..5).find_map(|_| match store.locate(&key(number)).expect("locate") {
            Located::Known(Lookup::NotInMemory) => {
                contents(&store);
                None
            }
            located => Some(located),
        });
        let found = match located.expect("the pointer leads to an open file") {
            Located::Known(found) => found,
            Located::InFile(read) => {
                in_files[usize_of(number % 4)] += 1;
                Lookup::Found(finish(&*read))
            }
        };
        let version = [Some(1), Some(2), None, None][usize_of(number % 4)];
        assert!(
            found == version.map_or(Lookup::Missing, |it| Lookup::Found(value(number, it).into())),
            "{number}"
        );
    }
    assert!(in_files[0] > 0 && in_files[1] > 0, "{in_files:?}");
}

#[test]
fn a_prefetch_brings_values_into_memory() {
    let (_folder, store) = new_store(4 << 20);
    store.engine.expect_reads(false);
    // Only the values of version 1 begin like strings.
    store.put(0..20, 3);
    store.put(9..10, 1);
    store.flush().expect("flush");
    store.put(0..1, 2);
    store.engine.prefetch(&mut (0..10).chain([99]).map(key));
    let get = |number| store.get(&key(number), ReadTier::Memory).expect("get");
    assert!((1..9).all(|number| get(number) == Lookup::Found(value(number, 3).into())));
    assert!(get(9) == Lookup::NotInMemory, "the pointer has the header of a string");
    assert!(get(0) == Lookup::Found(value(0, 2).into()) && get(10) == Lookup::NotInMemory);
}

#[test]
fn a_late_read_returns_its_value_and_does_not_cache_it() {
    let (folder, store) = new_store(0);
    store.put(0..3, 1);
    store.flush().expect("flush");
    drop(store);
    let store = Logging::open(folder.path(), &shared(0));
    // This opens the file, and caches the block with the pointers.
    store.get(&key(2), ReadTier::All).expect("get");
    let reads = [0, 1].map(|number| match store.locate(&key(number)).expect("locate") {
        Located::InFile(read) => read,
        Located::Known(_) => panic!("the value is only in its file"),
    });
    store.put(0..1, 2);
    store.delete(1..3);
    store.empty_log();
    store.reclaim().expect("reclaim");
    let file = store.database().join(reads[0].extent().file.name());
    assert!(file.exists(), "the reads need the file");
    assert!(
        reads[0].finish(&vec![0; usize_of(reads[0].extent().bytes)]).is_none(),
        "other bytes are no value"
    );
    assert!(finish(&*reads[0]) == value(0, 1) && finish(&*reads[1]) == value(1, 1));
    assert!(store.get(&key(0), ReadTier::All).expect("get") == Lookup::Found(value(0, 2).into()));
    assert_eq!(store.get(&key(1), ReadTier::All).expect("get"), Lookup::Missing);
    drop(reads);
    store.reclaim().expect("reclaim");
    assert!(!file.exists());
}

/// Keys whose versions count up. Every fifth version is a removal, and every third one a small value.
struct Versions {
    store: Logging,
    applied: Vec<AtomicU64>,
    is_done: AtomicBool,
}

impl Versions {
    fn value(number: u64, version: u64) -> Option<Vec<u8>> {
        let mut value = value(number, version);
        value.truncate(if version.is_multiple_of(3) { 16 } else { VALUE_BYTES });
        (!version.is_multiple_of(5)).then_some(value)
    }

    fn known(&self, number: u64) -> u64 {
        self.applied[usize_of(number)].load(Ordering::SeqCst)
    }

    fn advance(&self, number: u64) {
        let (version, key, next_key) = (self.known(number) + 1, key(number), key(number + 1));
        match Versions::value(number, version) {
            Some(value) => self.store.write(&[Write::Put { key: &key, value: &value }]),
            None if number.is_multiple_of(50) => {
                self.store.write(&[Write::DeleteRange { start: &key, end: &next_key }])
            }
            None => self.store.write(&[Write::Delete { key: &key }]),
        }
        self.applied[usize_of(number)].store(version, Ordering::SeqCst);
    }

    /// Checks the result of a lookup that began when version `known` had been applied.
    fn check(&self, number: u64, known: u64, found: Lookup) {
        let found = match found {
            Lookup::Found(value) => Some(value.to_vec()),
            Lookup::Missing => None,
            Lookup::NotInMemory => return,
        };
        let mut possible = known..=self.known(number) + 1;
        let version = found.as_ref().map(|value| &value[..8]);
        assert!(
            possible.any(|it| Versions::value(number, it) == found),
            "{number} is {version:?} after {known}"
        );
    }

    /// Returns key numbers in an order that depends on `seed`, until the test is done.
    fn numbers(&self, seed: u64) -> impl Iterator<Item = u64> {
        let next = |it: &u64| Some(it.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        let numbers =
            std::iter::successors(Some(seed), next).map(|it| (it >> 33) % u64_of(self.applied.len()));
        numbers.take_while(|_| !self.is_done.load(Ordering::SeqCst))
    }

    /// Finishes each located value only after its key has changed. Counts these reads in `late`.
    fn read_late(&self, late: &AtomicU64) {
        let mut pending = VecDeque::<(u64, u64, Box<dyn ValueRead>)>::new();
        for number in self.numbers(1) {
            let known = self.known(number);
            match self.store.locate(&key(number)).expect("locate") {
                Located::Known(found) => self.check(number, known, found),
                Located::InFile(read) if pending.len() < 16 => pending.push_back((number, known, read)),
                Located::InFile(read) => self.check(number, known, Lookup::Found(finish(&*read))),
            }
            if let Some((number, known, read)) = pending.pop_front_if(|it| self.known(it.0) > it.1) {
                self.check(number, known, Lookup::Found(finish(&*read)));
                late.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn read_consistently(&self, number: u64) {
        let known = self.known(number);
        let mut read = |look: &Look<'_>| {
            let first = look(&key(number), ReadTier::All).expect("a lookup");
            std::thread::yield_now();
            assert!(look(&key(number), ReadTier::All).expect("a lookup") == first, "the view has changed");
            self.check(number, known, first);
        };
        self.store.read_consistently(&mut read).expect("a view");
    }
}

#[test]
fn readers_see_no_old_value_beside_flushes_and_the_collector() {
    // The values, and the pointers, are about twice as large as their caches.
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(128 << 10));
    let applied = (0..400).map(|_| AtomicU64::new(0)).collect();
    let keys =
        Versions { store: Logging::open(folder.path(), &shared), applied, is_done: AtomicBool::new(false) };
    let late = AtomicU64::new(0);
    let get = |number| {
        keys.check(number, keys.known(number), keys.store.get(&key(number), ReadTier::All).expect("get"))
    };
    std::thread::scope(|scope| {
        let others = [
            scope.spawn(|| keys.numbers(2).for_each(get)),
            scope.spawn(|| keys.numbers(3).for_each(|number| keys.read_consistently(number))),
            scope.spawn(|| keys.read_late(&late)),
            scope.spawn(|| keys.numbers(4).for_each(|_| keys.store.reclaim().expect("reclaim"))),
        ];
        let writer = scope.spawn(|| {
            for (count, number) in keys.numbers(5).enumerate() {
                keys.advance(number);
                let has_raced = late.load(Ordering::Relaxed) >= 50 && shared.value_stats().moved_bytes > 0;
                if count >= 8000 && has_raced {
                    return;
                }
                assert!(count < 200_000, "{late:?} late reads, {:?}", shared.value_stats());
            }
        });
        // A thread that has failed ends the others.
        while !writer.is_finished() && !others.iter().any(|thread| thread.is_finished()) {
            std::thread::sleep(Duration::from_millis(10));
        }
        keys.is_done.store(true, Ordering::SeqCst);
    });
    (0..400).for_each(get);
}
