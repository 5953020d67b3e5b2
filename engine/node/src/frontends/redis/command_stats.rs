//! Calls, time and errors of each command, for `INFO commandstats`. Each core has its own counters.

use std::fmt::Write;
use std::sync::{Arc, LazyLock, Mutex};

use bytes::Bytes;

use crate::driver::meter::{Counter, Operation, PerCore};
use crate::lock;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};

/// A command or subcommand, as the statistics know it.
#[derive(Debug)]
pub(super) struct Command {
    pub name: &'static str,
    pub operation: Operation,
    /// True if the client may ask it to take its time. It is then not slow.
    pub may_wait: bool,
    /// `None` unless the reply says whether the keys exist.
    pub lookup: Option<Lookup>,
    /// The place of its counters.
    number: usize,
}

/// How a reply shows the keys that do not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// There is one key, and the reply is null, empty, or this number.
    One { absent: i64 },
    /// The reply has a value or null for each key.
    Values,
    /// The reply counts the keys that exist.
    Count,
}

struct Commands {
    /// Sorted by name.
    all: Vec<Command>,
    get: usize,
    set: usize,
}

static COMMANDS: LazyLock<Commands> = LazyLock::new(|| {
    let listed = table::all().iter().filter(|spec| !spec.flags.contains(CommandFlags::INTERNAL));
    let mut specs: Vec<&'static CommandSpec> =
        listed.flat_map(|spec| std::iter::once(spec).chain(&spec.subcommands)).collect();
    specs.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    let command = |(number, spec): (usize, &'static CommandSpec)| Command {
        name: &spec.name,
        operation: operation_of(spec),
        may_wait: spec.name == "wait" || spec.flags.contains(CommandFlags::BLOCKING),
        lookup: lookup_of(&spec.name),
        number,
    };
    let all: Vec<Command> = specs.into_iter().enumerate().map(command).collect();
    let [get, set] =
        ["get", "set"].map(|name| all.iter().position(|it| it.name == name).expect("the table has it"));
    Commands { all, get, set }
});

impl Command {
    /// Finds a command by its name in the table of commands.
    pub fn named(name: &str) -> Option<&'static Command> {
        let Commands { all, get, set } = LazyLock::force(&COMMANDS);
        all.get(match name {
            "get" => *get,
            "set" => *set,
            _ => all.binary_search_by(|it| it.name.cmp(name)).ok()?,
        })
    }
}

fn lookup_of(name: &str) -> Option<Lookup> {
    Some(match name {
        "get" | "getdel" | "getex" | "getset" | "dump" | "type" | "hgetall" | "hkeys" | "hvals"
        | "smembers" | "hlen" | "llen" | "scard" | "zcard" => Lookup::One { absent: 0 },
        "ttl" | "pttl" | "expiretime" | "pexpiretime" => Lookup::One { absent: -2 },
        "mget" => Lookup::Values,
        "exists" | "touch" => Lookup::Count,
        _ => return None,
    })
}

fn operation_of(spec: &CommandSpec) -> Operation {
    match &spec.name[..] {
        "get" => Operation::Get,
        "set" | "setex" | "psetex" => Operation::Set,
        "del" | "unlink" => Operation::Delete,
        "exec" | "publish" | "spublish" | "eval" | "evalsha" | "fcall" => Operation::Write,
        "scan" | "keys" | "dbsize" | "randomkey" | "flushdb" | "flushall" => Operation::Scan,
        // Waiting for elements would look like latency.
        _ if !spec.has_keys() || spec.flags.intersects(CommandFlags::BLOCKING | CommandFlags::PUBSUB) => {
            Operation::Other
        }
        _ if spec.flags.contains(CommandFlags::WRITE) => Operation::Write,
        _ => Operation::Read,
    }
}

/// What the statistics and the slow log need to know of a command when its reply is ready.
#[derive(Debug, Default)]
pub(super) struct Trace {
    /// `None` for an unknown command, and for invalid input.
    pub command: Option<&'static Command>,
    pub stage: Stage,
    pub namespace: u8,
    /// The name and at least the arguments that the slow log shows, if the command was run.
    pub args: Vec<Bytes>,
    /// Number of all of them.
    pub arg_count: usize,
}

/// How far a session has taken a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Rejected,
    /// It waits in a transaction.
    Queued,
    Run,
}

/// The counters of one core, by command.
#[derive(Debug)]
pub(super) struct Counts(Box<[Figures<Counter>]>);

#[derive(Clone, Copy, Debug, Default)]
struct Figures<T> {
    calls: T,
    us: T,
    rejected: T,
    failed: T,
    /// Keys that were looked up, and the absent ones among them.
    keys: T,
    misses: T,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts(COMMANDS.all.iter().map(|_| Figures::default()).collect())
    }
}

impl Counts {
    /// Counts a command that was executed.
    pub fn called(&self, command: &Command, us: u64, has_failed: bool) {
        let figures = &self.0[command.number];
        figures.calls.add(1);
        figures.us.add(us);
        figures.failed.add(has_failed.into());
    }

    /// Counts the keys that a command has looked up.
    pub(crate) fn looked_up(&self, command: &Command, keys: u64, misses: u64) {
        let figures = &self.0[command.number];
        figures.keys.add(keys);
        figures.misses.add(misses);
    }

    /// Counts a command that was refused before its execution.
    pub fn rejected(&self, command: &Command) {
        self.0[command.number].rejected.add(1);
    }
}

/// The counters of all cores.
#[derive(Debug, Default)]
pub(super) struct CommandStats {
    cores: PerCore<Counts>,
    /// The totals at the last reset, by command. Only its own core may change a counter.
    at_reset: Mutex<Vec<Figures<u64>>>,
}

impl CommandStats {
    /// Returns the counters for one more core.
    pub(crate) fn add_core(&self) -> Arc<Counts> {
        self.cores.add()
    }

    /// Lets all counts begin at zero again.
    pub fn reset(&self) {
        let mut at_reset = lock(&self.at_reset);
        *at_reset = self.totals();
    }

    /// Returns the lines of `INFO commandstats`.
    pub fn lines(&self) -> String {
        let (at_reset, mut text) = (lock(&self.at_reset), String::new());
        for (command, now) in COMMANDS.all.iter().zip(self.totals()) {
            let then = at_reset.get(command.number).copied().unwrap_or_default();
            let (calls, us) = (now.calls - then.calls, now.us - then.us);
            let (rejected, failed) = (now.rejected - then.rejected, now.failed - then.failed);
            if calls + rejected > 0 {
                let hundredths = u128::from(us) * 100 / u128::from(calls.max(1));
                write!(
                    text,
                    "cmdstat_{}:calls={calls},usec={us},usec_per_call={}.{:02},rejected_calls={rejected},\
                     failed_calls={failed}\r\n",
                    command.name,
                    hundredths / 100,
                    hundredths % 100,
                )
                .expect("writing to a string");
            }
        }
        text
    }

    /// Returns the number of keys that were found, and that of the absent ones.
    pub(crate) fn hits_and_misses(&self) -> (u64, u64) {
        let sum =
            |all: &[Figures<u64>]| all.iter().fold((0, 0), |sum, it| (sum.0 + it.keys, sum.1 + it.misses));
        let at_reset = lock(&self.at_reset);
        let (then, now) = (sum(&at_reset), sum(&self.totals()));
        ((now.0 - then.0).saturating_sub(now.1 - then.1), now.1 - then.1)
    }

    fn totals(&self) -> Vec<Figures<u64>> {
        let mut totals = vec![Figures::<u64>::default(); COMMANDS.all.len()];
        for core in self.cores.all() {
            for (total, own) in totals.iter_mut().zip(core.0.iter()) {
                total.calls += own.calls.get();
                total.us += own.us.get();
                total.rejected += own.rejected.get();
                total.failed += own.failed.get();
                total.keys += own.keys.get();
                total.misses += own.misses.get();
            }
        }
        totals
    }
}
