//! Young values: applied writes that an engine has not stored yet. The Raft log has them on disk.
//!
//! ```text
//! apply ─▶ active table ──freeze──▶ frozen table ──one batch, in key order──▶ the engine's own storage
//! ```
//!
//! A table keeps only the last write of each key, so a value that is overwritten early is never stored. A large value
//! is not copied: the table refers to the bytes of its log entry. Reads look from left to right. A table is a hash
//! map; the thread that flushes or scans it sorts its keys, in a clone and without the engine's lock.
//!
//! Invariants:
//! - A table contains whole write sets, and the position of the last one. So the stored state is always the state after
//!   some `apply`.
//! - The frozen table stays until it is stored. Reads give the same result whether it is stored yet or not.
//! - A removed key stays in its table, without a value, and hides older values.

pub mod headers;
mod map;
pub mod renames;

use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imbl::OrdMap;
use raft::mutation::Mutation;
use smallvec::SmallVec;

use super::values::{Extent, Logged};
use super::{Applied, HEAD_KIND, KeyVisitor, Lookup, META_TAG, ROW_TAG, ScanPage, Write, WriteSet};
use crate::width::usize_of;
use headers::Header;
use map::{Hash, Map, PREPARED_KEYS};
use renames::Renamed;

/// Memory that a write takes in addition to its key and value, here and in the index of the log.
const WRITE_OVERHEAD_BYTES: usize = 192;

/// A row of at least this size counts as one part in this many in the [backlog](Young::backlog_bytes).
const PAGE_BYTES_MIN: usize = 1024;
const PAGE_PARTS: usize = 4;

/// Values up to this size need no allocation. They take the room of a reference and its extent.
const INLINE_BYTES: usize = 62;
const _: () = assert!(size_of::<(Key, Item)>() <= 112, "the overhead must cover an entry and its index");

/// Short keys are stored inline, so that a search reads no other memory.
pub type Key = SmallVec<[u8; 31]>;

/// A young value that has an allocation, or shares one.
#[derive(Clone, Debug)]
pub struct Value {
    pub bytes: Bytes,
    /// The place of its last bytes in the log, if the engine may point there.
    pub extent: Option<Extent>,
}

/// The last write of a key.
#[derive(Clone, Debug, Default)]
pub enum Item {
    #[default]
    Removed,
    Inline(u8, [u8; INLINE_BYTES]),
    Allocated(Value),
}

impl Item {
    fn new(value: &[u8], shared: Option<&Bytes>, extent: Option<Extent>) -> Item {
        match u8::try_from(value.len()) {
            Ok(length) if value.len() <= INLINE_BYTES && extent.is_none() => {
                let mut inline = [0; INLINE_BYTES];
                inline[..value.len()].copy_from_slice(value);
                Item::Inline(length, inline)
            }
            _ => {
                let bytes = shared.map_or_else(|| Bytes::copy_from_slice(value), Bytes::clone);
                Item::Allocated(Value { bytes, extent })
            }
        }
    }

    /// Returns the value; `None` if the key was removed.
    pub fn data(&self) -> Option<&[u8]> {
        match self {
            Item::Removed => None,
            Item::Inline(length, inline) => Some(&inline[..usize::from(*length)]),
            Item::Allocated(value) => Some(&value.bytes),
        }
    }

    /// Like [`Self::data`]. The result may keep a whole log entry alive.
    pub fn to_bytes(&self) -> Option<Bytes> {
        match self {
            Item::Allocated(value) => Some(value.bytes.clone()),
            _ => self.data().map(Bytes::copy_from_slice),
        }
    }

    /// See [`Value::extent`].
    pub fn extent(&self) -> Option<Extent> {
        if let Item::Allocated(value) = self { value.extent } else { None }
    }

    /// Returns the memory that the budget counts for this write.
    pub fn counted_bytes(&self, key: &[u8]) -> usize {
        WRITE_OVERHEAD_BYTES + key.len() + self.data().map_or(0, <[u8]>::len)
    }
}

/// The writes of some consecutive calls of `apply`.
#[derive(Clone, Debug, Default)]
pub struct Table {
    items: Arc<Map<Item>>,
    /// Each header with the pointer that its key had when it came.
    headers: OrdMap<Key, (Header, Bytes)>,
    /// By the new key, which `items` has as a removed one.
    renames: OrdMap<Key, Renamed>,
    /// The ids of the items in key order. Only the clone that [`Young::freeze`] returns is ever sorted.
    sorted: OnceLock<Vec<u32>>,
    /// The position after the last write set; `None` if there was none.
    applied: Option<Applied>,
    bytes: usize,
    /// The part of `bytes` that stays in the log.
    logged_bytes: usize,
    /// The part of `bytes` in large rows of collections.
    page_bytes: usize,
    /// Number of entries since the first write set.
    entries: usize,
    removals: usize,
}

impl Table {
    /// Returns the last write of each key, in key order. The first call sorts the keys.
    pub fn items(&self) -> impl Iterator<Item = (&[u8], &Item)> {
        let ids = self.sorted.get_or_init(|| self.items.sorted_ids());
        ids.iter().map(|id| self.items.entry(*id)).map(|(key, item)| (&key[..], item))
    }

    /// Like [`Self::items`].
    pub fn writes(&self) -> impl Iterator<Item = Write<'_>> {
        self.items()
            .map(|(key, item)| item.data().map_or(Write::Delete { key }, |value| Write::Put { key, value }))
    }

    /// Returns the index of the last write set; 0 if there was none.
    pub fn index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }

    /// Returns the size of all writes, including the overwritten ones.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn backlog_bytes(&self) -> usize {
        let written = self.bytes.saturating_sub(self.page_bytes) + self.page_bytes / PAGE_PARTS;
        written.max(self.entries * WRITE_OVERHEAD_BYTES)
    }

    fn apply(&mut self, set: &WriteSet<'_>, logged: &[Logged]) {
        let items = Arc::make_mut(&mut self.items);
        let (mut shared, mut logged) = (set.shared.iter().peekable(), logged.iter().peekable());
        let mut hashes = [Hash::default(); PREPARED_KEYS];
        for (position, write) in set.writes.iter().enumerate() {
            if position % PREPARED_KEYS == 0 {
                hashes = items.prepare(set.writes[position..].iter().take(PREPARED_KEYS).map(key_of));
            }
            let key = key_of(write);
            let item = match *write {
                Write::Put { value, .. } => {
                    let same = shared.next_if(|shared| std::ptr::eq(&shared[..], value));
                    let logged = logged.next_if(|logged| logged.write == position);
                    Item::new(value, same, logged.map(|logged| logged.extent))
                }
                _ if Mutation::ForgetYoungRemoval.is_active() && items.get(key).is_none() => continue,
                _ => {
                    // Even the removal of a missing key may copy nodes that a clone shares.
                    if self.renames.contains_key(key) {
                        self.renames.remove(key);
                    }
                    Item::Removed
                }
            };
            let before = self.bytes;
            self.bytes += item.counted_bytes(key);
            self.logged_bytes += item.extent().map_or(0, |_| item.counted_bytes(key));
            self.removals += usize::from(item.data().is_none());
            let (old, is_new) = items.get_or_insert(key, hashes[position % PREPARED_KEYS]);
            if !is_new {
                self.removals -= usize::from(old.data().is_none());
                // Sessions and the clock change with every write, but add nothing to the log.
                if key.first() == Some(&META_TAG) {
                    self.bytes -= old.counted_bytes(key);
                } else if key.first() == Some(&ROW_TAG) {
                    // A short entry rewrites whole pages, and its head counts for it.
                    self.bytes -= old.counted_bytes(key).min(item.counted_bytes(key));
                } else if let Some(old) = old.data().filter(|old| item.extent().is_none() && is_head(old)) {
                    // The log has grown by about as much as the head has.
                    self.bytes -= old.len().min(item.data().map_or(0, <[u8]>::len));
                }
            }
            if key.first() == Some(&ROW_TAG)
                && item.counted_bytes(key) >= WRITE_OVERHEAD_BYTES + PAGE_BYTES_MIN
            {
                self.page_bytes += self.bytes - before;
            }
            *old = item;
        }
        // The position jumps far ahead when a cluster is recovered.
        let entries = self.applied.map_or(0, |last| set.applied.index.saturating_sub(last.index));
        self.entries += usize_of(entries.min(u32::MAX.into()));
        self.applied = Some(set.applied);
    }

    /// See [`Young::visit`].
    fn visit<E>(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut KeyVisitor<'_>,
        older: impl FnOnce(&mut KeyVisitor<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.items.with_range(start, end, |own| {
            let mut own = own.peekable();
            let mut merge = |older_key: &[u8], older_value: Option<&[u8]>| {
                while let Some((key, item)) = own.next_if(|(key, _)| key[..] <= *older_key) {
                    if item.data().is_some() || self.renames.contains_key(key) {
                        visit(key, item.data())?;
                    }
                    if key[..] == *older_key {
                        return ControlFlow::Continue(());
                    }
                }
                if older_key < end { visit(older_key, older_value) } else { ControlFlow::Break(()) }
            };
            let mut flow = ControlFlow::Continue(());
            older(&mut |key, value| {
                flow = merge(key, value);
                flow
            })?;
            if flow.is_continue() {
                // The keys after the last older one.
                let _ = merge(end, None);
            }
            Ok(())
        })
    }
}

fn is_head(value: &[u8]) -> bool {
    value.first() == Some(&HEAD_KIND)
}

/// Returns the key of a write that removes no range.
pub fn key_of<'a>(write: &Write<'a>) -> &'a [u8] {
    match *write {
        Write::Put { key, .. } | Write::Delete { key } => key,
        Write::DeleteRange { .. } => panic!("a table of young values cannot remove a range"),
    }
}

/// The young values of one engine. A clone takes constant time, does not see later changes, and must get no writes.
#[derive(Clone, Debug, Default)]
pub struct Young {
    active: Table,
    frozen: Table,
}

impl Young {
    /// Adds a write set.
    ///
    /// # Panics
    /// If it removes a range: the engine must do that itself, after it has stored all young values.
    pub fn apply(&mut self, set: &WriteSet<'_>, logged: &[Logged]) {
        self.active.apply(set, logged);
    }

    /// Looks a key up. Returns `None` if the stored state has the answer, but for its [header](Self::header). The
    /// value of a [renamed](Self::renamed) string is not in memory.
    pub fn get(&self, key: &[u8]) -> Option<Lookup> {
        let frozen = || self.frozen.items.get(key).filter(|_| !Mutation::SkipFrozenTable.is_active());
        let item = self.active.items.get(key).or_else(frozen)?;
        if key.first() == Some(&ROW_TAG) {
            redis::prefetch_row(item.data().unwrap_or_default());
        }
        Some(match item.to_bytes() {
            Some(value) => Lookup::Found(value),
            None if self.renamed(key).is_some() => Lookup::NotInMemory,
            None => Lookup::Missing,
        })
    }

    /// True if the key has a young value, or was removed.
    pub fn has(&self, key: &[u8]) -> bool {
        self.active.items.get(key).or_else(|| self.frozen.items.get(key)).is_some()
    }

    /// Says whether a key exists; `None` if the stored state has the answer.
    pub fn exists(&self, key: &[u8]) -> Option<bool> {
        let item = self.active.items.get(key).or_else(|| self.frozen.items.get(key))?;
        Some(item.data().is_some() || self.renamed(key).is_some())
    }

    /// Returns the index of the last write set; `None` if nothing is young.
    pub fn index(&self) -> Option<u64> {
        self.active.applied.or(self.frozen.applied).map(|applied| applied.index)
    }

    /// Calls `visit` with the keys of `[start, end)` in order until it breaks. `stored` does the same for the stored
    /// state alone. May sort many keys, so an executor must not call it.
    pub fn visit<E>(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut KeyVisitor<'_>,
        stored: impl FnOnce(&mut KeyVisitor<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if start >= end {
            return Ok(());
        }
        self.active.visit(start, end, visit, |visit| self.frozen.visit(start, end, visit, stored))
    }

    /// Like [`Self::visit`], but returns a page, as [`super::StorageEngine::scan`] does. `load` returns a stored value that
    /// `stored` has not passed, or that of a [renamed](Self::renamed) string.
    pub fn scan<E>(
        &self,
        keys: Range<&[u8]>,
        limit: usize,
        bytes_max: usize,
        stored: impl FnOnce(&mut KeyVisitor<'_>) -> Result<(), E>,
        load: impl Fn(&[u8]) -> Result<Bytes, E>,
    ) -> Result<ScanPage, E> {
        let (mut page, mut bytes, mut loaded) = (ScanPage::default(), 0, Ok(()));
        let mut add = |key: &[u8], value: Option<&[u8]>| {
            let value = value.map_or_else(|| load(key), |value| Ok(Bytes::copy_from_slice(value)));
            let Ok(value) = value.map_err(|error| loaded = Err(error)) else { return ControlFlow::Break(()) };
            bytes += key.len() + value.len();
            page.more = page.is_full(limit, bytes > bytes_max);
            if page.more {
                return ControlFlow::Break(());
            }
            page.items.push((Bytes::copy_from_slice(key), value));
            ControlFlow::Continue(())
        };
        self.visit(keys.start, keys.end, &mut add, stored)?;
        loaded.map(|()| page)
    }

    /// Returns the next table to store, with its position; `None` if nothing is young. Returns the same table until
    /// [`Self::release`] is called.
    pub fn freeze(&mut self) -> Option<(Table, Applied)> {
        if !self.has_frozen() {
            self.frozen = std::mem::take(&mut self.active);
        }
        let wrong = self.active.applied.filter(|_| Mutation::StoreLatestPosition.is_active());
        Some((self.frozen.clone(), wrong.or(self.frozen.applied)?))
    }

    /// Drops the frozen table, which is stored now.
    pub fn release(&mut self) {
        assert!(self.has_frozen(), "only a frozen table is stored");
        self.frozen = Table::default();
    }

    /// True between [`Self::freeze`] and [`Self::release`].
    pub fn has_frozen(&self) -> bool {
        self.frozen.applied.is_some()
    }

    /// Returns the size of all writes. Overwritten values count too, because the log must keep them, and a restart must
    /// replay them.
    pub fn bytes(&self) -> usize {
        self.active.bytes + self.frozen.bytes
    }

    /// Like [`Self::bytes`], but measures the work of a restart instead of the memory. Each entry counts, even if a batch
    /// of them changes only one head. Pages count less: short entries change them, and every flush would write the inner
    /// pages of a large collection again.
    pub fn backlog_bytes(&self) -> usize {
        self.active.backlog_bytes() + self.frozen.backlog_bytes()
    }

    /// Returns the part of [`Self::bytes`] that stays in the log when it is stored.
    pub fn logged_bytes(&self) -> usize {
        self.active.logged_bytes + self.frozen.logged_bytes
    }

    /// Returns the number of removed keys.
    pub fn removals(&self) -> usize {
        self.active.removals + self.frozen.removals
    }

    /// Returns the number of values.
    pub fn values(&self) -> usize {
        self.active.items.len() + self.frozen.items.len() - self.removals()
    }
}

#[cfg(test)]
mod tests;
