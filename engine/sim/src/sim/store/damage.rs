//! Damage of a simulated engine. A damaged value is one whose extent cannot be read; its file stays as it is for the
//! checkers. Damaged tables only keep the engine from making snapshots.

use std::path::PathBuf;

use bytes::Bytes;

use super::{Content, Item, SimEngine};
use crate::sim::rng::Rng;
use crate::store::values::Extent;
use crate::store::values::repair::Rebuild;
use crate::store::{StorageEngine, StoreError};

impl Content {
    pub(super) fn is_rotten(&self, extent: Extent) -> bool {
        self.rotten.contains(&(extent.file, extent.offset))
    }

    /// Fails if the value of an item is damaged, and notes that.
    pub(super) fn verify(&self, key: &[u8], item: &Item) -> Result<(), StoreError> {
        if !item.pointer(key).is_some_and(|pointer| self.is_rotten(pointer.extent)) {
            return Ok(());
        }
        self.findings.note(key, item.stored(), true);
        Err(StoreError::Corrupt { path: PathBuf::new(), detail: "simulated".to_owned() })
    }
}

impl SimEngine {
    /// Returns one of the keys whose values are in files, with its value.
    pub fn pick_value(&self, rng: &mut Rng) -> Option<(Bytes, Bytes)> {
        let content = &self.state().content;
        let all =
            Vec::from_iter(content.stored.items.iter().filter(|(key, _)| content.in_file(key).is_some()));
        (!all.is_empty()).then(|| rng.pick(&all)).map(|(key, item)| ((*key).clone(), item.value.clone()))
    }

    /// True if the key has this value, readably and durably.
    pub fn keeps(&self, key: &[u8], value: &[u8]) -> bool {
        let state = self.state();
        [&state.durable, &state.content.stored].iter().all(|stored| {
            let is_readable =
                |item: &Item| !item.pointer(key).is_some_and(|it| state.content.is_rotten(it.extent));
            stored.items.get(key).is_some_and(|item| item.value == value && is_readable(item))
        })
    }

    pub fn damage_value(&self, key: &[u8]) {
        let content = &mut self.state().content;
        let extent = content.stored.items[key].pointer(key).expect("its value is in a file").extent;
        content.rotten.insert((extent.file, extent.offset));
    }

    pub fn damage_tables(&self) {
        self.state().needs_copy = true;
    }

    /// Undoes the damage of the values whose ranges begin after this entry.
    pub fn undo_damage_after(&self, index: u64) {
        for held in self.wanted_values().unwrap_or_default().values.iter().filter(|held| held.first > index) {
            let content = &mut self.state().content;
            let item = &content.stored.items[&held.key];
            let extent = item.pointer(&held.key).expect("its value is in a file").extent;
            self.findings.remove(&held.key, item.stored(), false);
            content.rotten.remove(&(extent.file, extent.offset));
        }
    }

    /// Undoes all damage.
    pub fn undo_damage(&self) {
        let mut state = self.state();
        state.needs_copy = false;
        state.content.rotten.clear();
        self.findings.clear();
    }

    /// Takes a step of a rebuild. There are no tables, so it needs no records of other replicas.
    pub(super) fn rebuild_tables(&self, is_parked: bool) -> Rebuild {
        if !is_parked {
            return Rebuild::IsReady;
        }
        self.state().needs_copy = false;
        Rebuild::HasEnded
    }

    /// Notes all damaged values, like a pass of the scrubber. Returns false if anything is damaged.
    pub fn verify_all(&self) -> bool {
        let state = self.state();
        let content = &state.content;
        let live = content
            .stored
            .items
            .iter()
            .filter(|(key, _)| !content.rotten.is_empty() && content.in_file(key).is_some());
        let stored = live.filter(|(key, item)| content.verify(key, item).is_err()).count();
        let renamed = content.renames().filter(|(key, item)| content.verify(key, item).is_err()).count();
        stored + renamed == 0 && !state.needs_copy
    }

    /// Like [`Self::verify_all`], but notes nothing.
    pub fn is_intact(&self) -> bool {
        let state = self.state();
        let content = &state.content;
        let renamed = content.young.renames().map(|(key, renamed)| renamed.pointer(key).extent);
        let mut extents = content.stored.extents().chain(renamed);
        !state.needs_copy && (content.rotten.is_empty() || !extents.any(|it| content.is_rotten(it)))
    }
}
