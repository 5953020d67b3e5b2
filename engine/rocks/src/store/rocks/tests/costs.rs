//! What a database costs in disk writes, disk space, memory and open files.

use std::fs;
use std::ops::Range;

use super::*;

const VALUE_BYTES: usize = 4096;

/// Returns keys in no order, like those of clients, which are ordered by their slot.
fn key(number: u32) -> Vec<u8> {
    [&[1][..], &number.wrapping_mul(0x9E37_79B9).to_be_bytes(), &[b'k'; 24]].concat()
}

/// Sets keys, or deletes them if there is no value.
fn write(engine: &RocksEngine, numbers: impl Iterator<Item = u32>, value: Option<&[u8]>) {
    let keys: Vec<_> = numbers.map(key).collect();
    let writes: Vec<_> = keys
        .iter()
        .map(|key| value.map_or(Write::Delete { key }, |value| Write::Put { key, value }))
        .collect();
    apply(engine, &writes);
}

/// Writes large values, with a flush after every `step`. Waits for the compactions in between.
fn load(engine: &RocksEngine, numbers: Range<u32>, step: u16) {
    for first in numbers.step_by(step.into()) {
        write(engine, first..first + u32::from(step), Some(&[7; VALUE_BYTES]));
        engine.flush().expect("flush");
        let live = engine.live().expect("open");
        live.database().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).expect("compactions");
    }
}

fn open_new(config: RocksConfig) -> (RocksEngine, tempfile::TempDir) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let shared = RocksShared::new(config).expect("the shared parts");
    (RocksEngine::open(folder.path(), &shared).expect("open"), folder)
}

fn property(engine: &RocksEngine, name: &str) -> String {
    engine.live().expect("open").database().property_value(name).expect("a property").expect("a known one")
}

/// Counts the open files of this process in a directory.
fn open_files(folder: &Path) -> usize {
    let descriptors = fs::read_dir("/proc/self/fd").expect("descriptors").flatten();
    descriptors.filter(|entry| fs::read_link(entry.path()).is_ok_and(|path| path.starts_with(folder))).count()
}

#[test]
fn loading_costs_the_same_at_ten_times_the_size() {
    let cost = |keys: u32| {
        let (engine, folder) = open_new(RocksConfig::default());
        // Keeps every file that was ever written.
        engine.live().expect("open").database().disable_file_deletions().expect("an open database");
        load(&engine, 0..keys, 100);
        100 * disk_bytes(folder.path()) / (u64::from(keys) * crate::width::u64_of(VALUE_BYTES))
    };
    let (small, large) = (cost(800), cost(8000));
    assert!(large <= small + 15 && large < 125, "bytes written per 100 loaded: {small}, then {large}");
}

#[test]
fn files_with_garbage_are_rewritten_and_newer_ones_are_not() {
    let (engine, folder) = open_new(RocksConfig::default());
    load(&engine, 0..8000, 2000);
    load(&engine, 8000..10_000, 2000);
    let newest =
        files_with(&RocksEngine::first_database(folder.path()), &[".blob"]).pop().expect("a blob file");
    // Every older file keeps a fifth of its values. The others are overwritten or deleted.
    write(&engine, (0..8000).filter(|number| number % 5 > 2), Some(b"small"));
    write(&engine, (0..8000).filter(|number| matches!(number % 5, 1 | 2)), None);
    wait_until_smaller(folder.path(), 17 << 20);
    assert!(newest.exists(), "it has no garbage");
    for number in [0, 7995, 9999] {
        let value = engine.get(&key(number), ReadTier::All).expect("get");
        assert_eq!(value, Lookup::Found(vec![7; VALUE_BYTES].into()));
    }
}

#[test]
fn a_full_disk_gets_the_space_of_scattered_deletes_back() {
    let (engine, folder) = open_new(RocksConfig::default());
    load(&engine, 0..2000, 250);
    write(&engine, (0..2000).step_by(4), None);
    engine.reclaim_removed().expect("compactions");
    wait_until_smaller(folder.path(), 13 << 19);
}

#[test]
fn a_full_disk_rewrites_no_tables_whose_keys_are_unchanged() {
    let (engine, _folder) = open_new(RocksConfig::default());
    let live = engine.live().expect("open");
    live.database().set_options(&[("target_file_size_base", "16384")]).expect("an option");
    write(&engine, 0..40_000, Some(b"small"));
    // The first table is only moved to the last level, so this needs a second one.
    engine.flush().expect("flush");
    write(&engine, 0..40_000, Some(b"other"));
    let names_after_reclaim = || {
        engine.reclaim_removed().expect("compactions");
        Vec::from_iter(live.tables().expect("tables").into_iter().map(|table| table.name))
    };
    let before = names_after_reclaim();
    apply(&engine, &[Write::Put { key: b"\x00own", value: b"record" }]);
    let after = names_after_reclaim();
    let rewritten = before.iter().filter(|name| !after.contains(name)).count();
    assert!(before.len() > 4 && rewritten <= 2, "{before:?}, then {after:?}");
}

/// Returns the number of flushes that wait, once no compaction is due.
fn waiting_flushes(engine: &RocksEngine) -> u64 {
    let live = engine.live().expect("open");
    live.database().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).expect("compactions");
    engine.stats().expect("stats").level0_files
}

fn flush_one_value(engine: &RocksEngine) -> u64 {
    write(engine, 0..1, Some(b"1"));
    engine.flush().expect("flush");
    waiting_flushes(engine)
}

/// Writes values of 1,000 bytes that do not compress, as one flush.
fn flush_many_values(engine: &RocksEngine, numbers: Range<u32>) -> u64 {
    let mut state = 1u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    for number in numbers {
        write(engine, number..number + 1, Some(&Vec::from_iter((0..1000).map(|_| next()))));
    }
    engine.flush().expect("flush");
    waiting_flushes(engine)
}

/// Returns the number of small flushes that a compaction merges.
fn merged_flushes(engine: &RocksEngine) -> u64 {
    1 + (0..16).map(|_| flush_one_value(engine)).max().expect("some flushes")
}

/// Opens a database, and passes it on while the tidier cannot let it rest.
fn without_tidier(folder: &Path, config: RocksConfig, test: impl FnOnce(&RocksEngine)) {
    let engine =
        RocksEngine::open(folder, &RocksShared::new(config).expect("the shared parts")).expect("open");
    let turn = engine.live().expect("open").turn();
    let _turn = turn.lock().expect("no panic");
    test(&engine);
}

#[test]
fn small_flushes_of_a_large_database_gather() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let gather = |engine: &RocksEngine| assert!((0..16).any(|_| flush_one_value(engine) == 6));
    without_tidier(folder.path(), RocksConfig::default(), |engine| {
        assert_eq!(merged_flushes(engine), 4, "the database is small");
        flush_many_values(engine, 0..80_000);
        assert!((10..=15).contains(&merged_flushes(engine)));
        gather(engine);
        assert!(flush_many_values(engine, 0..10_000) < 4, "a large flush ends the gathering");
        gather(engine);
    });
    without_tidier(folder.path(), RocksConfig::default(), |engine| {
        let rest = || engine.live().expect("open").rest().expect("stats");
        rest();
        assert_eq!(waiting_flushes(engine), 6, "a start makes no compaction due");
        write(engine, 0..1, Some(b"1"));
        rest();
        assert!(waiting_flushes(engine) < 4);
    });
    let few_files = RocksConfig { open_tables_max: Some(20), ..RocksConfig::default() };
    without_tidier(folder.path(), few_files, |engine| assert_eq!(merged_flushes(engine), 4));
}

/// Removes the lower half of the keys, as the trim after a split does.
fn remove_half(engine: &RocksEngine) {
    apply(engine, &[Write::DeleteRange { start: &[1], end: &[1, 0x80] }]);
}

#[test]
fn a_removed_range_is_reclaimed_although_a_regular_compaction_comes_first() {
    let (engine, _folder) = open_new(RocksConfig::default());
    // The regular compaction must skip these keys, so it writes its first table after the manual one has begun.
    let first: Vec<_> = (0..200_000).map(|number| [&[0, 0][..], &key(number)].concat()).collect();
    apply(&engine, &Vec::from_iter(first.iter().map(|key| Write::Put { key, value: b"" })));
    load(&engine, 0..2000, 1000);
    assert_eq!(engine.stats().expect("stats").level0_files, 3, "the next flush starts a compaction");
    apply(&engine, &[Write::DeleteRange { start: &[0, 0], end: &[0, 1] }]);
    remove_half(&engine);
    engine.flush().expect("flush");
    while engine.stats().is_ok_and(|stats| stats.level0_files > 0 && stats.compactions_running == 0) {
        std::thread::yield_now();
    }
    engine.reclaim().expect("compactions");
    let bytes = engine.live().expect("open").blob_bytes();
    assert!(bytes < 5 << 20, "{bytes} bytes are left");
}

#[test]
fn a_removed_range_is_reclaimed_unasked_and_spares_other_tables() {
    let (engine, _folder) = open_new(RocksConfig::default());
    let live = engine.live().expect("open");
    live.database().set_options(&[("target_file_size_base", "16384")]).expect("an option");
    for value in [b"small", b"other"] {
        write(&engine, 0..40_000, Some(value));
        engine.flush().expect("flush");
    }
    engine.reclaim().expect("compactions");
    let before = live.tables().expect("tables");
    apply(&engine, &[Write::DeleteRange { start: &[1], end: &[1, 0x20] }]);
    let stored = || live.tables().expect("tables").iter().map(|table| table.num_entries).sum::<u64>();
    wait_until("the removed keys are gone", 25, || stored() <= 36_000);
    let after = live.tables().expect("tables");
    let kept = before.iter().filter(|table| after.iter().any(|it| it.name == table.name)).count();
    assert!(2 * kept > before.len(), "only {kept} of {} tables are left", before.len());
}

#[test]
fn a_removed_range_is_reclaimed_after_the_last_view_of_it() {
    let (engine, folder) = open_new(RocksConfig::default());
    load(&engine, 0..2000, 2000);
    let older = engine.view().expect("a view").expect("RocksDB has views");
    remove_half(&engine);
    let _newer = engine.view().expect("a view");
    engine.reclaim().expect("compactions");
    assert_eq!(older.scan(&[1], &[2], usize::MAX, usize::MAX).expect("scan").items.len(), 2000);
    drop(older);
    wait_until_smaller(folder.path(), 5 << 20);
}

#[test]
fn a_removed_range_is_reclaimed_after_a_restart() {
    let (engine, folder) = open_new(RocksConfig::default());
    load(&engine, 0..2000, 2000);
    remove_half(&engine);
    engine.flush().expect("flush");
    // A stop aborts the compaction without an error.
    engine.live().expect("open").stop_background_work();
    let _ = engine.reclaim();
    let shared = engine.shared.clone();
    drop(engine);
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    wait_until_smaller(folder.path(), 5 << 20);
    let kept = (0..2000).filter(|number| key(*number)[1] >= 0x80).count();
    assert_eq!(engine.scan(&[1], &[2], usize::MAX, usize::MAX).expect("scan").items.len(), kept);
    let note = RocksEngine::first_database(folder.path()).join("RECLAIM");
    wait_until("the note is gone, so that no later start compacts again", 25, || !note.exists());
}

#[test]
fn a_few_large_values_give_their_space_back_soon() {
    let (engine, folder) = open_new(RocksConfig::default());
    write(&engine, 0..50, Some(&vec![7; 200_000]));
    engine.flush().expect("flush");
    write(&engine, 0..50, None);
    wait_until_smaller(folder.path(), 1 << 20);
}

#[test]
fn tables_keep_their_counts_after_a_restart() {
    let (engine, folder) = open_new(RocksConfig::default());
    write(&engine, 0..5000, Some(b"value"));
    engine.flush().expect("flush");
    let shared = engine.shared.clone();
    drop(engine);
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    let keys = engine.stats().expect("stats").keys_estimate;
    assert!((5000..5010).contains(&keys), "{keys}");
}

#[test]
fn indexes_and_filters_stay_within_the_cache() {
    let (engine, _folder) = open_new(RocksConfig { block_cache_bytes: 64 << 10, ..RocksConfig::default() });
    write(&engine, 0..100_000, Some(b"value"));
    engine.flush().expect("flush");
    for number in (0..100_000).step_by(100) {
        assert_eq!(engine.get(&key(number), ReadTier::All).expect("get"), Lookup::Found("value".into()));
    }
    let bytes = |name| property(&engine, name).parse::<u64>().expect("a number");
    let (outside, inside) = (bytes("rocksdb.estimate-table-readers-mem"), bytes("rocksdb.block-cache-usage"));
    assert!(outside < 16 << 10 && inside <= 64 << 10, "{outside} bytes outside of the cache, {inside} in it");
}

/// Returns a database with 60 blob files, and a limit of 20 open files.
fn with_more_files_than_may_be_open() -> (RocksEngine, tempfile::TempDir) {
    let config = RocksConfig { open_tables_max: Some(20), ..RocksConfig::default() };
    let (engine, folder) = open_new(config);
    load(&engine, 0..600, 10);
    (engine, folder)
}

#[test]
fn reading_keeps_the_limit_on_open_files() {
    let (engine, folder) = with_more_files_than_may_be_open();
    engine.verify().expect("all values");
    assert!(open_files(folder.path()) <= 20, "{} files are open", open_files(folder.path()));
}

#[test]
fn verifying_a_checkpoint_keeps_the_limit_on_open_files() {
    let (engine, _folder) = with_more_files_than_may_be_open();
    let copies = tempfile::tempdir().expect("a temporary folder");
    let (copy, most) = (copies.path().join("copy"), std::cell::Cell::new(0));
    engine.create_checkpoint(&copy).expect("checkpoint");
    engine.verify_checkpoint(&copy, &|_| most.set(most.get().max(open_files(&copy)))).expect("all values");
    assert!((1..=20).contains(&most.get()), "{} files were open", most.get());
}

#[test]
fn the_manifest_is_replaced_when_it_has_grown() {
    let (engine, folder) = open_new(RocksConfig::default());
    // The manifest records the first and the last key of each table.
    for round in 0..60 {
        let key = [&[1, round][..], &[b'k'; 60_000]].concat();
        apply(&engine, &[Write::Put { key: &key, value: b"" }, Write::Delete { key: &key }]);
        engine.flush().expect("flush");
    }
    let database = RocksEngine::first_database(folder.path());
    let current = fs::read_to_string(database.join("CURRENT")).expect("a database");
    let bytes = fs::metadata(database.join(current.trim())).expect("its manifest").len();
    assert!(bytes < 3 << 20, "{bytes} bytes");
}

#[test]
fn a_failed_compaction_is_an_error() {
    let (engine, folder) = open_new(RocksConfig::default());
    load(&engine, 0..10, 10);
    for blob in files_with(&RocksEngine::first_database(folder.path()), &[".blob"]) {
        flip(&blob, 20_000, 0xFF);
    }
    let error = engine.reclaim().expect_err("a value cannot be moved");
    assert!(matches!(error, StoreError::Corrupt { .. }) && engine.is_damaged(), "{error}");
}

#[test]
fn a_lookup_that_may_not_wait_opens_no_file() {
    let (engine, folder) = open_new(RocksConfig::default());
    load(&engine, 0..10, 10);
    let (before, mut located) = (open_files(folder.path()), engine.seek(&key(5)).expect("seek"));
    while let Located::InFile(read) = located {
        let (extent, file) = (read.extent(), read.file().expect("a table"));
        let data = file.read(extent.offset.into(), crate::width::usize_of(extent.bytes)).expect("a block");
        located = read.resume(data.as_ref());
    }
    assert!(matches!(located, Located::Known(Lookup::NotInMemory)) && !engine.is_damaged());
    assert_eq!(open_files(folder.path()), before);
    assert!(!engine.live().expect("open").finds_blocks(), "a thread is about to open the file");
    assert!(matches!(engine.get(&key(5), ReadTier::All), Ok(Lookup::Found(_))));
    assert_eq!(open_files(folder.path()), before + 1, "the blob file");
}
