//! `EVAL`, `FCALL` and their variants become programs with scripts, which the gateway completes. `SCRIPT` and `FUNCTION`
//! become tasks.

use bytes::Bytes;
use net::protocol::{Access, Op, ProgramCommand, ReadConsistency, WriteConsistency};

use super::action::{self, Action};
use super::session::{Node, Session};
use super::values::help;
use crate::machine::directive;
use crate::machine::redis::table::{CommandFlags, CommandSpec};
use crate::pipeline::Call;
use crate::scripting::request;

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
    /// Returns the action for a command of the group `scripting` that is not part of a transaction's program.
    pub(super) fn script(&mut self, spec: &'static CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Action {
        match &spec.name[..] {
            "script|help" => return help("SCRIPT", SCRIPT_HELP).into(),
            "function|help" => return help("FUNCTION", FUNCTION_HELP).into(),
            name if name.contains('|') => return Action::Task(action::Task::Script(Task { spec, args })),
            _ => {}
        }
        let slot = match request::keys_of(&args).and_then(|keys| self.slot_of_keys(keys.iter())) {
            Ok(slot) => slot,
            Err(error) => return error.into(),
        };
        let commands = vec![ProgramCommand { namespace: self.namespace, args }];
        // In Redis Cluster, a script without keys may use those of its node.
        let (may_move, slot) = (self.cluster && slot.is_none(), slot.unwrap_or(0));
        let call = self.program(commands, Vec::new(), false, (slot, false), node);
        let call = self.with_caller(call, true, true);
        if may_move { Action::Task(action::Task::Keyless(Box::new(call))) } else { Action::Call(call) }
    }

    /// Makes a program with scripts of a transaction. Without scripts of the client, all its commands are permitted already.
    pub(super) fn scripted(&mut self, call: Call, has_client_scripts: bool) -> Call {
        self.with_caller(call, false, has_client_scripts)
    }

    fn with_caller(&mut self, mut call: Call, is_pipeline: bool, checks_user: bool) -> Call {
        let Op::Execute { program, consistency } = &mut call.op else {
            unreachable!("scripts run in programs")
        };
        let (directives, commands) = directive::split(program);
        call.writes |= commands.iter().any(|it| matches!(request::naming(&it.args), Some((_, false))));
        // Only the leader runs scripts.
        *consistency = match call.writes {
            true => Access::Write(WriteConsistency::Strong),
            false => Access::Read(ReadConsistency::Linearizable),
        };
        // A user that was removed in this moment has no rights.
        let nobody = crate::access::User::default();
        let user = Some(self.caller.user().unwrap_or(&nobody)).filter(|_| checks_user);
        let caller = request::caller(user, self.version, is_pipeline);
        program.commands.insert(directives.len(), caller);
        call
    }
}
