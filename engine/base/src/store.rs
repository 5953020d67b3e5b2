//! The storage engine of a replica's state machine: an ordered map of bytes.
//!
//! The semantics of commands (compare-and-swap, sessions, expiry) belong to `machine`. An engine
//! only writes a set of keys atomically *together with the applied position*, reads them back, and makes
//! checkpoints. That makes it easy to add another engine: implement [`StorageEngine`], take the
//! defaults of [`EngineValueFiles`] and [`EngineRepair`], and pass the
//! `conformance` suite (a feature of this crate). `examples/btree_engine.rs` is a small example.
//! ARCHITECTURE.md describes how to make an engine selectable in the configuration.
//!
//! Invariants of every engine:
//! - `applied_durable ≤ applied`, and both only grow, except in [`StorageEngine::install_checkpoint`], which
//!   sets both to the checkpoint's position.
//! - After a crash the engine holds exactly the state after some `apply`, and `applied()` returns the
//!   position of that `apply`. It is not below the last reported `applied_durable()`.
//! - Reads see every `apply` that returned before they began.
//!
//! Threads: one thread at a time calls `apply` and `install_checkpoint`, and `destroy` after the last of
//! them. Any thread may call the other methods. `locate`, `seek`, their forms for several keys, and `get` and
//! `read_consistently` with [`ReadTier::Memory`] never wait for a disk, so an executor may call them; all other methods may block.

mod absent;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
mod error;
mod figures;
pub mod mem;
pub mod parts;
mod repair;
mod skip;
pub mod tally;
mod value_files;
pub mod values;
mod view;
pub mod young;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::host::space;

pub use absent::Absent;
pub use error::{OpenError, StoreError, open_io, open_read};
pub use figures::{Soundness, StoreStats};
pub use mem::MemEngine;
pub use repair::EngineRepair;
pub use skip::{Skip, skipping};
pub use value_files::EngineValueFiles;
pub use view::{APPLIED_KEY, IDENTITY_KEY, StateView};

/// Start of the name of a RocksDB database's directory.
pub const DATABASE_PREFIX: &str = "db-";

/// Returns the path of a RocksDB database in the directory of its engine. Generations count from 1.
pub fn database_dir(root: &Path, generation: u64) -> PathBuf {
    root.join(format!("{DATABASE_PREFIX}{generation:08}"))
}

/// First byte of the keys of the records that belong to the engine or the state machine. They sort before all user keys.
pub const META_TAG: u8 = 0x00;
/// First byte of the keys of the rows of collections. They sort after all user keys, and only their owner rows follow.
pub const ROW_TAG: u8 = 0x04;
/// First byte of the records that are heads of collections.
pub const HEAD_KIND: u8 = 3;
/// The state machine writes this key with its first program of feature level 6. Earlier releases would take what
/// follows for damage, so an engine that has the key must make them refuse its files.
pub const REDIS_TYPES_KEY: [u8; 2] = [META_TAG, b'6'];
/// The difference between the version that an entry writes and its index, and the first entry with that difference.
/// Both are u64, little-endian. It is absent for 0.
pub const VERSION_LEAD_KEY: [u8; 2] = [META_TAG, b'v'];

/// Length of the header of a user's value. It ends with the value's version.
pub const HEADER_BYTES: usize = 20;
/// First byte of the records of strings. A compressed one has its original length after the header, as u32.
pub const STRING_KIND: u8 = 1;
pub const COMPRESSED_KIND: u8 = 2;
/// After its header, a collection's head has flags and the id of its body, and then the number of its last row.
const BODY_ID_BYTES: usize = 15;
const LAST_ROW_BYTES: usize = 8;

fn is_users(key: &[u8]) -> bool {
    key.first().is_some_and(|tag| (META_TAG + 1..ROW_TAG).contains(tag))
}

/// Returns the length of the **start** of a user's string or head, which describes it; `None` for other values. `value` may
/// be cut after the header.
pub(crate) fn start_bytes(key: &[u8], value: &[u8]) -> Option<usize> {
    match value.first_chunk().filter(|_| is_users(key))? {
        [STRING_KIND, _, 0, 0] => Some(HEADER_BYTES),
        [COMPRESSED_KIND, _, 0, 0] => Some(HEADER_BYTES + 4),
        [HEAD_KIND, _, 0, 0] => Some(HEADER_BYTES + BODY_ID_BYTES),
        _ => None,
    }
}

/// Returns the record of an empty string that has the header in `start`, or that of a head which only names its body.
pub fn emptied(start: &[u8]) -> Bytes {
    match start[0] {
        HEAD_KIND => [&start[..HEADER_BYTES + BODY_ID_BYTES], &[0; LAST_ROW_BYTES][..]].concat().into(),
        _ => [&[STRING_KIND][..], &start[1..HEADER_BYTES]].concat().into(),
    }
}

/// Decodes the record under [`VERSION_LEAD_KEY`].
pub fn version_lead(record: Option<Bytes>) -> u64 {
    record.and_then(|record| record.first_chunk().copied()).map_or(0, u64::from_le_bytes)
}

/// Returns the first entry that has the lead in that record.
pub fn lead_since(record: Option<Bytes>) -> u64 {
    record.and_then(|record| record.get(8..)?.first_chunk().copied()).map_or(0, u64::from_le_bytes)
}

/// Encodes that record.
pub fn lead_record(lead: u64, since: u64) -> [u8; 16] {
    (u128::from(since) << 64 | u128::from(lead)).to_le_bytes()
}

/// Returns the version of a value, if the key is a user's and `start` includes the header.
pub fn version_of(key: &[u8], start: &[u8]) -> Option<u64> {
    let header = start.get(..HEADER_BYTES).filter(|_| is_users(key))?;
    header.last_chunk().copied().map(u64::from_le_bytes)
}

/// Position of the last Raft entry whose writes are in the engine. Zero means that nothing was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Applied {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
}

/// One write. Keys are stored keys (see `machine::command::StoredKey`) or the machine's own keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write<'a> {
    /// Sets the key.
    Put {
        /// The key.
        key: &'a [u8],
        /// The whole stored value.
        value: &'a [u8],
    },
    /// Removes the key; has no effect if it does not exist.
    Delete {
        /// The key.
        key: &'a [u8],
    },
    /// Removes all keys of `[start, end)`. Has no effect if `end` is not above `start`.
    DeleteRange {
        /// The first key of the range.
        start: &'a [u8],
        /// The end of the range, excluded.
        end: &'a [u8],
    },
}

/// Returns the number of keys that `keys` visits.
pub fn count_visited<E>(keys: impl FnOnce(&mut KeyVisitor<'_>) -> Result<(), E>) -> Result<u64, E> {
    let mut count = 0;
    keys(&mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

/// The input of one [`StorageEngine::apply`]. It is written atomically; the last write of a key wins.
#[derive(Clone, Debug)]
pub struct WriteSet<'a> {
    /// The engine's position after the writes.
    pub applied: Applied,
    /// The writes, in order.
    pub writes: &'a [Write<'a>],
    /// Some of the values in `writes`, in the same order and at the same addresses. An engine may keep these instead of
    /// copies, but not one by one for long: values below 32 KiB may be slices of one allocation, which they fill together.
    pub shared: &'a [Bytes],
}

/// Limit on where a read looks for data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadTier {
    /// Memory only. Returns [`Lookup::NotInMemory`] if the read would need the disk.
    Memory,
    /// Memory and disk; may block.
    All,
}

/// Result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The stored value. It may pin memory of the engine's cache until it is dropped.
    Found(Bytes),
    /// The key does not exist.
    Missing,
    /// The key is not in memory. Repeat the lookup with [`ReadTier::All`] on a thread that may block.
    NotInMemory,
}

/// How much of a value the caller of [`EngineValueFiles::get_many`] needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Its start (`start_bytes`).
    Start,
    /// The start of a string, or the whole head of a collection.
    Head,
    Whole,
}

/// Receives the position of a key in a list, and what [`EngineValueFiles::get_start`] returns for it.
pub type Answers<'a> = dyn FnMut(usize, (Lookup, usize)) + 'a;
/// A lookup in one consistent view of an engine; see [`StorageEngine::read_consistently`].
pub type Look<'a> = dyn Fn(&[u8], ReadTier) -> Result<Lookup, StoreError> + 'a;
/// Receives a key, and its value if that needs no additional disk access. Returns whether to continue.
pub type KeyVisitor<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()> + 'a;
type Visited = Result<(), StoreError>;
/// Receives a key, and the length of its value. Returns whether to continue.
pub type SizeVisitor<'a> = dyn FnMut(&[u8], usize) -> ControlFlow<()> + 'a;

/// The result of one scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Keys and stored values, in key order.
    pub items: Vec<(Bytes, Bytes)>,
    /// True if a limit ended the scan before the end of the range. Continue just after the last key.
    pub more: bool,
}

impl ScanPage {
    /// Collects a page of the entries in a range: at most `limit`, and at most `bytes_max` bytes unless the
    /// first entry alone is larger.
    pub fn of<'a>(
        entries: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
        limit: usize,
        bytes_max: usize,
    ) -> ScanPage {
        let mut page = ScanPage::default();
        let mut bytes = 0;
        for (key, value) in entries {
            bytes += key.len() + value.len();
            if page.is_full(limit, bytes > bytes_max) {
                page.more = true;
                break;
            }
            page.items.push((key.clone(), value.clone()));
        }
        page
    }

    /// True if the next item does not belong to this page. `is_too_large`: it would exceed the limit on bytes.
    fn is_full(&self, limit: usize, is_too_large: bool) -> bool {
        self.items.len() == limit || (is_too_large && !self.items.is_empty())
    }
}

/// A scan that was prepared and can run later: see [`StorageEngine::scan_later`].
pub type PendingScan = Box<dyn FnOnce() -> Result<ScanPage, StoreError> + Send>;

/// Page size of the default [`StorageEngine::visit_keys`].
const VISITED_ITEMS: usize = 10_000;
const VISITED_BYTES: usize = 4 << 20;

/// An ordered map of bytes with an applied position. The module's documentation lists the invariants of every
/// engine and the threads that may call each method.
///
/// This trait has the data. The methods of its two parts all have defaults, which suit an engine that keeps its values with their
/// keys and reads everything when it is opened.
pub trait StorageEngine: EngineValueFiles + EngineRepair + Send + Sync {
    /// Writes `writes` and the position atomically. The writes become durable with the next [`Self::flush`],
    /// or earlier. Waits while the disk is full, because the caller cannot undo a committed entry.
    ///
    /// # Panics
    /// If the position does not grow: the caller applied an entry twice.
    fn apply(&self, writes: &WriteSet<'_>) -> Result<(), StoreError>;

    /// True if [`Self::apply`] never waits for a disk unless it removes a range. Then an executor may call it.
    fn applies_in_memory(&self) -> bool {
        false
    }

    /// Returns the position of the last `apply`. Cheap.
    fn applied(&self) -> Result<Applied, StoreError>;

    /// Returns the position that the engine would have after a crash now. The Raft log must keep all entries
    /// past it. Reads memory, or at most one disk block.
    fn applied_durable(&self) -> Result<Applied, StoreError>;

    /// Looks `key` up.
    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError>;

    /// Calls `read` once, with lookups in one consistent view: they see each `apply` completely or not at
    /// all. The view keeps old data from being freed, so `read` should be short.
    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError>;

    /// Returns the items of `[start, end)` in key order, from one consistent view. Returns at most `limit`
    /// items and about `bytes_max` bytes of keys and values, but at least one item if there is any and
    /// `limit` is not 0. May block.
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError>;

    /// Returns the state as of this call, which any thread can scan later; `None` if the engine cannot keep one. Old data
    /// are not freed until it is dropped. Does not block. Consistent dumps need it.
    fn view(&self) -> Result<Option<Arc<dyn StateView>>, StoreError> {
        Ok(None)
    }

    /// Prepares a scan that can run later on any thread, and returns the items as of this call. Until it has run, old
    /// data are not freed. Does not block, except for engines without views, which scan at once.
    fn scan_later(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<PendingScan, StoreError> {
        if let Some(view) = self.view()? {
            let (start, end) = (start.to_vec(), end.to_vec());
            return Ok(Box::new(move || view.scan(&start, &end, limit, bytes_max)));
        }
        let page = self.scan(start, end, limit, bytes_max)?;
        Ok(Box::new(move || Ok(page)))
    }

    /// Calls `visit` with the keys of `[start, end)` in order until it breaks. It may or may not see
    /// concurrent writes. May block.
    fn visit_keys(&self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), StoreError> {
        let mut from = start.to_vec();
        loop {
            let page = self.scan(&from, end, VISITED_ITEMS, VISITED_BYTES)?;
            if page.items.iter().any(|(key, value)| visit(key, Some(value)).is_break()) {
                return Ok(());
            }
            let Some((last, _)) = page.items.last().filter(|_| page.more) else { return Ok(()) };
            from = [&last[..], &[0]].concat();
        }
    }

    /// Returns the number of keys in `[start, end)`. It may or may not see concurrent writes. May block.
    fn count_keys(&self, start: &[u8], end: &[u8]) -> Result<u64, StoreError> {
        count_visited(|visit| self.visit_keys(start, end, visit))
    }

    /// Like [`Self::visit_keys`], for the keys that `skip` does not refuse. An engine may seek to the key that it returns.
    fn visit_some(&self, start: &[u8], end: &[u8], skip: &Skip<'_>, visit: &mut KeyVisitor<'_>) -> Visited {
        self.visit_keys(start, end, &mut skipping(skip, visit))
    }

    /// Like [`Self::visit_keys`], with the lengths of the values. One that would need a disk access is guessed.
    fn visit_sizes(&self, start: &[u8], end: &[u8], visit: &mut SizeVisitor<'_>) -> Result<(), StoreError> {
        let bytes = |value: Option<&[u8]>| value.map_or(values::COPIED_BYTES_MIN, <[u8]>::len);
        self.visit_keys(start, end, &mut |key, value| visit(key, bytes(value)))
    }

    /// Makes a durable copy of the engine at `path`. `path` must not exist, and its parent must exist on the
    /// engine's file system, because engines hard-link files where possible. Returns the position of the
    /// copy, which is at least `applied()` at the time of the call. May run concurrently with `apply`.
    fn create_checkpoint(&self, path: &Path) -> Result<Applied, StoreError>;

    /// Returns the position of the checkpoint at `path` and the checkpoint's value of `key`. Does not change
    /// the checkpoint, and does not verify all of it. May block.
    fn read_checkpoint(&self, path: &Path, key: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError>;

    /// Replaces the whole content with the checkpoint at `path`, whose files must be durable. The checkpoint
    /// is consumed on success. After a crash the engine holds either the old or the new state. After an error
    /// other than [`OpenError::Io`] the old state is unchanged.
    fn install_checkpoint(&self, path: &Path) -> Result<Applied, OpenError>;

    /// Makes everything durable that was applied before the call, and blocks until then. The engine serves
    /// other calls meanwhile. Used for idle engines that prevent the Raft log from being truncated, and on a
    /// clean shutdown.
    fn flush(&self) -> Result<(), StoreError>;

    /// Like [`Self::flush`], but waits while the disk is full. For callers that cannot continue without a
    /// durable state.
    fn flush_for_certain(&self) -> Result<(), StoreError> {
        space::wait_for_room("making a state machine durable", || self.flush())
    }

    /// Frees the disk space of removed keys now, even if that takes work; otherwise an engine frees it in the
    /// background. May block for as long as rewriting the whole engine takes.
    fn reclaim(&self) -> Result<(), StoreError> {
        self.flush()
    }

    /// Frees only disk space that takes little additional space to free; for a disk that is nearly full. May
    /// block for long.
    fn reclaim_removed(&self) -> Result<(), StoreError> {
        self.flush()
    }

    /// Closes the engine and removes its files permanently. A later `open` of the same directory starts
    /// empty, even after a crash during this call. All other calls return `Destroyed` from now on.
    fn destroy(&self) -> Result<(), StoreError>;

    /// Returns statistics for metrics and admission control. Cheap enough for one call per second, but not
    /// for one per request.
    fn stats(&self) -> Result<StoreStats, StoreError>;
}

/// Gives the defaults of an engine's parts its data. Every engine has this trait.
pub trait HasData {
    fn data(&self) -> &dyn StorageEngine;
}

impl<T: StorageEngine> HasData for T {
    fn data(&self) -> &dyn StorageEngine {
        self
    }
}
