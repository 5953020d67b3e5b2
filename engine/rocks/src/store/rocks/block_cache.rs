//! The node's cache of table blocks: keys, pointers, small values, indexes and filters.

use std::sync::Mutex;

use rocksdb::{Cache, LruCacheOptions};

use super::caches::Count;
use super::tidy::lock;

/// Limit on the loans of a node's rebuilds. They also get at most half of the cache's least size.
const LENT_BYTES_MAX: usize = 64 << 20;
/// The cache shrinks by this much at a time. RocksDB evicts under the lock of each of its parts, which executors need.
const SHRINK_BYTES: usize = 16 << 20;
/// A large cache has a part for each of these sizes, so that more cores do not meet more often at a lock.
const PART_BYTES: usize = 4 << 20;
const PART_BITS_MAX: u32 = 11;
/// RocksDB does not say whether a lookup has read a block. So one lookup in this many is tried in memory first.
const SAMPLE_LOOKUPS: u64 = 32;

/// See the module's documentation.
pub(super) struct BlockCache {
    cache: Cache,
    bytes_min: usize,
    size: Mutex<Size>,
    lookups: Count,
    /// Estimates of the lookups that needed no disk, and of the others.
    pub hits: Count,
    pub misses: Count,
}

/// What a loan is for. Each purpose has its own limit, so that no sweep makes a rebuild fail.
#[derive(Clone, Copy)]
pub enum Purpose {
    Rebuild,
    Sweep,
    /// The block list of a catalog, which keeps its loan between two sweeps.
    List,
}

/// The memory of the cache. Its capacity is the difference.
struct Size {
    bytes: usize,
    /// For each [`Purpose`].
    lent_bytes: [usize; 3],
}

impl Size {
    fn all_lent_bytes(&self) -> usize {
        self.lent_bytes.iter().sum()
    }
}

impl BlockCache {
    /// Returns a cache of `bytes_min`, which may grow to `bytes_max`.
    pub fn new(bytes_min: usize, bytes_max: usize) -> BlockCache {
        let mut options = LruCacheOptions::default();
        options.set_capacity(bytes_max);
        // Otherwise RocksDB derives the number of locks from the first capacity, and chooses at most 64.
        if let parts @ 128.. = bytes_min / PART_BYTES {
            options.set_num_shard_bits(parts.ilog2().min(PART_BITS_MAX).cast_signed());
        }
        let mut cache = Cache::new_lru_cache_opts(&options);
        cache.set_capacity(bytes_min);
        BlockCache {
            cache,
            bytes_min,
            size: Mutex::new(Size { bytes: bytes_min, lent_bytes: [0; 3] }),
            lookups: Count::default(),
            hits: Count::default(),
            misses: Count::default(),
        }
    }

    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Returns the memory beyond the least size.
    pub fn extra_bytes(&self) -> usize {
        lock(&self.size).bytes - self.bytes_min
    }

    /// Returns the memory that the cache may use, and the part in use. Both include the loans.
    pub(crate) fn limit_and_used_bytes(&self) -> (usize, usize) {
        let size = lock(&self.size);
        (size.bytes, self.cache.get_usage() + size.all_lent_bytes())
    }

    /// Sets the memory beyond the least size.
    pub fn resize(&self, extra_bytes: usize) {
        let bytes = self.bytes_min + extra_bytes;
        loop {
            let mut size = lock(&self.size);
            if size.bytes == bytes {
                return;
            }
            size.bytes = bytes.max(size.bytes.saturating_sub(SHRINK_BYTES));
            self.cache.clone().set_capacity(size.bytes - size.all_lent_bytes());
        }
    }

    /// Changes the size of a loan. Returns false, and changes nothing, if the loans would exceed their limit.
    pub fn lend(&self, purpose: Purpose, before: usize, after: usize) -> bool {
        let limit = match purpose {
            Purpose::Rebuild => LENT_BYTES_MAX.min(self.bytes_min / 2),
            Purpose::Sweep | Purpose::List => self.bytes_min / 4,
        };
        let mut size = lock(&self.size);
        let lent_bytes = size.lent_bytes[purpose as usize] - before + after;
        if lent_bytes > limit {
            return false;
        }
        size.lent_bytes[purpose as usize] = lent_bytes;
        self.cache.clone().set_capacity(size.bytes - size.all_lent_bytes());
        true
    }

    /// Counts a lookup that is about to begin.
    pub(crate) fn note_lookup(&self, is_in_memory: impl FnOnce() -> bool) {
        // A fixed period would pick only the first or only the second attempts of reads that take two.
        if self.lookups.add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15) > u64::MAX - u64::MAX / SAMPLE_LOOKUPS {
            let count = if is_in_memory() { &self.hits } else { &self.misses };
            count.add(SAMPLE_LOOKUPS);
        }
    }
}
