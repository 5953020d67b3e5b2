//! Combines consecutive calls for one shard, some of which have scripts, into one request.

use net::protocol::{Access, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency};

use super::{Call, batch};
use crate::machine::directive::{self, Space};
use crate::machine::redis::table::{self, CommandFlags};
use crate::scripting::has_scripts;
use crate::scripting::request::{self, Caller};

/// Limits on the calls of a pipeline that share a request with scripts.
const COMMANDS_MAX: usize = 128;
const BYTES_MAX: usize = 256 << 10;
/// Other calls cost more there than in a request of their own. So they join only if they are short, and if a script is among the first few.
const PLAIN_BYTES_MAX: usize = 1024;
const LEADING_MAX: usize = 8;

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
            && !call.spans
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
    let consistency = match { calls }.any(|call| call.writes) {
        true => Access::Write(WriteConsistency::Strong),
        false => Access::Read(ReadConsistency::Linearizable),
    };
    Op::Execute { program: Program { slot: first.slot, watched: Vec::new(), commands }, consistency }
}
