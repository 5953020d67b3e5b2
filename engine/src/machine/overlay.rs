//! The writes of the current batch, and lookups in them by later commands of the same batch.
//!
//! The index over the writes is built at the first lookup, so a batch of blind writes never pays for it.
//!
//! Invariant: once built, `index` maps every key of `writes` to its last write, and `undo` holds the index
//! changes of the current command.

use std::collections::HashMap;

use bytes::Bytes;

use crate::store::{Lookup, ReadTier, StorageEngine, StoreError, Write};

#[derive(Debug)]
pub(super) struct Overlay<'a> {
    writes: Vec<Write<'a>>,
    /// Position of the current command's first write.
    command_start: usize,
    index: Option<HashMap<&'a [u8], usize>>,
    /// For each write of the current command: its key, and the position of the earlier write that it replaces
    /// in `index`.
    undo: Vec<(&'a [u8], Option<usize>)>,
}

impl<'a> Overlay<'a> {
    pub(super) fn with_capacity(writes: usize) -> Self {
        Self { writes: Vec::with_capacity(writes), command_start: 0, index: None, undo: Vec::new() }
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

    /// Returns the last write of `key` in this batch.
    pub(super) fn find(&mut self, key: &[u8]) -> Option<Write<'a>> {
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
        index.get(key).map(|at| self.writes[*at])
    }

    /// Returns the stored value of `key` as of this point in the batch. A value of the batch is copied, so that the caller
    /// may keep it for longer than the batch exists.
    pub(super) fn get(
        &mut self,
        engine: &dyn StorageEngine,
        key: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        Ok(match self.find(key) {
            Some(Write::Put { value, .. }) => Some(Bytes::copy_from_slice(value)),
            Some(Write::Delete { .. } | Write::DeleteRange { .. }) => None,
            None => match engine.get(key, ReadTier::All)? {
                Lookup::Found(value) => Some(value),
                Lookup::Missing => None,
                Lookup::NotInMemory => unreachable!("a read of every tier answers"),
            },
        })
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
