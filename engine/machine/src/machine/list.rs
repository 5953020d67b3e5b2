//! Reads a page of `RINGKV.LIST`.
//!
//! Keys are stored by slot, so a range lies in one place in each slot. The walk seeks from one to the next, and reads no value
//! of another key. A range that lies in one place is read from one view of the engine.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use net::keys::list::{List, Page};
use net::keys::{Item, after};

use super::command::{STORED_KEY_PREFIX_BYTES, StoredKey, slot_start_in};
use super::directive::Space;
use super::read::{LazyValue, record_in};
use super::redis::Kind;
use super::{ReadError, header_of, lookup_beyond, page_beyond, visible, whole};
use crate::store::values::stand_in::Beyond;
use crate::store::{ReadTier, StorageEngine};
use crate::width::usize_of;

/// Limits on a page, whatever the request says. Each slot may need a disk access.
pub const LISTED_SLOTS_MAX: u16 = 2048;
const ITEMS_MAX: u32 = 10_000;
const BYTES_MAX: u32 = 4 << 20;
/// The walk keeps the records that it sees, up to this size. The others are looked up afterwards.
const KEPT_BYTES_MAX: usize = 512;
/// Number of values that are read side by side.
const READS_MAX: usize = 64;

/// Stored keys in the order of the page, each with its record if that is known.
type Chosen = Vec<(Bytes, Option<Bytes>)>;

/// Returns a key as listings and watches show it.
pub fn item_of(key: Bytes, value: LazyValue, has_values: bool) -> Result<Item, ReadError> {
    let mut item = Item::new(key, value.version);
    match value.kind() {
        Kind::String if has_values && value.is_lost() => item.collection = Some(Item::LOST.to_owned()),
        Kind::String if has_values => item.value = Some(value.expand()?.data),
        Kind::String => {}
        Kind::Paged if !has_values => {}
        kind => item.collection = Some(kind.name().to_owned()),
    }
    Ok(item)
}

/// Reads the page of all slots of `list`, as visible at `now_ms`. Also returns the earliest expiry among its keys. May block.
pub fn list(
    (engine, beyond): (&dyn StorageEngine, &Beyond),
    (space, namespace): (Space, u8),
    list: &List,
    now_ms: u64,
) -> Result<(Page, u64), ReadError> {
    let [tag, ..] = slot_start_in(space, namespace, 0);
    let (limit, bytes_max) = (usize_of(list.limit.min(ITEMS_MAX)), usize_of(list.bytes.min(BYTES_MAX)));
    let walk = Walk { list, database: [tag, namespace], limit, bytes_max };
    let is_one_place =
        list.slots.first == list.slots.last || (!list.is_sorted && list.range == Default::default());
    let (chosen, mut next) = if is_one_place { walk.scan(engine, beyond)? } else { walk.seek(engine)? };
    let (mut items, mut bytes, mut expiry_ms) = (Vec::new(), 0, u64::MAX);
    for (position, (key, record)) in chosen.iter().enumerate() {
        if bytes > 0 && bytes >= bytes_max {
            next = Some(key.clone());
            break;
        }
        if list.has_values && position.is_multiple_of(READS_MAX) {
            let unread = chosen[position..].iter().take(READS_MAX).filter(|(_, record)| record.is_none());
            engine.prefetch(&mut unread.map(|(key, _)| key.to_vec()));
        }
        let found = |tried| lookup_beyond(tried, (engine, beyond), key).map(record_in);
        let record = match record {
            Some(record) => Some(record.clone()),
            None if list.has_values => found(engine.get(key, ReadTier::All))?,
            None => found(header_of(engine, key, ReadTier::All).map(|(header, _)| header))?,
        };
        let record = match record {
            Some(record) if list.has_values => whole::of_key((engine, beyond), key, record)?,
            record => record,
        };
        let Some(value) = record.map_or(Ok(None), |record| visible(record, now_ms))? else { continue };
        expiry_ms = expiry_ms.min(if value.expiry_ms == 0 { u64::MAX } else { value.expiry_ms });
        let item = item_of(key.slice(STORED_KEY_PREFIX_BYTES..), value, list.has_values)?;
        bytes += item.bytes();
        items.push(item);
    }
    let place =
        |key: Bytes| StoredKey::parse(&key).map(|it| (it.slot(), key.slice(STORED_KEY_PREFIX_BYTES..)));
    Ok((Page { items, last_slot: list.slots.last, next: next.map(place).transpose()? }, expiry_ms))
}

/// Chooses the keys of a page, and the stored key at which the next one begins.
struct Walk<'a> {
    list: &'a List,
    /// The first bytes of its stored keys.
    database: [u8; 2],
    limit: usize,
    bytes_max: usize,
}

/// The first keys in the order of the page among those seen so far.
#[derive(Default)]
struct Least {
    /// By the user's key if the page is sorted, otherwise by the stored key.
    keys: BTreeMap<Bytes, (Bytes, Option<Bytes>)>,
    bytes: usize,
    /// The first key that has no room, in the same two forms.
    next: Option<(Bytes, Bytes)>,
}

impl Walk<'_> {
    fn stored(&self, slot: u16, key: &[u8]) -> Vec<u8> {
        [&self.database[..], &slot.to_be_bytes(), key].concat()
    }

    /// Returns the least key that is wanted of a slot.
    fn least_of(&self, slot: u16) -> &[u8] {
        let List { range, resume, slots, is_sorted, .. } = self.list;
        if *is_sorted || slot == slots.first { resume.max(&range.from) } else { &range.from }
    }

    /// Returns the first stored key, and the one after the last.
    fn bounds(&self) -> (Vec<u8>, Vec<u8>) {
        let List { range, slots, .. } = self.list;
        let end = self.stored(slots.last + u16::from(range.to.is_empty()), &range.to);
        (self.stored(slots.first, self.least_of(slots.first)), end)
    }

    fn scan(
        &self,
        engine: &dyn StorageEngine,
        beyond: &Beyond,
    ) -> Result<(Chosen, Option<Bytes>), ReadError> {
        let (start, end) = self.bounds();
        let tried = match self.list.has_values {
            _ if start >= end => Ok(Default::default()),
            true => engine.scan(&start, &end, self.limit, self.bytes_max),
            // Small values come with their keys, but are not returned.
            false => engine.scan_headers(&start, &end, self.limit, usize_of(BYTES_MAX)),
        };
        let page = page_beyond(tried, (engine, beyond), (&start, &end), (self.limit, self.bytes_max))?;
        let next = page.items.last().filter(|_| page.more).map(|(key, _)| after(key));
        Ok((page.items.into_iter().map(|(key, record)| (key, Some(record))).collect(), next))
    }

    fn seek(&self, engine: &dyn StorageEngine) -> Result<(Chosen, Option<Bytes>), ReadError> {
        let ((start, end), least) = (self.bounds(), RefCell::new(Least::default()));
        let skip = |stored: &[u8]| {
            // A damaged key is wanted, so that reading it fails.
            let key = StoredKey::parse(stored).ok()?;
            let (slot, key, least) = (key.slot(), key.user_key(), least.borrow());
            let is_late =
                self.list.is_sorted && least.next.as_ref().is_some_and(|(next, _)| *key >= next[..]);
            let slot = match key < self.least_of(slot) {
                true => slot,
                false if is_late || !self.list.range.contains(key) => slot + 1,
                false => return None,
            };
            Some(self.stored(slot, self.least_of(slot)))
        };
        engine.visit_some(&start, &end, &skip, &mut |stored, record| {
            let least = &mut *least.borrow_mut();
            let stored = Bytes::copy_from_slice(stored);
            let start = if self.list.is_sorted { STORED_KEY_PREFIX_BYTES.min(stored.len()) } else { 0 };
            let record = record.filter(|it| it.len() <= KEPT_BYTES_MAX).map(Bytes::copy_from_slice);
            least.bytes += stored.len();
            least.keys.insert(stored.slice(start..), (stored, record));
            while least.keys.len() > 1 && (least.keys.len() > self.limit || least.bytes > self.bytes_max) {
                let (order, (stored, _)) = least.keys.pop_last().expect("there are two");
                least.bytes -= stored.len();
                least.next = Some((order, stored));
            }
            if least.next.is_some() && !self.list.is_sorted {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        let Least { keys, next, .. } = least.into_inner();
        Ok((keys.into_values().collect(), next.map(|(_, stored)| stored)))
    }
}
