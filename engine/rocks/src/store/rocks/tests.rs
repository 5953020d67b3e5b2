//! The RocksDB engine with the conformance suite, with crashes, and with unexpected files in its directory.

mod costs;
mod faults;
mod rows;
mod values;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use super::logging::{apply, apply_logged, flip, next, wait_until};
use super::*;
use crate::host::background;
use crate::store::Write;
use crate::store::conformance::{conformance_tests, contents};

/// Small budgets, so that memtables fill and files merge within a short test.
static SHARED: LazyLock<RocksShared> = LazyLock::new(|| shared(64 << 10));

fn shared(memtable_bytes: usize) -> RocksShared {
    let config = RocksConfig {
        block_cache_bytes: 4 << 20,
        blob_cache_bytes: 4 << 20,
        memtables_bytes: 16 * memtable_bytes,
        memtable_bytes,
        ..RocksConfig::default()
    };
    RocksShared::new(config).expect("the shared parts")
}

fn open(folder: &Path) -> Box<dyn StorageEngine> {
    Box::new(RocksEngine::open(folder, &SHARED).expect("open"))
}

conformance_tests!(open);

/// Returns an empty engine with a cache of values of this size. It has no log, so the collector leaves it alone.
fn new_engine(cache_bytes: usize) -> (tempfile::TempDir, RocksEngine) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = RocksEngine::open(folder.path(), &values::shared(cache_bytes)).expect("open");
    (folder, engine)
}

fn open_error(folder: &Path) -> OpenError {
    RocksEngine::open(folder, &SHARED).map(drop).expect_err("not to be opened")
}

fn apply_one(engine: &dyn StorageEngine, index: u64) {
    let value = index.to_le_bytes().repeat(256);
    let writes = [Write::Put { key: b"\x01key", value: &value }];
    engine
        .apply(&WriteSet { shared: &[], applied: Applied { index, term: 1 }, writes: &writes })
        .expect("apply");
}

/// Returns the directory of a closed engine that has flushed one large value, and that of its database.
fn closed_with_one_value() -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (engine, database) = (open(folder.path()), RocksEngine::first_database(folder.path()));
    apply_one(engine.as_ref(), 1);
    engine.flush().expect("flush");
    (folder, database)
}

/// Returns the files of a database whose names contain one of these parts.
fn files_with(database: &Path, parts: &[&str]) -> Vec<PathBuf> {
    let names = files::names(database).unwrap().into_iter();
    names
        .filter(|name| parts.iter().any(|part| name.contains(part)))
        .map(|name| database.join(name))
        .collect()
}

fn length(path: &Path) -> u64 {
    std::fs::metadata(path).unwrap().len()
}

#[test]
fn small_value_is_cached_by_its_second_read_and_follows_flushes() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(1 << 20));
    let (engine, key) = (RocksEngine::open(folder.path(), &shared).expect("open"), b"\x01key");
    let flushed = |value: Option<&[u8]>| {
        let index = next(&engine).index;
        apply(&engine, &[value.map_or(Write::Delete { key }, |value| Write::Put { key, value })]);
        engine.flush().expect("flush");
        let is_cached = shared.value_stats().cache_bytes > 0;
        let expected = value.map_or(Lookup::Missing, |value| Lookup::Found(value.to_vec().into()));
        assert!(engine.get(key, ReadTier::All).expect("get") == expected, "write {index}");
        is_cached
    };
    assert!(!flushed(Some(b"not read yet")) && !flushed(Some(b"read once")));
    assert!(flushed(Some(b"read twice")));
    assert!(!flushed(Some(&[7; 2000])) && !flushed(Some(b"small again")));
    assert!(!flushed(None) && !flushed(None));
    assert!(flushed(Some(b"it was missing twice")));
    assert!([Some(&b""[..]); 3].map(flushed) == [false; 3], "an empty value is not taken for a missing key");
    assert!(flushed(Some(&[crate::store::HEAD_KIND; 30])), "a head needs no read");
}

#[test]
fn a_directory_is_opened_only_once() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = open(folder.path());
    assert!(matches!(open_error(folder.path()), OpenError::Locked { .. }));
    drop(engine);
    drop(open(folder.path()));
}

#[test]
fn words_in_the_path_do_not_change_an_error() {
    for name in ["blockstorage", "unsupported", "does not exist"] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let root = folder.path().join(name);
        drop(open(&root));
        let lock = RocksEngine::first_database(&root).join("LOCK");
        std::fs::remove_file(&lock).and_then(|()| std::fs::create_dir(&lock)).expect("a database");
        let error = open_error(&root);
        assert!(matches!(error, OpenError::Io { .. }), "{error:?}");
    }
}

#[test]
fn a_directory_with_other_files_is_refused() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("notes.txt"), b"mine").expect("write");
    let error = open_error(folder.path());
    assert!(matches!(&error, OpenError::Foreign { detail, .. } if detail.contains("notes.txt")), "{error}");
    assert!(folder.path().join("notes.txt").exists());
}

#[test]
fn a_database_without_identity_is_foreign_and_a_newer_one_is_named() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let database = folder.path().join("db-00000001");
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    {
        let database = rocksdb::DB::open(&options, &database).expect("a plain database");
        database.put(b"key", b"value").expect("put");
    }
    assert!(matches!(open_error(folder.path()), OpenError::Foreign { .. }));
    {
        let database = rocksdb::DB::open(&options, &database).expect("a plain database");
        database.put(b"\x00i", b"RingKV\x09\x00\x00\x00").expect("put");
    }
    let error = open_error(folder.path());
    assert!(matches!(error, OpenError::Newer { found: 9, known: 4, .. }), "{error}");
}

#[test]
fn a_database_with_redis_types_has_a_format_that_earlier_releases_refuse() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let large = [7; 4096];
    let steps: [(&[u8], &[u8], u8); 4] = [
        (b"\x01a", b"", 1),
        (&crate::store::REDIS_TYPES_KEY, b"", 3),
        (b"\x01b", b"", 3),
        (b"\x01c", &large, 4),
    ];
    for (key, value, format) in steps {
        let engine = open(folder.path());
        apply_logged(engine.as_ref(), &[Write::Put { key, value }]);
        engine.flush().expect("stored");
        let identity = [&b"RingKV"[..], &[format, 0, 0, 0]].concat();
        assert_eq!(engine.get(b"\x00i", ReadTier::All).expect("read"), Lookup::Found(identity.into()));
    }
    let stored = open(folder.path()).get(b"\x01c", ReadTier::All).expect("read");
    assert_eq!(stored, Lookup::Found(large.to_vec().into()));
}

#[test]
fn damage_is_reported_with_the_directory() {
    for (victim, cut) in [("CURRENT", true), ("MANIFEST", false), (".sst", true)] {
        let (folder, database) = closed_with_one_value();
        let victims = files_with(&database, &[victim]);
        assert!(!victims.is_empty(), "no {victim} to damage");
        for path in victims {
            match cut {
                true => std::fs::remove_file(&path).expect("remove"),
                false => flip(&path, length(&path) / 2, 0xFF),
            }
        }
        let error = open_error(folder.path());
        let named = |path: &Path| path.starts_with(folder.path());
        assert!(matches!(&error, OpenError::Corrupt { path, .. } if named(path)), "{victim}: {error}");
    }
}

#[test]
fn a_damaged_value_is_corruption_and_not_an_answer() {
    let (folder, database) = closed_with_one_value();
    files_with(&database, &[".blob"]).iter().for_each(|path| flip(path, length(path) / 2, 0xFF));
    let engine = open(folder.path());
    let copy = folder.path().with_extension("copy");
    engine.create_checkpoint(&copy).expect("opening it does not read the value");
    let error = engine.verify_checkpoint(&copy, &|_| ()).expect_err("it has the same files");
    assert!(matches!(error, StoreError::Corrupt { .. }) && engine.is_damaged(), "{error}");
    let error = engine.get(b"\x01key", ReadTier::All).expect_err("a damaged value");
    assert!(matches!(error, StoreError::Corrupt { .. }) && engine.soundness().needs_copy, "{error}");
    drop(engine);
    let engine = open(folder.path());
    assert!(engine.is_damaged() && engine.verify().is_err(), "the next start knows it");
    apply_one(engine.as_ref(), 2);
    engine.flush().expect("flush");
    assert!(engine.verify().is_ok() && !engine.is_damaged(), "the damaged value was replaced");
    drop(engine);
    assert!(!open(folder.path()).is_damaged());
    std::fs::remove_dir_all(copy).expect("removed");
}

#[test]
fn leftovers_of_a_crash_are_removed() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    {
        let engine = open(folder.path());
        apply_one(engine.as_ref(), 1);
        let copy = folder.path().with_extension("copy");
        engine.create_checkpoint(&copy).expect("checkpoint");
        // Simulates a crash right after the next generation got its name.
        std::fs::rename(&copy, folder.path().join("db-00000002")).expect("rename");
    }
    for leftover in ["new-00000003", "dead-00000004"] {
        std::fs::create_dir(folder.path().join(leftover)).expect("a folder");
        std::fs::write(folder.path().join(leftover).join("file"), b"").expect("a file");
    }
    let engine = open(folder.path());
    assert_eq!(engine.applied().expect("applied").index, 1);
    let names: Vec<_> = std::fs::read_dir(folder.path())
        .expect("the folder")
        .map(|entry| entry.expect("an entry").file_name())
        .collect();
    assert_eq!(names, ["db-00000002"]);
}

#[test]
fn a_referenced_value_keeps_its_destroyed_database() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = open(folder.path());
    apply_one(engine.as_ref(), 1);
    engine.flush().expect("flush");
    let Lookup::Found(value) = engine.get(b"\x01key", ReadTier::All).expect("get") else {
        panic!("the value was written")
    };
    engine.destroy().expect("destroy");
    let dead = folder.path().join("dead-00000001");
    assert!(dead.exists());
    assert_eq!(&value[..8], &1_u64.to_le_bytes());
    // A new engine uses another generation in the same directory; opening it removes the old files.
    let again = open(folder.path());
    assert!(!dead.exists());
    apply_one(again.as_ref(), 1);
    assert_eq!(&value[..8], &1_u64.to_le_bytes());
    drop(value);
    assert_eq!(again.applied().expect("applied").index, 1);
}

#[test]
fn a_replaced_database_does_not_return_when_its_successor_is_deleted() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (directory, copy) = (folder.path().join("engine"), folder.path().join("copy"));
    let engine = open(&directory);
    apply_one(engine.as_ref(), 1);
    engine.flush().expect("flush");
    let old = engine.get(b"\x01key", ReadTier::All).expect("get");
    engine.create_checkpoint(&copy).expect("checkpoint");
    engine.install_checkpoint(&copy).expect("install");
    // The value in use keeps the old database's files, under another name.
    assert!(directory.join("dead-00000001").exists() && !directory.join("db-00000001").exists());
    engine.destroy().expect("destroy");
    let again = open(&directory);
    assert_eq!(again.applied().expect("applied"), Applied::default());
    let Lookup::Found(value) = old else { panic!("the value was written") };
    assert_eq!(&value[..8], &1_u64.to_le_bytes());
}

#[test]
fn statistics_cover_memory_and_disk() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let shared = shared(64 << 10);
    let engine: Box<dyn StorageEngine> = Box::new(RocksEngine::open(folder.path(), &shared).expect("open"));
    let empty = engine.stats().expect("stats");
    // A value begins with its index, and none may look like the head of a collection, whose rewrites count less.
    for index in 11..=18 {
        apply_one(engine.as_ref(), index);
    }
    let filled = engine.stats().expect("stats");
    assert!(filled.memtable_bytes >= empty.memtable_bytes + 8 * 2048, "{filled:?}");
    assert!(shared.memtables_bytes() > 0);
    engine.flush().expect("flush");
    let flushed = engine.stats().expect("stats");
    assert!(flushed.memtable_bytes < filled.memtable_bytes);
    assert!(flushed.blob_bytes >= 2048 && flushed.table_bytes > 0, "{flushed:?}");
    assert_eq!((flushed.background_errors, flushed.write_stopped), (0, false));
}

const CRASH_FOLDER: &str = "RINGKV_TEST_CRASH_FOLDER";
const CRASH_TEST: &str = "a_killed_process_keeps_a_prefix_with_all_that_was_durable";
const CRASH_BATCHES: u64 = 200_000;

#[test]
fn many_databases_with_little_in_them_share_a_budget_without_flushing() {
    const DATABASES: usize = 24;
    let config =
        RocksConfig { memtables_bytes: 16 << 20, memtable_bytes: 16 << 20, ..RocksConfig::default() };
    let shared = RocksShared::new(config).expect("the shared parts");
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engines: Vec<RocksEngine> = (0..DATABASES)
        .map(|number| RocksEngine::open(&folder.path().join(number.to_string()), &shared).expect("open"))
        .collect();
    (1..=100).for_each(|index| engines.iter().for_each(|engine| apply_one(engine, index)));
    let bytes = shared.memtables_bytes();
    assert!(bytes < 12 << 20, "{bytes} bytes of memory for 5 MB");
}

/// Returns the highest file number in an engine's first database, which is the number of files created.
fn files_made(root: &Path) -> u64 {
    let names =
        std::fs::read_dir(RocksEngine::first_database(root)).expect("the database's folder").flatten();
    let numbers = names.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        name.split_once('.')?.0.parse().ok()
    });
    numbers.max().unwrap_or(0)
}

fn wait_for_a_flush(engines: &[RocksEngine]) {
    wait_until("a flush", 30, || engines.iter().any(|it| it.applied_durable().expect("durable").index > 0));
}

#[test]
fn an_active_database_is_not_flushed_for_idle_ones() {
    let config =
        RocksConfig { memtables_bytes: 16 << 20, memtable_bytes: 16 << 20, ..RocksConfig::default() };
    let shared = RocksShared::new(config).expect("the shared parts");
    let folder = tempfile::tempdir().expect("a temporary folder");
    let open = |name: &str| RocksEngine::open(&folder.path().join(name), &shared).expect("open");
    let idle: Vec<RocksEngine> = (0..8).map(|number| open(&number.to_string())).collect();
    // Growing memtables may take 14 of 16 MiB.
    for index in 1.. {
        idle.iter().for_each(|engine| apply_one(engine, index));
        if shared.memtables_bytes() > 27 << 19 {
            break;
        }
    }
    let busy = open("busy");
    let before = files_made(&folder.path().join("busy"));
    (1..=500).for_each(|index| apply_one(&busy, index));
    wait_for_a_flush(&idle);
    let made = files_made(&folder.path().join("busy")) - before;
    assert!(made < 20, "{made} files for 1 MB: others had more to flush");
}

#[test]
fn the_budget_flushes_young_values_without_the_overwritten_ones() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(1 << 20));
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    (1..=700).for_each(|index| apply_one(&engine, index));
    wait_for_a_flush(std::slice::from_ref(&engine));
    assert!(engine.stats().expect("stats").blob_bytes < 2 * 2048);
    drop(engine);
    assert_eq!(shared.budget().bytes(), 0);
}

#[test]
fn compactions_run_behind_the_threads_of_the_process_and_flushes_do_not() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    drop(open(folder.path()));
    // SAFETY: a system call without pointers.
    let own =
        unsafe { libc::getpriority(libc::PRIO_PROCESS, libc::id_t::try_from(std::process::id()).unwrap()) };
    let nice_of = |pool: &str| -> Vec<i32> {
        let threads = std::fs::read_dir("/proc/self/task").expect("threads").flatten();
        let threads = threads.filter(|thread| {
            let name = std::fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
            name.trim_end().starts_with(pool)
        });
        threads
            .map(|thread| {
                let id = thread.file_name().to_string_lossy().parse().expect("a thread id");
                // SAFETY: as above.
                unsafe { libc::getpriority(libc::PRIO_PROCESS, id) }
            })
            .collect()
    };
    let (flushing, compacting) = (nice_of("rocksdb:high"), nice_of("rocksdb:low"));
    assert!(!flushing.is_empty() && flushing.iter().all(|nice| *nice == own), "{flushing:?}");
    let nicer = (own + background::COMPACTION_NICER).min(19);
    assert!(!compacting.is_empty() && compacting.iter().all(|nice| *nice == nicer), "{compacting:?}");
}

/// Returns the writes of batch `index`: overwrites, deletes, and values in tables and in blob files.
fn crash_batch(index: u64) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let key = |n: u64| [&[1][..], &(n % 40).to_be_bytes()].concat();
    let len = if index.is_multiple_of(2) { 60 } else { 1500 };
    let mut writes = vec![(key(index * 7), Some(index.to_le_bytes().repeat(len / 8)))];
    if index.is_multiple_of(3) {
        writes.push((key(index * 11 + 1), None));
    }
    writes
}

/// Applies batches until the process is killed, and prints the durable positions.
fn run_until_killed(folder: &Path) {
    let engine = open(folder);
    let first = engine.applied().expect("applied").index + 1;
    for index in first..first + CRASH_BATCHES {
        let changes = crash_batch(index);
        let writes: Vec<Write<'_>> = changes
            .iter()
            .map(|(key, value)| match value {
                Some(value) => Write::Put { key, value },
                None => Write::Delete { key },
            })
            .collect();
        apply(engine.as_ref(), &writes);
        if index.is_multiple_of(97) {
            engine.flush().expect("flush");
        }
        if index.is_multiple_of(10) {
            println!("durable {}", engine.applied_durable().expect("durable").index);
        }
    }
}

/// Runs this test in a child process, kills it after `lines` reports, and returns the last reported position.
fn kill_after(folder: &Path, lines: usize) -> u64 {
    let mut child = Command::new(std::env::current_exe().expect("the test binary"))
        .args([CRASH_TEST, "--nocapture", "--test-threads=1"])
        .env(CRASH_FOLDER, folder)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("a child");
    let output = BufReader::new(child.stdout.take().expect("its output"));
    let reports =
        output.lines().filter_map(|line| line.expect("a line").strip_prefix("durable ")?.parse().ok());
    let last = reports.take(lines).last().expect("the child reports");
    child.kill().expect("kill -9");
    child.wait().expect("its end");
    last
}

#[test]
fn a_killed_process_keeps_a_prefix_with_all_that_was_durable() {
    if let Some(folder) = std::env::var_os(CRASH_FOLDER) {
        return run_until_killed(Path::new(&folder));
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut replayed = 0;
    let mut model = BTreeMap::new();
    for lines in [3, 40, 7, 90, 25] {
        let durable = kill_after(folder.path(), lines);
        let engine = open(folder.path());
        let applied = engine.applied().expect("applied").index;
        assert!(applied >= durable, "{durable} was durable, {applied} is left");
        assert!(applied >= replayed, "what was there before the start is gone");
        for index in replayed + 1..=applied {
            for (key, value) in crash_batch(index) {
                match value {
                    Some(value) => model.insert(key, value),
                    None => model.remove(&key),
                };
            }
        }
        replayed = applied;
        assert_eq!(contents(engine.as_ref()), model);
    }
    assert!(replayed > 0, "no round left anything to check");
}

/// Returns the total size of the files in a directory and its subdirectories.
fn disk_bytes(folder: &Path) -> u64 {
    // Files appear and disappear concurrently.
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => disk_bytes(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    };
    entries.map(bytes).sum()
}

#[track_caller]
fn wait_until_smaller(folder: &Path, bytes: u64) {
    wait_until(&format!("at most {bytes} bytes are left"), 25, || disk_bytes(folder) <= bytes);
}

#[test]
fn removed_keys_give_their_disk_space_back_without_another_write() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = RocksEngine::open(folder.path(), &shared(4 << 20)).expect("open");
    let key = |number: u32| [&[1, 0, 0, 0][..], &number.to_be_bytes()].concat();
    let value = vec![7; 16 << 10];
    for number in 0..2000 {
        // Half of the values are in blob files, the others in tables.
        let value = if number % 2 == 0 { &value[..] } else { &value[..100] };
        apply(&engine, &[Write::Put { key: &key(number), value }]);
    }
    engine.flush().expect("flush");
    assert!(disk_bytes(folder.path()) > 15 << 20);
    (0..2000).for_each(|number| apply(&engine, &[Write::Delete { key: &key(number) }]));
    wait_until_smaller(folder.path(), 1 << 20);
    let tables = engine.live().expect("open").tables().expect("tables");
    assert_eq!(
        tables.iter().map(|table| table.num_deletions).sum::<u64>(),
        0,
        "a scan has nothing to step over"
    );
}
