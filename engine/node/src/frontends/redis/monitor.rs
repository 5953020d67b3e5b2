//! `MONITOR`: the commands that the Redis connections of a node start, in the format of Redis.
//!
//! All monitors read one queue, which is empty while there are none. Its entries are those of the slow log: they are as
//! short, contain no password, and show their arguments to the same users.
//!
//! Invariant: a monitor gets every entry, or learns that it has fallen behind.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use net::resp::Value;

use super::session::Session;
use super::slow_log::Entry;
use crate::access::User;
use crate::lock;
use crate::machine::redis::table::{self, CommandFlags};
use crate::width::{u64_of, usize_of};

/// Limit on the memory of the queue. The oldest entries are dropped.
const BYTES_MAX: usize = 8 << 20;

/// The monitors of a node. All cores share them.
#[derive(Debug, Default)]
pub(super) struct Monitors {
    /// Spares all commands the lock.
    is_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Wakes each monitor, by the id of its connection.
    bells: BTreeMap<u64, flume::Sender<()>>,
    entries: VecDeque<Arc<Entry>>,
    /// The position of the first entry.
    first: u64,
    bytes: usize,
}

impl Monitors {
    /// True if the node has a monitor.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Adds a connection. Returns the position of its first entry, and a channel that has a message after each new entry.
    pub fn enter(&self, id: u64) -> (u64, flume::Receiver<()>) {
        let (bell, news) = flume::bounded(1);
        let mut state = lock(&self.state);
        state.bells.insert(id, bell);
        self.is_used.store(true, Ordering::Relaxed);
        (state.first + u64_of(state.entries.len()), news)
    }

    /// Removes a connection.
    pub fn leave(&self, id: u64) {
        let mut state = lock(&self.state);
        state.bells.remove(&id);
        if state.bells.is_empty() {
            *state = State::default();
            self.is_used.store(false, Ordering::Relaxed);
        }
    }

    /// Adds the last command of a session, unless it was refused or, as in Redis, is administrative.
    #[cold]
    pub fn add(&self, session: &Session, wall_us: u64) {
        let trace = &session.trace;
        let spec = trace.command.and_then(|command| table::named(command.name.as_bytes()));
        if trace.args.is_empty() || spec.is_none_or(|spec| spec.flags.contains(CommandFlags::ADMIN)) {
            return;
        }
        let Some(entry) = Entry::new(trace, wall_us, session) else { return };
        let mut state = lock(&self.state);
        if state.bells.is_empty() {
            return;
        }
        state.bytes += entry.bytes();
        state.entries.push_back(Arc::new(entry));
        while state.bytes > BYTES_MAX
            && let Some(oldest) = state.entries.pop_front()
        {
            state.bytes -= oldest.bytes();
            state.first += 1;
        }
        for bell in state.bells.values() {
            let _ = bell.try_send(());
        }
    }

    /// True if the entry at a position was dropped.
    pub(crate) fn has_dropped(&self, position: u64) -> bool {
        position < lock(&self.state).first
    }

    /// Returns the entry at a position as a user may see it; `None` if the queue does not have it.
    pub fn line(&self, position: u64, user: &User) -> Option<Value> {
        let state = lock(&self.state);
        let entry = Arc::clone(state.entries.get(usize_of(position.checked_sub(state.first)?))?);
        drop(state);
        let (seconds, us) = (entry.wall_us / 1_000_000, entry.wall_us % 1_000_000);
        let peer = String::from_utf8_lossy(&entry.peer);
        let mut line = format!("{seconds}.{us:06} [{} {peer}]", entry.namespace);
        entry.words(Some(user)).iter().for_each(|word| append_quoted(&mut line, word));
        Some(Value::Simple(line.into()))
    }
}

/// Appends a space and a word, with the escapes of Redis.
fn append_quoted(line: &mut String, word: &[u8]) {
    line.push_str(" \"");
    for &byte in word {
        match byte {
            b'\'' => line.push('\''),
            0x07 => line.push_str("\\a"),
            0x08 => line.push_str("\\b"),
            _ => write!(line, "{}", byte.escape_ascii()).expect("writing to a string"),
        }
    }
    line.push('"');
}
