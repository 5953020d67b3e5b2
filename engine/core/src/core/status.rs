//! Status of a core: for its siblings, so that any core can answer for the node, and for operators.

mod lag;
mod locks;
pub(super) mod reach;
pub(super) mod stages;
pub(super) mod startup;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;

use super::cluster::ClusterState;
use super::cluster::sizes::Oversized;
use super::groups::membership::placed;
use super::local::Local;
use super::replica::Replica;
use super::{Cause, Core, ShardStatus, Stages, usize_of};
use crate::cluster::backlog::{Backlog, CatchUp};
use crate::cluster::backup::BackupStatus;
use crate::cluster::level::Level;
use crate::cluster::placement::core_of;
use crate::cluster::routes::Link;
use crate::store::Soundness;
pub(super) use lag::Lag;
pub use locks::ShardLocks;

/// Status of one core. `CoreJson` and `NodeStatus` present the fields that are not serialized here.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CoreStatus {
    /// Number of the core.
    #[serde(skip)]
    pub core: u32,
    /// Its shards.
    #[serde(skip)]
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
    /// True if the disk takes longer for writes to the log than the configuration allows for a leader.
    pub log_is_slow: bool,
    /// True if the node's disks are nearly full. If that is so on a majority, writes that add data are
    /// refused.
    pub disk_is_full: bool,
    /// Difference between the node's wall clock and the median of all nodes, in milliseconds; positive if it
    /// is ahead.
    pub clock_skew_ms: i64,
    /// What the node has been waiting for since its start; `None` once it does its part for all shards.
    pub catching_up: Option<String>,
    pub catch_ups: Vec<CatchUp>,
    /// The shards whose replicas are voters, as far as they know.
    #[serde(skip)]
    pub voting_shards: BTreeSet<u32>,
    #[serde(skip)]
    pub soundness: BTreeMap<u32, Soundness>,
    #[serde(skip)]
    pub expired_keys: u64,
    #[serde(skip)]
    pub backlog: Backlog,
    /// True if the core is so far behind that clients should use other nodes.
    #[serde(skip)]
    pub is_unready: bool,
    #[serde(skip)]
    pub partners: lag::Partners,
    #[serde(skip)]
    pub oversized: Vec<Oversized>,
    #[serde(skip)]
    pub backup_reported: (u64, u64),
    #[serde(skip)]
    pub locks: Vec<ShardLocks>,
}

impl CoreStatus {
    fn is_voter(&self, replica: &ShardStatus) -> bool {
        self.voting_shards.contains(&replica.shard)
    }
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
    /// Leaderships handed over because the log was slow, the disk full, the clock wrong or the replica damaged, or during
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
pub struct ShardLoad {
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
pub(crate) struct Siblings {
    /// By core number: the status as last received.
    statuses: BTreeMap<u32, Arc<CoreStatus>>,
    /// True if they must get this core's status before the next regular time.
    pub need_status: bool,
}

impl Siblings {
    /// Returns their replica of a shard, and whether it is a voter. `cores` is the number of cores of the node.
    pub fn shard(&self, shard: u32, cores: u32) -> Option<(&ShardStatus, bool)> {
        let status = self.statuses.get(&core_of(shard, cores))?;
        let shards = &status.shards;
        let replica = &shards[shards.binary_search_by_key(&shard, |it| it.shard).ok()?];
        Some((replica, status.is_voter(replica)))
    }

    /// Returns their statuses and that of this core, by core number.
    fn with(&self, own: CoreStatus) -> BTreeMap<u32, Arc<CoreStatus>> {
        self.statuses.clone().into_iter().chain([(own.core, Arc::new(own))]).collect()
    }

    /// Returns the shards that they lead, and have found too large.
    pub fn oversized(&self) -> impl Iterator<Item = Oversized> {
        self.statuses.values().flat_map(|status| status.oversized.iter().copied())
    }

    /// Returns the number of those that have sent their status.
    pub fn heard(&self) -> usize {
        self.statuses.len()
    }
}

/// Status of a node.
#[derive(Serialize)]
struct NodeStatus<'a> {
    node: u64,
    epoch: u64,
    version: &'static str,
    commit: &'static str,
    /// `io_uring` or `epoll`, and how to get the first.
    io: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    io_advice: Option<String>,
    /// The feature level of the cluster, and the highest that this node supports.
    level: Level,
    level_supported: Level,
    /// Tells other nodes that they may ask for the figures of the status page, whatever `cluster.level_max` is.
    has_overview: bool,
    backlog: Backlog,
    backup: Option<BackupStatus>,
    links: &'a [Link],
    /// For the shards that this node leads: the nodes of their voters, and those shards above `split-bytes`.
    voters: BTreeMap<u32, &'a [u64]>,
    oversized: Vec<Oversized>,
    cores: Vec<CoreJson<'a>>,
    load: Vec<ShardLoad>,
    cross_slot_errors: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    transactions: Vec<&'a ShardLocks>,
}

/// A [`CoreStatus`] with all facts about a shard in one object.
#[derive(Serialize)]
struct CoreJson<'a> {
    core: u32,
    shards: Vec<ShardJson<'a>>,
    #[serde(flatten)]
    rest: &'a CoreStatus,
}

#[derive(Serialize)]
struct ShardJson<'a> {
    #[serde(flatten)]
    status: &'a ShardStatus,
    voter: bool,
    soundness: Option<&'a Soundness>,
}

impl<'a> CoreJson<'a> {
    fn new(core: &'a CoreStatus) -> CoreJson<'a> {
        let shards = core.shards.iter().map(|status| ShardJson {
            status,
            voter: core.is_voter(status),
            soundness: core.soundness.get(&status.shard),
        });
        CoreJson { core: core.core, shards: shards.collect(), rest: core }
    }
}

impl Core {
    /// Returns the status of this core.
    pub fn status(&self) -> CoreStatus {
        let wal = self.log.wal.borrow();
        // The empty successor of a shard's only replica stands for that replica, because nobody can fill it.
        let is_sealed = |it: &ShardStatus| {
            self.lost.contains(it.shard)
                && it.last_index == 0
                && placed(&self.cluster.map, it.shard) == [self.config.node]
        };
        let with_damage = |it: ShardStatus| ShardStatus {
            damaged: it.damaged || self.scrub.is_releasing || is_sealed(&it),
            ..it
        };
        let facts = self.cluster.facts(&self.config, self.now);
        let soundness = |replica: &Replica| {
            let mut it = replica.engine.soundness();
            it.is_scrubbing |= self.scrub.is_busy();
            it.is_repairing |= self.healer.is_copying(replica);
            (replica.id.shard, it)
        };
        CoreStatus {
            core: self.config.core,
            shards: self.shards.hosted().map(Replica::status).map(with_damage).collect(),
            counters: self.counters.clone(),
            stages: Box::new(self.stages.clone()),
            inflight_bytes: self.lane.proposed_bytes,
            apply_queue_bytes: self.lane.queued_bytes,
            wal_disk_bytes: wal.disk_bytes(),
            wal_queued_bytes: wal.queued_bytes(),
            log_is_slow: self.log.is_disk_slow,
            disk_is_full: self.disks.has_no_room(&self.log),
            clock_skew_ms: self.cluster.clocks.skew_ms(),
            soundness: self.shards.hosted().map(soundness).collect(),
            expired_keys: self.lane.expired_keys,
            voting_shards: self
                .shards
                .hosted()
                .filter(|it| it.members.is_established_voter())
                .map(|it| it.id.shard)
                .collect(),
            catching_up: self.startup.pending.map(|pending| pending.to_string()),
            backlog: self.lag.backlog(self.throttle.causes(self.now).map(Cause::name)),
            is_unready: self.lag.is_unready,
            partners: lag::partners(facts, &self.shards),
            oversized: self.sizes.oversized(&self.cluster.map, &self.shards),
            catch_ups: self.history.progress.nodes(),
            backup_reported: self.backups.reported,
            locks: ShardLocks::of_core(self),
        }
    }

    /// Returns what the node has been waiting for since its start, according to the first core that still waits. After
    /// the start, it returns how far the node is behind, if clients should use other nodes.
    pub fn catching_up(&self) -> Option<String> {
        let own = self.startup.pending.map(|pending| (self.config.core, pending.to_string()));
        let others = self
            .cluster
            .siblings
            .statuses
            .iter()
            .filter_map(|(core, it)| Some((*core, it.catching_up.clone()?)));
        others.chain(own).min().map(|(_, why)| why).or_else(|| {
            let siblings = self.cluster.siblings.statuses.values();
            if !self.lag.is_unready && !siblings.clone().any(|it| it.is_unready) {
                return None;
            }
            let backlog = siblings.fold(self.lag.backlog([].into_iter()), |all, it| all.join(&it.backlog));
            Some(format!("the node is {}", backlog.behind()?))
        })
    }

    /// Returns the number of expired keys that the node's replicas have removed as leaders.
    pub fn expired_keys(&self) -> u64 {
        self.lane.expired_keys
            + self.cluster.siblings.statuses.values().map(|it| it.expired_keys).sum::<u64>()
    }

    /// Returns `None` if the cluster has no backup.
    pub fn backup_status(&self) -> Option<BackupStatus> {
        let reported = self.cluster.siblings.statuses.values().map(|it| it.backup_reported);
        BackupStatus::of(
            &self.cluster.map,
            reported.chain([self.backups.reported]),
            self.cluster.clocks.wall_ms(),
        )
    }

    /// Returns the status of all cores of the node, in order; that of the siblings as last received.
    pub fn statuses(&self) -> Vec<CoreStatus> {
        self.cluster.siblings.with(self.status()).into_values().map(Arc::unwrap_or_clone).collect()
    }

    /// Sets the load that the status of the node reports, and the number of its recent `CROSSSLOT` errors.
    pub fn set_load(&mut self, load: Vec<ShardLoad>, cross_slot_errors: u64) {
        self.load = (load, cross_slot_errors);
    }

    /// Returns the status of the node.
    pub fn status_json(&self) -> Bytes {
        let all = self.cluster.siblings.with(self.status());
        let led =
            self.cluster.shard_reports.reports.values().filter(|report| report.leader == self.config.node);
        let status = NodeStatus {
            node: self.config.node,
            epoch: self.cluster.map.epoch,
            version: env!("CARGO_PKG_VERSION"),
            commit: crate::host::commit(),
            io: crate::host::uring::interface(),
            io_advice: crate::host::uring::obstacle().map(ToString::to_string),
            level: self.cluster.map.level_in_use(),
            level_supported: self.config.level,
            has_overview: true,
            backlog: all.values().fold(Backlog::default(), |all, it| all.join(&it.backlog)),
            backup: self.backup_status(),
            links: &self.cluster.links,
            voters: led.map(|report| (report.shard, &report.voters[..])).collect(),
            oversized: all.values().flat_map(|it| it.oversized.iter().copied()).collect(),
            cores: all.values().map(|it| CoreJson::new(it)).collect(),
            load: self.load.0.clone(),
            cross_slot_errors: self.load.1,
            transactions: all.values().flat_map(|it| &it.locks).filter(|it| it.is_active()).collect(),
        };
        Bytes::from(serde_json::to_vec(&status).expect("plain numbers and names serialize"))
    }
}

impl ClusterState {
    pub(super) fn on_sibling(&mut self, status: Arc<CoreStatus>, local: &mut Local<'_>) {
        assert!(
            status.core != local.config.core && status.core < local.config.cores,
            "a sibling is another core of the node"
        );
        assert!(status.shards.is_sorted_by_key(|it| it.shard), "a status lists its shards in order");
        let mut shards: BTreeSet<u32> = status.shards.iter().map(|it| it.shard).collect();
        if let Some(before) = self.siblings.statuses.insert(status.core, status) {
            shards.extend(before.shards.iter().map(|it| it.shard));
        }
        for shard in shards {
            local.shards.grow_to(usize_of(shard) + 1);
            self.follow_group(shard, local);
        }
    }
}
