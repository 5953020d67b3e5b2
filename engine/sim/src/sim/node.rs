//! A simulated node: its disks and engines, which survive a crash, and its process while it runs.

mod start;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raft::{ConfState, Nanos};
use wal::disk::sim::{SimDisk, SimDone};
use wal::{RecoveryMode, SegmentTask, StreamId, Wal, WalConfig};

use self::start::Starting;
use super::clock::Clock;
use super::collector::Collector;
use super::files::{Segments, lock};
use super::folders::Away;
use super::harm::Losses;
use super::open_machine;
use super::overload::Overload;
use super::perform::Job;
use super::plan::Plan;
use super::rng::Rng;
use super::store::{Image, SimEngine};
use crate::cluster::level::{self, Level};
use crate::cluster::timeline::Timeline;
use crate::cluster::{placement, replica_id};
use crate::core::{Core, CoreConfig, Event, ReplicaId, Tuning};
use crate::data_dir::identity::{DirStatus, Stage, StoreId};
use crate::data_dir::log_owner::{Owner, Verdict};
use crate::data_dir::roster::Roster;
use crate::data_dir::start_plan::Held;
use crate::machine::Machine;
use crate::store::StorageEngine;
use crate::width::usize_of;
use net::map::ClusterMap;

/// A replica of the running process.
pub struct Hosted {
    /// Its data.
    pub engine: Arc<SimEngine>,
    /// Its state machine.
    pub machine: Machine,
    /// Generation of the replica.
    pub generation: u64,
}

/// One core: its disk, and its machine while the process runs.
pub struct CoreSlot {
    /// The log's disk.
    pub disk: SimDisk,
    /// The bytes of that disk that this process reads with a flipped bit.
    pub flipped: BTreeSet<(wal::SegmentId, u64)>,
    /// The segments of the log that replicas may link.
    pub segments: Arc<Mutex<Segments>>,
    /// Engines by shard and generation, like the directories on disk.
    pub engines: BTreeMap<Held, Arc<SimEngine>>,
    /// The engines that cannot be opened.
    pub unopenable: BTreeSet<Held>,
    /// The roster of each replica.
    pub rosters: BTreeMap<Held, Roster>,
    /// The replicas of the process that run without an engine, with their generations. They are not `hosted`.
    pub absent: HashMap<ReplicaId, u64>,
    /// Latest snapshot of each replica.
    pub snapshots: BTreeMap<Held, Arc<Image>>,
    /// Replicas whose directories were set aside; `None` if there was no directory.
    pub sealed: BTreeMap<Held, Option<Arc<SimEngine>>>,
    /// Owner of the log on the disk.
    pub owner: Option<Owner>,
    /// Data that are not in their place.
    pub away: Away,
    /// The machine.
    pub running: Option<Core>,
    /// Events that have arrived and were not handled yet.
    pub inbox: VecDeque<Event>,
    /// Time of the next turn, if one is scheduled.
    pub turn_at: Option<u64>,
    /// End of the executor's current stall.
    pub paused_until: u64,
    /// Replicas of the process.
    pub hosted: HashMap<ReplicaId, Hosted>,
    /// Jobs of the apply thread.
    pub lane: VecDeque<Job>,
    /// Time at which the apply thread is free again.
    pub lane_free_at: u64,
    /// The time that it needs for an entry, in multiples of the entry's work.
    pub cost: u64,
    /// Total time of its batches.
    pub applied_for: u64,
    /// Scheduled time of the next check of the disk.
    pub disk_due: Option<u64>,
    /// The time for which the log had been busy at the last look, and the percentage of the period before it.
    pub log_busy: (Nanos, u64),
}

/// Identity of a data directory.
pub struct Directory {
    /// Id of the directory.
    pub store: StoreId,
    /// Progress of its initialization.
    pub stage: Stage,
    /// Directory of every founding node.
    pub founders: BTreeMap<u64, StoreId>,
    /// The cores that have a log.
    pub logs: BTreeSet<u32>,
}

impl Directory {
    fn new(rng: &mut Rng) -> Directory {
        Directory {
            store: StoreId(rng.next()),
            stage: Stage::New,
            founders: BTreeMap::new(),
            logs: BTreeSet::new(),
        }
    }

    /// Returns the state to report to other nodes.
    pub fn dir_status(&self) -> DirStatus {
        let (settled, founders) = (self.stage != Stage::New, self.founders.clone());
        DirStatus { store: self.store, settled, founders, timeline: Timeline::FIRST }
    }
}

/// The stream of a replica.
pub fn stream(shard: u32, generation: u64) -> StreamId {
    StreamId(replica_id::stream_id(shard, generation))
}

/// A node.
pub struct Node {
    /// Its id.
    pub id: u64,
    /// Its clocks.
    pub clock: Clock,
    /// Its cores.
    pub cores: Vec<CoreSlot>,
    /// Identity of its data directory.
    pub directory: Directory,
    /// True if its program treats intact state machines as damaged.
    pub misreads: bool,
    /// True if the process runs.
    pub up: bool,
    /// True if its disk has no space for its state machines either.
    pub is_full: bool,
    /// Counts the processes: events for an earlier process are dropped.
    pub life: u64,
    /// True if the node joined the running cluster.
    pub has_joined: bool,
    /// The highest feature level of its program.
    pub level: Level,
    /// The cluster map on its disk.
    pub map: Option<Arc<ClusterMap>>,
    /// The numbers of cores that other nodes have told the process.
    pub told_cores: BTreeMap<u64, u32>,
    /// Snapshots received, by path.
    pub received: BTreeMap<PathBuf, Arc<Image>>,
    /// The collector of value files.
    pub collector: Collector,
}

/// Settings shared by all nodes.
pub struct Setup {
    /// The plan.
    pub plan: Plan,
    /// Set in a run with overload instead of faults.
    pub overload: Option<Overload>,
    /// True in a run with the reads of `stalls`.
    pub has_stalls: bool,
    /// The seed that says when compactions are behind, if they ever are.
    pub compactions: Option<u64>,
    /// True if the logs always pause as on a node with many busy cores.
    pub has_crowded_disks: bool,
    /// True if nodes start with other numbers of cores.
    pub regroups: bool,
    /// Set in a run whose work takes measured times.
    pub(super) scale: Option<super::scale::Scale>,
    pub losses: Losses,
    /// True if cores have little memory, which also limits the changes that they keep for watchers.
    pub has_small_buffers: bool,
    /// The first cluster map.
    pub map: ClusterMap,
    /// Initial members of each group, starting with the meta shard.
    pub founders: Vec<ConfState>,
}

impl Setup {
    /// Returns the initial members of a shard.
    pub fn founders(&self, shard: u32) -> &ConfState {
        static NO_MEMBERS: ConfState =
            ConfState { voters: Vec::new(), learners: Vec::new(), voters_outgoing: Vec::new() };
        self.founders.get(usize_of(shard)).unwrap_or(&NO_MEMBERS)
    }

    /// Creates the empty engine of a replica.
    pub(crate) fn new_engine(&self, rng: Rng) -> SimEngine {
        SimEngine::new(self.plan.store.cold, self.plan.store.values, rng)
    }

    /// Returns the settings of a core.
    pub fn core_config(&self, node: u64, (core, cores): (u32, u32), level: Level) -> CoreConfig {
        let plan = &self.plan;
        // Overload must meet the default limits. Low ones would bound the backlog by themselves.
        let (inflight_bytes_max, timeout_ms) = match () {
            () if self.overload.is_some() || self.scale.is_some() => (64 << 20, 5_000),
            () if self.has_small_buffers => (24 << 10, 2_000),
            () => (256 << 10, 2_000),
        };
        CoreConfig {
            node,
            store: 0,
            core,
            cores,
            raft: plan.raft_of(node),
            key_bytes_max: 256,
            value_bytes_max: 8 << 10,
            inflight_bytes_max,
            reads_bytes_max: 64 << 10,
            tuning: Tuning {
                request_timeout: Nanos::from_millis(timeout_ms),
                snapshot_interval: Nanos(plan.store.snapshot_interval),
                snapshot_threshold_bytes: plan.store.snapshot_bytes,
                slow_write: Nanos::from_millis(500),
                replace_after: Nanos(plan.members.replace_after),
                moves_max: plan.members.moves_max,
                replicas: plan.replicas,
                compare_interval: Nanos::from_millis(3_000),
            },
            wal_retain_bytes: plan.wal_retain_bytes,
            log_bytes_max: plan.log_bytes_max,
            replay_bytes: match plan.store.values.replay_bytes {
                0 => u64::MAX,
                bytes => bytes,
            },
            compresses: true,
            snapshots_sending_max: 2,
            hibernate: plan.hibernate,
            clock_skew_max_ms: 5_000,
            protection: Default::default(),
            level,
        }
    }

    /// Tells a core the budget of its history and the size of its shards, which differ between starts.
    fn limit_history(&self, core: &mut Core, rng: &mut Rng) {
        let history = core.history_mut();
        history.bytes_max = 1 << 30;
        if self.overload.is_none() {
            history.bytes_max = *rng.pick(&[0, 3 * self.plan.wal.segment_bytes, 1 << 30, 1 << 30]);
            let data_bytes = *rng.pick(&[0, 0, 1 << 30]);
            history.data_bytes = (0..=self.plan.shards).map(|shard| (shard, data_bytes)).collect();
        }
    }

    /// Returns the settings of a core's log.
    pub fn wal_config(&self, node: u64, core: u32) -> WalConfig {
        let core = u16::try_from(core).expect("few cores");
        WalConfig { node_id: node, core, recovery_mode: RecoveryMode::Quarantine, ..self.plan.wal.clone() }
    }
}

impl CoreSlot {
    pub(super) fn new(plan: &Plan, rng: &mut Rng) -> CoreSlot {
        CoreSlot {
            disk: SimDisk::new(plan.disk.speed, rng.next()),
            flipped: BTreeSet::new(),
            segments: Arc::default(),
            engines: BTreeMap::new(),
            unopenable: BTreeSet::new(),
            rosters: BTreeMap::new(),
            absent: HashMap::new(),
            snapshots: BTreeMap::new(),
            sealed: BTreeMap::new(),
            owner: None,
            away: Away::default(),
            running: None,
            inbox: VecDeque::new(),
            turn_at: None,
            paused_until: 0,
            hosted: HashMap::new(),
            lane: VecDeque::new(),
            lane_free_at: 0,
            cost: 1,
            applied_for: 0,
            disk_due: None,
            log_busy: (Nanos::ZERO, 0),
        }
    }

    fn drop_replica(&mut self, held: Held) {
        self.engines.remove(&held);
        self.snapshots.remove(&held);
    }

    /// Writes everything that is queued, and creates a segment if there is none. The disk is made non-full,
    /// because otherwise the node could not start.
    pub(super) fn flush(&mut self, wal: &mut Wal) {
        self.disk.set_full(false);
        while wal.flushed_lsn() < wal.end_lsn() || wal.disk_bytes() == 0 {
            while let Some(task) = wal.poll_segment_task() {
                self.run_segment_task(task, 0);
            }
            while let Some(batch) = wal.poll_write() {
                self.disk.write(batch, 0);
            }
            while let Some(done) = self.poll_disk(u64::MAX) {
                match done {
                    SimDone::Written(batch) => drop(wal.on_written(batch)),
                    SimDone::Segment(task) => wal.on_segment_task_done(task),
                    SimDone::SegmentFailed(task) => panic!("a disk with room cannot do {task:?}"),
                }
            }
        }
    }

    /// Starts an operation on a segment.
    pub fn run_segment_task(&mut self, task: SegmentTask, now: u64) {
        let task = lock(&self.segments).begin(&self.disk, task);
        self.disk.run_segment_task(task, now);
    }

    /// Takes an operation that the disk has completed.
    pub(crate) fn poll_disk(&mut self, now: u64) -> Option<SimDone> {
        let done = self.disk.poll_done(now)?;
        if let SimDone::Segment(_) = done {
            lock(&self.segments).follow(&self.disk);
        }
        Some(done)
    }

    /// Opens the engine and the state machine of a replica.
    pub fn host(&mut self, setup: &Setup, replica: ReplicaId, generation: u64, rng: &mut Rng) -> &Hosted {
        let held = (replica.shard, generation);
        if !self.engines.contains_key(&held) {
            self.unopenable.remove(&held);
        }
        let engine = self.engines.entry(held);
        let engine = engine.or_insert_with(|| Arc::new(setup.new_engine(rng.fork()))).clone();
        engine.open(self.segments.clone());
        let machine = open_machine(engine.clone(), setup.founders(replica.shard), setup.plan.sessions.limits);
        self.rosters.insert(held, Roster::of(&machine));
        self.hosted.entry(replica).or_insert(Hosted { engine, machine, generation })
    }

    fn stop(&mut self, rng: &mut Rng) {
        self.running = None;
        self.hosted.clear();
        self.absent.clear();
        self.inbox.clear();
        self.lane.clear();
        (self.turn_at, self.disk_due) = (None, None);
        (self.paused_until, self.lane_free_at) = (0, 0);
        self.disk.crash();
        for engine in self.engines.values() {
            // Some engines have flushed their data before the crash.
            if rng.chance(100_000) {
                engine.flush().expect("a simulated engine always can");
            }
            engine.crash();
        }
    }
}

impl Node {
    /// Creates a node with empty disks.
    pub fn new(id: u64, plan: &Plan, clocks: &mut Rng, disks: &mut Rng) -> Node {
        Node {
            id,
            clock: Clock::new(clocks, plan.time.drift_ppm, plan.time.skew_ms),
            cores: (0..plan.cores).map(|_| CoreSlot::new(plan, disks)).collect(),
            directory: Directory::new(disks),
            misreads: false,
            up: false,
            is_full: false,
            life: 0,
            has_joined: false,
            level: Level::default(),
            map: None,
            told_cores: BTreeMap::new(),
            received: BTreeMap::new(),
            collector: Collector::default(),
        }
    }

    /// Starts the process. The error is the reason for a refused start.
    pub fn start(&mut self, setup: &Setup, now: u64, rng: &mut Rng) -> Result<(), &'static str> {
        assert!(!self.up);
        for (core, slot) in (0..).zip(&self.cores) {
            match slot.judge_log(self, core) {
                Verdict::Sound => {}
                Verdict::Missing => return Err("refuses to start: a log is missing"),
                Verdict::Foreign => return Err("refuses to start: a log is another's"),
            }
        }
        self.up = true;
        self.life += 1;
        // A rolling upgrade: the program is replaced at the first restart. Only new programs can join.
        let is_old = setup.plan.upgrades && self.life == 1 && self.id <= setup.plan.nodes;
        self.level = if is_old { level::FLOOR } else { level::NEWEST };
        self.clock.start(now);
        // A new disk has only the map of the configuration. In a restored cluster, its shards may have other slots.
        let map =
            self.map.clone().unwrap_or_else(|| Arc::new(placement::cluster_map(&setup.plan.configuration())));
        let cores = self.core_count();
        for core in 0..cores {
            let place = usize_of(core);
            let owner = Owner { store: self.directory.store, core, replaces_lost: false };
            self.cores[place].owner = Some(owner);
            let (stage, misread) = (self.directory.stage, self.misreads);
            let level = self.level;
            let starting = Starting { map: &map, node: self.id, core, cores, level, stage, misread };
            self.cores[place].start(setup, &starting, rng)?;
            self.directory.logs.insert(core);
        }
        self.directory.stage = Stage::Running;
        Ok(())
    }

    /// Replaces all disks of the node by empty ones.
    pub fn wipe(&mut self, plan: &Plan, rng: &mut Rng) {
        self.directory = Directory::new(rng);
        self.cores = (0..plan.cores).map(|_| CoreSlot::new(plan, rng)).collect();
        self.map = None;
    }

    /// Crashes the process. A power failure has the same effect on the disks.
    pub fn crash(&mut self, rng: &mut Rng) {
        self.up = false;
        self.received.clear();
        self.told_cores.clear();
        for slot in &mut self.cores {
            slot.stop(rng);
        }
        // After the engines, so that the file that a pass was writing is left behind.
        self.collector = Collector::default();
    }

    pub fn core_count(&self) -> u32 {
        u32::try_from(self.cores.len()).expect("few cores")
    }

    /// Returns the core that has the replica of a shard.
    pub fn core_of(&self, shard: u32) -> usize {
        usize_of(placement::core_of(shard, self.core_count()))
    }

    /// Returns the cores of the process.
    pub fn running(&self) -> impl Iterator<Item = &Core> {
        self.cores.iter().filter_map(|slot| slot.running.as_ref())
    }

    /// Returns the engines of the replicas that the process has open.
    pub(crate) fn open_engines(&self) -> Vec<Arc<SimEngine>> {
        let all = self.cores.iter().flat_map(|slot| slot.engines.values());
        all.filter(|engine| engine.is_open()).cloned().collect()
    }
}
