//! Value files: large values stay in the log segment that received them, and the engine stores pointers.
//!
//! ```text
//! log segment ──flush: hard link──▶ value file ──collector: survivors move──▶ new value file
//!      ▲                                 │ no pointer is left
//!      └────────── spare ◀───────────────┘
//! ```
//!
//! Each replica has a name (a hard link) for every file into which it points. So its directory is complete by itself,
//! and the file system counts the users of a file: the log, replicas, snapshots, replicas that were set aside. A large
//! value that is in no segment, such as the result of `APPEND`, is written to a new value file by its flush.
//!
//! Nothing counts garbage while keys are written. A *pass* (`pass`) reads a replica's pointers from time to time, mostly from
//! its `catalog`. It counts the live bytes of each file, and moves the survivors out of the files that the `plan` has chosen.
//!
//! This module does no I/O of its own: RocksDB's engine and the simulator's implement `ValueStore`.
//!
//! Invariants:
//! - A pointer is written only when its value and the name of its file are durable.
//! - A replica drops its name of a file only when no durable pointer, young rename, view or read in flight needs the file.
//! - A file is overwritten only when it has a single name left (`may_recycle`).
//! - A survivor gets its new pointer only if its key still points to the old extent.

pub mod cache;
pub mod catalog;
pub mod findings;
pub mod ledger;
pub mod lost;
mod output;
pub mod pass;
pub mod plan;
pub mod pointer;
pub mod repair;
pub mod separate;
pub mod stand_in;

use std::sync::MutexGuard;

use bytes::Bytes;
use raft::mutation::Mutation;

use super::young::headers::Header;
use super::young::renames::Renamed;
use super::{KeyVisitor, Lookup, StoreError};
use crate::host::ring::OpenFile;
use catalog::Scratch;
use findings::Findings;
use ledger::{Leases, Ledger};
pub use pointer::{Extent, FileId};

/// Values of at least this size stay in the log. For a smaller one, a pointer and a disk access of its own cost more
/// than writing it again.
pub const LOGGED_BYTES_MIN: usize = 512;
/// By default, a value of this size that is not in the log is copied into a value file. Smaller values are mostly heads and pages of
/// collections, which change often.
pub const COPIED_BYTES_MIN: usize = 1024;

/// A value of a write set whose end is on disk, in the log: see [`crate::store::EngineValueFiles::apply_logged`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Logged {
    /// The position of its put among the writes.
    pub write: usize,
    /// The last bytes of the value. The pointer contains those before them.
    pub extent: Extent,
}

/// The result of a lookup that never waits for a disk: see [`crate::store::EngineValueFiles::locate`].
pub enum Located {
    /// The same result as that of [`super::StorageEngine::get`] in memory.
    Known(Lookup),
    /// The key has a value, and one read of a file returns it.
    InFile(Box<dyn ValueRead>),
}

/// The read of a value as of its lookup. The value stays in its file until this is dropped.
pub trait ValueRead: Send {
    /// Returns the bytes to read.
    fn extent(&self) -> Extent;

    /// Returns the file to read; `None` in the simulator.
    fn file(&self) -> Option<&OpenFile>;

    /// Returns an [empty string](super::emptied) with the header of the value, if that needs no read.
    fn header(&self) -> Option<Bytes> {
        None
    }

    /// Takes the bytes of the extent, and returns the value. Returns `None` if they do not have its checksum: a lookup
    /// with [`super::ReadTier::All`] then finds out whether that is damage. Does not block.
    fn finish(&self, data: &[u8]) -> Option<Bytes>;

    /// False if this reads a block of keys: see [`crate::store::EngineValueFiles::seek`].
    fn is_value(&self) -> bool {
        true
    }

    /// Like [`Self::finish`], but a block may show that the key is missing, or that another read must follow.
    fn resume(&self, data: &[u8]) -> Located {
        Located::Known(self.finish(data).map_or(Lookup::NotInMemory, Lookup::Found))
    }
}

/// Receives the position of an extent in a list, and its bytes; `None` if they are damaged.
pub type Arrival<'a> = dyn FnMut(usize, Option<&[u8]>) -> Result<(), StoreError> + 'a;

/// The stored state of one replica, without its young values, and its value files. All methods may block.
pub trait ValueStore {
    /// A value file that is being written. Dropping it deletes the file.
    type Draft;

    /// Locks the ledger. The stored state changes only under this lock.
    fn ledger(&self) -> MutexGuard<'_, Ledger>;

    fn leases(&self) -> &Leases;

    /// Returns the size at which a new value file is complete.
    fn file_bytes(&self) -> u64;

    /// Calls `visit` with the stored keys from `start` on, in order, until it breaks. It gets pointers as they are stored.
    fn visit_stored(&self, start: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), StoreError>;

    /// Returns what is stored under the key: the value, or its pointer.
    fn stored_value(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Returns the index of the stored state.
    fn stored_index(&self) -> u64;

    /// Returns the young write of a key, its young header, and the index of the last young write set, as of one moment.
    fn young_value(&self, key: &[u8]) -> (Option<Lookup>, Option<Header>, Option<u64>);

    /// See [`Young::renamed`](super::young::Young::renamed).
    fn renamed(&self, key: &[u8]) -> Option<Renamed>;

    fn findings(&self) -> &Findings;

    /// Notes that the value behind a stored pointer cannot be read.
    fn note_damage(&self, key: &[u8], pointer: &[u8]);

    /// True if `data` may be the bytes of an extent. The simulator lets checksums collide.
    fn is_same(&self, extent: Extent, data: &[u8]) -> bool {
        extent.is_intact(data)
    }

    /// True if new pointers contain the start of a string. The simulator also writes those of earlier releases.
    fn keeps_starts(&self) -> bool {
        true
    }

    /// Returns the length of a file; 0 if it is missing.
    fn length_of(&self, file: FileId) -> u64;

    /// Replaces the pointers of keys, atomically. The applied position stays.
    fn repoint(&self, pointers: &[(&[u8], &[u8])]) -> Result<(), StoreError>;

    /// Makes the stored state durable.
    fn sync_stored(&self) -> Result<(), StoreError>;

    /// Gives the replica a name for a segment of its log. Returns false if that is not possible, for example because
    /// the log has a disk of its own.
    fn link(&self, file: FileId) -> bool;

    /// Begins a value file with a new id.
    fn create(&self) -> Result<(FileId, Self::Draft), StoreError>;

    fn append(&self, draft: &mut Self::Draft, data: &[u8]) -> Result<(), StoreError>;

    /// Completes a file, and makes its contents durable.
    fn seal(&self, draft: Self::Draft) -> Result<(), StoreError>;

    /// Creates the file of a [`catalog`]. No copy of the replica and no later start sees it. Returns `None` if that is not
    /// possible.
    fn create_scratch(&self) -> Option<Box<dyn Scratch>>;

    /// Makes the names of the replica's files durable.
    fn sync_names(&self) -> Result<(), StoreError>;

    /// Reads and verifies extents, many at a time. They arrive in any order.
    fn read(&self, extents: &[Extent], arrival: &mut Arrival<'_>) -> Result<(), StoreError>;

    /// Drops the replica's name of a file. The file may become a spare segment, if [`may_recycle`] allows it.
    fn unlink(&self, file: FileId);
}

/// True if a file with this many names may be overwritten by the owner of one of them.
pub fn may_recycle(names: u64) -> bool {
    names == 1 || Mutation::RecycleLinkedFile.is_active()
}

/// Copies a replica: `copy` copies its stored state, and `link` gives the copy a name for a value file.
pub fn checkpoint<T>(
    store: &impl ValueStore,
    copy: impl FnOnce() -> Result<T, StoreError>,
    mut link: impl FnMut(FileId) -> Result<(), StoreError>,
) -> Result<T, StoreError> {
    // The collector may empty files in the meantime, into which the copy still points.
    let _lease = store.leases().take();
    let copied = copy()?;
    if !Mutation::SnapshotWithoutLinks.is_active() {
        store.ledger().names().try_for_each(&mut link)?;
    }
    Ok(copied)
}

/// Drops the name of one file that was emptied and that no read needs any more. Returns false if there is none.
pub fn release_file(store: &impl ValueStore) -> bool {
    // A flush must not find a name that is about to be dropped, so the ledger stays locked.
    let mut ledger = store.ledger();
    ledger.pop_released(store.leases()).map(|file| store.unlink(file)).is_some()
}
