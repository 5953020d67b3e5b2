//! Internal: listings, watches and transactions of keys. Only the crates of this workspace may use it.
//!
//! ```text
//!   list     RINGKV.LIST and its reply      listing    what to ask the shards next, and the merge of their pages
//!   changes  RINGKV.CHANGES and its reply   watch      the same for a watch; `position` is its text form
//!   transaction   conditions, and the directive for keys of several shards
//! ```
//!
//! All of it is pure. [`crate::transport::keys`] sends the requests. `docs/protocol.md` has the formats.

pub mod changes;
pub mod list;
pub mod listing;
mod position;
pub mod transaction;
pub mod watch;

use bytes::{Bytes, BytesMut};

use crate::map::{ClusterMap, SlotRange};
use crate::protocol::{Access, Answer, NAMESPACES, Op, Program, ProgramCommand};
use crate::resp::{self, Value, Version};
use crate::slot::{SLOT_COUNT, hash_tag, slot_of};

/// All slots.
pub const ALL_SLOTS: SlotRange = SlotRange { first: 0, last: SLOT_COUNT - 1 };
/// The start of the conflict that refuses keys of several shards.
#[doc(hidden)] // Internal.
pub const SEVERAL_SHARDS: &str = "the keys are in different shards";

/// A key in a listing or an event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    /// The key.
    pub key: Bytes,
    /// The version of its value, or of its removal. It grows with every change of the key.
    pub version: u64,
    /// The value, if it was asked for and is a string.
    pub value: Option<Bytes>,
    /// The type of a Redis collection, such as `hash`. It is `lost` if the value was asked for, and no replica can read it.
    pub collection: Option<String>,
}

impl Item {
    /// The type in place of a lost value. Clients of all releases know items with a type and no value.
    #[doc(hidden)] // Internal.
    pub const LOST: &str = "lost";

    /// Creates an item without a value.
    #[doc(hidden)] // Internal.
    #[must_use]
    pub fn new(key: Bytes, version: u64) -> Item {
        Item { key, version, ..Item::default() }
    }

    /// Returns its memory.
    #[doc(hidden)] // Internal.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of::<Item>() + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    fn encode(self) -> [Value; 3] {
        let content = match (self.value, self.collection) {
            (Some(value), _) => Value::Bulk(value),
            (None, Some(name)) => Value::Simple(name.into()),
            (None, None) => Value::Null,
        };
        [Value::Bulk(self.key), integer(self.version), content]
    }

    fn decode(fields: &mut impl Iterator<Item = Value>) -> Option<Item> {
        let Value::Bulk(key) = fields.next()? else { return None };
        let item = Item::new(key, unsigned(&fields.next()?)?);
        match fields.next()? {
            Value::Bulk(value) => Some(Item { value: Some(value), ..item }),
            Value::Simple(name) => Some(Item { collection: Some(name.into_owned()), ..item }),
            Value::Null => Some(item),
            _ => None,
        }
    }
}

/// A sharded namespace, or a one-shard database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Database {
    /// Its number.
    pub namespace: u8,
    /// True for a one-shard database.
    pub is_one_shard: bool,
}

impl Database {
    /// Returns the slot whose shard has the keys of a hash slot.
    #[must_use]
    pub fn owner(self, slot: u16) -> u16 {
        let fixed = u16::from(self.namespace % NAMESPACES) * (SLOT_COUNT / u16::from(NAMESPACES));
        if self.is_one_shard { fixed } else { slot }
    }

    /// Returns the request that runs commands on the shard of the slot `owner`.
    pub fn op(self, owner: u16, commands: impl IntoIterator<Item = Vec<Bytes>>, consistency: Access) -> Op {
        let directive = ProgramCommand { namespace: 0, args: vec![Bytes::from_static(b"RINGKV.ONESHARD")] };
        let commands = commands.into_iter().map(|args| ProgramCommand { namespace: self.namespace, args });
        let commands = self.is_one_shard.then_some(directive).into_iter().chain(commands).collect();
        Op::Execute { program: Program { slot: owner, watched: Vec::new(), commands }, consistency }
    }
}

/// The keys from `from` up to, but without, `to`, in byte order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// The first key.
    pub from: Bytes,
    /// Empty for no limit.
    pub to: Bytes,
}

impl Range {
    /// Returns the keys with a prefix.
    #[must_use]
    pub fn of_prefix(prefix: Bytes) -> Range {
        let mut to =
            prefix[..prefix.iter().rposition(|byte| *byte < u8::MAX).map_or(0, |at| at + 1)].to_vec();
        to.last_mut().into_iter().for_each(|last| *last += 1);
        Range { from: prefix, to: to.into() }
    }

    /// Returns the range of one key.
    #[must_use]
    pub fn of_key(key: Bytes) -> Range {
        Range { to: after(&key), from: key }
    }

    /// Returns the keys that are in both ranges.
    #[must_use]
    pub fn within(self, other: Range) -> Range {
        let to = [self.to, other.to].into_iter().filter(|to| !to.is_empty()).min().unwrap_or_default();
        Range { from: self.from.max(other.from), to }
    }

    /// True if the key is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= self.from[..] && (self.to.is_empty() || *key < self.to[..])
    }

    /// True if `from` is the only key.
    #[must_use]
    pub fn is_one_key(&self) -> bool {
        self.to.split_last().is_some_and(|(last, key)| *last == 0 && *key == self.from)
    }

    /// Returns the longest prefix that all its keys have.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        let common = self.from.iter().zip(&self.to).take_while(|(from, to)| from == to).count();
        let extra = match (&self.from[common..], &self.to[common..]) {
            ([from, rest @ ..], [to]) if from.checked_add(1) == Some(*to) => {
                1 + rest.iter().take_while(|byte| **byte == u8::MAX).count()
            }
            _ => 0,
        };
        &self.from[..common + extra]
    }

    /// Returns the hash slots that its keys can have.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        let prefix = self.prefix();
        match self.is_one_key() || hash_tag(prefix).len() < prefix.len() {
            true => (slot_of(prefix), slot_of(prefix)).into(),
            false => ALL_SLOTS,
        }
    }
}

/// Returns the first slots of the shards, in ascending order.
#[must_use]
pub fn first_slots(map: &ClusterMap) -> Vec<u16> {
    let mut slots = Vec::from_iter(map.shards.iter().filter_map(|shard| Some(shard.slots?.first)));
    slots.sort_unstable();
    slots
}

/// Returns the first key after this one.
#[must_use]
pub fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the arguments of a program's last command, if that has this name.
#[must_use]
pub fn arguments<'p>(program: &'p Program, name: &str) -> Option<&'p [Bytes]> {
    let (first, rest) = program.commands.last()?.args.split_first()?;
    (first == name).then_some(rest)
}

/// Returns the replies in the answer to a program.
#[must_use]
pub fn replies(answer: Answer) -> Option<Vec<Value>> {
    let Answer::Executed { replies: Some(mut encoded), .. } = answer else { return None };
    let mut replies = Vec::new();
    while !encoded.is_empty() {
        replies.push(resp::decode_value(&mut encoded).ok()??);
    }
    Some(replies)
}

fn encoded(reply: &Value) -> Bytes {
    let mut bytes = BytesMut::new();
    resp::encode(reply, Version::Resp3, &mut bytes);
    bytes.freeze()
}

fn integer(number: impl Into<u64>) -> Value {
    Value::Integer(i64::try_from(number.into()).unwrap_or(i64::MAX))
}

fn unsigned<T: TryFrom<i64>>(value: &Value) -> Option<T> {
    if let Value::Integer(number) = value { T::try_from(*number).ok() } else { None }
}

fn decimal(number: impl Into<u64>) -> Bytes {
    number.into().to_string().into()
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the letters of the options that are set.
fn letters<const COUNT: usize>(names: &[u8; COUNT], options: [bool; COUNT]) -> Bytes {
    names.iter().zip(options).filter_map(|(letter, is_set)| is_set.then_some(*letter)).collect()
}

/// The reverse of [`letters`]; `None` for an unknown one.
fn options<const COUNT: usize>(names: &[u8; COUNT], letters: &[u8]) -> Option<[bool; COUNT]> {
    letters.iter().all(|letter| names.contains(letter)).then(|| names.map(|name| letters.contains(&name)))
}

#[cfg(test)]
mod tests;
