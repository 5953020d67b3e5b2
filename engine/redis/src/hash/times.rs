//! The expiry times of a hash's fields. A hash with such times is large, and has two more trees.
//!
//! ```text
//!   tree 1   hash, field      ->  time u64       in the order of tree 0
//!   tree 2   time u64, field  ->
//!   extra    a `Summary`
//! ```
//!
//! An expired field stays until `RINGKV.PURGE` or a write of that field removes it. A command on named fields first
//! [reaps](reap) them from its open hash, also if it only reads; the others skip expired fields.
//!
//! Invariant: the entry of a hash expires with its last field, so commands on keys need not know about fields.

use bytes::{Buf, Bytes};

use super::make_large;
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::{Collection, damaged};
use crate::tree::{Element, Shape, ShortBytes, Tree, hashed_key, joined, unhashed};

const BY_FIELD: usize = 1;
const BY_TIME: usize = 2;
pub(crate) const TREES: usize = 3;
const TIME_BYTES: usize = size_of::<u64>();
/// One purge ends after this many fields, or bytes of their names.
const PURGE_FIELDS_MAX: usize = 1000;
const PURGE_BYTES_MAX: usize = 1 << 20;
/// A search for a field by its place among the visible ones costs about as much as checking this many fields.
const SEARCH_FIELDS: u64 = 32;

/// The last bytes of the head.
#[derive(Clone, Copy, Default)]
pub(crate) struct Summary {
    /// The expiry of the key itself.
    pub(crate) key_ms: u64,
    /// The expiry of the entry: that of the key, or that of the last field if it is earlier.
    pub(crate) entry_ms: u64,
    /// The earliest expiry of a field. It is 0 while the hash is [suspended](suspend).
    pub(crate) earliest_ms: u64,
}

impl Summary {
    pub(crate) fn at_end_of(bytes: &[u8]) -> Option<Summary> {
        let mut rest = &bytes.last_chunk::<{ 3 * TIME_BYTES }>()?[..];
        Some(Summary { key_ms: rest.get_u64(), entry_ms: rest.get_u64(), earliest_ms: rest.get_u64() })
    }

    fn encode(self) -> Bytes {
        [self.key_ms, self.entry_ms, self.earliest_ms].map(u64::to_be_bytes).concat().into()
    }
}

fn timed_key(expiry_ms: u64, field: &[u8]) -> ShortBytes {
    joined([&expiry_ms.to_be_bytes(), field])
}

/// Removes the time from the start of a stored key or value, and returns it.
fn take_time(context: &mut Context<'_>, bytes: &mut Bytes) -> Result<u64, Halt> {
    bytes.try_get_u64().map_err(|_| damaged(context, "the expiry of a field"))
}

/// Returns the expiry and the field at a rank in the order of time.
fn at(context: &mut Context<'_>, hash: &mut Collection, rank: u64) -> Result<(u64, Bytes), Halt> {
    let mut key = hash.trees[BY_TIME].at(context, &mut hash.body, rank)?.key;
    Ok((take_time(context, &mut key)?, key))
}

/// Returns the expiry of a field; 0 for none.
pub(crate) fn get(context: &mut Context<'_>, hash: &mut Collection, field: &[u8]) -> Result<u64, Halt> {
    let Some(tree) = hash.trees.get(BY_FIELD) else { return Ok(0) };
    let found = tree.get(context, &mut hash.body, &hashed_key(field))?;
    found.map_or(Ok(0), |mut time| take_time(context, &mut time))
}

/// Gives a field that exists an expiry, or none for 0. Returns the former one.
pub(crate) fn set(
    context: &mut Context<'_>,
    hash: &mut Collection,
    field: &[u8],
    expiry_ms: u64,
) -> Result<u64, Halt> {
    let former_ms = get(context, hash, field)?;
    if former_ms == expiry_ms {
        return Ok(former_ms);
    }
    if !hash.has_times() {
        make_large(context, hash)?;
        hash.trees.extend([Tree::new(Shape::Hashed), Tree::new(Shape::Ordered)]);
    }
    let (Collection { trees, body, .. }, time) = (hash, expiry_ms.to_be_bytes());
    let time = (expiry_ms != 0).then_some(&time[..]);
    trees[BY_FIELD].change(context, body, &hashed_key(field), time, Some(former_ms != 0))?;
    if former_ms != 0 {
        trees[BY_TIME].change(context, body, &timed_key(former_ms, field), None, Some(true))?;
    }
    if expiry_ms != 0 {
        trees[BY_TIME].change(context, body, &timed_key(expiry_ms, field), Some(&[]), Some(false))?;
    }
    Ok(former_ms)
}

/// Keeps all fields of a hash from expiring until the next [`purge`].
pub(super) fn suspend(hash: &mut Collection) {
    if hash.has_times() {
        hash.extra = Summary::default().encode();
    }
}

fn is_suspended(hash: &Collection) -> bool {
    hash.summary().is_some_and(|summary| summary.earliest_ms == 0)
}

/// Updates the summary of a hash that is about to be saved. Returns false if all its fields have expired.
pub(crate) fn summarize(context: &mut Context<'_>, hash: &mut Collection) -> Result<bool, Halt> {
    let Some(last) = hash.trees[BY_TIME].len().checked_sub(1) else {
        hash.trees.drain(BY_FIELD..).try_for_each(|mut tree| tree.clear(context, &mut hash.body))?;
        hash.extra = Bytes::new();
        return Ok(true);
    };
    let mut summary = Summary { key_ms: hash.expiry_ms, entry_ms: hash.expiry_ms, earliest_ms: 0 };
    if !is_suspended(hash) {
        summary.earliest_ms = at(context, hash, 0)?.0;
        if last + 1 == hash.len() {
            let latest_ms = at(context, hash, last)?.0;
            if context.keyspace.has_expired(latest_ms)? {
                return Ok(false);
            }
            summary.entry_ms = if hash.expiry_ms == 0 { latest_ms } else { latest_ms.min(hash.expiry_ms) };
        }
    }
    hash.extra = summary.encode();
    Ok(true)
}

/// True if the stored hash has an expired field.
#[inline]
pub(crate) fn has_expired_fields(context: &mut Context<'_>, hash: &Collection) -> Result<bool, Halt> {
    match hash.summary() {
        Some(Summary { earliest_ms: earliest_ms @ 1.., .. }) => {
            Ok(context.keyspace.has_expired(earliest_ms)?)
        }
        _ => Ok(false),
    }
}

pub(crate) fn is_expired(
    context: &mut Context<'_>,
    hash: &mut Collection,
    field: &[u8],
) -> Result<bool, Halt> {
    if !has_expired_fields(context, hash)? {
        return Ok(false);
    }
    let expiry_ms = get(context, hash, field)?;
    Ok(expiry_ms != 0 && context.keyspace.has_expired(expiry_ms)?)
}

/// Removes those of these fields that have expired.
#[inline]
pub(crate) fn reap(
    context: &mut Context<'_>,
    hash: &mut Collection,
    fields: impl IntoIterator<Item: AsRef<[u8]>>,
) -> Result<(), Halt> {
    if has_expired_fields(context, hash)? {
        for field in fields {
            if is_expired(context, hash, field.as_ref())? {
                hash.is_reaped |= super::remove(context, hash, field.as_ref())?;
            }
        }
    }
    Ok(())
}

/// Removes a bounded number of expired fields, and ends a suspension. Returns true if the hash must be saved.
pub(super) fn purge(context: &mut Context<'_>, hash: &mut Collection) -> Result<bool, Halt> {
    let was_suspended = is_suspended(hash);
    if !was_suspended && !has_expired_fields(context, hash)? {
        return Ok(false);
    }
    hash.extra = Bytes::new();
    let (mut rest, mut fields, mut bytes) = (hash.trees[BY_TIME].iter(0..u64::MAX, false), Vec::new(), 0);
    while fields.len() < PURGE_FIELDS_MAX
        && bytes < PURGE_BYTES_MAX
        && let Some(Element { mut key, .. }) = rest.next_to_keep(context, &mut hash.body)?
    {
        let expiry_ms = take_time(context, &mut key)?;
        if !context.keyspace.has_expired(expiry_ms)? {
            break;
        }
        bytes += key.len();
        fields.push(hashed_key(&key));
    }
    hash.is_reaped = !fields.is_empty();
    hash.trees[BY_TIME].remove_range(context, &mut hash.body, 0..fields.len() as u64)?;
    // In this order, consecutive changes share their pages.
    fields.sort_unstable();
    for key in fields {
        hash.trees[0].remove(context, &mut hash.body, &key)?;
        hash.trees[BY_FIELD].change(context, &mut hash.body, &key, None, Some(true))?;
    }
    Ok(true)
}

/// Returns the first number below `end` for which `is_before` is false, or `end`.
fn partition(mut end: u64, mut is_before: impl FnMut(u64) -> Result<bool, Halt>) -> Result<u64, Halt> {
    let mut start = 0;
    while start < end {
        let middle = start.midpoint(end);
        if is_before(middle)? { start = middle + 1 } else { end = middle }
    }
    Ok(start)
}

/// Returns the number of fields that have not expired.
pub(crate) fn visible_len(context: &mut Context<'_>, hash: &mut Collection) -> Result<u64, Halt> {
    if !has_expired_fields(context, hash)? {
        return Ok(hash.len());
    }
    let expired = partition(hash.trees[BY_TIME].len(), |rank| {
        let (expiry_ms, _) = at(context, hash, rank)?;
        Ok(context.keyspace.has_expired(expiry_ms)?)
    })?;
    Ok(hash.len().saturating_sub(expired))
}

/// Drops the expired ones from fields that were read.
pub(crate) fn visible(
    context: &mut Context<'_>,
    hash: &mut Collection,
    mut fields: Vec<Element>,
) -> Result<Vec<Element>, Halt> {
    if has_expired_fields(context, hash)? {
        let mut kept = 0;
        for index in 0..fields.len() {
            if !is_expired(context, hash, &fields[index].key)? {
                fields.swap(kept, index);
                kept += 1;
            }
        }
        fields.truncate(kept);
    }
    Ok(fields)
}

/// Replaces numbers below `visible_len` by the ranks of visible fields, and different numbers by different ranks.
pub(super) fn to_ranks(
    context: &mut Context<'_>,
    hash: &mut Collection,
    visible_len: u64,
    numbers: &mut [u64],
) -> Result<(), Halt> {
    let len = hash.len();
    if visible_len == len {
        return Ok(());
    }
    if numbers.len() as u64 >= len / SEARCH_FIELDS {
        let mut ranks = Vec::with_capacity(context.hold_each(visible_len, size_of::<u64>())?);
        let tree = hash.trees[0].clone();
        let mut keys = tree.iter(0..len, false);
        for rank in 0..len {
            let key = keys.next_key(context, &mut hash.body)?.unwrap_or_default();
            ranks.extend((!is_expired(context, hash, &unhashed(&key))?).then_some(rank));
        }
        for number in numbers {
            *number =
                *ranks.get(*number as usize).ok_or_else(|| damaged(context, "the expiry of a field"))?;
        }
        return Ok(());
    }
    // The fields without an expiry come first, and then the others in the order of time.
    let lasting = len.saturating_sub(hash.trees[BY_TIME].len());
    for number in numbers {
        *number = match number.checked_sub(lasting) {
            Some(later) => {
                let (_, field) = at(context, hash, len - visible_len + later)?;
                hash.trees[0].rank(context, &mut hash.body, &hashed_key(&field))?
            }
            None => partition(len - 1, |rank| {
                let key = hash.trees[0].iter(rank..len, false).next_key(context, &mut hash.body)?;
                let found = hash.trees[BY_FIELD].search(context, &mut hash.body, &key.unwrap_or_default())?;
                let timed_up_to = found.map_or_else(|below| below, |below| below + 1);
                Ok(rank < *number + timed_up_to)
            })?,
        };
    }
    Ok(())
}
