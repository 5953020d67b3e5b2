//! The values of arguments, by their names in the command table. Any other name gets a small value of its type.

use std::sync::LazyLock;

use bytes::Bytes;
use net::resp::Value;

use super::{Argument, Commands, Draw, TYPES};
use crate::machine::redis::memory::Memory;
use crate::width::usize_of;

/// Greatest size of a long value. Half of them get a row of their own, and a few fill a page.
const LONG_BYTES: u64 = 2_000;

/// Payloads for `RESTORE`: a string, a list and a hash.
static DUMPS: LazyLock<[Bytes; 3]> = LazyLock::new(|| {
    ["SET k 7", "RPUSH k a b", "HSET k a 1 b 2"].map(|line| {
        let mut memory = Memory::default();
        memory.line(line);
        let Value::Bulk(payload) = memory.line("DUMP k") else { panic!("{line} stores a value") };
        payload
    })
});

impl Commands {
    /// Returns a value for an argument without parts.
    pub(super) fn word(&mut self, argument: &Argument, draw: &Draw) -> Bytes {
        let (name, kind) = (&argument.name[..], &argument.kind[..]);
        let ttl_ms = match self.rng.below(10) {
            0 => 60_000,
            1..=6 if self.period_ms > 0 => {
                (self.period_ms * self.rng.between(1, 2) + 15).saturating_sub(self.rng.below(50))
            }
            _ => self.rng.between(1, 900) >> self.rng.below(3),
        };
        let number = match name {
            _ if kind == "key" => return self.key(draw),
            "serialized-value" => return self.rng.pick(&*DUMPS).clone(),
            "value" | "element" | "member" if kind == "string" && self.is_long(draw) => {
                return self.long_value();
            }
            "pattern" if draw.spec.name.starts_with("sort") && self.rng.coin() => {
                return format!("{}*", self.tag).into();
            }
            "numkeys" | "numfields" => draw.count,
            "db" | "destination-db" => self.other_namespace.into(),
            "milliseconds" | "ms" | "ttl" => ttl_ms,
            "seconds" => ttl_ms.div_ceil(1_000),
            "unix-time-milliseconds" => self.wall_ms + ttl_ms,
            "unix-time-seconds" => (self.wall_ms + ttl_ms).div_ceil(1_000),
            _ => {
                let words = Vec::from_iter(words(&draw.spec.name, &draw.spec.group, name, kind).split(' '));
                return Bytes::from(*self.rng.pick(&words));
            }
        };
        number.to_string().into()
    }

    /// Returns a key of the command's type, and sometimes one of another type.
    fn key(&mut self, draw: &Draw) -> Bytes {
        let keys = if self.rng.chance(20_000) { self.rng.pick(&TYPES).1 } else { draw.keys };
        format!("{}{}", self.tag, char::from(*self.rng.pick(keys.as_bytes()))).into()
    }

    /// A string that grows by long values would soon exceed the limit.
    fn is_long(&mut self, draw: &Draw) -> bool {
        self.long_values > 0 && draw.spec.name != "append" && self.rng.chance(300_000)
    }

    /// Returns a value with a unique beginning. A third of them compress.
    fn long_value(&mut self) -> Bytes {
        self.long_values -= 1;
        let (words, compresses) = (usize_of(self.rng.below(LONG_BYTES / 8)), self.rng.chance(333_000));
        let word = |at| if compresses && at > 0 { *b"repeated" } else { self.rng.next().to_le_bytes() };
        (0..=words).flat_map(word).collect()
    }
}

/// Returns the choices for an argument, separated by spaces.
fn words(command: &str, group: &str, name: &str, kind: &str) -> &'static str {
    match (name, kind) {
        ("id", _) if command == "xadd" => "1-*",
        ("id", _) if command == "xreadgroup" => "> > > 0",
        ("id" | "last-id" | "max_deleted_entry_id", _) => "0 1-0 1-1 1-2 1-3",
        ("start", _) if group == "stream" => "- - 1-2",
        ("end", _) if group == "stream" => "+ + 1-3",
        ("min", "string") if command.contains("lex") => "- [b (c",
        ("max", "string") if command.contains("lex") => "+ [d (e",
        ("start" | "min", "string") => "0 0 1 -inf [b",
        ("stop" | "max", "string") => "-1 -1 2 +inf [e",
        ("group" | "groupname", _) => "group",
        ("consumer" | "consumername", _) => "one two",
        ("min-idle-time", _) => "0 0 200",
        ("threshold", _) => "2 8",
        ("field" | "member" | "member1" | "member2" | "element" | "pivot", _) => "a b c d e n 1 2",
        ("bit" | "value", "integer") => "0 1",
        ("count" | "limit" | "offset", _) => "0 1 1 2 3 9",
        ("cursor" | "timeout", _) => "0",
        ("radius" | "width" | "height", _) => "1 300 9000",
        ("encoding", _) => "u8 i5",
        ("operation", _) => "AND OR XOR NOT",
        ("subcommand", _) => "ENCODING DECODE TODENSE",
        ("type", _) => "hash list string",
        (_, "pattern") => "* *[a-h] #",
        (_, "integer") => "-2 -1 0 0 1 2 5",
        (_, "double") => "-1 0 1 2.5 7",
        _ => "1 2 3 40 text",
    }
}
