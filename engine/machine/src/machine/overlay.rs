//! The writes of the current batch, and lookups in them by later commands of the same batch.
//!
//! The index over the writes is built at the first lookup, so a batch of blind writes never pays for it.
//!
//! Heads and rows of collections are *held* apart from the other writes, and only in their last state. So a page that
//! every entry of a batch changes reaches the engine once.
//!
//! Invariant: once built, `index` maps every key of `writes` to its last write, and `undo` holds the index
//! changes of the current command.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use bytes::Bytes;
use foldhash::fast::RandomState;

use super::garbage::stored;
use super::keys::visit_over;
use super::look_ahead::Fetched;
use super::read::LazyValue;
use crate::host::command_memory::Lease;
use crate::store::young::Key;
use crate::store::young::headers::NewHeader;
use crate::store::{KeyVisitor, Lookup, ROW_TAG, ReadTier, StorageEngine, StoreError, Write};

#[derive(Default)]
pub(super) struct Overlay<'a> {
    writes: Vec<Write<'a>>,
    /// Position of the current command's first write.
    command_start: usize,
    index: Option<HashMap<&'a [u8], usize>>,
    /// For each write of the current command: its key, and the position of the earlier write that it replaces
    /// in `index`.
    undo: Vec<(&'a [u8], Option<usize>)>,
    held: HashMap<Key, Held, RandomState>,
    /// The keys of `held`. Most lookups find nothing, and a search here would compare many similar keys.
    held_order: BTreeSet<Key>,
    held_bytes: usize,
    /// The stored keys below these writes.
    pub(super) fetched: Fetched<'a>,
    /// Number of rows that lookups did not find in memory.
    pub(super) missed_pages: usize,
    /// The new headers of stored strings. Lookups do not see them, so the batch ends with the entry that adds any.
    pub(super) headers: Vec<NewHeader>,
    /// The memory of the last program, until its changes are written. The batch ends with it, because a thread that holds
    /// a lease must not wait for another.
    pub(super) lease: Option<Lease>,
}

#[derive(Debug)]
struct Held {
    record: Record,
    /// The number of writes before it. A later write of the same key replaces it.
    after: usize,
}

#[derive(Debug)]
enum Record {
    /// `None` for a deleted row.
    Row(Option<Bytes>),
    /// A head is encoded only when its bytes are needed, because the next entry often replaces it.
    Head(LazyValue, OnceCell<Bytes>),
}

impl Record {
    fn stored(&self) -> Option<&Bytes> {
        match self {
            Record::Row(row) => row.as_ref(),
            Record::Head(head, stored) => Some(stored.get_or_init(|| head.record())),
        }
    }

    fn into_stored(self) -> Option<Bytes> {
        match self {
            Record::Row(row) => row,
            Record::Head(head, stored) => Some(stored.into_inner().unwrap_or_else(|| head.record())),
        }
    }

    /// Returns the most memory that the data can take.
    fn bytes(&self) -> usize {
        match self {
            Record::Row(row) => row.as_ref().map_or(0, Bytes::len),
            Record::Head(head, _) => 2 * head.body.original_bytes(),
        }
    }
}

impl<'a> Overlay<'a> {
    pub(super) fn with_capacity(writes: usize) -> Self {
        Self { writes: Vec::with_capacity(writes), ..Self::default() }
    }

    /// Starts a command. [`Self::undo_command`] removes the writes pushed from here on.
    pub(super) fn begin_command(&mut self) {
        self.command_start = self.writes.len();
        self.undo.clear();
    }

    /// Removes the writes of the current command.
    pub(super) fn undo_command(&mut self) {
        self.writes.truncate(self.command_start);
        if let Some(index) = &mut self.index {
            for (key, hidden) in self.undo.drain(..).rev() {
                match hidden {
                    Some(at) => index.insert(key, at),
                    None => index.remove(key),
                };
            }
        }
    }

    pub(super) fn push(&mut self, write: Write<'a>) {
        let at = self.writes.len();
        self.writes.push(write);
        if let Some(index) = &mut self.index {
            let key = key_of(write);
            self.undo.push((key, index.insert(key, at)));
        }
    }

    /// Writes or deletes a row. [`Self::undo_command`] does not undo it.
    pub(super) fn hold(&mut self, key: Key, row: Option<Bytes>) {
        self.hold_record(key, Record::Row(row));
    }

    /// Like [`Self::hold`], for the head of a collection.
    pub(super) fn hold_head(&mut self, key: Key, head: LazyValue) {
        self.hold_record(key, Record::Head(head, OnceCell::new()));
    }

    fn hold_record(&mut self, key: Key, record: Record) {
        let bytes = |held: &Held| size_of::<(Key, Key, Held)>() + held.record.bytes();
        let held = Held { record, after: self.writes.len() };
        self.held_bytes += bytes(&held);
        if let Some(old) = self.held.get_mut(&key[..]) {
            self.held_bytes -= bytes(&std::mem::replace(old, held));
        } else {
            self.held_order.insert(Key::from_slice(&key));
            self.held.insert(key, held);
        }
    }

    /// Returns the memory of the held records.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the held record of `key`, if that is the key's last write.
    pub(super) fn find_held(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        self.read_held(key, |record| record.stored().cloned())
    }

    /// Like [`Self::find_held`], for a head, which it does not encode.
    pub(super) fn find_head(&mut self, key: &[u8]) -> Option<LazyValue> {
        self.read_held(
            key,
            |record| if let Record::Head(head, _) = record { Some(head.clone()) } else { None },
        )?
    }

    fn read_held<T>(&mut self, key: &[u8], read: impl FnOnce(&Record) -> T) -> Option<T> {
        let Held { record, after } = self.held.get(key)?;
        let (record, after) = (read(record), *after);
        (after == self.writes.len() || self.position(key).is_none_or(|at| at < after)).then_some(record)
    }

    /// Removes the held records, and returns those that are the last write of their key.
    pub(super) fn take_held(&mut self) -> Vec<(Key, Option<Bytes>)> {
        if self.held.is_empty() {
            return Vec::new();
        }
        let (mut held, order) = (std::mem::take(&mut self.held), std::mem::take(&mut self.held_order));
        let held = order.iter().filter_map(|key| held.remove_entry(key));
        let last = held.filter(|(key, held)| self.position(key).is_none_or(|at| at < held.after));
        last.map(|(key, held)| (key, held.record.into_stored())).collect()
    }

    /// Returns the last write of `key` in this batch that is not held.
    pub(super) fn find(&mut self, key: &[u8]) -> Option<Write<'a>> {
        self.position(key).map(|at| self.writes[at])
    }

    /// True if the batch has written `key`.
    pub(super) fn has(&mut self, key: &[u8]) -> bool {
        self.held.contains_key(key) || self.position(key).is_some()
    }

    fn position(&mut self, key: &[u8]) -> Option<usize> {
        if self.writes.is_empty() {
            return None;
        }
        let (writes, undo, start) = (&self.writes, &mut self.undo, self.command_start);
        let index = self.index.get_or_insert_with(|| {
            let mut index = HashMap::with_capacity(writes.capacity());
            for (at, write) in writes.iter().enumerate() {
                let key = key_of(*write);
                let hidden = index.insert(key, at);
                if at >= start {
                    undo.push((key, hidden));
                }
            }
            index
        });
        index.get(key).copied()
    }

    /// Returns the stored value of `key` as of this point in the batch. A value of the batch is copied, so that the caller
    /// may keep it for longer than the batch exists.
    pub(super) fn get(
        &mut self,
        engine: &dyn StorageEngine,
        key: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(held) = self.find_held(key) {
            return Ok(held);
        }
        Ok(match self.find(key) {
            Some(Write::Put { value, .. }) => Some(Bytes::copy_from_slice(value)),
            Some(Write::Delete { .. } | Write::DeleteRange { .. }) => None,
            None if key.first() != Some(&ROW_TAG) => self.fetched.get(engine, key)?,
            None => match engine.get(key, ReadTier::Memory)? {
                Lookup::Found(row) => Some(row),
                Lookup::Missing => None,
                Lookup::NotInMemory => {
                    self.missed_pages += 1;
                    stored(engine, key)?
                }
            },
        })
    }

    /// Like [`StorageEngine::visit_keys`], as of this point in the batch.
    pub(super) fn visit(
        &self,
        engine: &dyn StorageEngine,
        start: &[u8],
        end: &[u8],
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        let older = |visit: &mut KeyVisitor<'_>| engine.visit_keys(start, end, visit);
        let held = self.held_order.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        let held = held.map(|key| (&key[..], self.held[key].record.stored().map(|stored| &stored[..])));
        // Rows are always held.
        if start.first() == Some(&ROW_TAG) {
            return visit_over(held, visit, older);
        }
        let mut newer: BTreeMap<&[u8], Option<&[u8]>> = held.collect();
        for (at, write) in self.writes.iter().enumerate() {
            let key = key_of(*write);
            if (start..end).contains(&key) && self.held.get(key).is_none_or(|held| held.after <= at) {
                newer.insert(key, if let Write::Put { value, .. } = *write { Some(value) } else { None });
            }
        }
        visit_over(newer.into_iter(), visit, older)
    }

    /// Removes a range of keys. Nothing may be looked up afterwards.
    pub(super) fn push_range(&mut self, start: &'a [u8], end: &'a [u8]) {
        self.index = None;
        self.writes.push(Write::DeleteRange { start, end });
    }

    /// Makes room for this many more writes.
    pub(super) fn reserve(&mut self, writes: usize) {
        self.writes.reserve(writes);
    }

    pub(super) fn writes(&self) -> &[Write<'a>] {
        &self.writes
    }

    pub(super) fn into_writes(self) -> Vec<Write<'a>> {
        self.writes
    }
}

fn key_of<'a>(write: Write<'a>) -> &'a [u8] {
    match write {
        Write::Put { key, .. } | Write::Delete { key } => key,
        Write::DeleteRange { .. } => unreachable!("nothing is looked up after a range"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Body;
    use crate::machine::redis::Kind;
    use crate::store::MemEngine;

    fn put(key: &'static [u8], value: &'static [u8]) -> Write<'static> {
        Write::Put { key, value }
    }

    #[test]
    fn the_last_write_of_a_key_is_seen_and_blind_writes_build_no_index() {
        let mut overlay = Overlay::with_capacity(4);
        overlay.begin_command();
        overlay.push(put(b"a", b"1"));
        overlay.push(put(b"a", b"2"));
        assert!(overlay.index.is_none());
        assert_eq!(overlay.find(b"a"), Some(put(b"a", b"2")));
        overlay.push(Write::Delete { key: b"a" });
        assert_eq!(overlay.find(b"a"), Some(Write::Delete { key: b"a" }));
        assert_eq!(overlay.find(b"b"), None);
    }

    #[test]
    fn a_held_head_equals_its_record_until_a_later_write_hides_it() {
        let (mut overlay, engine) = (Overlay::default(), MemEngine::new());
        for (key, version) in [(b"a", 1), (b"a", 2), (b"b", 3)] {
            let head = LazyValue {
                body: Body::Plain("head".into()),
                flags: Kind::Hash.flags(),
                expiry_ms: 7,
                version,
            };
            overlay.hold_head(Key::from_slice(key), head.clone());
            assert_eq!(overlay.find_head(key).map(|found| found.version), Some(version));
            assert_eq!(overlay.get(&engine, key).unwrap(), Some(head.record()));
        }
        overlay.push(put(b"b", b"string"));
        assert!(overlay.find_head(b"b").is_none());
        let record = overlay.find_head(b"a").unwrap().record();
        assert_eq!(overlay.take_held(), [(Key::from_slice(b"a"), Some(record))]);
    }

    #[test]
    fn undo_restores_hidden_writes_whenever_the_index_was_built() {
        for built_early in [true, false] {
            let mut overlay = Overlay::with_capacity(4);
            overlay.begin_command();
            overlay.push(put(b"a", b"1"));
            if built_early {
                assert_eq!(overlay.find(b"b"), None);
            }
            overlay.begin_command();
            overlay.push(put(b"a", b"2"));
            overlay.push(put(b"a", b"3"));
            overlay.push(put(b"b", b"4"));
            assert_eq!(overlay.find(b"a"), Some(put(b"a", b"3")));
            overlay.undo_command();
            assert_eq!(overlay.find(b"a"), Some(put(b"a", b"1")));
            assert_eq!(overlay.find(b"b"), None);
            assert_eq!(overlay.into_writes(), [put(b"a", b"1")]);
        }
    }
}
