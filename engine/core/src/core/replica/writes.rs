//! Writes: from a client's mutations or program to a log entry, and from the progress of that entry to the
//! client's answer.
//!
//! The consistency of a write determines what its answer waits for. `strong`: committed, and applied if the
//! answer depends on the state; `leader`: flushed here; `eventual`: nothing.

#[cfg(feature = "sim")]
mod check;
mod moves;

use std::collections::VecDeque;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{Answer, Mutation, MutationOutcome, Program, Refusal, SessionStamp, WriteConsistency};
use net::types::RequestId;
use raft::mutation::Mutation as Fault;
use raft::{Index, Nanos, ProposeError, Role, Term};
use wal::Checksum;

use super::backlog::{Backlog, Load, work_of};
use super::busy::Busy;
use super::pace::Pacing;
use super::{Clock, Origin, Output, Outputs, Raft, Replica};
use crate::cluster::replica_id;
use crate::convert;
use crate::machine::command::{self, KeyPlace};
use crate::machine::replay::closed::hold_in;
use crate::machine::transaction::Part;
use crate::machine::{Outcome, Recall};
use crate::pipeline::is_unbounded;

/// Time for which a write waits for this node's disk after a leadership transfer. A slow disk may be the reason for the
/// transfer; then the client should try the new leader.
const FORMER_LEADER_WAIT: Nanos = Nanos::from_millis(500);

/// Time that a leader reserves for a command that works on whole values or collections. Its true time cannot be predicted, so
/// only a few such commands are in the log at once.
const UNBOUNDED_TIME: Nanos = Nanos::from_millis(32);

/// A write that the core has checked against limits, shard and slots.
pub struct Admit<'a> {
    pub origin: Origin,
    pub request: RequestId,
    pub change: Change<'a>,
    pub clock: Clock,
    pub deadline: Nanos,
}

/// The operation of a write.
pub enum Change<'a> {
    Mutations {
        namespace: u8,
        session: Option<SessionStamp>,
        consistency: WriteConsistency,
        mutations: &'a [Mutation],
        /// Slot of each mutation's key.
        slots: &'a [u16],
    },
    /// Always answered when applied, whatever its consistency, because its replies depend on the state.
    Program { program: &'a Program, value_bytes_max: u32 },
}

impl Change<'_> {
    fn session(&self) -> Option<SessionStamp> {
        match self {
            Change::Mutations { session, .. } => *session,
            Change::Program { program, .. } => program.stamp(),
        }
    }

    fn is_unbounded(&self) -> bool {
        matches!(self, Change::Program { program, .. } if is_unbounded(program))
    }

    /// Returns the number of outcomes that the write's session may have to remember.
    fn outcomes(&self) -> usize {
        match self {
            Change::Mutations { session: Some(_), mutations, .. } => mutations.len().max(1),
            Change::Mutations { .. } => 0,
            Change::Program { .. } => usize::from(self.session().is_some()),
        }
    }
}

/// A write that waits for its entry.
#[derive(Debug)]
pub(super) struct Waiter {
    pub index: Index,
    /// The version of its puts.
    pub version: u64,
    pub origin: Origin,
    pub request: RequestId,
    pub shape: Shape,
    pub deadline: Nanos,
}

/// The mutations of a write, as far as an answer before apply depends on them.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    /// Only puts, this many; their outcome is known in advance.
    Puts(usize),
    /// This many mutations, some of which depend on the state.
    Mixed(usize),
    /// A program: its replies are known only when it is applied.
    Program,
}

impl Shape {
    fn of(change: &Change<'_>) -> Shape {
        let Change::Mutations { mutations, .. } = change else { return Shape::Program };
        if mutations.iter().all(|mutation| matches!(mutation, Mutation::Put { .. })) {
            Shape::Puts(mutations.len())
        } else {
            Shape::Mixed(mutations.len())
        }
    }
}

/// An entry that this replica proposed.
#[derive(Debug)]
struct Proposed {
    index: Index,
    bytes: u64,
    work: u64,
    is_unbounded: bool,
    /// True if it has more than puts, and its client does not wait until it is applied.
    is_answered_early: bool,
    outcomes: usize,
    at: Nanos,
}

/// The writes that wait for their entries, and the leadership in which these were proposed.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// The term in which this replica leads and its waiters wait.
    led_term: Option<Term>,
    /// End of the log when that leadership began. Earlier entries may have effects that this leader knows
    /// only once they are applied.
    log_at_election: Index,
    /// The last entry of a leadership that is being transferred, or was. While the log contains it, it also contains the
    /// entries of all waiters, so they can still get their answers.
    transferred: Option<(Index, Term)>,
    on_flush: VecDeque<Waiter>,
    on_commit: VecDeque<Waiter>,
    on_apply: VecDeque<Waiter>,
    /// The entries proposed here that are not applied yet.
    proposed: VecDeque<Proposed>,
    /// Number of these entries, from the front, that are known to be committed.
    proposed_committed: usize,
    /// Number of outcomes of these entries that sessions may have to remember.
    proposed_outcomes: usize,
    /// The work of these entries, the number of those with an unbounded command, and the size of the uncommitted ones.
    proposed_work: u64,
    unbounded: u32,
    uncommitted_bytes: u64,
    /// The writes that the state machine will certainly not refuse as forgotten, as of the last entry applied
    /// here; `None` until one is.
    recall: Option<Recall>,
    pub moves: moves::Moves,
}

impl Replica {
    /// Proposes a write. On success, returns the bytes that it adds to those in flight; the client's answer
    /// follows later. After a refusal nothing has changed.
    pub fn propose(&mut self, write: &Admit<'_>, outputs: &mut Outputs) -> Result<u64, Refusal> {
        if !self.raft.is_leader() {
            return Err(self.not_leader(write.clock.epoch));
        }
        let (session, outcomes) = (write.change.session(), write.change.outcomes());
        self.writes.check_position(&self.raft, session)?;
        // A new leader may have learned of a lock while the write waited for a script.
        if let Change::Mutations { mutations, .. } = write.change {
            mutations.iter().try_for_each(|it| self.locks.check(it.key()))?;
        }
        self.note_leadership();
        self.writes.moves.check(&write.change, self.engine.as_ref())?;
        // The result of a retry is known only to the state machine, which may have executed an earlier attempt, or may have
        // forgotten whether it did.
        let is_certain = !session.is_some_and(|session| session.retry)
            && self.is_remembered(session, self.raft.next_index(), outcomes);
        let (slots, version) = (self.slots, self.clock.version_at(self.raft.next_index().0));
        let (index, bytes) = self.propose_stamped(write.clock, outcomes, |time_ms, index| {
            let payload = encode(&write.change, slots, time_ms, (index, version), write.clock);
            let checksum = Checksum::of(&payload);
            (payload, checksum)
        })?;
        if let Some(proposed) = self.writes.proposed.back_mut().filter(|_| write.change.is_unbounded()) {
            proposed.is_unbounded = true;
            self.writes.unbounded += 1;
        }
        let shape = Shape::of(&write.change);
        let waiter = Waiter {
            index,
            version,
            origin: write.origin,
            request: write.request,
            shape,
            deadline: write.deadline,
        };
        let is_foreseen =
            matches!(shape, Shape::Puts(_)) && (self.knows_its_log() || Fault::AckPastSplit.is_active());
        // A single replica may have to give up on a comparison with a damaged value.
        let may_fail = |mutations: &[Mutation]| {
            mutations.iter().any(|it| matches!(it, Mutation::CompareAndSwap { .. }))
                && !self.members.has_others()
        };
        // A new leader does not know all locks yet, and a locked key refuses the write.
        let is_weak = |consistency| consistency != WriteConsistency::Strong && self.knows_its_log();
        match write.change {
            Change::Mutations { consistency, mutations, .. }
                if is_certain && (is_foreseen || (is_weak(consistency) && !may_fail(mutations))) =>
            {
                if let (Shape::Mixed(_), Some(proposed)) = (shape, self.writes.proposed.back_mut()) {
                    proposed.is_answered_early = true;
                }
                self.writes.answer_early(consistency, waiter, outputs);
            }
            _ => self.writes.on_apply.push_back(waiter),
        }
        Ok(bytes)
    }

    /// Proposes the payload that `encode` makes of the shard's time and the entry's index. Sessions may have to remember
    /// this many `outcomes` of it. Returns the index and the size of the payload.
    pub(super) fn propose_stamped(
        &mut self,
        clock: Clock,
        outcomes: usize,
        encode: impl FnOnce(u64, u64) -> (Bytes, Checksum),
    ) -> Result<(Index, u64), Refusal> {
        let Some(time_ms) = self.stamp(clock) else {
            let why = "the shard's leader has just started and does not know the time yet; try again";
            return Err(Refusal::Unavailable { why: why.to_owned() });
        };
        let version = self.raft.next_index().0;
        let (payload, checksum) = encode(time_ms, version);
        let bytes = u64::try_from(payload.len()).expect("a command fits the address space");
        let (work, part, hold) = (work_of(&payload), Part::in_entry(&payload), hold_in(&payload));
        let (_, index) = self.raft.propose_with_checksum(payload, checksum).map_err(|error| match error {
            ProposeError::NotLeader { .. } => self.not_leader(clock.epoch),
            ProposeError::Busy => Busy::Queue.refusal(),
            ProposeError::Transferring { .. } => Refusal::Unavailable {
                why: "the shard's leadership is being transferred; try again".to_owned(),
            },
        })?;
        assert_eq!(index.0, version, "the leader appends at the index it announced");
        self.clock.note_stamped(&self.raft, index, time_ms);
        self.writes.moves.on_entry(index, hold);
        if let Some(part) = part {
            self.locks.on_proposed(part, clock.now);
        }
        self.writes.transferred = None;
        self.writes.proposed.push_back(Proposed {
            index,
            bytes,
            work,
            is_unbounded: false,
            is_answered_early: false,
            outcomes,
            at: clock.now,
        });
        self.writes.proposed_outcomes += outcomes;
        self.writes.proposed_work += work;
        self.writes.uncommitted_bytes += bytes;
        self.pacing.spend(work);
        Ok((index, bytes))
    }

    /// True if the state machine will certainly not refuse this write, in entry `index`, as forgotten.
    pub(super) fn is_remembered(&self, session: Option<SessionStamp>, index: Index, outcomes: usize) -> bool {
        let Some(SessionStamp { since: Some(since), .. }) = &session else { return true };
        // `proposed_outcomes` does not count the proposals of former leaders.
        let counts_all = self.knows_its_log() || Fault::AckPastSplit.is_active();
        let outcomes = self.writes.proposed_outcomes + outcomes;
        let is_recalled = self.writes.recall.is_some_and(|recall| {
            *since >= recall.since && outcomes <= recall.room && index.0 <= recall.until
        });
        (is_recalled && counts_all) || Fault::AckForgotten.is_active()
    }

    /// True if this leader has applied all entries that its log had when it was elected.
    pub fn knows_its_log(&self) -> bool {
        let Writes { led_term, log_at_election, .. } = self.writes;
        led_term == Some(self.raft.term()) && self.raft.applied() >= log_at_election && !self.apply.lacks_data
    }

    /// True if the log has reached `index`, and this leader has proposed all later entries itself.
    pub(crate) fn has_led_since(&self, index: Index) -> bool {
        self.raft.is_leader()
            && self.knows_its_log()
            && (self.writes.log_at_election..=self.raft.last_index()).contains(&index)
    }

    /// Notes a new leadership of this replica, before anything is proposed in its term.
    pub(super) fn note_leadership(&mut self) {
        let leads = self.raft.is_leader().then(|| self.raft.term());
        if leads.is_some() && self.writes.led_term != leads {
            assert!(self.writes.led_term < leads, "each leadership has a higher term than the last");
            self.writes.log_at_election = self.raft.last_index();
            self.writes.moves.on_elected(self.raft.last_index());
            self.writes.led_term = leads;
            self.pacing.begin(&self.apply.backlog);
        }
    }

    /// Returns a refusal that names the leader, as far as this replica knows it.
    pub(crate) fn not_leader(&self, epoch: u64) -> Refusal {
        not_leader(&self.raft, epoch)
    }

    /// Answers the writes whose entries are flushed or committed by now. If the leadership under which they
    /// were proposed was lost, it answers all of them with "outcome unknown". Returns the bytes that are no longer in
    /// flight.
    pub(crate) fn answer_progress(&mut self, now: Nanos, outputs: &mut Outputs) -> u64 {
        let (raft, writes) = (&self.raft, &mut self.writes);
        let leads = raft.is_leader().then(|| raft.term());
        let has_changed = writes.led_term != leads;
        let is_intact = |(index, term)| raft.role() == Role::Follower && raft.has_entry(index, term);
        let mut freed = 0;
        if leads.is_some() && !has_changed {
            writes.transferred = raft.is_transferring().then(|| (raft.last_index(), raft.term()));
        } else if writes.is_empty() && writes.proposed.is_empty() {
            writes.transferred = None;
        } else if writes.is_empty() || !writes.transferred.is_some_and(is_intact) {
            freed = writes.abandon(outputs);
        } else if has_changed {
            writes.limit_wait(raft.flushed(), now.saturating_add(FORMER_LEADER_WAIT));
        }
        // A former leader promises only what is committed.
        let flushed = if leads.is_some() { raft.flushed() } else { raft.flushed().min(raft.committed()) };
        answer_up_to(flushed, &mut writes.on_flush, outputs);
        answer_up_to(raft.committed(), &mut writes.on_commit, outputs);
        if has_changed {
            writes.led_term = None;
            self.reads.look_again();
            self.locks.forget_proposals();
            self.note_leadership();
        }
        freed
    }
}

impl Writes {
    /// True if no write is waiting.
    pub fn is_empty(&self) -> bool {
        self.on_flush.is_empty() && self.on_commit.is_empty() && self.on_apply.is_empty()
    }

    /// Answers a write as soon as its consistency allows, without its outcome.
    pub(super) fn answer_early(
        &mut self,
        consistency: WriteConsistency,
        waiter: Waiter,
        outputs: &mut Outputs,
    ) {
        match consistency {
            WriteConsistency::Strong => self.on_commit.push_back(waiter),
            WriteConsistency::Leader => self.on_flush.push_back(waiter),
            WriteConsistency::Eventual => outputs.push(accepted(waiter)),
        }
    }

    /// True if a write waits for its outcome.
    pub(crate) fn awaits_apply(&self) -> bool {
        !self.on_apply.is_empty()
    }

    /// True if the client of an entry with more than puts may have been told that it has succeeded.
    pub(crate) fn is_answered_early(&self, index: Index) -> bool {
        self.proposed.iter().any(|entry| entry.index == index && entry.is_answered_early)
    }

    /// True if the state machine must return the outcome of an entry.
    pub fn want_outcome(&self, index: Index) -> bool {
        self.on_apply.binary_search_by_key(&index, |waiter| waiter.index).is_ok()
    }

    /// Answers the writes that waited for entries up to `applied`. Returns the bytes that are no longer in
    /// flight.
    pub fn on_applied(
        &mut self,
        applied: Index,
        recall: Recall,
        outcomes: Vec<(u64, Outcome)>,
        outputs: &mut Outputs,
    ) -> u64 {
        self.recall = Some(recall);
        for (index, outcome) in outcomes {
            let found = self.on_apply.binary_search_by_key(&Index(index), |waiter| waiter.index);
            let Some(waiter) = found.ok().and_then(|position| self.on_apply.remove(position)) else {
                continue;
            };
            outputs.push(Output::reply(waiter.origin, waiter.request, convert::outcome(index, outcome)));
        }
        let mut freed = 0;
        while let Some(entry) = self.proposed.pop_front_if(|entry| entry.index <= applied) {
            freed += entry.bytes;
            self.proposed_outcomes -= entry.outcomes;
            self.proposed_work -= entry.work;
            self.unbounded -= u32::from(entry.is_unbounded);
            match self.proposed_committed {
                0 => self.uncommitted_bytes -= entry.bytes,
                _ => self.proposed_committed -= 1,
            }
        }
        freed
    }

    /// Refuses the write that waits for the outcome of an entry without effect.
    pub fn refuse(&mut self, index: Index, refusal: Refusal, outputs: &mut Outputs) {
        let found = self.on_apply.binary_search_by_key(&index, |waiter| waiter.index);
        if let Some(waiter) = found.ok().and_then(|position| self.on_apply.remove(position)) {
            outputs.push(Output::reply(waiter.origin, waiter.request, Err(refusal)));
        }
    }

    /// Sets an earlier time limit for the writes whose entries come after `flushed`.
    fn limit_wait(&mut self, flushed: Index, deadline: Nanos) {
        let waiters = [&mut self.on_flush, &mut self.on_commit, &mut self.on_apply].into_iter().flatten();
        for waiter in waiters.filter(|waiter| waiter.index > flushed) {
            waiter.deadline = waiter.deadline.min(deadline);
        }
    }

    /// Answers the writes that have reached their time limit. They may still take effect.
    pub fn expire(&mut self, now: Nanos, outputs: &mut Outputs) {
        for queue in [&mut self.on_flush, &mut self.on_commit, &mut self.on_apply] {
            while let Some(waiter) = queue.pop_front_if(|waiter| waiter.deadline <= now) {
                outputs.push(unknown(waiter));
            }
        }
    }

    /// Answers all writes with "outcome unknown". Returns the bytes that are no longer in flight.
    pub fn abandon(&mut self, outputs: &mut Outputs) -> u64 {
        for queue in [&mut self.on_flush, &mut self.on_commit, &mut self.on_apply] {
            queue.drain(..).for_each(|waiter| outputs.push(unknown(waiter)));
        }
        self.transferred = None;
        self.proposed_committed = 0;
        (self.proposed_outcomes, self.proposed_work, self.unbounded, self.uncommitted_bytes) = (0, 0, 0, 0);
        self.proposed.drain(..).map(|entry| entry.bytes).sum()
    }

    /// Returns what is proposed or committed here, but not applied.
    pub(crate) fn unapplied(&self, backlog: &Backlog) -> Load {
        let Writes { proposed_work, unbounded, uncommitted_bytes, .. } = self;
        let work = backlog.work.max(*proposed_work);
        let time = backlog.time_for(work).max(UNBOUNDED_TIME.times(*unbounded));
        Load { backlog: time.0, replicas: u64::from(work > 0), uncommitted_bytes: *uncommitted_bytes }
    }

    /// Refuses a first attempt that cannot prove that it is one, and returns the current log position to the
    /// client. This applies if the write contains no log position; or one that this log has not reached, for
    /// example because the addresses now belong to another cluster; or one so old that the state machine
    /// would refuse the write unless it remembers the client.
    pub(crate) fn check_position(&self, raft: &Raft, session: Option<SessionStamp>) -> Result<(), Refusal> {
        let Some(SessionStamp { since: Some(since), retry: false, .. }) = &session else { return Ok(()) };
        // The first entry of a group comes from its first leader and contains no write.
        let position = raft.committed().0.max(1);
        let is_too_old = self.recall.is_some_and(|recall| *since < recall.since);
        let is_too_old = is_too_old && !Fault::AckForgotten.is_active();
        if *since == 0 || is_too_old || *since > raft.last_index().0 {
            return Err(Refusal::PositionRequired { position });
        }
        Ok(())
    }

    /// Returns the times at which entries were proposed here that are committed since the last call.
    pub(crate) fn newly_committed(
        &mut self,
        raft: &Raft,
        pacing: &mut Pacing,
    ) -> impl Iterator<Item = Nanos> {
        let committed = raft.committed();
        let before = self.proposed_committed;
        while let Some(entry) = self.proposed.get(self.proposed_committed).filter(|it| it.index <= committed)
        {
            self.uncommitted_bytes -= entry.bytes;
            pacing.committed_bytes += entry.bytes;
            self.proposed_committed += 1;
        }
        self.proposed.range(before..self.proposed_committed).map(|entry| entry.at)
    }
}

/// Returns a refusal that names the leader that Raft knows.
pub(super) fn not_leader(raft: &Raft, epoch: u64) -> Refusal {
    Refusal::NotLeader { leader: raft.leader().map(|leader| replica_id::node_of(leader.0)), epoch }
}

/// Answers the writes that wait for an entry up to `index`, before they are applied.
#[inline]
fn answer_up_to(index: Index, queue: &mut VecDeque<Waiter>, outputs: &mut Outputs) {
    while let Some(waiter) = queue.pop_front_if(|waiter| waiter.index <= index) {
        outputs.push(accepted(waiter));
    }
}

/// Encodes a write for the log of a shard with the slots `own`. A single mutation costs one allocation and one copy of the value.
fn encode(
    change: &Change<'_>,
    own: Option<SlotRange>,
    time_ms: u64,
    (index, version): (u64, u64),
    clock: Clock,
) -> Bytes {
    let Clock { level, compresses, .. } = clock;
    let (namespace, session, mutations, slots) = match change {
        Change::Mutations { namespace, session, mutations, slots, .. } => {
            (*namespace, session_in(*session, index), *mutations, *slots)
        }
        Change::Program { program, value_bytes_max: bytes_max } => {
            let stamp =
                command::Stamp { time_ms, version: index, level, compresses, value_bytes_max: *bytes_max };
            let slots = own.expect("a program was checked against the shard's slots");
            return command::encode_request(stamp, session_in(change.session(), index), slots, program);
        }
    };
    let one = |mutation, slot| convert::mutation(mutation, KeyPlace { namespace, slot }, time_ms);
    if let ([mutation], [slot]) = (mutations, slots) {
        let mutations = [one(mutation, *slot)];
        return command::encode_mutations(time_ms, version, level, compresses, session, &mutations);
    }
    assert_eq!(mutations.len(), slots.len(), "each mutation has a slot");
    let mutations: Vec<command::Mutation<'_>> =
        mutations.iter().zip(slots).map(|(mutation, slot)| one(mutation, *slot)).collect();
    command::encode_mutations(time_ms, version, level, compresses, session, &mutations)
}

/// Returns the session of a write as the entry with the index `version` has it.
pub(super) fn session_in(stamp: Option<SessionStamp>, version: u64) -> Option<command::Session> {
    let session = convert::session(stamp?);
    // A position that this log has not reached proves nothing.
    let since = session.since.map(|since| if since < version { since } else { 0 });
    Some(command::Session { since, ..session })
}

fn accepted(waiter: Waiter) -> Output {
    let index = waiter.index.0;
    let outcomes = match waiter.shape {
        Shape::Puts(count) => vec![MutationOutcome::Put { version: waiter.version }; count],
        Shape::Mixed(count) => vec![MutationOutcome::Accepted; count],
        Shape::Program => unreachable!("a program is answered when it is applied"),
    };
    Output::reply(waiter.origin, waiter.request, Ok(Answer::Written { index, outcomes }))
}

fn unknown(waiter: Waiter) -> Output {
    Output::reply(waiter.origin, waiter.request, Err(Refusal::Timeout))
}
