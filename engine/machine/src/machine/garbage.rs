//! Deletes the bodies of collections that no head points to any more.
//!
//! Deleting, replacing or expiring a collection touches only its head. The leader learns of the garbage from its own
//! applies ([`Report::garbage`](super::Report)), and from a walk over the owner rows ([`find_garbage`]). It proposes a
//! collect entry, and each replica checks again.
//!
//! Invariants:
//! - A body with rows has an owner row: that is written with its first row, and deleted after its last.
//! - A body is garbage if the stored value under the key in its owner row does not point to it. An expired head still
//!   points to its body, until it is swept. Garbage stays garbage, because an id is never used again.
//! - A collect entry deletes no range, because the engine would have to store all young values first.

use std::ops::ControlFlow;

use bytes::Bytes;
use net::map::SlotRange;
use raft::mutation::Mutation;

use super::command::{
    DAMAGED_COLLECTION, HEADS_RANGE, OWNER_TAG, Owner, RECORD_HEADER_BYTES, Record, owned_body, owner_key,
    row_key, row_of,
};
use super::directive::Space;
use super::keys::{Halt, Keys, Source, Terms};
use super::overlay::Overlay;
use super::read::{record_in, stored_header};
use super::redis::{self, BodyId, Kind};
use super::{Machine, ReadError, visible};
use crate::cluster::level;
use crate::store::young::Key;
use crate::store::{KeyVisitor, ReadTier, StorageEngine, StoreError};

/// Limit on the rows that one entry deletes. Part of the state machine.
const COLLECTED_ROWS_MAX: usize = 1024;
/// An entry ends when it has read this much under the keys of its bodies, which long strings may have taken over. Also part
/// of the state machine.
const COLLECT_READ_BYTES_MAX: usize = 16 << 20;
/// Limit on the bytes of one page of a walk.
const PAGE_BYTES: usize = 1 << 20;

impl Machine {
    /// Applies a collect entry. Reports the bodies that it could not finish.
    pub(super) fn collect(&mut self, overlay: &mut Overlay<'_>, bodies: &[BodyId]) -> Result<(), ReadError> {
        let (engine, slots, mut left) = (self.engine.as_ref(), self.slots(), COLLECTED_ROWS_MAX);
        let mut read_bytes = 0;
        // The bodies of other slots are left to the trim entry, because earlier reads may still need them.
        for &body in bodies.iter().filter(|body| slots.is_none_or(|slots| slots.contains(body.slot))) {
            if read_bytes >= COLLECT_READ_BYTES_MAX {
                self.report.garbage.push(body);
                continue;
            }
            let Some(record) = overlay.get(engine, &owner_key(body))? else { continue };
            let owner = Owner::decode(&record).ok_or(DAMAGED_COLLECTION)?;
            let (head, unread) = match overlay.has(owner.key) {
                true => (overlay.get(engine, owner.key)?, None),
                false => stored_header(engine, owner.key)?,
            };
            // Another replica may have had to read the whole value.
            let read = head.as_ref().map_or(0, Bytes::len);
            read_bytes += unread.map_or(read, |it| RECORD_HEADER_BYTES + it.stored_bytes);
            if points_to(head, body)? && !Mutation::CollectUnchecked.is_active() {
                continue;
            }
            let (mut rows, mut next) = (Vec::new(), None);
            let end = [&row_key(body, u64::MAX)[..], &[0]].concat();
            overlay.visit(engine, &row_key(body, owner.first_row), &end, &mut |key, _| {
                if rows.len() == left {
                    next = Some(row_of(key));
                    return ControlFlow::Break(());
                }
                rows.push(Key::from_slice(key));
                ControlFlow::Continue(())
            })?;
            left -= rows.len();
            rows.into_iter().for_each(|key| overlay.hold(key, None));
            let rest = next.map(|first_row| Owner { first_row, ..owner }.encode());
            overlay.hold(Key::from_slice(&owner_key(body)), rest);
            self.report.garbage.extend(next.map(|_| body));
        }
        Ok(())
    }
}

/// Checks up to `limit` bodies of `slots`, from the position `from` on, which is empty at first. Returns those that seem
/// to be garbage, and the next position. May block.
pub fn find_garbage(
    engine: &dyn StorageEngine,
    slots: SlotRange,
    from: &[u8],
    limit: usize,
) -> Result<(Vec<BodyId>, Option<Bytes>), ReadError> {
    let [start, end] =
        [slots.first, slots.last + 1].map(|slot| [&[OWNER_TAG][..], &slot.to_be_bytes()].concat());
    let page = engine.scan(from.max(&start[..]), &end, limit.max(1), PAGE_BYTES)?;
    let mut garbage = Vec::new();
    for (key, record) in &page.items {
        let (body, owner) = owned_body(key).zip(Owner::decode(record)).ok_or(DAMAGED_COLLECTION)?;
        if !points_to(stored_header(engine, owner.key)?.0, body)? {
            garbage.push(body);
        }
    }
    let last = page.items.last().filter(|_| page.more);
    Ok((garbage, last.map(|(key, _)| [key, &[0][..]].concat().into())))
}

/// Reads all collections, and returns the stored keys of those that lack a row or have a damaged one. The engine must get
/// no writes meanwhile. May block for long.
pub fn verify_collections(engine: &dyn StorageEngine) -> Result<Vec<Bytes>, ReadError> {
    let terms = Terms {
        space: Space::Sharded,
        slots: None,
        index: 0,
        now_ms: 0,
        ahead_ms: 0,
        level: level::NEWEST,
        value_bytes_max: usize::MAX,
    };
    let (mut from, mut incomplete) = (HEADS_RANGE.0.to_vec(), Vec::new());
    loop {
        let page = engine.scan(&from, &HEADS_RANGE.1, usize::MAX, PAGE_BYTES)?;
        for (key, record) in &page.items {
            let Some(mut head) = visible(record.clone(), 0)?.filter(|it| it.kind() != Kind::String) else {
                continue;
            };
            let mut keys = Keys::new(engine, terms);
            keys.budget.allow_all();
            match redis::head::verify(&mut keys, &head.entry()?) {
                Ok(_) => {}
                Err(Halt::Failed(error @ ReadError::Store(_))) => return Err(error),
                Err(_) => incomplete.push(key.clone()),
            }
        }
        match page.items.last().filter(|_| page.more) {
            Some((last, _)) => from = [last, &[0][..]].concat(),
            None => return Ok(incomplete),
        }
    }
}

impl Source for &dyn StorageEngine {
    type Error = ReadError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(stored(*self, key)?)
    }

    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), ReadError> {
        Ok(self.visit_keys(start, end, visit)?)
    }
}

/// Returns the record under a stored key. May block.
pub(super) fn stored(engine: &dyn StorageEngine, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    engine.get(key, ReadTier::All).map(record_in)
}

fn points_to(head: Option<Bytes>, body: BodyId) -> Result<bool, ReadError> {
    Ok(head.as_deref().map(Record::parse).transpose()?.and_then(Record::body_id) == Some(body))
}
