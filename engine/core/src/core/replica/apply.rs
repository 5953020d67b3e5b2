//! Applying committed entries: the replica's queue, and the tasks that the apply thread gets from it.
//!
//! Invariant: entries leave the queue in index order, and the next ones only when those before are applied.

mod queue;

use bytes::Bytes;
use raft::mutation::Mutation;
use raft::{Entry, EntryKind, Index, Nanos, NodeId};

pub use self::queue::ApplyQueue;
use self::queue::entry_bytes;
use super::backlog::{Backlog, work_of};
use super::{Clock, Outputs, Raft, Replica, ReplicaId, messages};
use crate::cluster::level::Level;
use crate::cluster::topology::Change;
use crate::machine::command::{bundled_puts, count_of, decode, only_puts};
use crate::machine::digest::DigestTask;
use crate::machine::replay::closed::{self, Databases};
use crate::machine::transaction::Open;
use crate::machine::{
    self, AppliedBatch, ApplyError, Bare, Domain, Machine, MachineEntry, Outcome, Partial, Place, Recall,
    Report, SplitPlan, Times,
};
use crate::store::{Applied as Position, StorageEngine, StoreError};

/// Limits on the entries that a replica gathers for one task.
const GATHER_TIME_MAX: Nanos = Nanos::from_millis(20);
const GATHER_WRITES_MAX: usize = 96;
/// Time after a read in which a replica does not gather.
const READ_PAUSE: Nanos = Nanos::from_millis(1_000);
/// Time after a published message in which a follower does not gather programs.
const PUBLISHED_PAUSE: Nanos = Nanos::from_millis(10_000);
/// Copying and checksumming this many bytes takes about as long as a write.
const COPIED_BYTES_PER_WRITE: usize = 1024;

/// Entries of one replica to apply.
#[derive(Debug)]
pub struct ApplyBatch {
    /// The replica.
    pub replica: ReplicaId,
    /// The entries, in index order; an empty payload changes only the applied position.
    pub entries: Vec<MachineEntry>,
    /// The places of the large entries in the log.
    places: Vec<Place>,
    pub is_leader: bool,
    /// The number of the lane's task.
    pub(crate) task: u64,
    /// True if clients wait for keys of the shard.
    reports_writes: bool,
    pub(crate) bytes: u64,
    /// The time that a fast node needs for the entries, in nanoseconds.
    pub work: u64,
    compact_to: Option<Index>,
    /// Set if the batch consists of one entry that splits the shard.
    split: Option<SplitTask>,
    /// Set if the batch ends with a digest entry, and its digest is wanted: the first key of the part to compare.
    pub(crate) digest: Option<Bytes>,
    mode: Mode,
}

/// How the entries of a batch are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Ordinary,
    /// Not at all: an installed snapshot contains them.
    Covered,
    /// The only one is applied with [`Machine::give_up`].
    GivesUp {
        may_fail: bool,
    },
    /// The only one is the first that has needed a lost value. A replay on older data would have another result, so it
    /// must leave the log.
    AfterLoss,
}

/// Where the large values of a batch are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LargeValues {
    /// In new value files: on a full disk, the log must be able to use its segments again.
    Copied,
    /// In the log.
    InLog,
}

/// The split that a batch carries out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SplitTask {
    pub into: u32,
    /// The Raft id of the replica. It makes a replica of the child only if it is a voter. If the node has
    /// lost its disk, a later replica reads the same log, but does not know what the node's first replica of
    /// the child has promised.
    voter: NodeId,
    /// True to make a replica of the child.
    pub make: bool,
    /// True if an attempt that has halted has made it.
    is_made: bool,
}

impl ApplyBatch {
    /// True if the batch splits the shard.
    pub fn is_split(&self) -> bool {
        self.split.is_some()
    }

    /// True if the driver must record the [roster](crate::data_dir::roster) after the batch. Such a batch is never applied in memory.
    pub fn needs_roster(&self) -> bool {
        self.is_split() || self.entries.iter().any(|entry| entry.kind == EntryKind::ConfChange)
    }

    /// Returns the number of writes in the entries. Values that must be copied count by their size.
    pub fn writes(&self) -> usize {
        let writes_in = |entry: &MachineEntry| {
            let count = count_of(&entry.payload).map_or(1, |(_, count)| count.max(1));
            // The engine refers to the values of a single put or a bundle.
            let is_copied =
                bundled_puts(&entry.payload).is_none() && (count > 1 || only_puts(&entry.payload).is_none());
            if is_copied { count.max(entry.payload.len() / COPIED_BYTES_PER_WRITE) } else { count }
        };
        self.entries.iter().map(writes_in).sum()
    }

    /// True if [`Self::apply`] certainly does not wait for a disk.
    pub fn applies_in_memory(&self, machine: &Machine) -> bool {
        let is_plain = self.split.is_none() && self.digest.is_none() && self.mode == Mode::Ordinary;
        is_plain && machine.applies_in_memory(&self.entries)
    }

    /// Applies the batch. If it splits the shard, `found` first makes the child's replica from the state
    /// before the entry, durably; and the entry itself is durable when this returns. Damaged data is no error: the result
    /// then halts the replica.
    pub fn apply(
        &self,
        machine: &mut Machine,
        found: impl FnOnce(&dyn StorageEngine, &SplitPlan, Position),
    ) -> Result<Applied, ApplyError> {
        self.try_apply(machine, false, |parent, plan, position| {
            found(parent, plan, position);
            Ok(())
        })
    }

    /// Like [`Self::apply`], with a `found` that may fail. If it `flushes`, it first does so.
    pub fn try_apply(
        &self,
        machine: &mut Machine,
        flushes: bool,
        found: impl FnOnce(&dyn StorageEngine, &SplitPlan, Position) -> Result<(), StoreError>,
    ) -> Result<Applied, ApplyError> {
        let mut made = self.split.is_some_and(|split| split.is_made);
        let nothing = |applied| AppliedBatch { applied, outcomes: Vec::new(), changes: Vec::new() };
        if let (Mode::Covered, Some(last)) = (self.mode, self.entries.last()) {
            return self.done(
                machine,
                (nothing(Position { index: last.index, term: last.term }), None),
                made,
            );
        }
        // An engine that takes no writes must halt before an entry that has to be durable.
        let gives_up = matches!(self.mode, Mode::GivesUp { .. } | Mode::AfterLoss);
        assert!(!gives_up || self.entries.len() == 1, "an entry that must leave the log is applied alone");
        let must_be_durable = gives_up || self.split.is_some();
        let mut prepared =
            if flushes || must_be_durable { machine.engine().flush_for_certain() } else { Ok(()) };
        if let Some(split) = self.split.filter(|split| split.make && !made && prepared.is_ok()) {
            let [entry] = self.entries.as_slice() else { panic!("a split entry must be applied alone") };
            let votes = machine.conf_state().voters.contains(&split.voter);
            if let Some(plan) = machine.split_by(entry).filter(|_| votes) {
                prepared = found(
                    machine.engine().as_ref(),
                    &plan,
                    Position { index: entry.index, term: entry.term },
                );
                made = prepared.is_ok();
            }
        }
        machine.engine().expect_reads(self.is_leader);
        machine.report_writes(self.reports_writes);
        let (result, has_failed) = match (prepared, self.mode) {
            (Err(error), _) => ((nothing(machine.applied()), Some(error.into())), false),
            (Ok(()), Mode::GivesUp { may_fail }) => {
                machine.give_up(&self.entries[0], Some(&self.places), may_fail)
            }
            (Ok(()), _) => (machine.apply_some(&self.entries, Some(&self.places)), false),
        };
        let is_durable = must_be_durable && result.1.is_none();
        if is_durable {
            machine.engine().flush_for_certain()?;
        }
        let mut done = self.done(machine, result, made)?;
        done.gave_up = (gives_up && is_durable).then_some(has_failed);
        Ok(done)
    }

    /// Returns the completion of this batch.
    fn done(
        &self,
        machine: &mut Machine,
        (result, error): Partial,
        made: bool,
    ) -> Result<Applied, ApplyError> {
        let halted = match error {
            Some(error) if !error.halts() => return Err(error),
            Some(error) => {
                let entries =
                    self.entries.iter().filter(|entry| entry.index > result.applied.index).cloned().collect();
                let (why, needed) = (error.to_string(), error.damaged_key().cloned());
                Some(Box::new(Halted { entries, why, needed, is_child_made: made }))
            }
            None => None,
        };
        let is_complete = self.entries.last().is_none_or(|last| last.index <= result.applied.index);
        assert!(is_complete || halted.is_some(), "each entry of a batch is applied or taken back");
        // The core waits for the digest. No leader compares one of entry 0.
        let index = if halted.is_some() { Index::ZERO } else { Index(result.applied.index) };
        let digest =
            self.digest.as_ref().map(|first| DigestTask::new(machine.engine().as_ref(), index, first));
        let has_hold = self.entries.iter().any(|entry| closed::hold_in(&entry.payload).is_some());
        let mut report = machine.take_report();
        report.messages.iter_mut().for_each(|(_, message)| messages::detach(message));
        Ok(Applied {
            replica: self.replica,
            task: self.task,
            applied: Index(result.applied.index),
            times: machine.times(),
            expiry_excess: machine.expiry_excess(),
            recall: machine.recall(),
            domain: machine.domain(),
            open: machine.take_open(),
            has_hold,
            closed: has_hold.then(|| closed::load(machine.engine().as_ref()).ok()).flatten(),
            outcomes: result.outcomes,
            report,
            reports_writes: self.reports_writes,
            changes: result.changes,
            bytes: self.bytes,
            work: self.work,
            took: None,
            compact_to: self.compact_to,
            has_split: self.split.filter(|_| halted.is_none()).map(|split| (split, made)),
            halted,
            gave_up: None,
            digest: digest.transpose()?,
        })
    }
}

/// The result of applying entries of one replica.
#[derive(Debug)]
pub struct Applied {
    pub(crate) replica: ReplicaId,
    pub(crate) task: u64,
    applied: Index,
    times: Times,
    expiry_excess: u64,
    recall: Recall,
    /// The shard's slots as the state machine has recorded them.
    domain: Option<Domain>,
    /// Its open transactions, if they have changed.
    open: Option<Box<Open>>,
    /// True if its closed databases may have changed.
    has_hold: bool,
    /// Those databases, unless their read has failed.
    closed: Option<Databases>,
    outcomes: Vec<(u64, Outcome)>,
    pub(crate) report: Report,
    reports_writes: bool,
    /// Changes of the cluster map.
    pub(crate) changes: Vec<Change>,
    pub(crate) bytes: u64,
    work: u64,
    /// The time that the batch took, without its wait for a thread. The driver sets it.
    pub took: Option<Nanos>,
    compact_to: Option<Index>,
    /// The split, and whether a replica of the child was made.
    pub(crate) has_split: Option<(SplitTask, bool)>,
    /// The digest to compute.
    pub(crate) digest: Option<DigestTask>,
    pub(crate) halted: Option<Box<Halted>>,
    /// Set if the replica has given up on the entry: true if that has failed.
    gave_up: Option<bool>,
}

/// The part of a batch that was not applied.
#[derive(Debug)]
pub(crate) struct Halted {
    pub entries: Vec<MachineEntry>,
    /// The error of the first one.
    pub why: String,
    /// The stored key of the value that it cannot read, if that is the cause.
    pub needed: Option<Bytes>,
    /// True if that splits the shard, and the child's replica exists now.
    pub is_child_made: bool,
}

/// Decodes an entry for the replica itself; `None` for any other entry.
fn bare(entry: &Entry) -> Option<Bare<'_>> {
    Bare::decode(&entry.data).filter(|_| entry.kind == EntryKind::Normal)
}

/// True if a node that supports a feature level can apply the entry.
pub fn is_known(entry: &Entry, level: Level) -> bool {
    entry.kind != EntryKind::Normal || machine::is_known(&entry.data, level)
}

/// Converts a committed entry for the state machine.
pub fn machine_entry(entry: Entry, want_outcome: bool) -> MachineEntry {
    let (is_normal, is_bare) = (entry.kind == EntryKind::Normal, bare(&entry).is_some());
    MachineEntry {
        index: entry.index.0,
        term: entry.term.0,
        kind: entry.kind,
        want_outcome: is_normal && !is_bare && want_outcome,
        payload: if is_bare { bytes::Bytes::new() } else { entry.data },
    }
}

impl ApplyQueue {
    /// True on a follower whose next entry is a program, while the shard has no messages for subscribers.
    fn may_delay_program(&self, raft: &Raft, now: Nanos) -> bool {
        let ApplyQueue { entries, published_at, .. } = self;
        !raft.is_leader()
            && published_at.is_none_or(|at| now.since(at) >= PUBLISHED_PAUSE)
            && entries.front().is_some_and(|entry| decode(&entry.data).is_ok_and(|it| it.program.is_some()))
    }
}

impl Replica {
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.raft.last_index() > self.raft.committed()
    }

    /// True if the replica may wait for more puts or programs, because no request waits for its state. A task stores each
    /// of its sessions once, and a session's record costs as much as a small put. A task with few programs spends most of
    /// its time on waking the apply thread and on filling the CPU's caches.
    pub(crate) fn gathers(&self, core_has_uncommitted: bool, now: Nanos) -> bool {
        let ApplyQueue { ref entries, since, read_at, puts, .. } = self.apply;
        // Puts wait for a commit of any replica. A leader does not count on a stream: its client may read next.
        let expects_commit = self.has_uncommitted()
            || (puts.is_some() && core_has_uncommitted)
            || (!self.raft.is_leader() && self.apply.has_steady_stream(now));
        expects_commit
            && puts.unwrap_or(entries.len()) < GATHER_WRITES_MAX
            && now.since(since) < GATHER_TIME_MAX
            && read_at.is_none_or(|at| now.since(at) >= READ_PAUSE)
            && self.reads.is_empty()
            && self.waiters.is_empty()
            && !self.writes.awaits_apply()
            && (puts.is_some() || self.apply.may_delay_program(&self.raft, now))
    }

    /// Returns a batch for the next entries; `None` if there are none.
    fn empty_batch(&self) -> Option<ApplyBatch> {
        assert!(!self.apply.is_busy, "the next entries leave the queue when those before are applied");
        assert!(!self.apply.is_parked(), "a parked queue applies nothing");
        assert!(!self.snapshots.is_installing(), "nothing is applied while a snapshot is installed");
        Some(ApplyBatch {
            replica: self.id,
            entries: Vec::with_capacity(self.apply.entries.len().min(256)),
            places: Vec::new(),
            is_leader: self.raft.is_leader(),
            task: 0,
            reports_writes: !self.waiters.is_empty(),
            bytes: 0,
            work: 0,
            compact_to: None,
            split: None,
            digest: None,
            mode: self.mode(self.apply.entries.front()?),
        })
    }

    /// Takes entries for one task of the apply lane: at most about `bytes_max` bytes and `time_max`, and none if
    /// the next entry splits the shard and the stream of the child is not ready yet. `level` is the highest feature level that
    /// this node supports: the replica halts before an entry that needs a higher one.
    pub(crate) fn take_batch(
        &mut self,
        (bytes_max, time_max): (u64, Nanos),
        level: Level,
        large: LargeValues,
        now: Nanos,
    ) -> Option<ApplyBatch> {
        let mut batch = self.empty_batch()?;
        self.apply.prefetch();
        let work_max = self.apply.backlog.work_within(time_max);
        // A split entry is applied alone, and an entry whose digest is wanted last.
        while batch.bytes < bytes_max
            && batch.work <= work_max
            && batch.split.is_none()
            && batch.digest.is_none()
        {
            let Some(entry) = self.apply.entries.front() else { break };
            if batch.mode != Mode::Ordinary && !batch.entries.is_empty() && !self.apply.covers(entry) {
                break;
            }
            if !is_known(entry, level) {
                self.apply.meets_unknown = batch.entries.is_empty();
                break;
            }
            if let Some(pending) = self.splits.pending_at(entry.index) {
                let Some(make) = pending.make.filter(|_| batch.entries.is_empty()) else { break };
                let (into, is_made) = (pending.into, pending.is_made);
                batch.split = Some(SplitTask { into, voter: self.raft.id(), make, is_made });
            }
            let entry = self.apply.entries.pop_front().expect("just seen");
            batch.bytes += entry_bytes(&entry);
            batch.work += work_of(&entry.data);
            match bare(&entry) {
                Some(Bare::Compaction(index)) => batch.compact_to = batch.compact_to.max(Some(Index(index))),
                Some(Bare::Digest(first)) => {
                    self.digests.logged = Bytes::copy_from_slice(first);
                    let is_wanted = batch.mode == Mode::Ordinary
                        && self.digests.is_wanted(&self.raft, &self.apply, entry.index);
                    batch.digest = is_wanted.then(|| self.digests.logged.clone());
                }
                _ => {}
            }
            if large == LargeValues::InLog {
                batch.places.extend(self.log().place(&entry));
            }
            let wanted = self.writes.want_outcome(entry.index);
            let entry = machine_entry(entry, wanted);
            self.digests.is_due |= !entry.payload.is_empty();
            batch.entries.push(entry);
        }
        if Mutation::ReorderApply.is_active() {
            batch.entries.reverse();
        }
        self.apply.is_busy = !batch.entries.is_empty();
        self.apply.since = now;
        self.apply.is_busy.then_some(batch)
    }

    /// Takes over the result of a task, and answers the writes that waited for it. Returns the bytes that are
    /// no longer in flight.
    pub fn on_applied(&mut self, done: Applied, clock: Clock, outputs: &mut Outputs) -> u64 {
        assert!(self.apply.is_busy, "a result belongs to the batch in flight");
        self.apply.is_busy = false;
        self.apply.backlog.on_applied(done.applied, done.work, done.took);
        self.snapshots.note_applied(done.bytes);
        self.raft.on_applied(done.applied);
        self.clock.applied(done.times);
        self.clock.expiry_excess = done.expiry_excess;
        // Many values may have expired at once: the removal of the rest does not wait for the next tick.
        if self.clock.has_removal_left() {
            self.propose_removal(clock);
        }
        let slots = self.slots;
        self.follow_domain(done.domain);
        self.garbage.continue_collection(&mut self.raft, done.report.garbage);
        if done.report.has_flushed {
            self.garbage.walk_again();
        }
        self.splits.on_applied(done.applied);
        self.retention.agree(done.compact_to);
        if let Some(has_failed) = done.gave_up {
            self.end_giving_up(has_failed, outputs);
        }
        self.locks.on_applied(done.applied, done.open, clock.now);
        if done.has_hold {
            self.writes.moves.on_read(done.closed);
        }
        self.writes.moves.on_applied(done.applied);
        // Before the next prepare of a hot key.
        self.serve_unlocked(clock, outputs);
        let freed = self.writes.on_applied(done.applied, done.recall, done.outcomes, outputs);
        if self.slots != slots || done.report.has_flushed {
            // Their keys may be in the child now, or gone.
            self.waiters.release_all(done.applied.0, outputs);
        } else if !self.waiters.is_empty() {
            self.wake_waiters(done.reports_writes.then_some(&done.report.written), clock, outputs);
        }
        freed
    }
}
