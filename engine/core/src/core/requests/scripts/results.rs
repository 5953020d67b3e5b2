//! From the results of a batch to replies and log entries, and from failed entries back to the queue.

use std::collections::BTreeMap;
use std::ops::Range;

use net::protocol::{Access, Answer, Op, Refusal, Reply, Request, WriteConsistency};
use raft::Nanos;
use script::Stop;

use super::Turn;
use super::latch::{Job, Large, Latch, Proposed, Version};
use super::staging::{Staging, discard_parts};
use crate::cluster::level::Level;
use crate::core::Effect;
use crate::core::replica::Clock;
use crate::machine::{ReadError, may_sweep_before};
use crate::scripting::{Done, Executed, PROVISIONAL, Ran};
use crate::store::StoreError;

/// A job that has run, until its last entry is proposed.
pub(super) struct Proposal {
    pub job: Job,
    /// Its program; with `staging`, that of the last entry.
    pub request: Request,
    pub adds_data: bool,
    pub is_large: bool,
    pub staging: Option<Staging>,
    /// The provisional version of its changes; `None` if the client's own watch has failed, so that it cannot run again.
    version: Option<u64>,
    /// Number of the commands in its entry.
    commands: usize,
    /// See [`Executed::entry_ms`].
    entry_ms: Range<u64>,
    /// The feature level at which it has run.
    level: Level,
}

impl Proposal {
    /// True if the job has seen a key or a field as it is no longer, or not yet. A read could contradict its entry.
    /// Also true if the level has risen, so that the entry's commands could mean something else than they did in the run.
    pub fn is_outdated(&self, turn: &Turn<'_>) -> bool {
        !self.entry_ms.contains(&turn.stamp_ms(self.request.shard)) || self.level != turn.clock.level
    }
}

/// Takes back the replies of this turn that say that the watch of a script has failed, and queues the scripts again.
pub(super) fn take_failed_scripts(latches: &mut BTreeMap<u32, Latch>, effects: &mut Vec<Effect>) {
    // The last one first, so that the queue gets them in their order.
    for position in (0..effects.len()).rev() {
        let Effect::Reply { origin, reply } = &effects[position] else { continue };
        let Ok(Answer::Executed { index, replies: None, .. }) = reply.result else { continue };
        let is_its = |it: &Proposed| (it.index.0, it.job.origin, it.job.id) == (index, *origin, reply.id);
        let failed =
            latches.values_mut().find_map(|latch| Some((latch.proposed.iter().position(is_its)?, latch)));
        if let Some((at, latch)) = failed {
            let Proposed { job, .. } = latch.proposed.remove(at).expect("just found");
            latch.queue.push_front(job.after_lost_run(false));
            latch.is_spoiled = true;
            effects.remove(position);
        }
    }
}

impl Latch {
    /// Puts the long replies of a large job into its answer, if that is among the effects.
    pub(crate) fn restore_replies(&self, effects: &mut [Effect]) {
        let Some(Large { replies: Some((logged, long)), .. }) = &self.large else { return };
        let Some(Proposed { job, .. }) = self.proposed.back() else { return };
        for effect in effects {
            // If the job is a retry, the answer may be that of an earlier run.
            if let Effect::Reply { origin, reply } = effect
                && (*origin, reply.id) == (job.origin, job.id)
                && let Ok(Answer::Executed { replies: Some(replies), .. }) = &mut reply.result
                && *replies == *logged
            {
                *replies = long.clone();
            }
        }
    }

    /// Ends the batch if its result is among `all`, or if it is late. Returns the jobs that have run, with their provisional
    /// versions. The others return to the queue.
    pub(crate) fn end_batch(&mut self, all: &mut Vec<Done>, turn: &Turn<'_>) -> Vec<(Job, u64, Ran)> {
        let Some((first_version, control)) = &self.running else { return Vec::new() };
        // A slow script that has waited for others is stopped while its client can still learn that it had no effect.
        let late = turn.clock.now.saturating_add(Nanos(turn.config.tuning.request_timeout.0 / 10));
        let slow = control.slow_position().and_then(|position| self.batch.get(position));
        let mut done = match all.iter().position(|done| done.first_version == *first_version) {
            Some(at) => all.remove(at),
            None if slow.is_some_and(|job| job.deadline <= late) => {
                Done::abandoned(self.replica.shard, *first_version, control.abandon(), Stop::Time.reply())
            }
            None => return Vec::new(),
        };
        done.heed_kill(control);
        self.is_spoiled |= done.overlay.is_none();
        (self.running, self.overlay, self.permit) =
            (None, done.overlay.unwrap_or_default(), Some(done.permit));
        let rest = self.batch.drain(done.results.len().min(self.batch.len())..);
        rest.rev().for_each(|job| self.queue.push_front(job));
        let jobs = self.batch.drain(..).zip(done.first_version..).zip(done.results);
        jobs.map(|((job, version), ran)| (job, version, ran)).collect()
    }

    /// Returns jobs to the queue after all results of their batch are handled.
    pub(crate) fn requeue(&mut self, jobs: Vec<Job>) {
        jobs.into_iter().rev().for_each(|job| self.queue.push_front(job));
        // A batch that waits to run alone keeps the permit.
        self.permit.take_if(|_| self.batch.is_empty());
        self.release_large();
    }

    /// Answers a job, or makes it the `proposal`. Returns it if it must run again. `routed` is the check of its slots.
    pub(crate) fn finish_job(
        &mut self,
        job: Job,
        version: u64,
        ran: Ran,
        routed: Result<(), Refusal>,
        turn: &mut Turn<'_>,
    ) -> Option<Job> {
        // After a split, the script may have missed keys that were removed here.
        if let Err(refusal) = routed {
            self.is_spoiled = true;
            self.answer(&job, Err(refusal), turn);
            return None;
        }
        // A large job is the last one of its chain.
        if self.large.is_some() {
            self.is_spoiled = true;
            return Some(job);
        }
        let (shard, clock) = (self.replica.shard, turn.clock);
        let (now_ms, replica) = (turn.stamp_ms(shard), turn.shards.replica_mut(shard));
        let is_stopped = matches!(ran, Ran::Stopped(_));
        let executed = match ran {
            Ran::Executed(executed) => executed,
            Ran::Stopped(error) => Executed::stopped(&job.program, &error),
            Ran::Unreadable { error, valid_until_ms } if now_ms < valid_until_ms => {
                // The repair reports damaged values, and the client asks again until it has ended.
                if !matches!(error, ReadError::Store(StoreError::Corrupt { .. })) {
                    tracing::error!(shard, %error, "a script cannot read stored data; check the disk");
                }
                let refusal = replica.refusal_of(&error);
                self.answer(&job, Err(refusal), turn);
                return None;
            }
            Ran::Again | Ran::Alone | Ran::Unreadable { .. } => {
                self.is_spoiled = true;
                return Some(job.after_lost_run(matches!(ran, Ran::Alone)));
            }
        };
        // Only the session knows whether an earlier attempt has written.
        let is_read = executed.writes.is_empty() && !job.stamp.is_some_and(|stamp| stamp.retry);
        if is_read && now_ms < executed.valid_until_ms {
            let (index, replies) = (replica.raft.applied().0, executed.replies);
            let result = Ok(Answer::Executed { index, replies, freshness: None });
            // A stop says nothing about the state, so it needs no proof of the leadership. The proof could fail, and the
            // sender would then repeat the script.
            match is_stopped || replica.raft.committed() > job.log_end {
                true => self.answer(&job, result, turn),
                false => self.answer_when_confirmed(&job, result, turn),
            }
            return None;
        }
        if executed.entry_bytes() <= turn.entry_bytes_max {
            return self.propose(job, version, executed, turn);
        }
        self.is_spoiled = true;
        if is_read {
            // A long reply should stay out of the log. After one more entry, it will need none.
            replica.propose_time(clock);
            turn.shards.note_activity(shard, clock.now);
            return Some(job.after_lost_run(false));
        }
        self.propose_large(job, version, executed, turn)
    }

    fn answer_when_confirmed(&mut self, job: &Job, result: Result<Answer, Refusal>, turn: &mut Turn<'_>) {
        let (shard, Clock { now, epoch, .. }) = (self.replica.shard, turn.clock);
        let (replica, reply) = (turn.shards.replica_mut(shard), Reply { id: job.id, result });
        match replica.reads.confirm_answer(&mut replica.raft, (job.origin, reply), turn.deadline, now, epoch)
        {
            Some(reply) => self.answer(job, reply.result, turn),
            None => self.bytes -= job.bytes,
        }
        turn.shards.note_activity(shard, now);
    }

    fn propose_large(
        &mut self,
        job: Job,
        version: u64,
        mut executed: Executed,
        turn: &Turn<'_>,
    ) -> Option<Job> {
        let Some(permit) = self.permit.take_if(|permit| permit.take()) else {
            return Some(job.after_lost_run(true));
        };
        let run = format!("{}.{}.{}", self.replica.shard, self.term.0, version - PROVISIONAL);
        let is_long = executed.replies.as_ref().is_some_and(|replies| replies.len() > turn.entry_bytes_max);
        let long = is_long.then(|| executed.take_long_replies(&run));
        self.large = Some(Large { _permit: permit, replies: executed.replies.clone().zip(long) });
        self.propose(job, version, executed, turn)
    }

    /// Makes a job the `proposal`. Returns it if it has read a change that is not in the log, or that no watch can check.
    fn propose(&mut self, job: Job, version: u64, mut executed: Executed, turn: &Turn<'_>) -> Option<Job> {
        let may_be_purged = executed.purge_ms <= turn.stamp_ms(self.replica.shard);
        // The client's own watches come first.
        for watched in executed.watched.iter_mut().skip(job.program.watched.len()) {
            if watched.version & PROVISIONAL != 0 {
                let Ok(found) = self.versions.binary_search_by_key(&watched.version, |it| it.provisional)
                else {
                    self.is_spoiled = true;
                    return Some(job.after_lost_run(false));
                };
                let Version { index, follows_sweep, .. } = self.versions[found];
                if follows_sweep && may_be_purged {
                    // The watch would hold even if that entry failed.
                    self.is_spoiled = true;
                    return Some(job);
                }
                watched.version = turn.shards.replica(self.replica.shard).clock.version_at(index.0);
            }
        }
        let (adds_data, is_large) = (executed.adds_data, executed.entry_bytes() > turn.entry_bytes_max);
        let version = executed.replies.is_some().then_some(version);
        let consistency = Access::Write(WriteConsistency::Strong);
        let (entry_ms, program) = (executed.entry_ms.clone(), executed.into_entry(&job.program));
        let (commands, op) = (program.commands.len(), Op::Execute { program, consistency });
        let request =
            Request { id: job.id, shard: self.replica.shard, epoch: turn.clock.epoch, namespace: 0, op };
        let (staging, level) = (None, self.level);
        let proposal =
            Proposal { job, request, adds_data, is_large, staging, version, commands, entry_ms, level };
        let earlier = self.proposal.replace(proposal);
        assert!(earlier.is_none(), "a staged job is the last one of its chain");
        None
    }

    /// Drops a proposal that is outdated, and returns its job.
    pub fn withdraw(&mut self, proposal: Proposal, turn: &mut Turn<'_>) -> Job {
        proposal.staging.iter().for_each(|_| discard_parts(self.replica.shard, turn));
        self.is_spoiled = true;
        proposal.job.after_lost_run(false)
    }

    /// Takes the result of an attempt to propose. Only a staged job is tried again.
    pub(crate) fn on_proposed(
        &mut self,
        proposal: Proposal,
        result: Result<(), Refusal>,
        turn: &mut Turn<'_>,
    ) {
        let shard = self.replica.shard;
        match (result, proposal.version, &proposal.staging) {
            (Ok(()), Some(version), _) => {
                let index = turn.shards.replica(shard).raft.last_index();
                assert!(
                    self.versions.last().is_none_or(|last| last.provisional < version),
                    "versions ascend"
                );
                let follows_sweep = may_sweep_before(index.0, proposal.commands);
                self.versions.push(Version { provisional: version, index, follows_sweep });
                self.proposed.push_back(Proposed {
                    index,
                    term: self.term,
                    at: turn.clock.now,
                    job: proposal.job,
                });
            }
            (Ok(()), None, _) => self.bytes -= proposal.job.bytes,
            (Err(Refusal::Busy { .. }), _, Some(staging)) if turn.clock.now < staging.stalls_at => {
                self.proposal = Some(proposal);
            }
            (Err(refusal), _, staging) => {
                staging.iter().for_each(|_| discard_parts(shard, turn));
                self.is_spoiled = true;
                self.answer(&proposal.job, Err(refusal), turn);
            }
        }
    }
}
