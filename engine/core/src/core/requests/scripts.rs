//! Decides when the scripts of a shard run, and holds back the writes that would spoil them.
//!
//! A script runs on another thread (`scripting`), and becomes a program that watches what it has read. The watches make
//! it safe. A *latch* on its slots makes it succeed:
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
//! A latch does not hold expiry back. A run is lost if a key or a field that it saw expires before its entry, or if a purge
//! changes a hash that it read. So a script that keeps losing its runs runs *alone*: an entry brings the log to the present
//! time, and the time of the log then stops until the script is in it. Meanwhile all writes of the shard are held, because their
//! times to live would begin too early, and reads that find a key expired wait for the log, as always. Only a purge of fields
//! that had expired before can spoil such a run. The next one then waits until nothing is left to remove, and cannot be lost.
//!
//! Replies that exceed an entry stay out of the log. The leader keeps them until the entry is applied, and a retry gets an error.
//!
//! Invariants:
//! - While a batch runs, every entry for the chain's slots is applied or belongs to the chain.
//! - The plain writes of a slot enter the log in the order in which they arrived.
//! - Queued scripts and held writes together are bounded in bytes.

mod latch;
mod results;
mod schedule;
mod staging;

use std::collections::BTreeMap;

use bytes::Bytes;
use net::protocol::{
    Access, Answer, Expected, Mutation, Op, Program, ProgramCommand, Refusal, Reply, Request,
};
use net::slot::slot_of;
use net::types::RequestId;
use raft::Nanos;

use super::bundles::ROUND_WAIT_MAX;
use super::checks::{Checks, check_session};
use super::programs::{invalid, is_flush};
use crate::convert::SEVERAL_SHARDS;
use crate::core::overload::throttle::wait_max;
use crate::core::replica::{Clock, Replica};
use crate::core::shards::Shards;
use crate::core::storage::log::Log;
use crate::core::{Busy, Core, CoreConfig, Effect, Origin};
use crate::machine::directive::{self, Space};
use crate::machine::redis::{NAMESPACES, table};
use crate::scripting::request::{self, NOT_BUSY};
use crate::scripting::{self, Done, Task};
use crate::width::u64_of;
use latch::{Job, Latch, Proposed};
use results::Proposal;
use schedule::Tasks;
use staging::Staging;

/// Size of a request in addition to its bytes, and of each of its arguments.
const REQUEST_BYTES: u64 = 512;
const ARGUMENT_BYTES: u64 = 32;
const BUSY: Refusal = Busy::Memory.refusal();

/// The scripts of a core.
#[derive(Default)]
pub(crate) struct Scripts {
    /// The shards that have scripts in any stage.
    latches: BTreeMap<u32, Latch>,
    done: Vec<Done>,
    tasks: Tasks,
}

/// What the scripts use of their core.
struct Turn<'a> {
    config: &'a CoreConfig,
    clock: Clock,
    /// The time limit of a request that arrives now.
    deadline: Nanos,
    entry_bytes_max: usize,
    shards: &'a mut Shards,
    log: &'a mut Log,
    effects: &'a mut Vec<Effect>,
    refused: &'a mut u64,
}

impl Turn<'_> {
    fn split(core: &mut Core) -> (&mut Scripts, Turn<'_>) {
        let (clock, deadline, entry_bytes_max) =
            (core.clock(), core.config.deadline(core.now), core.config.entry_bytes_max());
        let Core { scripts, config, shards, log, effects, counters, .. } = core;
        let refused = &mut counters.refused;
        (scripts, Turn { config, clock, deadline, entry_bytes_max, shards, log, effects, refused })
    }

    fn of(core: &mut Core) -> Turn<'_> {
        Turn::split(core).1
    }

    /// Returns the time of an entry that the leader of a shard proposes in this turn.
    fn stamp_ms(&self, shard: u32) -> u64 {
        let clock = &self.shards.replica(shard).clock;
        clock.stopped_ms.unwrap_or_else(|| clock.read(self.clock))
    }

    fn reply(&mut self, origin: Origin, id: RequestId, result: Result<Answer, Refusal>) {
        *self.refused += u64::from(result.is_err());
        self.effects.push(Effect::Reply { origin, reply: Reply { id, result } });
    }
}

impl Core {
    /// Returns the tasks for script threads. Call it after [`Core::settle`].
    pub fn take_script_tasks(&mut self) -> impl Iterator<Item = Task> {
        self.scripts.tasks.new.drain(..)
    }

    /// Takes the result of a task. The next turn handles it.
    pub fn on_scripts_done(&mut self, done: Done) {
        self.scripts.done.push(done);
    }

    /// Takes a request for which [`Scripts::concerns`] is true. The commands of a script are checked when they run.
    pub(crate) fn add_to_scripts(&mut self, origin: Origin, request: Request) {
        let check = |program: &Program| {
            let replica =
                self.shards.get(request.shard).ok_or_else(|| self.checks().not_here(request.shard))?;
            check_stamp(program)?;
            check_leader(replica, program, self.clock())?;
            self.checks().check_slots(request.shard, program)?;
            self.checks().check_program_size(program.payload_bytes())?;
            program.watched.iter().try_for_each(|watched| self.checks().check_key_size(&watched.key))?;
            check_own_slot(program)
        };
        let checked = match &request.op {
            Op::Execute { program, .. } if scripting::has_scripts(&request.op) => check(program),
            _ => Ok(()),
        };
        let (scripts, mut turn) = Turn::split(self);
        match checked {
            Ok(()) => scripts.add(origin, request, &mut turn),
            Err(refusal) => turn.reply(origin, request.id, Err(refusal)),
        }
    }

    /// Handles the results of this turn, and starts the batches that can run now. Each step is done for all shards before
    /// the next one, so that a permit that becomes free is taken in the same turn.
    pub(crate) fn settle_scripts(&mut self) {
        // Without the latches, the writes that are released pass.
        let mut latches = std::mem::take(&mut self.scripts.latches);
        results::take_failed_scripts(&mut latches, &mut self.effects);
        for (shard, latch) in &mut latches {
            let not_here = self.checks().not_here(*shard);
            latch.follow_leadership(&not_here, &mut Turn::of(self));
        }
        let mut done = std::mem::take(&mut self.scripts.done);
        latches.values_mut().for_each(|latch| self.log_scripts(latch, &mut done));
        drop(done);
        let gathers = self.shutdown.is_none() && should_gather(&latches, &self.shards, self.now);
        latches.retain(|shard, latch| {
            for (origin, request, _) in latch.release_writes(&mut Turn::of(self)) {
                self.counters.requests -= 1;
                self.on_request(origin, request);
            }
            let would_start =
                !latch.is_busy() && latch.batch.is_empty() && latch.queue.iter().any(|job| job.may_write);
            let jobs_max =
                self.shards.get(*shard).map_or(1, |it| it.pacing.scripts_max(&it.apply.backlog, it.load));
            let is_new = |job: &Job| self.now.since(job.at) < ROUND_WAIT_MAX;
            let waits = would_start && gathers && latch.queue.front().is_some_and(is_new);
            if would_start && let Some(cause) = self.obstacle(*shard) {
                latch.steps += 1;
                self.throttle.note_cause(cause, self.now);
            } else if !waits && latch.prepare_batch(&self.scripts.tasks, jobs_max) {
                self.propose_waiting(*shard);
                latch.set_barrier(&mut Turn::of(self));
            }
            let (scripts, mut turn) = Turn::split(self);
            latch.start_batch(&mut scripts.tasks, &mut turn);
            !latch.is_idle()
        });
        self.scripts.latches = latches;
    }

    /// Continues a staged script, and answers or proposes the programs of a batch that has ended.
    fn log_scripts(&mut self, latch: &mut Latch, done: &mut Vec<Done>) {
        let (shard, mut again) = (latch.replica.shard, Vec::new());
        let mut results = latch.end_batch(done, &Turn::of(self)).into_iter();
        loop {
            if let Some(mut proposal) = latch.proposal.take() {
                if proposal.is_outdated(&Turn::of(self)) {
                    again.push(latch.withdraw(proposal, &mut Turn::of(self)));
                } else {
                    let result = self.propose_script(shard, &mut proposal);
                    latch.on_proposed(proposal, result, &mut Turn::of(self));
                }
            }
            let Some((job, version, ran)) = results.next() else { break };
            let routed = self.checks().check_slots(shard, &job.program);
            again.extend(latch.finish_job(job, version, ran, routed, &mut Turn::of(self)));
        }
        latch.requeue(again);
    }

    /// Succeeds when the last entry of a script is proposed.
    fn propose_script(&mut self, shard: u32, proposal: &mut Proposal) -> Result<(), Refusal> {
        let Proposal { job, request, staging, .. } = proposal;
        if staging.is_none() && proposal.adds_data {
            self.admit_data(request)?;
        }
        if proposal.is_large {
            self.checks().check_slots(shard, &job.program)?;
            let limits = self.checks().stamped_limits();
            let staging =
                staging.get_or_insert_with(|| Staging::of(&mut request.op, limits, &Turn::of(self)));
            while staging.has_parts() {
                self.admit_write()?;
                staging.propose_next(shard, &mut Turn::of(self))?;
            }
        }
        // A retry may have taken the place of the first attempt.
        request.id = job.id;
        job.stamp.into_iter().for_each(|stamp| request.op.set_stamp(stamp));
        let Op::Execute { program, .. } = &request.op else { unreachable!("a script becomes a program") };
        self.admit_write()?;
        self.write_program(job.origin, request, program)
    }
}

impl Checks<'_> {
    /// Checks that a shard has all slots of a program with scripts. If it has only the first, no other shard would accept the program either.
    fn check_slots(&self, shard: u32, program: &Program) -> Result<(), Refusal> {
        self.check_slot(shard, program.slot)?;
        request::slots(program).skip(1).try_for_each(|slot| match self.check_slot(shard, slot) {
            Err(Refusal::WrongShard { .. }) => Err(Refusal::Conflict { why: SEVERAL_SHARDS.to_owned() }),
            checked => checked,
        })
    }
}

impl Scripts {
    /// True if [`Core::settle_scripts`] may have work.
    #[inline]
    pub(crate) fn are_active(&self) -> bool {
        !self.latches.is_empty() || !self.done.is_empty()
    }

    /// Returns the number of writes that wait for the scripts of a shard.
    pub fn held(&self, shard: u32) -> usize {
        self.latches.get(&shard).map_or(0, |latch| latch.held.len())
    }

    /// True if a script of this slot may still run.
    pub(crate) fn may_use(&self, shard: u32, slot: u16) -> bool {
        let has_slot = |job: &Job| request::slots(&job.program).any(|own| own == slot);
        self.latches.get(&shard).is_some_and(|latch| {
            let logged =
                latch.proposed.iter().map(|it| &it.job).chain(latch.proposal.iter().map(|it| &it.job));
            latch.queue.iter().chain(&latch.batch).chain(logged).any(has_slot)
        })
    }

    /// True if the request has scripts, or is a write that must wait for them.
    #[inline]
    pub(crate) fn concerns(&mut self, request: &Request) -> bool {
        scripting::has_scripts(&request.op) || (!self.latches.is_empty() && self.meets_latch(request))
    }

    fn meets_latch(&mut self, request: &Request) -> bool {
        let Some(latch) = self.latches.get_mut(&request.shard) else { return false };
        if !request.op.is_write() {
            return false;
        }
        // A flush writes all slots.
        let mut is_latched = latch.is_alone || latch.holds_flush || flushes(&request.op);
        for_each_slot(&request.op, |slot| is_latched |= latch.holds(slot));
        latch.has_other_writes |= !is_latched;
        is_latched
    }

    /// Queues scripts that have been checked, or holds a write.
    fn add(&mut self, origin: Origin, request: Request, turn: &mut Turn<'_>) {
        let Request { id, shard, .. } = request;
        let (bytes, has_scripts) = (bytes_of(&request.op), scripting::has_scripts(&request.op));
        if let (Op::Execute { program, .. }, true) = (&request.op, has_scripts)
            && let replies @ Some(_) = self.answer_at_once(shard, program)
        {
            let index = turn.shards.replica(shard).raft.applied().0;
            return turn.reply(origin, id, Ok(Answer::Executed { index, replies, freshness: None }));
        }
        if self.latches.values().map(|latch| latch.bytes).sum::<u64>() >= turn.config.inflight_bytes_max {
            return turn.reply(origin, id, Err(BUSY));
        }
        if !has_scripts {
            let latch = self.latches.get_mut(&shard).expect("it has met the latch");
            for_each_slot(&request.op, |slot| {
                latch.held_slots.insert(slot);
            });
            latch.holds_flush |= flushes(&request.op);
            latch.bytes += bytes;
            return latch.held.push((origin, request, bytes));
        }
        let Op::Execute { program, consistency } = request.op else {
            unreachable!("only programs have scripts")
        };
        let (may_write, deadline) = (matches!(consistency, Access::Write(_)), turn.deadline);
        let replica = turn.shards.replica(shard);
        let latch = self.latches.entry(shard).or_insert_with(|| Latch::new(replica.id, replica.raft.term()));
        let (stamp, log_end) = (program.stamp().filter(|_| may_write), replica.raft.last_index());
        let program = program.into();
        let patience =
            (turn.clock.now.saturating_add(wait_max(turn.config.tuning.request_timeout)), latch.steps);
        let at = turn.clock.now;
        let job = Job {
            origin,
            id,
            at,
            program,
            may_write,
            stamp,
            log_end,
            deadline,
            patience,
            bytes,
            lost_runs: 0,
        };
        if let Some((origin, id)) = latch.push(job) {
            turn.reply(origin, id, Err(Refusal::Timeout));
        }
        turn.shards.note_activity(shard, turn.clock.now);
    }

    /// Returns the replies of a program that concerns the other scripts of its shard.
    fn answer_at_once(&self, shard: u32, program: &Program) -> Option<Bytes> {
        let latch = self.latches.get(&shard);
        if request::is_progress(program) {
            return Some(if latch.is_some_and(|it| it.large.is_some()) { ":1\r\n" } else { ":0\r\n" }.into());
        }
        let running = latch.and_then(|latch| latch.running.as_ref());
        request::is_kill(program).then(|| match running.is_some_and(|(_, control)| control.kill_if_slow()) {
            true => Bytes::from_static(b"+OK\r\n"),
            false => format!("-{NOT_BUSY}\r\n").into(),
        })
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, shards: &Shards) {
        for replica in shards.hosted().filter(|it| it.clock.stopped_ms.is_some()) {
            let latch = self.latches.get(&replica.id.shard);
            assert!(
                latch.is_some_and(|it| it.is_alone),
                "the time of a log stops only while a script runs alone"
            );
        }
        for (shard, latch) in &self.latches {
            assert_eq!(latch.replica.shard, *shard, "a latch stays with its shard");
            latch.check_invariants();
            for (_, request, _) in &latch.held {
                for_each_slot(&request.op, |slot| {
                    assert!(latch.holds(slot), "no write overtakes a held one")
                });
            }
        }
    }
}

/// True if the queued scripts should wait for more, like the writes of a [round](super::bundles). Each batch costs a wake-up of a
/// script thread and a log write.
fn should_gather(latches: &BTreeMap<u32, Latch>, shards: &Shards, now: Nanos) -> bool {
    let in_flight = |latch: &Latch| {
        let committed = shards.current(latch.replica).map(|replica| replica.raft.committed());
        let is_awaited = |it: &&Proposed| {
            committed.is_some_and(|index| it.index > index) && now.since(it.at) < ROUND_WAIT_MAX
        };
        latch.proposed.iter().rev().take_while(is_awaited).count()
    };
    latches.values().map(|latch| latch.queue.len()).sum::<usize>() < latches.values().map(in_flight).sum()
}

/// Refuses a session that would be ignored, because a retry would then run the scripts again.
fn check_stamp(program: &Program) -> Result<(), Refusal> {
    let sessions = directive::split(program).0.iter().filter(|it| it.args[0] == directive::SESSION);
    if sessions.count() != usize::from(program.stamp().is_some()) {
        return Err(invalid(
            "the directive RINGKV.SESSION is malformed, repeated or not the first".to_owned(),
        ));
    }
    Ok(())
}

/// Checks that a replica can run the scripts of a program, and log their writes.
fn check_leader(replica: &Replica, program: &Program, clock: Clock) -> Result<(), Refusal> {
    if !replica.raft.is_leader() {
        return Err(replica.not_leader(clock.epoch));
    }
    check_session(program.stamp().as_ref())?;
    // If only its entry were refused, the script would run a second time.
    replica.writes.check_position(&replica.raft, program.stamp())
}

fn check_own_slot(program: &Program) -> Result<(), Refusal> {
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

fn flushes(op: &Op) -> bool {
    matches!(op, Op::Execute { program, .. } if is_flush(program))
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
pub(crate) fn bytes_of(op: &Op) -> u64 {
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
