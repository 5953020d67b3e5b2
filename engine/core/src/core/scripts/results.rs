//! From the results of a batch to replies and log entries, and from failed entries back to the queue.

use std::collections::BTreeMap;

use net::protocol::{Access, Answer, Op, Program, Refusal, Request, WriteConsistency};

use super::latch::{Job, Large, Latch, Proposed};
use crate::cluster::level;
use crate::core::{Core, Effect};
use crate::scripting::{Done, Executed, PROVISIONAL, Ran, too_large};

impl Latch {
    /// Puts the long replies of a large job into its answer, if that is among the effects.
    pub fn restore_replies(&self, effects: &mut [Effect]) {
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
}

impl Core {
    /// Takes back the replies of this turn that say that the watch of a script has failed, and queues the scripts again.
    pub(super) fn take_failed_scripts(&mut self, latches: &mut BTreeMap<u32, Latch>) {
        // The last one first, so that the queue gets them in their order.
        for position in (0..self.effects.len()).rev() {
            let Effect::Reply { origin, reply } = &self.effects[position] else { continue };
            let Ok(Answer::Executed { index, replies: None, .. }) = reply.result else { continue };
            let is_its = |it: &Proposed| (it.index.0, it.job.origin, it.job.id) == (index, *origin, reply.id);
            let failed =
                latches.values_mut().find_map(|latch| Some((latch.proposed.iter().position(is_its)?, latch)));
            if let Some((at, latch)) = failed {
                let Proposed { job, .. } = latch.proposed.remove(at).expect("just found");
                latch.queue.push_front(job.after_lost_run(false));
                latch.is_spoiled = true;
                self.effects.remove(position);
            }
        }
    }

    /// Answers or proposes the programs that have run, and returns the others to the queue.
    pub(super) fn finish_batch(&mut self, latch: &mut Latch, mut done: Done) {
        let running = latch.running.take_if(|(first_version, _)| *first_version == done.first_version);
        let Some((_, control)) = running else { return };
        done.heed_kill(&control);
        latch.is_spoiled |= done.overlay.is_none();
        latch.overlay = done.overlay.unwrap_or_default();
        latch.permit = Some(done.permit);
        let (mut results, mut again) = (done.results.into_iter(), Vec::new());
        for (job, version) in std::mem::take(&mut latch.batch).into_iter().zip(done.first_version..) {
            match results.next() {
                Some(ran) => again.extend(self.finish_job(latch, job, version, ran)),
                None => again.push(job),
            }
        }
        again.into_iter().rev().for_each(|job| latch.queue.push_front(job));
        latch.permit = None;
    }

    /// Returns the job if it must run again.
    fn finish_job(&mut self, latch: &mut Latch, job: Job, version: u64, ran: Ran) -> Option<Job> {
        let (shard, clock) = (latch.replica.shard, self.clock());
        // After a split, the script may have missed keys that were removed here.
        if let Err(refusal) = self.check_slot(shard, job.program.slot) {
            latch.is_spoiled = true;
            self.answer_job(latch, &job, Err(refusal));
            return None;
        }
        let replica = self.shards.replica_mut(shard);
        let now_ms = replica.clock.stopped_ms.unwrap_or_else(|| replica.clock.read(clock));
        let is_stopped = matches!(ran, Ran::Stopped(_));
        let mut executed = match ran {
            Ran::Executed(executed) => executed,
            Ran::Stopped(error) => Executed::stopped(&job.program, &error),
            Ran::Unreadable { why, valid_until_ms } if now_ms < valid_until_ms => {
                tracing::error!(shard, why, "a script cannot read stored data; check the disk");
                self.answer_job(latch, &job, Err(Refusal::Internal { why }));
                return None;
            }
            Ran::Again | Ran::Alone | Ran::Unreadable { .. } => {
                latch.is_spoiled = true;
                return Some(job.after_lost_run(matches!(ran, Ran::Alone)));
            }
        };
        // Only the session knows whether an earlier attempt has written.
        let is_retry = job.stamp.is_some_and(|stamp| stamp.retry);
        let is_read = executed.writes.is_empty() && !is_retry && now_ms < executed.valid_until_ms;
        // A stop says nothing about the state, so it needs no proof of the leadership. An entry could be refused, and the
        // sender would then repeat the script.
        if is_read
            && (is_stopped
                || replica.raft.committed() > job.log_end
                || replica.raft.lease_index(clock.now).is_some())
        {
            let (index, replies) = (replica.raft.applied().0, executed.replies);
            self.answer_job(latch, &job, Ok(Answer::Executed { index, replies, freshness: None }));
            return None;
        }
        let bytes_max = self.entry_bytes_max();
        if executed.entry_bytes() <= bytes_max {
            return self.propose_job(latch, job, version, executed);
        }
        latch.is_spoiled = true;
        if executed.writes.is_empty() && !is_retry {
            // A long reply should stay out of the log. After one more entry, it will need none.
            self.shards.replica_mut(shard).propose_time(clock);
            self.shards.note_activity(shard, self.now);
            return Some(job.after_lost_run(false));
        }
        if clock.level < level::REDIS_LIMITS {
            let stopped = Executed::stopped(&job.program, &too_large(bytes_max));
            return self.propose_job(latch, job, version, stopped);
        }
        let Some(permit) = latch.permit.take_if(|permit| permit.take()) else {
            return Some(job.after_lost_run(true));
        };
        let run = format!("{shard}.{}.{}", latch.term.0, version - PROVISIONAL);
        let is_long = executed.replies.as_ref().is_some_and(|replies| replies.len() > bytes_max);
        let long = is_long.then(|| executed.take_long_replies(&run));
        latch.large = Some(Large { _permit: permit, replies: executed.replies.clone().zip(long) });
        self.propose_job(latch, job, version, executed)
    }

    /// Returns the job if it has read a change that is not in the log.
    fn propose_job(
        &mut self,
        latch: &mut Latch,
        job: Job,
        version: u64,
        mut executed: Executed,
    ) -> Option<Job> {
        // The client's own watches come first.
        for watched in executed.watched.iter_mut().skip(job.program.watched.len()) {
            if watched.version & PROVISIONAL != 0 {
                let Ok(found) =
                    latch.versions.binary_search_by_key(&watched.version, |(version, _)| *version)
                else {
                    latch.is_spoiled = true;
                    return Some(job.after_lost_run(false));
                };
                watched.version = latch.versions[found].1.0;
            }
        }
        let (shard, may_run_again) = (latch.replica.shard, executed.replies.is_some());
        let (adds_data, is_large) = (executed.adds_data, executed.entry_bytes() > self.entry_bytes_max());
        let request = self.request_of(shard, &job, executed.into_entry(&job.program));
        let admitted = if adds_data { self.admit_data(&request) } else { Ok(()) };
        let Op::Execute { program, .. } = request.op else { unreachable!("a script becomes a program") };
        let proposed = match admitted {
            Ok(()) if is_large => {
                self.begin_staging(latch, job, program, may_run_again);
                return None;
            }
            admitted => admitted.and_then(|()| self.propose_entry(shard, &job, program)),
        };
        if let Err(refusal) = proposed {
            latch.is_spoiled = true;
            self.answer_job(latch, &job, Err(refusal));
            return None;
        }
        if may_run_again {
            latch.versions.push((version, self.shards.replica(shard).raft.last_index()));
        }
        self.note_proposed(latch, job, may_run_again);
        None
    }

    pub(super) fn propose_entry(
        &mut self,
        shard: u32,
        job: &Job,
        mut program: Program,
    ) -> Result<(), Refusal> {
        job.stamp.into_iter().for_each(|stamp| program.set_stamp(stamp));
        let request = self.request_of(shard, job, program);
        self.propose_scripted(job.origin, &request)
    }

    /// Keeps the job of the last entry if it `may_run_again`.
    pub(super) fn note_proposed(&mut self, latch: &mut Latch, job: Job, may_run_again: bool) {
        if may_run_again {
            let index = self.shards.replica(latch.replica.shard).raft.last_index();
            latch.proposed.push_back(Proposed { index, term: latch.term, job });
        } else {
            latch.bytes -= job.bytes;
        }
    }

    fn request_of(&self, shard: u32, job: &Job, program: Program) -> Request {
        let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
        Request { id: job.id, shard, epoch: self.map.epoch, namespace: 0, op }
    }
}
