//! The [young renames](crate::store::young::renames) of a simulated engine.

use super::{Content, Item, SimEngine};
use crate::store::young::Table;
use crate::store::young::renames::Renamed;
use crate::store::{Applied, StoreError};

impl Content {
    fn item_of(&self, renamed: &Renamed) -> Item {
        Item { value: self.renamed[&renamed.stored].clone(), pointer: Some(renamed.stored.clone()) }
    }

    /// Returns the item of a key whose last write is a young rename.
    pub(super) fn renamed(&self, key: &[u8]) -> Option<Item> {
        self.young.renamed(key).map(|renamed| self.item_of(renamed))
    }

    /// Returns all keys for which [`Self::renamed`] has an item.
    pub(super) fn renames(&self) -> impl Iterator<Item = (&[u8], Item)> {
        self.young.renames().map(|(key, renamed)| (key, self.item_of(renamed)))
    }

    /// Returns the item of a key whose value is in a file, be it young or stored.
    pub(super) fn behind_pointer(&self, key: &[u8]) -> Option<Item> {
        self.renamed(key).or_else(|| self.in_file(key).cloned())
    }

    /// Stores the renames of the frozen table, whose other writes are stored, and releases it.
    pub(super) fn release(&mut self, table: &Table, applied: Applied) {
        for (key, renamed) in table.renames() {
            let item = self.item_of(renamed);
            self.stored.set(key, Some(item));
        }
        self.stored.applied = applied;
        self.young.release();
        if !self.young.has_renames() {
            self.renamed.clear();
        }
    }
}

impl SimEngine {
    /// Stores the young renames if values are damaged, because only a stored pointer can be repaired.
    pub(super) fn store_renames(&self) -> Result<(), StoreError> {
        let has_renames = self.state().content.young.has_renames();
        if has_renames && self.findings.count() > 0 {
            while self.store()? {}
        }
        Ok(())
    }
}
