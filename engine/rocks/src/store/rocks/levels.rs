//! The sizes of a database's levels follow those of its flushes.
//!
//! A flush of pointers is far smaller than RocksDB's usual first level, and each compaction would rewrite all of that level.

/// A flush of pointers below the first of these sizes makes the levels small; any flush above the second makes them large.
const FLUSH_BYTES: (usize, usize) = (1 << 20, 8 << 20);

/// The least and the greatest number of flushes that small levels merge at once.
const SMALL_MERGES: (u64, u64) = (12, 28);

/// RocksDB's option for [`Levels::merged_flushes`].
pub(super) const MERGED_FLUSHES: &str = "level0_file_num_compaction_trigger";

/// The shape of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Levels {
    /// RocksDB's defaults, for values that are stored next to their keys.
    Large,
    /// For pointers. Many flushes are merged at once, so that each pointer is rewritten only a few times.
    Small,
    /// The same without writes. The flushes are merged now, because each one costs every read a lookup in its filter.
    Resting,
}

impl Levels {
    /// Returns the shape that a flush of this size calls for, if any.
    pub fn for_flush(bytes: usize, has_pointers: bool) -> Option<Levels> {
        match bytes > FLUSH_BYTES.1 {
            true => Some(Levels::Large),
            false => (bytes < FLUSH_BYTES.0 && has_pointers).then_some(Levels::Small),
        }
    }

    /// Returns the number of flushes that a compaction merges. Under an even load all databases flush equally often, so
    /// with the same number they would all compact at once.
    pub fn merged_flushes(self, phase: u64) -> u64 {
        let (least, most) = SMALL_MERGES;
        match self {
            Levels::Large => 4,
            Levels::Small => least + phase % (most - least + 1),
            Levels::Resting => 2,
        }
    }

    /// Returns RocksDB's options for the sizes.
    pub fn sizes(self) -> [(&'static str, &'static str); 4] {
        let or_small = |large, small| if self == Levels::Large { large } else { small };
        [
            ("max_bytes_for_level_base", or_small("268435456", "16777216")),
            ("max_bytes_for_level_multiplier", or_small("10", "6")),
            ("target_file_size_base", or_small("67108864", "4194304")),
            ("target_file_size_multiplier", or_small("1", "2")),
        ]
    }

    /// Returns RocksDB's option for the cache. Small levels keep new blocks there, if they `are_wanted`, because reads would
    /// need the disk for their pointers; and they pin the filters of their many flushes.
    pub fn caching(self, are_wanted: bool) -> (&'static str, String) {
        let is_small = self != Levels::Large;
        let kept = if is_small && are_wanted { "kFlushAndCompaction" } else { "kDisable" };
        let pinned = if is_small { "kFlushedAndSimilar" } else { "kFallback" };
        let tables = format!(
            "{{prepopulate_block_cache={kept};metadata_cache_options={{partition_pinning={pinned}}}}}"
        );
        ("block_based_table_factory", tables)
    }
}
