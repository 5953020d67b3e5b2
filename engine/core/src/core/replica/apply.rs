//! Applying committed entries: the replica's queue, and the tasks that the apply thread gets from it.
//!
//! Invariant: entries leave the queue in index order, and the next ones only when those before are applied.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::mutation::{self, Mutation};
use raft::{Entry, EntryKind, Index, Nanos, NodeId};

use super::backlog::{Backlog, work_of};
use super::digest::DigestTask;
use super::{Clock, Outputs, Replica, ReplicaId, messages};
use crate::cluster::level::Level;
use crate::cluster::topology::Change;
use crate::machine::command::{Op, bundled_puts, decode, prefetch_puts};
use crate::machine::{
    self, AppliedBatch, ApplyError, Bare, Domain, Machine, MachineEntry, Outcome, Place, Recall, Report,
    SplitPlan, Times,
};
use crate::store::{Applied as Position, StorageEngine};

/// Limits on the entries that a replica gathers for one task.
const GATHER_TIME_MAX: Nanos = Nanos::from_millis(20);
const GATHER_WRITES_MAX: usize = 96;
/// More entries would leave the CPU's cache again before they are applied.
const PREFETCHED_ENTRIES: usize = 32;
/// Time after a read in which a replica does not gather.
const READ_PAUSE: Nanos = Nanos::from_millis(1_000);
/// Time after a published message in which a follower does not gather programs.
const PUBLISHED_PAUSE: Nanos = Nanos::from_millis(10_000);

/// Committed entries that wait for the apply lane.
#[derive(Debug, Default)]
pub struct ApplyQueue {
    entries: VecDeque<Entry>,
    pub(crate) backlog: Backlog,
    /// Time since which the first of `entries` has been waiting.
    pub since: Nanos,
    /// True while a task with entries of this replica is in flight.
    is_busy: bool,
    /// True if the next entry is one that this version does not know: see `core::levels`.
    is_halted: bool,
    /// The last time at which a task has published a message.
    pub published_at: Option<Nanos>,
    /// The last time at which a request needed the state.
    pub read_at: Option<Nanos>,
    /// The puts that were queued since the queue was empty; `None` after any other entry.
    puts: Option<usize>,
}

impl ApplyQueue {
    /// True if all committed entries are applied.
    pub fn is_drained(&self) -> bool {
        self.entries.is_empty() && !self.is_busy
    }

    /// True if the next task may have entries of this replica. Only one at a time has, so that they are
    /// applied in order.
    pub fn is_ready(&self) -> bool {
        !self.entries.is_empty() && !self.is_busy
    }

    pub fn holds(&self, index: Index) -> bool {
        self.entries.iter().any(|entry| entry.index == index)
    }

    /// True if this version cannot apply the next entry, and so none of the later ones.
    pub fn is_halted(&self) -> bool {
        self.is_halted
    }

    /// True if a digest entry is waiting.
    pub fn has_digest_entry(&self) -> bool {
        self.entries.iter().any(|entry| matches!(bare(entry), Some(Bare::Digest(_))))
    }

    /// Queues committed and flushed entries. Returns their bytes. After a halt, they stay in the log.
    pub fn push(&mut self, entries: Vec<Entry>, now: Nanos) -> u64 {
        if self.is_halted {
            return 0;
        }
        if self.entries.is_empty() {
            (self.since, self.puts) = (now, Some(0));
        }
        self.puts =
            self.puts.and_then(|puts| entries.iter().try_fold(puts, |puts, it| Some(puts + puts_in(it)?)));
        let bytes = entries.iter().map(entry_bytes).sum();
        if let Some(last) = entries.last() {
            self.backlog.push(last.index, entries.iter().map(|entry| work_of(&entry.data)).sum(), now);
        }
        self.entries.extend(entries);
        bytes
    }

    /// Starts to load the next entries, which have left the CPU's cache while they waited.
    fn prefetch(&self) {
        let next = self.entries.iter().take(PREFETCHED_ENTRIES);
        next.clone().for_each(|entry| cpu_cache::load_line(entry.data.as_ptr()));
        next.for_each(|entry| prefetch_puts(&entry.data));
    }

    /// Drops the waiting entries, and returns their bytes. Entries that a task has taken are counted when the
    /// task completes.
    pub fn clear(&mut self) -> u64 {
        self.backlog.discard(self.entries.iter().map(|entry| work_of(&entry.data)).sum());
        self.entries.drain(..).map(|entry| entry_bytes(&entry)).sum()
    }
}

/// Returns the size of an entry in byte-bounded queues: its payload and an overhead.
fn entry_bytes(entry: &Entry) -> u64 {
    const OVERHEAD: u64 = 64;
    u64::try_from(entry.data.len()).expect("an entry fits the address space") + OVERHEAD
}

/// Returns the number of puts in a bundle or a single put; `None` for other entries.
fn puts_in(entry: &Entry) -> Option<usize> {
    let data = (entry.kind == EntryKind::Normal).then_some(&entry.data)?;
    bundled_puts(data).or_else(|| {
        let mut ops = decode(data).ok().filter(|command| command.program.is_none())?.ops();
        matches!((ops.next(), ops.next()), (Some(Op::Put { .. }), None)).then_some(1)
    })
}

/// Entries of one replica to apply.
#[derive(Debug)]
pub struct ApplyBatch {
    /// The replica.
    pub replica: ReplicaId,
    /// The entries, in index order; an empty payload changes only the applied position.
    pub entries: Vec<MachineEntry>,
    /// The places of the large entries in the log; `None` if the cluster does not use value files yet.
    places: Option<Vec<Place>>,
    #[doc(hidden)] // Internal.
    pub is_leader: bool,
    /// The number of the lane's task.
    pub(crate) task: u64,
    /// True if clients wait for keys of the shard.
    reports_writes: bool,
    pub(crate) bytes: u64,
    /// The time that a fast node needs for the entries, in nanoseconds.
    #[doc(hidden)] // Internal.
    pub work: u64,
    compact_to: Option<Index>,
    /// Set if the batch consists of one entry that splits the shard.
    split: Option<SplitTask>,
    /// Set if the batch ends with a digest entry, and its digest is wanted: the first key of the part to compare.
    pub(crate) digest: Option<Bytes>,
}

/// Where the large values of a batch are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LargeValues {
    /// In the engine's own way, as nodes without value files expect in a snapshot.
    InEngine,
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
}

impl ApplyBatch {
    /// True if the batch splits the shard.
    pub fn is_split(&self) -> bool {
        self.split.is_some()
    }

    /// Returns the number of entries, with each bundle counted as its puts.
    #[doc(hidden)] // Internal.
    pub fn writes(&self) -> usize {
        self.entries.iter().map(machine::puts_in).sum()
    }

    /// True if [`Self::apply`] certainly does not wait for a disk.
    pub fn applies_in_memory(&self, machine: &Machine) -> bool {
        self.split.is_none() && self.digest.is_none() && machine.applies_in_memory(&self.entries)
    }

    /// Applies the batch. If it splits the shard, `found` first makes the child's replica from the state
    /// before the entry, durably; and the entry itself is durable when this returns.
    pub fn apply(
        &self,
        machine: &mut Machine,
        found: impl FnOnce(&dyn StorageEngine, &SplitPlan, Position),
    ) -> Result<Applied, ApplyError> {
        let Some(split) = &self.split else {
            let result = self.apply_entries(machine)?;
            return self.done(machine, result, false);
        };
        let [entry] = self.entries.as_slice() else { panic!("a split entry must be applied alone") };
        let plan = machine.split_by(entry).filter(|_| split.make);
        let votes = machine.conf_state().voters.contains(&split.voter);
        let plan = plan.filter(|_| votes || mutation::active(Mutation::FoundAgain));
        if let Some(plan) = &plan {
            found(machine.engine().as_ref(), plan, Position { index: entry.index, term: entry.term });
        }
        let result = self.apply_entries(machine)?;
        machine.engine().flush_for_certain()?;
        self.done(machine, result, plan.is_some())
    }

    fn apply_entries(&self, machine: &mut Machine) -> Result<AppliedBatch, ApplyError> {
        machine.engine().expect_reads(self.is_leader);
        machine.report_writes(self.reports_writes);
        match &self.places {
            Some(places) => machine.apply_logged(&self.entries, places),
            None => machine.apply(&self.entries),
        }
    }

    /// Returns the completion of this batch.
    fn done(&self, machine: &mut Machine, result: AppliedBatch, made: bool) -> Result<Applied, ApplyError> {
        let index = Index(result.applied.index);
        let digest =
            self.digest.as_ref().map(|first| DigestTask::new(machine.engine().as_ref(), index, first));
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
            outcomes: result.outcomes,
            report,
            reports_writes: self.reports_writes,
            changes: result.changes,
            bytes: self.bytes,
            work: self.work,
            took: None,
            compact_to: self.compact_to,
            has_split: self.split.map(|split| (split, made)),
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
    outcomes: Vec<(u64, Outcome)>,
    pub(crate) report: Report,
    reports_writes: bool,
    /// Changes of the cluster map.
    pub(crate) changes: Vec<Change>,
    pub(crate) bytes: u64,
    work: u64,
    /// The time that the batch took, without its wait for a thread. The driver sets it.
    #[doc(hidden)] // Internal.
    pub took: Option<Nanos>,
    compact_to: Option<Index>,
    /// The split, and whether a replica of the child was made.
    pub(crate) has_split: Option<(SplitTask, bool)>,
    /// The digest to compute.
    pub(crate) digest: Option<DigestTask>,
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

impl Replica {
    /// True if the replica may wait for more puts or programs, because no request waits for its state. A task stores each
    /// of its sessions once, and a session's record costs as much as a small put. A task with few programs spends most of
    /// its time on waking the apply thread and on filling the CPU's caches.
    pub(crate) fn gathers(&self, now: Nanos) -> bool {
        let ApplyQueue { ref entries, since, read_at, puts, .. } = self.apply;
        puts.unwrap_or(entries.len()) < GATHER_WRITES_MAX
            && now.since(since) < GATHER_TIME_MAX
            && read_at.is_none_or(|at| now.since(at) >= READ_PAUSE)
            && self.reads.is_empty()
            && self.waiters.is_empty()
            && !self.writes.awaits_apply()
            && (puts.is_some() || self.may_delay_program(now))
    }

    /// True on a follower whose next entry is a program, while another commit is on its way and the shard has no messages
    /// for subscribers.
    fn may_delay_program(&self, now: Nanos) -> bool {
        let ApplyQueue { entries, published_at, .. } = &self.apply;
        !self.raft.is_leader()
            && self.raft.last_index() > self.raft.committed()
            && published_at.is_none_or(|at| now.since(at) >= PUBLISHED_PAUSE)
            && entries.front().is_some_and(|entry| decode(&entry.data).is_ok_and(|it| it.program.is_some()))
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
        let mut batch = ApplyBatch {
            replica: self.id,
            entries: Vec::with_capacity(self.apply.entries.len().min(256)),
            places: (large != LargeValues::InEngine).then(Vec::new),
            is_leader: self.raft.is_leader(),
            task: 0,
            reports_writes: !self.waiters.is_empty(),
            bytes: 0,
            work: 0,
            compact_to: None,
            split: None,
            digest: None,
        };
        self.apply.prefetch();
        let work_max = self.apply.backlog.work_within(time_max);
        // A split entry is applied alone, and an entry whose digest is wanted last.
        while batch.bytes < bytes_max
            && batch.work <= work_max
            && batch.split.is_none()
            && batch.digest.is_none()
        {
            let Some(entry) = self.apply.entries.front() else { break };
            if !is_known(entry, level) {
                self.apply.is_halted = batch.entries.is_empty();
                break;
            }
            if let Some(pending) = self.splits.pending_at(entry.index) {
                let Some(make) = pending.make.filter(|_| batch.entries.is_empty()) else { break };
                batch.split = Some(SplitTask { into: pending.into, voter: self.raft.id(), make });
            }
            let entry = self.apply.entries.pop_front().expect("just seen");
            batch.bytes += entry_bytes(&entry);
            batch.work += work_of(&entry.data);
            match bare(&entry) {
                Some(Bare::Compaction(index)) => batch.compact_to = batch.compact_to.max(Some(Index(index))),
                Some(Bare::Digest(first)) if self.wants_digest(entry.index) => {
                    batch.digest = Some(entry.data.slice_ref(first));
                }
                _ => {}
            }
            if let Some(places) = batch.places.as_mut().filter(|_| large == LargeValues::InLog) {
                places.extend(self.log().place(&entry));
            }
            let wanted = self.writes.want_outcome(entry.index);
            let entry = machine_entry(entry, wanted);
            self.digests.is_due |= !entry.payload.is_empty();
            batch.entries.push(entry);
        }
        if mutation::active(Mutation::ReorderApply) {
            batch.entries.reverse();
        }
        self.apply.is_busy = !batch.entries.is_empty();
        self.apply.since = now;
        self.apply.is_busy.then_some(batch)
    }

    /// Takes over the result of a task, and answers the writes that waited for it. Returns the bytes that are
    /// no longer in flight.
    pub fn on_applied(&mut self, done: Applied, clock: Clock, outputs: &mut Outputs) -> u64 {
        self.apply.is_busy = false;
        self.apply.backlog.on_applied(done.applied, done.work, done.took);
        self.snapshots.note_applied(done.bytes);
        self.raft.on_applied(done.applied);
        self.clock.applied(done.times);
        self.clock.expiry_excess = done.expiry_excess;
        // Many values may have expired at once: the removal of the rest does not wait for the next tick.
        self.continue_removal(clock);
        let slots = self.slots;
        self.follow_domain(done.domain);
        self.continue_collection(done.report.garbage, clock);
        self.splits.on_applied(done.applied);
        self.retention.agree(done.compact_to);
        let freed = self.writes.on_applied(done.applied, done.recall, done.outcomes, outputs);
        if self.slots != slots {
            // Their keys may be in the child now.
            self.waiters.release_all(done.applied.0, outputs);
        } else if !self.waiters.is_empty() {
            self.wake_waiters(done.reports_writes.then_some(&done.report.written), clock, outputs);
        }
        freed
    }
}
