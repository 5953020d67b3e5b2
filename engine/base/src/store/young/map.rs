//! A hash map of byte strings whose clones share their memory, and which can be read in key order.
//!
//! ```text
//! hash ─▶ one of 256 parts of the index ─▶ id ─▶ group ─▶ chunk ─▶ entry: key and value
//! ```
//!
//! The id of a key is the number of keys before it, and never changes. A write changes its entry in place; if a clone
//! shares the chunk or the part, it copies these few kilobytes first. Each part grows by itself, so no write waits for
//! the whole index to be rebuilt. Writes keep no order: the readers that need one make it.
//!
//! Invariants:
//! - No result depends on the hashes, which have a random seed.
//! - Of a map and its clones, only the one with the most keys gets new ones. So they agree on all ids.

use std::hash::BuildHasher;
use std::hint::select_unpredictable;
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};
use std::{array, iter};

use foldhash::quality::RandomState;
use imbl::OrdMap;

use super::Key;
use crate::store::{META_TAG, ROW_TAG};
use crate::width::usize_of;

const CHUNK_ENTRIES: usize = 32;
const GROUP_CHUNKS: usize = 64;
const GROUP_ENTRIES: usize = CHUNK_ENTRIES * GROUP_CHUNKS;
const PARTS: usize = 1 << u8::BITS;
const SLOTS_MIN: usize = 8;
/// About as many cache misses as a CPU can wait for at once.
pub(super) const PREPARED_KEYS: usize = 16;
/// The least keys of the classes: the records of the engine and the state machine, users' keys, and rows.
const CLASS_STARTS: [&[u8]; 3] = [&[], &[META_TAG + 1], &[ROW_TAG]];

type Chunk<V> = Arc<[(Key, V); CHUNK_ENTRIES]>;

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub(super) struct Map<V> {
    hasher: RandomState,
    /// Empty until the first write.
    parts: Arc<Vec<Part>>,
    groups: Vec<Arc<[Chunk<V>; GROUP_CHUNKS]>>,
    len: u32,
    /// For each class of keys. The state machine often scans its own records, and rows, and must not wait until the
    /// users' keys are sorted.
    orders: Arc<[Mutex<Order>; CLASS_STARTS.len()]>,
}

/// A hash table of ids, with linear probing. The number of slots is a power of two, and a quarter of them is free.
#[derive(Clone, Debug)]
struct Part {
    slots: Arc<[Slot]>,
    used: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    hash: u32,
    id: u32,
}

/// The part of a key, and its hash there.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Hash(u8, u32);

const FREE: Slot = Slot { hash: 0, id: u32::MAX };

/// The keys that scans have needed so far. A map and its clones share it, so each key is sorted once.
#[derive(Debug, Default)]
struct Order {
    ids: OrdMap<Key, u32>,
    /// The first id that `ids` does not cover.
    end: u32,
}

impl<V: Clone + Default> Map<V> {
    pub fn len(&self) -> usize {
        usize_of(self.len)
    }

    pub fn get(&self, key: &[u8]) -> Option<&V> {
        if self.len == 0 {
            return None;
        }
        self.find(key, self.hash(key)).map(|id| &self.entry(id).1)
    }

    /// Returns the hashes of up to [`PREPARED_KEYS`] keys, and brings their slots and entries into the CPU's cache. The
    /// loads of each loop do not depend on each other, so their misses overlap; those of whole writes do not.
    pub fn prepare<'a>(&mut self, keys: impl ExactSizeIterator<Item = &'a [u8]>) -> [Hash; PREPARED_KEYS] {
        if self.parts.is_empty() {
            self.parts = Arc::new(vec![Part { slots: Arc::new([FREE; SLOTS_MIN]), used: 0 }; PARTS]);
        }
        let (count, mut hashes, mut ids) = (keys.len(), [Hash::default(); PREPARED_KEYS], [0; PREPARED_KEYS]);
        hashes.iter_mut().zip(keys).for_each(|(hash, key)| *hash = self.hash(key));
        let Some(last) = self.len.checked_sub(1) else { return hashes };
        for Hash(part, hash) in &hashes[..count] {
            let slots = &self.parts[usize::from(*part)].slots;
            prefetch_count(slots);
            cpu_cache::load_line(slots.as_ptr().wrapping_add(usize_of(*hash) & (slots.len() - 1)));
        }
        // New keys get the entries behind the last one.
        let (chunk, at) = self.chunk(last);
        cpu_cache::load(&chunk[at..CHUNK_ENTRIES.min(at + count / 2)]);
        for (id, Hash(part, hash)) in ids.iter_mut().zip(&hashes[..count]) {
            let slots = &self.parts[usize::from(*part)].slots[..];
            // A mispredicted branch would wait for the load. Few keys are further from their first slot.
            let near = probes(*hash, slots.len()).take(3).map(|at| slots[at]);
            *id = near.fold(last, |id, slot| select_unpredictable(slot.hash == *hash, slot.id, id).min(last));
        }
        for id in &ids[..count] {
            let (chunk, at) = self.chunk(*id);
            prefetch_count(chunk);
            cpu_cache::load(&chunk[at]);
        }
        hashes
    }

    /// Returns the value of a key, and whether the key is new. A new key has the default value. `hash` comes from
    /// [`Self::prepare`].
    pub fn get_or_insert(&mut self, key: &[u8], hash: Hash) -> (&mut V, bool) {
        if let Some(id) = self.find(key, hash) {
            return (&mut self.entry_mut(id).1, false);
        }
        let id = self.len;
        self.len = id.checked_add(1).expect("a table is flushed long before it has 2^32 keys");
        Arc::make_mut(&mut self.parts)[usize::from(hash.0)].insert(Slot { hash: hash.1, id });
        if usize_of(id) == self.groups.len() * GROUP_ENTRIES {
            let empty = Arc::new(array::from_fn(|_| Default::default()));
            self.groups.push(Arc::new(array::from_fn(|_| Arc::clone(&empty))));
        }
        let entry = self.entry_mut(id);
        entry.0 = Key::from_slice(key);
        (&mut entry.1, true)
    }

    /// Returns the key and the value with an id.
    pub fn entry(&self, id: u32) -> &(Key, V) {
        let (chunk, at) = self.chunk(id);
        &chunk[at]
    }

    /// Returns all ids in key order. Takes long.
    pub(crate) fn sorted_ids(&self) -> Vec<u32> {
        self.sorted(0..self.len)
    }

    /// Calls `read` with the entries of `[start, end)` in key order. Sorts the keys that no earlier call has needed.
    pub fn with_range<T>(
        &self,
        start: &[u8],
        end: &[u8],
        read: impl FnOnce(&mut dyn Iterator<Item = &(Key, V)>) -> T,
    ) -> T {
        let is_needed = |class: usize| class >= class_of(start) && CLASS_STARTS[class] < end;
        let orders: [_; CLASS_STARTS.len()] =
            array::from_fn(|class| is_needed(class).then(|| self.order(class)));
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let ids = orders.iter().flatten().flat_map(|order| order.range::<_, [u8]>(bounds));
        let entry = |(key, id): (&Key, &u32)| {
            let entry = self.entry(*id);
            assert!(entry.0 == *key, "a map and its clones agree on all ids");
            entry
        };
        // A later clone may have added keys that this one does not have.
        read(&mut ids.filter(|(_, id)| **id < self.len).map(entry))
    }

    /// Returns the ids of all keys of a class.
    fn order(&self, class: usize) -> OrdMap<Key, u32> {
        let mut order = self.orders[class].lock().unwrap_or_else(PoisonError::into_inner);
        let new = (order.end..self.len).filter(|id| class_of(&self.entry(*id).0) == class);
        // The tree takes sorted keys faster.
        order.ids.extend(self.sorted(new).into_iter().map(|id| (self.entry(id).0.clone(), id)));
        order.end = order.end.max(self.len);
        order.ids.clone()
    }

    fn sorted(&self, ids: impl Iterator<Item = u32>) -> Vec<u32> {
        // Most comparisons are decided by the first bytes, and then read no entry.
        let head = |key: &[u8]| u128::from_be_bytes(array::from_fn(|at| key.get(at).copied().unwrap_or(0)));
        let key = |id| &self.entry(id).0[..];
        let mut heads: Vec<_> = ids.map(|id| (head(key(id)), id)).collect();
        heads.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| key(a.1).cmp(key(b.1))));
        heads.iter().map(|(_, id)| *id).collect()
    }

    fn hash(&self, key: &[u8]) -> Hash {
        let [a, b, c, d, .., part] = self.hasher.hash_one(key).to_le_bytes();
        Hash(part, u32::from_le_bytes([a, b, c, d]))
    }

    fn find(&self, key: &[u8], Hash(part, hash): Hash) -> Option<u32> {
        let slots = &self.parts[usize::from(part)].slots[..];
        let mut used = probes(hash, slots.len()).map(|at| slots[at]).take_while(|slot| *slot != FREE);
        used.find(|slot| slot.hash == hash && self.entry(slot.id).0[..] == *key).map(|slot| slot.id)
    }

    /// Returns the chunk of an entry, and its position there.
    fn chunk(&self, id: u32) -> (&Chunk<V>, usize) {
        let id = usize_of(id);
        (&self.groups[id / GROUP_ENTRIES][id / CHUNK_ENTRIES % GROUP_CHUNKS], id % CHUNK_ENTRIES)
    }

    fn entry_mut(&mut self, id: u32) -> &mut (Key, V) {
        let id = usize_of(id);
        let group = Arc::make_mut(&mut self.groups[id / GROUP_ENTRIES]);
        &mut Arc::make_mut(&mut group[id / CHUNK_ENTRIES % GROUP_CHUNKS])[id % CHUNK_ENTRIES]
    }
}

impl Part {
    fn insert(&mut self, slot: Slot) {
        let place = |slots: &mut [Slot], slot: Slot| {
            let free = probes(slot.hash, slots.len()).find(|at| slots[*at] == FREE);
            slots[free.expect("the probes do not end")] = slot;
        };
        self.used += 1;
        if self.used > self.slots.len() / 4 * 3 {
            let larger = iter::repeat_n(FREE, 2 * self.slots.len()).collect();
            let old = std::mem::replace(&mut self.slots, larger);
            let slots = Arc::make_mut(&mut self.slots);
            old.iter().filter(|slot| **slot != FREE).for_each(|slot| place(slots, *slot));
        }
        place(Arc::make_mut(&mut self.slots), slot);
    }
}

/// Starts to load the reference count, which a write checks. It lies just before the value.
fn prefetch_count<T: ?Sized>(shared: &Arc<T>) {
    cpu_cache::load_line(Arc::as_ptr(shared).cast::<u8>().wrapping_sub(1));
}

fn class_of(key: &[u8]) -> usize {
    CLASS_STARTS[1..].iter().filter(|start| **start <= key).count()
}

/// Returns the positions at which a hash may be, among this many slots.
fn probes(hash: u32, slots: usize) -> impl Iterator<Item = usize> {
    (usize_of(hash)..).map(move |at| at & (slots - 1))
}
