//! Combines consecutive commands for one shard into one request.
//!
//! To avoid a round trip per command, those that have gathered become one write, or one program whose commands the shard
//! executes in order.
//!
//! **Each command gets the same reply as on its own.** In a program, large replies or writes of one command could make a later
//! one fail. So a program with writes is *marked*: the shard undoes a command that exceeds a limit, and ends the batch there.
//! A marked batch may contain any command, and transactions (`machine/pipeline.rs`). A batch of more than two reads is marked
//! too, which keeps its replies short. Reads between writes stay out of the log (`machine/early.rs`).
//!
//! Calls with a read between writes become a [`MixedBatch`]. Other reads and writes take separate requests, which are as many as
//! a mixed batch needs, and cost less: a single put may then share its entry with those of other connections.

use bytes::Bytes;
use net::protocol::{Access, Mutation, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency};

use super::patience::POPS;
use super::{Call, scripted};
use crate::machine::directive::{self, Space};
use crate::machine::early::MixedBatch;
use crate::machine::names::BATCH;
use crate::machine::pipeline;
use crate::machine::redis::table;
use crate::scripting::has_scripts;

/// Limit on the arguments of a batch. A batch is one log entry, and must not delay the entries of others.
const ARG_BYTES_MAX: usize = 256 << 10;
/// Overhead of an argument in addition to its bytes.
pub(super) const ARG_BYTES: usize = 16;
pub(super) const COMMANDS_MAX: usize = 256;
/// Reads join scripts only if their replies are expected to be this short, because those enter the log.
const SCRIPTED_REPLY_BYTES_MAX: usize = 1024;

/// Size limits for keys and values.
#[derive(Clone, Copy, Debug)]
pub struct Longest {
    /// Limit for a key, in bytes.
    pub key_bytes: usize,
    /// Limit for a value, in bytes.
    pub value_bytes: usize,
}

/// The form of a request for several calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Every call gets a reply.
    Whole,
    /// The shard may end it early. The first reply is that of the mark.
    Marked,
    /// The shard may end it early.
    Scripts,
    /// A transaction across shards, in which every call gets a reply.
    Across,
    /// The first request of a mixed batch.
    EarlyReads,
    /// The second one. The shard may end it early.
    Mixed,
}

/// The next request for a shard.
pub enum Plan {
    /// With the number of its calls.
    Request(usize, Form),
    /// The operation has the early reads.
    Mixed(Box<MixedBatch>, Op),
}

/// Chooses the calls that share the next request.
#[derive(Clone, Copy)]
pub struct Planner {
    pub longest: Longest,
    /// Number of reads whose replies have room. One read is sent in any case.
    pub reads_max: usize,
    /// Expected length of the reply to a read.
    pub reply_bytes: usize,
}

impl Planner {
    /// Plans a request for the first of the `calls`, and as many of the next ones as may join it.
    pub fn plan<'a>(&self, calls: impl Iterator<Item = &'a Call> + Clone) -> Plan {
        let first = calls.clone().next().expect("a request is for at least one call");
        // A read at the start needs no commit.
        if (first.writes || has_scripts(&first.op))
            && let Some(plan) = self.with_steps(calls.clone())
        {
            return plan;
        }
        let mut may_mix = false;
        if let count @ 1.. = self.mixed(calls.clone()) {
            let mut op = combine(calls.clone().take(count));
            mark(&mut op);
            let Op::Execute { program, .. } = op else { unreachable!("a marked batch is a program") };
            if let Some((mixed, reads)) = MixedBatch::plan(program) {
                return Plan::Mixed(Box::new(mixed), reads);
            }
            // No read between these writes can be early. Logging them costs less than a commit for each.
            may_mix = first.writes;
        }
        self.of_commands(calls.take_while(|call| may_mix || call.writes == first.writes))
    }

    /// Plans a request with scripts or transactions; `None` if the next one has neither.
    fn with_steps<'a>(&self, calls: impl Iterator<Item = &'a Call> + Clone) -> Option<Plan> {
        // A request with scripts is not repeated for as long as a pop must be.
        let may_join = |call: &Call| match call.writes {
            true => !has_command(&call.op, &POPS),
            false => self.reply_bytes <= SCRIPTED_REPLY_BYTES_MAX,
        };
        if let count @ 2.. = scripted::count(calls.clone(), may_join) {
            return Some(Plan::Request(count, Form::Scripts));
        }
        let transaction = calls.clone().take(COMMANDS_MAX).position(is_transaction)?;
        let count = self.stoppable(calls, true);
        (count > transaction.max(1)).then_some(Plan::Request(count, Form::Marked))
    }

    /// Plans a request of single commands.
    fn of_commands<'a>(&self, calls: impl Iterator<Item = &'a Call> + Clone) -> Plan {
        let first = calls.clone().next().expect("a request is for at least one call");
        if !first.writes {
            // Their replies may be far longer than expected, and must not get the room of a transaction.
            let count = self.reads(calls).max(1);
            return Plan::Request(count, if count > 2 { Form::Marked } else { Form::Whole });
        }
        let is_mutation = |call: &Call| mutation_of(call).is_some() && call.namespace == first.namespace;
        let mutations =
            self.fitting(calls.clone(), |call| arg_bytes(call).filter(|_| is_mutation(call))).count();
        match self.stoppable(calls, false) {
            // Without the mark, watchers would get the events of a transaction: one for each key.
            count if count > mutations.max(1) => Plan::Request(count, Form::Marked),
            _ => Plan::Request(mutations.max(1), Form::Whole),
        }
    }

    /// Returns the first calls, as far as each has a `size` and all fit into one request.
    pub(super) fn fitting<'a>(
        self,
        calls: impl Iterator<Item = &'a Call>,
        mut size: impl FnMut(&Call) -> Option<usize>,
    ) -> impl Iterator<Item = &'a Call> {
        let (mut bytes, bytes_max) = (0, ARG_BYTES_MAX.min(self.longest.value_bytes));
        calls.take(COMMANDS_MAX).take_while(move |call| {
            let Some(own_bytes) = size(call) else { return false };
            bytes += own_bytes;
            bytes <= bytes_max
        })
    }

    /// Counts the reads at the start that have the same consistency.
    fn reads<'a>(&self, calls: impl Iterator<Item = &'a Call>) -> usize {
        let mut first = None;
        let size = |call: &Call| {
            let consistency = read_consistency(call)?;
            arg_bytes(call).filter(|_| *first.get_or_insert(consistency) == consistency)
        };
        self.fitting(calls.take(self.reads_max), size).count()
    }

    /// Counts the calls of a mixed batch; 0 unless it has a read between writes.
    fn mixed<'a>(&self, calls: impl Iterator<Item = &'a Call> + Clone) -> usize {
        let is_mixed = |count: usize| {
            let mut rest = calls.clone().take(count);
            [true, false, true].into_iter().all(|is_write| rest.any(|call| call.writes == is_write))
        };
        if !is_mixed(COMMANDS_MAX) {
            return 0;
        }
        let mut reads = 0;
        let size = |call: &Call| {
            reads += usize::from(!call.writes);
            arg_bytes(call).filter(|_| !is_follower_read(call) && reads <= self.reads_max.max(1))
        };
        let count = self.fitting(calls.clone(), size).count();
        if is_mixed(count) { count } else { 0 }
    }

    /// Counts the calls of a marked program up to its last write. Reads behind it need not go through the log.
    fn stoppable<'a>(&self, calls: impl Iterator<Item = &'a Call>, takes_transactions: bool) -> usize {
        let size = |call: &Call| step_bytes(call).filter(|_| takes_transactions || !is_transaction(call));
        let (mut is_program, mut namespace, mut count) = (false, None, 0);
        for (position, call) in self.fitting(calls, size).enumerate() {
            is_program |= *namespace.get_or_insert(call.namespace) != call.namespace
                || !matches!(call.op, Op::Write { .. });
            if call.writes && is_program {
                count = position + 1;
            }
        }
        count
    }
}

/// Lets the shard end a merged batch early. Its replies begin with one for the mark.
pub fn mark(batch: &mut Op) {
    let Op::Execute { program, .. } = batch else {
        unreachable!("a batch of puts and deletes needs no mark")
    };
    let first = directive::split(program).0.len();
    let key = program.commands[first..]
        .iter()
        .find_map(|it| table::keys(table::lookup(&it.args[0])?, &it.args).ok()?.next());
    // The empty key has the slot of the messages, and in a Redis database any key will do.
    let args = vec![Bytes::from(BATCH), key.cloned().unwrap_or_default()];
    let mark = ProgramCommand { namespace: program.commands[first].namespace, args };
    program.commands.insert(first, mark);
}

/// Returns the size of a call's arguments, or `None` if it is not a single command that a batch can contain.
pub(super) fn arg_bytes(call: &Call) -> Option<usize> {
    match &call.op {
        Op::Get { key, .. } | Op::Exists { key, .. } => Some(ARG_BYTES + key.len()),
        Op::Write { session: None, consistency: WriteConsistency::Strong, mutations } => match &mutations[..]
        {
            [Mutation::Put { key, value, .. }] => Some(2 * ARG_BYTES + key.len() + value.len()),
            [Mutation::Delete { key }] => Some(ARG_BYTES + key.len()),
            _ => None,
        },
        Op::Execute { program, consistency: Access::Read(_) | Access::Write(WriteConsistency::Strong) }
            if program.watched.is_empty() =>
        {
            Some(only_command(program)?.args.iter().map(|arg| ARG_BYTES + arg.len()).sum())
        }
        _ => None,
    }
}

/// Like [`arg_bytes`], for a call that a batch with writes can contain as a step. That may be a transaction without scripts.
pub(super) fn step_bytes(call: &Call) -> Option<usize> {
    match &call.op {
        _ if is_follower_read(call) => None,
        Op::Execute { program, consistency: Access::Read(_) | Access::Write(WriteConsistency::Strong) }
            if is_transaction(call) && program.watched.is_empty() =>
        {
            let (directives, commands) = directive::split(program);
            let args = commands.iter().flat_map(|command| &command.args).map(|arg| ARG_BYTES + arg.len());
            directives
                .iter()
                .all(|it| it.args[0] == directive::ONE_SHARD)
                .then(|| 4 * ARG_BYTES + args.sum::<usize>())
        }
        _ => arg_bytes(call),
    }
}

/// True for a program with one of these commands.
fn has_command(op: &Op, names: &[&str]) -> bool {
    let Op::Execute { program, .. } = op else { return false };
    let is_named = |name: &[u8]| names.iter().any(|wanted| name.eq_ignore_ascii_case(wanted.as_bytes()));
    program.commands.iter().any(|command| is_named(&command.args[0]))
}

/// True for a call with several commands.
pub(super) fn is_transaction(call: &Call) -> bool {
    matches!(&call.op, Op::Execute { program, .. } if program.commands.len() > 1 && directive::split(program).1.len() > 1)
}

/// Returns the command of a program that has no other, and no directive but that of the one-shard databases.
fn only_command(program: &Program) -> Option<&ProgramCommand> {
    match &program.commands[..] {
        [command] => Some(command),
        [first, command] if first.args[0] == directive::ONE_SHARD => Some(command),
        _ => None,
    }
}

/// True for a read that another node than the leader may answer.
fn is_follower_read(call: &Call) -> bool {
    read_consistency(call).is_some_and(|consistency| consistency != ReadConsistency::Linearizable)
}

/// Returns the consistency of a read; `None` for a write.
pub(super) fn read_consistency(call: &Call) -> Option<ReadConsistency> {
    match &call.op {
        Op::Get { consistency, .. }
        | Op::Exists { consistency, .. }
        | Op::Execute { consistency: Access::Read(consistency), .. } => Some(*consistency),
        _ => None,
    }
}

/// Combines commands, in order, into one operation in the namespace of the first. A [`Planner`] must allow it.
pub fn combine<'a>(calls: impl Iterator<Item = &'a Call> + Clone) -> Op {
    let first = calls.clone().next().expect("a batch is of several commands");
    // A write is preferable to a program, because puts are acknowledged before they are applied, and can be
    // retried.
    if are_mutations(calls.clone()) {
        let mutations = calls.filter_map(mutation_of).cloned().collect();
        return Op::Write { session: None, consistency: WriteConsistency::Strong, mutations };
    }
    let consistency = match read_consistency(first) {
        Some(consistency) if calls.clone().all(|call| !call.writes) => Access::Read(consistency),
        _ => Access::Write(WriteConsistency::Strong),
    };
    let space = if let Op::Execute { program, .. } = &first.op { Space::of(program) } else { Space::Sharded };
    let mut commands = Vec::from_iter(space.directive());
    calls.for_each(|call| add_step(call, &mut commands));
    Op::Execute { program: Program { slot: first.slot, watched: Vec::new(), commands }, consistency }
}

/// True if [`combine`] makes a write of these calls, not a program.
fn are_mutations<'a>(mut calls: impl Iterator<Item = &'a Call>) -> bool {
    let mut namespace = None;
    calls
        .all(|call| mutation_of(call).is_some() && *namespace.get_or_insert(call.namespace) == call.namespace)
}

fn mutation_of(call: &Call) -> Option<&Mutation> {
    if let Op::Write { mutations, .. } = &call.op { mutations.first() } else { None }
}

/// Adds a call to the commands of a batch.
pub(super) fn add_step(call: &Call, commands: &mut Vec<ProgramCommand>) {
    let word = |word: &'static str| Bytes::from_static(word.as_bytes());
    let args = match &call.op {
        Op::Get { key, .. } => vec![word("GET"), key.clone()],
        Op::Exists { key, .. } => vec![word("EXISTS"), key.clone()],
        Op::Write { mutations, .. } => match mutations[0].clone() {
            Mutation::Put { key, value, ttl_ms: None } => vec![word("SET"), key, value],
            Mutation::Put { key, value, ttl_ms: Some(ms) } => {
                vec![word("SET"), key, value, word("PX"), ms.to_string().into()]
            }
            Mutation::Delete { key } => vec![word("DEL"), key],
            other @ Mutation::CompareAndSwap { .. } => unreachable!("no command of a batch: {other:?}"),
        },
        Op::Execute { program, .. } => {
            return commands.extend(pipeline::step_of(directive::split(program).1));
        }
        other => unreachable!("no command of a batch: {other:?}"),
    };
    commands.push(ProgramCommand { namespace: call.namespace, args });
}

#[cfg(test)]
mod tests;
