//! A transaction across shards that only reads. It needs no log entry, unless its keys keep changing.
//!
//! The first round reads the values with their versions, and the second checks the versions. If none has changed, all keys had these
//! values between the two rounds. Both wait for locks, so no transaction that was committed then can be missing in one shard.
//!
//! Only the check must be linearizable. So the first try reads strings from the nearest replica, which needs no majority.

use bytes::Bytes;
use net::protocol::{Answer, Oversize, Program, ProgramCommand, ReadConsistency, Refusal, Watched};
use net::resp::{Value, decode_value};
use raft::mutation::Mutation;

use super::plan::each_reply;
use super::{Plan, StepResult};
use crate::convert::SEVERAL_SHARDS;
use crate::machine::directive;
use crate::machine::names::{BATCH, VERSION, WATCH};
use crate::machine::transaction::keys_of;

/// Number of tries after which the transaction locks its keys.
const TRIES_MAX: u32 = 3;

/// What the owner of a [`Reading`] must do next.
#[derive(Debug)]
pub enum Progress {
    /// Send these reads side by side, and pass all results to [`Reading::on_results`].
    Send(Vec<Program>, ReadConsistency),
    /// Run this plan with a coordinator.
    Lock(Plan),
    Done(StepResult),
}

/// The reads of one transaction. Call [`Self::begin`], and then [`Self::on_results`] while they return programs.
#[derive(Debug)]
pub struct Reading {
    plan: Plan,
    consistency: ReadConsistency,
    tries: u32,
    /// True during a first round that is not linearizable.
    is_stale: bool,
    /// The slots of each part of the first round, and the program that will check it. Empty during the second round.
    parts: Vec<((u16, u16), Program)>,
    /// By piece of the plan.
    replies: Vec<Option<Bytes>>,
}

impl Reading {
    /// The commands of the plan must only read.
    pub fn new(plan: Plan, consistency: ReadConsistency) -> Reading {
        Reading { plan, consistency, tries: 0, is_stale: false, parts: Vec::new(), replies: Vec::new() }
    }

    pub fn begin(&mut self, shard_of: &dyn Fn(u16) -> u32) -> Progress {
        self.plan.is_contended = self.tries == TRIES_MAX;
        // A malformed command may have no keys. Only a decision has room for its error.
        if self.plan.is_contended || self.plan.has_keyless_command() {
            return self.lock();
        }
        (self.tries, self.replies) = (self.tries + 1, vec![None; self.plan.piece_count()]);
        let parts = self.plan.parts(shard_of);
        // A version that is a little old can only make a transaction fail.
        let is_checked = parts.len() > 1 && !self.plan.only_watches();
        // An older node would judge the expiries by its own clock.
        self.is_stale = is_checked
            && self.tries == 1
            && self.plan.reads_only_strings()
            && !self.plan.has_old_coordinators;
        let programs = parts.into_iter().map(|slots| self.add_part(slots, is_checked)).collect();
        Progress::Send(programs, if self.is_stale { ReadConsistency::Stale } else { self.consistency })
    }

    /// Returns the first program of a part.
    fn add_part(&mut self, slots: (u16, u16), is_checked: bool) -> Program {
        let mut program = self.plan.reads(slots);
        let (directives, commands) = directive::split(&program);
        let (directives, mut watched) = (directives.to_vec(), program.watched.clone());
        for ProgramCommand { namespace, args } in commands.iter().filter(|_| is_checked) {
            watched.extend(keys_of(args).map(|key| Watched {
                namespace: *namespace,
                key: key.clone(),
                version: 0,
            }));
        }
        // The mark lets the shard stop when the replies of a pipeline are far longer than expected.
        if self.plan.is_pipeline() {
            let ProgramCommand { namespace, args } = &commands[0];
            let key = keys_of(args).next().expect("each command has keys").clone();
            let mark = ProgramCommand { namespace: *namespace, args: vec![BATCH.into(), key] };
            program.commands.insert(directives.len(), mark);
        }
        program.commands.extend(watched[program.watched.len()..].iter().map(|it| about(WATCH, it)));
        let mut check = Program { slot: slots.0, watched, commands: directives };
        // A program needs a command, and this one has an error if the check was beyond the limits.
        if let Some(first) = check.watched.first() {
            check.commands.push(about(VERSION, first));
            if directive::split(&program).1.is_empty() {
                program.commands.push(about(VERSION, first));
            }
        }
        self.parts.push((slots, check));
        program
    }

    /// Handles the results of the last programs, in their order.
    pub fn on_results(&mut self, results: Vec<StepResult>, shard_of: &dyn Fn(u16) -> u32) -> Progress {
        let (mut parts, was_stale) = (std::mem::take(&mut self.parts), std::mem::take(&mut self.is_stale));
        let mut all = Vec::with_capacity(results.len());
        for result in results {
            match result {
                Ok(Answer::Executed { replies: Some(replies), .. }) => all.push(replies),
                Ok(_) if parts.is_empty() => return self.begin(shard_of),
                // A watch of the client has failed.
                Ok(answer) => return Progress::Done(Ok(answer)),
                // A coordinator waits for the map after a split, and needs no room for versions.
                Err(Refusal::Conflict { why }) if why == SEVERAL_SHARDS => return self.lock(),
                Err(Refusal::TooLarge { what: Oversize::Batch | Oversize::Request, .. }) => {
                    return self.lock();
                }
                // The nearest replica may be damaged, or busy with a snapshot.
                Err(_) if was_stale => return self.begin(shard_of),
                Err(refusal) => return Progress::Done(Err(refusal)),
            }
        }
        if parts.is_empty() {
            return if all.iter().all(|it| it.starts_with(b":")) { self.answer() } else { self.lock() };
        }
        for ((slots, check), replies) in parts.iter_mut().zip(all) {
            match self.take_part(*slots, check, replies) {
                Some(()) => {}
                // Its calls get their replies one by one.
                None if self.plan.is_pipeline() => {
                    return Progress::Done(Err(Refusal::TooLarge { what: Oversize::Request, limit: 0 }));
                }
                None => return self.lock(),
            }
        }
        if parts.len() == 1 || self.plan.only_watches() || Mutation::ReadSkipsCheck.is_active() {
            return self.answer();
        }
        Progress::Send(parts.into_iter().map(|(_, check)| check).collect(), self.consistency)
    }

    /// Keeps the replies of a part, and gives its check the versions. Returns `None` if the part has met a limit.
    fn take_part(&mut self, slots: (u16, u16), check: &mut Program, replies: Bytes) -> Option<()> {
        let mut each = each_reply(replies).skip(self.plan.is_pipeline().into());
        let own = Vec::from_iter(each.by_ref().take(self.plan.commands_in(slots)));
        if own.len() < self.plan.commands_in(slots) {
            return None;
        }
        for watched in &mut check.watched[self.plan.watches_in(slots)..] {
            let Ok(Some(Value::Integer(version))) = decode_value(&mut each.next()?) else { return None };
            watched.version = version.cast_unsigned();
        }
        self.plan.share(&Vec::from_iter(self.plan.answered_by(slots)), own, &mut self.replies);
        Some(())
    }

    fn answer(&self) -> Progress {
        let replies = self.plan.replies(&self.replies).pop();
        Progress::Done(Ok(Answer::Executed { index: 0, replies, freshness: None }))
    }

    fn lock(&mut self) -> Progress {
        Progress::Lock(std::mem::take(&mut self.plan))
    }
}

fn about(name: &'static str, Watched { namespace, key, .. }: &Watched) -> ProgramCommand {
    ProgramCommand { namespace: *namespace, args: vec![name.into(), key.clone()] }
}
