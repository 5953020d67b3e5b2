//! The loads on the Redis ports: their commands, and the meaning of the replies.
//!
//! Invariant: all keys of one key number have its digits as their hash tag. So they are in one slot, and a counter is
//! stored next to its string.

mod client;
mod link;
mod routes;

use bytes::Bytes;
use clap::ValueEnum;
use net::resp::Value;

pub use client::{Client, Cluster};

use crate::keys;
use crate::random::Random;
use crate::sample::Failure;
use crate::values::Values;
use crate::workload::{Action, Kind};

/// The fields of a hash. A sorted set has as many members.
const FIELDS: [&str; 10] = ["f0", "f1", "f2", "f3", "f4", "f5", "f6", "f7", "f8", "f9"];
/// Returns the old value of a field and replaces it, if the field exists.
const SCRIPT: &str = "local old = redis.call('HGET', KEYS[1], ARGV[1]) \
    if old then redis.call('HSET', KEYS[1], ARGV[1], ARGV[2]) end return old";

/// The loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RedisLoad {
    /// HSET of one existing field, in hashes of ten fields.
    Hset,
    /// EVALSHA of a script that reads and writes one field of the same hashes.
    Script,
    /// ZADD of a new score for one existing member, in sorted sets of ten members.
    Zadd,
    /// GET of existing strings.
    Get,
    /// SET of the same strings.
    Set,
    /// Half GET and half SET, of the same strings.
    GetSet,
    /// SET NX: half of the same strings, half of new keys.
    SetNx,
    /// INCR of counters. Each is written next to one of the same strings, so few of them share a block.
    Incr,
}

/// A command for one key number.
#[derive(Debug)]
pub struct Request {
    slot: u16,
    words: Value,
    /// The reply if the key does not exist, although it should.
    if_missing: Option<Value>,
    /// The bytes of the value that is written or read.
    value_bytes: usize,
}

impl RedisLoad {
    /// Returns the name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Hset => "hset",
            Self::Script => "script",
            Self::Zadd => "zadd",
            Self::Get => "get",
            Self::Set => "set",
            Self::GetSet => "get-set",
            Self::SetNx => "set-nx",
            Self::Incr => "incr",
        }
    }

    /// Returns the size of a field, member or string, if a key holds `key_bytes` in all.
    pub fn part_bytes(self, key_bytes: usize) -> usize {
        match self {
            Self::Hset | Self::Script | Self::Zadd => key_bytes / FIELDS.len(),
            Self::Get | Self::Set | Self::GetSet | Self::SetNx | Self::Incr => key_bytes,
        }
    }

    /// Returns the command that creates the data of a key number. It may be repeated.
    pub fn fill(self, number: u64, values: &Values, random: &mut Random) -> Request {
        let mut value = || Value::Bulk(values.plain(random));
        let mut words = Vec::new();
        match self {
            Self::Hset | Self::Script => {
                words.extend([word("HSET"), self.key(number, "")]);
                words.extend(FIELDS.into_iter().flat_map(|field| [word(field), value()]));
            }
            Self::Zadd => {
                words.extend([word("ZADD"), self.key(number, "")]);
                words.extend((0..FIELDS.len()).flat_map(|part| [word("0"), member(number, part, values)]));
            }
            Self::Get | Self::Set | Self::GetSet | Self::SetNx => {
                words.extend([word("SET"), self.key(number, ""), value()]);
            }
            Self::Incr => {
                words.extend([
                    word("MSET"),
                    self.key(number, ""),
                    value(),
                    self.key(number, ":n"),
                    word("1"),
                ]);
            }
        }
        Request { slot: slot_of(number), words: Value::Array(words), if_missing: None, value_bytes: 0 }
    }

    /// Returns the command of an action. `script` is the digest of the loaded script.
    pub fn request(self, action: Action, script: &Bytes, values: &Values, random: &mut Random) -> Request {
        let number = action.key_number;
        // Lossless: usize has 64 bits here.
        let part = random.below(FIELDS.len() as u64) as usize;
        let (field, value) = (word(FIELDS[part]), values.plain(random));
        let value_bytes = if self == Self::Incr { 0 } else { value.len() };
        let (key, value, added) = (|suffix| self.key(number, suffix), Value::Bulk(value), Value::Integer(1));
        let (words, if_missing) = match self {
            Self::Hset => (vec![word("HSET"), key(""), field, value], Some(added)),
            Self::Script => {
                let script = Value::Bulk(script.clone());
                (vec![word("EVALSHA"), script, word("1"), key(""), field, value], Some(Value::Null))
            }
            Self::Zadd => {
                let score = Value::bulk(random.below(1_000_000_000).to_string());
                (vec![word("ZADD"), key(""), score, member(number, part, values)], Some(added))
            }
            Self::Get | Self::Set | Self::GetSet => match action.kind {
                Kind::Read => (vec![word("GET"), key("")], Some(Value::Null)),
                Kind::Write => (vec![word("SET"), key(""), value], None),
            },
            Self::SetNx if random.unit() < 0.5 => {
                (vec![word("SET"), key(""), value, word("NX")], Some(Value::OK))
            }
            Self::SetNx => {
                let suffix = format!(":{:x}", random.next());
                (vec![word("SET"), self.key(number, &suffix), value, word("NX")], None)
            }
            Self::Incr => (vec![word("INCR"), key(":n")], Some(added)),
        };
        Request { slot: slot_of(number), words: Value::Array(words), if_missing, value_bytes }
    }

    fn key(self, number: u64, suffix: &str) -> Value {
        let prefix: &[u8] = match self {
            Self::Hset | Self::Script => b"hash:{",
            Self::Zadd => b"zset:{",
            Self::Get | Self::Set | Self::GetSet | Self::SetNx | Self::Incr => b"string:{",
        };
        Value::bulk([prefix, &keys::digits(number), b"}", suffix.as_bytes()].concat())
    }
}

impl Request {
    /// Returns the number of value bytes transferred; `None` if the reply shows that the key did not exist.
    pub fn judge(&self, reply: &Value) -> Option<u64> {
        (self.if_missing.as_ref() != Some(reply)).then_some(self.value_bytes as u64)
    }
}

fn slot_of(number: u64) -> u16 {
    net::slot::slot_of(&keys::digits(number))
}

fn word(text: &'static str) -> Value {
    Value::bulk(text)
}

/// Returns a member of a sorted set. It is the same in every run.
fn member(number: u64, part: usize, values: &Values) -> Value {
    Value::Bulk(values.plain(&mut Random::new(number, part as u64)))
}

/// Returns the kind of an error reply.
fn classify(error: &str) -> Failure {
    match error.split(' ').next() {
        Some("TRYAGAIN" | "BUSY") => Failure::Busy,
        Some("INDETERMINATE") => Failure::Indeterminate,
        Some("CLUSTERDOWN") if error.contains("no answer in time") => Failure::Timeout,
        Some("CLUSTERDOWN" | "MOVED" | "OOM") => Failure::Unavailable,
        _ => Failure::Rejected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(request: &Request) -> &[Value] {
        let Value::Array(words) = &request.words else { panic!("{request:?} is no array") };
        words
    }

    #[test]
    fn updates_change_what_the_fill_has_written() {
        let (values, mut random) = (Values::new(100, 0), Random::new(1, 0));
        let action = Action { kind: Kind::Write, key_number: 585 };
        for (load, part) in [(RedisLoad::Hset, 2), (RedisLoad::Zadd, 3), (RedisLoad::Incr, 1)] {
            let fill = load.fill(585, &values, &mut random);
            let update = load.request(action, &Bytes::new(), &values, &mut random);
            assert!([1, part].iter().all(|at| words(&fill).contains(&words(&update)[*at])), "{load:?}");
            let Value::Bulk(key) = &words(&update)[1] else { panic!("{update:?} has no key") };
            assert_eq!(net::slot::slot_of(key), update.slot);
            assert_eq!(update.judge(&Value::Integer(1)), None, "the key was missing");
        }
    }

    #[test]
    fn string_loads_share_one_key_per_number() {
        let (values, mut random) = (Values::new(100, 0), Random::new(1, 0));
        let fill = RedisLoad::Set.fill(585, &values, &mut random);
        assert_eq!(words(&fill).len(), 3, "no counter is written");
        for (load, kind, name) in [(RedisLoad::Get, Kind::Read, "GET"), (RedisLoad::Set, Kind::Write, "SET")]
        {
            let request = load.request(Action { kind, key_number: 585 }, &Bytes::new(), &values, &mut random);
            assert_eq!(words(&request)[..2], [word(name), words(&fill)[1].clone()]);
        }
    }

    #[test]
    fn errors_are_classified_by_their_text() {
        assert_eq!(classify("TRYAGAIN the server is busy, retry after 5 ms"), Failure::Busy);
        assert_eq!(classify("INDETERMINATE the command may or may not"), Failure::Indeterminate);
        assert_eq!(classify("CLUSTERDOWN no answer in time: busy"), Failure::Timeout);
        assert_eq!(classify("CLUSTERDOWN Hash slot not served"), Failure::Unavailable);
        assert_eq!(classify("BUSYKEY Target key name already exists."), Failure::Rejected);
    }
}
