//! A cluster of a few nodes with one core each, connected in memory. Messages arrive at once, and disks carry
//! out every request at once, unless a test holds their writes. State machines are ordered maps with images
//! on a real disk.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use net::peer::GroupMessage;
use net::protocol::{Answer, Op, Refusal, Reply, Request};
use net::slot::slot_of;
use net::types::RequestId;
use raft::{ConfState, Index, Nanos, SnapshotMeta, Term};
use wal::{Recovered, Wal, WalConfig};

use crate::cluster::level::{FLOOR, Level};
use crate::cluster::{placement, replica_id};
use crate::config::Config;
use crate::core::{
    self, ApplyBatch, ConnectionId, Core, CoreConfig, Effect, Event, Installed, OpenedChild, Origin,
    ReceivedSnapshot, ReplicaId, ReplicaSeed, ShardStatus, SnapshotOffer, TakenSnapshot, Transfer, Tuning,
};
use crate::data_dir::split_copy;
use crate::machine::{Machine, SplitPlan, split};
use crate::store::{Applied, MemEngine, OpenError, ReadTier, StorageEngine};

pub const TICK: Nanos = Nanos::from_millis(50);
pub const SHARDS: u32 = 4;
pub const ORIGIN: Origin = Origin { core: 0, connection: ConnectionId(1) };
/// Time of the wall clocks when a cluster begins.
const FOUNDED_MS: u64 = 1_700_000_000_000;

/// Settings that differ between the tests.
#[derive(Clone, Copy)]
pub struct Settings {
    pub nodes: u64,
    /// Number of nodes on which each shard begins; 0: all.
    pub replicas: u32,
    pub inflight_bytes_max: u64,
    pub log_bytes_max: u64,
    pub wal_retain_bytes: u64,
    pub caches_entries: bool,
    pub hibernate: bool,
    pub lease: bool,
    pub slow_write: Nanos,
    /// True if node N is in the zone `zN`.
    pub has_zones: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            nodes: 3,
            replicas: 0,
            inflight_bytes_max: 1 << 20,
            log_bytes_max: 1 << 30,
            wal_retain_bytes: 1 << 30,
            caches_entries: true,
            hibernate: false,
            lease: false,
            slow_write: Nanos(0),
            has_zones: false,
        }
    }
}

/// Messages, by destination node.
type Sent = Vec<(u64, Vec<GroupMessage>)>;
/// Snapshots that leaders must send.
type Offers = Vec<(ReplicaId, SnapshotOffer)>;

pub struct Node {
    id: u64,
    pub core: Core,
    pub machines: HashMap<ReplicaId, Machine>,
    pub events: VecDeque<Event>,
    pub replies: Vec<Reply>,
    /// True if log writes complete.
    pub disk_works: bool,
    pub held_writes: Vec<wal::BatchId>,
    /// All writes of the log, for reads of it.
    written: Vec<wal::WriteBatch>,
    /// Reads of the entries with this text meet damage.
    pub unreadable: Option<&'static str>,
    /// True if segments of the log can be created.
    pub disk_has_room: bool,
    /// True if flushes of state machines fail too while the disk is full.
    pub flushes_fail: bool,
    /// Replicas destroyed: shard and generation.
    pub destroyed: Vec<(u32, u64)>,
    /// Shards whose lost replicas were deleted.
    pub forgotten: Vec<u32>,
    pub dropped_snapshots: usize,
    /// Number of digests that were computed.
    pub digests: usize,
    /// True if computed digests wait until a test hands them over.
    pub holds_digests: bool,
    pub held_digests: Vec<Event>,
    /// The batches that wait for a test to apply them; `None` if they are applied at once.
    pub held_batches: Option<Vec<ApplyBatch>>,
    /// The reports of followers and the messages about damage that the node must send.
    inputs: Vec<(u64, Event)>,
    pub stopped: bool,
    /// True if the host stands still: nothing runs on it.
    pub asleep: bool,
    /// Time for which the boot clock has stood still, in milliseconds.
    pub missed_ms: u64,
    /// Difference by which the wall clock is ahead, in milliseconds.
    pub ahead_ms: i64,
    settings: Settings,
    folder: tempfile::TempDir,
    files: u64,
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub now: Nanos,
    next_request: u64,
    /// Nodes that receive and send nothing.
    pub cut: Vec<u64>,
    /// A group whose messages are lost.
    pub mute: Option<u32>,
    /// True if no message about a repair arrives.
    pub loses_repairs: bool,
    /// Number of messages delivered, without signs of life.
    pub messages: u64,
    /// True if snapshots wait until a test sends them; otherwise they are sent at once.
    pub holds_offers: bool,
    /// The snapshots that wait, each with the sending node.
    pub held_offers: Vec<(u64, ReplicaId, SnapshotOffer)>,
}

fn config(settings: &Settings) -> Config {
    let nodes: String = (1..=settings.nodes)
        .map(|id| {
            let zone = if settings.has_zones { format!("zone = \"z{id}\"\n") } else { String::new() };
            format!("[[cluster.nodes]]\nid = {id}\nbinary = \"127.0.0.1:{id}\"\npeer = \"127.0.0.1:1{id}\"\n{zone}")
        })
        .collect();
    let text = format!(
        "[node]\nid = 1\ndata_dir = \"d\"\n[listen]\nbinary = \"127.0.0.1:1\"\npeer = \"127.0.0.1:11\"\n\
         [cluster]\nid = \"test\"\nshards = {SHARDS}\nreplicas = {}\n{nodes}",
        settings.replicas
    );
    Config::parse(&text, Path::new("test")).unwrap()
}

/// Returns the identity of a node's data directory.
pub fn store_of(node: u64) -> u64 {
    100 + node
}

pub fn core_config(id: u64, settings: &Settings) -> CoreConfig {
    // The tests of outages must notice a change of the shipped timeouts.
    let shipped = config(settings).raft;
    let ticks = |ms: u64| u32::try_from(Nanos::from_millis(ms).0 / TICK.0).unwrap();
    CoreConfig {
        node: id,
        store: store_of(id),
        core: 0,
        cores: 1,
        raft: raft::Config {
            tick: TICK,
            election_ticks: ticks(shipped.election_timeout_ms),
            heartbeat_ticks: ticks(shipped.heartbeat_ms),
            lease: settings.lease,
            ..raft::Config::new(raft::NodeId(id))
        },
        key_bytes_max: 1024,
        value_bytes_max: 64 << 10,
        inflight_bytes_max: settings.inflight_bytes_max,
        reads_bytes_max: 8 << 10,
        tuning: Tuning {
            request_timeout: Nanos::from_millis(2_000),
            snapshot_interval: Nanos(0),
            snapshot_threshold_bytes: 0,
            slow_write: settings.slow_write,
            replace_after: Nanos::ZERO,
            moves_max: 2,
            replicas: settings.replicas,
            compare_interval: Nanos::ZERO,
        },
        wal_retain_bytes: settings.wal_retain_bytes,
        log_bytes_max: settings.log_bytes_max,
        replay_bytes: u64::MAX,
        // Many tests count the bytes of values that would compress well.
        compresses: false,
        snapshots_sending_max: 2,
        hibernate: settings.hibernate,
        clock_skew_max_ms: 10_000,
        protection: Default::default(),
        level: FLOOR,
    }
}

impl Node {
    /// Creates a founding node, or a node that has lost its disk and has new replicas.
    pub fn new(id: u64, settings: Settings, generation: u64) -> Node {
        let map = placement::first_map(&config(&settings), FLOOR);
        let folder = tempfile::tempdir().unwrap();
        let mut seeds = Vec::new();
        let mut machines = HashMap::new();
        let placed = map.shards.iter().filter(|shard| shard.replica_on(id).is_some());
        for (incarnation, shard) in (1..).zip(placed) {
            let engine: Arc<dyn StorageEngine> =
                Arc::new(MemEngine::open(&folder.path().join(format!("{}", shard.id))).unwrap());
            let founders = placement::founders(&map, shard.id);
            let replica = ReplicaId { shard: shard.id, incarnation };
            machines.insert(replica, Machine::open(engine.clone(), founders.clone()).unwrap());
            seeds.push(ReplicaSeed {
                shard: shard.id,
                generation,
                engine,
                applied: Index(0),
                applied_term: Term(0),
                conf_state: founders,
                topology: None,
                domain: None,
            });
        }
        let wal_config = WalConfig {
            segment_bytes: 1 << 20,
            batch_bytes_max: 256 << 10,
            payload_bytes_max: 512 << 10,
            cache_bytes_max: WalConfig::new(id, 0).cache_bytes_max * u64::from(settings.caches_entries),
            ..WalConfig::new(id, 0)
        };
        let wal = Wal::new(wal_config, Recovered::empty(id));
        let core = Core::new(core_config(id, &settings), map, wal, seeds, 7 + generation).unwrap();
        Node {
            id,
            core,
            machines,
            events: VecDeque::new(),
            replies: Vec::new(),
            disk_works: true,
            held_writes: Vec::new(),
            written: Vec::new(),
            unreadable: None,
            disk_has_room: true,
            flushes_fail: true,
            destroyed: Vec::new(),
            forgotten: Vec::new(),
            dropped_snapshots: 0,
            digests: 0,
            holds_digests: false,
            held_digests: Vec::new(),
            held_batches: None,
            inputs: Vec::new(),
            stopped: false,
            asleep: false,
            missed_ms: 0,
            ahead_ms: 0,
            settings,
            folder,
            files: 0,
        }
    }

    /// Runs one turn. Returns the messages and the snapshots that the node must send.
    fn turn(&mut self, now: Nanos) -> (Sent, Offers) {
        let wall_ms = (FOUNDED_MS + now.0 / 1_000_000).saturating_add_signed(self.ahead_ms);
        let now = Nanos(now.0 - self.missed_ms * 1_000_000);
        self.core.handle(Event::Tick { now, wall_ms });
        while let Some(event) = self.events.pop_front() {
            self.core.handle(event);
        }
        let (mut sent, mut offers) = (Vec::new(), Vec::new());
        for effect in self.core.settle().collect::<Vec<Effect>>() {
            match effect {
                Effect::Apply(batches) if self.held_batches.is_some() => {
                    self.held_batches.get_or_insert_default().extend(batches);
                }
                Effect::Reply { reply, .. } => self.replies.push(reply),
                Effect::Send { node, messages, .. } => sent.push((node, messages)),
                Effect::WriteWal(batch) => {
                    match self.disk_works {
                        true => self.events.push_back(Event::WalWritten { batch: batch.id }),
                        false => self.held_writes.push(batch.id),
                    }
                    self.written.push(batch);
                }
                Effect::Segment(task @ wal::SegmentTask::Create { .. }) if !self.disk_has_room => {
                    self.events.push_back(Event::SegmentFailed { task });
                }
                Effect::Segment(task) => self.events.push_back(Event::SegmentDone { task }),
                Effect::SendSnapshot { replica, offer, .. } => offers.push((replica, offer)),
                Effect::DropSnapshot { .. } => self.dropped_snapshots += 1,
                Effect::Stopped => self.stopped = true,
                Effect::SendPaces { node, paces, .. } => {
                    self.inputs.push((node, Event::Paces { node: self.id, paces }))
                }
                Effect::SendRepair { node, repair, .. } => {
                    self.inputs.push((node, Event::Repair { node: self.id, repair }))
                }
                Effect::MapChanged(_) | Effect::DiscardData { .. } | Effect::Resolve(_) => {}
                other => self.perform(other),
            }
        }
        (sent, offers)
    }

    /// Does the work of the storage threads at once.
    pub fn perform(&mut self, effect: Effect) {
        let event = match effect {
            Effect::Apply(batches) => Event::Applied(batches.into_iter().map(|it| self.apply(it)).collect()),
            Effect::Digest { replica, task } => {
                self.digests += 1;
                let done = Event::Digested { replica, digest: Some(task.run().unwrap()) };
                match self.holds_digests {
                    true => return self.held_digests.push(done),
                    false => done,
                }
            }
            Effect::Read(task) => Event::Read(task.run(ReadTier::All).unwrap()),
            Effect::QueryDurable { replica, engine, flush } => {
                if flush && (self.disk_has_room || !self.flushes_fail) {
                    engine.0.flush().unwrap();
                }
                Event::Durable { replica, index: Index(engine.0.applied_durable().unwrap().index) }
            }
            Effect::TakeSnapshot { replica, .. } => {
                let (meta, _) = self.checkpoint(replica);
                let taken = TakenSnapshot { index: meta.index, term: meta.term, bytes: 1 };
                Event::SnapshotTaken { replica, snapshot: Some(taken) }
            }
            Effect::InstallSnapshot { replica, engine, snapshot } => {
                let applied = engine.0.install_checkpoint(&snapshot.place).unwrap();
                let machine = Machine::open(engine.0, snapshot.meta.conf_state).unwrap();
                let topology = machine.topology().cloned().map(Box::new);
                let (times, domain) = (machine.times(), machine.domain());
                let installed = Installed { applied: Index(applied.index), times, topology, domain };
                self.machines.insert(replica, machine);
                Event::SnapshotInstalled { replica, result: Ok(installed) }
            }
            Effect::CreateReplica { replica, generation } => {
                let place = self.folder.path().join(replica_id::folder(replica.shard, generation));
                let engine: Arc<dyn StorageEngine> = Arc::new(MemEngine::open(&place).unwrap());
                let map = placement::cluster_map(&config(&self.settings));
                let founders = placement::founders(&map, replica.shard);
                self.machines.insert(replica, Machine::open(engine.clone(), founders).unwrap());
                Event::ReplicaCreated { replica, engine: crate::core::Engine(engine) }
            }
            Effect::OpenReplica { replica } => {
                let name = replica_id::folder(replica.shard, replica_id::FOUNDING);
                let engine = MemEngine::open(&self.folder.path().join(name).join("store")).unwrap();
                let machine = Machine::open(Arc::new(engine), ConfState::default()).unwrap();
                let opened = OpenedChild {
                    engine: crate::core::Engine(machine.engine().clone()),
                    applied: Index(machine.applied().index),
                    applied_term: Term(machine.applied().term),
                    conf_state: machine.conf_state().clone(),
                    domain: machine.domain(),
                };
                self.machines.insert(replica, machine);
                Event::ReplicaOpened { replica, opened }
            }
            Effect::ReadWal { replica, fetch, plan } => {
                let entries = super::history::read(&self.written, &plan);
                Event::EntriesRead { replica, fetch, result: super::gaps::verify(entries, self.unreadable) }
            }
            Effect::Reclaim { .. } | Effect::PeerCores { .. } => return,
            Effect::ForgetLost { shard } => return self.forgotten.push(shard),
            Effect::DestroyReplica { replica, generation, .. } => {
                self.machines.remove(&replica).expect("a replica is destroyed once");
                self.destroyed.push((replica.shard, generation));
                return;
            }
            other => panic!("unexpected {other:?}"),
        };
        self.events.push_back(event);
    }

    fn apply(&mut self, batch: ApplyBatch) -> core::Applied {
        let machine = self.machines.get_mut(&batch.replica).expect("a machine for every replica");
        let found = |parent: &dyn StorageEngine, cut: &SplitPlan, applied| {
            found(self.folder.path(), parent, cut, applied)
        };
        batch.apply(machine, found).unwrap()
    }

    /// Takes a snapshot of a replica, and returns it with its directory.
    pub fn checkpoint(&mut self, replica: ReplicaId) -> (SnapshotMeta, std::path::PathBuf) {
        let machine = &self.machines[&replica];
        self.files += 1;
        let place = self.folder.path().join(format!("checkpoint-{}", self.files));
        let applied = machine.engine().create_checkpoint(&place).unwrap();
        let conf_state = machine.conf_state().clone();
        (SnapshotMeta { index: Index(applied.index), term: Term(applied.term), conf_state }, place)
    }

    pub fn shard(&self, shard: u32) -> Option<ShardStatus> {
        self.core.status().shards.into_iter().find(|status| status.shard == shard)
    }

    pub fn release_writes(&mut self) {
        self.disk_works = true;
        let held = std::mem::take(&mut self.held_writes);
        self.events.extend(held.into_iter().map(|batch| Event::WalWritten { batch }));
    }
}

/// Creates the replica of a child shard in a node's directory.
fn found(node: &Path, parent: &dyn StorageEngine, cut: &SplitPlan, applied: Applied) {
    let name = replica_id::folder(cut.into, replica_id::FOUNDING);
    let open =
        |place: &Path| -> Result<Arc<dyn StorageEngine>, OpenError> { Ok(Arc::new(MemEngine::open(place)?)) };
    split_copy::make(parent, (node, &name), false, &open, |engine| split::found(engine, cut, applied))
        .unwrap();
}

impl Cluster {
    pub fn new() -> Cluster {
        Cluster::with(Settings::default())
    }

    pub fn with(settings: Settings) -> Cluster {
        let mut cluster = Cluster::idle(settings);
        cluster.elect();
        cluster
    }

    /// Starts a cluster with a feature level. Other clusters have the floor, and compress nothing.
    pub fn at_level(level: Level) -> Cluster {
        Cluster::new().with_level(level)
    }

    /// Lets all nodes support a feature level, and waits until they use it.
    pub fn raise_level(&mut self, level: Level) {
        (1..=self.nodes[0].settings.nodes).for_each(|node| self.support(node, level));
        self.pass_until("the level rises", 5_000, |cluster| {
            cluster.nodes.iter().all(|node| node.core.known_map().level == level)
        });
    }

    /// Restarts a node with a version that supports a feature level, as far as the other nodes can see.
    pub fn support(&mut self, node: u64, level: Level) {
        let config = &mut self.node(node).core.config;
        (config.level, config.compresses) = (level, true);
        let (vote_hold, store) = (Nanos::from_millis(5_000), store_of(node));
        for other in self.nodes.iter_mut().filter(|other| other.id != node) {
            other.events.push_back(Event::PeerLinked { node, vote_hold, store, level });
        }
    }

    pub fn idle(settings: Settings) -> Cluster {
        let nodes = (1..=settings.nodes).map(|id| Node::new(id, settings, replica_id::FOUNDING)).collect();
        Cluster {
            nodes,
            now: Nanos(0),
            next_request: 1,
            cut: Vec::new(),
            mute: None,
            loses_repairs: false,
            messages: 0,
            holds_offers: false,
            held_offers: Vec::new(),
        }
    }

    /// Lets a node lose its disk and start again, with replicas of another generation.
    pub fn wipe(&mut self, id: u64, generation: u64) {
        let settings = self.nodes[0].settings;
        *self.node(id) = Node::new(id, settings, generation);
    }

    /// Runs the cluster until nothing is left to do, without time passing.
    pub fn settle(&mut self) {
        for _ in 0..1000 {
            let mut moved = false;
            for position in 0..self.nodes.len() {
                moved |= self.turn(position);
            }
            if !moved && self.nodes.iter().all(|node| node.asleep || node.events.is_empty()) {
                return;
            }
        }
        panic!("the cluster does not settle");
    }

    fn turn(&mut self, position: usize) -> bool {
        if self.nodes[position].asleep {
            return false;
        }
        let from = self.nodes[position].id;
        let (sent, offers) = self.nodes[position].turn(self.now);
        let mut moved = !offers.is_empty();
        for (to, mut messages) in sent {
            messages.retain(|message| self.mute != Some(message.group));
            if !self.cut.contains(&from) && !self.cut.contains(&to) {
                moved |= !messages.is_empty();
                self.messages += u64::try_from(messages.len()).unwrap();
                self.node(to).events.push_back(Event::Peer { node: from, core: 0, messages });
            }
        }
        for (to, input) in std::mem::take(&mut self.nodes[position].inputs) {
            let is_lost = self.loses_repairs || self.cut.contains(&from) || self.cut.contains(&to);
            if matches!(input, Event::Paces { .. }) || !is_lost {
                self.node(to).core.handle(input);
            }
        }
        for (replica, offer) in offers {
            let reachable = !self.cut.contains(&from) && !self.cut.contains(&offer.node);
            if self.holds_offers {
                self.held_offers.push((from, replica, offer));
            } else if reachable {
                self.send_snapshot(from, replica, offer);
            } else {
                self.end_transfer(from, replica, offer, Transfer::Refused);
            }
        }
        moved
    }

    pub fn send_snapshot(&mut self, from: u64, replica: ReplicaId, offer: SnapshotOffer) {
        let (meta, place) = self.node(from).checkpoint(replica);
        assert!(meta.index.0 >= offer.index_min, "a snapshot from which the log continues");
        let snapshot = ReceivedSnapshot { shard: offer.shard, meta, place };
        let received = Event::SnapshotReceived { from: offer.from, to: offer.to, term: offer.term, snapshot };
        self.node(offer.node).events.push_back(received);
        self.end_transfer(from, replica, offer, Transfer::Complete);
    }

    /// Reports the result of sending a snapshot to the leader.
    pub fn end_transfer(&mut self, from: u64, replica: ReplicaId, offer: SnapshotOffer, outcome: Transfer) {
        self.node(from).events.push_back(Event::SnapshotSent { replica, to: offer.to, outcome });
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[usize::try_from(id).unwrap() - 1]
    }

    pub fn pass(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(50) {
            self.now = self.now.saturating_add(TICK);
            self.settle();
        }
    }

    pub fn elect(&mut self) {
        self.pass_until("every shard has a leader", 10_000, |cluster| {
            (0..=SHARDS).all(|shard| cluster.leader(shard).is_some())
        });
        self.pass(200);
    }

    pub fn pass_until(&mut self, what: &str, millis: u64, mut is_so: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..millis.div_ceil(50) {
            if is_so(self) {
                return;
            }
            self.pass(50);
        }
        assert!(is_so(self), "not within {millis} ms: {what}");
    }

    pub fn leader(&self, shard: u32) -> Option<u64> {
        let connected = self.nodes.iter().filter(|node| !self.cut.contains(&node.id));
        let leads = |node: &&Node| node.shard(shard).is_some_and(|status| status.role == "leader");
        connected.filter(leads).map(|node| node.id).next()
    }

    /// Sends a request for a key to a node, and returns its id.
    pub fn ask(&mut self, node: u64, op: Op, key: &str) -> RequestId {
        self.ask_shard(node, op, shard_of(key))
    }

    pub fn ask_shard(&mut self, node: u64, op: Op, shard: u32) -> RequestId {
        let id = RequestId(self.next_request);
        self.next_request += 1;
        let request = Request { id, shard, epoch: 1, namespace: 0, op };
        self.node(node).events.push_back(Event::Request { origin: ORIGIN, request });
        id
    }

    pub fn answer(&mut self, node: u64, id: RequestId) -> Option<Result<Answer, Refusal>> {
        let replies = &mut self.node(node).replies;
        let position = replies.iter().position(|reply| reply.id == id)?;
        Some(replies.remove(position).result)
    }

    pub fn leader_of(&mut self, key: &str) -> u64 {
        self.leader(shard_of(key)).expect("the shard has a leader")
    }

    pub fn do_at_leader(&mut self, key: &str, op: Op) -> Result<Answer, Refusal> {
        self.do_at_shard(shard_of(key), op)
    }

    pub fn do_at_shard(&mut self, shard: u32, op: Op) -> Result<Answer, Refusal> {
        let leader = self.leader(shard).expect("the shard has a leader");
        let id = self.ask_shard(leader, op, shard);
        self.settle();
        self.answer(leader, id).expect("answered")
    }
}

pub fn shard_of(key: &str) -> u32 {
    1 + u32::from(slot_of(key.as_bytes())) * SHARDS / 16384
}
