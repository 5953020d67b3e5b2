//! Compares the specialized ways to read an engine with its contents.

use std::ops::ControlFlow;

use super::{ALL, Model, NO_LIMIT};
use crate::store::values::Located;
use crate::store::young::Key;
use crate::store::{Lookup, Need, ReadTier, StorageEngine, emptied, start_bytes};
use crate::width::usize_of;

/// Checks every way for the keys of a history, of which `model` has those that exist.
pub(super) fn agree(engine: &dyn StorageEngine, model: &Model) {
    let keys = Vec::from_iter((0..13).map(|number| [1, number]));
    let keys = Vec::from_iter(keys.iter().map(|key| &key[..]));
    let is_right = |key: &[u8], (found, omitted): (Lookup, usize)| match (found, model.get(key)) {
        (Lookup::Found(start), Some(value)) if omitted > 0 => {
            let has_start = start_bytes(key, value).is_some_and(|bytes| start.len() >= bytes);
            has_start && value.starts_with(&start) && start.len() + omitted == value.len()
        }
        (Lookup::Found(found), value) => value.is_some_and(|value| *value == found),
        (Lookup::Missing, value) => value.is_none(),
        (Lookup::NotInMemory, _) => true,
    };
    let all = engine.seek_all(&keys).expect("seek_all").unwrap_or_default();
    assert!(all.is_empty() || all.len() == keys.len(), "seek_all answers for every key");
    for (key, located) in keys.iter().zip(all) {
        assert!(is_right(key, (follow(located), 0)), "seek_all of {key:?}");
    }
    for key in &keys {
        let is_in_memory = || engine.get(key, ReadTier::Memory).expect("get") != Lookup::NotInMemory;
        let (was_in_memory, found) = (is_in_memory(), follow(engine.seek(key).expect("seek")));
        // A compaction may replace the key's table meanwhile.
        let is_missed = found == Lookup::NotInMemory && was_in_memory && is_in_memory();
        assert!(!is_missed, "seek misses {key:?} in memory");
        assert!(is_right(key, (found, 0)), "seek of {key:?}");
    }
    for need in [Need::Start, Need::Head, Need::Whole] {
        let wanted = Vec::from_iter(keys.iter().map(|key| (Key::from_slice(key), need)));
        engine.get_many(&wanted, &mut |at, found| {
            let is_cut = need == Need::Whole && found.1 > 0;
            assert!(!is_cut && is_right(keys[at], found), "get_many of {:?}, {need:?}", keys[at]);
        });
    }
    for key in &keys {
        let found = engine.get_start(key, ReadTier::All).expect("get_start");
        assert!(found.0 != Lookup::NotInMemory && is_right(key, found), "get_start of {key:?}");
    }
    scans_agree(engine, model);
}

fn scans_agree(engine: &dyn StorageEngine, model: &Model) {
    let headers = engine.scan_headers(ALL.0, ALL.1, NO_LIMIT, NO_LIMIT).expect("scan_headers").items;
    assert_eq!(headers.len(), model.len(), "scan_headers lists every key");
    for ((key, found), (expected, value)) in headers.iter().zip(model) {
        let is_emptied = start_bytes(key, value).is_some() && *found == emptied(value);
        assert!(key == expected && (found == value || is_emptied), "scan_headers of {expected:?}");
    }
    // This wants the first two of every four keys.
    let skip = |key: &[u8]| (key[1] % 4 >= 2).then(|| vec![1, key[1].next_multiple_of(4)]);
    let mut visited = Vec::new();
    let mut visit = |key: &[u8], value: Option<&[u8]>| {
        assert!(value.is_none_or(|value| model[key] == value), "visit_some of {key:?}");
        visited.push(key.to_vec());
        ControlFlow::Continue(())
    };
    engine.visit_some(ALL.0, ALL.1, &skip, &mut visit).expect("visit_some");
    assert!(
        visited.iter().eq(model.keys().filter(|key| skip(key).is_none())),
        "visit_some found {visited:?}"
    );
}

/// Does the reads of a lookup, as an executor does.
fn follow(mut located: Located) -> Lookup {
    loop {
        let read = match located {
            Located::Known(lookup) => return lookup,
            Located::InFile(read) => read,
        };
        let Some(file) = read.file() else { return Lookup::NotInMemory };
        let data = file.read(read.extent().offset.into(), usize_of(read.extent().bytes)).expect("a read");
        located = read.resume(data.as_ref());
    }
}
