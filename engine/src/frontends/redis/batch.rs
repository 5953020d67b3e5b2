//! Combines consecutive commands about the same key into one request.
//!
//! A command must see the effects of earlier commands on the same key. So two commands on a key must not run
//! concurrently if one of them writes (see [`super::action::Touches`]). To avoid waiting between commands
//! that arrive together, they become one write, or one program whose commands the shard executes in order.
//!
//! **Clients cannot observe batching.** Each command gets the same reply as on its own. In a program, large
//! replies or writes of one command could make a later one fail, so a batch stays far below the limits of a
//! program. Commands whose cost has no known limit are never batched.

use bytes::Bytes;
use net::protocol::{Access, Mutation, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency};

use super::action::{Call, Shape, Slots};
use crate::machine::redis::table::{self, WholeValue};

/// Limit on the arguments of a batch. A batch is one log entry, and must not delay the entries of others.
const ARG_BYTES_MAX: usize = 256 << 10;
/// Overhead of an argument in addition to its bytes.
const ARG_BYTES: usize = 16;
const COMMANDS_MAX: usize = 256;
/// Maximum length of an error, or of a reply that contains no value.
const SHORT_REPLY_BYTES: usize = 512;
/// Maximum size of a number stored as a value.
const NUMBER_BYTES: usize = 32;
/// Limits on the replies and writes of a batch, as multiples of the value size limit. They are below those of
/// a program (ARCHITECTURE.md, Limits).
const REPLIES_MAX: usize = 2;
const WRITES_MAX: usize = 7;
/// Limit on the work of a batch, in bytes; below that of a program. The key of a batch is read once.
const WORK_BYTES_MAX: usize = 512 << 20;

/// Size limits for keys and values.
#[derive(Clone, Copy, Debug)]
pub struct Longest {
    /// Limit for a key, in bytes.
    pub key_bytes: usize,
    /// Limit for a value, in bytes.
    pub value_bytes: usize,
}

/// The maximum cost of the commands in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    commands: usize,
    arg_bytes: usize,
    reply_bytes: usize,
    written_bytes: usize,
    work_bytes: usize,
}

impl Cost {
    /// Returns the cost of one command, or `None` if it cannot be batched.
    pub fn of(call: &Call, longest: Longest) -> Option<Cost> {
        let Slots::Key(_, key) = &call.touches.slots else { return None };
        let (whole, arg_bytes) = match &call.op {
            Op::Get { key, consistency: ReadConsistency::Linearizable } => {
                (WholeValue::REPLY, ARG_BYTES + key.len())
            }
            Op::Exists { key, consistency: ReadConsistency::Linearizable } => {
                (WholeValue::empty(), ARG_BYTES + key.len())
            }
            Op::Write { session: None, consistency: WriteConsistency::Strong, mutations } => {
                match &mutations[..] {
                    [Mutation::Put { key, value, .. }] => {
                        (WholeValue::empty(), 2 * ARG_BYTES + key.len() + value.len())
                    }
                    [Mutation::Delete { key }] => (WholeValue::empty(), ARG_BYTES + key.len()),
                    _ => return None,
                }
            }
            Op::Execute {
                program,
                consistency:
                    Access::Read(ReadConsistency::Linearizable) | Access::Write(WriteConsistency::Strong),
            } if program.watched.is_empty() && program.commands.len() == 1 => {
                let args = &program.commands[0].args;
                (steps_of(args)?, args.iter().map(|arg| ARG_BYTES + arg.len()).sum())
            }
            _ => return None,
        };
        // A command that exceeds a size limit must be refused alone.
        if key.len() > longest.key_bytes || arg_bytes > longest.value_bytes {
            return None;
        }
        let reply_bytes =
            SHORT_REPLY_BYTES + if whole.contains(WholeValue::REPLY) { longest.value_bytes } else { 0 };
        let written_bytes = arg_bytes
            + NUMBER_BYTES
            + if whole.contains(WholeValue::WRITE) { longest.value_bytes } else { 0 };
        let work_bytes =
            if whole.intersects(WholeValue::WORK | WholeValue::WRITE) { longest.value_bytes } else { 0 };
        Some(Cost { commands: 1, arg_bytes, reply_bytes, written_bytes, work_bytes })
    }

    /// Returns the total cost, or `None` if it is too high for one batch.
    pub fn and(self, other: Cost, longest: Longest) -> Option<Cost> {
        let both = Cost {
            commands: self.commands + other.commands,
            arg_bytes: self.arg_bytes + other.arg_bytes,
            reply_bytes: self.reply_bytes + other.reply_bytes,
            written_bytes: self.written_bytes + other.written_bytes,
            work_bytes: self.work_bytes + other.work_bytes,
        };
        let fits = both.commands <= COMMANDS_MAX
            && both.arg_bytes <= ARG_BYTES_MAX.min(longest.value_bytes)
            && both.reply_bytes <= REPLIES_MAX * longest.value_bytes
            && both.written_bytes <= WRITES_MAX * longest.value_bytes
            && both.work_bytes <= WORK_BYTES_MAX;
        fits.then_some(both)
    }
}

/// Returns the steps of a command that involve a whole value, or `None` if it cannot be batched.
fn steps_of(args: &[Bytes]) -> Option<WholeValue> {
    let steps = table::lookup(&args[0])?.whole_value?;
    let gets = || args.iter().skip(3).any(|option| option.eq_ignore_ascii_case(b"get"));
    if steps.contains(WholeValue::REPLY_WITH_GET) && gets() {
        return Some(steps | WholeValue::REPLY);
    }
    Some(steps)
}

/// Combines several commands on one key, in order, into one request. Each must have a [`Cost`].
pub fn merge(calls: Vec<Call>) -> Call {
    let mut calls = calls.into_iter();
    let first = calls.next().expect("a batch is of several commands");
    let (shard, slot, namespace) = (first.shard, first.slot, first.namespace);
    let mut touches = first.touches.clone();
    let all: Vec<Call> = std::iter::once(first).chain(calls).collect();
    touches.write = all.iter().any(|call| call.touches.write);
    let only_writes = |call: &Call| matches!(call.op, Op::Write { .. }) && call.namespace == namespace;
    // A write is preferable to a program, because puts are acknowledged before they are applied, and can be
    // retried.
    let (op, shape) = if all.iter().all(only_writes) {
        let mutations = all.into_iter().flat_map(|call| match call.op {
            Op::Write { mutations, .. } => mutations,
            _ => unreachable!("just looked at"),
        });
        let mutations = mutations.collect();
        (Op::Write { session: None, consistency: WriteConsistency::Strong, mutations }, Shape::Stored)
    } else {
        let consistency = match touches.write {
            true => Access::Write(WriteConsistency::Strong),
            false => Access::Read(ReadConsistency::Linearizable),
        };
        let commands = all.into_iter().map(command).collect();
        (
            Op::Execute { program: Program { slot, watched: Vec::new(), commands }, consistency },
            Shape::Program,
        )
    };
    Call { shard, slot, namespace, op, shape, touches }
}

/// Converts a call to a command of a program.
fn command(call: Call) -> ProgramCommand {
    let word = |word: &'static str| Bytes::from_static(word.as_bytes());
    let args = match call.op {
        Op::Get { key, .. } => vec![word("GET"), key],
        Op::Exists { key, .. } => vec![word("EXISTS"), key],
        Op::Write { mut mutations, .. } => match mutations.pop() {
            Some(Mutation::Put { key, value, ttl_ms: None }) => vec![word("SET"), key, value],
            Some(Mutation::Put { key, value, ttl_ms: Some(ms) }) => {
                vec![word("SET"), key, value, word("PX"), ms.to_string().into()]
            }
            Some(Mutation::Delete { key }) => vec![word("DEL"), key],
            other => unreachable!("no command of a batch: {other:?}"),
        },
        Op::Execute { mut program, .. } => program.commands.pop().expect("a program of one command").args,
        other => unreachable!("no command of a batch: {other:?}"),
    };
    ProgramCommand { namespace: call.namespace, args }
}

#[cfg(test)]
mod tests;
