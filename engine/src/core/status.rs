//! Status of a core: for its siblings, so that any core can answer for the node, and for operators.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;

use super::replica::Replica;
use super::{Core, ShardStatus, Stages, usize_of};
use crate::cluster::level::Level;

/// Status of one core.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CoreStatus {
    /// Number of the core.
    pub core: u32,
    /// Its shards.
    pub shards: Vec<ShardStatus>,
    /// Counters since the start of the process.
    pub counters: Counters,
    /// Durations of the stages of writes since the start of the process.
    pub stages: Box<Stages>,
    /// Bytes of entries proposed but not applied.
    pub inflight_bytes: u64,
    /// Bytes of entries committed but not applied.
    pub apply_queue_bytes: u64,
    /// Bytes the log occupies on disk.
    pub wal_disk_bytes: u64,
    /// Bytes that wait for the log.
    pub wal_queued_bytes: u64,
    /// True if writes to the log take longer than the configuration allows for a leader.
    pub log_is_slow: bool,
    /// True if the node's disks are nearly full. If that is so on a majority, writes that add data are
    /// refused.
    pub disk_is_full: bool,
    /// Difference between the node's wall clock and the median of all nodes, in milliseconds; positive if it
    /// is ahead.
    pub clock_skew_ms: i64,
    /// What the node has been waiting for since its start; `None` once it does its part for all shards.
    pub catching_up: Option<String>,
}

/// Counts since the start of the process.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Counters {
    /// Requests received.
    pub requests: u64,
    /// Requests refused.
    pub refused: u64,
    /// Requests forwarded to another core.
    pub forwarded: u64,
    /// Batches the log has written.
    pub wal_batches: u64,
    /// Tasks of the apply lane.
    pub apply_tasks: u64,
    /// Times a replica of this core became leader.
    pub leader_changes: u64,
    /// Appends refused because applying was too slow, or because the log had no room.
    pub appends_dropped: u64,
    /// Turns of the core.
    pub turns: u64,
    /// Snapshots installed.
    pub snapshots_installed: u64,
    /// Leaderships handed over because the log was slow, the disk full or the clock wrong, or during
    /// shutdown.
    pub handovers: u64,
    /// Whole cluster maps received from other nodes and accepted.
    pub maps_received: u64,
    /// Changes of the cluster map received from other nodes and accepted.
    pub map_changes_received: u64,
    /// Changes of the cluster map that did not apply to this node's map, so it asked for the whole map.
    pub map_changes_refused: u64,
    /// Messages from other nodes that were refused because no correct node sends them.
    pub peer_messages_refused: u64,
    /// Parts of shards whose data were compared with those of other replicas.
    pub digests_compared: u64,
    /// Parts of shards whose data differed.
    pub digest_differences: u64,
}

/// The data and the requests of a replica.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ShardLoad {
    pub shard: u32,
    pub keys: u64,
    pub bytes: u64,
    /// Counts since the start of the process.
    #[serde(skip)]
    pub reads: u64,
    #[serde(skip)]
    pub writes: u64,
    /// Rates of the last few seconds.
    pub reads_per_s: f64,
    pub writes_per_s: f64,
}

/// The other cores of this node.
#[derive(Default)]
pub(super) struct Siblings {
    /// By core number: the status as last received.
    statuses: BTreeMap<u32, CoreStatus>,
    /// True if they must get this core's status before the next regular time.
    pub need_status: bool,
}

impl Siblings {
    /// Returns their replicas.
    pub fn shards(&self) -> impl Iterator<Item = &ShardStatus> {
        self.statuses.values().flat_map(|status| &status.shards)
    }
}

/// Status of a node.
#[derive(Serialize)]
struct NodeStatus {
    node: u64,
    epoch: u64,
    version: &'static str,
    /// The feature level of the cluster, and the highest that this node supports.
    level: Level,
    level_supported: Level,
    cores: Vec<CoreStatus>,
    load: Vec<ShardLoad>,
}

impl Core {
    /// Returns the status of this core.
    pub fn status(&self) -> CoreStatus {
        let wal = self.log.wal.borrow();
        CoreStatus {
            core: self.config.core,
            shards: self.shards.hosted().map(Replica::status).collect(),
            counters: self.counters.clone(),
            stages: Box::new(self.stages.clone()),
            inflight_bytes: self.lane.proposed_bytes,
            apply_queue_bytes: self.lane.queued_bytes,
            wal_disk_bytes: wal.disk_bytes(),
            wal_queued_bytes: wal.queued_bytes(),
            log_is_slow: self.log.is_slow,
            disk_is_full: self.has_no_room(),
            clock_skew_ms: self.clocks.skew_ms(),
            catching_up: self.startup.pending.map(|pending| pending.to_string()),
        }
    }

    pub(super) fn on_sibling(&mut self, status: CoreStatus) {
        for shard in &status.shards {
            self.shards.grow_to(usize_of(shard.shard) + 1);
            self.shards.set_leader(shard.shard, shard.leader);
            self.list_replicas(shard.shard, &shard.members);
        }
        self.siblings.statuses.insert(status.core, status);
    }

    /// Returns the status of all cores of the node, in order; that of the siblings as last received.
    pub fn statuses(&self) -> Vec<CoreStatus> {
        let mut cores: Vec<CoreStatus> = self.siblings.statuses.values().cloned().collect();
        cores.push(self.status());
        cores.sort_by_key(|status| status.core);
        cores
    }

    /// Sets the load that the status of the node reports.
    pub(crate) fn set_load(&mut self, load: Vec<ShardLoad>) {
        self.load = load;
    }

    /// Returns the status of the node.
    pub fn status_json(&self) -> Bytes {
        let cores = self.statuses();
        let status = NodeStatus {
            node: self.config.node,
            epoch: self.map.epoch,
            version: env!("CARGO_PKG_VERSION"),
            level: self.map.level,
            level_supported: self.config.level,
            cores,
            load: self.load.clone(),
        };
        Bytes::from(serde_json::to_vec(&status).expect("plain numbers and names serialize"))
    }
}
