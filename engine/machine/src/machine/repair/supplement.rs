//! **Supplements**: what one copy of a shard has of the keys in the gaps of another.
//!
//! ```text
//! supplement = position item | item* | end item
//! item       = kind u8 | key bytes u32 | record bytes u32 | key | record | CRC32C of all these u32      little-endian
//! ```
//!
//! The position is the last entry of the giving copy. The rows of a collection follow its head.
//!
//! Invariants:
//! - A value is taken only if its key has not changed since that position. An older one only shows that the key exists, so the key
//!   becomes lost.
//! - Only the gaps decide what is taken, not the state. So an interrupted merge can begin again.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use bytes::Bytes;

use super::gaps::{self, Gaps, Origin};
use super::{Repair, Salvage};
use crate::cluster::recovery::Hex;
use crate::machine::command::{Owner, Record, body_of_row, owner_key, row_key};
use crate::machine::expiry::{due_key, field_expiry};
use crate::machine::garbage::stored;
use crate::machine::redis::BodyId;
use crate::machine::{Machine, ReadError, verify_collections};
use crate::store::values::stand_in;
use crate::store::{self, StorageEngine, StoreError};

const POSITION: u8 = 0;
const VALUE: u8 = 1;
const ROW: u8 = 2;
/// The key has no value.
const ABSENT: u8 = 3;
/// The key may have a value, which the giving copy has lost too.
const LOST: u8 = 4;
const END: u8 = 5;

/// Limit on the bytes of one scan, and of one write to the engine.
const PAGE_BYTES: usize = 4 << 20;

fn put(out: &mut dyn Write, kind: u8, key: &[u8], record: &[u8]) -> io::Result<()> {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).map(u32::to_le_bytes).map_err(io::Error::other);
    let item = [&[kind][..], &length(key)?, &length(record)?, key, record].concat();
    out.write_all(&item)?;
    out.write_all(&crc32c::crc32c(&item).to_le_bytes())
}

/// Returns the kind, the key and the record of the next item; `None` if it is damaged or cut off.
fn take(input: &mut dyn Read) -> Option<(u8, Bytes, Bytes)> {
    let mut head = [0; 9];
    input.read_exact(&mut head).ok()?;
    let length = |at: usize| head[at..].first_chunk().map(|bytes| u64::from(u32::from_le_bytes(*bytes)));
    let (key_bytes, mut item, mut sum) = (length(1)?, head.to_vec(), [0; 4]);
    Read::take(&mut *input, key_bytes + length(5)?).read_to_end(&mut item).ok()?;
    input.read_exact(&mut sum).ok().filter(|()| crc32c::crc32c(&item).to_le_bytes() == sum)?;
    let mut record = Bytes::from(item).split_off(head.len());
    Some((head[0], record.split_to(usize::try_from(key_bytes).ok()?), record))
}

type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<()>;

/// Calls `visit` with all records of `[start, end)`.
fn scan(engine: &dyn StorageEngine, (start, end): (&[u8], &[u8]), visit: Visit<'_>) -> io::Result<()> {
    let mut from = Bytes::copy_from_slice(start);
    loop {
        let page = engine.scan(&from, end, usize::MAX, PAGE_BYTES).map_err(io::Error::other)?;
        page.items.iter().try_for_each(|(key, record)| visit(key, record))?;
        match page.items.last().filter(|_| page.more) {
            Some((last, _)) => from = net::keys::after(last),
            None => return Ok(()),
        }
    }
}

/// Returns the range of the rows of a collection.
fn rows_of(body: BodyId) -> (Vec<u8>, Vec<u8>) {
    (row_key(body, 0).to_vec(), [&row_key(body, u64::MAX)[..], &[0]].concat())
}

fn body_in(record: &[u8]) -> Option<BodyId> {
    Record::parse(record).ok()?.body_id()
}

/// Writes what a state has in the `wanted` ranges. `salvage` has its own gaps, if it is damaged too. May block for long.
pub fn supply(
    (engine, salvage): (&dyn StorageEngine, Option<&Salvage>),
    position: u64,
    wanted: &[(Hex, Hex)],
    out: &mut dyn Write,
) -> io::Result<()> {
    let none = BTreeMap::new();
    let lost = salvage.map_or(&none, |it| &it.gaps.lost);
    let put_value = |out: &mut dyn Write, key: &[u8], record: &[u8]| {
        put(out, if stand_in::is_lost(record) { LOST } else { VALUE }, key, record)?;
        let Some((start, end)) = body_in(record).map(rows_of) else { return Ok(()) };
        scan(engine, (&start, &end), &mut |key, row| put(out, ROW, key, row))
    };
    put(out, POSITION, &[], &position.to_le_bytes())?;
    for (start, end) in wanted.iter().filter(|(start, end)| start < end) {
        let mut is_empty = true;
        scan(engine, (&start.0, &end.0), &mut |key, record| {
            is_empty = false;
            if lost.contains_key(key) { Ok(()) } else { put_value(out, key, record) }
        })?;
        for (key, own) in lost.range::<Hex, _>(start..end) {
            if own.is_head { put_value(out, &key.0, &own.start.0)? } else { put(out, LOST, &key.0, &[])? }
        }
        if is_empty && end.0.strip_suffix(&[0]) == Some(&start.0[..]) {
            let since = salvage.map(|it| it.gaps.since(it.original.as_ref(), &start.0)).transpose();
            let is_complete = salvage.is_none_or(|it| it.gaps.origin == Origin::Damaged);
            if is_complete && since.map_err(io::Error::other)?.flatten().is_none() {
                put(out, ABSENT, &start.0, &[])?;
            }
        }
    }
    put(out, END, &[], &[])
}

/// Fills the gaps of a recovered state that no group shares yet.
///
/// Call order: [`Merge::new`], [`Merge::add`] for each supplement, the most reliable first, and [`Merge::finish`]. All may block
/// for long.
pub struct Merge<'a> {
    engine: &'a dyn StorageEngine,
    original: &'a dyn StorageEngine,
    gaps: Gaps,
    /// The heads that were taken. Another copy of the same head may have rows that the first one lacks.
    heads: BTreeMap<Bytes, Bytes>,
    waiting: Vec<Repair>,
    waiting_bytes: usize,
}

impl<'a> Merge<'a> {
    /// `original` is the damaged database. The machine must not be used afterwards.
    pub fn new(machine: &'a Machine, original: &'a dyn StorageEngine, gaps: Gaps) -> Merge<'a> {
        Merge {
            engine: machine.engine().as_ref(),
            original,
            gaps,
            heads: BTreeMap::new(),
            waiting: Vec::new(),
            waiting_bytes: 0,
        }
    }

    /// Takes the values of a supplement. Returns false if only a part of it could be read.
    pub fn add(&mut self, input: &mut dyn Read) -> Result<bool, StoreError> {
        let (mut position, mut body) = (0, None);
        while let Some((kind, key, record)) = take(input) {
            match kind {
                END => return self.write().map(|()| true),
                POSITION => position = record.first_chunk().copied().map_or(0, u64::from_le_bytes),
                ROW if body.is_some() && body == body_of_row(&key) && !stand_in::is_lost(&record) => {
                    self.push(key, Some(record))?;
                }
                ROW => {}
                _ if self.heads.get(&key) == Some(&record) => body = body_in(&record),
                _ => body = self.take_key(kind, key, record, position)?,
            }
        }
        self.write().map(|()| false)
    }

    /// Takes an item about a key. Returns the body whose rows should be taken too.
    fn take_key(
        &mut self,
        kind: u8,
        key: Bytes,
        record: Bytes,
        position: u64,
    ) -> Result<Option<BodyId>, StoreError> {
        let Some(since) = self.gaps.since(self.original, &key)? else { return Ok(None) };
        if kind == ABSENT {
            if since <= position {
                self.gaps.settle(&key);
                self.push(key, None)?;
            }
            return Ok(None);
        }
        let parsed = Record::parse(&record).ok().filter(|_| kind == VALUE && since <= position);
        let body = parsed.and_then(Record::body_id);
        let is_free = body.map_or(Ok(true), |body| self.is_free(body, &key))?;
        let Some(parsed) = parsed.filter(|_| is_free) else {
            if !self.gaps.lost.contains_key(&key[..]) {
                self.gaps.lose(&key, since, &[]);
            }
            return Ok(None);
        };
        if let Some(body) = body {
            // The own rows are those of the damaged database, or were computed from a missing value.
            if parsed.version() > self.gaps.stored {
                self.remove_rows(body)?;
            }
            let owner = Owner { first_row: 0, key: &key }.encode();
            self.push(Bytes::copy_from_slice(&owner_key(body)), Some(owner))?;
            self.heads.insert(key.clone(), record.clone());
        }
        let own = Some(parsed.expiry_ms()).filter(|expiry_ms| *expiry_ms != 0);
        for expiry_ms in own.into_iter().chain(field_expiry(parsed.redis_kind(), parsed.value())) {
            self.push(due_key(&key, expiry_ms), Some(Bytes::new()))?;
        }
        self.gaps.settle(&key);
        self.push(key, Some(record)).map(|()| body)
    }

    /// False if another collection has this body here. An entry numbers the bodies that it creates, and may have created others
    /// without the lost keys.
    fn is_free(&self, body: BodyId, key: &[u8]) -> Result<bool, StoreError> {
        let owner = stored(self.engine, &owner_key(body))?;
        let other = owner.as_deref().and_then(Owner::decode).filter(|owner| owner.key != key);
        let Some(other) = other else { return Ok(true) };
        Ok(stored(self.engine, other.key)?.is_none_or(|head| body_in(&head) != Some(body)))
    }

    fn remove_rows(&mut self, body: BodyId) -> Result<(), StoreError> {
        let (start, end) = rows_of(body);
        if self.engine.scan_headers(&start, &end, 1, 1)?.items.is_empty() {
            return Ok(());
        }
        gaps::write(self.engine, &[store::Write::DeleteRange { start: &start, end: &end }])
    }

    fn push(&mut self, key: Bytes, record: Option<Bytes>) -> Result<(), StoreError> {
        self.waiting_bytes += size_of::<Repair>() + key.len() + record.as_ref().map_or(0, Bytes::len);
        self.waiting.push((key, record));
        if self.waiting_bytes < PAGE_BYTES { Ok(()) } else { self.write() }
    }

    fn write(&mut self) -> Result<(), StoreError> {
        self.waiting_bytes = 0;
        gaps::repair(self.engine, &std::mem::take(&mut self.waiting))?;
        self.engine.flush()
    }

    /// Marks the keys that no copy has supplied completely. Returns the remaining gaps. Durable when it returns.
    pub fn finish(mut self) -> Result<Gaps, ReadError> {
        if !self.heads.is_empty() {
            for key in verify_collections(self.engine)? {
                if let Some(head) = self.heads.get(&key) {
                    self.gaps.lose(&key, u64::MAX, head);
                }
            }
        }
        self.gaps.mark(self.engine)?;
        Ok(self.gaps)
    }
}
