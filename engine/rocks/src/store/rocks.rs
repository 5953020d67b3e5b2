//! RocksDB as the storage engine: one database per replica. The databases of a node share caches and threads.
//!
//! RocksDB's own log is disabled, because the Raft log takes its place. Writes stay in memory as
//! young values (`store::young`). A flush passes them to RocksDB in one write batch, together with the applied
//! position, so they become durable as a whole. Large values are not passed: the database points into
//! [value files](super::values) in its directory. Before the first `apply_logged`, they go into RocksDB's blob files.
//!
//! A replica's directory holds one database per *generation*; installing a checkpoint adds the next:
//!
//! ```text
//! <replica>/db-00000007     the database; the highest number is current, lower ones are leftovers
//! <replica>/new-00000008    a database being created               removed at the next open
//! <replica>/dead-00000006   a destroyed database                   removed at the next open
//! ```
//!
//! Invariants:
//! - A generation gets its `db-` name by rename, when it is complete and durable. So a crash leaves the old
//!   state or the new one.
//! - The directory is locked while its engine is open; there is one engine per directory.
//! - A returned value pins its database. The database closes when the last value and reader are dropped, on
//!   the reaper thread if it was replaced or destroyed.
//! - Every database holds an identity record, written before it got its name. A database without one was not
//!   written by RingKV.

mod blob_files;
mod block_cache;
mod budget;
mod caches;
mod collector;
mod config;
mod damage;
mod division;
mod folder;
mod garbage;
mod inventory;
mod keys;
mod levels;
mod library;
mod live;
#[cfg(any(test, feature = "testing"))]
pub mod logging;
mod members;
mod pack;
mod pinned;
mod rebuild;
mod retired;
mod salvage;
mod scrubber;
mod shared;
mod tables;
mod tidy;
mod value_cache;
mod value_files;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;

pub use config::{RocksConfig, ValueFileStats, ValuesConfig};
pub use library::RocksLibrary;
pub use salvage::Losses;
pub use shared::RocksShared;

use super::values::repair::{self, Held, Rebuild, Span, Wanted};
use super::values::{Located, Logged};
use super::young::Key;
use super::young::headers::{self, NewHeader};
use super::{
    Answers, Applied, EngineRepair, EngineValueFiles, KeyVisitor, Look, Lookup, Need, OpenError, ReadTier,
    ScanPage, Soundness, StateView, StorageEngine, StoreError, StoreStats, WriteSet,
};
use crate::host::{files, space};
use folder::Folder;
use keys::View;
use live::Live;

/// The storage engine of one replica.
pub struct RocksEngine {
    root: PathBuf,
    /// The directory of the replica's log.
    log: Option<PathBuf>,
    shared: RocksShared,
    /// `None` after the engine was destroyed. Write-locked only to swap the database, so readers never wait
    /// for a disk here.
    state: RwLock<Option<State>>,
    /// Held while the database is replaced or destroyed.
    replacing: Mutex<()>,
}

struct State {
    live: Arc<Live>,
    /// Keeps the directory locked.
    folder: Folder,
}

impl RocksEngine {
    /// Opens the engine in directory `root`, and creates both if necessary. Returns [`OpenError::Locked`]
    /// while values of a dropped (not destroyed) engine in this directory are still in use.
    pub fn open(root: &Path, shared: &RocksShared) -> Result<Self, OpenError> {
        Self::open_in(root, shared, None)
    }

    /// Like [`Self::open`], for a replica that serves: large values stay in the segments in the directory `log`, and the
    /// garbage in its value files is collected.
    pub fn open_with_log(root: &Path, shared: &RocksShared, log: &Path) -> Result<Self, OpenError> {
        Self::open_in(root, shared, Some(log))
    }

    fn open_in(root: &Path, shared: &RocksShared, log: Option<&Path>) -> Result<Self, OpenError> {
        let folder = Folder::lock(root)?;
        // Computed before destroyed databases are removed: a value in use may keep one of them open under its
        // old path.
        let next = folder.next_generation()?;
        let generation = match folder.clean()? {
            Some(generation) => generation,
            None => create(&folder, next, shared)?,
        };
        let live = Live::open(&folder.database(generation), generation, log, shared)?;
        folder.remove_before(generation)?;
        let live = Arc::new(live);
        shared.enter(&live);
        let state = State { live, folder };
        Ok(Self {
            root: root.to_owned(),
            log: log.map(Path::to_owned),
            shared: shared.clone(),
            state: RwLock::new(Some(state)),
            replacing: Mutex::default(),
        })
    }

    /// Returns the path of an engine's first database. A checkpoint created there becomes the engine's
    /// content.
    pub fn first_database(root: &Path) -> PathBuf {
        folder::database(root, 1)
    }

    /// Replaces the database with the one at `path`, if it `is_expected`. The caller holds `replacing`.
    fn replace_if(&self, path: &Path, is_expected: &dyn Fn(&Live) -> bool) -> Result<Applied, OpenError> {
        let destroyed = || OpenError::Destroyed { path: self.root.clone() };
        let changed =
            || OpenError::Io { path: self.root.clone(), detail: "it has changed meanwhile".to_owned() };
        if !is_expected(self.live().map_err(|_| destroyed())?.as_ref()) {
            return Err(changed());
        }
        Live::check_is_at(path)?;
        let (database, generation) = self.with_folder(|folder| {
            let generation = folder.next_generation()?;
            folder.promote(path, generation)?;
            Ok((folder.database(generation), generation))
        })?;
        let fresh = Live::open(&database, generation, self.log.as_deref(), &self.shared)
            .map_err(|error| self.withdraw(generation, error))?;
        let applied = fresh.applied();
        let fresh = Arc::new(fresh);
        let replaced = {
            // No entry is applied while this is locked.
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            let live = &mut state.as_mut().ok_or_else(destroyed)?.live;
            // A pass that was asked for has not ended just because its database is gone.
            fresh.damage().is_requested = live.soundness(0).is_scrubbing;
            is_expected(live.as_ref()).then(|| std::mem::replace(live, Arc::clone(&fresh)))
        };
        let Some(replaced) = replaced else {
            drop(fresh);
            return Err(self.withdraw(generation, changed()));
        };
        self.shared.enter(&fresh);
        replaced.mark_retired();
        // The replaced database is renamed at once. Otherwise it would become current again if the new one
        // were destroyed before its files are removed.
        let remains = self.retire(replaced.generation())?;
        Live::retire(replaced, remains);
        Ok(applied)
    }

    /// Withdraws a generation that cannot be opened, so that the previous one is current again.
    fn withdraw(&self, generation: u64, error: OpenError) -> OpenError {
        match self.retire(generation) {
            Ok(remains) => {
                // It has the size of a whole snapshot, and every further attempt on a full disk would add
                // another one.
                if let Err(error) = files::remove(&remains) {
                    tracing::warn!(%error, "cannot delete a database that cannot be opened");
                }
                error
            }
            Err(error) => error,
        }
    }

    /// Renames a generation so that it is never opened again. Returns the path of its files.
    fn retire(&self, generation: u64) -> Result<PathBuf, OpenError> {
        let failed = |error: StoreError| OpenError::Io { path: self.root.clone(), detail: error.to_string() };
        self.with_folder(|folder| folder.retire(generation).map_err(failed))
    }

    fn with_folder<T>(&self, work: impl FnOnce(&Folder) -> Result<T, OpenError>) -> Result<T, OpenError> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        work(&state.as_ref().ok_or_else(|| OpenError::Destroyed { path: self.root.clone() })?.folder)
    }

    /// Returns the current database.
    fn live(&self) -> Result<Arc<Live>, StoreError> {
        self.with_live(|live| Ok(Arc::clone(live)))
    }

    /// Calls `work` with the current database, which cannot be replaced meanwhile. So `work` must not wait for a disk,
    /// except on the thread that applies, which is idle while it is replaced.
    fn with_live<T>(&self, work: impl FnOnce(&Arc<Live>) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        work(&state.as_ref().ok_or_else(|| StoreError::Destroyed { path: self.root.clone() })?.live)
    }
}

impl Drop for RocksEngine {
    fn drop(&mut self) {
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(State { live, folder }) = state {
            self.shared.leave(&live);
            tidy::close(live);
            // The directory stays locked until the database is closed.
            drop(folder);
        }
    }
}

/// Creates the first database of a directory, first under a provisional name.
fn create(folder: &Folder, generation: u64, shared: &RocksShared) -> Result<u64, OpenError> {
    let provisional = folder.provisional(generation);
    Live::create(&provisional, shared)?;
    folder.promote(&provisional, generation)?;
    Ok(generation)
}

impl StorageEngine for RocksEngine {
    fn apply(&self, writes: &WriteSet<'_>) -> Result<(), StoreError> {
        // RocksDB rejects the whole batch while it cannot flush, and recovers some seconds after there is
        // space again.
        space::wait_for_room("applying entries", || self.with_live(|live| live.apply(writes, None)))
    }

    fn applies_in_memory(&self) -> bool {
        true
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        self.with_live(|live| Ok(live.applied()))
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        self.live()?.applied_durable()
    }

    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        match tier {
            ReadTier::Memory => self.with_live(|live| Live::get(live, key, tier)),
            ReadTier::All => Live::get(&self.live()?, key, tier),
        }
    }

    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        Live::read_consistently(&self.live()?, read);
        Ok(())
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        View::new(&self.live()?).scan(start, end, limit, bytes_max)
    }

    fn view(&self) -> Result<Option<Arc<dyn StateView>>, StoreError> {
        Ok(Some(Arc::new(View::lasting(&self.live()?))))
    }

    fn visit_keys(&self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), StoreError> {
        self.live()?.visit_keys(start, end, visit)
    }

    fn count_keys(&self, start: &[u8], end: &[u8]) -> Result<u64, StoreError> {
        Live::count_keys(&self.live()?, start..end)
    }

    fn visit_some(
        &self,
        start: &[u8],
        end: &[u8],
        skip: &super::Skip<'_>,
        visit: &mut super::KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        keys::visit_some(&*self.live()?, start, end, skip, visit)
    }

    fn visit_sizes(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut super::SizeVisitor<'_>,
    ) -> Result<(), StoreError> {
        self.live()?.visit_sizes(start, end, visit)
    }

    fn create_checkpoint(&self, path: &Path) -> Result<Applied, StoreError> {
        let live = self.live()?;
        live.create_checkpoint(path)?;
        // The position is read from the copy, because `apply` may have continued. This also verifies that the
        // copy can be opened.
        let peeked = Live::peek(path, &[], &self.shared).map_err(|error| match error {
            OpenError::Io { path, detail } => StoreError::Io { path, detail },
            error => {
                // The copy shares its files.
                live.suspect(&error.to_string());
                StoreError::corrupt(path, error.to_string())
            }
        });
        peeked.map(|(applied, _)| applied)
    }

    fn read_checkpoint(&self, path: &Path, key: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError> {
        Live::peek(path, key, &self.shared)
    }

    fn install_checkpoint(&self, path: &Path) -> Result<Applied, OpenError> {
        let _replacing = tidy::lock(&self.replacing);
        self.replace_if(path, &|_| true)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.live()?.flush()
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        self.live()?.reclaim()
    }

    fn reclaim_removed(&self) -> Result<(), StoreError> {
        self.live()?.reclaim_removed()
    }

    fn destroy(&self) -> Result<(), StoreError> {
        let _replacing = tidy::lock(&self.replacing);
        let state = self.state.write().unwrap_or_else(PoisonError::into_inner).take();
        let Some(State { live, folder }) = state else {
            return Err(StoreError::Destroyed { path: self.root.clone() });
        };
        live.mark_retired();
        live.stop_background_work();
        let remains = folder.retire(live.generation())?;
        Live::retire(live, remains);
        Ok(())
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        self.live()?.stats()
    }
}

impl EngineValueFiles for RocksEngine {
    fn apply_logged(&self, writes: &WriteSet<'_>, logged: &[Logged]) -> Result<(), StoreError> {
        space::wait_for_room("applying entries", || self.with_live(|live| live.apply(writes, Some(logged))))
    }

    fn takes_header(&self, key: &[u8], is_renamed: bool) -> Result<bool, StoreError> {
        let live = self.live()?;
        Ok(live.has_pointers() && headers::takes_header(&*live, key, is_renamed)?)
    }

    fn apply_with_headers(
        &self,
        writes: &WriteSet<'_>,
        logged: Option<&[Logged]>,
        headers: &[NewHeader],
    ) -> Result<(), StoreError> {
        // Only the removal of a range needs disk space.
        self.with_live(|live| live.apply_with_headers(writes, logged, headers))
    }

    fn expect_reads(&self, is_expected: bool) {
        // A database that is gone caches nothing.
        let _ = self.with_live(|live| {
            live.expect_reads(is_expected);
            Ok(())
        });
    }

    fn is_young(&self, key: &[u8]) -> bool {
        self.live().ok().is_none_or(|live| live.is_young(key))
    }

    fn get_start(&self, key: &[u8], tier: ReadTier) -> Result<(Lookup, usize), StoreError> {
        match tier {
            ReadTier::Memory => self.with_live(|live| Live::get_start(live, key, tier)),
            ReadTier::All => Live::get_start(&self.live()?, key, tier),
        }
    }

    fn locate(&self, key: &[u8]) -> Result<Located, StoreError> {
        self.with_live(|live| Live::locate(live, key, false))
    }

    fn seek(&self, key: &[u8]) -> Result<Located, StoreError> {
        self.with_live(|live| Live::locate(live, key, live.finds_blocks()))
    }

    fn seek_all(&self, keys: &[&[u8]]) -> Result<Option<Vec<Located>>, StoreError> {
        let live = self.live()?;
        Live::locate_all(&live, keys, live.finds_blocks()).map(Some)
    }

    fn prefetch(&self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        if let Some(live) = self.live().ok().filter(|live| live.has_pointers()) {
            Live::prefetch(&live, keys);
        }
    }

    fn get_many(&self, keys: &[(Key, Need)], answers: &mut Answers<'_>) {
        if let Ok(live) = self.live() {
            Live::get_many(&live, keys, answers);
        }
    }

    fn scan_headers(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, StoreError> {
        View::new(&self.live()?).without_strings().scan(start, end, limit, bytes_max)
    }

    fn pack_checkpoint(
        &self,
        path: &Path,
        parts: &Path,
        pace: &dyn Fn(usize),
    ) -> Result<Vec<super::parts::PackedFile>, StoreError> {
        let live = self.live()?;
        pack::pack(path, parts, &self.shared, pack::FILE_BYTES, pace).map_err(|detail| live.failure(detail))
    }
}

impl EngineRepair for RocksEngine {
    fn verify_checkpoint(&self, path: &Path, pace: &dyn Fn(usize)) -> Result<(), StoreError> {
        self.live()?.verify_checkpoint(path, pace)
    }

    fn is_damaged(&self) -> bool {
        self.with_live(|live| Ok(live.is_damaged())).unwrap_or(false)
    }

    fn soundness(&self) -> Soundness {
        self.with_live(|live| Ok(live.soundness(scrubber::now_s()))).unwrap_or_default()
    }

    fn scrub(&self) {
        // A database that is gone has nothing to verify.
        let _ = self.with_live(|live| {
            live.damage().is_requested = true;
            Ok(())
        });
    }

    fn wanted_values(&self) -> Result<Wanted, StoreError> {
        let live = self.live()?;
        live.store_renames();
        repair::wanted(&*live)
    }

    fn supply_values(&self, wanted: &[Held]) -> Result<Vec<Held>, StoreError> {
        repair::supply(&*self.live()?, wanted)
    }

    fn restore_values(&self, values: &[Held]) -> Result<usize, StoreError> {
        repair::restore(&*self.live()?, values).inspect(|count| self.shared.scrubber().note_repaired(*count))
    }

    fn renounce_value(&self, wanted: &Held) -> Result<Option<Held>, StoreError> {
        super::values::lost::renounce(&*self.live()?, wanted)
    }

    fn rebuild(&self, is_halted: bool, is_parked: bool) -> Result<Rebuild, StoreError> {
        rebuild::step(self, is_halted, is_parked)
    }

    fn supply_span(&self, wanted: &Span) -> Result<Option<Span>, StoreError> {
        rebuild::supply(&self.live()?, wanted)
    }

    fn take_span(&self, span: &Span) -> Result<Rebuild, StoreError> {
        rebuild::take(&*self.live()?, span)
    }

    fn verify(&self) -> Result<(), StoreError> {
        self.live()?.verify()
    }

    fn salvage(&self, copy: Option<&Path>) -> Result<u64, StoreError> {
        let live = self.live()?;
        live.store_young()?;
        match copy {
            Some(copy) => salvage::copy(&live, copy, &self.shared).map(|losses| losses.parts),
            None => salvage::count(&live, &self.shared),
        }
    }
}

#[cfg(test)]
mod tests;
