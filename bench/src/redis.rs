//! The loads on the Redis ports: their commands, and the meaning of the replies.
//!
//! Invariant: all keys of one key number have its digits as their hash tag. So they are in one slot, and a counter is
//! stored next to its string. Only `transfer-slot` gives two numbers one tag.

mod client;
mod link;
mod routes;
mod transfer;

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
/// Counts a request in a window, which begins with the first one.
const LIMITER: &str = "local count = redis.call('INCR', KEYS[1]) \
    if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end return count";
/// The length of such a window in seconds.
const WINDOW_S: &str = "60";
const APPENDED_BYTES: usize = 5;
const PIECE_BYTES: usize = 4 << 20;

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
    /// MGET of ten of the same strings. They have different slots, so the cluster port refuses it.
    Mget,
    /// HGETALL of the same hashes.
    Hgetall,
    /// ZREVRANGE of all ten members of the same sorted sets.
    Zrevrange,
    /// Half LPUSH and half RPOP, on lists that begin with three elements.
    Queue,
    /// EVALSHA of a rate limiter: INCR of one of the same counters, and EXPIRE if it is new.
    Limiter,
    /// MULTI, INCR of a counter, EXPIRE in a minute, and EXEC, as one request.
    Transaction,
    /// SETBIT at a random offset of a string.
    Setbit,
    /// APPEND of five bytes to a string.
    Append,
    /// MULTI, DECRBY and INCRBY of two random accounts, and EXEC. They have different slots, so the cluster port refuses it.
    Transfer,
    /// The same between two accounts with one hash tag.
    TransferSlot,
    /// The same from a random account to always the same one.
    TransferHot,
}

/// The keys of a load.
#[derive(Clone, Copy)]
enum Data {
    Hash,
    SortedSet,
    String,
    /// A string and its counter.
    Counter,
    List,
    /// A string that is changed in part.
    Edited,
    Account,
}

/// A command for one key number.
#[derive(Debug)]
pub struct Request {
    slot: u16,
    /// The commands that are sent before it. Their replies are dropped, so its own must show their errors.
    before: Vec<Value>,
    words: Value,
    /// The reply, or a part of it, if the key does not exist, although it should.
    if_missing: Option<Value>,
    /// The bytes of the value that is written or read.
    value_bytes: usize,
}

impl RedisLoad {
    /// Returns the script that each node needs.
    fn script(self) -> Option<&'static str> {
        match self {
            Self::Script => Some(SCRIPT),
            Self::Limiter => Some(LIMITER),
            _ => None,
        }
    }

    /// True if the load only reads.
    pub fn only_reads(self) -> bool {
        matches!(self, Self::Get | Self::Mget | Self::Hgetall | Self::Zrevrange)
    }

    fn data(self) -> Data {
        match self {
            Self::Hset | Self::Script | Self::Hgetall => Data::Hash,
            Self::Zadd | Self::Zrevrange => Data::SortedSet,
            Self::Get | Self::Set | Self::GetSet | Self::SetNx | Self::Mget => Data::String,
            Self::Incr | Self::Limiter | Self::Transaction => Data::Counter,
            Self::Queue => Data::List,
            Self::Setbit | Self::Append => Data::Edited,
            Self::Transfer | Self::TransferSlot | Self::TransferHot => Data::Account,
        }
    }

    /// Returns the size of a field, member or string, if a key holds `key_bytes` in all.
    pub fn part_bytes(self, key_bytes: usize) -> usize {
        if matches!(self.data(), Data::Hash | Data::SortedSet) { key_bytes / FIELDS.len() } else { key_bytes }
    }

    /// Returns the command that creates the data of a key number. It may be repeated.
    pub fn fill(self, number: u64, values: &Values, random: &mut Random) -> Request {
        let (key, mut value) = (self.key(number, ""), || Value::Bulk(values.plain(random)));
        let words = match self.data() {
            Data::Hash => {
                let fields = FIELDS.into_iter().flat_map(|field| [word(field), value()]);
                [word("HSET"), key].into_iter().chain(fields).collect()
            }
            Data::SortedSet => {
                let members = (0..FIELDS.len()).flat_map(|part| [word("0"), member(number, part, values)]);
                [word("ZADD"), key].into_iter().chain(members).collect()
            }
            Data::String => vec![word("SET"), key, value()],
            Data::Edited => return fill_in_pieces(number, &key, &values.plain(random)),
            Data::Counter => vec![word("MSET"), key, value(), self.key(number, ":n"), word("1")],
            Data::Account => return transfer::fill(self, number),
            Data::List => vec![word("LPUSH"), key, value(), value(), value()],
        };
        Request::new(number, words)
    }

    /// Returns the command of an action, among so many `keys`. `script` is the digest of the loaded script.
    pub fn request(
        self,
        (action, keys): (Action, u64),
        script: &Bytes,
        values: &Values,
        random: &mut Random,
    ) -> Request {
        let number = action.key_number;
        // Lossless: usize has 64 bits here.
        let part = random.below(FIELDS.len() as u64) as usize;
        let (field, value) = (word(FIELDS[part]), values.plain(random));
        let (bytes, tail) = (value.len(), Value::Bulk(value.slice(..value.len().min(APPENDED_BYTES))));
        let (key, value, added) = (|suffix| self.key(number, suffix), Value::Bulk(value), Value::Integer(1));
        let (script, empty) = (|| Value::Bulk(script.clone()), || Some(Value::Array(Vec::new())));
        let (words, if_missing) = match self {
            Self::Hset => (vec![word("HSET"), key(""), field, value], Some(added)),
            Self::Script => {
                (vec![word("EVALSHA"), script(), word("1"), key(""), field, value], Some(Value::Null))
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
            Self::Mget => {
                let others = (1..FIELDS.len()).map(|_| self.key(random.below(keys), ""));
                ([word("MGET"), key("")].into_iter().chain(others).collect(), Some(Value::Null))
            }
            Self::Hgetall => (vec![word("HGETALL"), key("")], empty()),
            Self::Zrevrange => (vec![word("ZREVRANGE"), key(""), word("0"), word("9")], empty()),
            Self::Queue if random.unit() < 0.5 => (vec![word("LPUSH"), key(""), value], None),
            Self::Queue => (vec![word("RPOP"), key("")], None),
            Self::Limiter => (vec![word("EVALSHA"), script(), word("1"), key(":n"), word(WINDOW_S)], None),
            Self::Transaction => (vec![word("EXEC")], None),
            Self::Setbit => {
                let offset = Value::bulk(random.below(8 * bytes.max(1) as u64).to_string());
                (vec![word("SETBIT"), key(""), offset, word(["0", "1"][part % 2])], None)
            }
            Self::Append => (vec![word("APPEND"), key(""), tail], None),
            Self::Transfer | Self::TransferSlot | Self::TransferHot => {
                return transfer::request(self, number, keys, random);
            }
        };
        let mut request =
            Request { if_missing, value_bytes: self.value_bytes(bytes), ..Request::new(number, words) };
        if self == Self::Transaction {
            let expire = vec![word("EXPIRE"), key(":t"), word(WINDOW_S)];
            request.before =
                [vec![word("MULTI")], vec![word("INCR"), key(":t")], expire].map(Value::Array).into();
        }
        request
    }

    /// Returns the bytes of values in one request, if a field, member or string has `part_bytes`.
    fn value_bytes(self, part_bytes: usize) -> usize {
        match self {
            Self::Incr | Self::Limiter | Self::Transaction | Self::Setbit => 0,
            Self::Mget | Self::Hgetall | Self::Zrevrange => FIELDS.len() * part_bytes,
            Self::Append => part_bytes.min(APPENDED_BYTES),
            _ => part_bytes,
        }
    }

    fn key(self, number: u64, suffix: &str) -> Value {
        let prefix: &[u8] = match self.data() {
            Data::Hash => b"hash:{",
            Data::SortedSet => b"zset:{",
            Data::String | Data::Counter => b"string:{",
            Data::List => b"list:{",
            Data::Edited => b"edited:{",
            Data::Account => b"account:{",
        };
        Value::bulk([prefix, &keys::digits(number), b"}", suffix.as_bytes()].concat())
    }
}

impl Request {
    fn new(number: u64, words: Vec<Value>) -> Request {
        let (slot, words) = (slot_of(number), Value::Array(words));
        Request { slot, before: Vec::new(), words, if_missing: None, value_bytes: 0 }
    }

    /// Returns the number of value bytes transferred; `None` if the reply shows that a key did not exist.
    pub fn judge(&self, reply: &Value) -> Option<u64> {
        let is_missing = self.if_missing.as_ref().is_some_and(|missing| {
            reply == missing || matches!(reply, Value::Array(each) if each.contains(missing))
        });
        (!is_missing).then_some(self.value_bytes as u64)
    }
}

/// Writes a string that may exceed the limit on one value.
fn fill_in_pieces(number: u64, key: &Value, string: &Bytes) -> Request {
    let piece = |start: usize| Value::Bulk(string.slice(start..string.len().min(start + PIECE_BYTES)));
    let mut request = Request::new(number, vec![word("SET"), key.clone(), piece(0)]);
    for start in (PIECE_BYTES..string.len()).step_by(PIECE_BYTES) {
        let next = vec![word("SETRANGE"), key.clone(), Value::bulk(start.to_string()), piece(start)];
        request.before.push(std::mem::replace(&mut request.words, Value::Array(next)));
    }
    request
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
            let update = load.request((action, 1000), &Bytes::new(), &values, &mut random);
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
            let request =
                load.request((Action { kind, key_number: 585 }, 1000), &Bytes::new(), &values, &mut random);
            assert_eq!(words(&request)[..2], [word(name), words(&fill)[1].clone()]);
        }
    }

    #[test]
    fn reads_of_several_values_notice_a_missing_key() {
        let (values, mut random) = (Values::new(10, 0), Random::new(1, 0));
        let action = (Action { kind: Kind::Read, key_number: 585 }, 1000);
        for (load, missing) in [
            (RedisLoad::Mget, vec![word("value"), Value::Null]),
            (RedisLoad::Hgetall, Vec::new()),
            (RedisLoad::Zrevrange, Vec::new()),
        ] {
            let read = load.request(action, &Bytes::new(), &values, &mut random);
            assert_eq!(words(&read)[1], words(&load.fill(585, &values, &mut random))[1], "{load:?}");
            assert_eq!(read.judge(&Value::Array(missing)), None, "{load:?}");
            assert_eq!(read.judge(&Value::Array(vec![word("value")])), Some(100), "{load:?}");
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
