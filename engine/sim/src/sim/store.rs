//! Storage engine for a simulated replica: an ordered map in memory, with a method that simulates a crash.
//!
//! ```text
//! apply ─▶ young values ──store──▶ stored state ──sync──▶ durable state
//! ```
//!
//! The stages are those of the RocksDB engine, and large values go into [value files](values) with the same code. The
//! engine also maintains a hash of its content: equal states have equal hashes, so comparing two replicas is cheap.
//!
//! Invariants: `durable ≤ applied`; `hash` is the sum of the hashes of all items.

mod cache;
mod damage;
mod image;
mod lookups;
mod renames;
mod tallies;
mod values;
mod view;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use imbl::OrdMap;
use raft::mutation::Mutation;

use super::files::{Folder, Names, Segments, lock};
use super::oracle::value_files::{self, LOGGED};
use super::plan::Values;
use super::rng::{Rng, hash_bytes};
use crate::store::tally::Tallies;
use crate::store::values::cache::follow_flush;
use crate::store::values::findings::Findings;
use crate::store::values::ledger::{Leases, Ledger};
use crate::store::values::pointer::Pointer;
use crate::store::values::repair::{self, Held, Wanted};
use crate::store::values::separate::Separated;
use crate::store::values::{COPIED_BYTES_MIN, Extent, Located, Logged, ValueStore};
use crate::store::young::Young;
use crate::store::young::headers::{self, NewHeader, with_header};
use crate::store::young::renames::Renamed;
use crate::store::{
    Applied, EngineRepair, EngineValueFiles, KeyVisitor, Look, Lookup, OpenError, ReadTier, ScanPage,
    Soundness, StateView, StorageEngine, StoreError, StoreStats, Write, WriteSet,
};
use crate::width::{u64_of, usize_of};

use damage::Rot;
pub use image::Image;

/// What is stored under a key.
#[derive(Clone, Debug)]
pub struct Item {
    /// The value. If the item has a pointer, the file is checked against this.
    pub value: Bytes,
    pointer: Option<Bytes>,
}

impl Item {
    /// Returns the pointer, if the value is in a file.
    pub(super) fn pointer(&self, key: &[u8]) -> Option<Pointer<'_>> {
        self.pointer.as_ref().map(|stored| Pointer::parse(key, stored).expect("a pointer can be parsed"))
    }

    /// Returns the bytes that a real engine would store.
    fn stored(&self) -> &[u8] {
        self.pointer.as_ref().unwrap_or(&self.value)
    }
}

/// A version of the stored state. A clone takes constant time.
#[derive(Clone, Debug, Default)]
struct Stored {
    items: OrdMap<Bytes, Item>,
    applied: Applied,
    hash: u64,
}

impl Stored {
    fn set(&mut self, key: &[u8], item: Option<Item>) {
        let hash = |item: &Option<Item>| item.as_ref().map_or(0, |item| item_hash(key, &item.value));
        self.hash = self.hash.wrapping_add(hash(&item));
        let old = match item {
            Some(item) => self.items.insert(Bytes::copy_from_slice(key), item),
            None => self.items.remove(key),
        };
        self.hash = self.hash.wrapping_sub(hash(&old));
    }

    fn extents(&self) -> impl Iterator<Item = Extent> {
        self.items.iter().filter_map(|(key, item)| Some(item.pointer(key)?.extent))
    }

    /// Checks all pointers.
    fn check(&self, names: &Names, user: &str) {
        self.items.iter().for_each(|(key, item)| value_files::check(names, key, item, user));
    }
}

/// Everything that reads see. A clone takes constant time.
#[derive(Clone, Debug)]
struct Content {
    young: Young,
    /// The values of the young renames, by their pointers.
    renamed: OrdMap<Bytes, Bytes>,
    stored: Stored,
    folder: Arc<Folder>,
    /// The damage, and the damaged values that were found.
    rot: Rot,
    findings: Arc<Findings>,
}

impl Content {
    /// Looks a key up, without reading a file.
    fn peek(&self, key: &[u8]) -> Lookup {
        let found = |item: &Item| Lookup::Found(self.young.update(key, item.value.clone()));
        let stored = || self.stored.items.get(key).map(found);
        let renamed = self.renamed(key).map(|item| Lookup::Found(item.value));
        renamed.or_else(|| self.young.get(key)).or_else(stored).unwrap_or(Lookup::Missing)
    }

    /// Returns the stored item of a key whose value is in a file.
    fn in_file(&self, key: &[u8]) -> Option<&Item> {
        self.stored.items.get(key).filter(|item| item.pointer.is_some() && self.young.get(key).is_none())
    }

    fn load(&self, key: &[u8], item: &Item) -> Result<Bytes, StoreError> {
        self.verify_lookup(key)?;
        if item.pointer.is_some() {
            self.folder.look(|names| value_files::check(names, key, item, "a read"));
        }
        self.verify(key, item).map(|()| self.young.update(key, item.value.clone()))
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.scan_with((start, end), (limit, bytes_max), |key, item| self.load(key, item))
    }

    /// Returns all items of a range. Damaged values are empty, because a real engine reads no value file for their keys.
    fn scan_keys(&self, start: &[u8], end: &[u8]) -> Result<ScanPage, StoreError> {
        self.scan_with((start, end), (usize::MAX, usize::MAX), |key, item| match item.pointer(key) {
            Some(pointer) if self.is_rotten(pointer.extent) => self.verify_lookup(key).map(|()| Bytes::new()),
            _ => self.load(key, item),
        })
    }

    fn scan_with(
        &self,
        (start, end): (&[u8], &[u8]),
        (limit, bytes_max): (usize, usize),
        load: impl Fn(&[u8], &Item) -> Result<Bytes, StoreError>,
    ) -> Result<ScanPage, StoreError> {
        let items = &self.stored.items;
        let keys = |visit: &mut KeyVisitor<'_>| {
            let mut stored = items.range::<_, [u8]>((Bound::Included(start), Bound::Excluded(end)));
            let _ = stored.try_for_each(|(key, _)| visit(key, None));
            Ok(())
        };
        let load = |key: &[u8]| load(key, &self.renamed(key).unwrap_or_else(|| items[key].clone()));
        self.young.scan(start..end, limit, bytes_max, keys, load)
    }
}

#[derive(Debug)]
struct State {
    content: Content,
    cache: cache::Cache,
    tallies: Tallies,
    applied: Applied,
    hash: u64,
    durable: Stored,
    /// The versions of the stored state after `durable`, oldest first. A crash returns to any of them.
    unsynced: Vec<Stored>,
    destroyed: bool,
    /// True while a requested pass of the scrubber has not ended.
    is_scrubbing: bool,
    /// True once the engine may use value files.
    separates: bool,
    /// The log, while a process has the replica open.
    log: Option<Arc<Mutex<Segments>>>,
    /// The logged values since the last [`SimEngine::take_logged`].
    logged: Vec<Extent>,
    /// The bytes of all values that got a pointer.
    separated_bytes: u64,
    settings: Values,
    /// Chance, in parts per million, that a value is not in memory.
    cold: u64,
    /// Chance that an operation on the disk fails: see [`SimEngine::failing`].
    fails: u64,
    rng: Rng,
}

/// The simulated engine.
#[derive(Debug)]
pub struct SimEngine {
    /// Locked before `state`.
    ledger: Mutex<Ledger>,
    leases: Leases,
    findings: Arc<Findings>,
    state: Mutex<State>,
}

fn item_hash(key: &[u8], value: &[u8]) -> u64 {
    hash_bytes(hash_bytes(1, key), value)
}

/// Chance, in parts per million, that an `apply` freezes the young values, like a flush that has not stored them yet.
const FREEZE: u64 = 50_000;
/// Chance that the cache has a value that is in a file.
const CACHED: u64 = 250_000;

impl State {
    fn change_hash(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Lookup::Found(old) = self.content.peek(key) {
            self.hash = self.hash.wrapping_sub(item_hash(key, &old));
        }
        self.hash = self.hash.wrapping_add(value.map_or(0, |value| item_hash(key, value)));
    }

    fn change(&mut self, key: &[u8], value: Option<&[u8]>, extent: Option<Extent>) {
        self.change_hash(key, value);
        let write = value.map_or(Write::Delete { key }, |value| Write::Put { key, value });
        let logged = extent.map(|extent| Logged { write: 0, extent });
        let set = WriteSet { applied: self.applied, writes: &[write], shared: &[] };
        let apply = |young: &mut Young| young.apply(&set, logged.as_slice());
        self.tallies.follow(&mut self.content.young, [key].into_iter(), apply);
    }

    fn apply(
        &mut self,
        set: &WriteSet<'_>,
        logged: &[Logged],
        headers: &[NewHeader],
        pointers: Vec<Renamed>,
    ) {
        assert!(set.applied.index > self.applied.index, "the applied position must grow");
        let string = |new: &NewHeader| match self.content.peek(&new.origin) {
            Lookup::Found(old) => with_header(&old, &new.header),
            _ => panic!("only a string gets a header"),
        };
        let strings = Vec::from_iter(headers.iter().map(string));
        self.applied = set.applied;
        self.content.young.apply(&WriteSet { writes: &[], ..*set }, &[]);
        let mut logged = logged.iter().peekable();
        for (position, write) in set.writes.iter().enumerate() {
            match write {
                Write::Put { key, value } => {
                    let extent = logged.next_if(|logged| logged.write == position).map(|it| it.extent);
                    let tail = |extent: &Extent| &value[value.len().saturating_sub(usize_of(extent.bytes))..];
                    if let Some(wrong) = extent.filter(|extent| !extent.is_intact(tail(extent))) {
                        value_files::report(LOGGED, format!("{wrong:?} is not the end of its value"));
                    }
                    self.logged.extend(extent);
                    self.change(key, Some(value), extent);
                }
                Write::Delete { key } => self.change(key, None, None),
                Write::DeleteRange { start, end } => {
                    let intact = Content { rot: Rot::default(), ..self.content.clone() };
                    let page = intact.scan(start, end, usize::MAX, usize::MAX).expect("nothing is damaged");
                    page.items.iter().for_each(|(key, _)| self.change(key, None, None));
                }
            }
        }
        assert_eq!(logged.next(), None, "logged values belong to puts, in their order");
        for ((new, pointer), string) in headers.iter().zip(&pointers).zip(strings) {
            self.change_hash(&new.key, Some(&string[..]));
            self.content.renamed.insert(pointer.stored.clone(), string);
        }
        let keys = headers.iter().map(|new| &new.key[..]);
        self.tallies.follow(&mut self.content.young, keys, |young| young.add_headers(headers, pointers));
        if self.rng.chance(FREEZE) {
            self.content.young.freeze();
        }
    }

    /// Notes that the stored state has a new version, which is not durable yet.
    fn note_version(&mut self) {
        self.unsynced.push(self.content.stored.clone());
    }

    fn sync(&mut self) {
        self.durable = self.content.stored.clone();
        self.unsynced.clear();
    }
}

impl SimEngine {
    /// Creates an empty engine.
    pub fn new(cold: u64, settings: Values, rng: Rng) -> SimEngine {
        let (folder, findings) = (Folder::open(Names::new()), Arc::<Findings>::default());
        let (young, renamed, stored, rot) = Default::default();
        let state = State {
            content: Content { young, renamed, stored, folder, rot, findings: findings.clone() },
            cache: cache::Cache::default(),
            tallies: Tallies::default(),
            applied: Applied::default(),
            hash: 0,
            durable: Stored::default(),
            unsynced: Vec::new(),
            destroyed: false,
            is_scrubbing: false,
            separates: false,
            log: None,
            logged: Vec::new(),
            separated_bytes: 0,
            settings,
            cold,
            fails: 0,
            rng,
        };
        SimEngine { ledger: Mutex::default(), leases: Leases::default(), findings, state: Mutex::new(state) }
    }

    /// Creates an empty engine for a checker: all values are in memory.
    pub fn plain() -> SimEngine {
        SimEngine::new(0, Values::default(), Rng::new(0, "plain"))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn live(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self.state();
        if state.destroyed { Err(StoreError::Destroyed { path: PathBuf::new() }) } else { Ok(state) }
    }

    /// Stores one table of young values, but does not make it durable. Returns false if there is none.
    pub fn store(&self) -> Result<bool, StoreError> {
        let mut ledger = self.ledger();
        let mut state = self.live()?;
        let Some((table, applied)) = state.content.young.freeze() else { return Ok(false) };
        state.check_tally();
        let separates = state.separates;
        drop(state);
        let separated = match separates {
            true => Separated::of(&table, self, &mut ledger, COPIED_BYTES_MIN)?,
            false => Separated::unchanged(&table),
        };
        let mut state = self.state();
        for (position, ((key, young), write)) in table.items().zip(separated.writes()).enumerate() {
            let mut item = young.to_bytes().map(|value| Item { value, pointer: None });
            if let (Some(item), Write::Put { value, .. }, true) =
                (&mut item, write, separated.pointer(position).is_some())
            {
                item.pointer = Some(Bytes::copy_from_slice(value));
                state.separated_bytes += u64_of(item.value.len());
            }
            state.content.stored.set(key, item);
        }
        for ((key, header), (_, pointer)) in table.headers().zip(separated.updated()) {
            let value = with_header(&state.content.stored.items[key].value, header);
            state
                .content
                .stored
                .set(key, Some(Item { value, pointer: Some(Bytes::copy_from_slice(pointer)) }));
        }
        follow_flush(&state.cache, 0, &table, &separated, applied.index.is_multiple_of(2));
        state.content.release(&table, applied);
        state.note_version();
        separated.note_stored(&mut ledger);
        ledger.check_invariants();
        Ok(true)
    }

    /// Simulates a crash: young values are lost, and any number of the last changes that were not synced. One of those
    /// may be the table that was being stored.
    pub fn crash(&self) {
        if self.state().content.young.has_frozen() {
            self.store().expect("a simulated engine always can");
        }
        let mut guard = self.state();
        let state = &mut *guard;
        let kept = state.rng.index(state.unsynced.len() + 1);
        let stored = state.unsynced[..kept].last().unwrap_or(&state.durable).clone();
        let names = state.content.folder.crash(&mut state.rng);
        state.log = None;
        drop(guard);
        stored.check(&names, "a restart");
        self.reopen(stored, names);
    }

    /// Replaces the content by a durable state.
    fn reopen(&self, stored: Stored, names: Names) {
        *self.ledger() = Ledger::open(names.keys().copied()).at(stored.applied.index, false);
        self.findings.clear();
        let mut state = self.state();
        state.content.folder.close();
        (state.cache, state.tallies) = Default::default();
        (state.applied, state.hash, state.separates) = (stored.applied, stored.hash, !names.is_empty());
        state.content =
            Content { young: Young::default(), stored, folder: Folder::open(names), ..state.content.clone() };
        state.sync();
    }

    /// Returns the hash of the content.
    pub fn hash(&self) -> u64 {
        self.state().hash
    }
}

impl StorageEngine for SimEngine {
    fn apply(&self, writes: &WriteSet<'_>) -> Result<(), StoreError> {
        self.live()?.apply(writes, &[], &[], Vec::new());
        Ok(())
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        Ok(self.live()?.applied)
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        Ok(self.live()?.durable.applied)
    }

    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        if tier == ReadTier::Memory {
            return Ok(match self.locate(key)? {
                Located::Known(lookup) => lookup,
                Located::InFile(_) => Lookup::NotInMemory,
            });
        }
        let content = &self.live()?.content;
        content.verify_lookup(key)?;
        let item = content.behind_pointer(key);
        item.map_or_else(|| Ok(content.peek(key)), |item| content.load(key, &item).map(Lookup::Found))
    }

    /// Nothing is applied in the meantime, because there is only one thread.
    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        drop(self.live()?);
        read(&|key, tier| self.get(key, tier));
        Ok(())
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.live()?.content.scan(start, end, limit, bytes_max)
    }

    fn visit_keys(&self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), StoreError> {
        // The visitor may read too.
        let page = self.live()?.content.scan_keys(start, end)?;
        let _ = page
            .items
            .iter()
            .try_for_each(|(key, value)| visit(key, Some(&value[..]).filter(|it| !it.is_empty())));
        Ok(())
    }

    fn view(&self) -> Result<Option<Arc<dyn StateView>>, StoreError> {
        Ok(Some(Arc::new(view::View::of(self)?)))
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
        while self.store()? {}
        let mut state = self.state();
        // The hash does not show it: only a digest of the whole content does.
        if Mutation::ExtraKey.is_active() && state.rng.coin() {
            let item = Item { value: Bytes::new(), pointer: None };
            state.content.stored.items.insert(Bytes::from_static(b"\x01\xff\0\0extra"), item);
        }
        state.sync();
        Ok(())
    }

    fn destroy(&self) -> Result<(), StoreError> {
        self.live()?.destroyed = true;
        self.reopen(Stored::default(), Names::new());
        Ok(())
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        Ok(StoreStats::default())
    }
}

impl EngineValueFiles for SimEngine {
    fn apply_logged(&self, writes: &WriteSet<'_>, logged: &[Logged]) -> Result<(), StoreError> {
        self.apply_with_headers(writes, Some(logged), &[])
    }

    fn takes_header(&self, key: &[u8], is_renamed: bool) -> Result<bool, StoreError> {
        headers::takes_header(self, key, is_renamed)
    }

    fn apply_with_headers(
        &self,
        writes: &WriteSet<'_>,
        logged: Option<&[Logged]>,
        headers: &[NewHeader],
    ) -> Result<(), StoreError> {
        let pointers = headers::pointers_of(self, headers)?;
        let mut state = self.live()?;
        state.separates |= logged.is_some();
        state.apply(writes, logged.unwrap_or_default(), headers, pointers);
        Ok(())
    }

    fn get_start(&self, key: &[u8], tier: ReadTier) -> Result<(Lookup, usize), StoreError> {
        let start = |content: &Content| {
            let item = content.behind_pointer(key).filter(|_| content.verify_lookup(key).is_ok())?;
            let pointer = item.pointer(key).filter(|pointer| pointer.has_start(key))?;
            let start = content.young.update(key, Bytes::copy_from_slice(pointer.head));
            Some((Lookup::Found(start), usize_of(pointer.extent.bytes)))
        };
        let start = start(&self.live()?.content);
        start.map_or_else(|| Ok((self.get(key, tier)?, 0)), Ok)
    }

    fn is_young(&self, _: &[u8]) -> bool {
        let state = &mut *self.state();
        !state.rng.chance(state.settings.cold_keys)
    }

    fn locate(&self, key: &[u8]) -> Result<Located, StoreError> {
        let mut state = self.live()?;
        let cold = state.cold;
        Ok(state.locate(key, &self.leases, cold))
    }

    fn seek(&self, key: &[u8]) -> Result<Located, StoreError> {
        Ok(self.live()?.seek(key, &self.leases))
    }

    fn seek_all(&self, keys: &[&[u8]]) -> Result<Option<Vec<Located>>, StoreError> {
        let mut state = self.live()?;
        Ok(Some(keys.iter().map(|key| state.seek(key, &self.leases)).collect()))
    }
}

impl EngineRepair for SimEngine {
    fn is_damaged(&self) -> bool {
        self.findings.count() > 0 || self.soundness().needs_copy
    }

    fn soundness(&self) -> Soundness {
        let (state, damaged_values) = (self.state(), u64_of(self.findings.count()));
        let (needs_copy, is_scrubbing) = (state.content.rot.needs_copy(), state.is_scrubbing);
        Soundness { needs_copy, damaged_values, is_scrubbing, ..Soundness::default() }
    }

    fn scrub(&self) {
        self.state().is_scrubbing = true;
    }

    fn rebuild(&self, _: bool, is_parked: bool) -> Result<repair::Rebuild, StoreError> {
        Ok(self.rebuild_tables(is_parked))
    }

    fn wanted_values(&self) -> Result<Wanted, StoreError> {
        self.store_renames()?;
        repair::wanted(self)
    }

    fn supply_values(&self, wanted: &[Held]) -> Result<Vec<Held>, StoreError> {
        repair::supply(self, wanted)
    }

    fn restore_values(&self, values: &[Held]) -> Result<usize, StoreError> {
        repair::restore(self, values)
    }

    fn renounce_value(&self, wanted: &Held) -> Result<Option<Held>, StoreError> {
        crate::store::values::lost::renounce(self, wanted)
    }
}

#[cfg(test)]
mod tests;
