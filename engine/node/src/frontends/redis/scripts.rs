//! `EVAL`, `FCALL` and their variants become programs with scripts, which the gateway completes. `SCRIPT` and `FUNCTION`
//! become tasks.

use bytes::Bytes;
use net::protocol::{Access, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency};

use super::action::{self, Action, Call, Slots};
use super::batch;
use super::session::{Node, Session};
use super::values::help;
use crate::machine::directive::{self, Space};
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::scripting::has_scripts;
use crate::scripting::request::{self, Caller};

/// Limits on the calls of a pipeline that share a request with scripts.
const COMMANDS_MAX: usize = 128;
const BYTES_MAX: usize = 256 << 10;
/// Other calls cost more there than in a request of their own. So they join only if they are short, and if a script is among the first few.
const PLAIN_BYTES_MAX: usize = 1024;
const LEADING_MAX: usize = 8;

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
        let call = self.program(commands, Vec::new(), false, slot, Slots::One(slot), node);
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
        call.touches.write |= commands.iter().any(|it| matches!(request::naming(&it.args), Some((_, false))));
        // Only the leader runs scripts.
        *consistency = match call.touches.write {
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

fn program_of(call: &Call) -> Option<&Program> {
    if let Op::Execute { program, .. } = &call.op { Some(program) } else { None }
}

/// Returns how many of the first calls may share a request with scripts; 0 if none of these has one.
/// `may_join` chooses among the calls without scripts.
pub(super) fn count<'a>(
    calls: impl Iterator<Item = &'a Call> + Clone,
    may_join: impl Fn(&Call) -> bool,
) -> usize {
    let scripted = |call: &'a Call| program_of(call).filter(|_| has_scripts(&call.op));
    let (Some(first), Some(model)) =
        (calls.clone().next(), calls.clone().take(LEADING_MAX).find_map(scripted))
    else {
        return 0;
    };
    let (space, caller, mut bytes) = (Space::of(model), Caller::of(model), 0);
    let joins = |call: &&'a Call| {
        let (own_bytes, commands) = match scripted(call) {
            Some(program) => {
                let own = Caller::of(program);
                let is_alike =
                    (own.rules, own.version) == (caller.rules, caller.version) && program.watched.is_empty();
                (is_alike.then(|| program.payload_bytes()), directive::split(program).1)
            }
            None => (
                batch::step_bytes(call).filter(|it| *it <= PLAIN_BYTES_MAX && may_join(call)),
                program_of(call).map_or(&[][..], |program| directive::split(program).1),
            ),
        };
        let is_short = has_scripts(&call.op) || commands.iter().all(is_short);
        let is_in_slot =
            commands.is_empty() || request::slot_of_step(space, commands, first.slot) == call.slot;
        bytes += own_bytes.unwrap_or(0);
        own_bytes.is_some()
            && bytes <= BYTES_MAX
            && is_short
            && is_in_slot
            // Any node of a cluster takes those, but not a batch that has keys too.
            && (space != Space::Sharded || is_keyless(call) == is_keyless(first))
            && !matches!(call.touches.slots, Slots::Many(_))
    };
    let count = calls.clone().take(COMMANDS_MAX).take_while(joins).count();
    if calls.take(count).any(|call| has_scripts(&call.op)) { count } else { 0 }
}

fn is_keyless(call: &Call) -> bool {
    program_of(call).is_some_and(request::is_keyless)
}

/// True for a command on keys that does not come near the limits of a script, which it would not have on its own.
fn is_short(command: &ProgramCommand) -> bool {
    table::lookup(&command.args[0]).is_some_and(|spec| {
        let is_fast = spec.flags.contains(CommandFlags::FAST)
            || ["set", "setex", "psetex", "del"].contains(&&spec.name[..]);
        is_fast && spec.has_keys() && !spec.flags.intersects(CommandFlags::INTERNAL | CommandFlags::BLOCKING)
    })
}

/// Combines calls that [`count`] allows. The shard may execute only the first ones.
pub(super) fn combine<'a>(calls: impl Iterator<Item = &'a Call> + Clone) -> Op {
    let scripted = calls.clone().find_map(|call| program_of(call).filter(|_| has_scripts(&call.op)));
    let (first, model) = calls.clone().next().zip(scripted).expect("a batch with scripts");
    let mut commands = Vec::from_iter(Space::of(model).directive());
    commands.push(request::pipeline_of(Caller::of(model)));
    calls.clone().for_each(|call| batch::add_step(call, &mut commands));
    let consistency = match { calls }.any(|call| call.touches.write) {
        true => Access::Write(WriteConsistency::Strong),
        false => Access::Read(ReadConsistency::Linearizable),
    };
    Op::Execute { program: Program { slot: first.slot, watched: Vec::new(), commands }, consistency }
}
