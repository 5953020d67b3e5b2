//! Damage of a simulated engine. A damaged value is one whose extent cannot be read; its file stays as it is for the
//! checkers. Damaged tables fail the lookups of a range of keys. The engine knows of either only when it has read there.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use imbl::OrdSet;

use super::{Content, Item, SimEngine, State};
use crate::sim::rng::Rng;
use crate::store::values::cache::KeyCache;
use crate::store::values::repair::Rebuild;
use crate::store::values::{Extent, FileId, lost};
use crate::store::{HEADER_BYTES, META_TAG, StorageEngine, StoreError};

/// The damage of an engine's files. Copies that link these files have it too.
#[derive(Clone, Debug, Default)]
pub(super) struct Rot {
    /// The places of the damaged values.
    values: OrdSet<(FileId, u32)>,
    /// The keys of a damaged block of the tables, and true once a read has met it.
    block: Option<(Range<Bytes>, Arc<AtomicBool>)>,
}

impl Rot {
    /// Returns the damage of a copy, which has found none yet.
    pub(crate) fn of_copy(&self) -> Rot {
        Rot { block: self.block.as_ref().map(|(keys, _)| (keys.clone(), Arc::default())), ..self.clone() }
    }

    /// True if a read has met the damaged block.
    pub fn needs_copy(&self) -> bool {
        self.block.as_ref().is_some_and(|(_, is_found)| is_found.load(Ordering::Relaxed))
    }

    /// Fails if the damaged block is `needed`, and notes that.
    fn read_block(&self, needed: impl FnOnce(&Range<Bytes>) -> bool) -> Result<(), StoreError> {
        let Some((_, is_found)) = self.block.as_ref().filter(|(keys, _)| needed(keys)) else { return Ok(()) };
        is_found.store(true, Ordering::Relaxed);
        Err(corrupt(None))
    }
}

fn corrupt(key: Option<&[u8]>) -> StoreError {
    let key = key.map(|key| Box::new(Bytes::copy_from_slice(key)));
    StoreError::Corrupt { path: PathBuf::new(), detail: "simulated".to_owned(), key }
}

impl Content {
    pub(super) fn is_rotten(&self, extent: Extent) -> bool {
        extent.file == FileId::NONE || self.rot.values.contains(&(extent.file, extent.offset))
    }

    /// Fails if the lookup of a key needs the damaged block.
    pub(super) fn verify_lookup(&self, key: &[u8]) -> Result<(), StoreError> {
        self.rot.read_block(|keys| {
            (&keys.start[..]..&keys.end[..]).contains(&key) && self.young.get(key).is_none()
        })
    }

    /// Fails if the value of an item is damaged, and notes that.
    pub(super) fn verify(&self, key: &[u8], item: &Item) -> Result<(), StoreError> {
        if !item.pointer(key).is_some_and(|pointer| self.is_rotten(pointer.extent)) {
            return Ok(());
        }
        self.findings.note(key, item.stored(), true);
        Err(corrupt(Some(key)))
    }
}

impl State {
    /// Replaces the stored value of a key, which no young write hides.
    pub(super) fn replace(&mut self, key: &[u8], item: Item) {
        self.change_hash(key, Some(&item.value));
        self.content.stored.set(key, Some(item));
        self.cache.remove(0, key);
    }
}

impl SimEngine {
    /// Does to an engine without value files what the replicas do when they have lost a value.
    pub(crate) fn replace_with_marker(&self, key: &[u8], position: u64) {
        self.flush().expect("a simulated engine always can");
        let state = &mut *self.state();
        let value = lost::marker(&state.content.stored.items[key].value, position);
        state.replace(key, Item { value, pointer: None });
    }

    /// Returns one of the keys whose values are in files, with its value.
    pub(crate) fn pick_value(&self, rng: &mut Rng) -> Option<(Bytes, Bytes)> {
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

    /// True if some key readably has this value, with any header.
    pub(crate) fn has_data_of(&self, value: &[u8]) -> bool {
        let content = &self.state().content;
        content.stored.items.iter().any(|(key, item)| {
            item.value.get(HEADER_BYTES..) == value.get(HEADER_BYTES..)
                && !item.pointer(key).is_some_and(|it| content.is_rotten(it.extent))
        })
    }

    /// Damages a value. Returns false if it is in no file, or was damaged before.
    pub(crate) fn damage_value(&self, key: &[u8]) -> bool {
        let content = &mut self.state().content;
        let extent = content.stored.items.get(key).and_then(|item| item.pointer(key)).map(|it| it.extent);
        extent.is_some_and(|extent| content.rot.values.insert((extent.file, extent.offset)).is_none())
    }

    /// Returns the keys whose values are damaged, with these values.
    pub fn damaged_values(&self) -> Vec<(Bytes, Bytes)> {
        let content = &self.state().content;
        let keys = content.stored.items.keys().filter(|_| !content.rot.values.is_empty());
        let is_rotten =
            |key: &Bytes, item: &&Item| item.pointer(key).is_some_and(|it| content.is_rotten(it.extent));
        keys.filter_map(|key| {
            Some((key.clone(), content.in_file(key).filter(|it| is_rotten(key, it))?.value.clone()))
        })
        .collect()
    }

    /// Damages a block with a few keys, unless one is damaged already.
    pub(crate) fn damage_tables(&self, rng: &mut Rng) {
        let content = &mut self.state().content;
        let keys = Vec::from_iter(content.stored.items.keys().filter(|key| key[0] != META_TAG));
        if !keys.is_empty() && content.rot.block.is_none() {
            let first = rng.index(keys.len());
            let last = keys[(first + rng.index(4)).min(keys.len() - 1)];
            content.rot.block =
                Some((keys[first].clone()..[&last[..], &[0]].concat().into(), Arc::default()));
        }
    }

    /// Fails if the tables are damaged, as the opening of a copy may.
    pub fn verify_tables(&self) -> Result<(), StoreError> {
        self.state().content.rot.read_block(|_| true)
    }

    pub(crate) fn has_intact_tables(&self) -> bool {
        self.state().content.rot.block.is_none()
    }

    /// Takes a step of a rebuild. There are no tables, so it needs no records of other replicas.
    pub(super) fn rebuild_tables(&self, is_parked: bool) -> Rebuild {
        if !is_parked {
            return Rebuild::IsReady;
        }
        self.state().content.rot.block = None;
        Rebuild::HasEnded
    }

    /// Notes all damaged values, like a pass of the scrubber. Returns false if anything is damaged.
    pub(crate) fn verify_all(&self) -> bool {
        let content = &self.state().content;
        let live = content
            .stored
            .items
            .iter()
            .filter(|(key, _)| !content.rot.values.is_empty() && content.in_file(key).is_some());
        let stored = live.filter(|(key, item)| content.verify(key, item).is_err()).count();
        let renamed = content.renames().filter(|(key, item)| content.verify(key, item).is_err()).count();
        content.rot.read_block(|_| true).is_ok() && stored + renamed == 0
    }

    /// Carries out the pass that was requested, if any.
    pub(crate) fn end_scrub(&self) {
        let is_requested = std::mem::take(&mut self.state().is_scrubbing);
        if is_requested {
            self.verify_all();
        }
    }

    /// Like [`Self::verify_all`], but notes nothing.
    pub fn is_intact(&self) -> bool {
        let content = &self.state().content;
        let renamed = content.young.renames().map(|(key, renamed)| renamed.pointer(key).extent);
        let mut extents = content.stored.extents().chain(renamed);
        content.rot.block.is_none()
            && (content.rot.values.is_empty() || !extents.any(|it| content.is_rotten(it)))
    }
}
