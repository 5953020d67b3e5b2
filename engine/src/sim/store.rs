//! Storage engine for a simulated replica: an ordered map in memory, with a method that simulates a crash.
//!
//! The engine records how to undo the changes that are not durable yet. It also maintains a hash of its
//! content: equal states have equal hashes, so comparing two replicas is cheap.
//!
//! Invariants: `durable ≤ applied`; undoing all recorded changes gives the map as of `durable`; `hash` is the
//! sum of the hashes of all items.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft::mutation::{self, Mutation};
use raft::{ConfState, Index, SnapshotMeta, Term};

use super::rng::{Rng, hash_bytes};
use crate::machine::SessionLimits;
use crate::store::{
    Applied, Look, Lookup, OpenError, ReadTier, ScanPage, StorageEngine, StoreError, StoreStats, Write,
    WriteSet,
};

/// Complete content of a state machine at one position.
#[derive(Clone, Debug, Default)]
pub struct Image {
    /// The items.
    pub map: BTreeMap<Bytes, Bytes>,
    /// The position.
    pub applied: Applied,
    /// Hash of all items.
    pub hash: u64,
}

#[derive(Debug)]
struct State {
    map: BTreeMap<Bytes, Bytes>,
    applied: Applied,
    durable: Applied,
    /// Values replaced by each write since `durable`, oldest first.
    undo: Vec<(Bytes, Option<Bytes>)>,
    hash: u64,
    destroyed: bool,
    /// Chance, in parts per million, that a value is not in memory.
    cold: u64,
    rng: Rng,
}

/// The simulated engine.
#[derive(Debug)]
pub struct SimEngine(Mutex<State>);

fn item_hash(key: &[u8], value: &[u8]) -> u64 {
    hash_bytes(hash_bytes(1, key), value)
}

impl State {
    fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<Bytes> {
        let old = match value {
            Some(value) => {
                self.hash = self.hash.wrapping_add(item_hash(key, value));
                self.map.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
            }
            None => self.map.remove(key),
        };
        if let Some(old) = &old {
            self.hash = self.hash.wrapping_sub(item_hash(key, old));
        }
        old
    }

    /// Like [`State::set`], but also records how to undo the change.
    fn change(&mut self, key: &[u8], value: Option<&[u8]>) {
        let old = self.set(key, value);
        self.undo.push((Bytes::copy_from_slice(key), old));
    }
}

impl SimEngine {
    /// Creates an empty engine.
    pub fn new(cold: u64, rng: Rng) -> SimEngine {
        SimEngine(Mutex::new(State {
            map: BTreeMap::new(),
            applied: Applied::default(),
            durable: Applied::default(),
            undo: Vec::new(),
            hash: 0,
            destroyed: false,
            cold,
            rng,
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn live(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self.state();
        if state.destroyed { Err(StoreError::Destroyed { path: PathBuf::new() }) } else { Ok(state) }
    }

    /// Simulates a crash: changes that were not durable are lost.
    pub fn crash(&self) {
        let mut state = self.state();
        let undo = std::mem::take(&mut state.undo);
        for (key, old) in undo.into_iter().rev() {
            state.set(&key, old.as_deref());
        }
        state.applied = state.durable;
    }

    /// Returns the hash of the content.
    pub fn hash(&self) -> u64 {
        self.state().hash
    }

    /// Returns a copy of the content.
    pub fn image(&self) -> Image {
        let state = self.state();
        Image { map: state.map.clone(), applied: state.applied, hash: state.hash }
    }

    /// Replaces the content, durably.
    pub fn install(&self, image: &Image) {
        let mut state = self.state();
        state.undo.clear();
        state.map.clear();
        state.hash = 0;
        for (key, value) in &image.map {
            state.set(key, Some(value));
        }
        (state.applied, state.durable) = (image.applied, image.applied);
    }
}

/// Returns the metadata of a snapshot: its position, and the members at that position.
pub fn snapshot_meta(image: &Image, founders: &ConfState) -> SnapshotMeta {
    let engine = SimEngine::new(0, Rng::new(0, "reader"));
    engine.install(image);
    let machine = super::open_machine(Arc::new(engine), founders, SessionLimits::STANDARD);
    SnapshotMeta {
        index: Index(image.applied.index),
        term: Term(image.applied.term),
        conf_state: machine.conf_state().clone(),
    }
}

impl StorageEngine for SimEngine {
    fn apply(&self, writes: &WriteSet<'_>) -> Result<(), StoreError> {
        let mut state = self.live()?;
        assert!(writes.applied.index > state.applied.index, "the applied position must grow");
        for write in writes.writes {
            match write {
                Write::Put { key, value } => state.change(key, Some(value)),
                Write::Delete { key } => state.change(key, None),
                Write::DeleteRange { start, end } if start < end => {
                    let range = (Bound::Included(*start), Bound::Excluded(*end));
                    let keys: Vec<Bytes> =
                        state.map.range::<[u8], _>(range).map(|(key, _)| key.clone()).collect();
                    keys.iter().for_each(|key| state.change(key, None));
                }
                Write::DeleteRange { .. } => {}
            }
        }
        state.applied = writes.applied;
        Ok(())
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        Ok(self.live()?.applied)
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        Ok(self.live()?.durable)
    }

    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        let mut state = self.live()?;
        let cold = state.cold;
        if tier == ReadTier::Memory && state.rng.chance(cold) {
            return Ok(Lookup::NotInMemory);
        }
        Ok(state.map.get(key).map_or(Lookup::Missing, |value| Lookup::Found(value.clone())))
    }

    /// Nothing is applied in the meantime, because there is only one thread.
    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        drop(self.live()?);
        read(&|key, tier| self.get(key, tier));
        Ok(())
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        if start >= end {
            return Ok(ScanPage::default());
        }
        let state = self.live()?;
        let range = (Bound::Included(start), Bound::Excluded(end));
        Ok(ScanPage::of(state.map.range::<[u8], _>(range), limit, bytes_max))
    }

    fn create_checkpoint(&self, path: &Path) -> Result<Applied, StoreError> {
        panic!("the simulator keeps snapshots itself, not at {}", path.display())
    }

    fn install_checkpoint(&self, path: &Path) -> Result<Applied, OpenError> {
        panic!("the simulator keeps snapshots itself, not at {}", path.display())
    }

    fn read_checkpoint(&self, path: &Path, _key: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError> {
        panic!("the simulator keeps snapshots itself, not at {}", path.display())
    }

    fn flush(&self) -> Result<(), StoreError> {
        let mut state = self.live()?;
        state.undo.clear();
        state.durable = state.applied;
        // The hash does not show it: only a digest of the whole content does.
        if mutation::active(Mutation::ExtraKey) && state.rng.coin() {
            state.map.insert(Bytes::from_static(b"\x01\xff\0\0extra"), Bytes::new());
        }
        Ok(())
    }

    fn destroy(&self) -> Result<(), StoreError> {
        let mut state = self.live()?;
        state.destroyed = true;
        state.map.clear();
        state.undo.clear();
        Ok(())
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        Ok(StoreStats::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(engine: &SimEngine, index: u64, key: &str, value: Option<&str>) {
        let key = key.as_bytes();
        let write = match value {
            Some(value) => Write::Put { key, value: value.as_bytes() },
            None => Write::Delete { key },
        };
        engine.apply(&WriteSet { applied: Applied { index, term: 1 }, writes: &[write] }).unwrap();
    }

    #[test]
    fn a_crash_restores_the_durable_state() {
        let engine = SimEngine::new(0, Rng::new(1, "store"));
        put(&engine, 1, "a", Some("1"));
        put(&engine, 2, "b", Some("2"));
        engine.flush().unwrap();
        let durable = engine.hash();
        put(&engine, 3, "a", Some("3"));
        put(&engine, 4, "b", None);
        put(&engine, 5, "a", None);
        assert_ne!(engine.hash(), durable);
        engine.crash();
        assert_eq!((engine.hash(), engine.applied().unwrap().index), (durable, 2));
        assert_eq!(engine.get(b"a", ReadTier::All).unwrap(), Lookup::Found(Bytes::from_static(b"1")));
    }

    #[test]
    fn the_hash_is_a_function_of_the_state() {
        let (one, two) = (SimEngine::new(0, Rng::new(1, "x")), SimEngine::new(0, Rng::new(2, "y")));
        put(&one, 1, "a", Some("1"));
        put(&one, 2, "b", Some("2"));
        put(&one, 3, "a", None);
        put(&two, 1, "b", Some("2"));
        assert_eq!(one.hash(), two.hash());
        two.install(&one.image());
        assert_eq!((one.hash(), two.applied().unwrap().index), (two.hash(), 3));
    }
}
