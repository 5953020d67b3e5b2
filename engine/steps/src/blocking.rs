//! Commands that wait for an element: BLPOP and its relatives, and XREAD and XREADGROUP with BLOCK.
//!
//! No shard blocks. A blocking command is a wait, which is not in the log, and then the ordinary command (`waiter`).
//! A pop from keys of several slots consists of several such commands, of which one pops (`spread`).

mod spread;
mod waiter;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use net::resp::Value;
use net::slot::slot_of;

use crate::machine::directive::Space;
use crate::machine::redis::integer;
use crate::machine::redis::memory::Memory;
use crate::machine::redis::table::CommandSpec;
pub use spread::{Order, Spread};
pub use waiter::{Habit, Interruption, Next, Waiter};

/// Limit on the keys of a command. A look takes up to seven arguments for each, and must fit into a program.
const KEYS_MAX: usize = 16 << 10;
const _: () = assert!(7 * KEYS_MAX < net::protocol::PROGRAM_ARGS_MAX as usize);
/// Limit on the keys of a pop across slots, each of which may need a request. A command with more gets an error.
const SPREAD_KEYS_MAX: usize = 1024;
/// A wait for more keys is large. Leaders keep room for the others, and hold it longer, because each renewal checks all keys.
pub const FEW_KEYS_MAX: usize = 8;
const HOLD_MS_MAX: u64 = 30_000;
/// Memory of a waiter with its request, and of each key in its commands, in addition to the copies of the arguments.
const WAITER_BYTES: usize = 3 << 10;
const KEY_BYTES: usize = 768;
const ARGUMENT_COPIES: usize = 3;

/// A blocking command with valid arguments.
#[derive(Debug)]
pub struct Block {
    pub spec: &'static CommandSpec,
    pub args: Vec<Bytes>,
    /// The positions of the keys for which it waits.
    keys: Range<usize>,
    /// `None`: no limit.
    pub timeout: Option<Duration>,
    space: Space,
    pub namespace: u8,
    /// The slot of its first key.
    pub slot: u16,
    /// True if its keys have several slots. It then needs a [`Spread`] instead of a [`Waiter`].
    pub is_spread: bool,
}

impl Block {
    /// Parses a command with the flag `BLOCKING`, and leaves its slot open. Returns `Ok(None)` for a read of streams that
    /// does not block, or whose error the shard will find.
    pub fn parse(
        spec: &'static CommandSpec,
        args: &[Bytes],
        space: Space,
        namespace: u8,
    ) -> Result<Option<Block>, Value> {
        let positions = || spec.keys_at(args).into_iter().flatten();
        let all = positions().next().map_or(0..0, |first| first..first + positions().count());
        let (keys, timeout) = if spec.name.starts_with("xread") {
            let Some(ms) = block_ms(&args[..all.start]) else { return Ok(None) };
            (all, Duration::from_millis(ms))
        } else {
            // An empty keyspace finds every error in the arguments, without a log entry.
            if let error @ Value::Error(_) = Memory::new().run(0, args) {
                return Err(error);
            }
            let timeout = seconds(&args[if spec.name.ends_with("mpop") { 1 } else { args.len() - 1 }])?;
            (if is_move(spec) { 1..2 } else { all }, timeout)
        };
        if keys.len() > KEYS_MAX {
            return Err(Value::Error(format!("ERR a blocking command takes at most {KEYS_MAX} keys")));
        }
        // A command that waits must not keep the receive buffer, which may hold mostly data of other connections.
        let args = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        let timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
        Ok(Some(Block { spec, args, keys, timeout, space, namespace, slot: 0, is_spread: false }))
    }

    /// Sets the slot.
    pub fn at(self, slot: u16) -> Block {
        Block { slot, ..self }
    }

    /// True if the command uses only one of its keys in the end, so that they may have several slots.
    pub fn may_spread(&self) -> bool {
        !is_move(self.spec) && !self.spec.name.starts_with("xread")
    }

    /// Marks the command as a pop from keys of several slots.
    ///
    /// # Errors
    /// The reply for too many keys.
    pub fn spread(self) -> Result<Block, Value> {
        assert!(self.may_spread() && self.space == Space::Sharded);
        if self.keys.len() > SPREAD_KEYS_MAX {
            return Err(Value::Error(format!(
                "ERR a blocking pop across slots takes at most {SPREAD_KEYS_MAX} keys; give them a common {{hash tag}}"
            )));
        }
        Ok(Block { slot: slot_of(&self.args[self.keys.start]), is_spread: true, ..self })
    }

    pub fn keys(&self) -> &[Bytes] {
        &self.args[self.keys.clone()]
    }

    /// Returns the memory that the command takes on its client's node, if it has so many waiters.
    pub fn bytes(&self, waiters: usize) -> usize {
        let args: usize = self.args.iter().map(|arg| size_of::<Bytes>() + arg.len()).sum();
        waiters * WAITER_BYTES + self.keys.len() * KEY_BYTES + ARGUMENT_COPIES * args
    }

    /// Returns the time for which a leader should hold its waits, given that for a command with few keys.
    pub fn hold_ms(&self, usual_ms: u64) -> u64 {
        (usual_ms * crate::width::u64_of(self.keys.len() / FEW_KEYS_MAX)).min(HOLD_MS_MAX).max(usual_ms)
    }

    /// Returns a number for the keys of a command that may take several elements; `None` for other commands.
    pub fn line(&self) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        (self.namespace, self.slot, self.keys()).hash(&mut hasher);
        self.spec.name.ends_with("mpop").then(|| hasher.finish())
    }

    /// Returns the arguments of the same pop from other keys.
    fn args_with(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let mut args = [&self.args[..self.keys.start], keys, &self.args[self.keys.end..]].concat();
        if self.spec.name.ends_with("mpop") {
            args[2] = keys.len().to_string().into();
        }
        args
    }

    /// Returns a number that is the same for equal commands.
    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.namespace, &self.args).hash(&mut hasher);
        hasher.finish()
    }
}

/// True for the commands that push their element to another list.
fn is_move(spec: &CommandSpec) -> bool {
    matches!(&spec.name[..], "blmove" | "brpoplpush")
}

/// Returns the time of the last BLOCK among the arguments before the keys of XREAD or XREADGROUP.
fn block_ms(options: &[Bytes]) -> Option<u64> {
    let (mut found, mut at) = (None, 1);
    while let Some(word) = options.get(at) {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        if is("block") {
            found = Some(u64::try_from(integer(options.get(at + 1)?)?).ok()?);
        }
        at += if is("group") { 3 } else { 1 + usize::from(is("block") || is("count")) };
    }
    found
}

/// Parses a timeout that the command has accepted.
fn seconds(text: &[u8]) -> Result<Duration, Value> {
    let seconds: Option<f64> = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    let seconds = seconds.ok_or_else(|| Value::error("ERR timeout is not a float or out of range"))?;
    // As in Redis, any time above zero is at least a millisecond.
    let seconds = if seconds > 0.0 { seconds.max(0.001) } else { 0.0 };
    Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}

#[cfg(test)]
mod tests;
