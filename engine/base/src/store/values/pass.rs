//! A pass of the collector over one replica: counts the live bytes of its files, and moves the survivors out of some.
//!
//! ```text
//! ┌▶ scan some keys ─▶ copy their survivors ─▶ (the new file is full) seal it ─▶ point to it, some keys at a time ─┐
//! └────────────────────────────────────────────────────────────────────────────────────────────────────────────────┘
//!    after the last key: make the stored state durable ─▶ end the count
//! ```
//!
//! Each step is short, and flushes continue between the steps. After a crash at any point, a key has its old pointer or
//! its new one, and both files exist. The next count finds the file that is left over.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use foldhash::{HashMap, HashSet};
use raft::mutation::AddedMutation;

use super::output::{self, Output};
use super::pointer::Pointer;
use super::{Extent, FileId, ValueStore};
use crate::store::{META_TAG, StoreError};
use crate::width::u64_of;

/// The limits of one step.
#[derive(Clone, Copy, Debug)]
pub struct Stride {
    /// Keys that it scans.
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

/// The keys and pointers of copied survivors may take this share of a file's size in memory. Very long keys take more,
/// because a small file would be merged again in each round.
const COPIED_PART: u64 = 4;

/// A value that is moved.
struct Survivor {
    key: Vec<u8>,
    /// Its pointer, as it was stored; and the replica's number of changes before that was read.
    stored: Vec<u8>,
    changes: u64,
}

impl Survivor {
    fn pointer(&self) -> Pointer<'_> {
        Pointer::parse(&self.key, &self.stored).expect("it was parsed when it was found")
    }
}

/// See the module's documentation. A pass that is dropped, or that has failed, leaves everything usable.
pub struct Pass<S: ValueStore> {
    victims: HashSet<FileId>,
    /// The next key to scan; `None` after the last one.
    next_key: Option<Vec<u8>>,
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
        store.ledger().begin_count();
        store.leases().victims().extend(victims.iter().copied());
        let (next_key, counts) = (Some(vec![META_TAG + 1]), HashMap::default());
        let victims = victims.into_iter().collect();
        let lengths = store.ledger().is_unknown().then(HashMap::default);
        Pass { victims, next_key, counts, lengths, output: None, copied: Vec::new(), copied_memory_bytes: 0 }
    }

    /// Takes the next step. Must not be called again after an error, or when the pass is done.
    pub fn step(&mut self, store: &S, stride: Stride) -> Result<Progress, StoreError> {
        let is_last = self.next_key.is_none();
        let lacks_memory = self.copied_memory_bytes >= store.file_bytes() / COPIED_PART;
        let is_complete = |output: &mut Output<S>| {
            is_last || output.is_full(store) || (lacks_memory && !output.is_small(store))
        };
        if let Some(output) = self.output.take_if(is_complete) {
            let file = output.seal(store)?;
            let mut ledger = store.ledger();
            let since = |(survivor, _): &(Survivor, Extent)| ledger.since(survivor.pointer().extent.file);
            let since = self.copied.iter().map(since).try_fold(0, |latest, since| Some(since?.max(latest)));
            ledger.add_copies(file, 0, since);
            drop(ledger);
            output::sync_names(store)?;
            self.copied_memory_bytes = 0;
        } else if self.output.is_none() && !self.copied.is_empty() {
            self.point(store, stride.pointers)?;
        } else if let Some(start) = self.next_key.take() {
            let survivors = self.scan(store, &start, stride)?;
            return Ok(Progress { copied_bytes: self.copy(store, survivors)?, is_done: false });
        } else {
            self.end(store)?;
            return Ok(Progress { copied_bytes: 0, is_done: true });
        }
        Ok(Progress::default())
    }

    /// Counts the pointers of some keys. Returns those into the victims.
    fn scan(&mut self, store: &S, start: &[u8], stride: Stride) -> Result<Vec<Survivor>, StoreError> {
        let (mut survivors, mut keys, mut bytes) = (Vec::new(), 0, 0);
        let (changes, mut lost) = (store.ledger().changes(), Vec::new());
        let lengths = self.lengths.as_mut();
        let mut is_lost = lengths.map(|lengths| {
            move |Extent { file, offset, bytes, .. }| {
                *lengths.entry(file).or_insert_with(|| store.length_of(file))
                    < u64::from(offset) + u64::from(bytes)
            }
        });
        store.visit_stored(start, &mut |key, stored| {
            if keys >= stride.keys || bytes >= stride.bytes {
                self.next_key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            keys += 1;
            let stored = stored.unwrap_or_default();
            if let Some(Pointer { extent, .. }) = Pointer::parse(key, stored) {
                *self.counts.entry(extent.file).or_default() += u64::from(extent.bytes);
                if is_lost.as_mut().is_some_and(|is_lost| is_lost(extent)) {
                    lost.push((key.to_vec(), stored.to_vec()));
                } else if self.victims.contains(&extent.file) {
                    bytes += u64::from(extent.bytes) + u64_of(key.len());
                    survivors.push(Survivor { key: key.to_vec(), stored: stored.to_vec(), changes });
                }
            }
            ControlFlow::Continue(())
        })?;
        lost.iter().for_each(|(key, stored)| store.note_damage(key, stored));
        Ok(survivors)
    }

    /// Copies survivors into the new file. A damaged one stays where it is. Returns the number of bytes.
    fn copy(&mut self, store: &S, survivors: Vec<Survivor>) -> Result<u64, StoreError> {
        let extents: Vec<Extent> = survivors.iter().map(|survivor| survivor.pointer().extent).collect();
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
                store.note_damage(&survivor.key, &survivor.stored);
                continue;
            };
            bytes += u64::from(copy.bytes);
            self.copied_memory_bytes +=
                u64_of(size_of::<(Survivor, Extent)>() + survivor.key.len() + survivor.stored.len());
            self.copied.push((survivor, copy));
        }
        Ok(bytes)
    }

    /// Points some keys to their copies, unless they were overwritten or removed since the scan. A key that has got a new
    /// header keeps it.
    fn point(&mut self, store: &S, count: usize) -> Result<(), StoreError> {
        let some = self.copied.split_off(self.copied.len().saturating_sub(count));
        let ledger = store.ledger();
        let mut pointers = Vec::with_capacity(some.len());
        for (survivor, copy) in &some {
            let extent = survivor.pointer().extent;
            *self.counts.entry(extent.file).or_default() -= u64::from(extent.bytes);
            let stored;
            let pointer =
                if survivor.changes == ledger.changes() || AddedMutation::MoveOverwrittenValue.is_active() {
                    Some(survivor.pointer())
                } else {
                    stored = store.stored_value(&survivor.key)?;
                    stored.as_deref().and_then(|stored| Pointer::parse(&survivor.key, stored))
                };
            if let Some(Pointer { head, .. }) = pointer.filter(|it| it.extent == extent) {
                ledger.assert_in_use(copy.file);
                *self.counts.entry(copy.file).or_default() += u64::from(copy.bytes);
                pointers.push((&survivor.key[..], Pointer { head, extent: *copy }.stored()));
            }
        }
        store.repoint(&pointers.iter().map(|(key, pointer)| (*key, &pointer[..])).collect::<Vec<_>>())
    }

    fn end(&mut self, store: &S) -> Result<(), StoreError> {
        let is_emptied = |file: &FileId| self.counts.get(file).is_none_or(|bytes| *bytes == 0);
        let empties_any = store.ledger().files().any(|(file, _)| is_emptied(&file));
        // After a crash, the replica would point into these files again.
        if empties_any && !AddedMutation::DropFileBeforeFlush.is_active() {
            store.sync_stored()?;
        }
        let counts = self.counts.drain().collect();
        store.ledger().end_count(&counts, store.leases());
        Ok(())
    }
}
