//! A storage engine in memory: for data that fits there, for tests, and as the model for testing other
//! engines.
//!
//! An engine with a directory is durable up to its last image, a file with the whole map.
//! [`StorageEngine::flush`] writes an image, and so does a checkpoint. Between images, `applied_durable` does
//! not advance. An engine without a directory is never durable.
//!
//! Reads and writes continue while an image is written, because it is written from a copy that shares all
//! keys and values with the map. Meanwhile, overwritten values take additional memory. Installing a
//! checkpoint keeps the old map and the new one in memory, because readers use the old one until the new one
//! is fully loaded.
//!
//! Invariants:
//! - `durable ≤ applied`.
//! - The image file is replaced by rename, so a crash leaves the old or the new one.

mod cow_map;
mod image;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;

use super::{
    Applied, EngineRepair, EngineValueFiles, Look, Lookup, OpenError, ReadTier, ScanPage, StateView,
    StorageEngine, StoreError, StoreStats, Write, WriteSet, open_io,
};
use crate::host::files;
use cow_map::CowMap;

/// Estimated size of a map entry in addition to key and value; for statistics.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// The map and its positions.
#[derive(Clone, Debug, Default)]
struct State {
    map: CowMap,
    applied: Applied,
    durable: Applied,
    destroyed: bool,
}

impl State {
    fn note_durable(&mut self, durable: Applied) {
        assert!(
            (self.durable..=self.applied).contains(&durable),
            "the durable position follows the applied one"
        );
        self.durable = durable;
    }
}

/// The in-memory storage engine.
#[derive(Debug, Default)]
pub struct MemEngine {
    state: RwLock<State>,
    /// Directory of the image; `None` for an engine that is never durable.
    folder: Option<PathBuf>,
    /// Held while an image is written or installed, so that there is only one at a time.
    image: Mutex<()>,
}

impl MemEngine {
    /// Creates an empty engine that is never durable.
    pub fn new() -> Self {
        Self::default()
    }

    /// Opens the engine with the image in `folder`, or an empty engine if there is none. Creates the
    /// directory if necessary. Refuses a directory with other files, because it belongs to another engine.
    pub fn open(folder: &Path) -> Result<Self, OpenError> {
        files::ensure_dir(folder).map_err(open_io(folder))?;
        let names = files::names(folder).map_err(open_io(folder))?;
        if let Some(name) = names.iter().find(|name| !image::is_ours(name)) {
            let detail = format!("unexpected file {name}");
            return Err(OpenError::Foreign { path: folder.to_owned(), detail });
        }
        let state = match image::read(folder)? {
            Some((map, applied)) => State { map, applied, durable: applied, destroyed: false },
            None => State::default(),
        };
        Ok(Self { state: RwLock::new(state), folder: Some(folder.to_owned()), image: Mutex::new(()) })
    }

    /// The engine's directory, for errors.
    fn path(&self) -> PathBuf {
        self.folder.clone().unwrap_or_else(|| PathBuf::from("(memory)"))
    }

    // Lock poisoning is ignored. In production a panic aborts the process. In tests the state is consistent,
    // because no update panics halfway.
    fn read(&self) -> Result<RwLockReadGuard<'_, State>, StoreError> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        if state.destroyed { Err(StoreError::Destroyed { path: self.path() }) } else { Ok(state) }
    }

    fn write(&self) -> Result<RwLockWriteGuard<'_, State>, StoreError> {
        let state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        if state.destroyed { Err(StoreError::Destroyed { path: self.path() }) } else { Ok(state) }
    }

    /// Returns a copy of the current map.
    fn frozen(&self) -> Result<(CowMap, Applied), StoreError> {
        let state = self.read()?;
        Ok((state.map.clone(), state.applied))
    }

    fn image_turn(&self) -> MutexGuard<'_, ()> {
        self.image.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StateView for CowMap {
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        match start < end {
            true => Ok(ScanPage::of(self.range(start, end), limit, bytes_max)),
            false => Ok(ScanPage::default()),
        }
    }
}

impl StateView for (CowMap, Applied) {
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.0.scan(start, end, limit, bytes_max)
    }

    fn applied_index(&self) -> Result<Option<u64>, StoreError> {
        Ok(Some(self.1.index))
    }
}

impl StorageEngine for MemEngine {
    fn apply(&self, writes: &WriteSet<'_>) -> Result<(), StoreError> {
        let mut state = self.write()?;
        assert!(writes.applied.index > state.applied.index, "the applied position must grow");
        for write in writes.writes {
            match write {
                Write::Put { key, value } => {
                    state.map.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                }
                Write::Delete { key } => {
                    state.map.remove(key);
                }
                Write::DeleteRange { start, end } => state.map.remove_range(start, end),
            }
        }
        state.applied = writes.applied;
        Ok(())
    }

    fn applies_in_memory(&self) -> bool {
        true
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        Ok(self.read()?.applied)
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        Ok(self.read()?.durable)
    }

    fn get(&self, key: &[u8], _tier: ReadTier) -> Result<Lookup, StoreError> {
        Ok(self.read()?.map.get(key).map_or(Lookup::Missing, |value| Lookup::Found(value.clone())))
    }

    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        let (map, _) = self.frozen()?;
        read(&|key, _tier| Ok(map.get(key).map_or(Lookup::Missing, |value| Lookup::Found(value.clone()))));
        Ok(())
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.read()?.map.scan(start, end, limit, bytes_max)
    }

    fn view(&self) -> Result<Option<Arc<dyn StateView>>, StoreError> {
        Ok(Some(Arc::new(self.frozen()?)))
    }

    fn create_checkpoint(&self, path: &Path) -> Result<Applied, StoreError> {
        let _turn = self.image_turn();
        let (map, applied) = self.frozen()?;
        image::save_checkpoint(path, &map, applied).map_err(|error| image::write_error(path, &error))?;
        if let Some(folder) = &self.folder {
            image::link(path, folder).map_err(|error| image::write_error(folder, &error))?;
            self.write()?.note_durable(applied);
        }
        Ok(applied)
    }

    fn read_checkpoint(&self, path: &Path, key: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError> {
        image::peek(path, key)?.ok_or_else(|| no_image(path))
    }

    fn install_checkpoint(&self, path: &Path) -> Result<Applied, OpenError> {
        let _turn = self.image_turn();
        drop(self.read().map_err(|_| OpenError::Destroyed { path: self.path() })?);
        let (map, applied) = image::read(path)?.ok_or_else(|| no_image(path))?;
        let mut durable = Applied::default();
        if let Some(folder) = &self.folder {
            image::adopt(path, folder).map_err(open_io(folder))?;
            durable = applied;
        }
        let replaced = {
            let mut state = self.write().map_err(|_| OpenError::Destroyed { path: self.path() })?;
            std::mem::replace(&mut *state, State { map, applied, durable, destroyed: false })
        };
        // Dropped after the lock is released, because freeing a large map takes time.
        drop(replaced);
        files::remove(path).map_err(open_io(path))?;
        Ok(applied)
    }

    fn flush(&self) -> Result<(), StoreError> {
        let Some(folder) = &self.folder else { return self.read().map(drop) };
        let _turn = self.image_turn();
        {
            let state = self.read()?;
            if state.durable == state.applied {
                return Ok(());
            }
        }
        let (map, applied) = self.frozen()?;
        image::save(folder, &map, applied).map_err(|error| image::write_error(folder, &error))?;
        self.write()?.note_durable(applied);
        Ok(())
    }

    fn destroy(&self) -> Result<(), StoreError> {
        let _turn = self.image_turn();
        let mut state = self.write()?;
        if let Some(folder) = &self.folder {
            image::remove(folder).map_err(|error| image::write_error(folder, &error))?;
        }
        *state = State { destroyed: true, ..State::default() };
        Ok(())
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        let state = self.read()?;
        let bytes = state.map.bytes() + state.map.len() * ENTRY_OVERHEAD_BYTES;
        let memtable_bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let keys_estimate = u64::try_from(state.map.len()).unwrap_or(u64::MAX);
        Ok(StoreStats { memtable_bytes, keys_estimate, ..StoreStats::default() })
    }
}

impl EngineValueFiles for MemEngine {}

impl EngineRepair for MemEngine {}

fn no_image(path: &Path) -> OpenError {
    OpenError::Foreign { path: path.to_owned(), detail: "the directory contains no image".to_owned() }
}

#[cfg(test)]
mod tests;
