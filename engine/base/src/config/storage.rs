//! The section of the storage engine in the configuration file.

use serde::{Deserialize, Serialize};

use super::{ConfigError, MIB, require, units, within};

/// `[storage]`: the storage engine of the state machine.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Storage {
    /// The storage engine.
    pub engine: EngineKind,
    /// Size of the node's cache of blocks and values, shared by its shards.
    #[serde(deserialize_with = "units::bytes")]
    pub cache_bytes: u64,
    /// Limit on the node's writes that are only in memory and in the log, shared by its shards.
    #[serde(deserialize_with = "units::bytes")]
    pub write_buffer_bytes: u64,
    /// Free disk space below which writes that add data are refused; 0 for a size that depends on the file
    /// system.
    #[serde(deserialize_with = "units::bytes")]
    pub free_bytes_min: u64,
    /// Number of background threads for flushes and compactions.
    pub background_threads: u32,
    /// Number of threads per core for reads that need the disk, except those that the core does itself.
    pub reader_threads: u32,
    /// Time between two comparisons of the data of a shard's replicas, in seconds; 0 for never.
    #[serde(deserialize_with = "units::s")]
    pub compare_interval_s: u64,
    /// Limit on the large values of a core that are not flushed. A core keeps about twice as much log, and a restart
    /// reads that.
    #[serde(deserialize_with = "units::bytes")]
    pub replay_bytes: u64,
    /// Limit on the size of the value files, in percent of the live large values.
    pub space_percent: u64,
    /// The share of the free disk space above the reserve that entries for absent replicas may take.
    pub history_percent: u64,
    /// Time within which the node verifies all its stored data; 0 for never.
    #[serde(deserialize_with = "units::s")]
    pub scrub_interval_s: u64,
    /// True if leaders compress values. Every node reads compressed values, whatever its setting.
    pub compression: bool,
}

/// The storage engines of RingKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// RocksDB, with large values in value files.
    Rocksdb,
    /// An ordered map in memory, restored at every start from its last image and the log.
    Memory,
}

impl std::fmt::Display for EngineKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            EngineKind::Rocksdb => "rocksdb",
            EngineKind::Memory => "memory",
        })
    }
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            engine: EngineKind::Rocksdb,
            cache_bytes: 640 * MIB,
            write_buffer_bytes: 512 * MIB,
            free_bytes_min: 0,
            background_threads: 2,
            reader_threads: 4,
            compare_interval_s: 3600,
            replay_bytes: 128 * MIB,
            space_percent: 200,
            history_percent: 50,
            scrub_interval_s: 7 * 86_400,
            compression: true,
        }
    }
}

impl Storage {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        require(self.write_buffer_bytes >= 8 * MIB, "storage.write_buffer_bytes", "must be at least 8 MiB")?;
        within("storage.background_threads", self.background_threads, 1..=256)?;
        within("storage.reader_threads", self.reader_threads, 1..=64)?;
        require(self.replay_bytes >= MIB, "storage.replay_bytes", "must be at least 1 MiB")?;
        within("storage.space_percent", self.space_percent, 110..=1000)?;
        within("storage.history_percent", self.history_percent, 0..=90)
    }
}
