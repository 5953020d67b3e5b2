//! The storage threads of a core, which may block: some apply committed entries (`applier`), some read data that are not
//! in memory (`reader_threads`), one flushes state machines and creates and removes replicas, one keeps snapshots
//! (`snapshot_thread`), and one computes digests. Jobs and answers are batches, so one wake-up serves many entries.

mod applier;
mod schedule;

use std::collections::HashMap;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use raft::{ConfState, Index};

use super::Transfers;
use super::reader_threads::ReaderThreads;
use super::snapshot_stores::SnapshotStores;
use super::snapshot_thread::{SnapshotJob, SnapshotThread};
use crate::core::{ApplyBatch, DigestTask, Engine, Event, ReceivedSnapshot, ReplicaId};
use crate::data_dir::replica_dirs::ReplicaDirs;
use crate::data_dir::roster::Roster;
use crate::data_dir::snapshot::SnapshotStore;
use crate::host::fatal::{self, Reason};
use crate::host::{APPLY_THREADS, background};
use crate::machine::Machine;
use crate::store::{RocksShared, StorageEngine, StoreError};
use crate::width::usize_of;
use applier::{Applier, ApplyJob, ApplyThreads};

/// Pause before a replica that could not be created or removed is tried again: there may be free disk space
/// later.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The executor's access to a core's storage threads.
pub struct Store {
    apply: Arc<ApplyThreads>,
    pub(super) readers: ReaderThreads,
    maintain: flume::Sender<Maintenance>,
    keep: flume::Sender<SnapshotJob>,
    digest: flume::Sender<(ReplicaId, DigestTask)>,
    /// The completions of all threads but the readers.
    pub(super) events: flume::Receiver<Vec<Event>>,
    pub(super) snapshot_stores: SnapshotStores,
}

/// A replica's state machine and snapshot store, opened.
pub struct Hosted {
    /// The shard.
    pub shard: u32,
    /// The generation of the replica.
    pub generation: u64,
    /// Its state machine.
    pub machine: Machine,
    /// Its snapshot store.
    pub snapshot_store: SnapshotStore,
}

/// Jobs that may take long.
pub(super) enum Maintenance {
    /// Get the durable position of an engine, after a flush if `flush` is set.
    Durable { replica: ReplicaId, engine: Engine, flush: bool },
    /// Delete a received snapshot that is not needed.
    DropSnapshot { snapshot: ReceivedSnapshot },
    /// Open an empty state machine for a new replica of a group with the founding members `founders`.
    Create { replica: ReplicaId, generation: u64, founders: ConfState },
    /// Delete the directories of a shard that were set aside.
    ForgetLost { shard: u32 },
    /// Delete a former replica: first the data of its engine, then its directory.
    Remove { shard: u32, generation: u64, engine: Engine },
    /// Delete the directory of a former replica.
    RemoveFolder { shard: u32, generation: u64 },
}

/// Parameters for the threads of one core.
pub struct StoreParams {
    /// The number of the core.
    pub core: u32,
    /// Number of cores of the node.
    pub cores: u32,
    /// The CPU to which the threads are pinned: that of the core's executor.
    pub cpu: Option<usize>,
    /// The replica directories.
    pub replica_dirs: ReplicaDirs,
    /// The replicas of the core.
    pub hosted: Vec<Hosted>,
    /// The node's budget for writes that are not flushed.
    pub memtables: Option<RocksShared>,
    /// Number of threads for reads of data that are not in memory.
    pub reader_threads: u32,
    /// Number of snapshots kept for each shard.
    pub snapshots_kept: usize,
    /// The rate limits for taking them.
    pub transfers: Transfers,
}

impl Store {
    /// Starts the threads.
    pub fn start(params: StoreParams) -> std::io::Result<Store> {
        let (to_executor, events) = flume::unbounded();
        // The core limits the jobs in these channels: one batch of entries, installation or removal for each
        // replica, and a few digests.
        let (maintain, maintain_jobs) = flume::unbounded();
        let StoreParams { core, cores, cpu, replica_dirs, hosted, memtables, reader_threads, .. } = params;
        let StoreParams { snapshots_kept, transfers, .. } = params;
        let snapshot_stores = SnapshotStores::default();
        let mut machines = HashMap::new();
        for replica in hosted {
            snapshot_stores.all().insert(replica.shard, (replica.generation, replica.snapshot_store));
            machines.insert(replica.shard, Box::new(replica.machine));
        }
        let applier = Applier {
            replica_dirs: replica_dirs.clone(),
            cores,
            snapshot_stores: snapshot_stores.clone(),
            maintain: maintain.clone(),
            memtables,
        };
        let apply = Arc::new(ApplyThreads::new(core, applier, machines));
        for thread in 0..APPLY_THREADS {
            let name = if thread == 0 { format!("apply-{core}") } else { format!("apply-{core}-{thread}") };
            let (apply, done) = (apply.clone(), to_executor.clone());
            spawn(name, cpu, move || apply.work(thread, &done))?;
        }
        let readers = ReaderThreads::start(core, cpu, usize_of(reader_threads))?;
        let maintainer = Maintainer {
            replica_dirs,
            snapshot_stores: snapshot_stores.clone(),
            apply: apply.clone(),
            again: maintain.clone(),
        };
        let (keep, keep_jobs) = flume::unbounded();
        let snapshot_thread =
            SnapshotThread { snapshot_stores: snapshot_stores.clone(), snapshots_kept, transfers };
        let done = to_executor.clone();
        background::spawn(format!("keep-{core}"), move || snapshot_thread.work(&keep_jobs, &done))?;
        let (digest, digest_jobs) = flume::unbounded();
        let done = to_executor.clone();
        background::spawn(format!("digest-{core}"), move || digest_loop(&digest_jobs, &done))?;
        spawn(format!("store-{core}"), cpu, move || maintainer.work(&maintain_jobs, &to_executor))?;
        Ok(Store { apply, readers, maintain, keep, digest, events, snapshot_stores })
    }

    pub(super) fn replica_dirs(&self) -> ReplicaDirs {
        self.apply.applier.replica_dirs.clone()
    }

    /// Adds the replicas that start without a database, before the first turn.
    pub fn host_absent(&self, replicas: Vec<((u32, u64), SnapshotStore)>) {
        let stores = replicas.into_iter().map(|((shard, generation), store)| (shard, (generation, store)));
        self.snapshot_stores.all().extend(stores);
    }

    /// Applies entries on this thread and returns the result, if that cannot block. This saves two thread switches.
    /// Otherwise passes them to the apply threads.
    pub(super) fn apply(&self, batches: Vec<ApplyBatch>) -> Option<Event> {
        self.apply.apply(batches)
    }

    /// Returns the shards whose job has been running for long.
    pub(super) fn long_jobs(&self) -> Vec<u32> {
        self.apply.long_jobs()
    }

    pub(super) fn open(&self, replica: ReplicaId) {
        self.apply.send(replica.shard, ApplyJob::Open { replica });
    }

    pub(super) fn install(&self, replica: ReplicaId, engine: Engine, snapshot: ReceivedSnapshot) {
        self.apply.send(replica.shard, ApplyJob::Install { replica, engine, snapshot });
    }

    pub(super) fn discard(&self, replica: ReplicaId, engine: Engine) {
        self.apply.send(replica.shard, ApplyJob::Discard(engine));
    }

    pub(super) fn remove(&self, replica: ReplicaId, generation: u64, engine: Engine) {
        self.apply.send(replica.shard, ApplyJob::Remove { generation, engine });
    }

    /// Flushes all state machines after all earlier jobs. The returned channel is closed at the end.
    pub(super) fn flush(&self) -> flume::Receiver<()> {
        let (done, wait) = flume::bounded(1);
        self.apply.flush(&done);
        wait
    }

    /// Computes a digest at a low priority.
    pub(super) fn digest(&self, replica: ReplicaId, task: DigestTask) {
        must_be_there(self.digest.send((replica, task)).is_ok(), "digest");
    }

    pub(super) fn maintain(&self, job: Maintenance) {
        must_be_there(self.maintain.send(job).is_ok(), "store");
    }

    pub(super) fn keep(&self, job: SnapshotJob) {
        must_be_there(self.keep.send(job).is_ok(), "keep");
    }
}

pub(super) fn must_be_there(sent: bool, thread: &'static str) {
    if !sent {
        fatal::abort(Reason::ThreadGone { thread });
    }
}

pub(super) fn spawn(
    name: String,
    cpu: Option<usize>,
    run: impl FnOnce() + Send + 'static,
) -> std::io::Result<()> {
    let body = move || {
        match cpu {
            // A thread without pinning is slower, but correct.
            Some(id) => _ = core_affinity::set_for_current(core_affinity::CoreId { id }),
            None => crate::host::background::give_way(0),
        }
        run();
    };
    thread::Builder::new().name(name).spawn(body).map(drop)
}

fn open_replica(
    dirs: &ReplicaDirs,
    shard: u32,
    generation: u64,
    founders: ConfState,
) -> Result<Hosted, String> {
    let machine = dirs.open(shard, generation, founders).map_err(|error| error.to_string())?;
    dirs.record_roster((shard, generation), &Roster::of(&machine)).map_err(|error| error.to_string())?;
    let snapshot_store = dirs.snapshot_store(shard, generation).map_err(|error| error.to_string())?;
    Ok(Hosted { shard, generation, machine, snapshot_store })
}

fn digest_loop(jobs: &flume::Receiver<(ReplicaId, DigestTask)>, done: &flume::Sender<Vec<Event>>) {
    while let Ok((replica, task)) = jobs.recv() {
        let digest = task.run().inspect_err(|error| {
            tracing::warn!(shard = replica.shard, %error, "cannot read data to compare them with other replicas");
        });
        if done.send(vec![Event::Digested { replica, digest: digest.ok() }]).is_err() {
            return;
        }
    }
}

/// The thread for jobs that may take long.
struct Maintainer {
    replica_dirs: ReplicaDirs,
    snapshot_stores: SnapshotStores,
    apply: Arc<ApplyThreads>,
    /// The thread's own queue, for jobs that failed and are tried again.
    again: flume::Sender<Maintenance>,
}

impl Maintainer {
    fn work(&self, jobs: &flume::Receiver<Maintenance>, done: &flume::Sender<Vec<Event>>) {
        while let Ok(job) = jobs.recv() {
            let event = match job {
                Maintenance::Durable { replica, engine, flush } => {
                    Some(durable(replica, engine.0.as_ref(), flush))
                }
                Maintenance::DropSnapshot { snapshot } => {
                    if let Some((_, snapshot_store)) = self.snapshot_stores.get(snapshot.shard) {
                        snapshot_store.drop_received(&snapshot.place);
                    }
                    None
                }
                Maintenance::ForgetLost { shard } => {
                    self.forget_lost(shard);
                    None
                }
                Maintenance::Create { replica, generation, founders } => {
                    self.create(replica, generation, founders)
                }
                Maintenance::Remove { shard, generation, engine } => {
                    if let Err(error) = engine.0.destroy() {
                        tracing::warn!(shard, generation, %error, "cannot delete the data of a removed replica cleanly");
                    }
                    self.remove_folder(shard, generation);
                    None
                }
                Maintenance::RemoveFolder { shard, generation } => {
                    self.remove_folder(shard, generation);
                    None
                }
            };
            if event.is_some_and(|event| done.send(vec![event]).is_err()) {
                return;
            }
        }
    }

    fn forget_lost(&self, shard: u32) {
        if let Err(error) = self.replica_dirs.forget_asides(shard) {
            tracing::warn!(shard, %error, "cannot delete the data of a lost replica");
        }
    }

    fn remove_folder(&self, shard: u32, generation: u64) {
        if let Err(error) = self.replica_dirs.remove(shard, generation) {
            tracing::warn!(shard, generation, %error, "cannot delete the directory of a removed replica yet");
            self.try_again(Maintenance::RemoveFolder { shard, generation });
        }
    }

    fn create(&self, replica: ReplicaId, generation: u64, founders: ConfState) -> Option<Event> {
        let shard = replica.shard;
        let removed = self.replica_dirs.remove(shard, generation).map_err(|error| error.to_string());
        match removed.and_then(|()| open_replica(&self.replica_dirs, shard, generation, founders.clone())) {
            Ok(Hosted { machine, snapshot_store, .. }) => {
                let engine = Engine(machine.engine().clone());
                self.snapshot_stores.all().insert(shard, (generation, snapshot_store));
                self.apply.send(shard, ApplyJob::Host(Box::new(machine)));
                Some(Event::ReplicaCreated { replica, engine })
            }
            Err(error) => {
                tracing::error!(shard, generation, error, "cannot create a replica");
                self.try_again(Maintenance::Create { replica, generation, founders });
                None
            }
        }
    }

    /// Puts a failed job at the end of the queue.
    fn try_again(&self, job: Maintenance) {
        thread::sleep(RETRY_PAUSE);
        must_be_there(self.again.send(job).is_ok(), "store");
    }
}

fn durable(replica: ReplicaId, engine: &dyn StorageEngine, flush: bool) -> Event {
    let result = if flush { engine.flush() } else { Ok(()) };
    match result.and_then(|()| engine.applied_durable()) {
        Ok(applied) => Event::Durable { replica, index: Index(applied.index) },
        // The core asks again when there is room, or a snapshot has replaced damaged tables. Until then the log keeps all entries that the engine may
        // lose.
        Err(StoreError::NoSpace { detail, .. } | StoreError::Corrupt { detail, .. }) => {
            // This happens at every tick. The cause is logged elsewhere, at longer intervals.
            tracing::debug!(shard = replica.shard, detail, "cannot flush a state machine");
            let durable = engine.applied_durable().map_or(Index::ZERO, |applied| Index(applied.index));
            Event::Durable { replica, index: durable }
        }
        // The replica was removed, or a snapshot is replacing its data: there is no new position.
        Err(StoreError::Destroyed { .. }) => Event::Durable { replica, index: Index::ZERO },
        Err(error) => fatal::abort(Reason::Apply { shard: replica.shard, detail: error.to_string() }),
    }
}
