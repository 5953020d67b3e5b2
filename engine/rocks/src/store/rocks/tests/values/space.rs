//! Garbage that is easy to miss: behind small values, and in copies of files.

use super::*;
use crate::store::values::pass::{Pass, Stride};

/// Applies and flushes an entry, without a log.
fn write_separated(engine: &RocksEngine, writes: &[Write<'_>]) {
    apply_logged(engine, writes);
    engine.flush().expect("flush");
}

/// Runs a pass that empties all files, one key per step.
fn move_all(live: &Live) {
    let victims = live.ledger().files().map(|(file, _)| file).collect();
    let mut pass = Pass::begin(live, victims);
    while !pass.step(live, Stride { keys: 1, bytes: 1, pointers: 1 }).expect("a step").is_done {}
}

#[test]
fn long_keys_do_not_make_merged_files_small() {
    let (_folder, engine) = new_engine(0);
    // Two keys exceed the memory of a pass, and three values are a small file.
    for number in 0..16 {
        let key = [key(number), vec![0; 32 << 10]].concat();
        write_separated(&engine, &[Write::Put { key: &key, value: &[7; 1100] }]);
    }
    let live = engine.live().expect("open");
    move_all(&live);
    let sizes = Vec::from_iter(live.ledger().files().map(|(_, need)| need.counted));
    assert_eq!(sizes, [4400; 4]);
}

#[test]
fn records_of_the_state_machine_make_no_count_due() {
    let (_folder, engine) = new_engine(0);
    write_separated(&engine, &[Write::Put { key: &key(0), value: &[7; 2000] }]);
    let live = engine.live().expect("open");
    move_all(&live);
    write_separated(&engine, &[Write::Put { key: b"\x00own", value: b"record" }]);
    assert!(!live.ledger().is_outdated());
    write_separated(&engine, &[Write::Delete { key: &key(0) }]);
    assert!(live.ledger().is_outdated());
}

#[test]
fn a_small_value_among_many_makes_a_count_due() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    // Without a log, the collector leaves the ledger alone.
    let engine = RocksEngine::open(folder.path(), &shared(0)).expect("open");
    for (numbers, value) in [(501..502, &[7; 2000][..]), (0..1000, b"small")] {
        let keys = Vec::from_iter(numbers.map(key));
        let writes = Vec::from_iter(keys.iter().map(|key| Write::Put { key, value }));
        write_separated(&engine, &writes);
    }
    assert!(engine.live().expect("open").ledger().is_outdated());
}

#[test]
fn young_values_do_not_hide_the_garbage_of_an_idle_node() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(0));
    let store = Logging::open(folder.path(), &shared);
    store.put(0..100, 1);
    store.empty_log();
    (0..100).for_each(|number| store.write(&[Write::Put { key: &key(number), value: b"done" }]));
    wait_until("the files are gone", 120, || store.file_bytes() == 0 && shared.value_stats().live_bytes == 0);
}

#[test]
fn values_are_not_reported_as_garbage_after_a_start() {
    let (folder, store) = new_store(0);
    store.put(0..100, 1);
    store.empty_log();
    drop(store);
    let shared = shared(0);
    let _store = Logging::open(folder.path(), &shared);
    wait_until("the collector makes a survey", 120, || shared.value_stats().files > 0);
    let stats = shared.value_stats();
    assert!(stats.live_bytes >= u64_of(100 * (VALUE_BYTES - HEAD_BYTES)), "{stats:?}");
}

#[test]
fn many_young_values_that_are_stored_for_a_count_are_also_flushed() {
    // With these limits, the budget flushes nothing.
    let values = ValuesConfig { segment_bytes: SEGMENT_BYTES.into(), ..ValuesConfig::default() };
    let shared = RocksShared::with_threads(RocksConfig::default(), values, 1).expect("the shared parts");
    let folder = tempfile::tempdir().expect("a temporary folder");
    let store = Logging::open(folder.path(), &shared);
    store.put(0..1, 1);
    store.empty_log();
    let keys = Vec::from_iter((1..2000).map(key));
    store.write(&Vec::from_iter(keys.iter().map(|key| Write::Put { key, value: &[7; 900] })));
    let applied = store.applied().expect("applied");
    wait_until("the values leave the memtable", 120, || store.applied_durable().expect("durable") >= applied);
}

#[test]
fn copies_of_a_file_are_collected() {
    const COPIES: u64 = 4;
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(0));
    let root = |copy: u64| folder.path().join(copy.to_string());
    let store = Logging::open(&root(COPIES), &shared);
    store.put(0..320, 1);
    store.empty_log();
    drop(store);
    // Together, the replicas need all bytes of each file.
    let stores = Vec::from_iter((0..COPIES).map(|copy| {
        assert!(
            Command::new("cp").arg("-r").args([root(COPIES), root(copy)]).status().expect("cp").success()
        );
        Logging::open(&root(copy), &shared)
    }));
    for (copy, store) in (0..).zip(&stores) {
        store.delete((0..320).filter(|number| number % COPIES != copy));
        store.empty_log();
    }
    stores[0].reclaim().expect("reclaim");
    let bytes: usize = stores.iter().map(Logging::file_bytes).sum();
    assert!(bytes <= 2 * 320 * VALUE_BYTES, "{bytes} bytes");
    for (copy, store) in (0..).zip(&stores) {
        assert!(contents(store) == model((copy..320).step_by(usize_of(COPIES)), 1));
    }
}

/// Drops the name of a store's only file. Returns the number of spares that its log gets, and whether the collector may
/// truncate the file.
fn unlink_only_file(store: &Logging, is_damaged: bool) -> (usize, bool) {
    let live = store.engine.live().expect("open");
    let (file, _) = live.ledger().files().next().expect("a file");
    live.damage().files.extend(is_damaged.then_some(file));
    live.unlink(file);
    let spares = files(store.log().folder.path(), "free").len();
    (spares, live.take_unlinked().is_some())
}

#[test]
fn damaged_file_becomes_no_segment() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(0));
    let store = Logging::open(folder.path(), &shared);
    store.put(0..32, 1);
    store.empty_log();
    assert_eq!(unlink_only_file(&store, true), (0, true));
}

#[test]
fn copy_of_a_file_is_neither_reused_nor_truncated() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(0));
    let roots = ["first", "second"].map(|name| folder.path().join(name));
    let store = Logging::open(&roots[0], &shared);
    store.put(0..32, 1);
    store.empty_log();
    drop(store);
    assert!(Command::new("cp").arg("-r").args(&roots).status().expect("cp").success());
    let stores = roots.each_ref().map(|root| Logging::open(root, &shared));
    // A survey finds the copies. Both are dense, so they stay.
    shared.collect_values().expect("a round");
    assert_eq!(unlink_only_file(&stores[0], false), (0, false), "the other replica may be reading it");
}

#[test]
fn sizes_include_young_values_and_those_in_files() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(0));
    let store = Logging::open(folder.path(), &shared);
    let put = |number, bytes| store.write(&[Write::Put { key: &key(number), value: &vec![7; bytes] }]);
    put(1, 5000);
    put(2, 10);
    store.empty_log();
    put(3, 3000);
    let mut sizes = Vec::new();
    let mut add = |_: &[u8], bytes| {
        sizes.push(bytes);
        std::ops::ControlFlow::Continue(())
    };
    store.engine.visit_sizes(&key(0), &key(9), &mut add).expect("readable");
    assert_eq!(sizes, [5000, 10, 3000]);
}
