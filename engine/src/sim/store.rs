//! Storage engine for a simulated replica: an ordered map in memory, with a method that simulates a crash.
//!
//! The map is the durable state. Later writes are young values, as in the RocksDB engine. The engine also maintains a
//! hash of its content: equal states have equal hashes, so comparing two replicas is cheap.
//!
//! Invariants: `durable ≤ applied`; `hash` is the sum of the hashes of all items.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft::mutation::{self, Mutation};
use raft::{ConfState, Index, SnapshotMeta, Term};

use super::rng::{Rng, hash_bytes};
use crate::machine::SessionLimits;
use crate::store::young::Young;
use crate::store::{
    Applied, KeyVisitor, Look, Lookup, OpenError, ReadTier, ScanPage, StorageEngine, StoreError, StoreStats,
    Write, WriteSet,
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
    /// The writes since `durable`.
    young: Young,
    /// Hash of `map` alone.
    durable_hash: u64,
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

/// Chance, in parts per million, that an `apply` freezes the young values, like a flush that has not stored them yet.
const FREEZE: u64 = 50_000;

impl State {
    fn get(&self, key: &[u8]) -> Lookup {
        self.young
            .get(key)
            .unwrap_or_else(|| self.map.get(key).cloned().map_or(Lookup::Missing, Lookup::Found))
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> ScanPage {
        let keys = |visit: &mut KeyVisitor<'_>| {
            let mut stored = self.map.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
            let _ = stored.try_for_each(|(key, _)| visit(key, None));
            Ok::<(), Infallible>(())
        };
        let Ok(page) = self.young.scan(start..end, limit, bytes_max, keys, |key| Ok(self.map[key].clone()));
        page
    }

    fn change(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Lookup::Found(old) = self.get(key) {
            self.hash = self.hash.wrapping_sub(item_hash(key, &old));
        }
        self.hash = self.hash.wrapping_add(value.map_or(0, |value| item_hash(key, value)));
        let write = value.map_or(Write::Delete { key }, |value| Write::Put { key, value });
        self.young.apply(&WriteSet { applied: self.applied, writes: &[write], shared: &[] });
    }

    /// Makes one table of young values durable. Returns false if there is none.
    fn store(&mut self) -> bool {
        let Some((table, applied)) = self.young.freeze() else { return false };
        for write in table.writes() {
            let (key, old) = match write {
                Write::Put { key, value } => {
                    self.durable_hash = self.durable_hash.wrapping_add(item_hash(key, value));
                    (key, self.map.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))
                }
                Write::Delete { key } => (key, self.map.remove(key)),
                Write::DeleteRange { .. } => unreachable!("a table has no ranges"),
            };
            self.durable_hash = self.durable_hash.wrapping_sub(old.map_or(0, |old| item_hash(key, &old)));
        }
        self.young.release();
        self.durable = applied;
        true
    }
}

impl SimEngine {
    /// Creates an empty engine.
    pub fn new(cold: u64, rng: Rng) -> SimEngine {
        SimEngine(Mutex::new(State {
            map: BTreeMap::new(),
            applied: Applied::default(),
            durable: Applied::default(),
            young: Young::default(),
            durable_hash: 0,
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

    /// Simulates a crash: young values are lost, except perhaps those that were being stored.
    pub fn crash(&self) {
        let mut state = self.state();
        if state.young.has_frozen() && state.rng.coin() {
            state.store();
        }
        (state.young, state.applied, state.hash) = (Young::default(), state.durable, state.durable_hash);
    }

    /// Returns the hash of the content.
    pub fn hash(&self) -> u64 {
        self.state().hash
    }

    /// Returns a copy of the content.
    pub fn image(&self) -> Image {
        let state = self.state();
        let map = state.scan(&[], &[u8::MAX], usize::MAX, usize::MAX).items.into_iter().collect();
        Image { map, applied: state.applied, hash: state.hash }
    }

    /// Replaces the content, durably.
    pub fn install(&self, image: &Image) {
        let mut state = self.state();
        let hash = image.map.iter().fold(0, |sum, (key, value)| item_hash(key, value).wrapping_add(sum));
        (state.young, state.map) = (Young::default(), image.map.clone());
        (state.hash, state.durable_hash) = (hash, hash);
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
        state.applied = writes.applied;
        state.young.apply(&WriteSet { writes: &[], ..*writes });
        for write in writes.writes {
            match write {
                Write::Put { key, value } => state.change(key, Some(value)),
                Write::Delete { key } => state.change(key, None),
                Write::DeleteRange { start, end } => {
                    let page = state.scan(start, end, usize::MAX, usize::MAX);
                    page.items.iter().for_each(|(key, _)| state.change(key, None));
                }
            }
        }
        if state.rng.chance(FREEZE) {
            state.young.freeze();
        }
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
        Ok(state.get(key))
    }

    /// Nothing is applied in the meantime, because there is only one thread.
    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        drop(self.live()?);
        read(&|key, tier| self.get(key, tier));
        Ok(())
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        Ok(self.live()?.scan(start, end, limit, bytes_max))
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
        while state.store() {}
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
        state.young = Young::default();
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
        engine
            .apply(&WriteSet { shared: &[], applied: Applied { index, term: 1 }, writes: &[write] })
            .unwrap();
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
