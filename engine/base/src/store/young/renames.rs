//! Young renames: a string in a value file gets another key and a new header, and its data stay where they are.
//!
//! The table removes the new key, which hides its stored value, and keeps a pointer for it. The collector does not see that
//! pointer, and may empty its file. So the pointer has a pin, and the flush takes the file back into use when it stores the
//! pointer. A replay renames the string again, wherever its data are by then.
//!
//! A string that is renamed during each pass would keep its file for ever. So once a pass has begun to empty a file, further
//! renames copy their data. That only bounds the space: a rename that has missed the beginning is safe too.
//!
//! Invariants:
//! - The replica keeps its name of the file as long as any table, or clone of one, has the pointer.
//! - The pointer never changes, and has the checksum of the data. Damaged data are repaired after it is stored.
//! - A table's rename of a key is its last write of that key, unless the key has a value there.

use bytes::Bytes;

use super::headers::{NewHeader, pointer_with_header};
use super::{Key, Table, WRITE_OVERHEAD_BYTES, Young};
use crate::store::values::ValueStore;
use crate::store::values::ledger::Lease;
use crate::store::values::pointer::Pointer;
use crate::store::{StoreError, Write, WriteSet};

/// The pointer that a key gets with a new header.
#[derive(Clone, Debug)]
pub struct Renamed {
    /// Its stored form.
    pub stored: Bytes,
    /// The greatest key that has had the data since a stored pointer was looked up. The scrubber may expect them there.
    pub origin_max: Key,
    _pin: Lease,
}

impl Renamed {
    /// Looks up the data for a new header, before its write set is applied.
    pub fn of(store: &impl ValueStore, new: &NewHeader) -> Result<Renamed, StoreError> {
        // One of these keeps the file until it is pinned.
        let (_lease, young) = (store.leases().take(), store.renamed(&new.origin));
        let old = match &young {
            Some(young) => Some(young.stored.clone()),
            None => store.stored_value(&new.origin)?,
        };
        let stored = old.and_then(|old| pointer_with_header(&new.origin, &old, &new.header));
        let stored = stored.expect("a key that takes a header has a pointer");
        let file = Pointer::parse(&new.key, &stored).expect("the new key is a user's").extent.file;
        let origin_max =
            young.as_ref().map_or(&new.origin, |young| std::cmp::max(&young.origin_max, &new.origin)).clone();
        Ok(Renamed { stored: stored.into(), origin_max, _pin: store.leases().pin_file(file) })
    }

    /// Returns the decoded form.
    pub fn pointer(&self, key: &[u8]) -> Pointer<'_> {
        Pointer::parse(key, &self.stored).expect("it was parsed when it was made")
    }
}

impl Table {
    /// Returns the renames that no write of this table hides, by their new keys.
    pub fn renames(&self) -> impl Iterator<Item = (&[u8], &Renamed)> {
        self.renames.keys().filter_map(|key| Some((&key[..], self.renamed(key)?)))
    }

    fn renamed(&self, key: &[u8]) -> Option<&Renamed> {
        self.renames.get(key).filter(|_| self.items.get(key).is_some_and(|item| item.data().is_none()))
    }

    /// Adds a rename to the last write set.
    pub(super) fn add_rename(&mut self, key: &Key, renamed: Renamed) {
        let applied = self.applied.expect("a rename belongs to a write set");
        self.apply(&WriteSet { applied, writes: &[Write::Delete { key }], shared: &[] }, &[]);
        self.bytes += WRITE_OVERHEAD_BYTES + key.len() + renamed.origin_max.len() + renamed.stored.len();
        self.renames.insert(key.clone(), renamed);
    }
}

impl Young {
    /// True if there is any rename, hidden or not.
    pub fn has_renames(&self) -> bool {
        !self.active.renames.is_empty() || !self.frozen.renames.is_empty()
    }

    /// Returns the pointer of a key whose last write is a young rename.
    pub fn renamed(&self, key: &[u8]) -> Option<&Renamed> {
        if !self.has_renames() {
            return None;
        }
        let last = if self.active.items.get(key).is_some() { &self.active } else { &self.frozen };
        last.renamed(key)
    }

    /// Returns all keys for which [`Self::renamed`] has a pointer.
    pub fn renames(&self) -> impl Iterator<Item = (&[u8], &Renamed)> {
        let frozen = self.frozen.renames().filter(|(key, _)| self.active.items.get(key).is_none());
        self.active.renames().chain(frozen)
    }
}
