//! The scripts of one shard in their stages, and the writes that wait for them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use net::protocol::{Answer, Program, Refusal, Request, SessionStamp};
use net::types::RequestId;
use raft::{Index, Nanos, Term};
use smallvec::SmallVec;

use super::Turn;
use super::results::Proposal;
use crate::cluster::level::Level;
use crate::core::{Origin, ReplicaId};
use crate::scripting::{Control, Overlay, Permit, request};

/// Limit on the programs of a batch.
const BATCH_MAX: usize = 256;
/// A chain ends at this size of its overlay, or at this number of entries.
const OVERLAY_BYTES_MAX: usize = 4 << 20;
const CHAIN_ENTRIES_MAX: usize = 16 << 10;
/// After this many runs without a result, a job runs alone. The first is often lost through another job of the chain.
const LOST_RUNS_MAX: u8 = 2;

/// A request with scripts.
pub(super) struct Job {
    pub origin: Origin,
    pub id: RequestId,
    /// The time of its arrival.
    pub at: Nanos,
    pub program: Arc<Program>,
    pub may_write: bool,
    pub stamp: Option<SessionStamp>,
    /// The end of the log when the request arrived. The commit of a later entry proves that this replica still led.
    pub log_end: Index,
    pub deadline: Nanos,
    /// The end of its wait in a queue that moves, and [`Latch::steps`] at its arrival.
    pub patience: (Nanos, u64),
    pub bytes: u64,
    pub lost_runs: u8,
}

impl Job {
    /// Counts a run without a result. If its cause `persists`, the next run is alone.
    pub(crate) fn after_lost_run(self, persists: bool) -> Job {
        Job { lost_runs: if persists { LOST_RUNS_MAX } else { self.lost_runs.saturating_add(1) }, ..self }
    }

    fn runs_alone(&self) -> bool {
        self.lost_runs >= LOST_RUNS_MAX
    }

    /// True if even a run alone was lost. A purge of the fields that had expired before can do that.
    pub(crate) fn has_lost_alone(&self) -> bool {
        self.lost_runs > LOST_RUNS_MAX
    }
}

/// A job whose entry is in the log. It runs again if a watch fails.
pub(super) struct Proposed {
    pub index: Index,
    pub term: Term,
    pub at: Nanos,
    pub job: Job,
}

/// The entry that has the changes with a provisional version.
pub(super) struct Version {
    pub provisional: u64,
    pub index: Index,
    /// True if a purge may come just before it, and give a hash the same version.
    pub follows_sweep: bool,
}

/// A job that exceeds one entry, from the end of its run until its last entry is decided. It is the last job of its chain.
pub(super) struct Large {
    pub _permit: Permit,
    /// The replies in the log, and the long ones for which they stand.
    pub replies: Option<(Bytes, Bytes)>,
}

/// The scripts of one shard.
#[derive(Default)]
pub(super) struct Latch {
    /// The leadership for which the scripts were admitted.
    pub replica: ReplicaId,
    pub term: Term,
    pub queue: VecDeque<Job>,
    /// The jobs that run, or that will as soon as `barrier` is applied.
    pub batch: Vec<Job>,
    pub barrier: Index,
    /// The first version of the batch's task, and its control.
    pub running: Option<(u64, Arc<Control>)>,
    /// The feature level at which the last batch has run.
    pub level: Level,
    /// Only a staged job stays here beyond its turn.
    pub proposal: Option<Proposal>,
    pub large: Option<Large>,
    /// The core's permit, while the batch needs it and no task has it.
    pub permit: Option<Permit>,
    /// True if the chain is one job that runs alone. All slots are latched, and the time of the log is stopped.
    pub is_alone: bool,
    pub proposed: VecDeque<Proposed>,
    /// The slots of the chain.
    slots: BTreeSet<u16>,
    /// The changes of the chain; empty while a task has them.
    pub overlay: Overlay,
    /// The entries of the chain, in ascending order.
    pub versions: Vec<Version>,
    /// True if the overlay is known to have changes that will not take effect, or is in a script's way.
    pub is_spoiled: bool,
    /// True if writes that are not of the chain may come after `barrier`.
    pub has_other_writes: bool,
    /// The writes that wait, with their sizes; and all their slots, on which later writes must not overtake them.
    pub held: Vec<(Origin, Request, u64)>,
    pub held_slots: BTreeSet<u16>,
    /// True if one of them is a flush, which no later write may overtake.
    pub holds_flush: bool,
    /// Size of all jobs and held writes.
    pub bytes: u64,
    /// Number of batches that have begun, or were held back by the backlog.
    pub steps: u64,
}

impl Latch {
    pub fn new(replica: ReplicaId, term: Term) -> Latch {
        Latch { replica, term, has_other_writes: true, ..Latch::default() }
    }

    pub fn is_idle(&self) -> bool {
        let has_jobs = !self.queue.is_empty() || !self.batch.is_empty() || self.proposal.is_some();
        let is_idle = !has_jobs && self.proposed.is_empty() && self.held.is_empty();
        assert!(
            !is_idle || (self.bytes == 0 && !self.is_alone),
            "an idle latch holds no memory, and stops no time"
        );
        is_idle
    }

    /// True while a batch runs, or a job is being staged.
    pub fn is_busy(&self) -> bool {
        self.running.is_some() || self.proposal.is_some()
    }

    pub fn answer(&mut self, job: &Job, result: Result<Answer, Refusal>, turn: &mut Turn<'_>) {
        self.bytes -= job.bytes;
        turn.reply(job.origin, job.id, result);
    }

    /// True if a write of this slot must wait.
    pub fn holds(&self, slot: u16) -> bool {
        self.slots.contains(&slot) || self.held_slots.contains(&slot)
    }

    /// Queues a job. A retry takes the place of its earlier attempt, so that a long script does not run once more for
    /// each timeout of its sender. Returns the address of that attempt.
    pub fn push(&mut self, job: Job) -> Option<(Origin, RequestId)> {
        let write = |job: &Job| job.stamp.map(|stamp| (stamp.client, stamp.sequence));
        let staged = self.proposal.as_mut().map(|proposal| &mut proposal.job);
        let mut jobs = staged.into_iter().chain(&mut self.batch).chain(&mut self.queue);
        if job.stamp.is_some_and(|stamp| stamp.retry)
            && let Some(known) = jobs.find(|it| write(it) == write(&job))
        {
            let earlier = (known.origin, known.id);
            *known =
                Job { program: known.program.clone(), bytes: known.bytes, lost_runs: known.lost_runs, ..job };
            return Some(earlier);
        }
        self.bytes += job.bytes;
        self.queue.push_back(job);
        None
    }

    /// Takes a job that has not begun to run by its deadline. Under overload that is as early as for a plain write, so
    /// that the client learns in time that the job had no effect. Behind one long script, a job waits longer.
    pub(crate) fn pop_overdue(&mut self, now: Nanos) -> Option<Job> {
        if self.running.is_none() && self.batch.first().is_some_and(|job| job.deadline <= now) {
            return Some(self.batch.remove(0));
        }
        let is_in_vain =
            |job: &Job| job.lost_runs == 0 && job.patience.0 <= now && self.steps > job.patience.1 + 2;
        self.queue.pop_front_if(|job| job.deadline <= now || is_in_vain(job))
    }

    /// Forgets the first entries as long as they are decided.
    pub(crate) fn forget_proposed(&mut self, is_decided: impl Fn(Index, Term) -> bool) {
        while let Some(first) = self.proposed.pop_front_if(|it| is_decided(it.index, it.term)) {
            self.bytes -= first.job.bytes;
        }
    }

    /// Frees the permit and the replies of a large job that has ended.
    pub(crate) fn release_large(&mut self) {
        self.large.take_if(|_| self.proposal.is_none() && self.proposed.is_empty());
    }

    /// True if the next batch must not continue the chain. A batch that waits already does not give way to held writes.
    pub(crate) fn must_end_chain(&self) -> bool {
        let is_long = self.overlay.bytes() > OVERLAY_BYTES_MAX || self.versions.len() > CHAIN_ENTRIES_MAX;
        let is_over = is_long || self.proposed.is_empty() || self.is_alone || self.is_next_alone();
        self.is_spoiled || (self.batch.is_empty() && (is_over || !self.held.is_empty()))
    }

    /// True if the first job of the queue must run alone.
    pub(crate) fn is_next_alone(&self) -> bool {
        self.queue.front().is_some_and(Job::runs_alone)
    }

    /// Ends the chain, and returns its batch to the queue.
    pub(crate) fn end_chain(&mut self, turn: &mut Turn<'_>) {
        assert!(self.running.is_none(), "slots stay latched while a batch runs");
        if self.is_alone
            && let Some(replica) = turn.shards.current_mut(self.replica)
        {
            replica.resume_time(turn.clock);
            turn.shards.note_activity(self.replica.shard, turn.clock.now);
        }
        self.has_other_writes |= self.is_spoiled || !self.proposed.is_empty() || !self.batch.is_empty();
        self.batch.drain(..).rev().for_each(|job| self.queue.push_front(job));
        self.slots.clear();
        self.versions.clear();
        (self.overlay, self.is_spoiled) = (Overlay::default(), false);
        (self.permit, self.is_alone) = (None, false);
    }

    /// Moves jobs from the queue to the batch, and latches their slots. Returns true if the barrier must move to the end
    /// of the log. It never moves for a batch that waits already, which might then wait forever.
    pub(crate) fn fill_batch(&mut self, jobs_max: usize) -> bool {
        let (is_new, mut moves) = (self.batch.is_empty(), false);
        while self.batch.len() < jobs_max.min(BATCH_MAX)
            && let Some(job) = self.queue.front().filter(|job| !job.runs_alone() && !self.is_alone)
        {
            let slots = SmallVec::<[u16; 8]>::from_iter(request::slots(&job.program));
            if self.has_other_writes && !slots.iter().all(|slot| self.slots.contains(slot)) {
                if !is_new {
                    break;
                }
                moves = true;
            }
            self.slots.extend(slots);
            self.batch.extend(self.queue.pop_front());
        }
        self.has_other_writes &= !moves;
        moves
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        let logged = self.proposed.iter().map(|it| &it.job).chain(self.proposal.iter().map(|it| &it.job));
        let jobs = self.queue.iter().chain(&self.batch).chain(logged).map(|job| job.bytes);
        let bytes: u64 = jobs.chain(self.held.iter().map(|(_, _, bytes)| *bytes)).sum();
        assert_eq!(self.bytes, bytes, "all scripts and held writes are counted");
        assert!(self.running.is_none() || !self.batch.is_empty(), "jobs stay in their batch while it runs");
        assert!(self.batch.len() <= if self.is_alone { 1 } else { BATCH_MAX }, "a batch is bounded");
        let holds = self.holds_flush || !self.held_slots.is_empty();
        assert!(
            !holds || !self.held.is_empty(),
            "a write waits only behind other held writes, or for a chain"
        );
        assert!(self.versions.is_sorted_by_key(|it| it.index), "a chain enters the log in its order");
        let is_logged = self.proposal.is_some() || !self.proposed.is_empty();
        assert!(self.large.is_none() || is_logged, "a large job frees the permit when it has ended");
    }
}
