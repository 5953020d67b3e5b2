//! The only async code of the engine: it turns I/O into [`Event`]s for a core, and carries out the core's
//! [`Effect`]s.
//!
//! For each core, one executor runs the core's main task, a reader and a writer task per connection, a task
//! per log write in flight, and one task each for the clock, the storage threads, the reads of values, the
//! log's ring, the other cores and the wait in epoll.
//! The main task runs once per wake-up and handles everything that has arrived. All batching results from this.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gateway::Gateway;
use net::map::ClusterMap;
use net::protocol::{Op, Reply, Request};
use net::transport::readiness::{self, Notifier};
use net::transport::{ConnectionConfig, runtime};
use net::types::{Limits, RequestId};
use raft::Nanos;

pub mod anonymous;
mod authenticate;
pub mod client_memory;
mod clients;
mod clock;
pub mod copies;
pub mod cpu;
mod current_map;
mod disk;
pub mod early;
pub mod executor;
pub mod founding;
pub mod gateway;
mod give_way;
mod handshake;
pub mod hot_keys;
mod inbox;
pub mod join;
pub mod listeners;
mod load;
mod log_ring;
mod mesh;
pub mod messages;
pub mod meter;
mod node_state;
pub mod overview;
mod peers;
pub mod pending_connections;
mod ports;
mod presence;
pub mod pressure;
mod reader_threads;
mod receivers;
mod script_calls;
mod script_threads;
mod scrub;
mod shares;
mod snapshot_stores;
mod snapshot_thread;
mod snapshots;
mod stop;
mod storage_threads;
mod store_stats;
pub mod supplements;
mod transfers;
mod users;
mod value_reads;

pub use mesh::{ConnectionSlot, Cores, Mesh, MeshMessage, Protocol};
pub use node_state::{NodeState, Progress, State};
pub use ports::{Port, Service, Visitor};
use snapshot_thread::SnapshotJob;
use storage_threads::Maintenance;
pub use storage_threads::{Hosted, Store, StoreParams};
pub use transfers::Transfers;

use crate::access::Guard;
use crate::cluster::moves::Moves;
use crate::cluster::placement::core_of;
use crate::config::Config;
use crate::convert;
use crate::core::{ApplyBatch, Core, Effect, Event, Origin, ReadStart, Tuning};
use crate::data_dir::identity::{DataDir, StoreId};
use crate::host::background::Rest;
use crate::host::space::Space;
use crate::store::StoreStats;
use crate::width::usize_of;
use client_memory::Budget;
use clients::Clients;
pub use clock::BatchTime;
use clock::Clock;
use current_map::CurrentMap;
use disk::Disk;
use inbox::Inbox;
use load::Load;
use peers::Peers;
use value_reads::ValueReads;

/// All opened parts on which a core runs.
pub struct CoreParts {
    /// The configuration of the node.
    pub config: Arc<Config>,
    /// The cluster map as the core knows it.
    pub map: Arc<ClusterMap>,
    /// The data directory of the node.
    pub data: Arc<DataDir>,
    /// The recovered core.
    pub core: Core,
    /// The files of the log.
    pub disk: wal::disk::RealDisk,
    /// The storage threads.
    pub store: Store,
    /// The channels to the other cores.
    pub mesh: Mesh,
    /// The listeners of the node; on its first core only.
    pub listeners: Option<Listeners>,
    /// The limits for snapshots to and from other nodes.
    pub transfers: Transfers,
    /// The free space of the node's disks.
    pub space: Space,
    /// The users of the node.
    pub guard: Arc<Guard>,
    /// Start of the process.
    pub started: Instant,
}

/// The bound listeners of a node.
pub struct Listeners {
    /// The port for clients of the binary protocol, at each address of its host.
    pub binary: Vec<TcpListener>,
    /// The port for the other nodes, likewise.
    pub peer: Vec<TcpListener>,
    /// What the node does before it serves.
    pub progress: Progress,
}

/// Serves a connection of a front end, accepted by this core or by another one. The front ends use this module; this
/// module only calls what they return at their start.
pub type ServeFrontend = Box<dyn Fn(Visitor, ConnectionSlot)>;

/// A client connection is closed after this time without any sign of life from its host.
const CLIENT_SILENCE_MAX: Duration = Duration::from_secs(60);
/// For a connection to another node the time is shorter: a new connection works as soon as the network does
/// again.
const PEER_SILENCE_MAX: Duration = Duration::from_secs(4);
/// A turn ends after this time, even if more has arrived, so that ticks, heartbeats and other clients never
/// wait long.
const TURN_MAX: Duration = Duration::from_millis(10);
/// Pause between two attempts to reclaim disk space while the disk is nearly full.
const MAKE_ROOM_PAUSE: Duration = Duration::from_secs(2);
/// Further pause after an attempt.
const MAKE_ROOM_REST: Rest = Rest::new(1, Duration::from_secs(30));
/// Number of events after which a turn checks the time.
const TURN_LOOK_EVENTS: u32 = 16;

/// One running core.
struct Driver {
    config: Arc<Config>,
    data: Arc<DataDir>,
    /// The ids of the cluster from before its recovery. This copy spares the executor the lock of `data`.
    former_ids: Vec<StoreId>,
    map: CurrentMap,
    /// The state of saving the map to disk; used by the first core.
    saving: presence::Saving,
    limits: Limits,
    /// Borrowed only between two awaits.
    core: RefCell<Core>,
    inbox: Rc<Inbox>,
    disk: Disk,
    store: Store,
    /// Results of the entries that this turn has applied itself, each with the time that it took.
    applied: RefCell<Vec<(Event, Nanos)>>,
    mesh: Mesh,
    clients: Rc<Clients>,
    /// Requests from the HTTP and Redis ports.
    calls: gateway::Calls,
    scripts: script_threads::ScriptThreads,
    /// Statistics of the storage engines of all cores, by shard.
    store_stats: RefCell<BTreeMap<u32, StoreStats>>,
    load: RefCell<Load>,
    shares: RefCell<shares::Shares>,
    peers: Rc<Peers>,
    /// Reads of data that are not in memory.
    reads: RefCell<ValueReads>,
    transfers: Transfers,
    space: Space,
    /// True while the last steps of the shutdown run, and when they are complete.
    finishing: Cell<bool>,
    stopped: Cell<bool>,
    started: Instant,
    clock: Clock,
}

/// Runs a core until it has stopped on request.
pub async fn run(parts: CoreParts, start_frontends: impl FnOnce(Gateway) -> ServeFrontend) {
    let CoreParts { config, map, data, core, disk, store, mesh, listeners, transfers, space, guard, started } =
        parts;
    let (inbox, vote_hold) = (Rc::new(Inbox::default()), core.vote_hold());
    crate::host::command_memory::set_limit(config.command_memory_bytes());
    let limits = client_limits(&config);
    let connection = |limits: Limits, queue: u64, silence_max| ConnectionConfig {
        frame_bytes_max: limits.frame_bytes_max,
        write_queue_bytes_max: usize_of(queue),
        silence_max,
        ..ConnectionConfig::default()
    };
    let wal_dir = config.node.data_dir.join(format!("core-{}/wal", mesh.core));
    let moves = Moves::new(&crate::lock(&mesh.node.runs).record.former, &config);
    let map = CurrentMap::new(map).with(moves.clone());
    let wait_max = Duration::from_millis(config.limits.request_timeout_ms / 2);
    let reads = ValueReads::new(store.readers.clone(), usize_of(config.limits.inflight_bytes_max), wait_max);
    let driver = Rc::new(Driver {
        limits,
        core: RefCell::new(core),
        disk: Disk::new(disk, wal_dir, inbox.clone(), &config),
        store,
        clients: Rc::new(Clients::new(
            &mesh,
            connection(limits, config.limits.connection_bytes_max, CLIENT_SILENCE_MAX),
            limits,
            guard,
            inbox.clone(),
            Budget::new(&mesh.node, &config),
        )),
        peers: Rc::new(Peers::new(
            config.clone(),
            &mesh,
            map.clone(),
            convert::store_info(&data.dir_status()),
            vote_hold,
            connection(wire_limits(&config), config.limits.peer_bytes_max, PEER_SILENCE_MAX),
            inbox.clone(),
        )),
        calls: gateway::Calls::default(),
        scripts: script_threads::ScriptThreads::default(),
        store_stats: RefCell::default(),
        load: RefCell::new(Load::new(started.elapsed())),
        shares: RefCell::new(shares::Shares::new(&mesh.node.uses, mesh.cores())),
        mesh,
        inbox,
        config,
        applied: RefCell::default(),
        reads: RefCell::new(reads),
        transfers,
        space,
        finishing: Cell::new(false),
        stopped: Cell::new(false),
        former_ids: data.former_ids(),
        data,
        map,
        saving: presence::Saving::default(),
        started,
        clock: Clock::start(),
    });
    driver.core.borrow_mut().handle(Event::Moves(moves));
    driver.start_tasks();
    if let Some(listeners) = listeners {
        listeners::open(&driver, listeners);
    }
    // A task runs as soon as it is spawned, and cores that started earlier may have sent connections already.
    let serve_frontend = start_frontends(Gateway::new(driver.clone()));
    driver.spawn_receiver(driver.clone().receive_from_cores(serve_frontend));
    driver.work().await;
}

/// Stored values and entries may stem from any other limits, so each frame has room for the highest ones: the two values and
/// the key of a compare-and-swap, or one value after a whole page or message of entries.
const FRAME_BYTES_MIN: u32 = 2 * (64 << 20) + (4 << 20);

/// Like [`wire_limits`], for the client port. A frame has room for the replies of a program, and for a short error in place of
/// each further reply.
fn client_limits(config: &Config) -> Limits {
    let replies = config.command_memory_bytes() / crate::host::command_memory::REPLIES_PART + (16 << 20);
    let (replies, limits) = (u32::try_from(replies).expect("below 1 GiB"), wire_limits(config));
    Limits { frame_bytes_max: limits.frame_bytes_max.max(replies), ..limits }
}

/// Returns the limits of the configuration in the form used by the network protocol.
pub(crate) fn wire_limits(config: &Config) -> Limits {
    let narrow = |bytes: u64| u32::try_from(bytes).expect("validated: at most 64 MiB");
    let key_bytes_max = narrow(config.limits.key_bytes_max);
    let value_bytes_max = narrow(config.limits.value_bytes_max);
    Limits { key_bytes_max, value_bytes_max, frame_bytes_max: FRAME_BYTES_MIN, ..Limits::DEFAULT }
}

/// Returns the settings of a core that may change while it runs.
pub fn tuning(config: &Config) -> Tuning {
    let seconds = |seconds: u64| Nanos(seconds.saturating_mul(1_000_000_000));
    Tuning {
        request_timeout: Nanos::from_millis(config.limits.request_timeout_ms),
        snapshot_interval: seconds(config.snapshot.interval_s),
        snapshot_threshold_bytes: config.snapshot.threshold_bytes,
        slow_write: Nanos::from_millis(config.raft.slow_write_ms),
        replace_after: seconds(config.cluster.replace_after_s),
        moves_max: config.cluster.moves_max,
        replicas: config.cluster.replicas,
        compare_interval: seconds(config.storage.compare_interval_s),
    }
}

impl Driver {
    /// Starts the tasks that run as long as the core.
    fn start_tasks(self: &Rc<Self>) {
        self.peers.report_set_back();
        self.peers.clone().follow_map();
        runtime::spawn(self.clone().keep_time()).detach();
        runtime::spawn(self.clone().keep_routes()).detach();
        runtime::spawn(self.clone().make_room()).detach();
        self.spawn_receiver(self.clone().receive_from_store());
        self.spawn_receiver(self.clone().receive_from_readers());
        runtime::spawn(self.clone().watch_ring()).detach();
        runtime::spawn(self.clone().keep_store_stats()).detach();
        runtime::spawn(self.clone().survey_shards()).detach();
        runtime::spawn(self.clone().keep_scrubbing()).detach();
        runtime::spawn(self.clone().publish_load()).detach();
        let (disk, spin) = (self.disk.clone(), Duration::from_micros(self.config.node.spin_us));
        let is_allowed = move || !disk.needs_glommio();
        runtime::spawn(readiness::wait_directly(executor::PREEMPT, spin, is_allowed)).detach();
        if self.mesh.core == 0 {
            runtime::spawn(self.clone().register_own_entry()).detach();
            self.watch_for_copies();
            runtime::spawn(self.clone().keep_users_current()).detach();
            runtime::spawn(self.clone().follow_messages()).detach();
            runtime::spawn(self.clone().save_founders()).detach();
            runtime::spawn(self.clone().look_for_newer_map()).detach();
            runtime::spawn(self.clone().keep_history()).detach();
        }
    }

    /// Starts a task that other threads wake often.
    fn spawn_receiver(&self, task: impl Future<Output = ()> + 'static) {
        runtime::spawn(Notifier::run(task)).detach();
    }

    /// Runs the turns of the core.
    async fn work(self: Rc<Self>) {
        while !self.stopped.get() {
            self.inbox.wait().await;
            self.turn();
            if self.mesh.core == 0 {
                self.doubt_users_if_cut_off();
            }
            if self.inbox.end_turn() {
                // The writes, flushes and apply tasks of this turn start before the next turn.
                runtime::yield_now().await;
            }
        }
    }

    /// Runs one turn: updates the time, handles everything that has arrived (as far as possible within
    /// [`TURN_MAX`]), and carries out the effects.
    fn turn(self: &Rc<Self>) {
        let mut core = self.core.borrow_mut();
        let (now, wall_ms) = self.clock.read();
        core.handle(Event::Tick { now, wall_ms });
        let begun = Instant::now();
        self.reads.borrow_mut().reap(|done| core.handle(Event::Read(done)));
        let mut handled = 0u32;
        let has_current_users = self.has_current_users();
        while let Some(event) = self.inbox.pop() {
            if !has_current_users
                && let Event::Request { origin, request } = &event
                && users::needs_current_users(&request.op)
            {
                let reply = Reply { id: request.id, result: Err(users::unconfirmed()) };
                self.perform(Effect::Reply { origin: *origin, reply });
            } else {
                if let Event::Request { request, .. } = &event {
                    self.note_request(request, &mut core);
                }
                core.handle(event);
            }
            handled += 1;
            // Large answers take long to read, and are held in memory until the end of the turn.
            if handled.is_multiple_of(TURN_LOOK_EVENTS) && begun.elapsed() >= TURN_MAX {
                break;
            }
        }
        self.settle(&mut core);
        if !self.applied.borrow().is_empty() {
            self.applied.borrow_mut().drain(..).for_each(|(event, took)| core.handle_applied(event, took));
            self.settle(&mut core);
            // A long backlog must not keep the other tasks from running.
            self.applied.borrow_mut().drain(..).for_each(|(event, _)| self.inbox.push(event));
        }
        if core.wants_turn() {
            self.inbox.tick();
        }
        self.mesh.flush();
        self.reads.borrow_mut().submit();
        self.clients.renew_time();
    }

    /// Carries out the effects of the events that the core has handled.
    fn settle(self: &Rc<Self>, core: &mut Core) {
        self.clients.renew_time();
        core.settle().for_each(|effect| self.perform(effect));
        self.start_scripts(core);
    }

    /// Counts a request if it is for a shard of this core; the other ones are forwarded or refused. A request for the status
    /// needs the load of all cores instead.
    fn note_request(&self, request: &Request, core: &mut Core) {
        let Request { shard, namespace, op, .. } = request;
        let exists = usize_of(*shard) < core.known_map().shards.len();
        if matches!(op, Op::Status) {
            let cross_slot_errors =
                self.mesh.node.cross_slot_errors.load(std::sync::atomic::Ordering::Relaxed);
            core.set_load(self.mesh.node.loads.shards(), cross_slot_errors);
        } else if exists && core_of(*shard, self.mesh.cores()) == self.mesh.core {
            self.load.borrow_mut().count(*shard, *namespace, op);
        }
    }

    fn apply(&self, batches: Vec<ApplyBatch>) {
        let begun = Instant::now();
        if let Some(event) = self.store.apply(batches) {
            let took = Nanos(u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX));
            self.applied.borrow_mut().push((event, took));
        }
    }

    /// Answers a read without a turn, or looks its value up for the disk, if possible.
    fn start_read(
        &self,
        time: &BatchTime,
        asker: (Origin, RequestId),
        shard: u32,
        namespace: u8,
        op: &Op,
    ) -> ReadStart {
        if !matches!(op, Op::Get { .. }) || !self.has_current_users() {
            return ReadStart::NeedsTurn;
        }
        let start = self.core.borrow_mut().start_read(|| time.read(&self.clock), asker, shard, namespace, op);
        match &start {
            ReadStart::Answered(answer) => self.load.borrow_mut().count_answer(answer),
            ReadStart::Pending => self.inbox.tick(),
            ReadStart::NeedsTurn => return start,
        }
        self.load.borrow_mut().count(shard, namespace, op);
        start
    }

    fn perform(self: &Rc<Self>, effect: Effect) {
        self.load.borrow_mut().count_effect(&effect);
        match effect {
            Effect::Reply { origin, reply } if origin.core == self.mesh.core => {
                if origin.connection == gateway::CONNECTION {
                    return self.calls.reply(reply);
                }
                self.clients.reply(origin.connection, reply);
            }
            Effect::Reply { origin, reply } => {
                self.mesh.queue(origin.core, MeshMessage::Reply(origin.connection, reply));
            }
            Effect::Forward { core, connection, request } => {
                let origin = Origin { core: self.mesh.core, connection };
                self.mesh.queue(core, MeshMessage::Request(origin, request));
            }
            Effect::Send { node, core, messages } => self.peers.send(node, core, messages),
            Effect::WriteWal(batch) => self.disk.write(batch),
            Effect::Segment(task) => self.disk.segment(task),
            Effect::ReadWal { replica, fetch, plan } => self.disk.read(replica, fetch, plan),
            Effect::Apply(batches) => self.apply(batches),
            Effect::Digest { replica, task } => self.store.digest(replica, task),
            Effect::Read(task) => {
                let refusal = self.reads.borrow_mut().push(task);
                refusal.into_iter().for_each(|refusal| self.perform(refusal));
            }
            Effect::QueryDurable { replica, engine, flush } => {
                self.store.maintain(Maintenance::Durable { replica, engine, flush });
            }
            Effect::TakeSnapshot { replica, engine, index: _ } => {
                let founders = self.map.founders(replica.shard);
                self.store.keep(SnapshotJob::Take { replica, engine, founders });
            }
            Effect::SendSnapshot { replica, engine, offer } => {
                runtime::spawn(self.clone().send_snapshot(replica, engine, offer)).detach();
            }
            Effect::InstallSnapshot { replica, engine, snapshot } => {
                self.store.install(replica, engine, snapshot);
            }
            Effect::DropSnapshot { snapshot } => self.store.maintain(Maintenance::DropSnapshot { snapshot }),
            Effect::CreateReplica { replica, generation } => {
                let founders = self.map.founders(replica.shard);
                self.store.maintain(Maintenance::Create { replica, generation, founders });
            }
            Effect::OpenReplica { replica } => self.store.open(replica),
            Effect::Reclaim { shard, engine } => self.store.keep(SnapshotJob::Reclaim { shard, engine }),
            Effect::SendSplitMessage { core, message } => {
                self.mesh.send(core, MeshMessage::SplitMessage(message))
            }
            Effect::DestroyReplica { replica, generation, engine } => {
                self.store.remove(replica, generation, engine);
            }
            Effect::ForgetLost { shard } => self.store.maintain(Maintenance::ForgetLost { shard }),
            Effect::Publish(status) => self.mesh.broadcast(|| MeshMessage::Status(status.clone())),
            Effect::SendPaces { node, core, paces } => self.peers.send_paces(node, core, &paces),
            Effect::SendRepair { node, core, repair } => self.peers.send_repair(node, core, &repair),
            Effect::FoundEmpty { core, shard } => self.mesh.send(core, MeshMessage::FoundEmpty(shard)),
            Effect::DiscardData { replica, engine } => self.store.discard(replica, engine),
            Effect::Resolve(coordinator) => Gateway::new(self.clone()).resolve_transaction(*coordinator),
            Effect::Alarm(delay) => self.inbox.tick_after(Duration::from_nanos(delay.0)),
            Effect::MapChanged(news) => self.on_map_changed(news),
            Effect::PeerCores { node, cores } => self.on_peer_cores(node, cores),
            Effect::Report(reports) => self.pass_on_reports(reports),
            Effect::Stopped => {
                runtime::spawn(self.clone().finish()).detach();
            }
        }
    }

    /// Applies a new configuration to this core.
    fn reload(&self, config: &Config) {
        self.inbox.push(Event::Tune(tuning(config)));
        if self.mesh.core == 0 {
            self.transfers.set_rates(config);
        }
    }

    /// Starts a turn at least twice per Raft tick.
    async fn keep_time(self: Rc<Self>) {
        let pause = Duration::from_millis(self.config.raft.tick_ms) / 2;
        let (mut was_full, mut was_ample) = (false, false);
        loop {
            let due = Instant::now() + pause;
            runtime::sleep(pause).await;
            self.load.borrow_mut().event_loop.record(due.elapsed());
            let is_full = self.space.is_full();
            if std::mem::replace(&mut was_full, is_full) != is_full {
                self.inbox.push(Event::DiskFull(is_full));
            }
            let is_ample = self.space.is_ample(&self.config, was_ample);
            if std::mem::replace(&mut was_ample, is_ample) != is_ample {
                self.inbox.push(Event::AmpleSpace(is_ample));
            }
            let long = self.store.long_jobs();
            if !long.is_empty() {
                self.inbox.push(Event::LongJobs(long));
            }
            self.pass_pressure();
            self.inbox.tick();
        }
    }

    /// Reclaims the space of deleted keys soon after each delete while the disks are nearly full. Otherwise
    /// an engine does so only when more data are written, and writes are refused now.
    async fn make_room(self: Rc<Self>) {
        let mut seen = BTreeMap::new();
        loop {
            runtime::sleep(MAKE_ROOM_PAUSE).await;
            if !self.space.is_full() {
                continue;
            }
            let mut engines = self.core.borrow().engines();
            engines.retain(|(shard, engine)| {
                let applied = engine.0.applied().map_or(0, |applied| applied.index);
                seen.insert(*shard, applied) != Some(applied)
            });
            let begun = Instant::now();
            let (done, wait) = flume::bounded(0);
            let engines = engines.into_iter().map(|(_, engine)| engine).collect();
            self.store.keep(SnapshotJob::MakeRoom { engines, done });
            // Nothing is ever sent: the channel closes when the work is done.
            let _ = wait.recv_async().await;
            runtime::sleep(MAKE_ROOM_REST.after(begun.elapsed())).await;
        }
    }
}
