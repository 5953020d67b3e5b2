//! Strings that get another key, while their data stay in a value file.

use std::ops::ControlFlow;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::headers::string;
use super::*;
use crate::store::HEADER_BYTES;
use crate::store::rocks::live::Live;
use crate::store::values::pass::{Pass, Stride};
use crate::store::values::pointer::Pointer;
use crate::store::values::release_file;
use crate::store::young::Key;

const KEYS: u64 = 5;
const STRIDE: Stride = Stride { keys: 1, bytes: 9999, pointers: 1 };

/// The version and the byte of each key's string.
type Strings = BTreeMap<u64, (u64, u8)>;

fn put(engine: &RocksEngine, number: u64, fill: u8) {
    apply_logged(engine, &[Write::Put { key: &key(number), value: &string(next(engine).index, fill) }]);
}

/// True if a key's string is in a file. It may be a victim, because a pass can begin at any moment of a rename.
fn is_in_file(engine: &RocksEngine, number: u64) -> bool {
    let is_renamed = engine.live().expect("open").renamed(&key(number)).is_some();
    is_renamed || engine.takes_header(&key(number), false).expect("a lookup")
}

/// Applies one entry that deletes keys, and renames strings from the first key of each pair to the second.
fn change(engine: &RocksEngine, deleted: &[u64], renamed: &[(u64, u64)]) {
    let applied = next(engine);
    let header = *string(applied.index, 0).first_chunk().expect("a header");
    let new = |(from, to): &(u64, u64)| {
        assert!(is_in_file(engine, *from));
        NewHeader { key: Key::from_slice(&key(*to)), header, origin: Key::from_slice(&key(*from)) }
    };
    let (headers, keys) =
        (Vec::from_iter(renamed.iter().map(new)), Vec::from_iter(deleted.iter().copied().map(key)));
    let writes = Vec::from_iter(keys.iter().map(|key| Write::Delete { key }));
    let set = WriteSet { shared: &[], applied, writes: &writes };
    engine.apply_with_headers(&set, Some(&[][..]), &headers).expect("apply");
}

fn rename(engine: &RocksEngine, from: u64, to: u64) {
    change(engine, &[from], &[(from, to)]);
}

/// Returns an engine that has stored sevens under key 3, and eights under key 4, in one file. It has no log, so only the
/// test collects its garbage.
fn stored(cache_bytes: usize) -> (tempfile::TempDir, RocksEngine) {
    let (folder, engine) = new_engine(cache_bytes);
    engine.expect_reads(false);
    put(&engine, 3, 7);
    put(&engine, 4, 8);
    engine.flush().expect("flush");
    (folder, engine)
}

fn value_files(folder: &Path) -> Vec<PathBuf> {
    files(&RocksEngine::first_database(folder), "val")
}

/// Begins a pass that empties all files.
fn begin_pass(live: &Live) -> Pass<Live> {
    let victims = live.ledger().files().map(|(file, _)| file).collect();
    Pass::begin(live, victims)
}

fn collect(engine: &RocksEngine) {
    let live = engine.live().expect("open");
    let mut pass = begin_pass(&live);
    while !pass.step(&*live, STRIDE).expect("a step").is_done {}
    while release_file(&*live) {}
}

fn records(strings: &Strings) -> Vec<(Bytes, Bytes)> {
    let records = strings.iter().map(|(number, it)| (Bytes::from(key(*number)), string(it.0, it.1)));
    records.collect()
}

/// Reads all keys in every way.
fn check(engine: &RocksEngine, strings: &Strings) {
    let records = records(strings);
    assert!(engine.scan(&[1], &[2], 9, 99_999).expect("scan").items == records);
    let header = |(key, value): &(Bytes, Bytes)| (key.clone(), value.slice(..HEADER_BYTES));
    let headers = engine.scan_headers(&[1], &[2], 9, 99_999).expect("scan").items;
    assert!(headers.iter().map(header).eq(records.iter().map(header)));
    let mut sizes = Vec::new();
    let mut add = |key: &[u8], bytes: usize| {
        sizes.push((Bytes::copy_from_slice(key), bytes));
        ControlFlow::Continue(())
    };
    engine.visit_sizes(&[1], &[2], &mut add).expect("a walk");
    assert!(sizes.into_iter().eq(records.iter().map(|(key, value)| (key.clone(), value.len()))));
    for number in 0..KEYS {
        let (key, value) = (key(number), strings.get(&number).map(|it| string(it.0, it.1)));
        let (start, left_out) = engine.get_start(&key, ReadTier::All).expect("a lookup");
        let expected_start = value.as_ref().map(|value| value.slice(..value.len() - left_out));
        assert!(start == expected_start.map_or(Lookup::Missing, Lookup::Found), "{number}");
        let expected = value.map_or(Lookup::Missing, Lookup::Found);
        let located = match engine.locate(&key).expect("a lookup") {
            Located::InFile(read) => Lookup::Found(finish(&*read)),
            Located::Known(known) => known,
        };
        assert!(located == expected || located == Lookup::NotInMemory, "{number}");
        assert!(engine.get(&key, ReadTier::All).expect("get") == expected, "{number}");
    }
}

#[test]
fn a_swap_is_read_before_and_after_its_flush_and_changes_no_file() {
    let (folder, engine) = stored(4 << 20);
    let before = value_files(folder.path());
    // The cache gets the values under their old keys.
    check(&engine, &[(3, (1, 7)), (4, (2, 8))].into());
    for (from, to) in [(3, 0), (4, 3), (0, 4)] {
        rename(&engine, from, to);
    }
    let swapped: Strings = [(3, (4, 8)), (4, (5, 7))].into();
    check(&engine, &swapped);
    let cached = engine.get(&key(3), ReadTier::Memory).expect("get");
    assert_eq!(cached, Lookup::Found(string(4, 8)), "only the first read needs the file");
    engine.flush().expect("flush");
    check(&engine, &swapped);
    assert_eq!(value_files(folder.path()), before);
    drop(engine);
    check(&RocksEngine::open(folder.path(), &shared(0)).expect("open"), &swapped);
}

#[test]
fn an_emptied_file_stays_for_a_young_rename_and_for_its_view() {
    for is_deleted in [false, true] {
        let (folder, engine) = stored(0);
        let first = value_files(folder.path()).remove(0);
        rename(&engine, 3, 0);
        collect(&engine);
        let mut strings: Strings = [(0, (3, 7)), (4, (2, 8))].into();
        check(&engine, &strings);
        let (view, viewed) = (engine.view().expect("view").expect("a view"), records(&strings));
        if is_deleted {
            change(&engine, &[0], &[]);
            strings.remove(&0);
        }
        engine.flush().expect("flush");
        collect(&engine);
        assert!(view.scan(&[1], &[2], 9, 99_999).expect("scan").items == viewed);
        drop(view);
        collect(&engine);
        assert!(!first.exists(), "nothing needs it any more");
        check(&engine, &strings);
    }
}

#[test]
fn further_renames_do_not_keep_a_file_that_a_pass_has_emptied() {
    let (folder, engine) = stored(0);
    let first = value_files(folder.path()).remove(0);
    // Whether the key takes a new header, and another name.
    let takes =
        || [false, true].map(|is_renamed| engine.takes_header(&key(0), is_renamed).expect("a lookup"));
    rename(&engine, 3, 0);
    assert_eq!(takes(), [true, true]);
    collect(&engine);
    assert_eq!(takes(), [false, false], "either would be a young pointer into the file");
    engine.flush().expect("flush");
    assert_eq!((takes(), first.exists()), ([true, false], true));
    collect(&engine);
    assert_eq!((takes(), first.exists()), ([true, true], false));
    check(&engine, &[(0, (3, 7)), (4, (2, 8))].into());
}

#[test]
fn a_count_keeps_the_file_of_a_rename_that_is_stored_at_any_step() {
    for (flush_at, moves) in (0..8).flat_map(|step| [(step, false), (step, true)]) {
        let (_folder, engine) = stored(0);
        let live = engine.live().expect("open");
        // The new key is one that the pass has left behind, and no other points into the file.
        change(&engine, &[3, 4], &[(4, 0)]);
        let mut pass = if moves { begin_pass(&live) } else { Pass::begin(&*live, BTreeSet::new()) };
        let mut is_done = false;
        for step in 0..8 {
            if step == flush_at {
                engine.flush().expect("flush");
            }
            is_done = is_done || pass.step(&*live, STRIDE).expect("a step").is_done;
            while release_file(&*live) {}
        }
        assert!(is_done);
        check(&engine, &[(0, (3, 8))].into());
    }
}

#[test]
fn a_renamed_value_is_repaired_whether_its_renames_are_young_or_stored() {
    for (flushes_damaged, flushes_other) in [(false, false), (false, true), (true, false), (true, true)] {
        let ((folder, damaged), (_other_folder, other)) = (stored(0), stored(0));
        flip(&value_files(folder.path())[0], 30, 0xFF);
        for (engine, flushes) in [(&damaged, flushes_damaged), (&other, flushes_other)] {
            rename(engine, 3, 4);
            if flushes {
                engine.flush().expect("flush");
            }
        }
        assert!(matches!(damaged.get(&key(4), ReadTier::All), Err(StoreError::Corrupt { .. })));
        let supplied = other.supply_values(&damaged.wanted_values().expect("wanted").values).expect("supply");
        assert_eq!(damaged.restore_values(&supplied).expect("restore"), 1);
        check(&damaged, &[(4, (3, 7))].into());
    }
}

#[test]
fn a_rename_hides_no_damage_that_is_known_or_being_searched() {
    for is_known in [false, true] {
        let (folder, engine) = stored(0);
        flip(&value_files(folder.path())[0], 30, 0xFF);
        match is_known {
            true => assert!(engine.get(&key(3), ReadTier::All).is_err()),
            false => engine.live().expect("open").damage().is_hurried = true,
        }
        rename(&engine, 3, 0);
        engine.flush().expect("flush");
        let wanted = engine.wanted_values().expect("wanted").values;
        assert_eq!(Vec::from_iter(wanted.iter().map(|held| held.key.to_vec())), [key(0)]);
    }
}

#[test]
fn a_flush_verifies_only_the_values_that_are_renamed_behind_a_routine_pass() {
    let (folder, engine) = stored(0);
    let live = engine.live().expect("open");
    // More than one step of the pass.
    (10..700).for_each(|number| put(&engine, number, 9));
    engine.flush().expect("flush");
    let next_key = live.scrub_values(&[0]).expect("a step").0.expect("keys are left");
    assert!(key(10) < next_key && next_key < key(698));
    for number in [10, 698, 699] {
        let pointer = live.stored_value(&key(number)).expect("a lookup").expect("it is stored");
        let extent = Pointer::parse(&key(number), &pointer).expect("a pointer").extent;
        let path = RocksEngine::first_database(folder.path()).join(extent.file.name());
        let file = File::options().write(true).open(path).expect("a file");
        file.write_all_at(&[0], extent.offset.into()).expect("a write");
    }
    // The first stays behind the pass, and the second ahead of it.
    for (from, to) in [(10, 0), (698, 800), (699, 1), (1, 2)] {
        rename(&engine, from, to);
    }
    engine.flush().expect("flush");
    let wanted = engine.wanted_values().expect("wanted").values;
    assert_eq!(Vec::from_iter(wanted.iter().map(|held| held.key.to_vec())), [key(2)]);
}

#[test]
fn damage_in_another_file_stores_no_rename() {
    let (folder, engine) = stored(0);
    flip(&value_files(folder.path())[0], 30, 0xFF);
    put(&engine, 1, 9);
    engine.flush().expect("flush");
    rename(&engine, 1, 0);
    assert!(engine.get(&key(3), ReadTier::All).is_err());
    assert_eq!(engine.wanted_values().expect("wanted").values.len(), 1);
    assert!(engine.live().expect("open").renamed(&key(0)).is_some());
}

/// Applies a random entry to the engine and to its strings.
fn write_randomly(engine: &RocksEngine, strings: &mut Strings, random: &mut SplitMix64) {
    let (one, two, index) = (random.next_u64() % KEYS, random.next_u64() % KEYS, next(engine).index);
    let in_file = |number: u64| {
        strings.get(&number).filter(|_| is_in_file(engine, number)).map(|(_, fill)| (index, *fill))
    };
    match (random.next_u32() % 8, in_file(one), in_file(two)) {
        (0, _, _) => {
            change(engine, &[one], &[]);
            strings.remove(&one);
        }
        (1, Some(first), _) => {
            change(engine, &[], &[(one, one)]);
            strings.insert(one, first);
        }
        (2 | 3, Some(first), Some(second)) if one != two => {
            change(engine, &[], &[(one, two), (two, one)]);
            strings.extend([(two, first), (one, second)]);
        }
        (2..=6, Some(first), _) if one != two => {
            rename(engine, one, two);
            strings.remove(&one);
            strings.insert(two, first);
        }
        _ => {
            let fill = index.to_le_bytes()[0];
            put(engine, one, fill);
            strings.insert(one, (index, fill));
        }
    }
}

#[test]
fn random_renames_survive_flushes_passes_and_restarts() {
    for (seed, cache_bytes) in [(1, 0), (2, 4 << 20)] {
        let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(cache_bytes));
        // The strings after each entry.
        let (mut random, mut history) = (SplitMix64::seed_from_u64(seed), vec![Strings::new()]);
        for _ in 0..4 {
            let engine = RocksEngine::open(folder.path(), &shared).expect("open");
            history.truncate(usize_of(next(&engine).index));
            let (live, mut strings) = (engine.live().expect("open"), history[history.len() - 1].clone());
            let (mut pass, mut view) = (begin_pass(&live), None::<(Arc<dyn StateView>, Strings)>);
            for _ in 0..150 {
                match random.next_u32() % 10 {
                    0 => live.store_young().expect("a store"),
                    1 => {
                        view =
                            engine.view().expect("view").zip(Some(strings.clone())).filter(|_| view.is_none())
                    }
                    2..=4 => {
                        if (0..4).any(|_| pass.step(&*live, STRIDE).expect("a step").is_done) {
                            pass = begin_pass(&live);
                        }
                    }
                    _ => {
                        write_randomly(&engine, &mut strings, &mut random);
                        history.push(strings.clone());
                    }
                }
                while release_file(&*live) {}
                check(&engine, &strings);
                if let Some((view, viewed)) = &view {
                    assert!(view.scan(&[1], &[2], 9, 99_999).expect("scan").items == records(viewed));
                }
            }
        }
    }
}
