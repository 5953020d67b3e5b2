//! Commands that wait for an element: BLPOP and its relatives, and XREAD and XREADGROUP with BLOCK.
//!
//! No shard blocks. A blocking command is a wait, which is not in the log, and then the ordinary command (`waiter`).

mod waiter;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use net::resp::Value;

use crate::machine::directive::Space;
use crate::machine::redis::integer;
use crate::machine::redis::memory::Memory;
use crate::machine::redis::table::CommandSpec;
pub use waiter::{Habit, Interruption, Next, Waiter};

/// A blocking command with valid arguments, whose keys are in one slot.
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
    pub slot: u16,
    /// True if all leaders can tell the consumer groups of a stream apart.
    knows_groups: bool,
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
        // A command that waits must not keep the receive buffer, which may hold mostly data of other connections.
        let args = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        let timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
        Ok(Some(Block { spec, args, keys, timeout, space, namespace, slot: 0, knows_groups: true }))
    }

    /// Sets the slot, and whether all leaders can tell consumer groups apart.
    pub fn at(self, slot: u16, knows_groups: bool) -> Block {
        Block { slot, knows_groups, ..self }
    }

    /// Returns a number for the keys of a command that may take several elements; `None` for other commands.
    pub fn line(&self) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        (self.namespace, self.slot, &self.args[self.keys.clone()]).hash(&mut hasher);
        self.spec.name.ends_with("mpop").then(|| hasher.finish())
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
