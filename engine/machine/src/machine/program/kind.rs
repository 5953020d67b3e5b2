//! What a logged program is: its kind, and the directives before its commands.

use std::iter::Peekable;

use bytes::Bytes;

use super::NEVER;
use crate::machine::MachineEntry;
use crate::machine::command::Program;
use crate::machine::directive::{self, Space};
use crate::machine::flush::Flush;
use crate::machine::replay::Replay;

/// How the state machine applies a program.
pub(super) enum ProgramKind {
    /// It removes all keys of a database.
    Flush(Flush),
    /// It stores the results that the leader has [computed](crate::machine::computed).
    Computed,
    /// It is a step of a transaction across shards.
    Step,
    /// It runs its commands, as its [`Directives`] say.
    Commands,
}

impl ProgramKind {
    #[inline]
    pub fn of(entry: &MachineEntry, program: &Program<'_>) -> ProgramKind {
        match Flush::of(entry, program) {
            Some(flush) => ProgramKind::Flush(flush),
            None if program.is_computed() => ProgramKind::Computed,
            None if program.is_step() => ProgramKind::Step,
            None => ProgramKind::Commands,
        }
    }
}

/// The time at which a script ran, the offset of the wall clock then, and its replies.
pub(super) type Script = (u64, i64, Bytes);

/// The directives at the start of a program's commands.
pub(in crate::machine) struct Directives {
    pub space: Space,
    /// The script whose writes the commands are.
    pub script: Option<Script>,
    /// The follower that has sent the commands.
    pub replay: Option<Box<Replay>>,
}

impl Directives {
    /// Takes them from the commands.
    pub fn take(
        program: &Program<'_>,
        commands: &mut Peekable<impl Iterator<Item = (u8, Vec<Bytes>)>>,
    ) -> Directives {
        let (mut space, mut script, mut replay) = (Space::Sharded, None, None);
        let leads = |(_, args): &(u8, Vec<Bytes>)| {
            program.level.has_redis_types() && directive::is_directive(&args[0])
        };
        while let Some((namespace, args)) = commands.next_if(leads) {
            space = Space::named(&args[0]).unwrap_or(space);
            if args[0] == directive::REPLAY {
                replay = Replay::decode(namespace, &args).map(Box::new);
            }
            if let [name, times, replies] = &args[..]
                && name == directive::SCRIPTED
            {
                let times = times.as_chunks().0;
                let ahead_ms = times.get(1).copied().map_or(0, i64::from_le_bytes);
                script =
                    times.first().map(|time_ms| (u64::from_le_bytes(*time_ms), ahead_ms, replies.clone()));
            }
        }
        Directives { space, script, replay }
    }
}

/// What it means for later copies of a program that its watches have failed.
#[derive(PartialEq, Eq)]
pub(super) enum Fate {
    /// They fail too, because a version never returns. Steps of transactions have their own protection.
    Settled,
    /// They must be stopped. The client learns that nothing was executed, but a watched key may become absent again.
    Remember,
    /// The leader runs the script again, with the same stamp.
    RunsAgain,
}

impl Fate {
    #[cold]
    pub fn of(entry: &MachineEntry, program: &Program<'_>) -> Fate {
        let watches = |version| program.watched().any(|it| it.version == version);
        let is_script =
            Directives::take(program, &mut program.commands_in(&entry.payload).peekable()).script.is_some();
        if is_script && !watches(NEVER) {
            Fate::RunsAgain
        } else if program.level.remembers_failed_watches() && !program.is_step() && watches(0) {
            Fate::Remember
        } else {
            Fate::Settled
        }
    }
}
