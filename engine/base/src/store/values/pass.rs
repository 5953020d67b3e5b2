//! A pass of the collector over one replica: counts the live bytes of its files, and moves the survivors out of some.
//!
//! ```text
//! ┌▶ find pointers ──▶ copy their survivors ─▶ (the new file is full) seal it ─▶ point to it, some keys at a time ─┐
//! └────────────────────────────────────────────────────────────────────────────────────────────────────────────────┘
//!    after the last key: make the stored state durable ─▶ end the count
//! ```
//!
//! It finds the pointers in the replica's [catalog](super::catalog). Without one it scans all keys, and writes one.
//!
//! Each step is short, and flushes continue between the steps. After a crash at any point, a key has its old pointer or
//! its new one, and both files exist. The next count finds the file that is left over.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use foldhash::{HashMap, HashSet};
use raft::mutation::Mutation;

use super::catalog::{Sweep, Swept, Tally};
use super::output::{self, Output};
use super::pointer::Pointer;
use super::{Extent, FileId, ValueStore};
use crate::store::young::Key;
use crate::store::{META_TAG, StoreError, Write};
use crate::width::u64_of;

/// The limits of one step.
#[derive(Clone, Copy, Debug)]
pub struct Stride {
    /// Keys that it examines.
    pub keys: usize,
    /// Bytes that it copies.
    pub bytes: u64,
    /// Pointers that it replaces, while flushes wait.
    pub pointers: usize,
}

/// The result of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub copied_bytes: u64,
    pub is_done: bool,
}

/// The keys and extents of copied survivors may take this share of a file's size in memory. Very long keys take more,
/// because a small file would be merged again in each round.
const COPIED_PART: u64 = 8;

/// A value that is moved.
struct Survivor {
    key: Vec<u8>,
    head: Key,
    extent: Extent,
}

impl Survivor {
    fn new(key: &[u8], Pointer { head, extent }: Pointer<'_>) -> Survivor {
        Survivor { key: key.to_vec(), head: Key::from_slice(head), extent }
    }
}

/// Where a pass finds its next pointers.
enum Source {
    /// Among the stored keys, from this one on.
    Keys(Vec<u8>),
    Catalog(Box<Sweep>),
}

/// See the module's documentation. A pass that is dropped, or that has failed, leaves everything usable.
pub struct Pass<S: ValueStore> {
    victims: HashSet<FileId>,
    /// `None` after the last pointer.
    source: Option<Source>,
    /// `None` if the pass leaves no catalog.
    tally: Option<Tally>,
    counts: HashMap<FileId, u64>,
    /// During the first count after a start: the lengths of the files, to find those that are missing or truncated.
    lengths: Option<HashMap<FileId, u64>>,
    output: Option<Output<S>>,
    /// The survivors that were copied and have no new pointer yet, with their copies; and their size in memory.
    copied: Vec<(Survivor, Extent)>,
    copied_memory_bytes: u64,
}

impl<S: ValueStore> Pass<S> {
    /// Begins a pass that empties the files `victims`. A replica has one pass at a time.
    pub fn begin(store: &S, victims: BTreeSet<FileId>) -> Self {
        let mut ledger = store.ledger();
        ledger.begin_count();
        let (sweep, tally) = ledger.catalog.begin(|| store.create_scratch());
        let lengths = ledger.is_unknown().then(HashMap::default);
        drop(ledger);
        store.leases().victims().extend(victims.iter().copied());
        let source = match sweep {
            Some(sweep) => Source::Catalog(Box::new(sweep)),
            None => Source::Keys(vec![META_TAG + 1]),
        };
        Pass {
            victims: victims.into_iter().collect(),
            source: Some(source),
            tally,
            counts: HashMap::default(),
            lengths,
            output: None,
            copied: Vec::new(),
            copied_memory_bytes: 0,
        }
    }

    /// Returns the memory for the recent keys of the catalog; 0 unless the pass is reading one.
    pub fn sweep_bytes(&self) -> usize {
        match &self.source {
            Some(Source::Catalog(sweep)) => sweep.memory_bytes(),
            Some(Source::Keys(_)) | None => 0,
        }
    }

    /// Takes the next step. Must not be called again after an error, or when the pass is done.
    pub fn step(&mut self, store: &S, stride: Stride) -> Result<Progress, StoreError> {
        let is_last = self.source.is_none();
        let lacks_memory = self.copied_memory_bytes >= store.file_bytes() / COPIED_PART;
        let is_complete = |output: &mut Output<S>| {
            is_last || output.is_full(store) || (lacks_memory && !output.is_small(store))
        };
        if let Some(output) = self.output.take_if(is_complete) {
            let file = output.seal(store)?;
            let mut ledger = store.ledger();
            let since = |(survivor, _): &(Survivor, Extent)| ledger.since(survivor.extent.file);
            let since = self.copied.iter().map(since).try_fold(0, |latest, since| Some(since?.max(latest)));
            ledger.add_copies(file, 0, since);
            drop(ledger);
            output::sync_names(store)?;
            self.copied_memory_bytes = 0;
            // Neighbouring keys share the blocks of their tables.
            self.copied.sort_unstable_by(|(one, _), (other, _)| one.key.cmp(&other.key));
        } else if self.output.is_none() && !self.copied.is_empty() {
            self.point(store, stride.pointers)?;
        } else if let Some(source) = self.source.take() {
            let survivors = match source {
                Source::Keys(start) => self.scan(store, &start, stride)?,
                Source::Catalog(sweep) => self.sweep(store, sweep, stride),
            };
            return Ok(Progress { copied_bytes: self.copy(store, survivors)?, is_done: false });
        } else {
            self.end(store)?;
            return Ok(Progress { copied_bytes: 0, is_done: true });
        }
        Ok(Progress::default())
    }

    /// Counts a pointer. Returns true if it leads into a victim.
    fn count(&mut self, key: &[u8], pointer: Pointer<'_>) -> bool {
        let extent = pointer.extent;
        *self.counts.entry(extent.file).or_default() += u64::from(extent.bytes);
        self.tally.take_if(|tally| !tally.add(key, pointer));
        self.victims.contains(&extent.file)
    }

    /// Counts the pointers of some stored keys. Returns those into the victims.
    fn scan(&mut self, store: &S, start: &[u8], stride: Stride) -> Result<Vec<Survivor>, StoreError> {
        let (mut survivors, mut lost, mut keys, mut bytes) = (Vec::new(), Vec::new(), 0, 0);
        store.visit_stored(start, &mut |key, stored| {
            if keys >= stride.keys || bytes >= stride.bytes {
                self.source = Some(Source::Keys(key.to_vec()));
                return ControlFlow::Break(());
            }
            keys += 1;
            let stored = stored.unwrap_or_default();
            if let Some(pointer @ Pointer { extent, .. }) = Pointer::parse(key, stored) {
                let is_survivor = self.count(key, pointer);
                let is_lost = self.lengths.as_mut().is_some_and(|lengths| {
                    *lengths.entry(extent.file).or_insert_with(|| store.length_of(extent.file))
                        < u64::from(extent.offset) + u64::from(extent.bytes)
                });
                if is_lost {
                    lost.push((key.to_vec(), stored.to_vec()));
                } else if is_survivor {
                    bytes += u64::from(extent.bytes) + u64_of(key.len());
                    survivors.push(Survivor::new(key, pointer));
                }
            }
            ControlFlow::Continue(())
        })?;
        lost.iter().for_each(|(key, stored)| store.note_damage(key, stored));
        Ok(survivors)
    }

    /// Like [`Self::scan`], for some records of the catalog. If that is damaged, the pass begins again with a scan.
    fn sweep(&mut self, store: &S, mut sweep: Box<Sweep>, stride: Stride) -> Vec<Survivor> {
        let (mut survivors, mut bytes) = (Vec::new(), 0);
        let swept = sweep.step(stride.keys, |key, pointer| {
            if self.count(key, pointer) {
                bytes += u64::from(pointer.extent.bytes) + u64_of(key.len());
                survivors.push(Survivor::new(key, pointer));
            }
            if bytes >= stride.bytes { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        match swept {
            Swept::Partly => self.source = Some(Source::Catalog(sweep)),
            Swept::Wholly => {
                if let Some(tally) = &mut self.tally {
                    tally.keep(*sweep);
                }
            }
            Swept::Damaged => {
                tracing::warn!(
                    "cannot read a temporary file of the collector, which scans all keys instead; check the disk"
                );
                *self = Pass::begin(store, self.victims.iter().copied().collect());
                survivors.clear();
            }
        }
        survivors
    }

    /// Copies survivors into the new file. A damaged one stays where it is. Returns the number of bytes.
    fn copy(&mut self, store: &S, survivors: Vec<Survivor>) -> Result<u64, StoreError> {
        let extents: Vec<Extent> = survivors.iter().map(|survivor| survivor.extent).collect();
        let mut copies = vec![None; survivors.len()];
        store.read(&extents, &mut |position, data| {
            if let Some(data) = data {
                copies[position] =
                    Some(Output::append(&mut self.output, store, data, extents[position].crc32c)?);
            }
            Ok(())
        })?;
        let mut bytes = 0;
        for (survivor, copy) in survivors.into_iter().zip(copies) {
            let Some(copy) = copy else {
                let stored = store.stored_value(&survivor.key)?.unwrap_or_default();
                if Pointer::parse(&survivor.key, &stored).is_some_and(|it| it.extent == survivor.extent) {
                    store.note_damage(&survivor.key, &stored);
                }
                continue;
            };
            bytes += u64::from(copy.bytes);
            self.copied_memory_bytes += u64_of(size_of::<(Survivor, Extent)>() + survivor.key.len());
            self.copied.push((survivor, copy));
        }
        Ok(bytes)
    }

    /// Points some keys to their copies, unless they were overwritten or removed meanwhile. A key that has got a new
    /// header keeps it.
    fn point(&mut self, store: &S, count: usize) -> Result<(), StoreError> {
        let some = self.copied.split_off(self.copied.len().saturating_sub(count));
        let mut ledger = store.ledger();
        let mut pointers = Vec::with_capacity(some.len());
        for (Survivor { key, head, extent }, copy) in &some {
            *self.counts.entry(extent.file).or_default() -= u64::from(extent.bytes);
            let stored;
            let head = if ledger.catalog.is_unchanged(key) || Mutation::MoveOverwrittenValue.is_active() {
                Some(&head[..])
            } else {
                stored = store.stored_value(key)?.unwrap_or_default();
                Pointer::parse(key, &stored).filter(|it| it.extent == *extent).map(|it| it.head)
            };
            if let Some(head) = head {
                ledger.assert_in_use(copy.file);
                *self.counts.entry(copy.file).or_default() += u64::from(copy.bytes);
                pointers.push((&key[..], Pointer { head, extent: *copy }.stored()));
            }
        }
        let pointers = Vec::from_iter(pointers.iter().map(|(key, pointer)| (*key, &pointer[..])));
        store.repoint(&pointers)?;
        ledger.catalog.record(pointers.iter().map(|&(key, value)| Write::Put { key, value }), false);
        Ok(())
    }

    fn end(&mut self, store: &S) -> Result<(), StoreError> {
        let is_unused = |file: &FileId| self.counts.get(file).is_none_or(|bytes| *bytes == 0);
        let empties_any = store.ledger().files().any(|(file, need)| need.added == 0 && is_unused(&file));
        // After a crash, the replica would point into these files again.
        if empties_any && !Mutation::DropFileBeforeFlush.is_active() {
            store.sync_stored()?;
        }
        let counts = self.counts.drain().collect();
        let mut ledger = store.ledger();
        ledger.catalog.end(self.tally.take());
        ledger.end_count(&counts, store.leases());
        Ok(())
    }
}
