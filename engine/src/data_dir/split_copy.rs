//! Creates the engine of a child shard's replica from a copy of the parent's engine.
//!
//! ```text
//! core-0/draft-shard-7/store/     the copy while it is modified   removed at the next attempt, and at start
//! core-0/shard-7/store/           the finished engine: complete and durable
//! ```
//!
//! Invariant: a directory with a replica's name holds the complete child state. It gets that name by rename,
//! after everything in it is on disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;

use crate::host::files;
use crate::store::values::FileId;
use crate::store::{OpenError, RocksEngine, StorageEngine, StoreError};

const DRAFT: &str = "draft-";

/// Error of creating the engine. There is no directory with the child's name, and the parent's engine is
/// unchanged.
#[derive(Debug, Error)]
pub enum SplitCopyError {
    /// An engine failed; its error says how to recover.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The copy cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

/// Opens an engine in a directory.
pub type Open<'a> = &'a dyn Fn(&Path) -> Result<Arc<dyn StorageEngine>, OpenError>;

/// Creates the replica directory `name` in `core`, with a copy of `parent` that `found` has modified and
/// flushed. `is_rocks` selects the directory layout of the copy.
pub fn make(
    parent: &dyn StorageEngine,
    (core, name): (&Path, &str),
    is_rocks: bool,
    open: Open<'_>,
    found: impl FnOnce(&dyn StorageEngine) -> Result<(), StoreError>,
) -> Result<(), SplitCopyError> {
    let draft = core.join(format!("{DRAFT}{name}"));
    let failed = |source| SplitCopyError::Io { path: draft.clone(), source };
    files::remove(&draft).map_err(failed)?;
    files::create_dir(&draft).map_err(failed)?;
    let store = draft.join("store");
    if is_rocks {
        files::create_dir(&store).map_err(failed)?;
        parent.create_checkpoint(&RocksEngine::first_database(&store))?;
    } else {
        parent.create_checkpoint(&store)?;
    }
    let engine = open(&store)?;
    found(engine.as_ref())?;
    drop(engine);
    // The copy has a link to nearly every value file of the core, and each sync would wait for the disk.
    files::sync_all_but(&draft, |name| FileId::of_name(name).is_some()).map_err(failed)?;
    files::rename(&draft, &core.join(name)).and_then(|()| files::sync(core)).map_err(failed)
}

/// Removes unfinished engines that crashes left in `core`.
pub fn clear(core: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(core)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(DRAFT) {
            files::remove(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::files::stop;
    use crate::store::conformance::contents;
    use crate::store::{Applied, MemEngine, RocksConfig, RocksShared, Write, WriteSet};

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
                assert_eq!(
                    (contents(child.as_ref()), child.applied_durable().expect("durable")),
                    (new, at(21))
                );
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
}
