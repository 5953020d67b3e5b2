//! `EVAL`, `FCALL` and their variants become programs with scripts, which the gateway completes. `SCRIPT` and `FUNCTION`
//! become tasks.

use bytes::Bytes;
use net::protocol::{Access, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency};

use super::action::{Action, Call, Slots};
use super::session::{Node, Session};
use super::step::{Job, Step};
use super::values::help;
use crate::machine::directive;
use crate::machine::redis::table::{CommandFlags, CommandSpec};
use crate::scripting::request::{self, Caller};

/// Limits on the scripts of a pipeline that share a request.
const COMMANDS_MAX: usize = 128;
const BYTES_MAX: usize = 256 << 10;

const SCRIPT_HELP: &[&str] = &[
    "EXISTS <sha1> [<sha1> ...]",
    "    Return for each hash whether EVALSHA finds its script.",
    "FLUSH [ASYNC|SYNC]",
    "    Remove all scripts, on all nodes.",
    "KILL",
    "    Stop the scripts and functions that have been running for long. They have no effect.",
    "LOAD <script>",
    "    Store a script for all nodes, and return its hash.",
];
const FUNCTION_HELP: &[&str] = &[
    "LOAD [REPLACE] <FUNCTION CODE>",
    "    Store a library for all nodes, and return its name.",
    "DELETE <LIBRARY NAME>",
    "    Remove a library.",
    "LIST [LIBRARYNAME PATTERN] [WITHCODE]",
    "    Return the libraries and their functions.",
    "STATS",
    "    Return the numbers of libraries and functions.",
    "KILL",
    "    Stop the scripts and functions that have been running for long. They have no effect.",
    "FLUSH [ASYNC|SYNC]",
    "    Remove all libraries.",
    "DUMP",
    "    Return all libraries as a payload for FUNCTION RESTORE.",
    "RESTORE <PAYLOAD> [FLUSH|APPEND|REPLACE]",
    "    Load the libraries of a payload. FLUSH removes all others, APPEND (the default) fails if one exists, and",
    "    REPLACE replaces those that exist.",
];

/// A `SCRIPT` or `FUNCTION` command.
#[derive(Debug)]
pub(crate) struct Task {
    pub(super) spec: &'static CommandSpec,
    pub(super) args: Vec<Bytes>,
}

impl Task {
    /// True if the command may change the stored scripts or functions.
    pub(crate) fn writes(&self) -> bool {
        self.spec.flags.contains(CommandFlags::WRITE)
            || matches!(&self.spec.name[..], "script|load" | "script|flush")
    }
}

impl Session {
    /// Returns the step for a command of the group `scripting`, outside of a transaction.
    pub(super) fn script(&mut self, spec: &'static CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Step {
        match &spec.name[..] {
            "script|help" => return help("SCRIPT", SCRIPT_HELP).into(),
            "function|help" => return help("FUNCTION", FUNCTION_HELP).into(),
            name if name.contains('|') => return Step::Job(Job::Script(Task { spec, args })),
            _ => {}
        }
        let slot = match request::keys_of(&args).and_then(|keys| self.slot_of_keys(keys.iter())) {
            Ok(slot) => slot.unwrap_or(0),
            Err(error) => return error.into(),
        };
        let commands = vec![ProgramCommand { namespace: self.namespace, args }];
        let call = self.program(commands, Vec::new(), false, slot, Slots::One(slot), node);
        Action::Call(self.with_caller(call, true)).into()
    }

    /// Makes a program with scripts of a transaction.
    pub(super) fn scripted(&mut self, call: Call) -> Call {
        self.with_caller(call, false)
    }

    fn with_caller(&mut self, mut call: Call, is_pipeline: bool) -> Call {
        let Op::Execute { program, consistency } = &mut call.op else {
            unreachable!("scripts run in programs")
        };
        let (directives, commands) = directive::split(program);
        call.touches.write |= commands.iter().any(|it| matches!(request::naming(&it.args), Some((_, false))));
        // Only the leader runs scripts.
        *consistency = match call.touches.write {
            true => Access::Write(WriteConsistency::Strong),
            false => Access::Read(ReadConsistency::Linearizable),
        };
        // A user that was removed in this moment has no rights.
        let nobody = crate::access::User::default();
        let caller = request::caller(Some(self.caller.user().unwrap_or(&nobody)), self.version, is_pipeline);
        program.commands.insert(directives.len(), caller);
        call
    }
}

fn program_of(call: &Call) -> Option<&Program> {
    if let Op::Execute { program, .. } = &call.op { Some(program) } else { None }
}

/// Returns how many of the first calls may share a request. The first one has scripts.
pub(super) fn count<'a>(mut calls: impl Iterator<Item = &'a Call>) -> usize {
    let Some(first) = calls.next().and_then(program_of).filter(|first| Caller::of(first).is_pipeline) else {
        return 1;
    };
    let mut bytes = first.payload_bytes();
    let joins = |call: &&Call| {
        program_of(call).is_some_and(|other| {
            bytes += other.payload_bytes();
            bytes <= BYTES_MAX
                && other.slot == first.slot
                && directive::split(other).0 == directive::split(first).0
        })
    };
    1 + calls.take(COMMANDS_MAX - 1).take_while(joins).count()
}

/// Combines calls that [`count`] allows. The shard may execute only the first ones.
pub(super) fn combine<'a>(mut calls: impl Iterator<Item = &'a Call>) -> Op {
    let mut op = calls.next().expect("a batch has calls").op.clone();
    let Op::Execute { program, consistency } = &mut op else { unreachable!("scripts run in programs") };
    for call in calls {
        program.commands.extend(program_of(call).and_then(|other| other.commands.last()).cloned());
        if call.touches.write {
            *consistency = Access::Write(WriteConsistency::Strong);
        }
    }
    op
}
