//! The copy that a split makes of an engine.

use std::path::Path;
use std::sync::Arc;

use crate::data_dir::split_copy::{clear, make};
use crate::host::files::stop;
use crate::store::conformance::contents;
use crate::store::{Applied, MemEngine, RocksConfig, RocksShared, Write, WriteSet};
use crate::store::{OpenError, RocksEngine, StorageEngine, StoreError};

const NAME: &str = "shard-7";

fn at(index: u64) -> Applied {
    Applied { index, term: 1 }
}

fn put(engine: &dyn StorageEngine, index: u64, key: &[u8]) -> Result<(), StoreError> {
    let writes =
        WriteSet { shared: &[], applied: at(index), writes: &[Write::Put { key, value: &[7; 3000] }] };
    // Some values are in blob files, the later ones in value files.
    match index {
        ..10 => engine.apply(&writes),
        10 => engine.apply(&writes).and_then(|()| engine.flush()),
        _ => engine.apply_logged(&writes, &[]),
    }
}

/// After a crash at any point, the child's directory is missing or complete, the next attempt succeeds,
/// and the parent is unchanged.
#[test]
fn a_crash_leaves_nothing_or_all_of_it() {
    let shared = RocksShared::new(RocksConfig::default()).expect("caches");
    for is_rocks in [true, false] {
        let open = |place: &Path| -> Result<Arc<dyn StorageEngine>, OpenError> {
            Ok(match is_rocks {
                true => Arc::new(RocksEngine::open(place, &shared)?),
                false => Arc::new(MemEngine::open(place)?),
            })
        };
        let (mut seen_nothing, mut seen_all) = (false, false);
        for operations in 0.. {
            let core = tempfile::tempdir().expect("a folder");
            let place = core.path().join("parent");
            let parent = open(&place).expect("open");
            for index in 1..=20 {
                put(parent.as_ref(), index, &[1, u8::try_from(index).expect("small")]).expect("apply");
            }
            let old = contents(parent.as_ref());
            let attempt = || {
                let at = (core.path(), NAME);
                make(parent.as_ref(), at, is_rocks, &open, |engine| {
                    put(engine, 21, &[1, 99])?;
                    engine.flush()
                })
            };
            let (made, stopped) = stop::after(operations, attempt);
            assert!(stopped || made.is_ok(), "{made:?}");
            let store = core.path().join(NAME).join("store");
            let is_there = store.exists();
            clear(core.path()).expect("cleared");
            if !is_there {
                attempt().expect("the next one");
            }
            let child = open(&store).expect("whole");
            let mut new = old.clone();
            new.insert(vec![1, 99], vec![7; 3000]);
            assert_eq!((contents(child.as_ref()), child.applied_durable().expect("durable")), (new, at(21)));
            assert_eq!((contents(parent.as_ref()), parent.applied().expect("applied")), (old, at(20)));
            put(parent.as_ref(), 21, &[1, 1]).expect("writes continue");
            (seen_nothing, seen_all) = (seen_nothing | !is_there, seen_all | (is_there && stopped));
            if !stopped {
                break;
            }
        }
        assert!(seen_nothing && seen_all);
    }
}
