//! A direct-mapped index of the rows of collections that are young or cached.
//!
//! A command on a large collection reads several pages, one after the other. The search for each among the young values and in
//! the cache misses the CPU's cache up to five times. The rows of a body have consecutive numbers, so this index reads one
//! cache line.
//!
//! Invariants:
//! - A slot has the latest state of its row. So a database sets slots only while its young values are locked. Anyone may clear
//!   a slot at any time.
//! - A slot is cleared when its row is neither young nor cached any more, because no budget would count the row's memory.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use bytes::Bytes;
use foldhash::fast::FixedState;

use super::tidy::lock;
use crate::store::ROW_TAG;
use crate::width::usize_of;

/// The index has a slot for this many bytes of the cache: half of a full leaf.
const ROW_BYTES: usize = 2048;
/// Number of slots that are allocated together, at their first use.
const CHUNK_SLOTS: usize = 1024;
/// The cache does not see the lookups here. So a slot expires when the cache has evicted this part of its memory: the next
/// lookup asks the cache, and so marks the row as used.
const EPOCH_PART: usize = 16;

/// A row of a database, in few enough bytes that a slot is one cache line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RowId {
    name: [u8; 4],
    body: [u8; 14],
    row: [u8; 5],
}

impl RowId {
    /// `name` is that of the database in the cache. Returns `None` for other keys, and for numbers that do not fit.
    #[inline]
    pub fn of(name: u64, key: &[u8]) -> Option<RowId> {
        let [ROW_TAG, body @ .., 0, 0, 0, a, b, c, d, e] = *<&[u8; 23]>::try_from(key).ok()? else {
            return None;
        };
        let name = u32::try_from(name).ok().filter(|name| *name != 0)?.to_le_bytes();
        Some(RowId { name, body, row: [a, b, c, d, e] })
    }
}

struct Row {
    id: RowId,
    epoch: u8,
    bytes: Bytes,
}

#[derive(Default)]
#[repr(align(64))]
struct Slot(Mutex<Option<Row>>);
const _: () = assert!(size_of::<Slot>() == 64);

/// See the module's documentation.
pub(super) struct RowIndex {
    chunks: Vec<OnceLock<Box<[Slot]>>>,
    allocated_chunks: AtomicUsize,
    evicted_bytes: AtomicUsize,
    /// The binary logarithm of the bytes that are evicted in an epoch.
    epoch_shift: u32,
}

impl RowIndex {
    /// Returns an index for this much memory of rows.
    pub fn new(bytes: usize) -> RowIndex {
        let chunks = (0..=bytes / ROW_BYTES / CHUNK_SLOTS).map(|_| OnceLock::new()).collect();
        let epoch_shift = (bytes / EPOCH_PART).max(1).ilog2();
        RowIndex {
            chunks,
            allocated_chunks: AtomicUsize::new(0),
            evicted_bytes: AtomicUsize::new(0),
            epoch_shift,
        }
    }

    #[inline]
    pub fn get(&self, id: RowId) -> Option<Bytes> {
        let (epoch, slot) = (self.epoch(), lock(&self.slot(id)?.0));
        let row = slot.as_ref().filter(|row| row.id == id && row.epoch == epoch)?;
        redis::prefetch_row(&row.bytes);
        Some(row.bytes.clone())
    }

    pub fn set(&self, id: RowId, bytes: Bytes) {
        let (chunk, at) = self.position(id);
        let slots = chunk.get_or_init(|| {
            self.allocated_chunks.fetch_add(1, Ordering::Relaxed);
            (0..CHUNK_SLOTS).map(|_| Slot::default()).collect()
        });
        *lock(&slots[at].0) = Some(Row { id, epoch: self.epoch(), bytes });
    }

    pub fn clear(&self, id: RowId) {
        if let Some(slot) = self.slot(id) {
            lock(&slot.0).take_if(|row| row.id == id);
        }
    }

    /// Notes that the cache has evicted a value, which may be a row.
    pub fn note_evicted(&self, id: Option<RowId>, bytes: usize) {
        // Without collections, the cores share no counter.
        if self.bytes() > 0 {
            self.evicted_bytes.fetch_add(bytes, Ordering::Relaxed);
            id.into_iter().for_each(|id| self.clear(id));
        }
    }

    /// Clears the slots of whole databases.
    pub fn clear_names(&self, is_retired: impl Fn(u64) -> bool) {
        for slot in self.chunks.iter().filter_map(OnceLock::get).flatten() {
            lock(&slot.0).take_if(|row| is_retired(u32::from_le_bytes(row.id.name).into()));
        }
    }

    /// Returns the memory of the slots.
    pub fn bytes(&self) -> usize {
        self.allocated_chunks.load(Ordering::Relaxed) * CHUNK_SLOTS * size_of::<Slot>()
    }

    #[inline]
    fn epoch(&self) -> u8 {
        (self.evicted_bytes.load(Ordering::Relaxed) >> self.epoch_shift).to_le_bytes()[0]
    }

    #[inline]
    fn slot(&self, id: RowId) -> Option<&Slot> {
        let (chunk, at) = self.position(id);
        chunk.get().map(|slots| &slots[at])
    }

    #[inline]
    fn position(&self, RowId { name, body, row: [_, row @ ..] }: RowId) -> (&OnceLock<Box<[Slot]>>, usize) {
        let first = FixedState::default().hash_one((u32::from_le_bytes(name), body));
        let position = usize_of(first.wrapping_add(u32::from_be_bytes(row).into()));
        (&self.chunks[position / CHUNK_SLOTS % self.chunks.len()], position % CHUNK_SLOTS)
    }
}
