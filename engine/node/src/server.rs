//! Starts a node: checks the host, claims the data directory and the ports, recovers every core, and runs.
//!
//! The order matters: each check runs before anything that a mistake could damage, and each error says what
//! to fix.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::map::{ClusterMap, META_SHARD};
use raft::Nanos;
use thiserror::Error;
use wal::disk::OpenError;
use wal::{RecoveryMode, WalConfig};

mod credentials;
pub(crate) mod files;
mod join;
mod open;
mod ports;
pub mod recover;
mod regroup;
mod reload;
mod rescue;
pub mod restore;
mod signals;
mod waits;

use crate::access::Guard;
use crate::cluster::level::{self, Level};
use crate::config::{Address, Config, ConfigError, EngineKind, WalIo};
use crate::core::{Core, CoreConfig};
use crate::data_dir::identity::{DataDir, DataDirError, StoreId};
use crate::data_dir::map_file::MapFileError;
use crate::data_dir::replica_dirs::ReplicaDirs;
use crate::driver::{
    self, CoreParts, Cores, Listeners, Mesh, NodeState, State, Store, StoreParams, Transfers, executor,
};
use crate::frontends::Frontends;
use crate::host::descriptors::Division;
use crate::host::pinning::{self, Pinning};
use crate::host::signals::Blocked;
use crate::host::space::{self, Space};
use crate::host::{self, HostError, fatal, logging, notify};
use crate::store::{RocksConfig, RocksShared, ValuesConfig};
use crate::width::{u64_of, usize_of};
use files::share_files;
use open::Opened;
use reload::Reload;
use waits::Waits;

/// Reasons why a node does not start, or stops.
#[derive(Debug, Error)]
pub enum ServeError {
    /// A configuration value is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The host does not meet a requirement.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The saved cluster map cannot be used.
    #[error(transparent)]
    Map(#[from] MapFileError),
    /// The cluster rejects the node's request to join.
    #[error("the cluster refused to add node {node}: {why}")]
    NotAdded {
        /// The node.
        node: u64,
        /// Reason given by the cluster.
        why: String,
    },
    /// The configuration asks for more replicas than there are nodes, and names no cluster to join.
    #[error(
        "cluster.replicas = {replicas}, but [[cluster.nodes]] lists only this node; list all initial nodes of the cluster, or join an existing cluster with --join"
    )]
    TooFewNodes {
        /// Number of replicas in the configuration.
        replicas: u32,
    },
    /// The node was removed from its cluster.
    #[error(
        "node {node} was removed from the cluster; delete its data directory, or add the node again by starting it with --join and the client address of another node"
    )]
    Left {
        /// The node.
        node: u64,
    },
    /// The cluster has a feature level that this node does not support.
    #[error(
        "the cluster uses feature level {level}, but this node supports levels up to {supported} only; start a newer version of RingKV, or remove cluster.level_max from the configuration"
    )]
    Level {
        /// The level of the cluster.
        level: Level,
        /// The highest level of this node.
        supported: Level,
    },
    /// The cluster is below the floor of feature levels, and one of its nodes still runs an earlier release.
    #[error("cannot start in this cluster: {0}")]
    Earlier(String),
    /// The node founded a cluster alone, so it cannot join another.
    #[error(
        "the data directory {path} belongs to a cluster that this node created alone, so it cannot join another cluster; to keep using its data, start without --join; to join, use an empty node.data_dir"
    )]
    Alone {
        /// The directory.
        path: PathBuf,
    },
    /// An address cannot be bound.
    #[error("cannot listen on {address} ({key}): {source}{remedy}")]
    Listen {
        /// The address.
        address: Address,
        /// Its key in the configuration.
        key: &'static str,
        /// Error from the operating system.
        source: io::Error,
        /// Advice for this kind of error.
        remedy: &'static str,
    },
    /// Other machines could use ports without authentication.
    #[error(
        "other machines could read and change all data through {ports}, because these ports need no authentication; set up certificates with `ringkv init --out DIR --node 1=HOST ...` (see docs/security.md), or let only trusted machines reach the ports and write `open = true` under [security] (with `serve --data`: give --open)"
    )]
    Open {
        /// The addresses.
        ports: String,
    },
    /// A core's log cannot be opened.
    #[error("core {core}: {source}")]
    Wal {
        /// The core.
        core: u32,
        /// Cause.
        source: OpenError,
    },
    /// A core had a log, but its log directory has none.
    #[error(
        "core {core}: its log is missing from {path}, and starting without it could lose acknowledged writes. Check that the disk of the log is mounted and that the directory was not moved, then start again: nothing was changed. If the log is lost for good, run `ringkv data accept-loss` with this configuration: the replicas of the core are then rebuilt from the other nodes"
    )]
    LogMissing {
        /// The core.
        core: u32,
        /// Expected directory of the log.
        path: PathBuf,
    },
    /// A core's log directory holds the log of another core or data directory.
    #[error(
        "core {core}: {path} holds the log of {owner}, but this data directory has store = {store}: directories or mounts were swapped. Correct them and start again: nothing was changed"
    )]
    LogForeign {
        /// The core.
        core: u32,
        /// Path of the directory.
        path: PathBuf,
        /// Owner of the log found there.
        owner: String,
        /// Id of this data directory.
        store: StoreId,
    },
    /// A replica's directory is gone, and its log alone does not contain all its data.
    #[error(
        "core {core}: the data of shard {shard} is missing from {path}. Check that its disk is mounted, then start again: nothing was changed. If the data is lost for good, run `ringkv data accept-loss` with this configuration: the node then gets it from the other nodes"
    )]
    ReplicaMissing {
        /// The core.
        core: u32,
        /// The shard.
        shard: u32,
        /// Expected path of its directory.
        path: PathBuf,
    },
    /// A core's directory cannot be read, or its log cannot be created.
    #[error("core {core}: {source}; check the disk and the owner of the data directory")]
    Begin {
        /// The core.
        core: u32,
        /// Error from the operating system.
        source: io::Error,
    },
    /// A state machine cannot be opened.
    #[error("shard {shard}: {detail}")]
    Store {
        /// The shard.
        shard: u32,
        /// Cause.
        detail: String,
    },
    /// A replica's recovered state is inconsistent.
    #[error(
        "core {core}: {source}; the data directory is damaged or belongs to another node: restore the right one"
    )]
    Replica {
        /// The core.
        core: u32,
        /// Cause.
        source: raft::ConfigError,
    },
    /// A thread or executor cannot be started.
    #[error("cannot start {what}: {detail}")]
    Start {
        /// The thread or executor.
        what: &'static str,
        /// Cause.
        detail: String,
    },
}

/// Runs a node. `join` are the binary addresses of a cluster to join at the first start; if there are none,
/// the node founds the cluster of its configuration. Returns only on an error: after an orderly stop, the
/// process exits with code 0.
pub fn serve(mut config: Config, join: Vec<String>) -> Result<(), ServeError> {
    let started = Instant::now();
    let signals = signals::block();
    logging::start(&config.log)?;
    config.remarks().iter().for_each(|remark| tracing::warn!("{remark}"));
    host::check(&config.node.cpus)?;
    host::cores::follow(&mut config);
    let waits = Waits::watch().map_err(|error| start_failed("a thread", &error))?;
    let step = waits.begin(format!("the data directory {}", config.node.data_dir.display()), waits::DISK);
    let (config, data, mut space) = claim(config)?;
    drop(step);
    let guard = Arc::new(Guard::new(config.security.protection()));
    credentials::watch(&config, guard.clone()).map_err(|error| start_failed("a thread", &error))?;
    let step = waits.begin("the addresses of [listen]".to_owned(), "the name server");
    let (config, listeners, ports) = ports::bind_all(config, &data)?;
    drop(step);
    notify::notify(notify::READY);
    let refusing = ports::refuse_clients(&config, &listeners, &ports)?;
    let config = regroup::follow(config, &data, &mut space, &listeners)?;
    let meshes = Mesh::all(config.cores());
    let (state, cores) = (meshes[0].node.clone(), meshes[0].all_cores());
    state.set_connections_max(config.limits.connections_max);
    watch_signals(signals, &config, &state, cores)?;
    recover::supplements::exchange(&config, &data, &listeners)?;
    let map = Arc::new(join::enter(&config, &data, &listeners, &state, join)?);
    drop(refusing);
    check_level(&config, map.level)?;
    if credentials::knows_users(&config, &data, &map)? {
        guard.follow(&map);
    }
    listeners.progress.set("reading the log and opening the shards");
    let files = share_files(&config, &map);
    state.afford(&files.share);
    let shared = open_shared(&config, Some(&files))?;
    if let Some(shared) = &shared {
        guard_links(shared, data.clone());
        shared.watch_space(&space);
        state.set_stores(shared.clone());
    }
    recover::supplements::merge(&config, &data, shared.as_ref())?;
    let transfers = Transfers::new(&config.snapshot, disk_reserve(&config));
    transfers.set_rates(&config);
    let pinning = Pinning::claim(&config);
    let (news, all_news) = flume::unbounded();
    let mut listeners = Some(listeners);
    for (mesh, frontends) in meshes.into_iter().zip(Frontends::all(config.cores(), ports)) {
        let setup = CoreSetup {
            replica_dirs: ReplicaDirs::new(data.core(mesh.core), shared.clone()),
            chosen_cpu: pinning.chosen(mesh.core),
            config: config.clone(),
            map: map.clone(),
            data: data.clone(),
            shared: shared.clone(),
            mesh,
            listeners: listeners.take(),
            frontends,
            transfers: transfers.clone(),
            space: space.clone(),
            guard: guard.clone(),
            waits: waits.clone(),
            started,
        };
        setup.start(news.clone())?;
    }
    drop((news, waits));
    attend(&config, &data, &all_news, &state, started)
}

/// Claims the data directory, and what the cores need of the host.
fn claim(config: Config) -> Result<(Arc<Config>, Arc<DataDir>, Space), ServeError> {
    let data = DataDir::claim(&config)?;
    // The node may have to keep its number of cores.
    host::uring::choose(&config.with_cores(config.cores().max(data.cores())));
    host::examine::warn_of_limits(&config);
    // Before anything is opened: that may need the disk space reserved for it.
    let space = watch_disk(&config.with_cores(data.cores()))?;
    Ok((Arc::new(config), Arc::new(data), space))
}

fn watch_disk(config: &Config) -> Result<Space, ServeError> {
    Space::watch(config).map_err(|error| start_failed("watching the disk", &error))
}

/// Refuses to serve in a cluster with a feature level that this node does not support.
fn check_level(config: &Config, level: Level) -> Result<(), ServeError> {
    let supported = level::supported(config);
    if level <= supported { Ok(()) } else { Err(ServeError::Level { level, supported }) }
}

/// Starts to handle signals.
fn watch_signals(
    signals: Blocked,
    config: &Arc<Config>,
    state: &Arc<NodeState>,
    cores: Cores,
) -> Result<(), ServeError> {
    let mut reload = Reload::new(config.clone(), state.clone(), cores.clone());
    let drain = Duration::from_millis(config.node.drain_ms);
    let state = state.clone();
    let stop = move || {
        // Before the node serves, it has nothing to hand over and no clients to inform.
        if state.get() == State::Starting {
            fatal::leave();
        }
        state.stop();
        let limit = drain + STOP_MAX;
        // A long drain may exceed the stop timeout of the service, after which systemd would kill the node.
        notify::notify(&format!("{}\nEXTEND_TIMEOUT_USEC={}", notify::STOPPING, limit.as_micros()));
        cores.stop();
        limit
    };
    signals::watch(signals, stop, move || reload.run()).map_err(|error| start_failed("a thread", &error))
}

/// Waits until all cores have stopped. A node cannot serve without one of its cores, so the first error of a
/// core ends the node.
fn attend(
    config: &Config,
    data: &DataDir,
    all_news: &flume::Receiver<Result<News, ServeError>>,
    state: &NodeState,
    started: Instant,
) -> Result<(), ServeError> {
    let (mut opening, mut serving) = (config.cores(), config.cores());
    for news in all_news {
        match news? {
            News::Serves => opening -= 1,
            News::Stopped => serving -= 1,
        }
        if opening == 0 && serving == config.cores() {
            data.begun()?;
            state.serve();
            tracing::info!(node = config.node.id, cores = config.cores(), binary = %config.listen.binary,
                peer = %config.listen.peer, ports = ?ports::others_of(config), io = host::uring::interface(),
                seconds = started.elapsed().as_secs_f64(), "the node is serving");
            host::uring::obstacle().iter().for_each(|obstacle| tracing::warn!("the node {obstacle}"));
            ports::uses_of(config).for_each(|line| tracing::info!("{line}"));
        }
        if serving == 0 {
            break;
        }
    }
    tracing::info!(node = config.node.id, "the node has stopped");
    fatal::leave()
}

fn start_failed(what: &'static str, error: &io::Error) -> ServeError {
    ServeError::Start { what, detail: error.to_string() }
}

/// Limit on the time an orderly stop takes beyond `node.drain_ms`.
const STOP_MAX: Duration = Duration::from_secs(15);
/// Status message of a core.
enum News {
    /// The core has recovered and serves.
    Serves,
    /// The core has stopped, as requested.
    Stopped,
}

/// Channel for the status messages of the cores, and for the errors that end them.
type NewsSender = flume::Sender<Result<News, ServeError>>;

/// Keeps earlier releases out of the data directory before the first log segment becomes a value file.
fn guard_links(shared: &RocksShared, data: Arc<DataDir>) {
    shared.guard_links(move || {
        let noted = data.note_links();
        noted
            .inspect_err(|error| tracing::warn!(%error, "large values are written twice; check the disk"))
            .is_ok()
    });
}

/// Creates the state that the databases share. Without `files`, they keep any number of tables open.
fn open_shared(config: &Config, files: Option<&Division>) -> Result<Option<RocksShared>, ServeError> {
    if config.storage.engine != EngineKind::Rocksdb {
        return Ok(None);
    }
    let memtables_bytes = usize_of(space::write_buffer_bytes(config, disk_bytes(config)));
    let rocks = RocksConfig {
        // If the file system does not support O_DIRECT for the log, tables cannot use it either.
        direct_writes: config.wal.io == WalIo::Direct,
        block_cache_bytes: usize_of(config.storage.cache_bytes / 4),
        blob_cache_bytes: usize_of(config.storage.cache_bytes / 4 * 3),
        memtables_bytes,
        // With a fixed limit per shard, a node with few shards could not use a larger buffer.
        memtable_bytes: RocksConfig::default().memtable_bytes.max(memtables_bytes / 8),
        background_jobs: u16::try_from(config.storage.background_threads).expect("validated: at most 256"),
        open_tables_max: files.and_then(|files| files.share.tables),
        ..RocksConfig::default()
    };
    let values = ValuesConfig {
        space_percent: config.storage.space_percent,
        segment_bytes: config.wal.segment_bytes,
        logged_bytes: usize_of(config.storage.replay_bytes.saturating_mul(u64::from(config.cores()))),
        open_files_max: files.map_or(ValuesConfig::default().open_files_max, |files| files.value_files),
    };
    let shared = RocksShared::with_threads(rocks, values, config.store_threads());
    shared.iter().for_each(|shared| shared.set_scrub_interval_s(config.storage.scrub_interval_s));
    shared.map(Some).map_err(|error| ServeError::Store { shard: META_SHARD, detail: error.to_string() })
}

/// Returns the disk space that incoming snapshots must leave free: the limit on the logs' size, but at most a
/// tenth of the disk.
fn disk_reserve(config: &Config) -> u64 {
    let logs = config.wal.retain_bytes.saturating_mul(u64::from(config.cores()));
    logs.min(disk_bytes(config) / 10)
}

/// Returns the size of the node's smallest file system.
fn disk_bytes(config: &Config) -> u64 {
    space::disk_bytes(config).unwrap_or(u64::MAX)
}

/// Inputs for starting one core.
struct CoreSetup {
    /// The CPU of the executor under `node.pin`.
    chosen_cpu: Option<usize>,
    config: Arc<Config>,
    map: Arc<ClusterMap>,
    data: Arc<DataDir>,
    replica_dirs: ReplicaDirs,
    shared: Option<RocksShared>,
    mesh: Mesh,
    listeners: Option<Listeners>,
    frontends: Frontends,
    transfers: Transfers,
    space: Space,
    guard: Arc<Guard>,
    waits: Waits,
    started: Instant,
}

impl CoreSetup {
    fn start(self, news: NewsSender) -> Result<(), ServeError> {
        let (core, cpu) = (self.mesh.core, self.cpu().or(self.chosen_cpu));
        executor::start_core(core, cpu, move || self.run_and_report(news))
            .map_err(|error| start_failed("an executor", &error))
    }

    async fn run_and_report(self, news: NewsSender) {
        if self.config.cores() > 1 {
            // Otherwise the executors would wait for each other in the allocator.
            host::allocator::take_arena();
        }
        if let Err(error) = self.run(&news).await {
            // Sending fails only if the node is already stopping.
            let _ = news.send(Err(error));
        }
    }

    fn cpu(&self) -> Option<usize> {
        self.config.node.cpus.get(usize_of(self.mesh.core)).copied()
    }

    async fn run(self, news: &NewsSender) -> Result<(), ServeError> {
        let core = self.mesh.core;
        if self.chosen_cpu.is_some() {
            // The threads that start now, also within RocksDB, must keep all CPUs.
            host::background::give_way(0);
        }
        let Opened { disk, wal, seeds, hosted, lost, refilling, absent } = self.open().await?;
        // The log may be ahead of the saved map.
        let newest = seeds.iter().filter_map(|seed| Some(seed.topology.as_ref()?.map().level)).max();
        check_level(&self.config, newest.unwrap_or_default())?;
        let mut machine = Core::new(self.core_config(), (*self.map).clone(), wal, seeds, random_seed())
            .map_err(|source| ServeError::Replica { core, source })?;
        machine.keep_lost(lost);
        machine.refill_logs(refilling);
        let store = Store::start(StoreParams {
            core,
            cores: self.config.cores(),
            cpu: self.cpu(),
            replica_dirs: self.replica_dirs.clone(),
            hosted,
            memtables: self.shared.clone(),
            reader_threads: self.config.storage.reader_threads,
            snapshots_kept: usize_of(self.config.snapshot.keep),
            transfers: self.transfers.clone(),
        })
        .map_err(|error| start_failed("the storage threads", &error))?;
        store.host_absent(absent);
        self.chosen_cpu.into_iter().for_each(pinning::pin_thread);
        drop(self.waits);
        let _ = news.send(Ok(News::Serves));
        let CoreSetup {
            config, map, data, mesh, listeners, frontends, transfers, space, guard, started, ..
        } = self;
        let parts = CoreParts {
            config,
            map,
            data,
            core: machine,
            disk,
            store,
            mesh,
            listeners,
            transfers,
            space,
            guard,
            started,
        };
        driver::run(parts, |gateway| frontends.start(gateway)).await;
        let _ = news.send(Ok(News::Stopped));
        // The other cores may still send messages to this one; the process ends when all have stopped.
        std::future::pending().await
    }

    fn core_config(&self) -> CoreConfig {
        let (raft, limits) = (&self.config.raft, &self.config.limits);
        let shards = self.map.shards.len().div_ceil(usize_of(self.config.cores()));
        let shards = u64_of(shards).max(1);
        let ticks =
            |ms: u64| u32::try_from(ms / raft.tick_ms).expect("validated: at most ten minutes").max(1);
        CoreConfig {
            node: self.config.node.id,
            store: self.data.dir_status().store.0,
            core: self.mesh.core,
            cores: self.config.cores(),
            raft: raft::Config {
                tick: Nanos::from_millis(raft.tick_ms),
                election_ticks: ticks(raft.election_timeout_ms),
                heartbeat_ticks: ticks(raft.heartbeat_ms),
                lease: raft.lease_reads,
                clock_drift_max_ppm: raft.clock_drift_ppm,
                append_bytes_max: raft.append_bytes_max,
                inflight_messages_max: raft.inflight_messages_max,
                inflight_bytes_max: raft.inflight_bytes_max,
                uncommitted_bytes_max: limits.inflight_bytes_max,
                ..raft::Config::new(raft::NodeId(self.config.node.id))
            },
            key_bytes_max: limits.key_bytes_max,
            value_bytes_max: limits.value_bytes_max,
            inflight_bytes_max: limits.inflight_bytes_max,
            reads_bytes_max: (limits.inflight_bytes_max / shards).max(READS_BYTES_MIN),
            tuning: driver::tuning(&self.config),
            wal_retain_bytes: self.config.wal.retain_bytes,
            replay_bytes: if self.shared.is_some() { self.config.storage.replay_bytes } else { u64::MAX },
            compresses: self.config.storage.compression,
            log_bytes_max: raft.log_bytes_max,
            snapshots_sending_max: usize_of(self.config.snapshot.concurrent_max),
            hibernate: raft.hibernate,
            clock_skew_max_ms: raft.clock_skew_max_ms,
            level: level::supported(&self.config),
            protection: self.config.security.protection(),
        }
    }
}

/// Returns the settings of the log of a core.
fn wal_config(config: &Config, core: u32) -> WalConfig {
    let section = &config.wal;
    WalConfig {
        segment_bytes: section.segment_bytes,
        batch_bytes_max: usize_of(section.batch_bytes_max),
        inflight_max: section.inflight_max,
        pool_min: section.pool_min,
        pool_max: section.pool_max,
        cache_bytes_max: section.cache_bytes,
        replay_bytes_max: config.storage.write_buffer_bytes / u64::from(config.cores()),
        // Derived from the segment size, not from the current limits: entries written before the limits
        // were lowered must still fit.
        payload_bytes_max: usize_of(section.segment_bytes - (16 << 10)),
        // A node with nothing left to serve refuses lost records later, in `rescue`.
        recovery_mode: RecoveryMode::Quarantine,
        ..WalConfig::new(config.node.id, u16::try_from(core).expect("validated: at most 512"))
    }
}

/// Minimum memory for a shard's waiting reads, however many shards share a core's limit.
const READS_BYTES_MIN: u64 = 256 << 10;

/// Returns a seed for election timeouts. Seeds must differ between nodes and starts, but need not be
/// unpredictable.
fn random_seed() -> u64 {
    u64::from_le_bytes(net::credentials::random_bytes())
}
