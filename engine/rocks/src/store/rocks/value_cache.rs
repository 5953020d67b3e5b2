//! The node's cache of the values in value files, and of their pointers, by key. A hit needs no lookup in RocksDB, which
//! would ask the filter of each recent flush. Pointers are small, so they cover far more keys than the values do.
//!
//! The cache mirrors the *stored* state: young values hide it, a flush updates it before it releases them, and the collector
//! before it drops a file. It has the memory for large values, less the share of RocksDB's blob cache, and the part of the
//! write buffer that is unused.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, Equivalent, OptionsBuilder, Weighter};
use smallvec::SmallVec;

use super::tidy::lock;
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

/// Pointers may take this part of the memory for large values.
const POINTERS_PART: usize = 4;

/// A pointer, as it is stored. One with the header of a record needs no allocation.
pub(super) type StoredPointer = SmallVec<[u8; 47]>;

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
    pointers: Cache<Owned, StoredPointer, Memory>,
    next_name: AtomicU64,
    /// Former names that may still have pointers.
    retired: Mutex<BTreeSet<u64>>,
    /// The memory for large values, and the blob cache with its part of it.
    bytes: usize,
    blobs: rocksdb::Cache,
    blob_bytes: AtomicUsize,
}

impl ValueCache {
    /// `spare_bytes` is the size of the write buffer.
    pub fn new(bytes: usize, spare_bytes: usize) -> ValueCache {
        let cache = ValueCache {
            items: cache_of(bytes + spare_bytes, USUAL_VALUE_BYTES),
            pointers: cache_of(bytes / POINTERS_PART, ITEM_BYTES),
            next_name: AtomicU64::new(1),
            retired: Mutex::default(),
            bytes,
            blobs: rocksdb::Cache::new_lru_cache(bytes),
            blob_bytes: AtomicUsize::new(bytes),
        };
        cache.resize(spare_bytes);
        cache
    }

    /// Returns the memory of a cached value. The allocator has four sizes between two powers of two.
    pub fn item_bytes(key: &[u8], value: &[u8]) -> usize {
        let step = (value.len().next_power_of_two() / 8).max(1);
        ITEM_BYTES + key.len() + value.len().next_multiple_of(step)
    }

    /// Returns RocksDB's cache of the values in blob files.
    pub fn blobs(&self) -> &rocksdb::Cache {
        &self.blobs
    }

    /// Divides the memory in the ratio of the data in blob files and in value files. Call [`Self::resize`] next.
    pub fn divide(&self, in_blob_files: u64, in_value_files: u64) {
        let bytes = self.bytes.saturating_sub(usize_of(self.pointers.weight()));
        let all = u128::from(in_blob_files) + u128::from(in_value_files);
        let share = (u128::from(u64_of(bytes)) * u128::from(in_blob_files)).checked_div(all);
        let share = share.and_then(|share| usize::try_from(share).ok()).unwrap_or(bytes);
        if self.blob_bytes.swap(share, Ordering::Relaxed) != share {
            self.blobs.clone().set_capacity(share);
        }
    }

    /// Adapts the size to the unused bytes of the write buffer, and to those that pointers and blobs leave.
    pub fn resize(&self, spare_bytes: usize) {
        let taken = self.blob_bytes.load(Ordering::Relaxed) + usize_of(self.pointers.weight());
        let bytes = (self.bytes + spare_bytes).saturating_sub(taken);
        // Each change rounds the proportions of the cache down, so the size leaves a margin in both directions.
        if !(bytes - bytes / MARGIN_PART..=bytes).contains(&usize_of(self.items.capacity())) {
            self.items.set_capacity(u64_of((bytes - bytes / MARGIN_PART / 2).max(BYTES_MIN)));
        }
    }

    /// Returns a name under which nothing is cached; never 0. The values of former names are evicted in time.
    pub fn new_name(&self) -> u64 {
        self.next_name.fetch_add(1, Ordering::Relaxed)
    }

    /// Notes that a name is no longer used.
    pub fn retire(&self, name: u64) {
        lock(&self.retired).insert(name);
    }

    /// Removes the pointers of former names. Values cannot evict them, so they might keep their memory for ever.
    pub fn forget_retired(&self) {
        let retired = std::mem::take(&mut *lock(&self.retired));
        if !retired.is_empty() {
            self.pointers.retain(|key, _| !retired.contains(&key.0));
        }
    }

    pub fn get(&self, name: u64, key: &[u8]) -> Option<Bytes> {
        self.items.get(&Borrowed(name, key)).map(|value| value.0)
    }

    /// Replaces what is cached for a key. A value that is too large for the cache only removes the old one.
    pub fn insert(&self, name: u64, key: &[u8], value: Bytes) {
        self.items.insert(Owned(name, Key::from_slice(key)), Cached(value));
    }

    pub fn contains(&self, name: u64, key: &[u8]) -> bool {
        self.items.contains_key(&Borrowed(name, key))
    }

    /// Returns the memory that is not in use.
    pub fn room_bytes(&self) -> usize {
        usize_of(self.items.capacity().saturating_sub(self.items.weight()))
    }

    pub fn pointer(&self, name: u64, key: &[u8]) -> Option<StoredPointer> {
        self.pointers.get(&Borrowed(name, key))
    }

    pub fn insert_pointer(&self, name: u64, key: &[u8], pointer: &[u8]) {
        self.pointers.insert(Owned(name, Key::from_slice(key)), StoredPointer::from_slice(pointer));
    }

    /// Replaces the pointer of a key, if one is cached.
    pub fn update_pointer(&self, name: u64, key: &[u8], pointer: &[u8]) {
        if self.pointers.contains_key(&Borrowed(name, key)) {
            self.insert_pointer(name, key, pointer);
        }
    }

    /// True if this many more pointers evict none.
    pub fn has_room_for_pointers(&self, count: usize) -> bool {
        self.pointers.weight() + u64_of(count * ITEM_BYTES) <= self.pointers.capacity()
    }

    /// Removes the value and the pointer of a key.
    pub fn remove(&self, name: u64, key: &[u8]) {
        self.items.remove(&Borrowed(name, key));
        self.pointers.remove(&Borrowed(name, key));
    }

    /// Returns the memory in use.
    pub fn used_bytes(&self) -> u64 {
        self.items.weight() + self.pointers.weight()
    }
}
