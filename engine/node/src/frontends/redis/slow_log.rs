//! `SLOWLOG`: the latest slow commands of a node, in the format of Redis.
//!
//! The log never contains a password. Other arguments are shown only to users who may read everything that the command
//! could have used.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use net::resp::Value;

use super::command_stats::Trace;
use super::session::{Session, integer, is_about_scripts};
use super::values::{help, number};
use crate::access::User;
use crate::lock;
use crate::machine::redis::NAMESPACES;
use crate::machine::redis::table::{self, CommandFlags};
use crate::width::usize_of;

/// Limits on the arguments of an entry and on the length of each, as in Redis.
pub(super) const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;
/// Limit on the memory of all entries, whatever `slowlog-max-len` says. The oldest ones are dropped.
const BYTES_MAX: usize = 4 << 20;
/// Memory of an entry, and of each argument, in addition to their text.
const OVERHEAD_BYTES: usize = 128;
const REDACTED: Bytes = Bytes::from_static(b"(redacted)");

/// The names of the two parameters of `CONFIG`.
pub(super) const THRESHOLD: &str = "slowlog-log-slower-than";
pub(super) const LENGTH_MAX: &str = "slowlog-max-len";

const HELP: &[&str] = &[
    "GET [<count>]",
    "    Return top <count> entries from the slowlog (default: 10, -1 mean all).",
    "    Entries are made of:",
    "    id, timestamp, time in microseconds, arguments array, client IP and port,",
    "    client name",
    "LEN",
    "    Return the length of the slowlog.",
    "RESET",
    "    Reset the slowlog.",
];

/// The slow log of a node. All cores share it.
#[derive(Debug)]
pub(super) struct SlowLog {
    /// `u64::MAX` turns the log off.
    threshold_us: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The newest first.
    entries: VecDeque<Entry>,
    bytes: usize,
    length_max: usize,
    next_id: u64,
}

/// A command in the slow log, or for `MONITOR`.
#[derive(Debug)]
pub(super) struct Entry {
    id: u64,
    pub wall_us: u64,
    us: u64,
    pub namespace: u8,
    command: &'static str,
    /// The words of the command's name, and its arguments.
    name: Vec<Bytes>,
    args: Vec<Bytes>,
    pub peer: Bytes,
    client_name: Bytes,
}

impl Default for SlowLog {
    /// Creates a log with the defaults of Redis.
    fn default() -> SlowLog {
        let state = State { length_max: 128, ..State::default() };
        SlowLog { threshold_us: AtomicU64::new(10_000), state: Mutex::new(state) }
    }
}

impl SlowLog {
    /// True if a command of this duration belongs into the log.
    pub fn is_slow(&self, us: u64) -> bool {
        us >= self.threshold_us.load(Ordering::Relaxed)
    }

    /// Adds a command of a session that was run. `wall_us` is the time of its end.
    pub fn add(&self, trace: &Trace, us: u64, wall_us: u64, session: &Session) {
        let Some(mut entry) = Entry::new(trace, wall_us, session) else { return };
        let mut state = lock(&self.state);
        (entry.id, entry.us) = (state.next_id, us);
        state.next_id += 1;
        state.bytes += entry.bytes();
        state.entries.push_front(entry);
        state.trim();
    }

    /// Returns the parameters for `CONFIG GET`.
    pub fn parameters(&self) -> [(&'static str, String); 2] {
        let threshold = i64::try_from(self.threshold_us.load(Ordering::Relaxed)).unwrap_or(-1);
        [(THRESHOLD, threshold.to_string()), (LENGTH_MAX, lock(&self.state).length_max.to_string())]
    }

    /// Sets one of the parameters to a value that [`parse`] has returned.
    pub fn set(&self, name: &str, value: u64) {
        if name == THRESHOLD {
            return self.threshold_us.store(value, Ordering::Relaxed);
        }
        let mut state = lock(&self.state);
        state.length_max = usize_of(value);
        state.trim();
    }

    /// Answers `SLOWLOG` for a user. The number of arguments was checked.
    pub fn answer(&self, subcommand: &str, args: &[Bytes], user: Option<&User>) -> Value {
        match (subcommand, &args[2..]) {
            ("get", []) => self.latest(10, user),
            ("get", [count]) => match integer(count) {
                Some(count @ -1..) => self.latest(usize::try_from(count).unwrap_or(usize::MAX), user),
                _ => Value::error("ERR count should be greater than or equal to -1"),
            },
            ("get", _) => Value::error(format!(
                "ERR unknown subcommand or wrong number of arguments for '{}'. Try SLOWLOG HELP.",
                String::from_utf8_lossy(&args[1])
            )),
            ("len", _) => number(lock(&self.state).entries.len()),
            ("reset", _) => {
                let mut state = lock(&self.state);
                (state.entries, state.bytes) = (VecDeque::new(), 0);
                Value::OK
            }
            _ => help("SLOWLOG", HELP),
        }
    }

    fn latest(&self, count: usize, user: Option<&User>) -> Value {
        let reply = |entry: &Entry| {
            Value::Array(vec![
                number(entry.id),
                number(entry.wall_us / 1_000_000),
                number(entry.us),
                Value::Array(entry.words(user).into_iter().map(Value::Bulk).collect()),
                Value::Bulk(entry.peer.clone()),
                Value::Bulk(entry.client_name.clone()),
            ])
        };
        Value::Array(lock(&self.state).entries.iter().take(count).map(reply).collect())
    }
}

impl State {
    fn trim(&mut self) {
        while (self.entries.len() > self.length_max || self.bytes > BYTES_MAX)
            && let Some(oldest) = self.entries.pop_back()
        {
            self.bytes -= oldest.bytes();
        }
    }
}

impl Entry {
    /// Copies a command of a session; `None` if it is unknown.
    pub fn new(trace: &Trace, wall_us: u64, session: &Session) -> Option<Entry> {
        let (command, namespace) = (trace.command?.name, trace.namespace);
        let mut name = shown(command, trace);
        let args = name.split_off(command.split('|').count().min(name.len()));
        let (peer, client_name) = (session.row.peer.clone().into(), session.name.clone().into());
        Some(Entry { id: 0, wall_us, us: 0, namespace, command, name, args, peer, client_name })
    }

    /// Returns the name and the arguments, as far as a user may see them.
    pub fn words(&self, user: Option<&User>) -> Vec<Bytes> {
        let may_read = user.is_some_and(|user| self.is_open_to(user));
        let args = self.args.iter().map(|arg| if may_read { arg.clone() } else { REDACTED });
        self.name.iter().cloned().chain(args).collect()
    }

    /// True if a user may see the arguments.
    fn is_open_to(&self, user: &User) -> bool {
        let Some(spec) = table::named(self.command.as_bytes()) else { return false };
        let reads = |database| user.check_scan(database, b"", true).is_ok();
        let reads_messages = || user.has_channel(b"*", true) && user.check("subscribe").is_ok();
        let may_run = || user.check(self.command).is_ok();
        match spec.flags {
            flags if flags.contains(CommandFlags::PUBSUB) => reads_messages() && reads(self.namespace),
            // A script may select any database, and publish.
            _ if is_about_scripts(spec) => {
                (0..NAMESPACES).all(reads) && reads_messages() && (spec.has_keys() || may_run())
            }
            // It may name a key of another database.
            _ if self.command == "copy" => (0..NAMESPACES).all(reads),
            flags if flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE) => reads(self.namespace),
            _ => reads(self.namespace) && may_run(),
        }
    }

    pub fn bytes(&self) -> usize {
        let texts = self.name.iter().chain(&self.args).chain([&self.peer, &self.client_name]);
        OVERHEAD_BYTES + texts.map(|text| OVERHEAD_BYTES + text.len()).sum::<usize>()
    }
}

/// Parses the value of a parameter. The error is the reason, in the words of Redis.
pub(super) fn parse(name: &str, value: &[u8]) -> Result<u64, String> {
    let least = if name == THRESHOLD { -1 } else { 0 };
    match integer(value) {
        None => Err("argument couldn't be parsed into an integer".to_owned()),
        Some(value) if value < least => {
            Err(format!("argument must be between {least} and {} inclusive", i64::MAX))
        }
        Some(value) => Ok(u64::try_from(value).unwrap_or(u64::MAX)),
    }
}

/// Returns short copies of the words of a command. The originals would keep their receive buffer in memory.
fn shown(command: &str, trace: &Trace) -> Vec<Bytes> {
    let count = if trace.arg_count > ARGS_MAX { ARGS_MAX - 1 } else { trace.arg_count };
    let copy = |(at, arg): (usize, &Bytes)| match arg.len().saturating_sub(ARG_BYTES_MAX) {
        _ if may_be_secret(command, &trace.args, at) => REDACTED,
        0 => Bytes::copy_from_slice(arg),
        more => Bytes::from([&arg[..ARG_BYTES_MAX], format!("... ({more} more bytes)").as_bytes()].concat()),
    };
    let mut words: Vec<Bytes> = trace.args.iter().take(count).enumerate().map(copy).collect();
    if count < trace.arg_count {
        words.push(format!("... ({} more arguments)", trace.arg_count - count).into());
    }
    words
}

/// True if an argument may be a password. The client may have put it in the wrong place.
fn may_be_secret(command: &str, args: &[Bytes], at: usize) -> bool {
    let is = |at: usize, word: &str| args[at].eq_ignore_ascii_case(word.as_bytes());
    match command {
        "auth" => at > 0,
        "hello" => at > 2 || (at == 2 && !is(at, "auth")) || (at == 1 && args[at].len() > 1),
        "acl|setuser" | "acl|dryrun" => at > 1,
        "config|set" => at > 1 && ![THRESHOLD, LENGTH_MAX].into_iter().any(|name| is(at - at % 2, name)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_open_only_to_users_who_may_read_what_they_concern() {
        let commands = ["set", "publish", "ssubscribe", "evalsha", "function|load", "acl|deluser"];
        for (rules, open) in [
            ("~* db=0 resetchannels +@read +slowlog", &["set"][..]),
            ("~* &news +@all", &["set", "acl|deluser"]),
            ("~* &* db=0 +@read +@pubsub", &["set", "publish", "ssubscribe"]),
            ("~* &* +@read +@pubsub", &["set", "publish", "ssubscribe", "evalsha"]),
            ("~* &* +@all", &commands),
            ("+metrics +slowlog", &[]),
        ] {
            let user = User::parse(rules).unwrap();
            let is_open = |&command: &&'static str| {
                let (name, args, peer, client_name) = Default::default();
                Entry { id: 0, wall_us: 0, us: 0, namespace: 0, command, name, args, peer, client_name }
                    .is_open_to(&user)
            };
            assert_eq!(commands.into_iter().filter(is_open).collect::<Vec<_>>(), open, "{rules}");
        }
    }
}
