//! The sizes of a database's levels follow those of its flushes.
//!
//! A flush of pointers is far smaller than RocksDB's usual first level, and each compaction would rewrite all of that level.
//! The same holds for a flush of counters or other short values in a large database.

use crate::width::u64_of;

/// A flush of pointers below the first of these sizes makes the levels small; any flush above the second makes them large.
const FLUSH_BYTES: (usize, usize) = (1 << 20, 8 << 20);

/// The least and the greatest number of flushes that small levels merge at once.
const SMALL_MERGES: (u64, u64) = (12, 28);

/// The least and the greatest number of flushes that [`Levels::Gathering`] merges at once.
const GATHERING_MERGES: (u64, u64) = (10, 15);

/// Size of a database's tables from which its small flushes are gathered. Below it, a rewrite costs too little to
/// burden the reads with more filters.
const GATHERING_BYTES_MIN: u64 = 64 << 20;

/// Number of tables that such a database must be allowed to keep open, because a read may need all its flushes.
const GATHERING_TABLES_MIN: u32 = 40;

/// RocksDB's option for [`Levels::merged_flushes`].
pub(super) const MERGED_FLUSHES: &str = "level0_file_num_compaction_trigger";

/// The shape of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Levels {
    /// RocksDB's defaults, for values that are stored next to their keys.
    Large,
    /// The same sizes, for flushes that are small beside the data. More of them are merged at once.
    Gathering,
    /// For pointers. Many flushes are merged at once, so that each pointer is rewritten only a few times.
    Small,
    /// The same without writes. The flushes are merged now, because each one costs every read a lookup in its filter.
    Resting,
}

impl Levels {
    /// Returns the shape for a database that is being opened. The shape tolerates the flushes that may be waiting, so that no
    /// compaction begins while the node replays its log.
    pub fn at_start(has_value_files: bool, tables: usize) -> Levels {
        match has_value_files {
            true => Levels::Small,
            false if u64_of(tables) >= Levels::Large.merged_flushes(0) => Levels::Gathering,
            false => Levels::Large,
        }
    }

    /// True if a database with tables of this size may gather its flushes.
    pub fn may_gather(table_bytes: u64, open_tables_max: Option<u32>) -> bool {
        table_bytes >= GATHERING_BYTES_MIN && open_tables_max.is_none_or(|most| most >= GATHERING_TABLES_MIN)
    }

    /// Returns the shape that a flush of `bytes` calls for, if any.
    pub(crate) fn for_flush(
        now: Option<Levels>,
        bytes: usize,
        has_pointers: bool,
        may_gather: bool,
    ) -> Option<Levels> {
        match now {
            _ if bytes > FLUSH_BYTES.1 => Some(Levels::Large),
            _ if bytes < FLUSH_BYTES.0 && has_pointers => Some(Levels::Small),
            Some(Levels::Small | Levels::Resting) | None => now,
            _ if may_gather => Some(Levels::Gathering),
            _ => Some(Levels::Large),
        }
    }

    /// Returns the shape for a database without writes, if that is another one.
    pub fn at_rest(self) -> Option<Levels> {
        match self {
            Levels::Small => Some(Levels::Resting),
            Levels::Gathering => Some(Levels::Large),
            Levels::Large | Levels::Resting => None,
        }
    }

    pub fn is_small(self) -> bool {
        matches!(self, Levels::Small | Levels::Resting)
    }

    /// Returns the number of flushes that a compaction merges. Under an even load all databases flush equally often, so
    /// with the same number they would all compact at once.
    pub(crate) fn merged_flushes(self, phase: u64) -> u64 {
        let between = |(least, most): (u64, u64)| least + phase % (most - least + 1);
        match self {
            Levels::Large => 4,
            Levels::Gathering => between(GATHERING_MERGES),
            Levels::Small => between(SMALL_MERGES),
            Levels::Resting => 2,
        }
    }

    /// Returns RocksDB's options for the sizes.
    pub fn sizes(self) -> [(&'static str, &'static str); 4] {
        let or_small = |large, small| if self.is_small() { small } else { large };
        [
            ("max_bytes_for_level_base", or_small("268435456", "16777216")),
            ("max_bytes_for_level_multiplier", or_small("10", "6")),
            ("target_file_size_base", or_small("67108864", "4194304")),
            ("target_file_size_multiplier", or_small("1", "2")),
        ]
    }

    /// Returns RocksDB's option for the cache. Small levels keep new blocks there, if they `are_wanted`, because reads would
    /// need the disk for their pointers. Shapes with many flushes pin their filters.
    pub fn caching(self, are_wanted: bool) -> (&'static str, String) {
        let kept = if self.is_small() && are_wanted { "kFlushAndCompaction" } else { "kDisable" };
        let pinned = if self == Levels::Large { "kFallback" } else { "kFlushedAndSimilar" };
        let tables = format!(
            "{{prepopulate_block_cache={kept};metadata_cache_options={{partition_pinning={pinned}}}}}"
        );
        ("block_based_table_factory", tables)
    }
}
