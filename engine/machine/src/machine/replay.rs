//! Replays the writes of a Redis server into a database, as its replica would: each once, and on keys that expire only when the
//! server says so.
//!
//! The server may extend a key's life just before its end, and that write arrives late. So a follower **holds** each database in
//! each shard: sweeps then leave its expired values in place, and replayed commands see them. Other clients do not. From
//! level 9 on, a hold also [closes](closed) its database to their writes.
//!
//! ```text
//! hold     = meta tag | 'k' | space | namespace                          =  epoch u64 | copy u64 | until_ms u64 | note
//! position = meta tag | 'q' | space | namespace | source u16 | slot u16  =  copy u64 | offset u64 | piece u64       little-endian
//! ```
//!
//! Invariants:
//! - A command takes effect only if its position is above that of its slot, so a follower may repeat any suffix of its programs.
//!   A slot is never divided, so that also holds across splits.
//! - A program has an effect only under a hold of its epoch and copy that has not lapsed. So the requests of an earlier process
//!   have none, and no value was swept between two commands of a copy.

pub mod closed;
pub mod stream;

use bytes::{Buf, Bytes};
use net::protocol::ProgramCommand;
use net::resp::Value;
use raft::mutation::Mutation;

use super::ReadError;
use super::command::{META_TAG, StoredKey};
use super::directive::{REPLAY, Space};
use super::garbage::stored;
use super::keys::{Keys, Source};
use crate::store::young::Key;
use crate::store::{StorageEngine, StoreError};

/// The reply to a program whose hold has lapsed, or belongs to a later process.
pub const NOT_HELD: &str = "NOTHELD the database is not held for this follower";
/// Time after which a sweep looks at an expired value of a held database again.
pub(super) const POSTPONED_MS: u64 = 5_000;

/// The place of a command among those of its server: an offset, and a number among the pieces of one command. The default is that
/// of a command that always runs, and whose reply is returned.
pub type Position = (u64, u64);

/// The directive `RINGKV.REPLAY`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// The database.
    pub namespace: u8,
    /// A number that rises with each start of a follower, and the one with which the present copy began.
    pub epoch: u64,
    pub copy: u64,
    /// The number of the server, among those of a Redis Cluster.
    pub source: u16,
    /// In a program without commands: the new length of the hold.
    pub hold_ms: u32,
    /// The [`Position`] of each command, or else the note of the hold.
    pub data: Bytes,
}

/// The hold of a database, as a program without commands finds it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hold {
    pub epoch: u64,
    pub copy: u64,
    /// The time for which it still lasts.
    pub left_ms: u64,
    pub note: Bytes,
}

impl Replay {
    /// Returns the directive for commands at these positions.
    pub fn at(&self, positions: impl Iterator<Item = Position>) -> ProgramCommand {
        let data = positions.flat_map(|(offset, piece)| [offset, piece]).flat_map(u64::to_le_bytes).collect();
        Replay { data, ..self.clone() }.directive()
    }

    pub fn directive(&self) -> ProgramCommand {
        let Replay { namespace, epoch, copy, source, hold_ms, data } = self.clone();
        let terms = [epoch, copy, source.into(), hold_ms.into()].into_iter().flat_map(u64::to_le_bytes);
        ProgramCommand { namespace, args: vec![REPLAY.into(), terms.collect(), data] }
    }

    /// Decodes the directive, with its name.
    pub fn decode(namespace: u8, args: &[Bytes]) -> Option<Replay> {
        let [_, terms, data] = args else { return None };
        let [epoch, copy, source, hold_ms] = numbers(&mut &terms[..])?;
        let (source, hold_ms) = (source.try_into().ok()?, hold_ms.try_into().ok()?);
        Some(Replay { namespace, epoch, copy, source, hold_ms, data: data.clone() })
    }

    /// True if its commands may run.
    pub fn is_within(&self, hold: &Hold) -> bool {
        hold.left_ms > 0 && (hold.epoch, hold.copy) == (self.epoch, self.copy)
    }

    /// True if it replaces a hold. One that has lapsed needs a new copy.
    pub fn replaces(&self, hold: &Hold) -> bool {
        self.epoch >= hold.epoch && (self.copy > hold.copy || (self.copy == hold.copy && hold.left_ms > 0))
    }

    /// Runs a program for a slot, in a shard that ends with `last_slot`. Its changes count unless the reply is an error, which
    /// begins with the number of its command.
    pub(super) fn run<S: Source<Error = ReadError>>(
        &self,
        keys: &mut Keys<S>,
        (slot, last_slot): (u16, u16),
        commands: impl Iterator<Item = (u8, Vec<Bytes>)>,
    ) -> Result<Value, ReadError> {
        let (key, now_ms, mut commands) =
            (hold_key(keys.terms.space, self.namespace), keys.terms.now_ms, commands.peekable());
        let hold = Hold::decode(keys.source.get(&key)?, now_ms);
        if commands.peek().is_none() {
            if self.replaces(&hold) {
                let until_ms = now_ms + u64::from(self.hold_ms);
                keys.put_meta(Key::from_slice(&key), record([self.epoch, self.copy, until_ms], &self.data));
                if keys.terms.level.closes_followed_databases() {
                    closed::set(keys, self.namespace, self.hold_ms > 0)?;
                }
            }
            let found = record([hold.epoch, hold.copy, hold.left_ms], &hold.note);
            return Ok(Value::Array(vec![Value::Integer(last_slot.into()), Value::Bulk(found)]));
        }
        if !self.is_within(&hold) {
            return Ok(Value::error(NOT_HELD));
        }
        let key = [&[META_TAG, b'q'], &key[2..], &self.source.to_le_bytes(), &slot.to_le_bytes()].concat();
        let stored = keys.source.get(&key)?.and_then(|record| numbers::<3>(&mut &record[..]));
        let reached = stored.filter(|[copy, ..]| *copy == self.copy && !Mutation::ReplayRepeats.is_active());
        let mut reached = reached.map_or(Position::default(), |[_, offset, piece]| (offset, piece));
        let (mut positions, mut replies) = (&self.data[..], Vec::new());
        keys.suspend_expiry();
        for (number, (namespace, args)) in commands.enumerate() {
            let position = Position::from(numbers::<2>(&mut positions).unwrap_or_default());
            let is_read = position == Position::default();
            if position <= reached && !is_read {
                continue;
            }
            match keys.run(namespace, &args)? {
                Value::Error(text) => return Ok(Value::Error(format!("{number} {text}"))),
                reply => replies.extend(is_read.then_some(reply)),
            }
            reached = reached.max(position);
        }
        keys.put_meta(Key::from_slice(&key), record([self.copy, reached.0, reached.1], &[]));
        Ok(Value::Array(replies))
    }
}

impl Hold {
    /// Returns the last slot of the shard, and its hold, from the reply to a program without commands.
    pub fn of_reply(reply: &Value) -> Option<(u16, Hold)> {
        let Value::Array(fields) = reply else { return None };
        let [Value::Integer(last_slot), Value::Bulk(found)] = &fields[..] else { return None };
        Some(((*last_slot).try_into().ok()?, Hold::decode(Some(found.clone()), 0)))
    }

    /// Reads the hold of a database at a time.
    pub(super) fn read(
        engine: &dyn StorageEngine,
        (space, namespace): (Space, u8),
        now_ms: u64,
    ) -> Result<Hold, StoreError> {
        Ok(Hold::decode(stored(engine, &hold_key(space, namespace))?, now_ms))
    }

    fn decode(record: Option<Bytes>, now_ms: u64) -> Hold {
        let mut note = record.unwrap_or_default();
        let [epoch, copy, until_ms] = numbers(&mut note).unwrap_or_default();
        Hold { epoch, copy, left_ms: until_ms.saturating_sub(now_ms), note }
    }
}

/// The databases that one sweep has asked about, and whether they are held.
#[derive(Default)]
pub(super) struct Held(Vec<((Space, u8), bool)>);

impl Held {
    /// True if a sweep must leave this stored key as it is.
    pub fn has(&mut self, engine: &dyn StorageEngine, key: &[u8], now_ms: u64) -> Result<bool, StoreError> {
        let Ok(database) = StoredKey::parse(key).map(|key| (key.space(), key.namespace())) else {
            return Ok(false);
        };
        if let Some((_, is_held)) = self.0.iter().find(|(known, _)| *known == database) {
            return Ok(*is_held);
        }
        let is_held =
            Hold::read(engine, database, now_ms)?.left_ms > 0 && !Mutation::SweepIgnoresHold.is_active();
        self.0.push((database, is_held));
        Ok(is_held)
    }

    pub fn has_found_any(&self) -> bool {
        self.0.iter().any(|(_, is_held)| *is_held)
    }
}

fn hold_key(space: Space, namespace: u8) -> [u8; 4] {
    [META_TAG, b'k', space as u8, namespace]
}

fn record(numbers: [u64; 3], rest: &[u8]) -> Bytes {
    numbers.into_iter().flat_map(u64::to_le_bytes).chain(rest.iter().copied()).collect()
}

/// Takes numbers off the front of some bytes.
fn numbers<const COUNT: usize>(bytes: &mut impl Buf) -> Option<[u64; COUNT]> {
    (bytes.remaining() >= 8 * COUNT).then(|| std::array::from_fn(|_| bytes.get_u64_le()))
}
