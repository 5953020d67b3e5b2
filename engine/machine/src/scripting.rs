//! Runs Lua scripts on the state of a leader, and turns them into ordinary programs.
//!
//! Lua never enters the log: an endless script would stop all replicas, and a script may depend on its node. The leader
//! runs a [`Task`] with a [`Runner`], and proposes for each script the keys that it read as watches, the commands that
//! wrote, its time and its reply. `core::requests::scripts` decides when. This module has no thread and reads no clock.
//!
//! ```text
//!   request    the form of a program with scripts
//!   runner     runs the programs of a task, one after the other
//!   host       the commands of one program: permissions, limits, and what goes into the log
//!   view       the stored state under the changes of earlier scripts; records what was read
//!   permit     allows one script of a core to exceed the size of an entry
//!   library    SCRIPT and FUNCTION, on the stored scripts and functions
//!   texts      a bounded cache of source texts
//! ```
//!
//! Invariants:
//! - A task changes nothing but its overlay, its permit and the least next `TIME`, so it can be dropped or repeated at any
//!   point.
//! - Every key that a script read is watched. The rows of a collection are covered by its head. The set of keys (`KEYS`)
//!   cannot be watched, so a script sees it only on an empty overlay, and relies on the latch of its slot.
//! - A script's entry has a time at which the same keys and fields have expired as it has seen: versions do not show that.
//! - The overlay may contain changes that never take effect. A script that read it gets its reply only from the log.

mod host;
pub mod library;
mod permit;
pub mod request;
mod runner;
pub mod texts;
mod view;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use net::protocol::{Program, ProgramCommand, Watched};
use net::resp::{self, Value, Version};
use script::Stop;

pub use host::{OUTSIDE, SLOT_MARK};
pub use permit::Permit;
pub use request::has_scripts;
pub use runner::{Receivers, Runner, Subscriptions};
pub use view::Overlay;

use crate::cluster::level::Level;
use crate::machine;
use crate::machine::directive::{self, Space};
use crate::machine::redis::resp2;
use crate::store::{Need, StorageEngine};

/// The bit of the versions that values have in an overlay, until the index of their entry is known.
pub const PROVISIONAL: u64 = 1 << 61;
const _: () = assert!(machine::NEVER == PROVISIONAL - 1);

/// Programs of one shard that a script thread is to run.
pub struct Task {
    pub shard: u32,
    pub engine: Arc<dyn StorageEngine>,
    /// The programs, and whether each may write.
    pub programs: Vec<(Arc<Program>, bool)>,
    /// The version of what the first program writes; the next ones count on. It also identifies the task.
    pub first_version: u64,
    pub overlay: Overlay,
    pub conditions: Conditions,
    pub control: Arc<Control>,
    /// The least shard's time that `TIME` may use next. All tasks of one leadership share it.
    pub next_time_us: Arc<AtomicU64>,
    pub permit: Permit,
}

impl Task {
    /// Reads the declared keys of the present program and the next ones into the cache, side by side, unless that was done.
    /// `need` is that of a lookup which has missed. Their scripts probably need as much.
    fn read_ahead(&self, need: Need) {
        let end = if need == Need::Start { &self.control.starts_end } else { &self.control.values_end };
        let (mut next, mut keys) = (self.control.position.load(Ordering::Relaxed), Vec::new());
        if next < end.load(Ordering::Relaxed) {
            return;
        }
        while keys.len() < machine::WINDOW_KEYS_MAX
            && let Some((program, _)) = self.programs.get(next)
        {
            let (space, room) = (Space::of(program), machine::WINDOW_KEYS_MAX - keys.len());
            let commands = directive::split(program).1.iter();
            let declared = commands.flat_map(|it| machine::keys_read_by(space, it.namespace, &it.args[..]));
            keys.extend(declared.take(room).map(|(key, most)| (key, need.min(most))));
            next += 1;
        }
        end.store(next, Ordering::Relaxed);
        keys.sort_unstable();
        keys.dedup();
        // One key has nothing to overlap with.
        if keys.len() > 1 {
            self.engine.get_many(&keys, &mut |_, _| ());
        }
    }

    /// Returns the time of day for `TIME`, `elapsed` after the task began. It rises with each call, because scripts use
    /// it as a unique name.
    fn time_us(&self, elapsed: Duration) -> u64 {
        let Conditions { now_ms, rest_us, ahead_ms, .. } = self.conditions;
        let passed_us = rest_us + u64::try_from(elapsed.as_micros()).unwrap_or(0);
        self.next_time_us.fetch_max(now_ms.saturating_mul(1000).saturating_add(passed_us), Ordering::Relaxed);
        let time_us = self.next_time_us.fetch_add(1, Ordering::Relaxed);
        time_us.saturating_add_signed(ahead_ms.saturating_mul(-1000))
    }
}

/// The times and limits of a task.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    /// The shard's time, and its lead over the wall clocks.
    pub now_ms: u64,
    pub ahead_ms: i64,
    /// The microseconds by which the task begins after `now_ms`.
    pub rest_us: u64,
    /// The state machine's clock. An expiry after it is not in the log yet.
    pub applied_ms: u64,
    /// True if the time of the log stays at `now_ms` until the script is in it, so that no key expires.
    pub is_time_stopped: bool,
    pub level: Level,
    pub key_bytes_max: usize,
    pub value_bytes_max: usize,
    pub entry_bytes_max: usize,
}

impl Conditions {
    /// Returns the length of replies for which a node plans as for any answer.
    fn usual_replies_bytes(&self) -> usize {
        2 * self.value_bytes_max
    }
}

/// What other threads can see and change of a running task.
#[derive(Debug, Default)]
pub struct Control {
    /// The position of the program that runs now.
    position: AtomicUsize,
    /// The positions of the first programs whose keys were not read ahead: their starts, and their whole values.
    starts_end: AtomicUsize,
    values_end: AtomicUsize,
    is_slow: AtomicBool,
    is_killed: AtomicBool,
}

impl Control {
    /// Allows [`Self::kill_if_slow`]. A slow task starts no further program, so a kill hits the slow one.
    pub fn note_slow(&self) {
        self.is_slow.store(true, Ordering::Relaxed);
    }

    /// Returns the position of the program that runs now, if it is slow.
    pub fn slow_position(&self) -> Option<usize> {
        self.is_slow.load(Ordering::Relaxed).then(|| self.position.load(Ordering::Relaxed))
    }

    /// Stops the script that runs now, if it is slow. Returns true if it is.
    pub fn kill_if_slow(&self) -> bool {
        let is_slow = self.is_slow.load(Ordering::Relaxed);
        self.is_killed.fetch_or(is_slow, Ordering::Relaxed);
        is_slow
    }

    /// Stops the task as soon as it looks, and returns the position of its present program.
    pub fn abandon(&self) -> usize {
        self.is_killed.store(true, Ordering::Relaxed);
        self.position.load(Ordering::Relaxed)
    }
}

/// The result of a [`Task`].
pub struct Done {
    pub shard: u32,
    pub first_version: u64,
    /// The results of the first programs. The others have not run.
    pub results: Vec<Ran>,
    /// The overlay with their changes; `None` if it is lost.
    pub overlay: Option<Overlay>,
    pub permit: Permit,
}

impl Done {
    /// Returns the result of a task that was given up while its program at `position` ran.
    pub fn abandoned(shard: u32, first_version: u64, position: usize, error: Value) -> Done {
        let results = std::iter::repeat_with(|| Ran::Again).take(position).chain([Ran::Stopped(error)]);
        Done { shard, first_version, results: results.collect(), overlay: None, permit: Permit::default() }
    }

    /// Discards the effect of the last program if it has not noticed a kill, whose sender was told that it has none.
    pub fn heed_kill(&mut self, control: &Control) {
        // The runner takes the kill back when it has stopped a command of a pipeline.
        if control.is_killed.load(Ordering::Relaxed)
            && let Some(last) = self.results.last_mut().filter(|last| !matches!(last, Ran::Stopped(_)))
        {
            (*last, self.overlay) = (Ran::Stopped(Stop::Killed.reply()), None);
        }
    }
}

/// The result of one program.
#[derive(Debug)]
pub enum Ran {
    Executed(Executed),
    /// It has no effect, and each of its commands gets this error.
    Stopped(Value),
    /// It must run again on an empty overlay, or because a purge has changed a hash while it was read.
    Again,
    /// It must run again alone: a key that it has read expires too early, or it needs the permit, which is taken.
    Alone,
    /// The state could not be read. That is no damage if a key that it read has expired meanwhile.
    Unreadable {
        error: machine::ReadError,
        valid_until_ms: u64,
    },
}

/// What a program has done.
#[derive(Debug)]
pub struct Executed {
    /// The keys that it read. Their versions may be [`PROVISIONAL`].
    pub watched: Vec<Watched>,
    /// The commands that wrote.
    pub writes: Vec<ProgramCommand>,
    /// True if a plain command, or the first write of a script, adds data. As in Redis, later writes of a script do not
    /// count: it may delete a job, and store its result.
    pub adds_data: bool,
    pub time_ms: u64,
    pub ahead_ms: i64,
    /// `None` if a key has changed that the client watches.
    pub replies: Option<Bytes>,
    /// The shard's time until which what it read is certainly the applied state; 0 if only the log can tell.
    pub valid_until_ms: u64,
    /// The times that its entry may have: each key and field that it saw is then as expired as it was in the run.
    pub entry_ms: Range<u64>,
    /// From this time on, a purge may give a key that it read from the overlay the version that it expects there.
    pub purge_ms: u64,
}

impl Executed {
    /// Returns the result of a program that has read and written nothing.
    pub(crate) fn with_replies(replies: Bytes) -> Executed {
        Executed {
            watched: Vec::new(),
            writes: Vec::new(),
            adds_data: false,
            time_ms: 0,
            ahead_ms: 0,
            replies: Some(replies),
            valid_until_ms: u64::MAX,
            entry_ms: 0..u64::MAX,
            purge_ms: u64::MAX,
        }
    }

    /// Returns the result of a program without an effect, all of whose commands fail.
    pub fn stopped(program: &Program, error: &Value) -> Executed {
        let mut replies = BytesMut::new();
        directive::split(program).1.iter().for_each(|_| resp::encode(error, Version::Resp3, &mut replies));
        Executed::with_replies(replies.freeze())
    }

    /// Replaces each long reply with an error that names this `run`, and returns the original replies.
    pub fn take_long_replies(&mut self, run: &str) -> Bytes {
        let error = format!(
            "-INDETERMINATE the command was executed, but its reply was too long to keep for a retry (run {run})\r\n"
        );
        let (replies, mut short) = (self.replies.take().unwrap_or_default(), Vec::new());
        let mut rest = &replies[..];
        while let Some((reply, later)) = resp2::encoded_bytes(rest).map(|bytes| rest.split_at(bytes)) {
            short.extend_from_slice(if reply.len() > error.len() { error.as_bytes() } else { reply });
            rest = later;
        }
        self.replies = Some(short.into());
        replies
    }

    /// Returns the program for the log, without a session.
    pub fn into_entry(self, original: &Program) -> Program {
        let scripted = machine::scripted((self.time_ms, self.ahead_ms, self.replies.unwrap_or_default()));
        let commands = Space::of(original).directive().into_iter().chain([scripted]).chain(self.writes);
        Program { slot: original.slot, watched: self.watched, commands: commands.collect() }
    }

    /// Returns an upper bound of the size of its entry.
    pub fn entry_bytes(&self) -> usize {
        let watched = self.watched.iter().map(|it| it.key.len() + host::PIECE_BYTES).sum::<usize>();
        let writes = self.writes.iter().map(|it| host::logged_bytes(&it.args)).sum::<usize>();
        host::ENTRY_HEAD_BYTES + watched + writes + self.replies.as_ref().map_or(0, Bytes::len)
    }
}
