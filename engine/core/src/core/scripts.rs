//! Decides when the scripts of a shard run, and holds back the writes that would spoil them.
//!
//! A script runs on another thread (`scripting`), and becomes a program that watches what it has read. The watches make
//! it safe. A *latch* on its slot makes it succeed:
//!
//! ```text
//!   queue ─▶ batch: its slots are latched ─▶ earlier writes are applied ─▶ it runs ─▶ its entries are proposed
//!                   later writes of these slots are held ...................................▶ they are proposed
//! ```
//!
//! The next batch does not wait for the commit. It runs on an overlay with the changes of the earlier ones; together they
//! are a *chain*. A chain ends when a plain write needs one of its slots, when its overlay is large, or when one of its
//! entries fails. So plain writes wait for one batch at most, and scripts for one commit.
//!
//! A watch also fails if its key expires before the entry, which a latch does not prevent. So a script that keeps losing its
//! runs runs *alone*: an entry brings the log to the present time, and the time of the log then stops until the script is in
//! it. Meanwhile all writes of the shard are held, because their times to live would begin too early, and reads that find a
//! key expired wait for the log, as always. Such a run cannot be lost.
//!
//! Replies that exceed an entry stay out of the log. The leader keeps them until the entry is applied, and a retry gets an error.
//!
//! Invariants:
//! - While a batch runs, every entry for the chain's slots is applied or belongs to the chain.
//! - The plain writes of a slot enter the log in the order in which they arrived.
//! - Queued scripts and held writes together are bounded in bytes.

mod latch;
mod results;
mod staging;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use net::protocol::{
    Access, Answer, Expected, Mutation, Op, Program, ProgramCommand, Refusal, Reply, Request,
};
use net::slot::slot_of;
use net::types::RequestId;
use raft::{Nanos, Term};
use script::Stop;

use super::programs::invalid;
use super::requests::check_session;
use super::{Core, Effect, Origin};
use crate::cluster::level;
use crate::machine::directive::{self, Space};
use crate::machine::redis::{NAMESPACES, table};
use crate::scripting::request::{self, NOT_BUSY};
use crate::scripting::{self, Conditions, Done, PROVISIONAL, Permit, Task};
use crate::width::{u64_of, usize_of};
use latch::{Job, Latch};

/// Size of a request in addition to its bytes, and of each of its arguments.
const REQUEST_BYTES: u64 = 512;
const ARGUMENT_BYTES: u64 = 32;
const BUSY: Refusal = Refusal::Busy { retry_after_ms: 10 };

/// The scripts of a core.
#[derive(Default)]
pub(super) struct Scripts {
    /// The shards that have scripts in any stage.
    latches: BTreeMap<u32, Latch>,
    /// Number of programs that were passed to script threads.
    started: u64,
    /// For each shard, the last term with scripts and its [`Task::next_time_us`]. That outlasts an idle latch.
    next_times: BTreeMap<u32, (Term, Arc<AtomicU64>)>,
    permit: Permit,
    tasks: Vec<Task>,
    done: Vec<Done>,
}

impl Core {
    /// Returns the tasks for script threads. Call it after [`Core::settle`].
    pub fn take_script_tasks(&mut self) -> impl Iterator<Item = Task> {
        self.scripts.tasks.drain(..)
    }

    /// Takes the result of a task. The next turn handles it.
    pub fn on_scripts_done(&mut self, done: Done) {
        self.scripts.done.push(done);
    }

    /// True if the request has scripts, or is a write that must wait for them.
    #[inline]
    pub(super) fn concerns_scripts(&mut self, request: &Request) -> bool {
        scripting::has_scripts(&request.op) || (!self.scripts.latches.is_empty() && self.meets_latch(request))
    }

    fn meets_latch(&mut self, request: &Request) -> bool {
        let Some(latch) = self.scripts.latches.get_mut(&request.shard) else { return false };
        if !request.op.is_write() {
            return false;
        }
        let mut is_latched = latch.is_alone;
        for_each_slot(&request.op, |slot| is_latched |= latch.holds(slot));
        latch.has_other_writes |= !is_latched;
        is_latched
    }

    /// Takes a request for which [`Self::concerns_scripts`] is true.
    pub(super) fn add_to_scripts(&mut self, origin: Origin, request: Request) {
        let bytes = bytes_of(&request.op);
        let checked = match &request.op {
            Op::Execute { program, .. } if scripting::has_scripts(&request.op) => {
                match self.check_scripts(request.shard, program) {
                    Ok(()) if request::is_kill(program) => return self.kill_script(origin, &request),
                    Ok(()) if request::is_progress(program) => return self.tell_progress(origin, &request),
                    checked => checked,
                }
            }
            _ => Ok(()),
        };
        let waiting: u64 = self.scripts.latches.values().map(|latch| latch.bytes).sum();
        let has_room = if waiting < self.config.inflight_bytes_max { Ok(()) } else { Err(BUSY) };
        if let Err(refusal) = checked.and(has_room) {
            self.counters.refused += 1;
            return self.answer(origin, &request, Err(refusal));
        }
        if scripting::has_scripts(&request.op) {
            return self.queue_scripts(origin, request, bytes);
        }
        let latch = self.scripts.latches.get_mut(&request.shard).expect("it has met the latch");
        for_each_slot(&request.op, |slot| {
            latch.held_slots.insert(slot);
        });
        latch.bytes += bytes;
        latch.held.push((origin, request, bytes));
    }

    /// Checks a program with scripts. Its commands are checked when they run.
    fn check_scripts(&self, shard: u32, program: &Program) -> Result<(), Refusal> {
        let replica = self.shards.get(shard).ok_or_else(|| self.not_here(shard))?;
        if !replica.raft.is_leader() {
            return Err(replica.not_leader(self.map.epoch));
        }
        if self.map.level < level::REDIS_TYPES {
            let why = format!("scripts need feature level {}; upgrade all nodes", level::REDIS_TYPES);
            return Err(Refusal::Unavailable { why });
        }
        check_session(program.stamp().as_ref())?;
        // If only its entry were refused, the script would run a second time.
        replica.check_position(program.stamp())?;
        self.check_slot(shard, program.slot)?;
        self.check_program_size(program.payload_bytes())?;
        program.watched.iter().try_for_each(|watched| self.check_key_size(&watched.key))?;
        let (space, commands) = (Space::of(program), directive::split(program).1);
        let is_own = |namespace: u8| match space.fixed_slot(namespace) {
            Some(slot) => {
                slot == program.slot && namespace < if space == Space::Library { 1 } else { NAMESPACES }
            }
            None => true,
        };
        let is_in_slot = commands.iter().all(|command| is_own(command.namespace))
            && (program.watched.iter())
                .all(|it| is_own(it.namespace) && space.owner_slot(it.namespace, &it.key) == program.slot);
        if commands.is_empty() || !is_in_slot {
            return Err(invalid(
                "a program with scripts needs commands, and may use only its own slot".to_owned(),
            ));
        }
        Ok(())
    }

    fn kill_script(&mut self, origin: Origin, request: &Request) {
        let running = self.scripts.latches.get(&request.shard).and_then(|latch| latch.running.as_ref());
        let replies = match running.is_some_and(|(_, control)| control.kill_if_slow()) {
            true => Bytes::from_static(b"+OK\r\n"),
            false => format!("-{NOT_BUSY}\r\n").into(),
        };
        let index = self.shards.replica(request.shard).raft.applied().0;
        self.answer(origin, request, Ok(Answer::Executed { index, replies: Some(replies), freshness: None }));
    }

    fn tell_progress(&mut self, origin: Origin, request: &Request) {
        let has_large = self.scripts.latches.get(&request.shard).is_some_and(|latch| latch.large.is_some());
        let replies = Some(Bytes::from_static(if has_large { b":1\r\n" } else { b":0\r\n" }));
        self.answer(origin, request, Ok(Answer::Executed { index: 0, replies, freshness: None }));
    }

    fn queue_scripts(&mut self, origin: Origin, request: Request, bytes: u64) {
        let Request { id, shard, op: Op::Execute { program, consistency }, .. } = request else {
            unreachable!("only programs have scripts")
        };
        let (may_write, deadline) = (matches!(consistency, Access::Write(_)), self.deadline());
        let replica = self.shards.replica(shard);
        let latch =
            self.scripts.latches.entry(shard).or_insert_with(|| Latch::new(replica.id, replica.raft.term()));
        let (stamp, log_end) = (program.stamp().filter(|_| may_write), replica.raft.last_index());
        let program = Arc::new(program);
        let job = Job { origin, id, program, may_write, stamp, log_end, deadline, bytes, lost_runs: 0 };
        if let Some((origin, id)) = latch.push(job) {
            self.reply_to_script(origin, id, Err(Refusal::Timeout));
        }
        self.shards.note_activity(shard, self.now);
    }

    /// Handles the results of this turn, and starts the batches that can run now.
    #[inline]
    pub(super) fn settle_scripts(&mut self) {
        if !self.scripts.latches.is_empty() || !self.scripts.done.is_empty() {
            self.settle_latches();
        }
    }

    fn settle_latches(&mut self) {
        // Without the latches, the writes that are released pass.
        let mut latches = std::mem::take(&mut self.scripts.latches);
        self.take_failed_scripts(&mut latches);
        latches.values_mut().for_each(|latch| self.follow_leadership(latch));
        for done in std::mem::take(&mut self.scripts.done) {
            if let Some(latch) = latches.get_mut(&done.shard) {
                self.finish_batch(latch, done);
            }
        }
        latches.retain(|_, latch| {
            self.advance(latch);
            !latch.is_idle()
        });
        self.scripts.latches = latches;
    }

    /// Forgets the entries that are decided. If the leadership has ended, refuses all scripts that are not in the log.
    fn follow_leadership(&mut self, latch: &mut Latch) {
        latch.restore_replies(&mut self.effects);
        let raft = self.shards.current(latch.replica).map(|replica| &replica.raft);
        latch.forget_proposed(|index, term| {
            raft.is_none_or(|it| index <= it.applied() || !it.has_entry(index, term))
        });
        latch.release_large();
        if raft.is_some_and(|raft| raft.is_leader() && raft.term() == latch.term) {
            return;
        }
        let shard = latch.replica.shard;
        if let Some((_, control)) = latch.running.take() {
            control.abandon();
        }
        self.end_chain(latch);
        latch.has_other_writes = true;
        latch.queue.extend(latch.staging.take().map(|staging| staging.job));
        if let Some(replica) = self.shards.get(shard) {
            (latch.replica, latch.term) = (replica.id, replica.raft.term());
        }
        let refusal = self.not_here(shard);
        while let Some(job) = latch.queue.pop_front() {
            self.answer_job(latch, &job, Err(refusal.clone()));
        }
    }

    fn advance(&mut self, latch: &mut Latch) {
        while let Some(job) = latch.pop_overdue(self.now) {
            self.answer_job(latch, &job, Err(BUSY));
        }
        self.stop_late_script(latch);
        self.continue_staging(latch);
        latch.release_large();
        if latch.running.is_some() || latch.staging.is_some() {
            return;
        }
        if latch.must_end_chain() {
            self.end_chain(latch);
            latch.held_slots.clear();
            for (origin, request, bytes) in std::mem::take(&mut latch.held) {
                (latch.bytes, latch.has_other_writes) = (latch.bytes - bytes, true);
                self.counters.requests -= 1;
                self.on_request(origin, request);
            }
        }
        let shard = latch.replica.shard;
        if latch.batch.is_empty() && latch.is_next_alone() {
            self.begin_alone(latch);
        } else if latch.fill_batch() {
            self.propose_waiting(shard);
            let replica = self.shards.replica_mut(shard);
            (latch.barrier, replica.apply.read_at) = (replica.raft.last_index(), Some(self.now));
        }
        if !latch.batch.is_empty() && self.shards.replica(shard).raft.applied() >= latch.barrier {
            self.start_batch(latch);
        }
    }

    /// Makes the next job a batch that runs alone, if the permit is free and the leader can propose.
    fn begin_alone(&mut self, latch: &mut Latch) {
        let (shard, clock, permit) = (latch.replica.shard, self.clock(), self.scripts.permit.handle());
        if !permit.take() {
            return;
        }
        self.propose_waiting(shard);
        let Some(barrier) = self.shards.replica_mut(shard).stop_time(clock) else { return };
        self.shards.note_activity(shard, self.now);
        latch.batch.extend(latch.queue.pop_front());
        (latch.barrier, latch.permit, latch.is_alone) = (barrier, Some(permit), true);
    }

    fn end_chain(&mut self, latch: &mut Latch) {
        let clock = self.clock();
        if latch.is_alone
            && let Some(replica) = self.shards.current_mut(latch.replica)
        {
            replica.resume_time(clock);
            self.shards.note_activity(latch.replica.shard, self.now);
        }
        latch.end_chain();
    }

    /// Stops a slow script that has waited for others before, while its client can still learn that it had no effect.
    fn stop_late_script(&mut self, latch: &mut Latch) {
        let Some((first_version, control)) = &latch.running else { return };
        let margin = Nanos(self.config.tuning.request_timeout.0 / 10);
        let job = control.slow_position().and_then(|position| latch.batch.get(position));
        if job.is_some_and(|job| job.deadline <= self.now.saturating_add(margin)) {
            let done =
                Done::abandoned(latch.replica.shard, *first_version, control.abandon(), Stop::Time.reply());
            self.finish_batch(latch, done);
        }
    }

    fn start_batch(&mut self, latch: &mut Latch) {
        let (shard, clock, entry_bytes_max) = (latch.replica.shard, self.clock(), self.entry_bytes_max());
        let replica = self.shards.replica_mut(shard);
        let Some(now_ms) = replica.stamp(clock) else { return };
        let (first_version, control) =
            (PROVISIONAL + self.scripts.started, Arc::<scripting::Control>::default());
        self.scripts.started += u64_of(latch.batch.len());
        latch.running = Some((first_version, control.clone()));
        let next_time = self.scripts.next_times.entry(shard).or_insert_with(|| (latch.term, Arc::default()));
        if next_time.0 != latch.term {
            // Under another leader, the shard's time may have gone back.
            *next_time = (latch.term, Arc::default());
        }
        let next_time_us = next_time.1.clone();
        self.scripts.tasks.push(Task {
            shard,
            engine: replica.engine.clone(),
            programs: latch.batch.iter().map(|job| (job.program.clone(), job.may_write)).collect(),
            first_version,
            overlay: std::mem::take(&mut latch.overlay),
            conditions: Conditions {
                now_ms,
                ahead_ms: replica.clock.ahead_ms,
                rest_us: replica.clock.rest_us(clock.now),
                applied_ms: replica.clock.applied_ms,
                is_time_stopped: latch.is_alone,
                level: clock.level,
                key_bytes_max: usize_of(self.config.key_bytes_max),
                value_bytes_max: usize_of(self.config.value_bytes_max),
                entry_bytes_max,
            },
            control,
            next_time_us,
            permit: latch.permit.take().unwrap_or_else(|| self.scripts.permit.handle()),
        });
    }

    fn answer_job(&mut self, latch: &mut Latch, job: &Job, result: Result<Answer, Refusal>) {
        latch.bytes -= job.bytes;
        self.reply_to_script(job.origin, job.id, result);
    }

    fn reply_to_script(&mut self, origin: Origin, id: RequestId, result: Result<Answer, Refusal>) {
        self.counters.refused += u64::from(result.is_err());
        self.effects.push(Effect::Reply { origin, reply: Reply { id, result } });
    }
}

/// Passes the slots of a write to `visit`, some perhaps several times. The write has not been checked yet.
fn for_each_slot(op: &Op, mut visit: impl FnMut(u16)) {
    match op {
        Op::Write { mutations, .. } => mutations.iter().for_each(|mutation| visit(slot_of(mutation.key()))),
        Op::Execute { program, .. } => {
            let space = Space::of(program);
            for ProgramCommand { namespace, args } in directive::split(program).1 {
                let spec = args.first().and_then(|name| table::lookup(name));
                match (space.fixed_slot(*namespace), spec.filter(|spec| spec.check_arity(args.len()))) {
                    (Some(slot), _) => visit(slot),
                    (None, Some(spec)) => {
                        table::keys(spec, args).into_iter().flatten().for_each(|key| visit(slot_of(key)));
                    }
                    (None, None) => {}
                }
            }
        }
        _ => {}
    }
}

/// Returns the memory of a request that waits.
pub(super) fn bytes_of(op: &Op) -> u64 {
    let of_mutation = |mutation: &Mutation| match mutation {
        Mutation::Put { value, .. } => value.len(),
        Mutation::Delete { .. } => 0,
        Mutation::CompareAndSwap { new, expected, .. } => {
            let expected = if let Expected::Value(value) = expected { value.len() } else { 0 };
            expected + new.as_ref().map_or(0, Bytes::len)
        }
    };
    let of_piece = |bytes: usize| u64_of(bytes) + ARGUMENT_BYTES;
    REQUEST_BYTES
        + match op {
            Op::Write { mutations, .. } => {
                mutations.iter().map(|it| of_piece(it.key().len() + of_mutation(it))).sum()
            }
            Op::Execute { program, .. } => program.pieces().map(|piece| of_piece(piece.len())).sum(),
            _ => 0,
        }
}
