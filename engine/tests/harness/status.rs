//! Status report of a node, as far as tests need it. The document is defined in `engine/core/src/core/status.rs`.

use serde::Deserialize;

/// Status of a node.
#[derive(Clone, Debug, Deserialize)]
pub struct NodeStatus {
    /// Its cores.
    pub cores: Vec<CoreStatus>,
}

/// Status of a core.
#[derive(Clone, Debug, Deserialize)]
pub struct CoreStatus {
    /// Number of the core.
    pub core: u32,
    /// Its replicas.
    pub shards: Vec<ShardStatus>,
    /// Counters since its start.
    pub counters: Counters,
    /// What the node has been waiting for since its start.
    pub catching_up: Option<String>,
}

/// Counters of a core since its start.
#[derive(Clone, Debug, Deserialize)]
pub struct Counters {
    /// Requests that the core has received.
    pub requests: u64,
    /// Number of requests forwarded to another core.
    pub forwarded: u64,
    /// Number of parts of shards that were compared with other replicas.
    #[serde(default)]
    pub digests_compared: u64,
    /// Number of those that differed.
    #[serde(default)]
    pub digest_differences: u64,
}

/// Status of a replica.
#[derive(Clone, Debug, Deserialize)]
pub struct ShardStatus {
    /// Shard of the replica.
    pub shard: u32,
    /// Role: `leader`, `follower`, ….
    pub role: String,
    /// Leader known to the replica; 0 for none.
    pub leader: u64,
    /// Its term.
    pub term: u64,
    /// Last entry that the replica knows to be committed.
    pub committed: u64,
    /// Last entry on disk.
    pub flushed: u64,
    /// Last entry applied.
    pub applied: u64,
    /// First entry still in the log.
    pub first_index: u64,
}

impl NodeStatus {
    /// Returns its replicas on all cores.
    pub fn shards(&self) -> impl Iterator<Item = &ShardStatus> {
        self.cores.iter().flat_map(|core| &core.shards)
    }

    /// Returns its replica of a shard.
    pub fn shard(&self, shard: u32) -> Option<&ShardStatus> {
        self.shards().find(|replica| replica.shard == shard)
    }
}
