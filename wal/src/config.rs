//! The settings of the log, and their valid combinations.

use thiserror::Error;

use crate::types::{BLOCK, BLOCK_BYTES};

/// Choices for recovery when acknowledged records cannot be read back.
///
/// A torn tail (writes that were never acknowledged) is cut in every mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RecoveryMode {
    /// Refuse to open, and report file, offset and the affected streams. The default.
    #[default]
    Refuse,
    /// Open without the streams that may have lost records. They are listed in
    /// [`Recovered::damage`](crate::Recovered::damage), at every start, until the engine has replaced them
    /// and called [`Wal::resolve_damage`](crate::Wal::resolve_damage). Streams that are proven complete are kept.
    Quarantine,
}

/// Settings of one core's WAL. Sizes in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalConfig {
    /// Id of the node, stored in every segment. Segments of another node are refused.
    pub node_id: u64,
    /// The core this WAL belongs to, stored and checked in the same way.
    pub core: u16,
    /// Size of a segment file; a multiple of 4096. Files of another size (after a change of this setting) are
    /// still read, and later deleted instead of recycled.
    pub segment_bytes: u64,
    /// Size limit of a batch. A larger record is written in a batch of its own.
    pub batch_bytes_max: usize,
    /// Limit on batches in flight. At the limit records wait, and the next batch grows.
    pub inflight_max: usize,
    /// Number of spare segments to keep ready; below it new ones are made.
    pub pool_min: usize,
    /// Limit on spares kept for reuse; segments freed beyond it are deleted.
    pub pool_max: usize,
    /// Limit on payload bytes kept in memory for reads, over all streams. Beyond it the oldest flushed
    /// entries are dropped from memory; they stay readable from disk. Unflushed entries are never dropped.
    pub cache_bytes_max: u64,
    /// Additional memory for recovered entries, until [`crate::Wal::release_replay_memory`]. Reading them again,
    /// one stream at a time, would take many small reads.
    pub replay_bytes_max: u64,
    /// Size limit of a payload. A larger one is a bug of the caller, and `append` panics.
    pub payload_bytes_max: usize,
    /// Choice for damage found while opening.
    pub recovery_mode: RecoveryMode,
}

/// Reasons for refusing a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// Set a multiple of 4096 of at least four blocks and less than 4 GiB.
    #[error("segment_bytes is {0}: must be a multiple of 4096, from 16384 to 4294963200")]
    SegmentBytes(u64),
    /// Set at least one block, at most a segment without its header block.
    #[error("batch_bytes_max is {0}: must be from 4096 to segment_bytes - 4096")]
    BatchBytes(usize),
    /// Set 1 to 64.
    #[error("inflight_max is {0}: must be from 1 to 64")]
    Inflight(usize),
    /// Set `1 <= pool_min <= pool_max`.
    #[error("pool_min is {min} and pool_max {max}: must be 1 <= pool_min <= pool_max")]
    Pool {
        /// The value of `pool_min`.
        min: usize,
        /// The value of `pool_max`.
        max: usize,
    },
    /// Lower it or enlarge the segments: a record must fit into one segment.
    #[error("payload_bytes_max is {0}: must leave 8192 bytes of a segment for headers")]
    PayloadBytes(usize),
}

impl WalConfig {
    /// Returns the defaults for one core of one node: 64 MiB segments, batches of up to 1 MiB, four in
    /// flight.
    pub fn new(node_id: u64, core: u16) -> Self {
        Self {
            node_id,
            core,
            segment_bytes: 64 << 20,
            batch_bytes_max: 1 << 20,
            inflight_max: 4,
            replay_bytes_max: 0,
            pool_min: 2,
            pool_max: 8,
            cache_bytes_max: 64 << 20,
            payload_bytes_max: 16 << 20,
            recovery_mode: RecoveryMode::Refuse,
        }
    }

    /// Checks that the settings fit together.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let segment_max = u64::from(u32::MAX) / BLOCK * BLOCK;
        if !self.segment_bytes.is_multiple_of(BLOCK)
            || self.segment_bytes < 4 * BLOCK
            || self.segment_bytes > segment_max
        {
            return Err(ConfigError::SegmentBytes(self.segment_bytes));
        }
        let room = usize::try_from(self.segment_bytes - BLOCK).unwrap_or(usize::MAX);
        if self.batch_bytes_max < BLOCK_BYTES || self.batch_bytes_max > room {
            return Err(ConfigError::BatchBytes(self.batch_bytes_max));
        }
        if self.inflight_max == 0 || self.inflight_max > 64 {
            return Err(ConfigError::Inflight(self.inflight_max));
        }
        if self.pool_min == 0 || self.pool_min > self.pool_max {
            return Err(ConfigError::Pool { min: self.pool_min, max: self.pool_max });
        }
        if self.payload_bytes_max > room - BLOCK_BYTES {
            return Err(ConfigError::PayloadBytes(self.payload_bytes_max));
        }
        Ok(())
    }
}
