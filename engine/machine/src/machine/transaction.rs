//! A shard's side of transactions across shards: it applies their [steps](Step). `docs/internals/transactions.md` has the protocol.
//!
//! Invariants:
//! - No entry reads or writes a locked key, and no sweep removes one. So a part has the same replies when it is finished as
//!   when it was prepared. The leader lets requests wait for locks; the machine refuses those that a new leader lets through.
//! - An attempt commits if and only if its home has stored a decision, and only with the prepares that this names.
//! - An attempt without a decision never gets one after the home was asked about it.

mod offline;
mod open;
mod step;

use bytes::Bytes;
use net::resp::Value;
use raft::mutation::Mutation;

pub(super) use self::open::Transactions;
pub use self::open::{Decision, Open, Part};
pub use self::step::{Attempt, Kind, Prepared, Step, has_patterns, keys_of, lists_keys};
use super::command::{Program, decode};
use super::keys::{Changes, Halt, Keys, Terms};
use super::names::{BATCH, IF};
use super::overlay::Overlay;
use super::program::{Batch, Directives};
use super::{Machine, MachineEntry, Outcome, ReadError, Replies};
use crate::width::usize_of;

/// Limit on the replies of all prepares of an attempt, which its coordinator holds.
pub const REPLY_BYTES_MAX: usize = 128 << 20;

/// The result of a part's commands.
#[expect(clippy::large_enum_variant, reason = "it is only returned, and the large variant is the usual one")]
enum Ran {
    Replies(Bytes, Changes),
    /// A watch or a condition has failed; or a command has met a limit, and these replies say which.
    Failed(Option<Bytes>),
    /// A key is locked, or in another shard.
    Refused,
}

impl Machine {
    /// Applies the step of a program whose session is fresh. Its changes count only if the outcome has replies.
    #[cold]
    pub(super) fn apply_step(
        &mut self,
        overlay: &mut Overlay<'_>,
        entry: &MachineEntry,
        program: &Program<'_>,
    ) -> Result<(Outcome, Changes), ReadError> {
        let answer = |replies: Option<Bytes>| Ok((Outcome::Executed(replies), Changes::default()));
        let Some(step) = Step::logged(program) else { return answer(None) };
        let id = step.attempt.id;
        match step.kind {
            Kind::Prepare => self.prepare(overlay, entry, program, &step),
            Kind::Decide | Kind::Fail => self.decide(overlay, entry, program, &step),
            Kind::Ask => {
                let decided = self.transactions.decision(id).map(|it| Prepared::encode(&it.parts));
                if decided.is_none() && !Mutation::QuestionSetsNoFence.is_active() {
                    self.transactions.fence_off(step.attempt, overlay);
                }
                let fence = Value::Bulk(self.transactions.fence_ms.to_le_bytes().to_vec().into());
                answer(Some(joined([fence, decided.map_or(Value::Null, Value::Bulk)], &[])))
            }
            Kind::Finish => {
                let is_named = |part: &Part| match Mutation::LatePrepareCommits.is_active() {
                    true => !step.parts.is_empty(),
                    false => step.parts.contains(&part.prepared),
                };
                let part = self.transactions.remove_part(id, overlay);
                let changes = match part.filter(|part| is_named(part) && !self.drops_part) {
                    Some(part) => self.finish(overlay, entry, &part)?,
                    None => Changes::default(),
                };
                Ok((Outcome::Executed(Some(Bytes::new())), changes))
            }
            Kind::Forget => {
                let others = step.note.as_chunks().0.iter().copied().map(u128::from_le_bytes);
                others.chain([id]).for_each(|id| self.transactions.remove_decision(id, overlay));
                answer(Some(Bytes::new()))
            }
        }
    }

    /// Runs a part without effect, stores it, and locks its keys.
    fn prepare(
        &mut self,
        overlay: &mut Overlay<'_>,
        entry: &MachineEntry,
        program: &Program<'_>,
        step: &Step,
    ) -> Result<(Outcome, Changes), ReadError> {
        // A command need not use all keys that it names, and so locks.
        if Part::in_entry(&entry.payload).is_none_or(|part| self.transactions.excludes(&part)) {
            return Ok((Outcome::WrongShard, Changes::default()));
        }
        let bytes_max = step.note.first_chunk().map_or(usize::MAX, |it| usize_of(u32::from_le_bytes(*it)));
        let outcome = match self.run_part(overlay, entry, program, None)? {
            Ran::Refused => Outcome::WrongShard,
            Ran::Failed(replies) => Outcome::Executed(replies),
            Ran::Replies(replies, _) if replies.len() > bytes_max => {
                let why = format!(
                    "the replies of a transaction across shards may have {} MiB; split it",
                    REPLY_BYTES_MAX >> 20
                );
                Outcome::Executed(Some(Replies::of_discarded(b"exec", &Value::Error(why), 1)))
            }
            Ran::Replies(replies, changes) => {
                if !(changes.keys.is_empty() && Mutation::ReadingPartLocksNothing.is_active()) {
                    self.transactions.add_part(step.attempt.id, entry, self.clock, overlay);
                }
                let index = Value::Integer(entry.index.cast_signed());
                Outcome::Executed(Some(joined([index], &replies)))
            }
        };
        Ok((outcome, Changes::default()))
    }

    /// Executes the home's part, and stores the decision. A failure has replies too, so that the session remembers it: a late
    /// copy of the entry must not commit an attempt whose other parts were dropped.
    fn decide(
        &mut self,
        overlay: &mut Overlay<'_>,
        entry: &MachineEntry,
        program: &Program<'_>,
        step: &Step,
    ) -> Result<(Outcome, Changes), ReadError> {
        let ran = match step.kind {
            Kind::Fail => Ran::Failed(None),
            _ if !step.parts.is_empty() && step.attempt.began_ms < self.transactions.fence_ms => {
                return Ok((Outcome::Executed(None), Changes::default()));
            }
            _ => self.run_part(overlay, entry, program, None)?,
        };
        let (is_committed, replies, changes) = match ran {
            Ran::Refused => return Ok((Outcome::WrongShard, Changes::default())),
            Ran::Failed(replies) => (false, replies.unwrap_or_default(), Changes::default()),
            Ran::Replies(replies, changes) => (true, replies, changes),
        };
        if is_committed && !step.parts.is_empty() {
            self.transactions.add_decision(step, overlay);
        }
        let id = Value::Bulk(step.attempt.id.to_le_bytes().to_vec().into());
        let head = [id, Value::Integer(is_committed.into()), Value::Bulk(step.note.clone())];
        Ok((Outcome::Executed(Some(joined(head, &replies))), changes))
    }

    /// Executes a part that has committed.
    fn finish(
        &self,
        overlay: &mut Overlay<'_>,
        entry: &MachineEntry,
        part: &Part,
    ) -> Result<Changes, ReadError> {
        let entry = MachineEntry { payload: part.payload.clone(), ..*entry };
        let program =
            decode(&entry.payload).ok().and_then(|it| it.program).expect("a part was decoded before");
        Ok(match self.run_part(overlay, &entry, &program, Some(part))? {
            Ran::Replies(_, changes) => changes,
            Ran::Failed(_) | Ran::Refused => unreachable!("a part that is finished has no checks"),
        })
    }

    /// Runs the commands of a step. Those of a `prepared` part run again at its time, with its random numbers, and without checks
    /// or budgets. `RINGKV.BATCH` separates transactions that share the attempt.
    fn run_part(
        &self,
        overlay: &mut Overlay<'_>,
        entry: &MachineEntry,
        program: &Program<'_>,
        prepared: Option<&Part>,
    ) -> Result<Ran, ReadError> {
        let mut commands = program.commands_in(&entry.payload).peekable();
        let terms = self.terms(entry, program, Directives::take(program, &mut commands).space);
        let mut keys = Keys::new(self.batch_of(overlay, entry, program), terms);
        self.set_up(&mut keys, entry, program);
        if let Some(part) = prepared {
            keys.terms = Terms { now_ms: part.clock.ms, ahead_ms: part.clock.ahead_ms, ..terms };
            keys.seed = part.prepared.index;
            keys.budget.allow_all();
        } else if !are_as_watched(&mut keys, program)? {
            return Ok(if keys.went_outside { Ran::Refused } else { Ran::Failed(None) });
        }
        let (mut replies, mut changed, mut failure) = (Replies::default(), None, None);
        for (namespace, args) in commands {
            if args[0] == BATCH {
                keys.end_transaction(changed.replace(Vec::new()));
                continue;
            }
            let ran = match prepared {
                None if args[0] != IF => replies.run(&mut keys, namespace, &args).map(|()| true),
                _ => keys.try_run(namespace, &args).map(|reply| reply == Value::Integer(1)),
            };
            match ran {
                Err(Halt::Failed(error)) => return Err(error),
                // Only a value that was lost meanwhile halts a command again. That command fails alone.
                _ if prepared.is_some() => {}
                Ok(true) => {}
                Ok(false) => failure = Some(None),
                Err(halt) => failure = Some(Some(Replies::of_discarded(&args[0], &keys.reply_to(halt)?, 1))),
            }
            if failure.is_some() {
                break;
            }
            changed.iter_mut().for_each(|all: &mut Vec<_>| all.extend(keys.last_changed().cloned()));
        }
        if changed.is_some() {
            keys.end_transaction(changed);
        }
        keys.source.overlay.lease = keys.take_lease();
        Ok(match failure {
            _ if keys.went_outside && prepared.is_none() => Ran::Refused,
            Some(replies) => Ran::Failed(replies),
            None => Ran::Replies(replies.finish(), keys.finish().1),
        })
    }
}

/// True if no watched key has changed. A part may have no commands, so a check beyond the budget counts as failed.
fn are_as_watched(keys: &mut Keys<Batch<'_, '_>>, program: &Program<'_>) -> Result<bool, ReadError> {
    for watched in program.watched() {
        if !keys.is_as_watched(watched.key.as_bytes(), watched.version)? {
            return Ok(false);
        }
    }
    Ok(!keys.budget.is_worked_out())
}

/// Returns some values, followed by encoded replies.
fn joined(head: impl IntoIterator<Item = Value>, replies: &[u8]) -> Bytes {
    let mut encoded = Replies::default();
    head.into_iter().for_each(|value| encoded.push(&value));
    [&encoded.finish()[..], replies].concat().into()
}
