//! The scrubber and the repair of values, with two real databases.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;

use super::*;
use crate::store::rocks::RocksEngine;
use crate::store::rocks::logging::{Logging, apply_logged, flip, wait_until};
use crate::store::values::pointer::Pointer;
use crate::store::values::repair::Held;
use crate::store::values::{Extent, FileId, Logged};
use crate::store::{
    Applied, EngineRepair, EngineValueFiles, Lookup, ReadTier, StorageEngine, Write, WriteSet,
};

const STRING: &[u8] = b"\x01key";
const ROW: &[u8] = b"\x04row";

/// Returns a value that ends with its own checksum. All of these have the same checksum.
fn page(fill: u8) -> Vec<u8> {
    [&[fill; 2000][..], &crc32c::crc32c(&[fill; 2000]).to_le_bytes()].concat()
}

fn string(version: u64) -> Vec<u8> {
    [&[1, 0, 0, 0][..], &[0; 8], &version.to_le_bytes(), &page(7)].concat()
}

/// Applies the next entry, which puts or deletes a key.
fn apply(replica: &Logging, key: &[u8], value: Option<&[u8]>) {
    apply_logged(&replica.engine, &[value.map_or(Write::Delete { key }, |value| Write::Put { key, value })]);
}

fn store(replica: &Logging, key: &[u8], value: &[u8]) {
    // A value that was never cached is read from its file.
    replica.engine.expect_reads(false);
    apply(replica, key, Some(value));
    replica.engine.flush().unwrap();
}

fn file_of(replica: &Logging, key: &[u8]) -> PathBuf {
    let stored = replica.engine.live().unwrap().stored_value(key).unwrap().unwrap();
    replica.database().join(Pointer::parse(key, &stored).unwrap().extent.file.name())
}

fn damage(replica: &Logging, key: &[u8]) {
    flip(&file_of(replica, key), 30, 0xFF);
    assert!(matches!(replica.engine.get(key, ReadTier::All), Err(StoreError::Corrupt { .. })));
}

fn repair(damaged: &Logging, other: &Logging) -> usize {
    let supplied = other.engine.supply_values(&damaged.engine.wanted_values().unwrap().values).unwrap();
    damaged.engine.restore_values(&supplied).unwrap()
}

fn value(replica: &Logging, key: &[u8]) -> Option<Bytes> {
    let Lookup::Found(value) = replica.engine.get(key, ReadTier::All).unwrap() else { return None };
    Some(value)
}

#[test]
fn repair_takes_only_the_value_of_a_common_entry() {
    let (damaged, other) = (Logging::new(), Logging::new());
    assert_eq!(crc32c::crc32c(&page(1)), crc32c::crc32c(&page(2)));
    [1, 2].into_iter().for_each(|fill| store(&damaged, ROW, &page(fill)));
    let view = damaged.engine.view().unwrap().unwrap();
    damage(&damaged, ROW);
    store(&other, ROW, &page(1));
    assert_eq!(repair(&damaged, &other), 0, "the other replica has an older value");
    for (first, fill) in [(1, 1), (3, 3)] {
        let offered = Held { key: ROW.into(), first, last: first, value: page(fill).into() };
        assert_eq!(damaged.engine.restore_values(&[offered]).unwrap(), 0, "the value of entry {first}");
    }
    store(&other, ROW, &page(2));
    apply(&other, ROW, Some(&page(3)));
    assert_eq!(repair(&damaged, &other), 1, "its stored state has the value");
    assert_eq!(value(&damaged, ROW).unwrap(), page(2));
    assert_eq!(view.scan(ROW, b"\x05", 9, 9999).unwrap().items, [(ROW.into(), page(2).into())]);
    wait_until("the damage is forgotten", 60, || !damaged.database().join("DAMAGED").exists());
    assert!(!damaged.engine.is_damaged());
}

#[test]
fn lagging_replica_repairs_a_value_whose_pointer_has_no_version() {
    // No start is known for this kind, so the header stays in the file, as earlier releases left it.
    let record = |version| [&[9][..], &string(version)[1..]].concat();
    let (damaged, other) = (Logging::new(), Logging::new());
    [1, 2].into_iter().for_each(|version| apply(&damaged, STRING, Some(&record(version))));
    store(&damaged, ROW, b"later");
    damage(&damaged, STRING);
    store(&other, STRING, &record(1));
    assert_eq!(repair(&damaged, &other), 0, "only the version differs");
    store(&other, STRING, &record(2));
    assert_eq!(repair(&damaged, &other), 1);
    assert_eq!(value(&damaged, STRING).unwrap(), record(2));
}

#[test]
fn restart_keeps_the_age_of_rows_but_trusts_no_outdated_note() {
    let restart = |Logging { engine, shared, folder }| {
        drop(engine);
        let (store, log) = (folder.path().join("store"), folder.path().join("wal"));
        Logging { engine: RocksEngine::open_with_log(&store, &shared, &log).unwrap(), shared, folder }
    };
    for is_outdated in [false, true] {
        let (damaged, other) = (Logging::new(), Logging::new());
        [&damaged, &other].into_iter().for_each(|replica| store(replica, ROW, &page(1)));
        let note = damaged.database().join("AGES");
        let former = fs::read(&note).unwrap_or_default();
        store(&damaged, STRING, b"later");
        if is_outdated {
            fs::write(note, former).unwrap();
        }
        let damaged = restart(damaged);
        damage(&damaged, ROW);
        assert_eq!(repair(&damaged, &other), usize::from(!is_outdated));
    }
}

#[test]
fn large_repair_needs_no_further_passes_and_names_few_keys() {
    const VALUES: u64 = 800;
    // About 120 of these fill the list of findings.
    let keys =
        Vec::from_iter((0..VALUES).map(|number| [&[1][..], &number.to_be_bytes(), &[7; 8000]].concat()));
    let (damaged, other, value) = (Logging::new(), Logging::new(), string(1));
    for replica in [&damaged, &other] {
        let writes = Vec::from_iter(keys.iter().map(|key| Write::Put { key, value: &value }));
        let set = WriteSet { applied: Applied { index: 1, term: 1 }, writes: &writes, shared: &[] };
        replica.engine.apply_logged(&set, &[]).and_then(|()| replica.engine.flush()).unwrap();
    }
    fs::write(file_of(&damaged, &keys[0]), vec![0; 2 << 20]).unwrap();
    damaged.engine.scrub();
    let named = std::cell::Cell::new(0);
    wait_until("all values are repaired", 60, || {
        let wanted = damaged.engine.wanted_values().unwrap();
        named.set(named.get() + wanted.new_keys.len());
        damaged.engine.restore_values(&other.engine.supply_values(&wanted.values).unwrap()).unwrap();
        damaged.engine.soundness().repaired_values == VALUES
    });
    let passes = damaged.engine.soundness().scrubs;
    assert!(passes <= 1 && named.get() <= 100, "{passes} passes, {named:?} names");
}

#[test]
fn requested_scrub_verifies_the_young_values_in_the_log() {
    let (replica, value) = (Logging::new(), string(1));
    let segment = replica.folder.path().join("wal").join(wal::file_name(wal::SegmentId(1)));
    fs::write(&segment, &value).unwrap();
    let (file, bytes) = (FileId::of_segment(1, 7).unwrap(), value.len().try_into().unwrap());
    let logged =
        Logged { write: 0, extent: Extent { file, offset: 0, bytes, crc32c: crc32c::crc32c(&value) } };
    let writes = [Write::Put { key: STRING, value: &value }];
    let set = WriteSet { applied: Applied { index: 1, term: 1 }, writes: &writes, shared: &[] };
    replica.engine.apply_logged(&set, &[logged]).unwrap();
    flip(&segment, 30, 0xFF);
    replica.engine.scrub();
    wait_until("the pass ends", 60, || !replica.engine.soundness().is_scrubbing);
    assert_eq!(replica.engine.soundness().damaged_values, 1);
}

#[test]
fn request_for_a_scrub_outlasts_a_snapshot() {
    // Without a log, no pass begins.
    let Logging { engine, shared, folder } = Logging::new();
    let (other, copy) =
        (RocksEngine::open(&folder.path().join("other"), &shared).unwrap(), folder.path().join("copy"));
    engine.create_checkpoint(&copy).unwrap();
    other.scrub();
    other.install_checkpoint(&copy).unwrap();
    assert!(other.soundness().is_scrubbing);
}

#[test]
fn repair_revives_no_key() {
    let (damaged, other) = (Logging::new(), Logging::new());
    [&damaged, &other].into_iter().for_each(|replica| store(replica, STRING, &string(1)));
    damage(&damaged, STRING);
    let supplied = other.engine.supply_values(&damaged.engine.wanted_values().unwrap().values).unwrap();
    assert_eq!(supplied[0].value, string(1));
    let (start, left_out) = damaged.engine.get_start(STRING, ReadTier::All).unwrap();
    assert_eq!((start, left_out), (Lookup::Found(string(1)[..20].to_vec().into()), page(7).len()));
    apply(&damaged, STRING, None);
    damaged.engine.flush().unwrap();
    assert_eq!((damaged.engine.restore_values(&supplied).unwrap(), value(&damaged, STRING)), (0, None));
    assert!(damaged.engine.wanted_values().unwrap().values.is_empty());
    assert_eq!(damaged.engine.soundness().damaged_values, 0);
}

#[test]
fn scrub_finds_damage_of_cached_values_and_of_tables() {
    let replica = Logging::new();
    let scrub = || {
        let before = replica.engine.soundness().scrubs;
        replica.engine.scrub();
        wait_until("the pass ends", 60, || replica.engine.soundness().scrubs > before);
        (replica.engine.soundness().damaged_values, replica.engine.soundness().needs_copy)
    };
    store(&replica, STRING, &string(1));
    assert!(value(&replica, STRING).is_some() && scrub() == (0, false) && !replica.engine.is_damaged());
    flip(&file_of(&replica, STRING), 30, 0xFF);
    assert_eq!(scrub(), (1, false));
    let tables = replica.engine.live().unwrap().tables().unwrap();
    flip(&replica.database().join(tables[0].name.trim_start_matches('/')), 30, 0xFF);
    assert!(scrub().1 && replica.engine.is_damaged());
}

#[test]
fn damaged_manifest_is_found() {
    let replica = Logging::new();
    store(&replica, STRING, &string(1));
    let live = replica.engine.live().unwrap();
    assert!(live.scrub_tables().is_ok());
    let current = fs::read_to_string(replica.database().join("CURRENT")).unwrap();
    // The checksum of the first record.
    flip(&replica.database().join(current.trim()), 0, 0xFF);
    assert!(matches!(live.scrub_tables(), Err(StoreError::Corrupt { .. })));
    assert!(replica.engine.soundness().needs_copy);
}

#[test]
fn running_database_replaces_its_truncated_manifest() {
    let replica = Logging::new();
    store(&replica, STRING, &string(1));
    let current = fs::read_to_string(replica.database().join("CURRENT")).unwrap();
    fs::File::create(replica.database().join(current.trim())).unwrap();
    replica.engine.scrub();
    wait_until("a pass finds it intact", 60, || {
        replica.engine.soundness().scrubs > 0 && !replica.engine.is_damaged()
    });
    let Logging { engine, shared, folder } = replica;
    drop(engine);
    let engine = RocksEngine::open(&folder.path().join("store"), &shared).unwrap();
    assert_eq!(engine.get(STRING, ReadTier::All).unwrap(), Lookup::Found(string(1).into()));
}

#[test]
fn damaged_name_of_the_manifest_is_found() {
    let replica = Logging::new();
    store(&replica, STRING, &string(1));
    let path = replica.database().join("CURRENT");
    let mut current = fs::read(&path).unwrap();
    // The first digit stays a digit.
    current["MANIFEST-".len()] ^= 1;
    fs::write(&path, current).unwrap();
    assert!(matches!(replica.engine.live().unwrap().scrub_tables(), Err(StoreError::Corrupt { .. })));
    assert!(replica.engine.soundness().needs_copy);
}

#[test]
fn damage_of_an_open_and_cached_blob_file_is_found() {
    let replica = Logging::new();
    replica.put_unlogged(0..3, 1);
    let live = replica.engine.live().unwrap();
    assert!((0..3).all(|key| live.database().get(Logging::key(key)).is_ok_and(|it| it.is_some())));
    let paths = fs::read_dir(replica.database()).unwrap().map(|entry| entry.unwrap().path());
    let path = paths.into_iter().find(|path| path.extension().is_some_and(|it| it == "blob")).unwrap();
    fs::write(replica.database().join("999999.blob"), b"still being written").unwrap();
    let (bytes, file) = (fs::read(&path).unwrap(), fs::File::options().write(true).open(&path).unwrap());
    assert!(live.scrub_tables().is_ok());
    for at in (0..70).chain(bytes.len() - 40..bytes.len()) {
        file.write_all_at(&[bytes[at] ^ 0x20], u64_of(at)).unwrap();
        let error = live.scrub_tables().unwrap_err().to_string();
        assert!(error.contains("the blob file") && replica.engine.soundness().needs_copy, "{at}: {error}");
        file.write_all_at(&bytes, 0).unwrap();
    }
}

#[test]
fn missing_table_is_damage() {
    let replica = Logging::new();
    store(&replica, STRING, &string(1));
    let live = replica.engine.live().unwrap();
    fs::remove_file(replica.database().join(live.tables().unwrap()[0].name.trim_start_matches('/'))).unwrap();
    assert!(matches!(live.scrub_tables(), Err(StoreError::Corrupt { .. })));
    assert!(replica.engine.soundness().needs_copy);
}

#[test]
fn first_count_notices_missing_and_truncated_files() {
    let Logging { engine, shared, folder } = {
        let replica = Logging::new();
        store(&replica, STRING, &string(1));
        store(&replica, ROW, &page(1));
        fs::remove_file(file_of(&replica, STRING)).unwrap();
        fs::File::options().write(true).open(file_of(&replica, ROW)).unwrap().set_len(100).unwrap();
        replica
    };
    drop(engine);
    let (store, log) = (folder.path().join("store"), folder.path().join("wal"));
    let engine = RocksEngine::open_with_log(&store, &shared, &log).unwrap();
    wait_until("both values are missed", 60, || engine.soundness().damaged_values == 2);
    assert!(engine.is_damaged());
}

#[test]
fn routine_pass_is_due_after_half_the_interval_and_survives_a_restart() {
    let replica = Logging::new();
    replica.put(0..1000, 1);
    let (live, members) = (replica.engine.live().unwrap(), Members::default());
    members.enter(&live);
    let open = |now_s| Scrub::open(&members.all()[0], &live, now_s);
    let mut scrub = open(1000);
    assert!(!scrub.plan(&live, 100, 1049) && scrub.position.pass.is_none());
    assert!(!scrub.plan(&live, 100, 1050) && scrub.step(&live) > 0 && scrub.step(&live) > 0);
    scrub.save(&live);
    let mut restarted = open(1060);
    assert_eq!(restarted.position, scrub.position, "a restart keeps the position");
    assert!(scrub.position.pass.is_some_and(|(_, next)| next > Logging::key(100)));
    while restarted.position.pass.is_some() {
        restarted.step(&live);
    }
    assert_eq!(open(1070).position, Position { verified_s: 1050, pass: None });
}
