//! Reading around inverted bytes in the files of a real database.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::*;
use crate::store::conformance::contents;
use crate::store::rocks::block_cache::Purpose;
use crate::store::rocks::logging::{Logging, apply};
use crate::store::rocks::{RocksConfig, RocksEngine, rebuild};
use crate::store::values::repair::Rebuild;
use crate::store::young::Key;
use crate::store::young::headers::NewHeader;
use crate::store::{Applied, EngineRepair, EngineValueFiles, StorageEngine, Write, WriteSet};

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

fn shared() -> RocksShared {
    RocksShared::new(RocksConfig { blob_min_bytes: 2000, ..RocksConfig::default() })
        .expect("the shared parts")
}

fn key(number: u32) -> Vec<u8> {
    [&[1, 0][..], &(number / 50).to_be_bytes()[2..], format!("user:{number:08}:name").as_bytes()].concat()
}

/// Writes records, or deletes those without a value.
fn write(engine: &RocksEngine, records: impl Iterator<Item = (u32, Option<Vec<u8>>)>) {
    let records: Vec<_> = records.map(|(number, value)| (key(number), value)).collect();
    let writes = records
        .iter()
        .map(|(key, value)| value.as_ref().map_or(Write::Delete { key }, |value| Write::Put { key, value }));
    apply(engine, &Vec::from_iter(writes));
    engine.flush().expect("flush");
}

/// Returns the newest file of an engine with this extension.
fn newest(root: &Path, extension: &str) -> PathBuf {
    newest_above(root, extension, 0)
}

fn newest_above(root: &Path, extension: &str, bytes: u64) -> PathBuf {
    let entries = fs::read_dir(RocksEngine::first_database(root)).expect("a database").flatten();
    let files = entries.filter(|it| it.metadata().is_ok_and(|it| it.len() > bytes)).map(|entry| entry.path());
    files.filter(|path| path.extension().is_some_and(|found| found == extension)).max().expect("a file")
}

/// Inverts 64 bytes at this part of a file.
fn invert(path: &Path, percent: u64) {
    let file = File::options().read(true).write(true).open(path).expect("a file");
    let at = file.metadata().expect("a file").len() * percent / 100;
    let mut bytes = [0; 64];
    file.read_exact_at(&mut bytes, at).expect("bytes");
    file.write_all_at(&bytes.map(|byte| !byte), at).expect("it is on a disk");
}

/// Returns the data that can be read, and the number of damaged parts.
fn readable(engine: &RocksEngine) -> (Records, u64) {
    let mut found = Records::new();
    let live = engine.live().expect("open");
    let damaged = read(&live, &engine.shared, &mut |key, value| {
        assert!(found.last_key_value().is_none_or(|(last, _)| last[..] < *key), "in order, once");
        found.insert(key.to_vec(), value.to_vec());
        Ok(())
    });
    found.retain(|key, _| key[0] == 1);
    (found, damaged.expect("a damaged part is no error").parts)
}

#[test]
fn only_the_damaged_blocks_are_left_out() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let (root, copy) = (folder.path().join("engine"), folder.path().join("copy"));
    let value = |number: u32| format!("{number}").repeat(10).into_bytes();
    let engine = RocksEngine::open(&root, &shared).expect("open");
    write(&engine, (0..20_000).map(|number| (number, Some(value(number)))));
    assert_eq!((readable(&engine).0.len(), engine.salvage(None).expect("a result")), (20_000, 0));
    drop(engine);
    [30, 31, 70].iter().for_each(|percent| invert(&newest(&root, "sst"), *percent));

    let engine = RocksEngine::open(&root, &shared).expect("open");
    let (left, damaged) = readable(&engine);
    assert_eq!(damaged, 3);
    // A block has 4 KiB.
    assert!((19_500..20_000).contains(&left.len()), "{} are left", left.len());
    assert!((0..20_000).all(|number| left.get(&key(number)).is_none_or(|found| *found == value(number))));

    assert_eq!(engine.salvage(Some(&RocksEngine::first_database(&copy))).expect("a copy"), 3);
    let copied = RocksEngine::open(&copy, &shared).expect("open");
    assert_eq!(copied.applied().expect("applied"), engine.applied().expect("applied"));
    assert_eq!(readable(&copied), (left, 0));
}

#[test]
fn old_values_do_not_replace_unreadable_ones() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    write(&engine, (0..20_000).map(|number| (number, Some(b"old".to_vec()))));
    // Every fifth key has a newer value, and every fifth is deleted. One block has many of them.
    let newer = |number: u32| (number % 5 == 1).then(|| b"new".to_vec());
    write(&engine, (0..20_000).filter(|number| number % 5 < 2).map(|number| (number, newer(number))));
    drop(engine);
    invert(&newest(folder.path(), "sst"), 50);

    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    let (left, damaged) = readable(&engine);
    assert_eq!(damaged, 1);
    let count = |kind: u32, value: &[u8]| {
        let numbers = (0..20_000).filter(|number| number % 5 == kind);
        let found: Vec<_> = numbers.filter_map(|number| left.get(&key(number))).collect();
        assert!(found.iter().all(|found| **found == value), "{kind}");
        found.len()
    };
    assert_eq!(count(0, b""), 0, "deleted keys stay deleted");
    assert!((3700..4000).contains(&count(1, b"new")));
    // The filter of the damaged table excludes nearly all other keys.
    let others: usize = (2..5).map(|kind| count(kind, b"old")).sum();
    assert!((11_900..=12_000).contains(&others), "{others}");
}

#[test]
fn damaged_block_that_spans_a_damaged_table_costs_only_its_own_keys() {
    for percent in [0, 50] {
        let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
        let engine = RocksEngine::open(folder.path(), &shared).expect("open");
        write(&engine, (0..20_000).map(|number| (number, Some(vec![7; 50]))));
        let large = newest(folder.path(), "sst");
        write(&engine, [0, 19_999].into_iter().map(|number| (number, Some(b"new".to_vec()))));
        let small = newest(folder.path(), "sst");
        invert(&small, 0);
        invert(&large, percent);
        let (left, _) = readable(&engine);
        assert!((19_500..19_998).contains(&left.len()) && !left.contains_key(&key(19_999)), "{}", left.len());
    }
}

#[test]
fn a_damaged_separate_value_costs_one_key() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    write(&engine, (0..500).map(|number| (number, Some(vec![7; 3000]))));
    drop(engine);
    invert(&newest(folder.path(), "blob"), 50);
    let (left, damaged) = readable(&RocksEngine::open(folder.path(), &shared).expect("open"));
    assert_eq!((left.len(), damaged), (499, 1));
}

#[test]
fn a_copy_links_the_value_files_and_lacks_only_the_damaged_values() {
    let (replica, root) = (Logging::new(), tempfile::tempdir().expect("a temporary folder"));
    replica.put_unlogged(0..4000, 1);
    let (places, lost) = (replica.put(0..4000, 2), replica.put(20..23, 3));
    let mut expected = contents(&replica.engine);
    assert_eq!(replica.engine.salvage(None).expect("a result"), 0);
    // Key 21 has a newer value than the damaged one.
    [7, 21, 3999].into_iter().for_each(|number| replica.damage(places[number]));
    let lost = File::options().write(true).open(replica.database().join(lost[0].file.name()));
    lost.and_then(|file| file.set_len(0)).expect("truncated");

    let copy = RocksEngine::first_database(root.path());
    assert_eq!(replica.engine.salvage(Some(&copy)).expect("a copy"), 5);
    let inode = |folder: &Path| fs::metadata(folder.join(places[0].file.name())).expect("a file").ino();
    assert_eq!(inode(&copy), inode(&replica.database()));
    replica.engine.destroy().expect("destroy");
    let copied = RocksEngine::open(root.path(), &replica.shared).expect("open");
    expected.retain(|key, _| ![7, 20, 21, 22, 3999].map(Logging::key).contains(key));
    assert!(contents(&copied) == expected && copied.salvage(None).expect("a result") == 0);
}

#[test]
fn the_end_of_a_damaged_part_is_found_exactly() {
    let parts = [
        (&b"a"[..], &b"b"[..]),
        (b"user:17", b"user:1799:x"),
        (b"v\xff\xff", b"v\xff\xff\xff\x00"),
        (b"z", b"z"),
    ];
    let can_read = |at: &[u8]| !parts.iter().any(|(first, last)| *first <= at && at <= *last);
    for (first, last) in parts {
        assert_eq!(end_of_part(first, &can_read), [last, &[0]].concat());
    }
}

/// Opens an engine with many small values, whose table is damaged at these parts, and which knows that.
fn damaged_at(root: &Path, shared: &RocksShared, percents: &[u64]) -> RocksEngine {
    let engine = RocksEngine::open(root, shared).expect("open");
    write(&engine, (0..20_000).map(|number| (number, Some(format!("{number}").repeat(10).into_bytes()))));
    drop(engine);
    percents.iter().for_each(|percent| invert(&newest(root, "sst"), *percent));
    let engine = RocksEngine::open(root, shared).expect("open");
    assert_eq!(engine.scan(&[1], &[2], usize::MAX, usize::MAX).is_ok(), percents.is_empty());
    engine
}

/// Fetches the damaged parts of an engine from the first of the `others` that answers.
fn fetch(engine: &RocksEngine, others: &[&RocksEngine]) -> Rebuild {
    loop {
        let step = engine.rebuild(false, false).expect("a step");
        let Rebuild::Wants(wanted) = &step else { return step };
        let span = others.iter().find_map(|other| other.supply_span(wanted).expect("no error"));
        let Some(span) = span else { return step };
        engine.take_span(&span).expect("taken");
    }
}

#[test]
fn rebuild_takes_only_the_unreadable_keys_from_older_states() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let all: [(&str, &[u64]); 4] = [("own", &[30, 60]), ("a", &[30]), ("b", &[60]), ("intact", &[])];
    let [own, a, b, intact] =
        all.map(|(name, percents)| damaged_at(&folder.path().join(name), &shared, percents));
    let keys = Vec::from_iter((0..20_000).map(key));
    for engine in [&own, &intact] {
        // The first entry is stored, because it removes ranges, and the second stays young.
        let (mut stored, mut young) = (Vec::new(), Vec::new());
        for keys in keys.chunks(40) {
            stored.push(Write::DeleteRange { start: &keys[0], end: &keys[3] });
            stored.extend([Write::Put { key: &keys[5], value: b"stored" }, Write::Delete { key: &keys[6] }]);
            young.extend([Write::Put { key: &keys[8], value: b"young" }, Write::Delete { key: &keys[9] }]);
        }
        apply(engine, &stored);
        apply(engine, &young);
    }
    assert_eq!(fetch(&own, &[&a, &b]), Rebuild::IsReady);
    assert_eq!(own.rebuild(false, true).expect("rebuilt"), Rebuild::HasEnded);
    assert!(contents(&own) == contents(&intact), "a rebuild keeps the contents");
    assert!(!own.soundness().needs_copy);
    assert_eq!(own.applied_durable().expect("a position"), Applied { index: 3, term: 1 });
    own.verify().expect("nothing is damaged");
}

#[test]
fn rebuild_keeps_a_young_rename() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let own = damaged_at(&folder.path().join("own"), &shared, &[30]);
    let intact = damaged_at(&folder.path().join("intact"), &shared, &[]);
    let (old, new, string) = (key(30_000), key(30_001), [&[1, 0, 0, 0][..], &[7; 3000]].concat());
    for engine in [&own, &intact] {
        let (put, delete) = ([Write::Put { key: &old, value: &string }], [Write::Delete { key: &old }]);
        let set = WriteSet { shared: &[], applied: Applied { index: 2, term: 1 }, writes: &put };
        engine.apply_logged(&set, &[]).expect("apply");
        engine.live().expect("open").store_young().expect("a store");
        let header = *string.first_chunk().expect("a header");
        let rename = NewHeader { key: Key::from_slice(&new), header, origin: Key::from_slice(&old) };
        let set = WriteSet { shared: &[], applied: Applied { index: 3, term: 1 }, writes: &delete };
        engine.apply_with_headers(&set, Some(&[][..]), &[rename]).expect("apply");
    }
    assert_eq!(fetch(&own, &[&intact]), Rebuild::IsReady);
    assert_eq!(own.rebuild(false, true).expect("rebuilt"), Rebuild::HasEnded);
    let rebuilt = contents(&own);
    assert!(rebuilt == contents(&intact) && rebuilt[&new] == string);
}

#[test]
fn rebuild_uses_no_state_from_before_the_table_or_after_the_replica() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let own = damaged_at(&folder.path().join("own"), &shared, &[30]);
    let empty = RocksEngine::open(&folder.path().join("empty"), &shared).expect("open");
    assert!(matches!(fetch(&own, &[&empty]), Rebuild::Wants(_)));

    let ahead = damaged_at(&folder.path().join("ahead"), &shared, &[]);
    apply(&ahead, &[]);
    assert_eq!(fetch(&own, &[&ahead]), Rebuild::Waits);
    assert_eq!(own.rebuild(false, true).expect("a step"), Rebuild::Waits);
    apply(&own, &[]);
    assert_eq!(own.rebuild(false, true).expect("rebuilt"), Rebuild::HasEnded);
    assert!(contents(&own) == contents(&ahead));
}

#[test]
fn rebuild_fails_if_it_meets_damage_that_it_has_not_fetched() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let root = folder.path().join("own");
    let (own, other) =
        (damaged_at(&root, &shared, &[30]), damaged_at(&folder.path().join("other"), &shared, &[]));
    assert_eq!(fetch(&own, &[&other]), Rebuild::IsReady);
    // Opening the database may have compacted its first, tiny table into a newer one.
    let files = fs::read_dir(RocksEngine::first_database(&root)).expect("a database").flatten();
    let largest = files.max_by_key(|file| file.metadata().map_or(0, |about| about.len()));
    invert(&largest.expect("a table").path(), 60);
    assert!(own.rebuild(false, true).is_err() && own.soundness().needs_copy);
    assert_eq!(fetch(&own, &[&other]), Rebuild::IsReady);
    assert_eq!(own.rebuild(false, true).expect("rebuilt"), Rebuild::HasEnded);
    assert!(contents(&own) == contents(&other));
}

#[test]
fn rebuild_puts_no_fetched_value_in_place_of_a_newer_damaged_one() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let root = folder.path().join("own");
    let (own, other) =
        (damaged_at(&root, &shared, &[30]), damaged_at(&folder.path().join("other"), &shared, &[]));
    let Rebuild::Wants(part) = fetch(&own, &[]) else { panic!("a part is damaged") };
    assert_eq!(fetch(&own, &[&other]), Rebuild::IsReady);
    // The new table has many blocks, and its middle lies within the part.
    let word = |at: u32| crc32c::crc32c(&at.to_le_bytes()).to_le_bytes();
    let noise = |number: u32| Vec::from_iter((number * 400..(number + 1) * 400).flat_map(word));
    let within =
        (0..20_000).filter(|number| part.start[..] <= key(*number)[..] && key(*number)[..] < part.end[..]);
    write(&own, within.map(|number| (number, Some(noise(number)))));
    invert(&newest(&root, "sst"), 50);
    assert!(own.rebuild(false, true).is_err());
    assert!(
        matches!(fetch(&own, &[&other]), Rebuild::Wants(_)),
        "the other replica lacks the new table's entry"
    );
}

#[test]
fn rebuild_keeps_the_older_keys_that_a_damaged_block_spans() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let roots = ["own", "other"].map(|name| folder.path().join(name));
    for root in &roots {
        let newer = |number: u32| Some(number.to_string().into_bytes());
        write(&damaged_at(root, &shared, &[]), (0..20_000).step_by(10).map(|number| (number, newer(number))));
    }
    // On a busy machine, a table with a few records may follow. It consists mostly of its properties.
    invert(&newest_above(&roots[0], "sst", 4096), 40);
    let [own, other] = roots.map(|root| RocksEngine::open(&root, &shared).expect("open"));
    assert!(own.scan(&[1], &[2], usize::MAX, usize::MAX).is_err());
    assert_eq!(fetch(&own, &[&other]), Rebuild::IsReady);
    assert_eq!(own.rebuild(false, true).expect("rebuilt"), Rebuild::HasEnded);
    assert!(contents(&own) == contents(&other));
}

#[test]
fn rebuilds_of_a_node_share_one_limit_on_their_memory() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let own = damaged_at(&folder.path().join("own"), &shared, &[30]);
    let other = damaged_at(&folder.path().join("other"), &shared, &[]);
    let mut elsewhere = shared.loan(Purpose::Rebuild);
    assert!(elsewhere.grow(64 << 20));
    let Rebuild::Wants(wanted) = fetch(&own, &[]) else { panic!("a part is damaged") };
    assert!(own.take_span(&other.supply_span(&wanted).expect("no error").expect("a span")).is_err());
    drop(elsewhere);
    assert_eq!(fetch(&own, &[&other]), Rebuild::IsReady);
    assert!(!shared.loan(Purpose::Rebuild).grow(64 << 20));
    assert_eq!(own.rebuild(false, true).expect("rebuilt"), Rebuild::HasEnded);
    assert!(shared.loan(Purpose::Rebuild).grow(64 << 20));
}

#[test]
fn stalled_rebuild_leaves_its_memory_to_others_and_is_soon_no_progress() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let own = damaged_at(&folder.path().join("own"), &shared, &[30, 60]);
    let other = damaged_at(&folder.path().join("other"), &shared, &[60]);
    let live = own.live().expect("open");
    for attempt in 1..=4 {
        assert!(matches!(fetch(&own, &[&other]), Rebuild::Wants(_)));
        assert_eq!(rebuild::long_step(&live, || own.soundness().is_repairing), attempt <= 3);
        rebuild::tidy(&live, Instant::now());
        assert!(!shared.loan(Purpose::Rebuild).grow(64 << 20));
        rebuild::tidy(&live, Instant::now() + Duration::from_secs(61));
        assert!(shared.loan(Purpose::Rebuild).grow(64 << 20));
        assert_eq!(own.rebuild(false, false).expect("a step"), Rebuild::Waits);
        live.damage().rebuild_at = None;
    }
}

#[test]
fn rebuild_after_a_restart_still_takes_a_state_that_is_as_old_as_the_table() {
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared());
    let (root, other) = (folder.path().join("own"), damaged_at(&folder.path().join("other"), &shared, &[]));
    write(&damaged_at(&root, &shared, &[30]), [(30_000, Some(b"later".to_vec()))].into_iter());
    let own = RocksEngine::open(&root, &shared).expect("open");
    assert!(own.scan(&[1], &[2], usize::MAX, usize::MAX).is_err());
    assert_eq!(fetch(&own, &[&other]), Rebuild::IsReady);
}
