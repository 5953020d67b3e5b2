//! Programs: Redis commands over keys of one shard, executed in order as one step. The state machine executes
//! programs that write; one replica executes a program that only reads, over its own state. This file also
//! covers the counting of keys.
//!
//! The payload of a request is all watched keys, then all arguments; that of an answer is the unchanged
//! replies. This crate does not interpret the commands.

use super::checks::{DecodeError, Payload, within};
use super::encode::{Builder, piece_len};
use super::{Op, Oversize, ReadConsistency, SESSION_ARGS, WriteConsistency};
use crate::generated::client as wire;
use crate::map::SlotRange;
use crate::schema::{Tagged, tagged};
use crate::slot::SLOT_COUNT;
use crate::types::{Limits, wide};
use bytes::Bytes;

/// Limit on the arguments of all commands of a program together, names included, and on the keys it watches.
/// The session stamp does not count, because the client library adds it.
pub const PROGRAM_ARGS_MAX: u32 = 128 * 1024;

/// Read or write access of a program, and its consistency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Access {
    /// The program only reads: any replica that is fresh enough may execute it.
    Read(ReadConsistency),
    /// The program goes through the log. Below feature level 6 it carries no session, so it is not tried again
    /// if its outcome is unknown.
    Write(WriteConsistency),
}

/// Commands executed in order as one step, over keys of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// The slot of its keys, which determines the shard.
    pub slot: u16,
    /// Keys that must not have changed; otherwise nothing is executed.
    pub watched: Vec<Watched>,
    /// The commands. If one fails, its reply is an error, and the others are still executed.
    pub commands: Vec<ProgramCommand>,
}

/// A key that must not have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watched {
    /// The namespace of the key.
    pub namespace: u8,
    /// The key.
    pub key: Bytes,
    /// The expected version; 0: the key did not exist.
    pub version: u64,
}

/// One command of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramCommand {
    /// The namespace of its keys.
    pub namespace: u8,
    /// Name and arguments; never empty.
    pub args: Vec<Bytes>,
}

impl Program {
    /// Creates a program of one command.
    #[must_use]
    pub fn single(slot: u16, namespace: u8, args: Vec<Bytes>) -> Program {
        Program { slot, watched: Vec::new(), commands: vec![ProgramCommand { namespace, args }] }
    }

    /// Returns all watched keys and arguments, in the order of the payload.
    pub fn pieces(&self) -> impl Iterator<Item = &Bytes> {
        let watched = self.watched.iter().map(|it| &it.key);
        watched.chain(self.commands.iter().flat_map(|command| &command.args))
    }

    /// Returns the total length of all [`Program::pieces`].
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.pieces().map(Bytes::len).sum()
    }
}

pub(super) fn encode_execute(
    builder: &mut Builder,
    program: &Program,
    consistency: Access,
) -> Tagged<wire::Op> {
    let watched =
        program.watched.iter().map(|it| wire::WatchedKey::new(it.version, piece_len(&it.key), it.namespace));
    let watched = (!program.watched.is_empty()).then(|| builder.create_vector_from_iter(watched));
    let commands = program.commands.iter().map(|command| {
        let count = u32::try_from(command.args.len()).unwrap_or(u32::MAX);
        wire::ProgramCommand::new(count, command.namespace)
    });
    let commands = builder.create_vector_from_iter(commands);
    let lengths: Vec<u32> =
        program.commands.iter().flat_map(|command| &command.args).map(|arg| piece_len(arg)).collect();
    let lengths = builder.create_vector(&lengths);
    let (is_write, consistency) = match consistency {
        Access::Read(consistency) => (false, consistency.to_wire().0),
        Access::Write(consistency) => (true, consistency.to_wire().0),
    };
    let args = wire::ExecuteArgs {
        is_write,
        consistency,
        slot: program.slot,
        watched,
        commands: Some(commands),
        arg_lens: Some(lengths),
    };
    tagged!(builder, Op::Execute, args)
}

pub(super) fn decode_execute(
    execute: &wire::Execute<'_>,
    payload: &mut Payload,
    limits: &Limits,
) -> Result<Op, DecodeError> {
    let consistency = if execute.is_write() {
        Access::Write(WriteConsistency::of_wire(wire::WriteConsistency(execute.consistency()))?)
    } else {
        Access::Read(ReadConsistency::of_wire(wire::ReadConsistency(execute.consistency()))?)
    };
    let (listed, lengths) = (execute.commands(), execute.arg_lens());
    let watched = execute.watched();
    let count = |length: usize| u64::try_from(length).unwrap_or(u64::MAX);
    // Only the payload shows whether there is a stamp. Beyond its room, nothing is decoded.
    let without_stamp = within(Oversize::Batch, count(lengths.len()), PROGRAM_ARGS_MAX);
    if lengths.len() > wide(PROGRAM_ARGS_MAX + SESSION_ARGS) {
        without_stamp.clone()?;
    }
    within(Oversize::Batch, watched.map_or(0, |list| count(list.len())), PROGRAM_ARGS_MAX)?;
    if listed.is_empty() {
        return Err(DecodeError::Inconsistent { why: "a program without commands" });
    }
    if execute.slot() >= SLOT_COUNT {
        return Err(DecodeError::Inconsistent { why: "a slot that does not exist" });
    }
    let mut program = Program { slot: execute.slot(), ..Program::default() };
    for it in watched.iter().flatten() {
        within(Oversize::Key, u64::from(it.key_len()), limits.key_bytes_max)?;
        let key = payload.take(it.key_len())?;
        program.watched.push(Watched { namespace: it.namespace(), key, version: it.version() });
    }
    let arg_bytes_max = limits.value_bytes_max.max(limits.key_bytes_max);
    let mut lengths = lengths.iter();
    for command in listed {
        if command.arg_count() == 0 {
            return Err(DecodeError::Inconsistent { why: "a command without a name" });
        }
        if wide(command.arg_count()) > lengths.len() {
            return Err(DecodeError::Inconsistent { why: "fewer arguments than announced" });
        }
        let mut args = Vec::with_capacity(wide(command.arg_count()));
        for length in lengths.by_ref().take(wide(command.arg_count())) {
            within(Oversize::Value, u64::from(length), arg_bytes_max)?;
            args.push(payload.take(length)?);
        }
        program.commands.push(ProgramCommand { namespace: command.namespace(), args });
    }
    if lengths.len() != 0 {
        return Err(DecodeError::Inconsistent { why: "arguments of no command" });
    }
    if program.stamp().is_none() {
        without_stamp?;
    }
    Ok(Op::Execute { program, consistency })
}

pub(super) fn decode_count(count: &wire::Count<'_>) -> Result<Op, DecodeError> {
    let slots = SlotRange { first: count.first_slot(), last: count.last_slot() };
    if slots.last >= SLOT_COUNT || slots.first > slots.last {
        return Err(DecodeError::Inconsistent { why: "not a range of slots" });
    }
    let consistency = ReadConsistency::of_wire(count.consistency())?;
    Ok(Op::Count { slots, consistency })
}
