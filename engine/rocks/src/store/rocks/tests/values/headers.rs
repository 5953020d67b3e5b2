//! Strings that get a new header, while their data stay in a value file.

use super::*;
use crate::store::values::pass::{Pass, Stride};
use crate::store::young::Key;
use crate::store::{HEADER_BYTES, emptied};

const KEY: &[u8] = b"\x01key";

/// Returns a string whose expiry equals its version.
pub(super) fn string(version: u64, fill: u8) -> Bytes {
    [&[1, 0, 0, 0][..], &version.to_le_bytes(), &version.to_le_bytes(), &[fill; 2000]].concat().into()
}

fn put(engine: &RocksEngine, fill: u8) {
    apply_logged(engine, &[Write::Put { key: KEY, value: &string(next(engine).index, fill) }]);
}

fn set_header(engine: &RocksEngine) {
    assert!(engine.takes_header(KEY, false).expect("a lookup"));
    let applied = next(engine);
    let header = *string(applied.index, 0).first_chunk().expect("a header");
    let set = WriteSet { shared: &[], applied, writes: &[] };
    let new = NewHeader { key: Key::from_slice(KEY), header, origin: Key::from_slice(KEY) };
    engine.apply_with_headers(&set, Some(&[][..]), &[new]).expect("apply");
}

/// Returns an engine in which the first entry has stored a string of sevens.
fn stored(cache_bytes: usize) -> (tempfile::TempDir, RocksEngine) {
    let (folder, engine) = new_engine(cache_bytes);
    engine.expect_reads(false);
    put(&engine, 7);
    assert!(!engine.takes_header(KEY, false).expect("a lookup"), "the value is young");
    engine.flush().expect("flush");
    (folder, engine)
}

/// Reads the key in every way.
fn check(engine: &RocksEngine, expected: &Bytes) {
    let found = Lookup::Found(expected.clone());
    let (Lookup::Found(start), left_out) = engine.get_start(KEY, ReadTier::All).expect("a lookup") else {
        panic!("the key exists");
    };
    assert_eq!(start, expected.slice(..expected.len() - left_out), "a lookup finds the last header");
    // A scan opens the file, and caches nothing.
    assert_eq!(engine.scan(KEY, b"\x02", 9, 9999).expect("scan").items[0].1, *expected);
    let page = engine.scan_headers(KEY, b"\x02", 9, 9999).expect("scan");
    assert_eq!(page.items[0].1[..HEADER_BYTES], expected[..HEADER_BYTES]);
    match engine.locate(KEY).expect("a lookup") {
        Located::InFile(read) => {
            assert_eq!((read.header(), finish(&*read)), (Some(emptied(expected)), expected.clone()));
        }
        Located::Known(known) => assert!(known == found || known == Lookup::NotInMemory),
    }
    assert_eq!(engine.get(KEY, ReadTier::All).expect("get"), found);
}

#[test]
fn a_new_header_is_read_before_and_after_its_flush_and_changes_no_file() {
    let (folder, engine) = stored(4 << 20);
    let (database, view) = (RocksEngine::first_database(folder.path()), engine.view().expect("view"));
    let before = inodes(&database, "val");
    // The second time, the value is in the cache.
    for version in [3, 5] {
        set_header(&engine);
        set_header(&engine);
        check(&engine, &string(version, 7));
        engine.flush().expect("flush");
        check(&engine, &string(version, 7));
    }
    assert_eq!(view.expect("a view").scan(KEY, b"\x02", 9, 9999).expect("scan").items[0].1, string(1, 7));
    assert_eq!(inodes(&database, "val"), before);
    drop(engine);
    check(&RocksEngine::open(folder.path(), &shared(0)).expect("open"), &string(5, 7));
}

#[test]
fn a_later_value_hides_a_new_header() {
    let (_folder, engine) = stored(0);
    set_header(&engine);
    put(&engine, 8);
    check(&engine, &string(3, 8));
    engine.flush().expect("flush");
    check(&engine, &string(3, 8));
}

#[test]
fn a_read_from_before_a_new_header_does_not_cache_the_old_one() {
    let (_folder, engine) = stored(4 << 20);
    // These open the file, and cache the pointer.
    engine.scan(KEY, b"\x02", 9, 9999).expect("scan");
    engine.get_start(KEY, ReadTier::All).expect("a lookup");
    set_header(&engine);
    let Located::InFile(read) = engine.locate(KEY).expect("a lookup") else { panic!("it is not cached") };
    engine.flush().expect("flush");
    assert_eq!(finish(&*read), string(2, 7));
    check(&engine, &string(2, 7));
}

#[test]
fn the_collector_moves_a_value_whose_header_is_stored_at_any_step() {
    for flush_at in 0..6 {
        let (_folder, engine) = stored(0);
        let live = engine.live().expect("open");
        set_header(&engine);
        let victims: BTreeSet<_> = live.ledger().files().map(|(file, _)| file).collect();
        let (mut pass, mut is_done) = (Pass::begin(&*live, victims.clone()), false);
        for step in 0..6 {
            if step == flush_at {
                engine.flush().expect("flush");
            }
            let stride = Stride { keys: 9, bytes: 9999, pointers: 9 };
            is_done = is_done || pass.step(&*live, stride).expect("a step").is_done;
        }
        assert!(is_done && live.ledger().files().all(|(file, _)| !victims.contains(&file)), "{flush_at}");
        while crate::store::values::release_file(&*live) {}
        check(&engine, &string(2, 7));
    }
}

#[test]
fn a_damaged_value_is_repaired_wherever_its_new_header_is() {
    for (flushes_damaged, flushes_other) in [(false, false), (false, true), (true, false), (true, true)] {
        let ((folder, damaged), (_other_folder, other)) = (stored(0), stored(0));
        flip(&files(&RocksEngine::first_database(folder.path()), "val")[0], 30, 0xFF);
        set_header(&damaged);
        set_header(&other);
        assert_eq!(damaged.get(KEY, ReadTier::All).unwrap_err().damaged_key().map(|key| &key[..]), Some(KEY));
        for (engine, flushes) in [(&damaged, flushes_damaged), (&other, flushes_other)] {
            if flushes {
                engine.flush().expect("flush");
            }
        }
        // The first call finds that the pointer has another header.
        damaged.wanted_values().expect("wanted");
        let supplied = other.supply_values(&damaged.wanted_values().expect("wanted").values).expect("supply");
        assert_eq!(damaged.restore_values(&supplied).expect("restore"), 1);
        damaged.flush().expect("flush");
        check(&damaged, &string(2, 7));
    }
}

#[test]
fn a_damaged_table_does_not_stop_the_flush_of_a_header() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    // No block stays in the cache.
    let shared = RocksShared::new(RocksConfig { block_cache_bytes: 1, ..RocksConfig::default() });
    let engine = RocksEngine::open(folder.path(), &shared.expect("the shared parts")).expect("open");
    put(&engine, 7);
    engine.flush().expect("flush");
    set_header(&engine);
    for table in files(&RocksEngine::first_database(folder.path()), "sst") {
        flip(&table, 30, 0xFF);
    }
    let live = engine.live().expect("open");
    assert!(matches!(live.stored_value(KEY), Err(StoreError::Corrupt { .. })));
    live.store_young().expect("the header is stored");
    assert_eq!(engine.get(KEY, ReadTier::All).expect("get"), Lookup::Found(string(2, 7)));
}

#[test]
fn damage_in_a_checkpoint_is_noted_for_a_key_that_has_got_a_new_header() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (copy, (_root, engine)) = (folder.path().join("copy"), stored(0));
    engine.create_checkpoint(&copy).expect("a checkpoint");
    set_header(&engine);
    engine.flush().expect("flush");
    flip(&files(&copy, "val")[0], 30, 0xFF);
    assert!(engine.verify_checkpoint(&copy, &|_| ()).is_err());
    assert_eq!(engine.wanted_values().expect("wanted").values.len(), 1);
}
