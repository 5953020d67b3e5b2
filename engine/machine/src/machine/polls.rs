//! Writes that often change nothing, such as a pop from an empty list. From feature level 8 on, the Redis ports first send them as a
//! **trial**: a linearizable read that has replies only if no command would write. Otherwise the write itself follows.
//!
//! A trial has no effect, so it needs no session, and the order of a connection is that of any read.

use net::protocol::{
    Access, Answer, Mutation, MutationOutcome, Op, Program, ProgramCommand, ReadConsistency,
};

use super::directive::{self, CALLER, TRY};
use super::names::MULTI;
use super::redis::table::{self, CommandFlags, CommandSpec};

/// The commands that may add data, but are sent to find out whether they do.
const CONDITIONAL: [&str; 11] = [
    "blmove",
    "brpoplpush",
    "hsetnx",
    "lmove",
    "lpushx",
    "msetnx",
    "pfadd",
    "rpoplpush",
    "rpushx",
    "sadd",
    "setnx",
];
/// The replies of most commands that have found nothing to do.
const IDLE_REPLIES: [&[u8]; 4] = [b"_\r\n", b":0\r\n", b"*0\r\n", b"~0\r\n"];
/// Number of requests in a row that must have an effect before a connection stops its trials.
const EFFECTS_MAX: u8 = 2;

/// Decides which requests of a connection get a trial. A failed trial costs a read, so a worker with a full queue gets no trials.
#[derive(Debug, Default)]
pub struct Polls {
    /// Number of the latest polls that seem to have had an effect.
    effects: u8,
}

impl Polls {
    /// Returns the trial for a request of which [`is_poll`] is true, if it is worth one. `namespace` is that of the request.
    pub fn trial(&self, namespace: u8, slot: u16, op: &Op) -> Option<Op> {
        if self.effects >= EFFECTS_MAX {
            return None;
        }
        let mut program = match op {
            Op::Execute { program, .. } => program.clone(),
            Op::Write { mutations, .. } => {
                let delete =
                    |it: &Mutation| ProgramCommand { namespace, args: vec!["DEL".into(), it.key().clone()] };
                Program { slot, watched: Vec::new(), commands: mutations.iter().map(delete).collect() }
            }
            _ => return None,
        };
        program.commands.insert(directive::split(&program).0.len(), directive::new(TRY, []));
        Some(Op::Execute { program, consistency: Access::Read(ReadConsistency::Linearizable) })
    }

    /// Takes the answer to a poll, or to its successful trial. The last reply is only a hint, which changes no result.
    pub fn on_answer(&mut self, answer: &Answer, was_trial: bool) {
        let is_idle = match answer {
            Answer::Executed { replies: Some(all), .. } => {
                IDLE_REPLIES.iter().any(|idle| all.ends_with(idle))
            }
            Answer::Written { outcomes, .. } => {
                outcomes.last() == Some(&MutationOutcome::Deleted { existed: false })
            }
            _ => false,
        };
        self.effects = if was_trial || is_idle { 0 } else { self.effects.saturating_add(1) };
    }
}

/// True for a write without scripts, each of whose commands may change nothing.
pub fn is_poll(op: &Op) -> bool {
    match op {
        Op::Write { mutations, .. } => mutations.iter().all(|it| matches!(it, Mutation::Delete { .. })),
        Op::Execute { program, consistency: Access::Write(_) } => {
            let may_be_idle = |ProgramCommand { args, .. }: &ProgramCommand| {
                let spec = table::lookup(&args[0]).and_then(|spec| spec.leaf(args).ok());
                args[0] != MULTI && spec.is_some_and(|spec| may_change_nothing(spec, args))
            };
            let is_plain =
                [CALLER, directive::TRANSACTION].iter().all(|it| directive::find(program, it).is_none());
            directive::split(program).1.iter().all(may_be_idle) && is_plain
        }
        _ => false,
    }
}

fn may_change_nothing(spec: &CommandSpec, args: &[bytes::Bytes]) -> bool {
    let is_condition =
        |arg: &bytes::Bytes| ["nx", "xx", "ifeq"].iter().any(|it| arg.eq_ignore_ascii_case(it.as_bytes()));
    match spec.name.as_str() {
        "set" => args[3..].iter().any(is_condition),
        // It reports an expiry that it leaves as it is.
        "getex" => false,
        // Only an entry lists the keys of one moment.
        _ if !spec.has_keys() => false,
        _ if spec.flags.contains(CommandFlags::DENYOOM) => CONDITIONAL.contains(&spec.name.as_str()),
        _ => spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE),
    }
}

/// True for a trial.
pub fn is_trial(program: &Program) -> bool {
    directive::find(program, TRY).is_some()
}
