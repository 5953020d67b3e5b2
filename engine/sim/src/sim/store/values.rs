//! The value files of a simulated engine: what the shipped code of flushes and passes calls, and reads in flight.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::{Item, SimEngine};
use crate::host::ring::OpenFile;
use crate::sim::files::{Draft, Folder, Segments, lock};
use crate::sim::oracle::value_files::{self, EXISTS};
use crate::sim::rng::Rng;
use crate::store::values::cache::follow_moves;
use crate::store::values::catalog::Scratch;
use crate::store::values::findings::Findings;
use crate::store::values::ledger::{Lease, Leases, Ledger};
use crate::store::values::pointer::Pointer;
use crate::store::values::{Arrival, Extent, FileId, ValueRead, ValueStore, lost};
use crate::store::young::headers::Header;
use crate::store::young::renames::Renamed;
use crate::store::{KeyVisitor, Lookup, StoreError};

/// A read in flight.
pub struct Read {
    head: Bytes,
    extent: Extent,
    _lease: Lease,
}

impl Read {
    pub fn new(key: &[u8], item: &Item, lease: Lease) -> Read {
        let Pointer { head, extent } = item.pointer(key).expect("its value is in a file");
        Read { head: Bytes::copy_from_slice(head), extent, _lease: lease }
    }
}

impl ValueRead for Read {
    fn extent(&self) -> Extent {
        self.extent
    }

    fn file(&self) -> Option<&OpenFile> {
        None
    }

    fn finish(&self, data: &[u8]) -> Option<Bytes> {
        self.extent.is_intact(data).then(|| Pointer { head: &self.head, extent: self.extent }.value(data))
    }
}

/// A block of a catalog is damaged this many times less often than a replica.
const CATALOG_ROT_PART: u64 = 20;

/// The file of a catalog.
#[derive(Debug)]
struct Temporary {
    blocks: Mutex<BTreeMap<u64, Vec<u8>>>,
    /// The chances that a write fails, and that a read finds a flipped bit.
    fails: u64,
    rots: u64,
    rng: Mutex<Rng>,
}

impl Scratch for Temporary {
    fn write(&self, offset: u64, data: &[u8]) -> bool {
        !lock(&self.rng).chance(self.fails) && lock(&self.blocks).insert(offset, data.to_vec()).is_none()
    }

    fn read(&self, offset: u64, data: &mut [u8]) -> bool {
        data.copy_from_slice(&lock(&self.blocks)[&offset]);
        let mut rng = lock(&self.rng);
        let position = rng.index(data.len());
        data[position] ^= u8::from(rng.chance(self.rots));
        true
    }
}

impl SimEngine {
    /// Opens the replica until the next crash: it links the segments of this log, and takes part in collection.
    pub fn open(&self, log: Arc<Mutex<Segments>>) {
        self.state().log = Some(log);
    }

    /// True between [`Self::open`] and the next crash.
    pub fn is_open(&self) -> bool {
        self.state().log.is_some()
    }

    /// Returns the present directory.
    pub fn folder(&self) -> Arc<Folder> {
        self.state().content.folder.clone()
    }

    /// Returns the files in the directory, each with its size and its link count.
    pub fn files(&self) -> Vec<(FileId, u64, u64)> {
        let folder = self.folder();
        let files = folder.look(|names| names.iter().map(|(id, it)| (*id, it.bytes(), it.links())).collect());
        files.unwrap_or_default()
    }

    /// Returns the extents of all stored pointers.
    pub fn extents(&self) -> Vec<Extent> {
        self.state().content.stored.extents().collect()
    }

    /// Checks that all stored pointers lead to their values.
    pub fn check(&self) {
        let content = &self.state().content;
        content.folder.look(|names| content.stored.check(names, "the last check"));
    }

    /// Returns the places in the log of the values that were applied since the last call.
    pub(crate) fn take_logged(&self) -> Vec<Extent> {
        std::mem::take(&mut self.state().logged)
    }

    /// Returns the bytes of the values that got a pointer since the last call.
    pub(crate) fn take_separated_bytes(&self) -> u64 {
        std::mem::take(&mut self.state().separated_bytes)
    }

    /// Runs `work`, in which each operation that needs disk space fails with this chance.
    pub fn failing<T>(&self, chance: u64, work: impl FnOnce() -> T) -> T {
        self.state().fails = chance;
        let result = work();
        self.state().fails = 0;
        result
    }

    fn need_space(&self) -> Result<(), StoreError> {
        let state = &mut *self.live()?;
        match state.rng.chance(state.fails) {
            true => Err(StoreError::NoSpace { path: PathBuf::new(), detail: "simulated".to_owned() }),
            false => Ok(()),
        }
    }
}

impl ValueStore for SimEngine {
    type Draft = Draft;

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    fn leases(&self) -> &Leases {
        &self.leases
    }

    fn file_bytes(&self) -> u64 {
        self.state().settings.file_bytes
    }

    fn visit_stored(&self, start: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), StoreError> {
        // The visitor may call the engine.
        let stored = self.live()?.content.stored.items.clone();
        let mut items = stored.range::<_, [u8]>((Bound::Included(start), Bound::Unbounded));
        let _ = items.try_for_each(|(key, item)| visit(key, Some(item.stored())));
        Ok(())
    }

    fn stored_value(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.live()?.content.stored.items.get(key).map(|item| Bytes::copy_from_slice(item.stored())))
    }

    fn stored_index(&self) -> u64 {
        self.state().content.stored.applied.index
    }

    fn young_value(&self, key: &[u8]) -> (Option<Lookup>, Option<Header>, Option<u64>) {
        let young = &self.state().content.young;
        (young.get(key), young.header(key), young.index())
    }

    fn renamed(&self, key: &[u8]) -> Option<Renamed> {
        self.state().content.young.renamed(key).cloned()
    }

    fn findings(&self) -> &Findings {
        &self.findings
    }

    fn note_damage(&self, key: &[u8], pointer: &[u8]) {
        self.findings.note(key, pointer, false);
    }

    /// All checksums collide.
    fn is_same(&self, _: Extent, _: &[u8]) -> bool {
        true
    }

    fn keeps_starts(&self) -> bool {
        !self.state().settings.has_former_pointers
    }

    fn length_of(&self, file: FileId) -> u64 {
        self.folder().look(|names| names.get(&file).map_or(0, |name| name.bytes())).unwrap_or(u64::MAX)
    }

    fn repoint(&self, pointers: &[(&[u8], &[u8])]) -> Result<(), StoreError> {
        self.need_space()?;
        let mut state = self.state();
        for (key, pointer) in pointers {
            let extent =
                Pointer::parse(key, pointer).map(|it| it.extent).filter(|it| it.file != FileId::NONE);
            let read =
                |extent| state.content.folder.look(|names| value_files::read(names, extent, "a new pointer"));
            if let Some(marker) = extent.and_then(read).flatten().filter(|it| lost::position_of(it).is_some())
                // The collector only moves a marker, which a young value may hide by now.
                && state.content.stored.items.get(*key).is_none_or(|item| item.value != marker[..])
            {
                state.replace(
                    key,
                    Item { value: marker.into(), pointer: Some(Bytes::copy_from_slice(pointer)) },
                );
            }
            let content = &mut state.content;
            // A key that was removed has no value, so any pointer is wrong.
            let value = content.stored.items.get(*key).map(|item| item.value.clone()).unwrap_or_default();
            let item = Item { value, pointer: Some(Bytes::copy_from_slice(pointer)) };
            content.folder.look(|names| value_files::check(names, key, &item, "a new pointer"));
            content.stored.items.insert(Bytes::copy_from_slice(key), item);
        }
        follow_moves(&state.cache, 0, pointers);
        state.note_version();
        Ok(())
    }

    fn sync_stored(&self) -> Result<(), StoreError> {
        self.need_space().map(|()| self.state().sync())
    }

    fn link(&self, file: FileId) -> bool {
        let state = &mut *self.state();
        let log = state.log.as_ref().filter(|_| !state.rng.chance(state.settings.link_fails));
        let name = log.and_then(|log| lock(log).link(file));
        name.map(|name| state.content.folder.link(file, name)).is_some()
    }

    fn create(&self) -> Result<(FileId, Draft), StoreError> {
        self.need_space()?;
        let file = FileId::from_random(self.state().rng.next());
        Ok((file, Draft::create(self.folder(), file)))
    }

    fn append(&self, draft: &mut Draft, data: &[u8]) -> Result<(), StoreError> {
        self.need_space().map(|()| draft.append(data))
    }

    fn seal(&self, draft: Draft) -> Result<(), StoreError> {
        self.need_space().map(|()| draft.seal())
    }

    fn create_scratch(&self) -> Option<Box<dyn Scratch>> {
        let state = &mut *self.state();
        let (fails, rots) = (state.settings.disk_fails, state.settings.rot / CATALOG_ROT_PART);
        Some(Box::new(Temporary { blocks: Mutex::default(), fails, rots, rng: Mutex::new(state.rng.fork()) }))
    }

    fn sync_names(&self) -> Result<(), StoreError> {
        self.need_space().map(|()| self.folder().sync())
    }

    fn read(&self, extents: &[Extent], arrival: &mut Arrival<'_>) -> Result<(), StoreError> {
        let folder = self.folder();
        // The caller must not rely on the order.
        for (position, extent) in extents.iter().enumerate().rev() {
            let read = |names: &_| value_files::read(names, *extent, "the collector");
            let data = (extent.file != FileId::NONE).then(|| folder.look(read)).flatten().flatten();
            let is_rotten = self.state().content.is_rotten(*extent);
            arrival(position, data.as_deref().filter(|_| !is_rotten))?;
        }
        Ok(())
    }

    fn unlink(&self, file: FileId) {
        let state = self.state();
        for (stored, which) in [(&state.content.stored, "stored"), (&state.durable, "durable")] {
            if let Some(extent) = stored.extents().find(|extent| extent.file == file) {
                value_files::report(
                    EXISTS,
                    format!("the {which} state points to {extent:?}, which is dropped"),
                );
            }
        }
        state.content.folder.unlink(file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::plan::Values;
    use crate::store::values::pass::{Pass, Stride};
    use crate::store::{Applied, EngineValueFiles, StorageEngine, Write, WriteSet};

    #[test]
    fn a_pass_scans_if_the_catalog_is_damaged() {
        let settings = Values { file_bytes: 4096, rot: 1_000_000 * CATALOG_ROT_PART, ..Values::default() };
        let engine = SimEngine::new(0, settings, Rng::new(1, "store"));
        let writes = [Write::Put { key: b"\x01key", value: &[7; 2000] }];
        let set = WriteSet { shared: &[], applied: Applied { index: 1, term: 1 }, writes: &writes };
        engine.apply_logged(&set, &[]).and_then(|()| engine.flush()).unwrap();
        for _ in 0..2 {
            let mut pass = Pass::begin(&engine, [].into());
            while !pass.step(&engine, Stride { keys: 9, bytes: 9, pointers: 9 }).unwrap().is_done {}
            let ledger = engine.ledger();
            assert_eq!((ledger.live_bytes(), ledger.catalog_bytes().is_some()), (2000, true));
        }
    }
}
