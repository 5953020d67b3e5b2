//! Configurable options of RocksDB, with the reasons for their defaults.

/// Options of all RocksDB engines of a node, which share the budgets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksConfig {
    /// Least size of the cache of table blocks for the whole node, in bytes. It holds keys, small values, indexes
    /// and filters. If that saves more reads from disk, it grows into `blob_cache_bytes` and the unused `memtables_bytes`.
    pub block_cache_bytes: usize,
    /// Size of the caches of large values, in value files and in blob files, for the whole node, in bytes.
    pub blob_cache_bytes: usize,
    /// Limit on the writes of the whole node that are not flushed, in bytes. Shortly before it is reached, the database
    /// with the most of them is flushed. Writes never wait for that.
    pub memtables_bytes: usize,
    /// The same limit for one database. A flush briefly needs twice as much memory in addition.
    pub memtable_bytes: usize,
    /// Values of at least this many bytes, including their header, are stored in value files or blob files
    /// instead of tables. Those that can stay in the log do so from a smaller size on.
    pub blob_min_bytes: u64,
    /// Maximum number of concurrent flushes and compactions in the process. A quarter of them, at least one,
    /// are flushes.
    pub background_jobs: u16,
    /// True if the writes of flushes and compactions bypass the page cache. Their reads use it: with tables of ten times the
    /// memory, direct reads gained nothing. With buffered writes, puts of 4 KiB cost one
    /// and a half to two times the CPU of all threads; most of that is the kernel's copy into the page cache.
    /// The file system must support `O_DIRECT`.
    pub direct_writes: bool,
    /// Maximum number of open tables and blob files per database; `None` for no limit.
    pub open_tables_max: Option<u32>,
}

impl Default for RocksConfig {
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 << 20,
            blob_cache_bytes: 256 << 20,
            memtables_bytes: 512 << 20,
            memtable_bytes: 64 << 20,
            blob_min_bytes: crate::width::u64_of(crate::store::values::COPIED_BYTES_MIN),
            background_jobs: 3,
            direct_writes: true,
            open_tables_max: None,
        }
    }
}

/// Options of the [value files](crate::store::values) of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValuesConfig {
    /// Limit on the size of the value files, in percent of the live values in them. A lower one makes the collector move
    /// more values.
    pub space_percent: u64,
    /// Size of the log's segments.
    pub segment_bytes: u64,
    /// Limit on the young values of the node that stay in the log. The log keeps about twice as much, and a restart reads it.
    pub logged_bytes: usize,
    /// Maximum number of value files that are kept open.
    pub open_files_max: usize,
}

impl Default for ValuesConfig {
    fn default() -> Self {
        Self { space_percent: 200, segment_bytes: 64 << 20, logged_bytes: 128 << 20, open_files_max: 256 }
    }
}

/// The value files of a node, as the collector last saw them. A file that several replicas use counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueFileStats {
    /// Number of files.
    pub files: u64,
    /// Their size.
    pub file_bytes: u64,
    /// The part of `file_bytes` that keys need. It includes the values that were replaced since the last count, and
    /// whole files until their first count after a start.
    pub live_bytes: u64,
    /// Size of the files that the log or a damaged replica needs too. They are not collected.
    pub held_bytes: u64,
    /// Bytes that the collector has moved since the start.
    pub moved_bytes: u64,
    /// Rounds of the collector since the start.
    pub rounds: u64,
    /// Memory of the cache of values.
    pub cache_bytes: u64,
    /// Values that are known to be damaged.
    pub damaged_values: u64,
    /// Values that were repaired since the start.
    pub repaired_values: u64,
    /// Seconds within which the scrubber should verify all data; 0 if it does not.
    pub scrub_interval_s: u64,
    /// Seconds since the data was verified that has waited longest.
    pub scrub_age_s: u64,
    /// Bytes that the scrubber has read since the start.
    pub scrubbed_bytes: u64,
    /// Size of the files that only snapshots keep. The node fills this in.
    pub snapshot_bytes: u64,
    /// Memory of the cache of table blocks.
    pub block_cache_bytes: u64,
}
