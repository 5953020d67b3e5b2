//! The apply threads of a core, and its state machines.
//!
//! Invariant: the changes of a state machine happen in the order that the core determined. The executor applies
//! entries itself only to shards for which the threads have no job.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, Thread};
use std::time::Instant;

use raft::{ConfState, Index, Nanos, Term};

use super::schedule::{Schedule, Step};
use super::{Maintenance, must_be_there};
use crate::cluster::placement;
use crate::cluster::replica_id::FOUNDING;
use crate::core::{Applied, ApplyBatch, Engine, Event, Installed, OpenedChild, ReceivedSnapshot, ReplicaId};
use crate::data_dir::replica_dirs::{ReplicaDirError, ReplicaDirs};
use crate::data_dir::roster::Roster;
use crate::data_dir::snapshot::InstallError;
use crate::data_dir::split_copy::SplitCopyError;
use crate::driver::give_way::GiveWay;
use crate::driver::snapshot_stores::SnapshotStores;
use crate::host::fatal::{self, Reason};
use crate::host::{APPLY_THREADS, space};
use crate::machine::{Machine, SplitPlan};
use crate::store::{OpenError, RocksShared, StorageEngine, StoreError};

/// Limit on the writes that an executor applies at once: about a millisecond of work.
const AT_ONCE_WRITES_MAX: usize = 2048;
const HOSTED: &str = "a machine for every replica of the core";

/// Jobs for one shard.
pub(super) enum ApplyJob {
    /// Apply entries. A task without entries of a leader gives way to other threads; `yields_since` is its start.
    Entries { batch: ApplyBatch, yields_since: Option<Instant> },
    /// Take over a new replica's state machine.
    Host(Box<Machine>),
    /// Open the state machine of a child shard's replica.
    Open { replica: ReplicaId },
    /// Replace a state machine's data with a snapshot.
    Install { replica: ReplicaId, engine: Engine, snapshot: ReceivedSnapshot },
    /// Flush the state machine, then drop the sender: the process is shutting down.
    Flush(flume::Sender<()>),
    /// Close a state machine and delete its database, but not the other files of its replica.
    Discard(Engine),
    /// Close a state machine and delete its data.
    Remove { generation: u64, engine: Engine },
}

/// What the executor and the apply threads share.
pub(super) struct ApplyThreads {
    core: u32,
    pub applier: Applier,
    state: Mutex<State>,
    /// True while a task has not begun. The running one then gives way to no other thread.
    has_backlog: Arc<AtomicBool>,
}

// A panic ends the process. Programs written against a release may rely on this trait of `Store`.
impl std::panic::RefUnwindSafe for ApplyThreads {}

struct State {
    /// The state machines, except those that a thread has taken for its job.
    machines: HashMap<u32, Box<Machine>>,
    schedule: Schedule<ApplyJob, Applied>,
    /// The threads that wait without a deadline.
    asleep: Vec<Option<Thread>>,
    /// True if the host has refused the last new thread.
    lacks_thread: bool,
}

impl ApplyThreads {
    pub fn new(core: u32, applier: Applier, machines: HashMap<u32, Box<Machine>>) -> ApplyThreads {
        let asleep = vec![None; APPLY_THREADS];
        let state = Mutex::new(State { machines, schedule: Schedule::new(), asleep, lacks_thread: false });
        ApplyThreads { core, applier, state, has_backlog: Arc::default() }
    }

    /// Applies a task on this thread and returns the result, if that cannot block. Otherwise queues it.
    pub fn apply(&self, batches: Vec<ApplyBatch>) -> Option<Event> {
        let mut state = self.lock();
        let in_memory = |batch: &ApplyBatch| {
            let shard = batch.replica.shard;
            state.schedule.shards().all(|busy| busy != shard)
                && batch.applies_in_memory(&state.machines[&shard])
        };
        if batches.iter().map(ApplyBatch::writes).sum::<usize>() <= AT_ONCE_WRITES_MAX
            && !self.applier.is_too_full()
            && batches.iter().all(in_memory)
        {
            let apply = |batch: ApplyBatch| {
                self.applier.apply(state.machines.get_mut(&batch.replica.shard).expect(HOSTED), &batch, false)
            };
            return Some(Event::Applied(batches.into_iter().map(apply).collect()));
        }
        let yields_since = batches.iter().all(|batch| !batch.is_leader).then(Instant::now);
        let job = |batch: ApplyBatch| (batch.replica.shard, ApplyJob::Entries { batch, yields_since });
        state.schedule.push(batches.into_iter().map(job), Instant::now());
        self.unlock(state);
        None
    }

    pub fn send(&self, shard: u32, job: ApplyJob) {
        let mut state = self.lock();
        state.schedule.push([(shard, job)], Instant::now());
        self.unlock(state);
    }

    /// Flushes each state machine after its earlier jobs.
    pub fn flush(&self, done: &flume::Sender<()>) {
        let mut state = self.lock();
        let shards: BTreeSet<u32> = state.machines.keys().copied().chain(state.schedule.shards()).collect();
        state
            .schedule
            .push(shards.into_iter().map(|shard| (shard, ApplyJob::Flush(done.clone()))), Instant::now());
        self.unlock(state);
    }

    pub(crate) fn long_jobs(&self) -> Vec<u32> {
        self.lock().schedule.long_jobs(Instant::now())
    }

    /// Runs one of the threads, until the executor is gone.
    pub fn work(self: &Arc<Self>, thread: usize, done: &flume::Sender<Vec<Event>>) {
        let mut state = self.lock();
        loop {
            let now = Instant::now();
            match state.schedule.next(thread, now) {
                Step::Wait(until) => {
                    // A thread that has just ended a job may have left work for an earlier one.
                    if let Some(other) = state.take_sleeper() {
                        other.unpark();
                    }
                    state.asleep[thread] = until.is_none().then(thread::current);
                    drop(state);
                    until.map_or_else(thread::park, |until| thread::park_timeout(until - now));
                    state = self.lock();
                    state.asleep[thread] = None;
                }
                Step::Report(applied) => {
                    drop(state);
                    if done.send(vec![Event::Applied(applied)]).is_err() {
                        return;
                    }
                    state = self.lock();
                }
                Step::Run(shard, job) => {
                    let mut machine = state.machines.remove(&shard);
                    self.keep_thread_free(&mut state, done);
                    self.unlock(state);
                    let applied = self.run(shard, &mut machine, job, done);
                    state = self.lock();
                    state.machines.extend(machine.map(|machine| (shard, machine)));
                    state.schedule.finish(thread, applied);
                }
            }
        }
    }

    /// Starts another thread if all have a job, because each of those may be long. It inherits the CPUs of this one.
    fn keep_thread_free(self: &Arc<Self>, state: &mut State, done: &flume::Sender<Vec<Event>>) {
        let State { schedule, asleep, lacks_thread, .. } = state;
        schedule.add_thread(|number| {
            let (threads, done) = (self.clone(), done.clone());
            let builder = thread::Builder::new().name(format!("apply-{}-{number}", self.core));
            let started = builder.spawn(move || threads.work(number, &done));
            match &started {
                Ok(_) => asleep.push(None),
                Err(_) if *lacks_thread => {}
                Err(error) => tracing::warn!(%error,
                    "cannot start another apply thread, so long commands may delay other shards; check the limit on threads"),
            }
            *lacks_thread = started.is_err();
            started.is_ok()
        });
    }

    fn run(
        &self,
        shard: u32,
        hosted: &mut Option<Box<Machine>>,
        job: ApplyJob,
        done: &flume::Sender<Vec<Event>>,
    ) -> Option<Applied> {
        let applier = &self.applier;
        // The executor is gone if the process is ending.
        let report = |event| drop(done.send(vec![event]));
        match job {
            ApplyJob::Entries { batch, yields_since } => {
                let machine = hosted.as_mut().expect(HOSTED);
                machine.before_program = yields_since.map(|begun| {
                    let (mut way, has_backlog) = (GiveWay::since(begun), self.has_backlog.clone());
                    Box::new(move || {
                        if !has_backlog.load(Ordering::Relaxed) {
                            way.yield_if_due();
                        }
                    }) as _
                });
                let applied = applier.apply(machine, &batch, applier.is_too_full());
                if batch.needs_roster() {
                    applier.record_roster(shard, machine);
                }
                // The executor may apply the next program, and must not give way.
                machine.before_program = None;
                return Some(applied);
            }
            ApplyJob::Open { replica } => {
                report(Event::ReplicaOpened { replica, opened: applier.open(shard, hosted) });
            }
            ApplyJob::Install { replica, engine, snapshot } => {
                let result = match hosted {
                    Some(_) => applier.install(hosted, replica, engine, &snapshot),
                    None => applier.install_anew(hosted, replica, &snapshot).map(|(engine, installed)| {
                        report(Event::ReplicaCreated { replica, engine });
                        installed
                    }),
                };
                report(Event::SnapshotInstalled { replica, result });
            }
            ApplyJob::Host(machine) => *hosted = Some(machine),
            ApplyJob::Flush(_pending) => {
                let machine = hosted.as_mut()?;
                if let Some(guard) = &mut machine.replay_guard {
                    guard.on_stop();
                }
                if let Err(error) = machine.engine().flush() {
                    tracing::warn!(shard, %error,
                        "cannot flush the state machine of a shard; the next start replays the log");
                }
            }
            ApplyJob::Discard(engine) => applier.discard(hosted, shard, &engine),
            ApplyJob::Remove { generation, engine } => applier.remove(hosted, shard, generation, engine),
        }
        None
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        crate::lock(&self.state)
    }

    /// Ends a change of the schedule, and wakes the thread that it needs.
    fn unlock(&self, mut state: MutexGuard<'_, State>) {
        self.has_backlog.store(state.schedule.waiting_tasks() > 0, Ordering::Relaxed);
        let sleeper = state.take_sleeper();
        drop(state);
        if let Some(thread) = sleeper {
            thread.unpark();
        }
    }
}

impl State {
    /// Returns the thread that the schedule needs, if the caller must wake it.
    fn take_sleeper(&mut self) -> Option<Thread> {
        self.asleep[self.schedule.thread_needed()?].take()
    }
}

/// The parts of a core that the jobs need, besides their state machine.
pub(super) struct Applier {
    pub replica_dirs: ReplicaDirs,
    /// Number of cores of the node.
    pub cores: u32,
    pub snapshot_stores: SnapshotStores,
    pub maintain: flume::Sender<Maintenance>,
    pub memtables: Option<RocksShared>,
}

impl Applier {
    fn is_too_full(&self) -> bool {
        self.memtables.as_ref().is_some_and(RocksShared::is_over_budget)
    }

    fn apply(&self, machine: &mut Machine, batch: &ApplyBatch, too_full: bool) -> Applied {
        let (shard, begun) = (batch.replica.shard, Instant::now());
        let (replica_dirs, cores) = (&self.replica_dirs, self.cores);
        let found = |parent: &dyn StorageEngine, plan: &SplitPlan, applied| {
            let core = placement::core_of(plan.into, cores);
            let found =
                space::wait_for_room("splitting a shard", || replica_dirs.found(core, parent, plan, applied));
            found.map_err(|error| {
                let detail = format!("cannot create shard {} from it: {error}", plan.into);
                match error {
                    SplitCopyError::Store(StoreError::Corrupt { path, key, .. }) => {
                        StoreError::Corrupt { path, detail, key }
                    }
                    // This process has just written the copy, so only damage makes it unreadable.
                    SplitCopyError::Open(
                        OpenError::Corrupt { path, .. } | OpenError::Unreadable { path, .. },
                    ) => StoreError::corrupt(path, detail),
                    _ => fatal::abort(Reason::Apply { shard, detail }),
                }
            })
        };
        // If flushing is too slow, applying waits for it, and admission control refuses further writes:
        // memory stays bounded. Each replica flushes its own memtable, so that idle memtables cannot delay
        // all others.
        match batch.try_apply(machine, too_full, found) {
            Ok(mut applied) => {
                applied.took = u64::try_from(begun.elapsed().as_nanos()).ok().map(Nanos);
                applied
            }
            Err(error) => fatal::abort(Reason::Apply { shard, detail: error.to_string() }),
        }
    }

    /// Opens the state machine of a child shard's replica, whose directory was just created. It may share damage with its parent
    /// that only an open reads. It then starts without data.
    fn open(&self, shard: u32, hosted: &mut Option<Box<Machine>>) -> OpenedChild {
        let dirs = &self.replica_dirs;
        let failed = |detail: String| -> ! { fatal::abort(Reason::Apply { shard, detail }) };
        let snapshot_store =
            space::wait_for_room("opening a new shard", || dirs.snapshot_store(shard, FOUNDING));
        let snapshot_store = snapshot_store.unwrap_or_else(|error| failed(error.to_string()));
        self.snapshot_stores.all().insert(shard, (FOUNDING, snapshot_store));
        let open = || dirs.open(shard, FOUNDING, ConfState::default());
        let machine = match (
            space::wait_for_room("opening a new shard", open),
            dirs.roster((shard, FOUNDING)),
        ) {
            (Ok(machine), _) => machine,
            (Err(ReplicaDirError::Damaged(detail)), Some(roster)) => {
                tracing::error!(
                    shard,
                    detail,
                    "the data of a new shard's replica is damaged, so it waits for a copy from another one; check the disk"
                );
                return OpenedChild::without_data(roster);
            }
            (Err(error), _) => failed(error.to_string()),
        };
        let applied = machine.applied();
        let opened = OpenedChild {
            engine: Engine(machine.engine().clone()),
            applied: Index(applied.index),
            applied_term: Term(applied.term),
            conf_state: machine.conf_state().clone(),
            domain: machine.domain(),
        };
        *hosted = Some(Box::new(machine));
        opened
    }

    fn install(
        &self,
        hosted: &mut Option<Box<Machine>>,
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
        match self.replica_dirs.machine(engine.0.clone(), meta.conf_state) {
            Ok(mut machine) => {
                // The snapshot may end before a fatal entry.
                machine.replay_guard = hosted.as_mut().and_then(|former| former.replay_guard.take());
                self.record_roster(shard, &machine);
                let topology = machine.topology().cloned().map(Box::new);
                let (times, domain) = (machine.times(), machine.domain());
                let installed = Installed { applied: meta.index, times, topology, domain };
                *hosted = Some(Box::new(machine));
                tracing::info!(shard, index = meta.index.0, term = meta.term.0, "installed a snapshot");
                Ok(installed)
            }
            // The former data are gone. The core sees that the engine was destroyed, and asks for another copy.
            Err(ReplicaDirError::Damaged(detail)) => {
                tracing::error!(shard, detail, "a snapshot was damaged after its arrival; check the disk");
                if hosted.is_some() {
                    self.discard(hosted, shard, &engine);
                }
                Err(())
            }
            Err(error) => failed(error.to_string()),
        }
    }

    /// Like [`Self::install`], for a replica without a database. Also returns its new engine.
    fn install_anew(
        &self,
        hosted: &mut Option<Box<Machine>>,
        replica: ReplicaId,
        snapshot: &ReceivedSnapshot,
    ) -> Result<(Engine, Installed), ()> {
        let Some((generation, snapshot_store)) = self.snapshot_stores.get(replica.shard) else {
            return Err(());
        };
        let installed = self.replica_dirs.replace_store((replica.shard, generation), |engine| {
            let engine = Engine(engine);
            self.install(hosted, replica, engine.clone(), snapshot).ok().map(|installed| (engine, installed))
        });
        let installed = installed.unwrap_or_else(|error| {
            tracing::error!(shard = replica.shard, %error, "cannot create a database for a received snapshot; check the disk");
            snapshot_store.drop_received(&snapshot.place);
            None
        });
        installed.ok_or(())
    }

    fn record_roster(&self, shard: u32, machine: &Machine) {
        // The replica may have been removed.
        let Some((generation, _)) = self.snapshot_stores.get(shard) else { return };
        if let Err(error) = self.replica_dirs.record_roster((shard, generation), &Roster::of(machine)) {
            fatal::abort(Reason::Apply { shard, detail: format!("cannot record the members: {error}") });
        }
    }

    fn discard(&self, hosted: &mut Option<Box<Machine>>, shard: u32, engine: &Engine) {
        let Some((generation, _)) = self.snapshot_stores.get(shard) else { return };
        let deleted = match hosted.take() {
            // The files go when their last reader has ended.
            Some(machine) => {
                // A full disk may have cost the roster, without which a start would take the replica's vote.
                self.record_roster(shard, &machine);
                engine.0.destroy().map_err(std::io::Error::other)
            }
            None => self.replica_dirs.remove_store((shard, generation)),
        };
        if let Err(error) = deleted {
            tracing::warn!(shard, %error, "cannot delete the database of a halted replica; check the disk");
        }
    }

    fn remove(&self, hosted: &mut Option<Box<Machine>>, shard: u32, generation: u64, engine: Engine) {
        // The next replica of the shard may exist already.
        if self.snapshot_stores.get(shard).is_some_and(|(held, _)| held == generation) {
            *hosted = None;
            self.snapshot_stores.all().remove(&shard);
        }
        // Deleting the data waits for running flushes and compactions, so another thread does it.
        let job = Maintenance::Remove { shard, generation, engine };
        must_be_there(self.maintain.send(job).is_ok(), "store");
    }
}
