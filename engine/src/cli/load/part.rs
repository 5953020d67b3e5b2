//! The parts of keys, in which both kinds of files are loaded, and their sizes.

use anyhow::{Context, Result};
use bytes::Bytes;
use engine_node::machine::names::XRESTORE;
use engine_node::width::usize_of;
use serde::{Deserialize, Serialize};

use crate::cli::Client;
use crate::cli::database::{Command, Database, Space};

/// Size that each argument of a command counts in addition to its bytes. It is more than a request, a log entry or a
/// reply needs for it.
const ARGUMENT_BYTES: usize = 16;

/// A key to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    pub database: Database,
    pub name: Bytes,
    /// Expiry time by the wall clock; 0 for never.
    pub expiry_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Part {
    String(Key, Bytes),
    /// Begins a collection. Its elements and [`Part::End`] or [`Part::Abandon`] follow.
    Begin(Key),
    /// A command that adds elements. Argument 1 is replaced by the key that is being filled.
    Elements(Command),
    End,
    /// Ends a collection that must not be written. Has no effect outside of one.
    Abandon,
    /// A key that the options leave out. If elements and an end follow, they have no effect.
    Unselected,
    Script(Bytes),
    Library(Bytes),
}

/// Parts that are in memory together.
#[derive(Debug, Default)]
pub(super) struct Block {
    pub parts: Vec<Part>,
    /// The bytes of the file that were read so far.
    pub read_bytes: u64,
    /// The offset and the number of records at which an interrupted load continues once these parts are written. It is
    /// not behind the start of an unfinished collection.
    pub resume_at: (u64, u64),
}

/// The options that load keys into other databases than those in the file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Redirection {
    pub space: Option<Space>,
    pub namespace: Option<u8>,
}

impl Redirection {
    pub fn of(self, original: Database) -> Database {
        Database {
            space: self.space.unwrap_or(original.space),
            namespace: self.namespace.unwrap_or(original.namespace),
        }
    }
}

/// The limits of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Limits {
    pub key_bytes_max: usize,
    pub value_bytes_max: usize,
}

impl Limits {
    pub fn of(client: &Client) -> Result<Limits> {
        let (key, value) = client.lengths_max().context("the cluster has not named its limits")?;
        Ok(Limits { key_bytes_max: key.try_into()?, value_bytes_max: value.try_into()? })
    }

    /// Returns those of the default configuration.
    pub fn usual() -> Limits {
        let usual = engine_node::config::Limits::default();
        Limits {
            key_bytes_max: usize_of(usual.key_bytes_max),
            value_bytes_max: usize_of(usual.value_bytes_max),
        }
    }

    /// True if each element of a command fits into a request.
    pub fn allow(self, command: &Command) -> bool {
        // A shard accepts the two limits plus 4 KiB. The other 3 KiB are for the rest of the request: a long element
        // travels alone, and under a temporary key, which is short however long its key is.
        let bytes_max = self.value_bytes_max + self.key_bytes_max + 1024;
        let fits = |command: &Command| size(&command[2..]) <= bytes_max;
        fits(command) || split(command.clone(), 0).iter().all(fits)
    }
}

/// Returns an upper bound on the bytes of arguments in a request.
pub(super) fn size(args: &[Bytes]) -> usize {
    args.iter().map(|arg| arg.len() + ARGUMENT_BYTES).sum()
}

fn is_option(arg: &[u8]) -> bool {
    ["nx", "xx", "gt", "lt", "ch", "incr"].iter().any(|option| arg.eq_ignore_ascii_case(option.as_bytes()))
}

/// Splits a command into several of at most `bytes_max`, or else of one element.
pub(super) fn split(command: Command, bytes_max: usize) -> Vec<Command> {
    let is_stream = command[0] == XRESTORE;
    // The arguments that each command begins with, and those of an element; 0 if the element says how many.
    let (head, width) = match command.get(2).filter(|_| is_stream).unwrap_or(&command[0]).as_ref() {
        _ if size(&command) <= bytes_max => return vec![command],
        b"RPUSH" | b"SADD" | b"LPUSH" | b"SREM" | b"HDEL" | b"ZREM" | b"PFADD" => (2, 1),
        b"HSET" | b"HMSET" => (2, 2),
        b"ZADD" => (2 + command[2..].iter().take_while(|arg| is_option(arg)).count(), 2),
        b"RINGKV.HRESTORE" => (2, 3),
        b"ENTRIES" => (3, 0),
        b"CONSUMERS" => (4, 2),
        b"PENDING" => (4, 4),
        _ => return vec![command],
    };
    let (head, mut rest) = command.split_at(head.min(command.len()));
    let (mut commands, mut bytes) = (vec![head.to_vec()], size(head));
    while !rest.is_empty() {
        let fields =
            || str::from_utf8(rest.get(1)?).ok()?.parse::<usize>().ok()?.checked_add(1)?.checked_mul(2);
        // The shard refuses a malformed rest.
        let width = if width == 0 { fields().unwrap_or(usize::MAX) } else { width };
        let element;
        (element, rest) = rest.split_at(width.min(rest.len()));
        if bytes > size(head) && bytes + size(element) > bytes_max {
            commands.push(head.to_vec());
            bytes = size(head);
        }
        bytes += size(element);
        commands.last_mut().expect("there is a first one").extend_from_slice(element);
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Command {
        line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }

    #[track_caller]
    fn check(line: &str, bytes_max: usize, expected: &[&str]) {
        let of = |line: &str| words(&line.replace('@', XRESTORE));
        assert_eq!(split(of(line), bytes_max), expected.iter().map(|line| of(line)).collect::<Vec<_>>());
    }

    #[test]
    fn commands_are_split_between_elements() {
        check("RPUSH k a b c", 1000, &["RPUSH k a b c"]);
        check("RPUSH k a b c", size(&words("RPUSH k a b")), &["RPUSH k a b", "RPUSH k c"]);
        check("HSET k a 1 b 2", 0, &["HSET k a 1", "HSET k b 2"]);
        check("RINGKV.HRESTORE k a 1 0 b 2 9", 0, &["RINGKV.HRESTORE k a 1 0", "RINGKV.HRESTORE k b 2 9"]);
        check(
            "@ k ENTRIES 1-1 2 a b c d 1-2 1 e f",
            0,
            &["@ k ENTRIES 1-1 2 a b c d", "@ k ENTRIES 1-2 1 e f"],
        );
        check(
            "@ k PENDING g 1-1 c 5 1 1-2 c 6 1",
            0,
            &["@ k PENDING g 1-1 c 5 1", "@ k PENDING g 1-2 c 6 1"],
        );
        check("@ k STATE 1-2 2 0-0", 0, &["@ k STATE 1-2 2 0-0"]);
        check("@ k ENTRIES 1-1 many a b", 0, &["@ k ENTRIES 1-1 many a b"]);
    }

    #[test]
    fn only_an_element_that_exceeds_a_request_is_too_large() {
        let (limits, long) = (Limits { key_bytes_max: 100, value_bytes_max: 5000 }, "x".repeat(5000));
        assert!(limits.allow(&words(&format!("HSET k a {long} b {long}"))));
        assert!(!limits.allow(&words(&format!("HSET k a 1 {long} {long}"))));
    }

    #[test]
    fn an_element_may_be_as_long_as_a_key_and_a_value() {
        let limits = Limits { key_bytes_max: 4000, value_bytes_max: 8000 };
        let hset = |field_bytes| words(&format!("HSET k {} {}", "f".repeat(field_bytes), "v".repeat(8000)));
        assert!(limits.allow(&hset(4000)));
        assert!(!limits.allow(&hset(5024)));
    }
}
