//! `RINGKV.LIST`: one page of the keys of a range, from one shard.

use bytes::Bytes;

use super::{Database, Item, Range, decimal, encoded, integer, letters, number, options, replies, unsigned};
use crate::map::SlotRange;
use crate::protocol::{Access, Answer, Op, ReadConsistency};
use crate::resp::Value;
use crate::slot::SLOT_COUNT;

/// The name of the command.
pub const LIST: &str = "RINGKV.LIST";

/// The request for a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// The keys.
    pub range: Range,
    /// Their hash slots. The shard of the first one answers.
    pub slots: SlotRange,
    /// Keys before this one are left out: in the first slot, or in all slots if the page `is_sorted`.
    pub resume: Bytes,
    /// Limit on the keys. The shard has its own limits too.
    pub limit: u32,
    /// The page ends with the item that reaches this size.
    pub bytes: u32,
    /// True for byte order; otherwise the order is by slot, then by key.
    pub is_sorted: bool,
    /// True to return the values of strings.
    pub has_values: bool,
    /// True to refuse a user that may not delete the whole range.
    pub is_for_deletion: bool,
}

impl List {
    /// Returns the request for the first page of a range, without values.
    #[must_use]
    pub fn of(range: Range) -> List {
        let (slots, resume) = (range.slots(), Bytes::new());
        List {
            range,
            slots,
            resume,
            limit: 1000,
            bytes: 1 << 20,
            is_sorted: false,
            has_values: false,
            is_for_deletion: false,
        }
    }

    /// Encodes the request.
    #[must_use]
    pub fn op(&self, database: Database, consistency: ReadConsistency) -> Op {
        let List { range, slots, resume, limit, bytes, is_sorted, has_values, is_for_deletion } =
            self.clone();
        let args = vec![
            LIST.into(),
            range.from,
            range.to,
            decimal(slots.first),
            decimal(slots.last),
            resume,
            decimal(limit),
            decimal(bytes),
            letters(b"svd", [is_sorted, has_values, is_for_deletion]),
        ];
        database.op(database.owner(slots.first), [args], Access::Read(consistency))
    }

    /// Decodes the arguments. The keys are copied, so that they do not keep a receive buffer alive.
    #[must_use]
    pub fn decode(args: &[Bytes]) -> Option<List> {
        let [from, to, first, last, resume, limit, bytes, letters] = args else { return None };
        let [from, to, resume] = [from, to, resume].map(|key| Bytes::copy_from_slice(key));
        let slots = SlotRange { first: number(first)?, last: number(last)? };
        let ([is_sorted, has_values, is_for_deletion], limit, bytes) =
            (options(b"svd", letters)?, number(limit)?, number(bytes)?);
        let list = List {
            range: Range { from, to },
            slots,
            resume,
            limit,
            bytes,
            is_sorted,
            has_values,
            is_for_deletion,
        };
        (slots.first <= slots.last && slots.last < SLOT_COUNT && limit > 0).then_some(list)
    }
}

/// The reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The keys, in the order of the request.
    pub items: Vec<Item>,
    /// The last slot that the shard has looked at.
    pub last_slot: u16,
    /// The slot and the key at which these slots continue; `None` if they have no more keys.
    pub next: Option<(u16, Bytes)>,
}

impl Page {
    /// Encodes the reply.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let next =
            self.next.map_or([Value::Null, Value::Null], |(slot, key)| [integer(slot), Value::Bulk(key)]);
        let items = self.items.into_iter().flat_map(Item::encode);
        encoded(&Value::Array([integer(self.last_slot)].into_iter().chain(next).chain(items).collect()))
    }

    /// Decodes an answer.
    #[must_use]
    pub fn decode(answer: Answer) -> Option<Page> {
        let Value::Array(fields) = replies(answer)?.pop()? else { return None };
        let mut fields = fields.into_iter();
        let last_slot = unsigned(&fields.next()?).filter(|slot| *slot < SLOT_COUNT)?;
        let next = match (fields.next()?, fields.next()?) {
            (slot, Value::Bulk(key)) => Some((unsigned(&slot).filter(|slot| *slot <= last_slot)?, key)),
            _ => None,
        };
        let items =
            (0..fields.len().div_ceil(3)).map(|_| Item::decode(&mut fields)).collect::<Option<_>>()?;
        Some(Page { items, last_slot, next })
    }
}
