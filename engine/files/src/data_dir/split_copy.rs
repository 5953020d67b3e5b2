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
use crate::store::{OpenError, StorageEngine, StoreError, database_dir};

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
        parent.create_checkpoint(&database_dir(&store, 1))?;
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
