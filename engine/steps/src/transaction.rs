//! The coordinator of a transaction across shards, without I/O and without a clock. `docs/internals/transactions.md` has the protocol.
//!
//! ```text
//!   Begin ─▶ Prepare ─▶ Decide ─▶ answer ─▶ Finish ─▶ Forget
//!     ▲         │          │ unknown, or behind the fence: Ask ─▶ Finish
//!     └── Finish without effect ◀── a lock, a split or the fence
//! ```
//!
//! A coordinator stores nothing, and may vanish at any time. The leader of a shard with an old part or decision then runs the
//! remaining steps with a coordinator of its own.
//!
//! Invariants:
//! - An attempt waits long for a lock only while it holds none in a shard of higher slots, so no cycle of waits can last.
//! - A [wide](Plan::is_wide) attempt prepares all parts at once, also its home's. It waits only briefly, and only for older wide ones.
//! - After a decision was sent, only the home's log says that the attempt has aborted.
//! - Another attempt begins only if the last one has certainly not committed.
//! - With a client's session, every answer comes from the home's log. A retry sees its own writes, so its checks prove nothing.

mod plan;
mod reading;
mod transfer;

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::{Buf, BufMut, Bytes};
use net::protocol::{Answer, Oversize, Program, Refusal};
use net::resp::{Value, decode_value};
use raft::mutation::Mutation;

use self::plan::each_reply;
pub use self::plan::{ONE_DATABASE_NEEDED, ONE_SLOT_NEEDED, Plan, RecentSlots, is_splittable, message_slot};
pub use self::reading::{Progress, Reading};
pub use self::transfer::Transfer;
use crate::convert::{LOCKED, SEVERAL_SHARDS};
use crate::machine::Replies;
use crate::machine::transaction::{Attempt, Decision, Kind, Part, Prepared, REPLY_BYTES_MAX, Step};

/// The time that the shards give a first attempt, and more for each shard of it. It exceeds the wait for a lock.
const PATIENCE_MS: u16 = 1_500;
const PATIENCE_PER_SHARD_MS: u16 = 100;
/// Number of wide attempts before an ordered one, which takes a commit for each shard.
const WIDE_ATTEMPTS_MAX: u32 = 4;
/// Follows the limit on the replies in the note of a wide attempt's prepare.
const WIDE: u8 = b'w';
const NOT_IN_TIME: &str = "a shard has not prepared the transaction in time, so it had no effect";

/// The result of a step. [`Refusal::may_have_executed`] must be true if any copy of the step may take effect.
pub type StepResult = Result<Answer, Refusal>;

/// What a coordinator needs to know for a new attempt.
pub struct Outlook<'a> {
    pub shard_of: &'a dyn Fn(u16) -> u32,
    /// Draws a random number.
    pub new_id: &'a dyn Fn() -> u128,
    pub wall_ms: u64,
    /// True if the client should get its answer instead of another attempt.
    pub is_late: bool,
}

/// What the owner of a [`Coordinator`] must do next.
#[derive(Debug, PartialEq)]
pub enum Next {
    /// Send these writes side by side, and pass all results to [`Coordinator::on_results`]. A write with a session keeps it, and is
    /// sent once. The others get sessions.
    Send(Vec<Program>),
    /// Wait a little for a newer cluster map.
    Pause,
    /// The decision of this attempt is no longer needed. That can wait for others of its home: see [`forgetting`].
    Forget(Attempt),
    Done,
}

/// The end of a transaction for its clients.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    /// One for each member of the plan.
    Answers(Vec<StepResult>),
    /// The members had no effect, but perhaps only one is at fault. Run each alone.
    Separately,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Pause,
    Begin,
    Prepare,
    /// With [`Kind::Decide`] or [`Kind::Fail`].
    Decide(Kind),
    Ask,
    Finish,
    Forget,
    Done,
}

/// One transaction, or several that share their attempts. Call [`Self::next`], [`Self::on_results`] and [`Self::take_outcome`] in
/// turn. The outcome comes before the last steps.
#[derive(Debug)]
pub struct Coordinator {
    plan: Plan,
    state: State,
    /// The state after the parts of an aborted attempt are dropped.
    then: State,
    attempt: Attempt,
    /// False while attempts prepare all parts at once, and give up at the first lock.
    is_ordered: bool,
    /// Number of the wide attempts so far.
    wide_attempts: u32,
    /// The first and the last slot of each part that is not prepared yet, in order; and those of the decision's own commands.
    unprepared: Vec<(u16, u16)>,
    own: Option<(u16, u16)>,
    decision_waits: bool,
    /// The prepared parts, and a slot of each shard that may have one.
    parts: Vec<Prepared>,
    touched: Vec<u16>,
    is_committed: bool,
    /// By piece of the plan.
    replies: Vec<Option<Bytes>>,
    /// The error of a part that has met a limit.
    exceeded: Bytes,
    /// The highest fence that a home has named, and the number of attempts that were behind one.
    pub fence_ms: u64,
    fenced: u32,
    /// The wall clock at the start of the last attempt.
    attempted_ms: Option<u64>,
    outcome: Option<Outcome>,
}

impl Coordinator {
    /// `fence_ms` is the highest fence that earlier coordinators have seen.
    pub fn new(plan: Plan, fence_ms: u64) -> Coordinator {
        Coordinator {
            plan,
            state: State::Begin,
            then: State::Done,
            attempt: Attempt::default(),
            is_ordered: false,
            wide_attempts: 0,
            unprepared: Vec::new(),
            own: None,
            decision_waits: true,
            parts: Vec::new(),
            touched: Vec::new(),
            is_committed: false,
            replies: Vec::new(),
            exceeded: Bytes::new(),
            fence_ms,
            fenced: 0,
            attempted_ms: None,
            outcome: None,
        }
    }

    /// Returns the coordinator that ends a part.
    pub fn of_part(part: &Part) -> Coordinator {
        let state = if Mutation::LockEndsByTime.is_active() { State::Finish } else { State::Ask };
        let (attempt, touched) = (part.attempt, vec![part.prepared.slot]);
        Coordinator { state, attempt, touched, ..Coordinator::new(Plan::default(), 0) }
    }

    /// Returns the coordinator that finishes the parts of a decision.
    pub fn of_decision(decision: &Decision) -> Coordinator {
        let mut coordinator =
            Coordinator { attempt: decision.attempt, ..Coordinator::new(Plan::default(), 0) };
        coordinator.commit(decision.parts.clone());
        coordinator
    }

    /// Returns a number that is the same for coordinators that have the same work left.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.attempt.id, &self.touched).hash(&mut hasher);
        hasher.finish()
    }

    pub fn is_long(&self) -> bool {
        self.plan.is_long
    }

    pub fn take_outcome(&mut self) -> Option<Outcome> {
        // A finish runs a long command again. The client's next request for its keys would time out behind it.
        let is_held = self.plan.is_long && self.is_committed && self.state == State::Finish;
        self.outcome.take_if(|_| !is_held)
    }

    pub fn next(&mut self, outlook: &Outlook<'_>) -> Next {
        let step = |kind| Step::new(kind, self.attempt, Vec::new());
        Next::Send(match self.state {
            State::Pause => {
                self.state = State::Begin;
                return Next::Pause;
            }
            State::Begin => {
                self.begin(outlook);
                return self.next(outlook);
            }
            State::Prepare => {
                let count = if self.is_ordered { 1 } else { self.unprepared.len() };
                let waits = count == 1 || Mutation::WaitInAnyOrder.is_active();
                let held: usize = self.replies.iter().flatten().map(Bytes::len).sum();
                let share =
                    u32::try_from(REPLY_BYTES_MAX.saturating_sub(held) / count).expect("the limit is small");
                let is_wide = self.wide_attempts > 0 && !self.is_ordered;
                let note = share.to_le_bytes().into_iter().chain(is_wide.then_some(WIDE)).collect();
                let step = Step { waits, note, ..step(Kind::Prepare) };
                let parts = self.unprepared.iter().take(count);
                parts.map(|slots| self.plan.program(&step, slots.0, Some(*slots))).collect()
            }
            State::Decide(kind) => vec![self.decision(kind)],
            State::Ask => vec![alone(&step(Kind::Ask), self.attempt.home)],
            State::Finish if self.touched.is_empty() => {
                self.state = self.then;
                return self.next(outlook);
            }
            State::Finish => {
                let parts = if self.is_committed { self.parts.clone() } else { Vec::new() };
                let step = Step::new(Kind::Finish, self.attempt, parts);
                self.touched.iter().map(|slot| alone(&step, *slot)).collect()
            }
            State::Forget => {
                self.state = State::Done;
                return Next::Forget(self.attempt);
            }
            State::Done => return Next::Done,
        })
    }

    /// Handles the results of the last programs, in their order.
    pub fn on_results(&mut self, mut results: Vec<StepResult>) {
        match self.state {
            State::Prepare => self.on_prepared(results),
            State::Decide(_) => self.on_decided(results.remove(0)),
            State::Ask => self.on_asked(results.remove(0)),
            State::Finish if self.is_committed => {
                let are_done = results.iter().all(Result::is_ok) || Mutation::ForgetBeforeFinish.is_active();
                self.state = if are_done { State::Forget } else { State::Done };
            }
            State::Finish => self.state = self.then,
            State::Forget | State::Pause | State::Begin | State::Done => self.state = State::Done,
        }
    }

    fn begin(&mut self, outlook: &Outlook<'_>) {
        if outlook.is_late {
            self.state = State::Done;
            let why = if self.fenced > 0 { NOT_IN_TIME } else { LOCKED };
            return self.refuse(Refusal::Unavailable { why: why.to_owned() });
        }
        let (mut parts, home) = (self.plan.parts(outlook.shard_of), self.plan.home);
        let at_home = parts.iter().position(|part| (outlook.shard_of)(part.0) == (outlook.shard_of)(home));
        let shards = u16::try_from(parts.len()).unwrap_or(u16::MAX);
        let patience_ms = PATIENCE_MS.saturating_add(PATIENCE_PER_SHARD_MS.saturating_mul(shards));
        let mut patience_ms = patience_ms.saturating_mul(1 << self.fenced.min(3));
        // Most commands that may be long are short, so only a real delay makes the locks of a dead coordinator last longer.
        if let Some(before_ms) = self.attempted_ms.replace(outlook.wall_ms).filter(|_| self.plan.is_long) {
            let took_ms = u16::try_from(outlook.wall_ms.saturating_sub(before_ms)).unwrap_or(u16::MAX);
            patience_ms = patience_ms.saturating_add(took_ms.saturating_mul(2)).max(self.attempt.patience_ms);
        }
        self.attempt = Attempt {
            id: (outlook.new_id)(),
            began_ms: outlook.wall_ms.max(self.fence_ms),
            home,
            patience_ms,
        };
        // A home that is out of order may wait only as a part.
        let is_last = at_home.is_none_or(|at| at + 1 == parts.len());
        let is_wide = !self.is_ordered && self.plan.is_wide(parts.len());
        self.wide_attempts += u32::from(is_wide);
        self.own = at_home.filter(|_| !is_wide && (is_last || !self.is_ordered)).map(|at| parts.remove(at));
        self.decision_waits = is_last || self.is_ordered;
        self.is_ordered |= is_last && parts.len() <= 1;
        self.state = if parts.is_empty() { State::Decide(Kind::Decide) } else { State::Prepare };
        (self.unprepared, self.parts, self.touched) = (parts, Vec::new(), Vec::new());
        (self.replies, self.then) = (vec![None; self.plan.piece_count()], State::Done);
    }

    fn on_prepared(&mut self, results: Vec<StepResult>) {
        let (mut has_failed, mut refusal, is_shared) = (false, None, results.len() > 1);
        for (result, slots) in results.into_iter().zip(Vec::from_iter(self.unprepared.iter().copied())) {
            self.unprepared.remove(0);
            match result {
                Ok(Answer::Executed { replies: Some(error), .. }) if Replies::are_discarded(&error) => {
                    // In an ordered attempt, a part may have the share of the replies that the others leave.
                    match is_shared {
                        true => {
                            // Several members go separately, because one of them is at fault.
                            self.is_ordered |= self.plan.members() > 1;
                            self.wide_attempts = WIDE_ATTEMPTS_MAX;
                            refusal.get_or_insert(Refusal::Conflict { why: LOCKED.to_owned() });
                        }
                        false => (has_failed, self.exceeded) = (true, error),
                    }
                }
                Ok(Answer::Executed { replies: Some(mut replies), .. }) => {
                    self.touched.push(slots.0);
                    let Ok(Some(Value::Integer(index))) = decode_value(&mut replies) else {
                        refusal = Some(Refusal::Timeout);
                        continue;
                    };
                    self.parts.push(Prepared { slot: slots.0, index: index.cast_unsigned() });
                    self.plan.share(
                        &Vec::from_iter(self.plan.answered_by(slots)),
                        each_reply(replies).collect(),
                        &mut self.replies,
                    );
                }
                Ok(_) => has_failed = true,
                Err(failed) => {
                    self.touched.extend(failed.may_have_executed().then_some(slots.0));
                    refusal = Some(failed);
                }
            }
        }
        match refusal {
            _ if has_failed && self.plan.stamp.is_some() => {
                self.state = State::Decide(Kind::Fail);
            }
            _ if has_failed => {
                self.state = State::Finish;
                self.fail(0, self.exceeded.clone());
            }
            Some(refusal) => self.abort(of_other_shard(refusal)),
            None if self.unprepared.is_empty() => self.state = State::Decide(Kind::Decide),
            None => {}
        }
    }

    fn decision(&self, kind: Kind) -> Program {
        let mut step =
            Step { waits: self.decision_waits, ..Step::new(kind, self.attempt, self.parts.clone()) };
        let mut program = if kind == Kind::Fail {
            step.note = self.exceeded.clone();
            alone(&step, self.plan.home)
        } else {
            step.note = self.plan.stamp.map(|_| note_of(&self.replies)).unwrap_or_default();
            self.plan.program(&step, self.plan.home, self.own)
        };
        self.plan.stamp.into_iter().for_each(|stamp| program.set_stamp(stamp));
        program
    }

    fn on_decided(&mut self, result: StepResult) {
        let (index, mut replies) = match result {
            Ok(Answer::Executed { index, replies: Some(replies), .. }) => (index, replies),
            Ok(_) => {
                self.fenced += 1;
                (self.state, self.then) = (State::Ask, State::Begin);
                return;
            }
            Err(refusal) if refusal.may_have_executed() => {
                self.state = State::Ask;
                return self.refuse(refusal);
            }
            // The note has the replies of the other shards.
            Err(Refusal::TooLarge { what: Oversize::Request, .. })
                if self.plan.stamp.is_some() && self.exceeded.is_empty() && !self.parts.is_empty() =>
            {
                let mut error = Replies::default();
                let why = "its commands and replies exceed limits.value_bytes_max; split it";
                error.push(&Replies::discarded("exec", why));
                (self.state, self.exceeded) = (State::Decide(Kind::Fail), error.finish());
                return;
            }
            Err(refusal) => return self.abort(refusal),
        };
        let mut value = || decode_value(&mut replies).ok().flatten();
        let (Some(Value::Bulk(id)), Some(Value::Integer(verdict)), Some(Value::Bulk(note))) =
            (value(), value(), value())
        else {
            self.state = State::Ask;
            return self.refuse(Refusal::Timeout);
        };
        // The session may have the answer of an earlier attempt. This one has then aborted.
        self.is_committed = verdict == 1 && id[..] == self.attempt.id.to_le_bytes();
        self.state = State::Finish;
        if verdict != 1 {
            return self.fail(index, if Replies::are_discarded(&note) { note } else { replies });
        }
        let mut all =
            if self.plan.stamp.is_some() { replies_in(note) } else { std::mem::take(&mut self.replies) };
        let open = self.plan.answered().filter(|piece| all.get(*piece) == Some(&None));
        self.plan.share(&Vec::from_iter(open), each_reply(replies).collect(), &mut all);
        let answers = self.plan.replies(&all).into_iter().map(|replies| self.answer(index, Some(replies)));
        self.outcome = Some(Outcome::Answers(answers.collect()));
    }

    fn on_asked(&mut self, result: StepResult) {
        // Behind the fence, the attempt has aborted whatever the answer is.
        self.state = if self.then == State::Begin { State::Finish } else { State::Done };
        let Ok(Answer::Executed { replies: Some(mut replies), .. }) = result else { return };
        let mut value = || decode_value(&mut replies).ok().flatten();
        let (Some(Value::Bulk(fence)), Some(decision)) = (value(), value()) else { return };
        self.fence_ms = self.fence_ms.max(fence.first_chunk().copied().map_or(0, u64::from_le_bytes));
        match decision {
            Value::Bulk(parts) => Prepared::decode(&parts).into_iter().for_each(|parts| self.commit(parts)),
            _ => self.state = State::Finish,
        }
    }

    fn commit(&mut self, parts: Vec<Prepared>) {
        self.touched = parts.iter().map(|part| part.slot).collect();
        (self.parts, self.is_committed, self.state) = (parts, true, State::Finish);
    }

    /// Drops the parts of an attempt that cannot commit. Another one follows after a lock or a split.
    fn abort(&mut self, refusal: Refusal) {
        self.state = State::Finish;
        match &refusal {
            Refusal::Conflict { why } if why == SEVERAL_SHARDS => self.then = State::Pause,
            // The other members must not wait for a key that stays locked.
            Refusal::Conflict { why } if why == LOCKED && !(self.is_ordered && self.plan.members() > 1) => {
                // Keys that keep changing would fail further wide attempts too, and each takes two commits.
                self.is_ordered |=
                    self.plan.is_contended || !(1..WIDE_ATTEMPTS_MAX).contains(&self.wide_attempts);
                self.then = State::Begin;
            }
            _ => self.refuse(refusal),
        }
    }

    fn refuse(&mut self, refusal: Refusal) {
        self.outcome = Some(match self.plan.members() {
            2.. if !refusal.may_have_executed() => Outcome::Separately,
            members => Outcome::Answers(vec![Err(refusal); members]),
        });
    }

    /// Answers that a check has failed, or with the `error` of a limit.
    fn fail(&mut self, index: u64, error: Bytes) {
        let replies = (!error.is_empty()).then(|| self.plan.discarded(&error));
        self.outcome = Some(match self.plan.members() {
            2.. => Outcome::Separately,
            _ => Outcome::Answers(vec![self.answer(index, replies)]),
        });
    }

    /// Only a client with a session learns the home's index. The entry may have the writes of other members too.
    #[expect(clippy::unnecessary_wraps, reason = "it stands among refusals")]
    fn answer(&self, index: u64, replies: Option<Bytes>) -> StepResult {
        Ok(Answer::Executed {
            index: if self.plan.stamp.is_some() { index } else { 0 },
            replies,
            freshness: None,
        })
    }
}

/// True if a prepare of this attempt may wait briefly for the `other` prepare, although it is out of order. The older attempt then never waits
/// for the younger one.
pub fn may_wait_for(attempt: Attempt, other: &Step) -> bool {
    other.note.get(4) == Some(&WIDE)
        && (other.attempt.began_ms, other.attempt.id) < (attempt.began_ms, attempt.id)
}

fn alone(step: &Step, slot: u16) -> Program {
    Program { slot, watched: Vec::new(), commands: vec![step.directive()] }
}

/// Returns the step that deletes the decisions of some attempts of one shard. Its result does not matter: a leader ends the
/// decisions that stay.
pub fn forgetting(first: Attempt, others: &[Attempt]) -> Program {
    let note = others.iter().flat_map(|it| it.id.to_le_bytes()).collect();
    alone(&Step { note, ..Step::new(Kind::Forget, first, Vec::new()) }, first.home)
}

/// Returns the refusal of a transaction whose prepare was refused. It had no effect, and what the refusal says about leaders and
/// sessions is not true of the home.
fn of_other_shard(refusal: Refusal) -> Refusal {
    match refusal {
        // Their texts call the outcome unknown, which is true only of the prepare.
        Refusal::Timeout | Refusal::SessionExpired | Refusal::PositionRequired { .. } => {
            Refusal::Unavailable { why: NOT_IN_TIME.to_owned() }
        }
        Refusal::NotLeader { .. } | Refusal::WrongShard { .. } | Refusal::Internal { .. } => {
            Refusal::Unavailable {
                why: format!("a shard has not prepared the transaction, so it had no effect: {refusal}"),
            }
        }
        other => other,
    }
}

/// Encodes the replies so far: each with its length, which is 0 if there is none.
fn note_of(replies: &[Option<Bytes>]) -> Bytes {
    let mut note = Vec::new();
    for reply in replies.iter().map(|reply| reply.as_deref().unwrap_or_default()) {
        note.put_u32_le(u32::try_from(reply.len()).expect("a reply fits into a frame"));
        note.extend_from_slice(reply);
    }
    note.into()
}

fn replies_in(mut note: Bytes) -> Vec<Option<Bytes>> {
    let next = || {
        let length = crate::width::usize_of(note.try_get_u32_le().ok()?);
        Some(Some(note.split_to(length.min(note.len()))).filter(|reply| !reply.is_empty()))
    };
    std::iter::from_fn(next).collect()
}

#[cfg(test)]
mod tests;
