//! The part of the keyspace that goes beyond strings: rows, messages, and scans of one-shard databases.

use std::ops::Bound;

use bytes::Bytes;

use super::{Halt, Keys, Source, damaged, visit_over};
use crate::machine::command::{
    DAMAGED_COLLECTION, LOST, Owner, Record, SLOT_LAST, namespace_range, owner_key, row_key, slot_start_in,
};
use crate::machine::directive::Space;
use crate::machine::hash_order::{self, Chosen, HashPosition, READ_BYTES_MAX, Seen};
use crate::machine::redis::{BodyId, Collections, KeyPage, Message};
use crate::store::KeyVisitor;
use crate::store::values::stand_in;

/// Work for each key that a scan passes, besides its length, and for each row that the program has changed before.
const IN_MEMORY_BYTES: usize = 64;

impl<S: Source> Keys<S> {
    fn set_row(&mut self, key: &[u8], record: Option<Bytes>) -> Result<(), Halt<S::Error>> {
        let bytes = key.len() + record.as_ref().map_or(0, Bytes::len);
        self.changes.set_row(key, record);
        self.budget.write_collection(bytes, self.changes.collection_bytes)?;
        self.count_memory()
    }

    /// Returns the visible ones of the keys that a scan has chosen. Which values the walk has seen differs between replicas,
    /// so every value counts as read: for the end of the page, and as work.
    fn page_of(
        &mut self,
        chosen: Vec<Chosen>,
        next: Option<HashPosition>,
    ) -> Result<KeyPage, Halt<S::Error>> {
        let mut page = KeyPage { keys: Vec::new(), next: next.map_or(0, HashPosition::cursor) };
        let (mut bytes, mut last, now_ms) = (0, None, self.terms.now_ms);
        for key in chosen {
            if bytes > READ_BYTES_MAX && last != Some(key.position) {
                page.next = key.position.cursor();
                break;
            }
            last = Some(key.position);
            let seen = match key.seen {
                Some(seen) => seen,
                None => {
                    let (stored, unread) = self.source.header(&key.stored).map_err(Halt::Failed)?;
                    let Some(stored) = stored else { continue };
                    let seen = Seen::of(Record::parse(&stored).map_err(damaged)?);
                    Seen { bytes: unread.map_or(seen.bytes, |it| it.stored_bytes), ..seen }
                }
            };
            bytes += seen.bytes;
            if seen.expiry_ms == 0
                || !self.source.has_expired(seen.expiry_ms, now_ms).map_err(Halt::Failed)?
            {
                page.keys.push((key.user_key(), seen.kind));
            }
        }
        if self.budget.work(bytes) { Ok(page) } else { Err(Halt::WorksTooMuch) }
    }
}

impl<S: Source> Collections for Keys<S> {
    type Error = Halt<S::Error>;

    fn new_body(&mut self, namespace: u8, key: &[u8]) -> Result<BodyId, Self::Error> {
        let slot = self.terms.space.owner_slot(namespace, key);
        let body = BodyId { slot, index: self.terms.index, ordinal: self.bodies };
        self.bodies = self.bodies.checked_add(1).ok_or(Halt::WritesTooMuch)?;
        self.pass_body(body, namespace, key).map(|()| body)
    }

    fn pass_body(&mut self, body: BodyId, namespace: u8, key: &[u8]) -> Result<(), Self::Error> {
        let key = self.stored_key(namespace, key)?;
        // A split would separate the head from its rows.
        if key.owner_slot() != body.slot {
            return Err(Halt::Outside);
        }
        self.set_row(&owner_key(body), Some(Owner { first_row: 0, key: key.as_bytes() }.encode()))
    }

    fn row(&mut self, body: BodyId, row: u64) -> Result<Option<Bytes>, Self::Error> {
        let key = row_key(body, row);
        let (stored, has_budget) = match self.changes.rows.get(&key[..]) {
            Some(changed) => (changed.clone(), self.budget.work(IN_MEMORY_BYTES)),
            None => {
                let stored = self.source.get(&key).map_err(Halt::Failed)?;
                let has_budget = self.budget.look_up_row(stored.as_ref().map_or(0, Bytes::len));
                (stored, has_budget)
            }
        };
        if !has_budget {
            return Err(Halt::WorksTooMuch);
        }
        let Some(stored) = stored else { return Ok(None) };
        if stand_in::is_lost(&stored) {
            return Err(damaged(LOST));
        } else if stand_in::parse(&stored).is_some() {
            return Err(damaged(DAMAGED_COLLECTION));
        }
        self.budget.read(true, stored.len())?;
        Ok(Some(stored))
    }

    fn prefetch_rows(&mut self, body: BodyId, rows: &mut dyn Iterator<Item = u64>) {
        self.source.prefetch(&mut rows.map(|row| row_key(body, row).to_vec()));
    }

    fn put_row(&mut self, body: BodyId, row: u64, data: Bytes) -> Result<(), Self::Error> {
        // The engine keeps these bytes, so they must not pin one of its blocks, or a log entry.
        let own = if data.is_unique() { data } else { Bytes::copy_from_slice(&data) };
        self.set_row(&row_key(body, row), Some(own))
    }

    fn delete_row(&mut self, body: BodyId, row: u64) -> Result<(), Self::Error> {
        self.set_row(&row_key(body, row), None)
    }

    fn damaged(&mut self, what: &'static str) -> Self::Error {
        if S::IS_STABLE {
            tracing::error!(what, "a stored collection is damaged");
        }
        damaged(DAMAGED_COLLECTION)
    }

    fn publish(&mut self, message: Message) -> Result<(), Self::Error> {
        self.changes.publish(message);
        self.budget.write_collection(0, self.changes.collection_bytes)?;
        self.count_memory()
    }

    fn scan(&mut self, namespace: u8, cursor: u64, count: usize) -> Result<Option<KeyPage>, Self::Error> {
        let space = self.terms.space;
        let Some(slot) = space.fixed_slot(namespace) else { return Ok(None) };
        self.check_slot(slot)?;
        self.went_outside |= self.source.has_locks_in(slot);
        let Some(from) = HashPosition::of_cursor(cursor) else { return Ok(Some(KeyPage::default())) };
        let (start, (_, end)) =
            (slot_start_in(space, namespace, from.slot), namespace_range(space, namespace));
        let own =
            self.changes.keys.range::<[u8], _>((Bound::Included(&start[..]), Bound::Excluded(&end[..])));
        let own: Vec<_> = own.map(|(key, it)| (key, it.value.as_ref().map(|value| value.header()))).collect();
        let (source, mut bytes) = (&mut self.source, own.len() * IN_MEMORY_BYTES);
        let walk = |visit: &mut KeyVisitor<'_>| {
            let own = own.iter().map(|(key, header)| (&key[..], header.as_ref().map(|header| &header[..])));
            let mut counted = |key: &[u8], value: Option<&[u8]>| {
                bytes += IN_MEMORY_BYTES + key.len();
                visit(key, value)
            };
            visit_over(own, &mut counted, |visit| source.visit(&start, &end, visit))
        };
        // At time 0 nothing has expired, so the page does not depend on which values the walk sees.
        let (chosen, next) = hash_order::choose(from, SLOT_LAST, 0, count, walk).map_err(Halt::Failed)?;
        // The keys are processed, so they get no discount.
        let has_budget = match self.budget.memory_max() {
            Some(_) => self.budget.look_up(0) && self.budget.work(bytes),
            None => self.budget.look_up(bytes),
        };
        if !has_budget {
            return Err(Halt::WorksTooMuch);
        }
        self.page_of(chosen, next).map(Some)
    }

    fn is_one_shard(&self) -> bool {
        self.terms.space != Space::Sharded
    }

    fn entropy(&mut self) -> u64 {
        // SplitMix64.
        self.draws += 1;
        let seed = self.seed.rotate_left(32) ^ self.terms.now_ms;
        let mixed = seed.wrapping_add(self.draws.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}
