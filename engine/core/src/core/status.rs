//! Status of a core: for its siblings, so that any core can answer for the node, and for operators.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use serde::Serialize;

use super::replica::Replica;
use super::{Core, Effect, ShardStatus, Stages, usize_of};
use crate::cluster::level::Level;
use crate::cluster::placement::core_of;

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
    /// True if the disk takes longer for writes to the log than the configuration allows for a leader.
    pub log_is_slow: bool,
    /// True if the node's disks are nearly full. If that is so on a majority, writes that add data are
    /// refused.
    pub disk_is_full: bool,
    /// Difference between the node's wall clock and the median of all nodes, in milliseconds; positive if it
    /// is ahead.
    pub clock_skew_ms: i64,
}

/// The part of a core's status that was added after [`CoreStatus`] was released.
///
/// The released effects and events cannot carry it. The driver gets it from [`Core::take_added_status`], and passes it to
/// [`Core::on_added_status`] of each sibling, once before each `Event::Sibling`.
#[derive(Clone, Debug)]
pub struct AddedStatus {
    pub core: u32,
    /// The shards whose replicas are voters, as far as they know.
    voting_shards: BTreeSet<u32>,
    expired_keys: u64,
    /// What the node has been waiting for since its start; `None` once it does its part for all shards.
    catching_up: Option<String>,
}

impl AddedStatus {
    /// Returns a substitute for drivers outside of this crate, which pass only the released status. It lets the start end.
    fn assumed(status: &CoreStatus) -> AddedStatus {
        let voting_shards = status.shards.iter().map(|it| it.shard).collect();
        AddedStatus { core: status.core, voting_shards, expired_keys: 0, catching_up: None }
    }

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
pub(super) struct Siblings {
    /// By core number: the status as last received.
    statuses: BTreeMap<u32, (CoreStatus, AddedStatus)>,
    /// By core number: the added parts of the statuses that are on their way to this core, oldest first.
    incoming: BTreeMap<u32, VecDeque<AddedStatus>>,
    /// The added part of the status that this core has just published.
    outgoing: Option<AddedStatus>,
    /// True if they must get this core's status before the next regular time.
    pub need_status: bool,
}

impl Siblings {
    /// Returns their replica of a shard, and whether it is a voter. `cores` is the number of cores of the node.
    pub fn shard(&self, shard: u32, cores: u32) -> Option<(&ShardStatus, bool)> {
        let (status, added) = self.statuses.get(&core_of(shard, cores))?;
        let replica = &status.shards[status.shards.binary_search_by_key(&shard, |it| it.shard).ok()?];
        Some((replica, added.is_voter(replica)))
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
    /// The feature level of the cluster, and the highest that this node supports.
    level: Level,
    level_supported: Level,
    /// Tells other nodes that they may ask for the figures of the status page, whatever `cluster.level_max` is.
    has_overview: bool,
    cores: Vec<CoreJson<'a>>,
    load: Vec<ShardLoad>,
}

/// A [`CoreStatus`] and its [`AddedStatus`] as one object.
#[derive(Serialize)]
struct CoreJson<'a> {
    core: u32,
    shards: Vec<ShardJson<'a>>,
    counters: &'a Counters,
    stages: &'a Stages,
    inflight_bytes: u64,
    apply_queue_bytes: u64,
    wal_disk_bytes: u64,
    wal_queued_bytes: u64,
    log_is_slow: bool,
    disk_is_full: bool,
    clock_skew_ms: i64,
    catching_up: Option<&'a str>,
}

#[derive(Serialize)]
struct ShardJson<'a> {
    #[serde(flatten)]
    status: &'a ShardStatus,
    voter: bool,
}

impl<'a> CoreJson<'a> {
    fn new(status: &'a CoreStatus, added: &'a AddedStatus) -> CoreJson<'a> {
        let shards = status.shards.iter().map(|status| ShardJson { status, voter: added.is_voter(status) });
        CoreJson {
            core: status.core,
            shards: shards.collect(),
            counters: &status.counters,
            stages: &status.stages,
            inflight_bytes: status.inflight_bytes,
            apply_queue_bytes: status.apply_queue_bytes,
            wal_disk_bytes: status.wal_disk_bytes,
            wal_queued_bytes: status.wal_queued_bytes,
            log_is_slow: status.log_is_slow,
            disk_is_full: status.disk_is_full,
            clock_skew_ms: status.clock_skew_ms,
            catching_up: added.catching_up.as_deref(),
        }
    }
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
            log_is_slow: self.log.is_disk_slow,
            disk_is_full: self.has_no_room(),
            clock_skew_ms: self.clocks.skew_ms(),
        }
    }

    fn added_status(&self) -> AddedStatus {
        AddedStatus {
            core: self.config.core,
            expired_keys: self.lane.expired_keys,
            voting_shards: self.shards.hosted().filter(|it| it.is_voter()).map(|it| it.id.shard).collect(),
            catching_up: self.startup.pending.map(|pending| pending.to_string()),
        }
    }

    /// Returns what the node has been waiting for since its start, according to the first core that still waits.
    #[doc(hidden)] // Internal.
    pub fn catching_up(&self) -> Option<String> {
        let own = self.added_status();
        let all = self.siblings.statuses.values().map(|(_, added)| added).chain([&own]);
        let first = all.filter(|added| added.catching_up.is_some()).min_by_key(|added| added.core)?;
        first.catching_up.clone()
    }

    /// Returns the number of expired keys that the node's replicas have removed as leaders.
    #[doc(hidden)] // Internal.
    pub fn expired_keys(&self) -> u64 {
        self.lane.expired_keys
            + self.siblings.statuses.values().map(|(_, added)| added.expired_keys).sum::<u64>()
    }

    pub(super) fn publish_status(&mut self) {
        self.siblings.outgoing = Some(self.added_status());
        let status = self.status();
        self.effects.push(Effect::Publish(status));
    }

    /// Takes the added part of the status, if this turn publishes one.
    #[doc(hidden)] // Internal.
    pub fn take_added_status(&mut self) -> Option<AddedStatus> {
        self.siblings.outgoing.take()
    }

    /// Keeps the added part of a sibling's status until the rest arrives.
    #[doc(hidden)] // Internal.
    pub fn on_added_status(&mut self, added: AddedStatus) {
        self.siblings.incoming.entry(added.core).or_default().push_back(added);
    }

    pub(super) fn on_sibling(&mut self, status: CoreStatus) {
        let mut shards: BTreeSet<u32> = status.shards.iter().map(|it| it.shard).collect();
        let added = self.siblings.incoming.get_mut(&status.core).and_then(VecDeque::pop_front);
        let added = added.unwrap_or_else(|| AddedStatus::assumed(&status));
        if let Some((before, _)) = self.siblings.statuses.insert(status.core, (status, added)) {
            shards.extend(before.shards.iter().map(|it| it.shard));
        }
        for shard in shards {
            self.shards.grow_to(usize_of(shard) + 1);
            self.follow_group(shard);
        }
    }

    /// Returns the status of all cores of the node, in order; that of the siblings as last received.
    pub fn statuses(&self) -> Vec<CoreStatus> {
        let mut cores: Vec<CoreStatus> =
            self.siblings.statuses.values().map(|(status, _)| status.clone()).collect();
        cores.push(self.status());
        cores.sort_by_key(|status| status.core);
        cores
    }

    /// Sets the load that the status of the node reports.
    #[doc(hidden)] // Internal.
    pub fn set_load(&mut self, load: Vec<ShardLoad>) {
        self.load = load;
    }

    /// Returns the status of the node.
    pub fn status_json(&self) -> Bytes {
        let own = (self.status(), self.added_status());
        let all = self.siblings.statuses.values().chain([&own]);
        let mut cores: Vec<_> = all.map(|(status, added)| CoreJson::new(status, added)).collect();
        cores.sort_by_key(|status| status.core);
        let status = NodeStatus {
            node: self.config.node,
            epoch: self.map.epoch,
            version: env!("CARGO_PKG_VERSION"),
            level: self.map.level,
            level_supported: self.config.level,
            has_overview: true,
            cores,
            load: self.load.clone(),
        };
        Bytes::from(serde_json::to_vec(&status).expect("plain numbers and names serialize"))
    }
}
