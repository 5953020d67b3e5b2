//! The logic of one core: its replicas, its part of the log and the requests in flight, as a function of
//! (state, event). The driver passes in [`Event`]s, ends each turn with [`Core::settle`] and carries out the
//! [`Effect`]s; the simulator does the same.
//!
//! A turn is a batch. The core first handles all requests, messages and completions that have arrived; then
//! each touched replica hands over one `Ready`. Their entries share the next batch of the log, their messages
//! share one frame per peer core, and their committed entries share one task of the apply lane.
//!
//! [`Core`] routes events to its parts. A part owns its state, never sees the core, and gets what else it reads or changes
//! as arguments: `Facts`, `Conditions` and `Checks` to read, and
//! `Local` to change replicas and the log, and to cause effects.
//!
//! Invariants:
//! - a promise (vote, append acknowledgement, own vote toward commit) is sent only after the log position it
//!   depends on is flushed;
//! - completions for a replica carry its incarnation, and are dropped if that is not the current one;
//! - the bytes in flight are bounded: over the limit, writes are refused as busy, not queued.

use net::map::ClusterMap;
use raft::Nanos;
use wal::Wal;

mod cluster;
mod damage;
mod effect;
mod event;
mod groups;
#[cfg(feature = "sim")]
mod inspect;
mod local;
mod overload;
pub mod replica;
mod requests;
mod shards;
mod status;
mod storage;
mod turn;

pub use damage::scrub::Scrub;
pub use effect::{Effect, Engine, MapNews, SnapshotOffer, SplitMessage, Transfer};
pub use event::{Event, OpenedChild};
pub use overload::throttle::{Cause, Pressure, compaction_pressure, wait_max};
pub use replica::busy::{Busy, OVERLOADED, STALLED};
pub use replica::{
    APPLY_LONG, Applied, ApplyBatch, Arrival, ConnectionId, End, Installed, LockStatus, Origin, ReadDone,
    ReadStart, ReadTask, ReceivedSnapshot, ReplicaId, ReplicaSeed, ShardStatus, ShortRead, TakenSnapshot,
    is_known, machine_entry,
};
pub use requests::polls::is_long_poll;
pub use requests::views;
pub use status::reach::Reach;
pub use status::stages::{BUCKETS, Durations, Stages};
pub use status::{CoreStatus, Counters, ShardLoad, ShardLocks};
pub use storage::apply::APPLY_PATIENCE;

use crate::cluster::level::Level;
use crate::cluster::placement::core_of;
use crate::cluster::replica_id::FOUNDING;

use crate::config::Protection;
pub use crate::machine::digest::{Digest, DigestTask};
use crate::width::usize_of;

use cluster::ClusterState;
use cluster::sizes;
use damage::{digests, healing, lost};
use groups::creation::Creation;
use groups::handover;
use local::local;
use overload::{condition, pace, throttle};
use replica::{Outputs, Replica};
use requests::{backup, bundles, lock_waits, polls, recent, scripts};
use shards::Shards;
use status::startup;
use storage::log::Log;
use storage::{apply, collection, fetches, history, snapshots, stuck};

/// The part of the configuration that a core needs.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The id of this node.
    pub node: u64,
    /// The identity of this node's data directory; 0: not known.
    pub store: u64,
    /// The number of this core.
    pub core: u32,
    /// Number of cores of this node.
    pub cores: u32,
    /// Raft timing and windows; identity and priority are filled in per replica.
    pub raft: raft::Config,
    /// Size limit of a key.
    pub key_bytes_max: u64,
    /// Size limit of a value.
    pub value_bytes_max: u64,
    /// Writes in flight (proposed, not applied) over all replicas of the core; more are refused as busy.
    pub inflight_bytes_max: u64,
    /// Reads of one shard that wait for a quorum or for apply; more are refused as busy.
    pub reads_bytes_max: u64,
    /// Settings that can change while the core runs.
    pub tuning: Tuning,
    /// Log size at which state machines are flushed so that it can be purged.
    pub wal_retain_bytes: u64,
    /// Limit on the log of one shard. What lagging replicas need beyond it moves to the history.
    pub log_bytes_max: u64,
    /// Bytes of entries that a restart should replay. The log keeps about twice as many.
    pub replay_bytes: u64,
    /// True if leaders compress values, where the feature level allows it.
    pub compresses: bool,
    /// Number of snapshots sent at the same time.
    pub snapshots_sending_max: usize,
    /// True if idle groups hibernate.
    pub hibernate: bool,
    /// Difference between this node's wall clock and the other nodes' above which it hands over its
    /// leaderships; 0: no limit.
    pub clock_skew_max_ms: u64,
    /// The highest feature level that this node supports.
    pub level: Level,
    /// How the nodes authenticate each other; it determines the built-in users.
    pub protection: Protection,
}

impl CoreConfig {
    /// Returns the size to which the log of a shard is cut when it exceeds its limit. A follower that has the log up
    /// to there can continue from it for a while.
    fn log_bytes_kept(&self) -> u64 {
        self.log_bytes_max / 2
    }

    /// True if the node's replica of a shard belongs on this core.
    fn hosts(&self, shard: u32) -> bool {
        core_of(shard, self.cores) == self.core
    }

    /// Returns the time limit of a request that arrives now.
    fn deadline(&self, now: Nanos) -> Nanos {
        now.saturating_add(self.tuning.request_timeout)
    }
}

/// Settings of a core that can change while it runs. Pending requests keep their time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Time limit of a request.
    pub request_timeout: Nanos,
    /// Time between snapshots of a shard that changed; zero: none are taken by time.
    pub snapshot_interval: Nanos,
    /// Log bytes of a shard between snapshots; zero: none are taken by size.
    pub snapshot_threshold_bytes: u64,
    /// Duration of a log write above which this core hands over its leaderships; zero: no limit.
    pub slow_write: Nanos,
    /// Time without contact after which a node's replicas are placed elsewhere; zero: never.
    pub replace_after: Nanos,
    /// Number of shards that the controller moves at the same time.
    pub moves_max: usize,
    /// `cluster.replicas`: the number of replicas that the operator has configured; 0: none.
    pub replicas: u32,
    /// Time between the beginnings of two comparisons of a shard's replicas; zero: never.
    pub compare_interval: Nanos,
}

/// All state of one core.
pub struct Core {
    config: CoreConfig,
    cluster: ClusterState,
    shards: Shards,
    log: Log,
    bundles: bundles::Bundles,
    recent: recent::RecentWrites,
    lane: apply::Lane,
    backlogs: pace::Backlogs,
    sizes: sizes::Sizes,
    creation: Creation,
    lost: lost::Lost,
    stuck: stuck::Stuck,
    healer: healing::Healer,
    pub scrub: Scrub,
    sending: snapshots::Sending,
    history: history::History,
    fetches: fetches::Fetches,
    lack: startup::Lack,
    disks: condition::Disks,
    throttle: throttle::Throttle,
    comparison: digests::Comparison,
    views: views::Views,
    backups: backup::Backups,
    polls: polls::Polls,
    scripts: scripts::Scripts,
    lock_waits: lock_waits::LockWaits,
    collection: collection::Collection,
    shutdown: Option<handover::Shutdown>,
    startup: startup::Startup,
    lag: status::Lag,
    now: Nanos,
    counters: Counters,
    stages: Stages,
    /// The load of the node's shards, for its status. The driver measures it.
    load: (Vec<ShardLoad>, u64),
    effects: Vec<Effect>,
    /// The effects that come last in their turn.
    late_effects: Vec<Effect>,
    /// Lent to replicas; empty between two calls.
    outputs: Outputs,
}

impl Core {
    /// Creates a core with its recovered replicas, whose shards must all belong to this core. The map must
    /// list this node, and the founding replicas of every shard. `seed` seeds the random numbers, and must
    /// differ between nodes, cores and starts.
    pub fn new(
        config: CoreConfig,
        map: ClusterMap,
        wal: Wal,
        seeds: Vec<ReplicaSeed>,
        seed: u64,
    ) -> Result<Core, raft::ConfigError> {
        assert!(config.core < config.cores, "a core is one of its node's cores");
        let log = Log::new(wal);
        let mut core = Core {
            bundles: bundles::Bundles::default(),
            recent: recent::RecentWrites::default(),
            lane: apply::Lane::default(),
            backlogs: pace::Backlogs::default(),
            sizes: sizes::Sizes::default(),
            creation: Creation::new(seed ^ (config.node << 48) ^ (u64::from(config.core) << 32)),
            lost: lost::Lost::default(),
            stuck: stuck::Stuck::default(),
            healer: healing::Healer::default(),
            sending: snapshots::Sending::default(),
            history: history::History::new(&config),
            fetches: fetches::Fetches::default(),
            lack: startup::Lack::default(),
            disks: condition::Disks::default(),
            throttle: throttle::Throttle::default(),
            comparison: digests::Comparison::default(),
            views: views::Views::default(),
            backups: backup::Backups::default(),
            polls: polls::Polls::default(),
            scripts: scripts::Scripts::default(),
            lock_waits: lock_waits::LockWaits::default(),
            collection: collection::Collection::default(),
            shutdown: None,
            startup: startup::Startup::default(),
            lag: status::Lag::default(),
            shards: Shards::new(map.shards.len()),
            cluster: ClusterState::new(map, &config),
            config,
            scrub: Scrub::new(log.wal.clone()),
            log,
            now: Nanos(0),
            counters: Counters::default(),
            stages: Stages::default(),
            load: Default::default(),
            effects: Vec::new(),
            late_effects: Vec::new(),
            outputs: Outputs::new(),
        };
        for mut seed in seeds {
            let newer = seed.topology.take();
            let id = core.creation.next_id(seed.shard);
            core.start_replica(id, seed)?;
            if let Some(topology) = newer {
                core.cluster.follow_topology(topology, &mut local!(core));
            }
        }
        core.cluster.shard_reports.begin_replay(&core.shards);
        Ok(core)
    }

    /// Handles one event. Its effects are returned by [`settle`](Core::settle), which ends the turn.
    pub fn handle(&mut self, event: Event) {
        match event {
            Event::Tick { now, wall_ms } => self.on_time(now, wall_ms),
            Event::Request { origin, request } if self.bundles.defers(&request, &self.shards) => {
                self.defer_write(origin, request)
            }
            Event::Request { origin, request } if self.throttle.is_active() || self.backlogs.may_hold() => {
                self.slow_down(origin, request)
            }
            Event::Request { origin, request } => self.on_request(origin, request),
            Event::Forwarded { connection, reply } => {
                let origin = Origin { core: self.config.core, connection };
                self.effects.push(Effect::Reply { origin, reply });
            }
            Event::PeerClock { node, wall_ms } => self.cluster.clocks.hear(node, wall_ms),
            Event::Peer { node, core, messages } => self.on_peer(node, core, messages),
            Event::PeerRefused { node, count } => self.cluster.on_refused(node, count, &mut local!(self)),
            Event::PeerLinked { node, vote_hold, store, level } => {
                self.sending.on_peer_linked(node, self.now);
                self.cluster.on_peer_linked(node, vote_hold, store, level, &mut local!(self));
            }
            Event::PeerLost { node, is_connected } => {
                self.cluster.peers.on_lost(node, is_connected, &mut local!(self))
            }
            Event::Tune(tuning) => self.config.tuning = tuning,
            Event::WalWritten { batch } => self.on_wal_written(batch),
            Event::SegmentDone { task } => self.log.on_segment_done(task),
            Event::SegmentFailed { task } => self.log.on_segment_failed(task, self.now),
            Event::EntriesRead { replica, fetch, result } => self.on_entries_read(replica, fetch, result),
            Event::Applied(applied) => self.on_applied(applied),
            Event::Digested { replica, digest } => {
                let current = self.shards.current_mut(replica);
                self.comparison.on_digested(current, digest, &mut self.cluster.peers);
            }
            Event::Read(done) => self.on_read(done),
            Event::Durable { replica, index } => self.shards.on_durable(replica, index, self.now),
            Event::SnapshotSent { replica, to, outcome } => self.on_snapshot_sent(replica, to, outcome),
            Event::SnapshotReceived { from, to, term, snapshot } => {
                self.cluster.on_snapshot_received(from, to, term, snapshot, &mut local!(self));
            }
            Event::SnapshotInstalled { replica, result } => {
                self.cluster.on_snapshot_installed(replica, result, &mut local!(self))
            }
            Event::SnapshotTaken { replica, snapshot } => self.shards.on_taken(replica, snapshot, self.now),
            Event::ReplicaCreated { replica, engine } => self.on_replica_created(replica, engine),
            Event::SplitMessage(message) => self.creation.on_split_message(message, &mut local!(self)),
            Event::ReplicaOpened { replica, opened } => self.on_replica_opened(replica, opened),
            Event::Sibling(status) => self.cluster.on_sibling(status, &mut local!(self)),
            Event::Map(news) => self.cluster.on_map_news(&news, &mut local!(self)),
            Event::Reports(reports) => self.cluster.on_reports(reports, &mut local!(self)),
            Event::DiskFull(is_full) => self.disks.are_full = is_full,
            Event::AmpleSpace(is_ample) => self.log.has_ample_space = is_ample,
            Event::Links(links) => self.cluster.links = links,
            Event::SetBack => self.startup.on_set_back(&mut self.shards, self.now),
            Event::Moves(moves) => self.cluster.map_sync.moves = moves,
            Event::SnapshotOffered(arrival) => self.shards.note_arrival(arrival, true),
            Event::SnapshotEnded(arrival) => self.shards.note_arrival(arrival, false),
            Event::NoRoom { shard, short_bytes } => self.shards.on_no_room(shard, short_bytes, &self.history),
            Event::DamagedSegment(segment) => self.scrub.note_damaged(segment),
            Event::Paces { node, paces } => pace::on_paces(&mut self.shards, node, paces, self.now),
            Event::LongJobs(shards) => self.backlogs.on_long_jobs(&mut self.shards, &shards),
            Event::PeerCores { node, cores } => self.cluster.on_cores(node, cores, &mut local!(self)),
            Event::FoundEmpty(shard) => {
                self.creation.create(shard, Some(FOUNDING), self.shutdown.is_some(), &mut local!(self))
            }
            Event::Repair { node, repair } => self.on_repair(node, *repair),
            Event::Shutdown => self.on_shutdown(),
        }
    }

    /// True if there is work left that needs nothing but another turn.
    pub fn wants_turn(&self) -> bool {
        self.shards.is_any_touched()
    }

    /// Takes the mean number of the node's logs that are busy, in percent. Returns the time for which this one was so far, and
    /// whether writes are slow.
    pub fn share_disk(&mut self, crowd_percent: u64) -> (Nanos, bool) {
        self.log.pacing.crowd_percent = crowd_percent;
        (self.log.pacing.busy(), self.fetches.allowance.is_slow(self.log.pacing.recent()))
    }

    /// Returns the log.
    pub fn log(&self) -> std::cell::Ref<'_, Wal> {
        self.log.wal.borrow()
    }

    /// Returns the cluster map with the members of the groups, but without their leaders.
    pub fn known_map(&self) -> &ClusterMap {
        &self.cluster.map
    }

    /// Returns the cluster map with the leaders and the addresses that this core knows.
    pub fn map(&self) -> ClusterMap {
        self.cluster.map_sync.moves.apply(self.shards.with_leaders(&self.cluster.map))
    }

    /// Returns the node that leads a shard, as far as this node knows.
    pub fn leader_of(&self, shard: u32) -> Option<u64> {
        self.shards.leader(shard)
    }

    /// True if this node has a replica of a shard that is a member of its group.
    pub fn hosts(&self, shard: u32) -> bool {
        let info = self.cluster.map.shards.get(usize_of(shard));
        info.is_some_and(|info| info.replica_on(self.config.node).is_some())
    }

    /// Returns the storage engines of this core's replicas, by shard.
    pub fn engines(&self) -> Vec<(u32, Engine)> {
        let engine = |replica: &Replica| (replica.id.shard, Engine(replica.engine.clone()));
        self.shards.hosted().map(engine).collect()
    }
}

#[cfg(test)]
mod tests;
