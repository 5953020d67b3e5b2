//! The node's cache of the values in value files, of their pointers, and of the small values that were read twice, by key. A hit needs no
//! lookup in RocksDB, which would ask the filter of each recent flush. Pointers are small, so they cover far more keys than the values do.
//!
//! The cache [mirrors](crate::store::values::cache) the *stored* state. The collector updates it before it drops a file.
//! It shares its memory with RocksDB's caches: see [`super::division`].

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, Equivalent, OptionsBuilder, Weighter};
use smallvec::SmallVec;

use super::caches::Count;
use super::tidy::lock;
use crate::host::striped::Striped;
use crate::store::values::cache::KeyCache;
use crate::store::young::Key;
use crate::width::{u64_of, usize_of};

/// Memory of an item in addition to its key and value.
const ITEM_BYTES: usize = 192;
/// Usual number of items in a part, which has a lock of its own. A part for values must be large enough for the longest ones.
const PART_ITEMS: usize = 16 << 10;
/// The size of the values for which the cache's history of evicted keys is dimensioned.
const USUAL_VALUE_BYTES: usize = 4096;
/// The cache is at most this part smaller than it could be. It has a least size, because at zero it would forget its
/// proportions.
const MARGIN_PART: usize = 8;
const BYTES_MIN: usize = 1 << 20;
/// Share of the cache for values that were read again. The rest has the newest ones.
const HOT_SHARE: f64 = 0.85;

/// The cache remembers one small value that it has not taken for so many of its bytes.
const OFFER_BYTES: usize = 256;

/// Pointers may take this part of the memory for large values.
const POINTERS_PART: usize = 4;
/// The blob cache gets at most this many times the size of the blob files, which may be compressed, plus this part of the
/// memory for the first ones.
const BLOB_FILES_TIMES: usize = 4;
const FIRST_BLOBS_PART: usize = 16;

/// A pointer, as it is stored. One with the header of a record needs no allocation.
pub(super) type StoredPointer = SmallVec<[u8; 47]>;

type Pointers = Cache<Owned, StoredPointer, Memory>;

/// A database's name in the cache, and a key.
#[derive(PartialEq, Eq, Hash)]
struct Owned(u64, Key);

#[derive(Hash)]
struct Borrowed<'a>(u64, &'a [u8]);

impl Equivalent<Owned> for Borrowed<'_> {
    fn equivalent(&self, owned: &Owned) -> bool {
        self.0 == owned.0 && *self.1 == owned.1[..]
    }
}

/// A cached value. The cache clones it for a reader, which will need its first bytes.
struct Cached(Bytes);

impl Clone for Cached {
    fn clone(&self) -> Cached {
        redis::prefetch_row(&self.0);
        Cached(self.0.clone())
    }
}

#[derive(Clone)]
struct Memory;

impl Weighter<Owned, Cached> for Memory {
    fn weight(&self, key: &Owned, value: &Cached) -> u64 {
        u64_of(ValueCache::item_bytes(&key.1, &value.0))
    }
}

impl Weighter<Owned, StoredPointer> for Memory {
    fn weight(&self, key: &Owned, pointer: &StoredPointer) -> u64 {
        let allocated = |spilled, bytes| if spilled { bytes + bytes / 4 } else { 0 };
        u64_of(
            ITEM_BYTES
                + allocated(key.1.spilled(), key.1.len())
                + allocated(pointer.spilled(), pointer.len()),
        )
    }
}

/// Returns a cache of `bytes`, for items of about `item_bytes`.
fn cache_of<T: Clone>(bytes: usize, item_bytes: usize) -> Cache<Owned, T, Memory>
where
    Memory: Weighter<Owned, T>,
{
    let options = OptionsBuilder::new()
        .weight_capacity(u64_of(bytes.max(1)))
        .estimated_items_capacity(bytes / item_bytes + 1)
        .shards((bytes / item_bytes / PART_ITEMS).clamp(1, 256))
        .hot_allocation(HOT_SHARE)
        .build()
        .expect("all options are set, and in their ranges");
    Cache::with_options(options, Memory, DefaultHashBuilder::default(), DefaultLifecycle::default())
}

/// See the module's documentation.
pub(super) struct ValueCache {
    items: Cache<Owned, Cached, Memory>,
    /// All parts have the same cache. They are locked for writing only to replace it, and then all together.
    pointers: Striped<RwLock<Arc<Pointers>>>,
    /// The values that reads have found here, and in their files; and the pointers that they have found here.
    pub hits: Count,
    pub misses: Count,
    pub pointer_hits: Count,
    /// By the hash of a key: other bits of the hash of the last small value that was offered.
    offered: Box<[AtomicU16]>,
    next_name: AtomicU64,
    /// Former names that may still have pointers.
    retired: Mutex<BTreeSet<u64>>,
    /// The memory for large values, and the blob cache with its part of it.
    bytes: usize,
    blobs: rocksdb::Cache,
    blob_bytes: AtomicUsize,
}

impl ValueCache {
    /// `spare_bytes` is the size of the write buffer. Call [`Self::resize`] next.
    pub fn new(bytes: usize, spare_bytes: usize) -> ValueCache {
        let pointers = Arc::new(cache_of(bytes / POINTERS_PART, ITEM_BYTES));
        ValueCache {
            items: cache_of(bytes + spare_bytes, USUAL_VALUE_BYTES),
            pointers: Striped::with(|| RwLock::new(Arc::clone(&pointers))),
            hits: Count::default(),
            misses: Count::default(),
            pointer_hits: Count::default(),
            offered: (0..=(bytes + spare_bytes) / OFFER_BYTES).map(|_| AtomicU16::new(0)).collect(),
            next_name: AtomicU64::new(1),
            retired: Mutex::default(),
            bytes,
            blobs: rocksdb::Cache::new_lru_cache(bytes),
            blob_bytes: AtomicUsize::new(bytes),
        }
    }

    /// Returns RocksDB's cache of the values in blob files.
    pub fn blobs(&self) -> &rocksdb::Cache {
        &self.blobs
    }

    /// Divides the memory in the ratio of the data in blob files and in value files. Call [`Self::resize`] next.
    pub fn divide(&self, in_blob_files: u64, in_value_files: u64) {
        let bytes = self.bytes.saturating_sub(usize_of(self.pointers().weight()));
        let all = u128::from(in_blob_files) + u128::from(in_value_files);
        let share = (u128::from(u64_of(bytes)) * u128::from(in_blob_files)).checked_div(all);
        let share = share.and_then(|share| usize::try_from(share).ok()).unwrap_or(bytes);
        let share = share.min(
            usize_of(in_blob_files).saturating_mul(BLOB_FILES_TIMES).saturating_add(bytes / FIRST_BLOBS_PART),
        );
        if self.blob_bytes.swap(share, Ordering::Relaxed) != share {
            self.blobs.clone().set_capacity(share);
        }
    }

    /// Returns the memory that values share with blocks: the unused bytes of the write buffer, and those that pointers and
    /// blobs leave.
    pub fn shared_bytes(&self, spare_bytes: usize) -> usize {
        let taken = self.blob_bytes.load(Ordering::Relaxed) + usize_of(self.pointers().weight());
        (self.bytes + spare_bytes).saturating_sub(taken)
    }

    /// Sets the memory for values. The parts have a fixed size, so none is locked for longer on a larger node.
    pub fn resize(&self, bytes: usize) {
        // Each change rounds the proportions of the cache down, so the size leaves a margin in both directions.
        if !(bytes - bytes / MARGIN_PART..=bytes).contains(&usize_of(self.items.capacity())) {
            self.items.set_capacity(u64_of((bytes - bytes / MARGIN_PART / 2).max(BYTES_MIN)));
        }
    }

    /// Sets the limit of pointers to the first one, halved so many times. A lower limit empties their cache: the pointers
    /// lie in its table, which eviction does not shrink.
    pub(crate) fn limit_pointers(&self, halvings: u32) {
        let bytes = u64_of(((self.bytes / POINTERS_PART) >> halvings).max(1));
        if bytes < self.pointers().capacity() {
            let empty = Arc::new(cache_of::<StoredPointer>(self.bytes / POINTERS_PART, ITEM_BYTES));
            empty.set_capacity(bytes);
            // It is freed only after the locks.
            let _former = Arc::clone(&self.pointers());
            let parts = self.pointers.all().map(|part| part.write().unwrap_or_else(PoisonError::into_inner));
            let mut parts = Vec::from_iter(parts);
            parts.iter_mut().for_each(|part| **part = Arc::clone(&empty));
        }
        self.pointers().set_capacity(bytes);
    }

    pub(crate) fn pointer_limit_and_used_bytes(&self) -> (usize, usize) {
        let pointers = self.pointers();
        (usize_of(pointers.capacity()), usize_of(pointers.weight()))
    }

    /// Returns a name under which nothing is cached; never 0. The values of former names are evicted in time.
    pub(crate) fn new_name(&self) -> u64 {
        self.next_name.fetch_add(1, Ordering::Relaxed)
    }

    /// Notes that a name is no longer used.
    pub fn retire(&self, name: u64) {
        lock(&self.retired).insert(name);
    }

    /// Removes the pointers of former names. Values cannot evict them, so they might keep their memory for ever.
    pub(crate) fn forget_retired(&self) {
        let retired = std::mem::take(&mut *lock(&self.retired));
        if !retired.is_empty() {
            self.pointers().retain(|key, _| !retired.contains(&key.0));
        }
    }

    /// Like [`KeyCache::store`], for a value that a read has fetched from its file.
    pub fn insert(&self, name: u64, key: &[u8], value: Bytes) {
        self.misses.add(1);
        self.store(name, key, value);
    }

    /// Stores a small value if it was offered recently. A value that is read only once must not evict other values.
    pub fn offer(&self, name: u64, key: &[u8], value: &Bytes) {
        let hash = foldhash::quality::FixedState::default().hash_one((name, key));
        let ([.., high, highest], place) = (hash.to_le_bytes(), usize_of(hash) % self.offered.len());
        let mark = u16::from_le_bytes([high, highest]) | 1;
        if self.offered[place].swap(mark, Ordering::Relaxed) == mark {
            self.store(name, key, value.clone());
        }
    }

    pub fn pointer(&self, name: u64, key: &[u8]) -> Option<StoredPointer> {
        self.pointers().get(&Borrowed(name, key)).inspect(|_| _ = self.pointer_hits.add(1))
    }

    /// Returns the memory in use.
    pub fn used_bytes(&self) -> u64 {
        self.items.weight() + self.pointers().weight()
    }

    fn pointers(&self) -> RwLockReadGuard<'_, Arc<Pointers>> {
        self.pointers.own().read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl KeyCache for ValueCache {
    /// The allocator has four sizes between two powers of two.
    fn item_bytes(key: &[u8], value: &[u8]) -> usize {
        let step = (value.len().next_power_of_two() / 8).max(1);
        ITEM_BYTES + key.len() + value.len().next_multiple_of(step)
    }

    fn get(&self, name: u64, key: &[u8]) -> Option<Bytes> {
        self.items.get(&Borrowed(name, key)).map(|value| value.0).inspect(|_| _ = self.hits.add(1))
    }

    fn store(&self, name: u64, key: &[u8], value: Bytes) {
        self.items.insert(Owned(name, Key::from_slice(key)), Cached(value));
    }

    fn contains(&self, name: u64, key: &[u8]) -> bool {
        self.items.contains_key(&Borrowed(name, key))
    }

    fn room_bytes(&self) -> usize {
        usize_of(self.items.capacity().saturating_sub(self.items.weight()))
    }

    fn insert_pointer(&self, name: u64, key: &[u8], pointer: &[u8]) {
        self.pointers().insert(Owned(name, Key::from_slice(key)), StoredPointer::from_slice(pointer));
    }

    fn update_pointer(&self, name: u64, key: &[u8], pointer: &[u8]) {
        if self.pointers().contains_key(&Borrowed(name, key)) {
            self.insert_pointer(name, key, pointer);
        }
    }

    fn has_room_for_pointers(&self, count: usize) -> bool {
        let (limit, used) = self.pointer_limit_and_used_bytes();
        used + count * ITEM_BYTES <= limit
    }

    fn remove(&self, name: u64, key: &[u8]) {
        self.items.remove(&Borrowed(name, key));
        self.pointers().remove(&Borrowed(name, key));
    }
}
