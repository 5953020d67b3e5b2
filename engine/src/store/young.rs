//! Young values: applied writes that an engine has not stored yet. The Raft log has them on disk.
//!
//! ```text
//! apply ─▶ active table ──freeze──▶ frozen table ──one batch, in key order──▶ the engine's own storage
//! ```
//!
//! A table keeps only the last write of each key, so a value that is overwritten early is never stored. A large value
//! is not copied: the table refers to the bytes of its log entry. Reads look from left to right.
//!
//! Invariants:
//! - A table contains whole write sets, and the position of the last one. So the stored state is always the state after
//!   some `apply`.
//! - The frozen table stays until it is stored. Reads give the same result whether it is stored yet or not.
//! - A removed key stays in its table, without a value, and hides older values.

use std::ops::{Bound, ControlFlow, Range};

use bytes::Bytes;
use imbl::OrdMap;
use raft::mutation::{self, Mutation};
use smallvec::SmallVec;

use super::values::{Extent, Logged};
use super::{Applied, KeyVisitor, Lookup, META_TAG, ScanPage, Write, WriteSet};

/// Memory that a write takes in addition to its key and value, here and in the index of the log.
const WRITE_OVERHEAD_BYTES: usize = 192;

/// Short keys are stored in the nodes of the tree, so that a search reads no other memory.
pub(crate) type Key = SmallVec<[u8; 31]>;

/// A young value.
#[derive(Clone, Debug)]
pub(crate) struct Value {
    pub bytes: Bytes,
    /// The place of its last bytes in the log, if the engine may point there.
    pub extent: Option<Extent>,
}

/// The writes of some consecutive calls of `apply`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    items: OrdMap<Key, Option<Value>>,
    /// The position after the last write set; `None` if there was none.
    applied: Option<Applied>,
    bytes: usize,
    /// The part of `bytes` that stays in the log.
    logged_bytes: usize,
    removals: usize,
}

impl Table {
    /// Returns the last write of each key, in key order.
    pub fn writes(&self) -> impl Iterator<Item = Write<'_>> {
        self.items.iter().map(|(key, value)| match value {
            Some(value) => Write::Put { key, value: &value.bytes },
            None => Write::Delete { key },
        })
    }

    /// Returns the size of all writes, including the overwritten ones.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Like [`Self::writes`]; a removed key has no value.
    pub fn values(&self) -> impl Iterator<Item = (&[u8], Option<&Value>)> {
        self.items.iter().map(|(key, value)| (&key[..], value.as_ref()))
    }

    fn set(&mut self, key: &[u8], value: Option<Value>) {
        let bytes = |value: &Option<Value>| {
            WRITE_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, |value| value.bytes.len())
        };
        self.bytes += bytes(&value);
        if value.as_ref().is_some_and(|value| value.extent.is_some()) {
            self.logged_bytes += bytes(&value);
        }
        self.removals += usize::from(value.is_none());
        let Some(old) = self.items.insert(Key::from_slice(key), value) else { return };
        self.removals -= usize::from(old.is_none());
        // Sessions and the clock change with every write, but add nothing to the log.
        if key.first() == Some(&META_TAG) {
            self.bytes -= bytes(&old);
        }
    }

    /// See [`Young::visit`].
    fn visit<E>(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut KeyVisitor<'_>,
        older: impl FnOnce(&mut KeyVisitor<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut own = self.items.range::<_, [u8]>((Bound::Included(start), Bound::Excluded(end))).peekable();
        let mut merge = |older_key: &[u8], older_value: Option<&[u8]>| {
            while let Some((key, value)) = own.next_if(|(key, _)| key[..] <= *older_key) {
                if let Some(value) = value {
                    visit(key, Some(&value.bytes))?;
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
    }
}

/// The young values of one engine. A clone takes constant time, and does not see later changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Young {
    active: Table,
    frozen: Table,
}

impl Young {
    /// Adds a write set.
    ///
    /// # Panics
    /// If it removes a range: the engine must do that itself, after it has stored all young values.
    pub fn apply(&mut self, set: &WriteSet<'_>, logged: &[Logged]) {
        let (mut shared, mut logged) = (set.shared.iter().peekable(), logged.iter().peekable());
        for (position, write) in set.writes.iter().enumerate() {
            match *write {
                Write::Put { key, value } => {
                    let same = shared.next_if(|shared| std::ptr::eq(&shared[..], value));
                    let bytes = same.map_or_else(|| Bytes::copy_from_slice(value), Bytes::clone);
                    let extent =
                        logged.next_if(|logged| logged.write == position).map(|logged| logged.extent);
                    self.active.set(key, Some(Value { bytes, extent }));
                }
                Write::Delete { key } if mutation::active(Mutation::ForgetYoungRemoval) => {
                    self.active.items.remove(key);
                }
                Write::Delete { key } => self.active.set(key, None),
                Write::DeleteRange { .. } => panic!("a table of young values cannot remove a range"),
            }
        }
        self.active.applied = Some(set.applied);
    }

    /// Looks a key up. Returns `None` if the stored state has the answer.
    pub fn get(&self, key: &[u8]) -> Option<Lookup> {
        let frozen = || self.frozen.items.get(key).filter(|_| !mutation::active(Mutation::SkipFrozenTable));
        let value = self.active.items.get(key).or_else(frozen)?;
        Some(value.as_ref().map_or(Lookup::Missing, |value| Lookup::Found(value.bytes.clone())))
    }

    /// Calls `visit` with the keys of `[start, end)` in order until it breaks. `stored` does the same for the stored
    /// state alone.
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
    /// `stored` has not passed.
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
        let wrong = self.active.applied.filter(|_| mutation::active(Mutation::StoreLatestPosition));
        Some((self.frozen.clone(), wrong.or(self.frozen.applied)?))
    }

    /// Drops the frozen table, which is stored now.
    pub fn release(&mut self) {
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
