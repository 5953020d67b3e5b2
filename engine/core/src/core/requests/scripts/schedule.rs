//! From the queue of a latch to a task for a script thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use net::protocol::{Refusal, Request};
use raft::Term;

use super::Turn;
use super::latch::{Job, Latch};
use crate::convert::LOCKED;
use crate::core::requests::lock_waits::scripted_slots;
use crate::core::{OVERLOADED, Origin};
use crate::scripting::{Conditions, Control, PROVISIONAL, Permit, Task};
use crate::width::{u64_of, usize_of};

/// What the tasks of all shards share.
#[derive(Default)]
pub(super) struct Tasks {
    /// The tasks that the driver has not taken yet.
    pub new: Vec<Task>,
    /// Number of programs that were passed to script threads.
    started: u64,
    /// For each shard, the last term with scripts and its [`Task::next_time_us`]. That outlasts an idle latch.
    next_times: BTreeMap<u32, (Term, Arc<AtomicU64>)>,
    permit: Permit,
}

impl Latch {
    /// Forgets the entries that are decided. If the leadership has ended, refuses all scripts that are not in the log.
    pub(crate) fn follow_leadership(&mut self, refusal: &Refusal, turn: &mut Turn<'_>) {
        self.restore_replies(turn.effects);
        let raft = turn.shards.current(self.replica).map(|replica| &replica.raft);
        self.forget_proposed(|index, term| {
            raft.is_none_or(|it| index <= it.applied() || !it.has_entry(index, term))
        });
        if raft.is_none_or(|raft| !raft.is_leader() || raft.term() != self.term) {
            if let Some((_, control)) = self.running.take() {
                control.abandon();
            }
            self.end_chain(turn);
            self.has_other_writes = true;
            self.queue.extend(self.proposal.take().map(|proposal| proposal.job));
            if let Some(replica) = turn.shards.get(self.replica.shard) {
                (self.replica, self.term) = (replica.id, replica.raft.term());
            }
            while let Some(job) = self.queue.pop_front() {
                self.answer(&job, Err(refusal.clone()), turn);
            }
        }
        self.release_large();
    }

    /// Refuses the overdue jobs, and ends the chain if it must end. Returns the held writes that may pass now.
    pub(crate) fn release_writes(&mut self, turn: &mut Turn<'_>) -> Vec<(Origin, Request, u64)> {
        while let Some(job) = self.pop_overdue(turn.clock.now) {
            self.answer(&job, Err(OVERLOADED), turn);
        }
        if self.is_busy() || !self.must_end_chain() {
            return Vec::new();
        }
        self.end_chain(turn);
        self.held_slots.clear();
        self.holds_flush = false;
        self.has_other_writes |= !self.held.is_empty();
        self.bytes -= self.held.iter().map(|(_, _, bytes)| bytes).sum::<u64>();
        std::mem::take(&mut self.held)
    }

    /// Chooses the next batch. After `true`, the caller proposes the shard's waiting puts, and calls [`Self::set_barrier`].
    pub(crate) fn prepare_batch(&mut self, tasks: &Tasks, jobs_max: usize) -> bool {
        if self.is_busy() {
            return false;
        }
        if !self.batch.is_empty() || !self.is_next_alone() {
            return self.fill_batch(jobs_max);
        }
        self.permit = Some(tasks.permit.handle()).filter(Permit::take);
        self.permit.is_some()
    }

    /// Lets the batch wait for the end of the log. A job that runs alone becomes the batch if the leader can stop the time.
    pub(crate) fn set_barrier(&mut self, turn: &mut Turn<'_>) {
        assert!(!self.is_busy(), "the barrier stays while a batch runs");
        let (shard, now) = (self.replica.shard, turn.clock.now);
        let replica = turn.shards.replica_mut(shard);
        if !self.batch.is_empty() {
            (self.barrier, replica.apply.read_at) = (replica.raft.last_index(), Some(now));
        } else if let Some(barrier) = replica.stop_time(turn.clock) {
            turn.shards.note_activity(shard, now);
            self.batch.extend(self.queue.pop_front());
            (self.barrier, self.is_alone) = (barrier, true);
        } else {
            self.permit = None;
        }
    }

    /// Makes a task of the batch, if its barrier is applied.
    pub(crate) fn start_batch(&mut self, tasks: &mut Tasks, turn: &mut Turn<'_>) {
        let (shard, clock) = (self.replica.shard, turn.clock);
        if self.is_busy() || self.batch.is_empty() || turn.shards.replica(shard).raft.applied() < self.barrier
        {
            return;
        }
        // The results of the last batches still take memory.
        if turn.shards.replica(shard).reads.unconfirmed_answer_bytes() >= turn.config.reads_bytes_max {
            return;
        }
        assert!(
            self.is_alone || self.batch.iter().all(|job| self.holds(job.program.slot)),
            "a batch is latched"
        );
        // A new leader learns of locks only now.
        let locks = &turn.shards.replica(shard).locks;
        let is_locked = |job: &mut Job| scripted_slots(&job.program).any(|slot| locks.has_slot(slot));
        if !locks.is_empty() {
            for job in Vec::from_iter(self.batch.extract_if(.., is_locked)) {
                self.answer(&job, Err(Refusal::Unavailable { why: LOCKED.to_owned() }), turn);
            }
            if self.batch.is_empty() {
                return self.end_chain(turn);
            }
        }
        let replica = turn.shards.replica_mut(shard);
        if self.batch[0].has_lost_alone()
            && let Some(barrier) = replica.continue_stopped_removal(clock)
        {
            self.barrier = barrier;
            return turn.shards.note_activity(shard, clock.now);
        }
        let Some(now_ms) = replica.stamp(clock) else { return };
        let (first_version, control) = (PROVISIONAL + tasks.started, Arc::<Control>::default());
        tasks.started += u64_of(self.batch.len());
        self.steps += 1;
        (self.running, self.level) = (Some((first_version, control.clone())), clock.level);
        let next_time = tasks.next_times.entry(shard).or_insert_with(|| (self.term, Arc::default()));
        if next_time.0 != self.term {
            // Under another leader, the shard's time may have gone back.
            *next_time = (self.term, Arc::default());
        }
        tasks.new.push(Task {
            shard,
            engine: replica.engine.clone(),
            programs: self.batch.iter().map(|job| (job.program.clone(), job.may_write)).collect(),
            first_version,
            overlay: std::mem::take(&mut self.overlay),
            conditions: Conditions {
                now_ms,
                ahead_ms: replica.clock.ahead_ms,
                rest_us: replica.clock.rest_us(clock.now),
                applied_ms: replica.clock.applied_ms,
                is_time_stopped: self.is_alone,
                level: clock.level,
                key_bytes_max: usize_of(turn.config.key_bytes_max),
                value_bytes_max: usize_of(turn.config.value_bytes_max),
                entry_bytes_max: turn.entry_bytes_max,
            },
            control,
            next_time_us: next_time.1.clone(),
            permit: self.permit.take().unwrap_or_else(|| tasks.permit.handle()),
        });
    }
}
