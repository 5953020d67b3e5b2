//! Scans in the order (slot, hash of the key). Their positions are plain numbers, so no node has to store
//! cursors.
//!
//! Redis clients receive the position of a `SCAN` as a number, and a key does not fit into one. The hash of a
//! key does. It does not change when keys are written or removed, when a shard is split or moved, or between
//! cores, nodes and restarts. A position means: all keys of lower slots were returned, and all keys of the
//! position's slot with a lower hash.
//!
//! ```text
//! cursor   = slot << 39 | hash                            below 2^53: some clients keep cursors in a double
//! on wire  = (slot | 0x8000) u16 big-endian | hash u64 big-endian
//! ```
//!
//! Keys are stored by slot and key, so each page has to walk all keys of its last slot. To bound the number
//! of walks, a page that ends within a slot holds at least about 1/[`PAGES_PER_SLOT`] of the slot's keys,
//! whatever its limit. So a scan also ends while clients keep adding keys.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use net::protocol::HASH_ORDER;
use net::slot::{SLOT_COUNT, slot_of};

use super::command::{Record, STORED_KEY_PREFIX_BYTES, StoredKey, slot_range_end, slot_range_start};
use super::redis::Kind;
use super::{ReadError, expiry, header_of, lookup_beyond};
use crate::store::values::stand_in::Beyond;
use crate::store::{KeyVisitor, Lookup, ReadTier, StorageEngine};

const HASH_BITS: u32 = 39;
/// Approximate maximum number of pages for the keys of one slot.
const PAGES_PER_SLOT: usize = 8;
/// Up to this number of keys, a slot is always returned in one page.
const SLOT_KEYS_MIN: usize = 32;
/// A page ends at this many bytes of keys, unless all of them have the same hash.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// A page ends at this many bytes of values that were read to check their expiry.
pub(super) const READ_BYTES_MAX: usize = 16 << 20;

/// A position in the order (slot, hash of the key) of one namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashPosition {
    /// The hash slot.
    pub slot: u16,
    /// The lowest hash that was not returned yet.
    pub hash: u64,
}

impl HashPosition {
    /// Returns the start of a slot, or `None` past the last slot.
    pub(crate) fn slot_start(slot: u16) -> Option<HashPosition> {
        (slot < SLOT_COUNT).then_some(HashPosition { slot, hash: 0 })
    }

    /// Returns the position of a key.
    pub fn of_key(key: &[u8]) -> HashPosition {
        HashPosition { slot: slot_of(key), hash: hash_of(key) }
    }

    /// Encodes the position as a number. Only the very first position is 0.
    pub fn cursor(self) -> u64 {
        (u64::from(self.slot) << HASH_BITS) | self.hash
    }

    /// Decodes a cursor. Returns `None` if its slot does not exist.
    pub fn of_cursor(cursor: u64) -> Option<HashPosition> {
        let slot = u16::try_from(cursor >> HASH_BITS).ok().filter(|slot| *slot < SLOT_COUNT)?;
        Some(HashPosition { slot, hash: cursor & ((1 << HASH_BITS) - 1) })
    }

    /// Encodes the position for a scan request to a shard.
    pub fn wire(self) -> Bytes {
        [&(self.slot | HASH_ORDER).to_be_bytes()[..], &self.hash.to_be_bytes()].concat().into()
    }

    /// Decodes a position from a scan request. Returns `None` for positions of another scan order.
    pub fn of_wire(wire: &[u8]) -> Option<HashPosition> {
        let (slot, hash) = wire.split_first_chunk::<2>()?;
        let slot = u16::from_be_bytes(*slot);
        let hash = u64::from_be_bytes(hash.try_into().ok()?);
        (slot & HASH_ORDER != 0).then_some(HashPosition { slot: slot & !HASH_ORDER, hash })
    }
}

/// Hashes a key for the order within its slot. Clients hold cursors with these hashes, so the function must
/// never change.
#[expect(
    deprecated,
    reason = "the only hasher of the standard library whose algorithm is promised: SipHash-2-4"
)]
fn hash_of(key: &[u8]) -> u64 {
    use std::hash::{Hasher, SipHasher};
    let mut hasher = SipHasher::new();
    hasher.write(key);
    hasher.finish() >> (u64::BITS - HASH_BITS)
}

/// One page of a scan in the order (slot, hash of the key).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HashPage {
    /// Keys that have not expired.
    pub keys: Vec<Bytes>,
    /// Start of the next page; `None` after the last slot.
    pub next: Option<HashPosition>,
}

/// Reads the keys of `namespace` from a position up to and including slot `last_slot`, as visible at
/// `now_ms`. Returns at least `limit` stored keys if there are as many, and for each slot all keys or a fair
/// share of them. May block, and may read all keys of a slot.
///
/// Leaves out the keys of other types than `kind`.
pub fn scan_by_hash(
    (engine, beyond): (&dyn StorageEngine, &Beyond),
    namespace: u8,
    from: HashPosition,
    last_slot: u16,
    now_ms: u64,
    limit: usize,
    kind: Option<Kind>,
) -> Result<HashPage, ReadError> {
    let (start, end) = (slot_range_start(namespace, from.slot), slot_range_end(namespace, last_slot));
    let walk = |visit: &mut KeyVisitor<'_>| engine.visit_keys(&start, &end, visit).map_err(ReadError::from);
    let (chosen, next) = choose(from, last_slot, now_ms, limit, walk)?;
    // An engine without due records has no values that expire, so no value has to be read. This is the usual
    // case.
    let unread = chosen.iter().any(|key| key.seen.is_none());
    if kind.is_none() && (!unread || !expiry::has_any(engine)?) {
        return Ok(HashPage { keys: chosen.into_iter().map(Chosen::user_key).collect(), next });
    }
    visible_of((engine, beyond), chosen, next, now_ms, kind)
}

/// Chooses the keys of a page from a `walk` over the slots from that of `from` to `last_slot`. Returns them with the start
/// of the next page.
pub(super) fn choose<E: From<ReadError>>(
    from: HashPosition,
    last_slot: u16,
    now_ms: u64,
    limit: usize,
    walk: impl FnOnce(&mut KeyVisitor<'_>) -> Result<(), E>,
) -> Result<(Vec<Chosen>, Option<HashPosition>), E> {
    let mut page = Selection::new(from, limit);
    let mut damage = None;
    walk(&mut |stored, value| match page.add(stored, value, now_ms) {
        Ok(flow) => flow,
        Err(error) => {
            damage = Some(error);
            ControlFlow::Break(())
        }
    })?;
    if let Some(error) = damage {
        return Err(error.into());
    }
    let next = page.finish(last_slot);
    Ok((page.chosen, next))
}

/// Reads the values that the engine stores apart from their keys. Drops the expired ones, and those of another type.
fn visible_of(
    source: (&dyn StorageEngine, &Beyond),
    chosen: Vec<Chosen>,
    next: Option<HashPosition>,
    now_ms: u64,
    kind: Option<Kind>,
) -> Result<HashPage, ReadError> {
    let mut page = HashPage { keys: Vec::new(), next };
    let (mut bytes, mut last) = (0, None);
    for key in chosen {
        if bytes > READ_BYTES_MAX && last != Some(key.position) {
            page.next = Some(key.position);
            break;
        }
        last = Some(key.position);
        let header = || header_of(source.0, &key.stored, ReadTier::All).map(|(header, _)| header);
        let found = match key.seen {
            Some(seen) => Some(seen.kind),
            None => match lookup_beyond(header(), source, &key.stored)? {
                Lookup::Found(value) => {
                    bytes += value.len();
                    let record = Record::parse(&value)?;
                    record.is_visible(now_ms).then(|| record.redis_kind())
                }
                // The key was removed after the walk.
                _ => None,
            },
        };
        if found.is_some_and(|found| kind.is_none_or(|kind| kind == found.shown())) {
            page.keys.push(key.user_key());
        }
    }
    Ok(page)
}

/// A key selected for the page.
pub(super) struct Chosen {
    pub position: HashPosition,
    pub stored: Bytes,
    /// `None` if the walk did not see the value, which may therefore have expired.
    pub seen: Option<Seen>,
}

/// What a scan needs of a record.
#[derive(Clone, Copy)]
pub(super) struct Seen {
    pub kind: Kind,
    pub expiry_ms: u64,
    /// The stored size of the value.
    pub bytes: usize,
}

impl Seen {
    pub fn of(record: Record<'_>) -> Seen {
        Seen { kind: record.redis_kind(), expiry_ms: record.expiry_ms(), bytes: record.value().len() }
    }
}

impl Chosen {
    pub fn user_key(self) -> Bytes {
        self.stored.slice(STORED_KEY_PREFIX_BYTES..)
    }
}

/// Selects the keys with the lowest positions from a walk in the order (slot, key).
#[derive(Default)]
struct Selection {
    limit: usize,
    /// Keys of finished slots, in scan order.
    chosen: Vec<Chosen>,
    /// The current slot, and the lowest hash to return from it.
    from: HashPosition,
    /// The selected keys of the current slot, by hash. Keys with equal hashes stay together, because a
    /// position cannot fall between them.
    lowest: BTreeMap<u64, Vec<Chosen>>,
    lowest_count: usize,
    /// Bytes of all selected keys.
    bytes: usize,
    /// Number of keys of the current slot that were visited, selected or not.
    seen: usize,
    /// The lowest hash of the current slot that did not fit on the page.
    left_out: Option<u64>,
    /// Set once the page is full.
    next: Option<HashPosition>,
}

impl Selection {
    fn new(from: HashPosition, limit: usize) -> Selection {
        Selection { limit: limit.max(1), from, ..Selection::default() }
    }

    /// Adds the next stored key, with its value if the engine has it at hand.
    fn add(
        &mut self,
        stored: &[u8],
        value: Option<&[u8]>,
        now_ms: u64,
    ) -> Result<ControlFlow<()>, ReadError> {
        let key = StoredKey::parse(stored)?;
        if key.slot() != self.from.slot && self.finish_slot(Some(key.slot())) {
            return Ok(ControlFlow::Break(()));
        }
        self.seen += 1;
        let hash = hash_of(key.user_key());
        if hash < self.from.hash || self.left_out.is_some_and(|left_out| hash >= left_out) {
            return Ok(ControlFlow::Continue(()));
        }
        let record = value.map(Record::parse).transpose()?;
        if record.is_some_and(|record| !record.is_visible(now_ms)) {
            return Ok(ControlFlow::Continue(()));
        }
        let position = HashPosition { slot: self.from.slot, hash };
        let chosen = Chosen { position, stored: Bytes::copy_from_slice(stored), seen: record.map(Seen::of) };
        self.lowest.entry(hash).or_default().push(chosen);
        self.lowest_count += 1;
        self.bytes += stored.len();
        while self.has_too_many() && self.lowest.len() > 1 {
            let (hash, keys) = self.lowest.pop_last().expect("there are two");
            self.lowest_count -= keys.len();
            self.bytes -= keys.iter().map(|key| key.stored.len()).sum::<usize>();
            self.left_out = Some(hash);
        }
        Ok(ControlFlow::Continue(()))
    }

    fn has_too_many(&self) -> bool {
        let share = SLOT_KEYS_MIN + self.seen / PAGES_PER_SLOT;
        self.lowest_count > share.max(self.limit.saturating_sub(self.chosen.len()))
            || self.bytes > PAGE_BYTES_MAX
    }

    /// Moves the selected keys of the current slot to `chosen` and continues with slot `following`. Returns
    /// true if the page is full.
    fn finish_slot(&mut self, following: Option<u16>) -> bool {
        self.chosen.extend(std::mem::take(&mut self.lowest).into_values().flatten());
        let following = following.and_then(HashPosition::slot_start);
        self.next = match self.left_out {
            Some(hash) => Some(HashPosition { slot: self.from.slot, hash }),
            None if self.chosen.len() >= self.limit || self.bytes > PAGE_BYTES_MAX => following,
            None => None,
        };
        if let Some(following) = following {
            self.from = following;
        }
        (self.lowest_count, self.seen) = (0, 0);
        self.next.is_some()
    }

    /// Ends the page, and returns the start of the next one. Called after the walk reached the end of
    /// `last_slot` or the page was full.
    fn finish(&mut self, last_slot: u16) -> Option<HashPosition> {
        if self.next.is_none() {
            self.finish_slot(None);
        }
        self.next.or_else(|| HashPosition::slot_start(last_slot + 1))
    }
}

#[cfg(test)]
mod tests;
