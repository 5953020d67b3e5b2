//! The storage threads of a core, which may block: one applies committed entries, some read data that are not
//! in memory (`reader_threads`), one flushes state machines and creates and removes replicas, one keeps snapshots
//! (`snapshot_thread`), and one computes digests. Jobs and answers are batches, so one wake-up serves many entries.
//!
//! Invariant: the changes of a state machine happen in the order that the core determined. The executor applies
//! entries itself only while the apply thread has no job.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use raft::{ConfState, Index, Term};

use super::Transfers;
use super::give_way::GiveWay;
use super::reader_threads::ReaderThreads;
use super::snapshot_stores::SnapshotStores;
use super::snapshot_thread::{SnapshotJob, SnapshotThread};
use crate::cluster::placement;
use crate::cluster::replica_id::FOUNDING;
use crate::core::{
    Applied, ApplyBatch, DigestTask, Engine, Event, Installed, OpenedChild, ReceivedSnapshot, ReplicaId,
};
use crate::data_dir::replica_dirs::ReplicaDirs;
use crate::data_dir::snapshot::{InstallError, SnapshotStore};
use crate::host::fatal::{self, Reason};
use crate::host::{background, space};
use crate::machine::{ApplyError, Machine, SplitPlan};
use crate::store::{RocksShared, StorageEngine, StoreError};
use crate::width::usize_of;

/// Pause before a replica that could not be created or removed is tried again: there may be free disk space
/// later.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Limit on the writes that an executor applies at once: about a millisecond of work.
const AT_ONCE_WRITES_MAX: usize = 2048;

/// The executor's access to a core's storage threads.
pub struct Store {
    apply: ApplySender,
    applier: Arc<Mutex<Applier>>,
    pub(super) readers: ReaderThreads,
    maintain: flume::Sender<Maintenance>,
    keep: flume::Sender<SnapshotJob>,
    digest: flume::Sender<(ReplicaId, DigestTask)>,
    events: flume::Receiver<Vec<Event>>,
    snapshot_stores: SnapshotStores,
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

/// Jobs of the apply thread.
enum ApplyJob {
    /// Apply entries.
    Entries(Vec<ApplyBatch>),
    /// Take over a new replica's state machine.
    Host { shard: u32, machine: Box<Machine> },
    /// Open the state machine of a child shard's replica.
    Open { replica: ReplicaId },
    /// Replace a state machine's data with a snapshot.
    Install { replica: ReplicaId, engine: Engine, snapshot: ReceivedSnapshot },
    /// Flush all state machines, and report when it is done: the process is shutting down.
    Flush(flume::Sender<()>),
    /// Close a state machine and delete its data.
    Remove { replica: ReplicaId, generation: u64, engine: Engine },
}

/// The queue of the apply thread.
#[derive(Clone)]
struct ApplySender {
    jobs: flume::Sender<ApplyJob>,
    /// Number of jobs for which the thread has not locked the [`Applier`] yet.
    waiting: Arc<AtomicUsize>,
}

impl ApplySender {
    fn send(&self, job: ApplyJob) {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        must_be_there(self.jobs.send(job).is_ok(), "apply");
    }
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
        // The core limits the jobs in these channels: two apply tasks, one installation or removal for each
        // replica, and a few digests.
        let (jobs, apply_jobs) = flume::unbounded();
        let apply = ApplySender { jobs, waiting: Arc::default() };
        let (maintain, maintain_jobs) = flume::unbounded();
        let StoreParams { core, cores, cpu, replica_dirs, hosted, memtables, reader_threads, .. } = params;
        let StoreParams { snapshots_kept, transfers, .. } = params;
        let snapshot_stores = SnapshotStores::default();
        let mut machines = HashMap::new();
        for replica in hosted {
            snapshot_stores.all().insert(replica.shard, (replica.generation, replica.snapshot_store));
            machines.insert(replica.shard, replica.machine);
        }
        let applier = Arc::new(Mutex::new(Applier {
            machines,
            replica_dirs: replica_dirs.clone(),
            cores,
            snapshot_stores: snapshot_stores.clone(),
            maintain: maintain.clone(),
            memtables,
        }));
        let (shared, waiting, done) = (applier.clone(), apply.waiting.clone(), to_executor.clone());
        spawn(format!("apply-{core}"), cpu, move || apply_loop(&shared, &waiting, &apply_jobs, &done))?;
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
        Ok(Store { apply, applier, readers, maintain, keep, digest, events, snapshot_stores })
    }

    /// Applies entries on this thread and returns the result, if that cannot block. This saves two thread switches.
    /// Otherwise passes them to the apply thread.
    pub(super) fn apply(&self, batches: Vec<ApplyBatch>) -> Option<Event> {
        if self.apply.waiting.load(Ordering::SeqCst) == 0
            && let Ok(mut applier) = self.applier.try_lock()
            && applier.applies_at_once(&batches)
        {
            return Some(Event::Applied(
                batches.into_iter().map(|batch| applier.apply(batch, false)).collect(),
            ));
        }
        self.apply.send(ApplyJob::Entries(batches));
        None
    }

    pub(super) fn open(&self, replica: ReplicaId) {
        self.apply.send(ApplyJob::Open { replica });
    }

    pub(super) fn install(&self, replica: ReplicaId, engine: Engine, snapshot: ReceivedSnapshot) {
        self.apply.send(ApplyJob::Install { replica, engine, snapshot });
    }

    pub(super) fn remove(&self, replica: ReplicaId, generation: u64, engine: Engine) {
        self.apply.send(ApplyJob::Remove { replica, generation, engine });
    }

    /// Flushes all state machines after all earlier jobs. The returned receiver reports the completion.
    pub(super) fn flush(&self) -> flume::Receiver<()> {
        let (done, wait) = flume::bounded(1);
        self.apply.send(ApplyJob::Flush(done));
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

    /// Returns the snapshot stores of the core's replicas.
    pub(super) fn snapshot_stores(&self) -> &SnapshotStores {
        &self.snapshot_stores
    }

    /// Returns the channel with the completions of all threads but the readers.
    pub(super) fn events(&self) -> flume::Receiver<Vec<Event>> {
        self.events.clone()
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
        if let Some(id) = cpu {
            // A thread without pinning is slower, but correct.
            core_affinity::set_for_current(core_affinity::CoreId { id });
        }
        run();
    };
    thread::Builder::new().name(name).spawn(body).map(drop)
}

/// The state machines of a core.
struct Applier {
    machines: HashMap<u32, Machine>,
    replica_dirs: ReplicaDirs,
    /// Number of cores of the node.
    cores: u32,
    snapshot_stores: SnapshotStores,
    maintain: flume::Sender<Maintenance>,
    memtables: Option<RocksShared>,
}

fn apply_loop(
    applier: &Mutex<Applier>,
    waiting: &Arc<AtomicUsize>,
    jobs: &flume::Receiver<ApplyJob>,
    done: &flume::Sender<Vec<Event>>,
) {
    while let Ok(job) = jobs.recv() {
        let mut applier = applier.lock().expect("a panic ends the process");
        waiting.fetch_sub(1, Ordering::SeqCst);
        if let ApplyJob::Entries(batches) = &job {
            applier.plan_yields(batches, waiting);
        }
        let event = applier.work(job);
        drop(applier);
        if event.is_some_and(|event| done.send(vec![event]).is_err()) {
            return;
        }
    }
}

impl Applier {
    fn work(&mut self, job: ApplyJob) -> Option<Event> {
        match job {
            ApplyJob::Entries(batches) => {
                let applied = batches.into_iter().map(|batch| self.apply(batch, self.is_too_full()));
                return Some(Event::Applied(applied.collect()));
            }
            ApplyJob::Open { replica } => {
                return Some(Event::ReplicaOpened { replica, opened: self.open(replica.shard) });
            }
            ApplyJob::Install { replica, engine, snapshot } => {
                let result = self.install(replica, engine, &snapshot);
                return Some(Event::SnapshotInstalled { replica, result });
            }
            ApplyJob::Host { shard, machine } => drop(self.machines.insert(shard, *machine)),
            ApplyJob::Flush(done) => {
                self.flush();
                // The requester may have stopped waiting.
                let _ = done.send(());
            }
            ApplyJob::Remove { replica, generation, engine } => {
                self.remove(replica.shard, generation, engine)
            }
        }
        None
    }

    /// Lets a task give way to other threads, unless it has entries of a leader, or another job is `waiting`.
    fn plan_yields(&mut self, batches: &[ApplyBatch], waiting: &Arc<AtomicUsize>) {
        let begun = batches.iter().all(|batch| !batch.is_leader).then(Instant::now);
        for batch in batches {
            let machine =
                self.machines.get_mut(&batch.replica.shard).expect("a machine for every replica of the core");
            machine.before_program = begun.map(|begun| {
                let (mut way, waiting) = (GiveWay::since(begun), Arc::clone(waiting));
                Box::new(move || {
                    if waiting.load(Ordering::Relaxed) == 0 {
                        way.yield_if_due();
                    }
                }) as _
            });
        }
    }

    fn is_too_full(&self) -> bool {
        self.memtables.as_ref().is_some_and(RocksShared::is_over_budget)
    }

    fn applies_at_once(&self, batches: &[ApplyBatch]) -> bool {
        batches.iter().map(ApplyBatch::writes).sum::<usize>() <= AT_ONCE_WRITES_MAX
            && !self.is_too_full()
            && batches.iter().all(|batch| batch.applies_in_memory(&self.machines[&batch.replica.shard]))
    }

    fn apply(&mut self, batch: ApplyBatch, too_full: bool) -> Applied {
        let shard = batch.replica.shard;
        let machine = self.machines.get_mut(&shard).expect("a machine for every replica of the core");
        // If flushing is too slow, applying waits for it, and admission control refuses further writes:
        // memory stays bounded. Each replica flushes its own memtable, so that idle memtables cannot delay
        // all others.
        let room = match too_full {
            true => machine.engine().flush_for_certain().map_err(ApplyError::from),
            false => Ok(()),
        };
        let (replica_dirs, cores) = (&self.replica_dirs, self.cores);
        let found = |parent: &dyn StorageEngine, plan: &SplitPlan, applied| {
            let core = placement::core_of(plan.into, cores);
            let found =
                space::wait_for_room("splitting a shard", || replica_dirs.found(core, parent, plan, applied));
            if let Err(error) = found {
                let detail = format!("cannot create shard {} from it: {error}", plan.into);
                fatal::abort(Reason::Apply { shard, detail });
            }
        };
        match room.and_then(|()| batch.apply(machine, found)) {
            Ok(applied) => applied,
            Err(error) => fatal::abort(Reason::Apply { shard, detail: error.to_string() }),
        }
    }

    /// Opens the state machine of a child shard's replica, whose directory was just created.
    fn open(&mut self, shard: u32) -> OpenedChild {
        let open = || -> Result<(Machine, SnapshotStore), String> {
            let machine = self
                .replica_dirs
                .open(shard, FOUNDING, ConfState::default())
                .map_err(|error| error.to_string())?;
            let snapshot_store =
                self.replica_dirs.snapshot_store(shard, FOUNDING).map_err(|error| error.to_string())?;
            Ok((machine, snapshot_store))
        };
        let (machine, snapshot_store) = match space::wait_for_room("opening a new shard", open) {
            Ok(opened) => opened,
            Err(detail) => fatal::abort(Reason::Apply { shard, detail }),
        };
        self.snapshot_stores.all().insert(shard, (FOUNDING, snapshot_store));
        let applied = machine.applied();
        let opened = OpenedChild {
            engine: Engine(machine.engine().clone()),
            applied: Index(applied.index),
            applied_term: Term(applied.term),
            conf_state: machine.conf_state().clone(),
            domain: machine.domain(),
        };
        self.machines.insert(shard, machine);
        opened
    }

    fn install(
        &mut self,
        replica: ReplicaId,
        engine: Engine,
        snapshot: &ReceivedSnapshot,
    ) -> Result<Installed, ()> {
        let shard = replica.shard;
        let failed = |detail: String| -> ! { fatal::abort(Reason::Install { shard, detail }) };
        let Some((_, snapshot_store)) = self.snapshot_stores.get(shard) else { return Err(()) };
        let before = engine.0.applied().map(|applied| applied.index).ok();
        let meta = match snapshot_store.install(engine.0.as_ref(), &snapshot.place) {
            Ok(meta) => meta,
            Err(error @ InstallError::Io { .. })
                if space::is_lacking(&error)
                    && before.is_some()
                    && before == engine.0.applied().map(|applied| applied.index).ok() =>
            {
                tracing::error!(shard, %error,
                    "cannot install a snapshot: no disk space; the shard keeps its old state; free some disk space");
                return Err(());
            }
            Err(error @ InstallError::Io { .. }) => failed(error.to_string()),
            Err(error) => {
                tracing::error!(shard, %error, "cannot install a received snapshot");
                return Err(());
            }
        };
        match self.replica_dirs.machine(engine.0, meta.conf_state) {
            Ok(machine) => {
                let topology = machine.topology().cloned().map(Box::new);
                let (times, domain) = (machine.times(), machine.domain());
                let installed = Installed { applied: meta.index, times, topology, domain };
                self.machines.insert(shard, machine);
                tracing::info!(shard, index = meta.index.0, term = meta.term.0, "installed a snapshot");
                Ok(installed)
            }
            Err(error) => failed(error.to_string()),
        }
    }

    fn flush(&self) {
        for (shard, machine) in &self.machines {
            if let Err(error) = machine.engine().flush() {
                tracing::warn!(shard, %error,
                    "cannot flush the state machine of a shard; the next start replays the log");
            }
        }
    }

    fn remove(&mut self, shard: u32, generation: u64, engine: Engine) {
        // The next replica of the shard may exist already.
        if self.snapshot_stores.get(shard).is_some_and(|(held, _)| held == generation) {
            self.machines.remove(&shard);
            self.snapshot_stores.all().remove(&shard);
        }
        // Deleting the data waits for running flushes and compactions, so another thread does it.
        let job = Maintenance::Remove { shard, generation, engine };
        must_be_there(self.maintain.send(job).is_ok(), "store");
    }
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
    apply: ApplySender,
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
        let make = || -> Result<(Machine, SnapshotStore), String> {
            self.replica_dirs.remove(shard, generation).map_err(|error| error.to_string())?;
            let machine = self
                .replica_dirs
                .open(shard, generation, founders.clone())
                .map_err(|error| error.to_string())?;
            let snapshot_store =
                self.replica_dirs.snapshot_store(shard, generation).map_err(|error| error.to_string())?;
            Ok((machine, snapshot_store))
        };
        match make() {
            Ok((machine, snapshot_store)) => {
                let engine = Engine(machine.engine().clone());
                self.snapshot_stores.all().insert(shard, (generation, snapshot_store));
                self.apply.send(ApplyJob::Host { shard, machine: Box::new(machine) });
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
        // The core asks again when there is room. Until then the log keeps all entries that the engine may
        // lose.
        Err(StoreError::NoSpace { detail, .. }) => {
            // This happens at every tick. `space` and the apply thread log the full disk at longer intervals.
            tracing::debug!(shard = replica.shard, detail, "cannot flush a state machine: no disk space");
            let durable = engine.applied_durable().map_or(Index::ZERO, |applied| Index(applied.index));
            Event::Durable { replica, index: durable }
        }
        // The replica was removed, or a snapshot is replacing its data: there is no new position.
        Err(StoreError::Destroyed { .. }) => Event::Durable { replica, index: Index::ZERO },
        Err(error) => fatal::abort(Reason::Apply { shard: replica.shard, detail: error.to_string() }),
    }
}
