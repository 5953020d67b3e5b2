//! Applies the [division](super::division) of a node's memory to its caches.
//!
//! Invariant: the limits of the caches add up to at most their configured sizes and the unused part of the write buffer. One
//! cache shrinks before the other grows. Only the cache of values has a least size of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::block_cache::BlockCache;
use super::config::RocksConfig;
use super::division::{Division, Load, Usage};
use super::value_cache::ValueCache;
use crate::host::striped::Striped;

/// A window lasts until it has this many hits and misses. Fewer say too little.
const WINDOW_LOOKUPS_MIN: u64 = 4096;

/// A number that all cores raise.
#[derive(Default)]
pub(super) struct Count(Striped<AtomicU64>);

impl Count {
    /// Adds to the part of this thread. Returns the former value of that part.
    pub fn add(&self, count: u64) -> u64 {
        self.0.own().fetch_add(count, Ordering::Relaxed)
    }

    fn sum(&self) -> u64 {
        self.0.sum(|part| part)
    }

    fn take(&self) -> f64 {
        self.0.all().map(|part| part.swap(0, Ordering::Relaxed)).sum::<u64>() as f64
    }
}

/// The caches of a node. The thread of the [budget](super::budget) owns this.
pub(super) struct Caches {
    pub blocks: Arc<BlockCache>,
    pub values: Arc<ValueCache>,
    division: Division,
    /// The memory that was last divided.
    shared_bytes: usize,
}

impl Caches {
    /// `spare_bytes` is the size of the write buffer.
    pub fn new(config: &RocksConfig, spare_bytes: usize) -> Caches {
        let bytes_max = config.block_cache_bytes.saturating_add(config.blob_cache_bytes + spare_bytes);
        let mut caches = Caches {
            blocks: Arc::new(BlockCache::new(config.block_cache_bytes, bytes_max)),
            values: Arc::new(ValueCache::new(config.blob_cache_bytes, spare_bytes)),
            division: Division::default(),
            shared_bytes: 0,
        };
        caches.resize(spare_bytes);
        caches
    }

    /// Ends the window, if it has enough lookups, and divides the memory anew. Call [`Self::resize`] next.
    pub(crate) fn follow_load(&mut self) {
        let (blocks, values) = (&*self.blocks, &*self.values);
        let counts = [&blocks.hits, &blocks.misses, &values.hits, &values.misses, &values.pointer_hits];
        if counts.into_iter().map(Count::sum).sum::<u64>() < WINDOW_LOOKUPS_MIN {
            return;
        }
        let usage = |hits: &Count, misses: f64, (limit, used): (usize, usize)| Usage {
            hits: hits.take(),
            misses,
            limit_bytes: limit as f64,
            used_bytes: used as f64,
        };
        let (_, value_bytes) = self.division.split(self.shared_bytes);
        let next = self.division.after(&Load {
            blocks: usage(&blocks.hits, blocks.misses.take(), blocks.limit_and_used_bytes()),
            pointers: usage(&values.pointer_hits, 0.0, values.pointer_limit_and_used_bytes()),
            values: usage(&values.hits, values.misses.take(), (value_bytes, value_bytes)),
            shared_bytes: self.shared_bytes as f64,
        });
        if next.halvings != self.division.halvings {
            values.limit_pointers(next.halvings);
        }
        self.division = next;
    }

    /// Adapts the sizes to the division, to the unused bytes of the write buffer, and to those that pointers and blobs leave.
    pub fn resize(&mut self, spare_bytes: usize) {
        self.shared_bytes = self.values.shared_bytes(spare_bytes);
        let (block_bytes, value_bytes) = self.division.split(self.shared_bytes);
        self.blocks.resize(block_bytes.min(self.blocks.extra_bytes()));
        self.values.resize(value_bytes);
        self.blocks.resize(block_bytes);
    }
}

#[cfg(test)]
mod tests;
