//! `RINGKV.CHANGES`: a long poll for the changes of a key or a prefix in one shard.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::{
    Database, Item, Range, arguments, decimal, encoded, integer, letters, number, options, replies, unsigned,
};
use crate::protocol::{Access, Answer, Op, ReadConsistency};
use crate::resp::{self, Value, Version};
use crate::slot::SLOT_COUNT;

/// The name of the command.
pub const CHANGES: &str = "RINGKV.CHANGES";
/// A connection with held polls gets an answer at least this often, so that its client notices a node that has stopped.
pub const BEAT: Duration = Duration::from_secs(2);

const GAP: &str = "GAP";

/// What happens to the keys of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The key was written, or has a new time to live.
    Put(Item),
    /// Like `Put`, in a watch with values, but the value is already gone. A later event of the key follows.
    Superseded(Item),
    /// The key was deleted.
    Delete(Item),
    /// The time to live of the key has ended.
    Expired(Item),
    /// Forget all keys, because changes may be missing. A `Put` for each present key follows, and then `Synced`.
    Reset,
    /// All keys since the last `Reset` were reported.
    Synced,
}

impl Event {
    /// Returns the name of the variant, in lower case.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Event::Put(_) => "put",
            Event::Superseded(_) => "superseded",
            Event::Delete(_) => "delete",
            Event::Expired(_) => "expired",
            Event::Reset => "reset",
            Event::Synced => "synced",
        }
    }

    /// Returns the key that has changed; `None` for `Reset` and `Synced`.
    #[must_use]
    pub fn item(&self) -> Option<&Item> {
        match self {
            Event::Put(item) | Event::Superseded(item) | Event::Delete(item) | Event::Expired(item) => {
                Some(item)
            }
            Event::Reset | Event::Synced => None,
        }
    }
}

/// The changes that a watch wants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The key or the prefix.
    pub key: Bytes,
    /// True for a prefix.
    pub is_prefix: bool,
    /// True to return the values of strings.
    pub has_values: bool,
    /// True for the keyspace notifications of all databases, which only nodes may ask for. `key` has the letters of their
    /// classes. Each comes as a put of the stored key, whose value is the code of the notification.
    pub has_notifications: bool,
}

impl Filter {
    /// Returns the keys.
    #[must_use]
    pub fn range(&self) -> Range {
        match self {
            Filter { has_notifications: true, .. } => Range::default(),
            Filter { is_prefix: true, key, .. } => Range::of_prefix(key.clone()),
            Filter { key, .. } => Range::of_key(key.clone()),
        }
    }
}

/// The progress of a watch in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// The last log entry of which it has all changes.
    pub index: u64,
    /// Number of changes that it has of the next entry.
    pub skip: u32,
}

impl Mark {
    /// Returns the mark after all changes of an entry.
    #[must_use]
    pub fn through(index: u64) -> Mark {
        Mark { index, skip: 0 }
    }

    /// Moves past the next change, which is in the entry `index`.
    pub fn pass(&mut self, index: u64) {
        let before = index.saturating_sub(1);
        *self =
            Mark { index: before, skip: if self.index == before { self.skip.saturating_add(1) } else { 1 } };
    }
}

/// The request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Poll {
    /// The changes.
    pub filter: Filter,
    /// `None` to ask only for the present mark.
    pub after: Option<Mark>,
    /// Time for which the leader may wait for a change.
    pub hold_ms: u32,
    /// The answer ends with the entry that reaches this size.
    pub bytes: u32,
}

impl Poll {
    /// Encodes the request for the shard whose first slot this is.
    #[must_use]
    pub fn op(&self, database: Database, first_slot: u16) -> Op {
        let Filter { key, is_prefix, has_values, has_notifications } = self.filter.clone();
        let args = vec![
            CHANGES.into(),
            key,
            letters(b"pvn", [is_prefix, has_values, has_notifications]),
            self.after.map_or("$".into(), |mark| decimal(mark.index)),
            decimal(self.after.unwrap_or_default().skip),
            decimal(self.hold_ms),
            decimal(self.bytes),
        ];
        database.op(first_slot, [args], Access::Read(ReadConsistency::Linearizable))
    }

    /// Decodes the arguments. The key is copied, so that it does not keep a receive buffer alive.
    #[must_use]
    pub fn decode(args: &[Bytes]) -> Option<Poll> {
        let [key, letters, index, skip, hold_ms, bytes] = args else { return None };
        let [is_prefix, has_values, has_notifications] = options(b"pvn", letters)?;
        let filter = Filter { key: Bytes::copy_from_slice(key), is_prefix, has_values, has_notifications };
        let after =
            if index == "$" { None } else { Some(Mark { index: number(index)?, skip: number(skip)? }) };
        Some(Poll { filter, after, hold_ms: number(hold_ms)?, bytes: number(bytes)? })
    }

    /// True if a request is a poll that the leader may hold.
    #[must_use]
    pub fn is_held(op: &Op) -> bool {
        let Op::Execute { program, consistency: Access::Read(_) } = op else { return false };
        arguments(program, CHANGES).and_then(|args| args.get(2)).is_some_and(|index| index != "$")
    }
}

/// The reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Changes {
    /// The changes up to a mark.
    Found {
        /// In the order of the log; never `Reset` or `Synced`.
        events: Vec<Event>,
        /// Where to continue.
        next: Mark,
        /// From this slot on, another shard has the later changes.
        split: Option<u16>,
    },
    /// The shard no longer knows all changes since the mark.
    Gap,
}

impl Changes {
    /// Encodes the reply.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let Changes::Found { events, next, split } = self else { return encoded(&Value::error(GAP)) };
        let items = events.iter().filter_map(Event::item);
        let mut out = BytesMut::with_capacity(items.clone().map(Item::bytes).sum::<usize>() + 64);
        out.extend_from_slice(format!("*{}\r\n", 3 + 4 * items.count()).as_bytes());
        let mut push = |field: &Value| resp::encode(field, Version::Resp3, &mut out);
        [integer(next.index), integer(next.skip), split.map_or(Value::Null, integer)]
            .iter()
            .for_each(&mut push);
        for event in events {
            let (code, item) = match event {
                Event::Put(item) => (1_u8, item),
                Event::Superseded(item) => (2, item),
                Event::Delete(item) => (3, item),
                Event::Expired(item) => (4, item),
                Event::Reset | Event::Synced => continue,
            };
            push(&integer(code));
            item.encode().iter().for_each(&mut push);
        }
        out.freeze()
    }

    /// Decodes an answer.
    #[must_use]
    pub fn decode(answer: Answer) -> Option<Changes> {
        let mut fields = match replies(answer)?.pop()? {
            Value::Array(fields) => fields.into_iter(),
            Value::Error(text) if text.starts_with(GAP) => return Some(Changes::Gap),
            _ => return None,
        };
        let next = Mark { index: unsigned(&fields.next()?)?, skip: unsigned(&fields.next()?)? };
        let split = unsigned(&fields.next()?).filter(|slot| *slot < SLOT_COUNT);
        let mut events = Vec::with_capacity(fields.len() / 4);
        while let Some(code) = fields.next() {
            let kinds = [Event::Put, Event::Superseded, Event::Delete, Event::Expired];
            events.push(kinds.get(unsigned::<usize>(&code)?.checked_sub(1)?)?(Item::decode(&mut fields)?));
        }
        Some(Changes::Found { events, next, split })
    }
}
