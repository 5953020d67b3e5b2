//! Removal of expired values. It is driven by the log alone, so that all replicas remove the same values at
//! the same entry.
//!
//! Each value with an expiry gets a *due* record. Due records are ordered by the time at which the value may
//! be removed:
//!
//! ```text
//! due record = meta tag | 'e' | due_ms u64 big-endian | stored key  =  nothing, or if it is early: log2 of its step in ms, u8
//! ```
//!
//! The machine sweeps at regular intervals of [writes](writes_in), and at removal entries
//! ([`crate::machine::command::encode_removal`]), which a leader adds when there are no other writes. A sweep takes up
//! to [`SWEPT_MAX`] records that are due by the machine's clock. It removes each record, and the value under
//! its key if that value has expired. A value written later has a due record of its own. Commands cannot
//! observe the removal, because they treat an expired value like a missing one.
//!
//! Due times are rounded by at most an eighth of the time to live at the write. So a key that is often
//! rewritten with the same time to live has at most some twenty due records, not one per write, and no read
//! is needed to write one. They are rounded up, but from level 7 on down if that would take a second or more. The sweep
//! replaces such an *early* record with one for the exact time.
//!
//! A hash also has a due record for its first field that expires: an exact one, or from level 8 on an early one. Both records of
//! a hash may then have the same key, so both have the bit [`OF_FIELDS`], and the sweep checks both times for either.
//!
//! Invariants:
//! - Each stored value with an expiry has a due record at or after its expiry, or an early one whose step contains it.
//!   Values written before due records existed are exempt.
//! - `next_ms` is the lowest due time in the engine and in `pending`.

mod near;

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use raft::EntryKind;

use super::command::{self, META_TAG, Record};
use super::garbage::stored;
use super::look_ahead::{Fetched, WINDOW_KEYS_MAX, if_short};
use super::overlay::Overlay;
use super::redis::{self, BodyId, Kind};
use super::replay::{Held, POSTPONED_MS};
use super::{ApplyError, MachineEntry, puts_in};
use crate::cluster::level::Level;
use crate::store::{Need, ScanPage, StorageEngine, StoreError, Write};
use crate::width::u64_of;
use near::Near;

/// Limit on the due records of one sweep; two per write before a large entry. Each may cost a disk read on the apply thread.
const SWEPT_MAX: usize = 128;
/// An entry counts as at most this many writes, which limits the time and the memory of its sweep.
const WRITES_MAX: usize = 8192;
/// Limit on the bytes of due records that one sweep reads.
const SWEPT_BYTES_MAX: usize = 1 << 20;
/// Time after which a sweep looks at a locked key again.
const LOCKED_MS: u64 = 250;
const KIND: u8 = b'e';
const PREFIX_BYTES: usize = 10;
/// Due times are rounded up to a multiple of about the time to live shifted right by this.
const ROUNDING_BITS: u32 = 3;
/// The least step of an early record, as a power of two.
const EARLY_BITS_MIN: u8 = 10;
/// Set in the value of a record whose step may contain the expiry of a field. A step of 1 ms makes it exact.
const OF_FIELDS: u8 = 0x80;

/// The due records of a machine.
#[derive(Debug)]
pub(super) struct Expiries {
    /// The lowest due time; `u64::MAX` if there is none.
    next_ms: u64,
    /// No due record lies below this key. Sweeps start here, because an engine is slow at skipping many
    /// deleted keys.
    lowest: Vec<u8>,
    /// The level of the entry that is being applied. Each entry that writes a value sets it.
    pub(super) level: Level,
    /// Due records of the current batch: a range of `keys`, and the value of an early one.
    pending: Vec<(Range<usize>, Option<u8>)>,
    keys: Vec<u8>,
    /// See [`Self::excess`]; `None` if the last sweep has left nothing. Not part of the state.
    excess: Option<u64>,
    near: Near,
}

/// A key that a sweep has found.
#[derive(Debug)]
pub(super) struct Swept {
    pub(super) key: Bytes,
    pub(super) due: Due,
}

/// What a sweep removes.
#[derive(Debug)]
pub(super) enum Due {
    Record,
    /// An expired value, and the body of a collection. It `is_repeated` if another due record has found it too.
    Value {
        version: u64,
        body: Option<BodyId>,
        is_repeated: bool,
        /// True for a hash that ends because all its fields have expired.
        is_emptied: bool,
    },
    /// The fields of a hash that have expired at this time. Their removal continues the due records of this level.
    Fields {
        clock_ms: u64,
        level: Level,
    },
}

/// State between two commands, for [`Expiries::undo`].
#[derive(Clone, Copy)]
pub(super) struct Mark {
    pending: usize,
    next_ms: u64,
}

impl Expiries {
    /// Loads the lowest due time from `engine`.
    pub(super) fn load(engine: &dyn StorageEngine) -> Result<Self, StoreError> {
        first_due(engine, &prefix(0)).map(Self::starting_at)
    }

    /// Takes `next_ms` as the lowest due time.
    pub(super) fn starting_at(next_ms: u64) -> Self {
        // A truncated record lacks the last zeros of its time, and sorts before the whole prefix.
        let mut lowest = prefix(next_ms).to_vec();
        while lowest.pop_if(|byte| *byte == 0).is_some() {}
        let near = Near::starting_at(next_ms);
        Self { next_ms, lowest, level: Level(0), pending: Vec::new(), keys: Vec::new(), excess: None, near }
    }

    /// The next due time; `u64::MAX` for never.
    pub(super) fn next_ms(&self) -> u64 {
        self.next_ms
    }

    /// Returns how many more due records were written than removed while sweeps have left some. Many values that expire
    /// at once do not raise it: only writes do.
    pub(super) fn excess(&self) -> u64 {
        self.excess.unwrap_or(0)
    }

    /// True if a value is due at `clock_ms`.
    pub(super) fn is_due(&self, clock_ms: u64) -> bool {
        self.next_ms <= clock_ms
    }

    /// Adds the due record of a value that is being written, unless the value never expires.
    pub(super) fn note(&mut self, key: &[u8], expiry_ms: u64, clock_ms: u64) {
        self.note_with_fields(key, expiry_ms, None, clock_ms);
    }

    /// Like [`Self::note`], for a value that may have a [`field_expiry`].
    #[inline]
    pub(super) fn note_with_fields(
        &mut self,
        key: &[u8],
        expiry_ms: u64,
        field_ms: Option<u64>,
        clock_ms: u64,
    ) {
        let flag = if field_ms.is_some() && self.level.rounds_field_times() { OF_FIELDS } else { 0 };
        // If both records have the same time, that of the key wins. Its step contains the earlier of the two expiries.
        match field_ms.map(|field_ms| (field_ms, step_bits(field_ms, clock_ms))) {
            Some((field_ms, _)) if flag == 0 => self.add(key, field_ms, None),
            Some((field_ms, bits @ EARLY_BITS_MIN..)) => {
                self.add(key, field_ms >> bits << bits, Some(bits | flag))
            }
            Some((field_ms, _)) => self.add(key, field_ms, Some(flag)),
            None => {}
        }
        if expiry_ms == 0 {
            return;
        }
        self.near.note_expiry(expiry_ms);
        match step_bits(expiry_ms, clock_ms) {
            bits @ EARLY_BITS_MIN.. if self.level.has_early_due_records() => {
                self.add(key, expiry_ms >> bits << bits, Some(bits | flag))
            }
            _ => self.add(key, due_ms(expiry_ms, clock_ms), None),
        }
    }

    /// Adds a due record; an early one if it has the `bits` of its step.
    pub(super) fn add(&mut self, key: &[u8], due_ms: u64, bits: Option<u8>) {
        let start = self.keys.len();
        self.next_ms = self.next_ms.min(due_ms);
        self.near.note_record(key, due_ms);
        self.keys.extend_from_slice(&prefix(due_ms));
        self.keys.extend_from_slice(key);
        let record = &self.keys[start..];
        if *record < self.lowest[..] {
            self.lowest.clear();
            self.lowest.extend_from_slice(record);
        }
        self.pending.push((start..self.keys.len(), bits));
    }

    /// Removes all due records, because no value is left.
    pub(super) fn clear(&mut self, overlay: &mut Overlay<'_>) {
        overlay.push_range(&[META_TAG, KIND], &[META_TAG, KIND + 1]);
        *self = Self::starting_at(u64::MAX);
    }

    /// Returns the current state, for [`Self::undo`].
    pub(super) fn mark(&self) -> Mark {
        Mark { pending: self.pending.len(), next_ms: self.next_ms }
    }

    /// Drops the due records noted since `mark`.
    pub(super) fn undo(&mut self, mark: Mark) {
        if let Some((first, _)) = self.pending.get(mark.pending) {
            self.keys.truncate(first.start);
            self.pending.truncate(mark.pending);
        }
        self.next_ms = mark.next_ms;
        let last = self.pending.last().map(|(range, _)| due_of(&self.keys[range.clone()]));
        assert!(last.is_none_or(|due_ms| due_ms >= self.next_ms), "no record is due before `next_ms`");
    }

    /// The due records to write with the current batch.
    pub(super) fn pending(&self) -> impl Iterator<Item = Write<'_>> {
        self.pending
            .iter()
            .map(|(range, bits)| Write::Put { key: &self.keys[range.clone()], value: bits.as_slice() })
    }

    /// Clears the pending records after the batch was written.
    pub(super) fn written(&mut self) {
        if let Some(excess) = &mut self.excess {
            *excess += u64_of(self.pending.len());
        }
        self.pending.clear();
        self.keys.clear();
    }

    /// Returns the keys to remove at entry `index` and time `clock_ms`: due records, and the expired values
    /// that they refer to. The entry has this many `writes`. Nothing may be pending. The caller must remove all of these keys in its next
    /// batch. If it `gives_up`, a damaged value stays. So does one that `is_locked`.
    pub(super) fn sweep(
        &mut self,
        engine: &dyn StorageEngine,
        index: u64,
        clock_ms: u64,
        writes: usize,
        gives_up: bool,
        is_locked: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Vec<Swept>, ApplyError> {
        assert!(self.pending.is_empty(), "a sweep sees what is written only");
        let end = prefix(clock_ms.saturating_add(1));
        let page = due_records(engine, &self.lowest, &end, SWEPT_MAX.max(2 * writes))?;
        self.excess = page.more.then(|| self.excess().saturating_sub(u64_of(page.items.len())));
        let (mut keys, mut exact) = (Vec::with_capacity(2 * page.items.len()), Vec::new());
        let key_in = |due: &Bytes| due.slice(PREFIX_BYTES.min(due.len())..);
        let (mut fetched, mut expired, mut held) = (Fetched::default(), BTreeSet::new(), Held::default());
        for (position, (due, bits)) in page.items.iter().enumerate() {
            if position.is_multiple_of(WINDOW_KEYS_MAX) {
                let window = page.items[position..].iter().take(WINDOW_KEYS_MAX);
                fetched.read(engine, window.filter_map(|(due, _)| if_short(&key_in(due), Need::Start)));
            }
            let key = key_in(due);
            let value = match read(&mut fetched, engine, &key) {
                Err(StoreError::Corrupt { .. }) if gives_up => None,
                value => value?,
            };
            if let Some(value) = value {
                let record =
                    Record::parse(&value).map_err(|source| ApplyError::StoredRecord { index, source })?;
                let (bits, of_fields) =
                    (bits.first().map(|it| it & !OF_FIELDS), bits.first() >= Some(&OF_FIELDS));
                let is_in_step =
                    |ms: u64| bits.is_some_and(|it| (ms ^ due_of(due)).unbounded_shr(it.into()) == 0);
                let field_ms = field_expiry(record.redis_kind(), record.value());
                let is_due = !record.is_visible(clock_ms) || field_ms.is_some_and(|ms| ms <= clock_ms);
                if is_due && (is_locked(&key) || (!gives_up && held.has(engine, &key, clock_ms)?)) {
                    // This record has no step, so a later expiry of the key needs one of its own.
                    let later = Some(record.expiry_ms()).filter(|ms| *ms > clock_ms);
                    let again = clock_ms + if is_locked(&key) { LOCKED_MS } else { POSTPONED_MS };
                    exact.extend(later.into_iter().chain([again]).map(|ms| (key.clone(), ms, None)));
                } else if !record.is_visible(clock_ms) {
                    let (version, body, is_repeated) =
                        (record.version(), record.body_id(), !expired.insert(key.clone()));
                    let is_emptied = is_emptied(record, &value);
                    keys.push(Swept { key, due: Due::Value { version, body, is_repeated, is_emptied } });
                } else {
                    if is_in_step(record.expiry_ms()) {
                        exact.push((key.clone(), record.expiry_ms(), None));
                    }
                    match field_ms {
                        Some(field_ms) if field_ms <= clock_ms => {
                            let level = Level(if of_fields { 8 } else { 7 });
                            keys.push(Swept { key, due: Due::Fields { clock_ms, level } });
                        }
                        Some(field_ms) if of_fields && is_in_step(field_ms) => {
                            exact.push((key, field_ms, Some(OF_FIELDS)));
                        }
                        _ => {}
                    }
                }
            }
            keys.push(Swept { key: due.clone(), due: Due::Record });
        }
        (self.next_ms, self.lowest) = match page.items.last() {
            Some((last, _)) if page.more => (due_of(last), last.to_vec()),
            _ => (first_due(engine, &end)?, end.to_vec()),
        };
        self.end_sweep(exact, held.has_found_any().then_some(clock_ms));
        Ok(keys)
    }

    /// Adds the due records that take the place of swept ones. `held_ms` is the time of a sweep that has postponed removals.
    fn end_sweep(&mut self, exact: Vec<(Bytes, u64, Option<u8>)>, held_ms: Option<u64>) {
        held_ms.into_iter().for_each(|clock_ms| self.note_postponed(clock_ms));
        exact.into_iter().for_each(|(key, expiry_ms, bits)| self.add(&key, expiry_ms, bits));
        self.near.on_sweep(self.next_ms);
    }
}

/// Returns the due records of about `count` values.
fn due_records(
    engine: &dyn StorageEngine,
    start: &[u8],
    end: &[u8],
    count: usize,
) -> Result<ScanPage, StoreError> {
    let mut page = engine.scan(start, end, count, SWEPT_BYTES_MAX)?;
    // A value with an early record needs two.
    let early = page.items.iter().filter(|(_, bits)| !bits.is_empty()).count();
    if let Some((last, _)) = page.items.last().filter(|_| page.more && early > 0) {
        let further = engine.scan(&net::keys::after(last), end, early, SWEPT_BYTES_MAX)?;
        page.items.extend(further.items);
        page.more = further.more;
    }
    Ok(page)
}

/// Returns the header of a value, or the whole head of a hash.
fn read(
    fetched: &mut Fetched<'_>,
    engine: &dyn StorageEngine,
    key: &[u8],
) -> Result<Option<Bytes>, StoreError> {
    let is_hash = |header: &[u8]| Record::parse(header).is_ok_and(|it| it.redis_kind() == Kind::Hash);
    match fetched.header(engine, key)? {
        (Some(header), Some(_)) if is_hash(&header) => stored(engine, key),
        (header, _) => Ok(header),
    }
}

/// True if a record in these `bytes` is a hash that has the expiry of its last field.
pub(super) fn is_emptied(record: Record<'_>, bytes: &Bytes) -> bool {
    let (data, expiry_ms) = (bytes.slice_ref(record.value()), record.expiry_ms());
    let entry = redis::Entry { data, flags: record.redis_kind().flags(), expiry_ms, version: 0 };
    redis::head::key_expiry(&entry) != expiry_ms
}

/// Returns the time at which the first field of a hash expires.
pub(crate) fn field_expiry(kind: Kind, head: &[u8]) -> Option<u64> {
    (kind == Kind::Hash).then(|| redis::head::field_expiry_in(head)).filter(|expiry_ms| *expiry_ms != 0)
}

/// Returns the number of writes that an entry counts as, so that values are removed faster than they are written: its
/// mutations, puts or Redis commands. Below level 7, only the puts of a bundle count. Part of the state machine.
pub(super) fn writes_in(entry: &MachineEntry) -> usize {
    match command::count_of(&entry.payload).filter(|_| entry.kind == EntryKind::Normal) {
        Some((level, count)) if level.sweeps_by_writes() => count.clamp(1, WRITES_MAX),
        _ => puts_in(entry),
    }
}

/// True if the engine may hold values that expire.
pub(super) fn has_any(engine: &dyn StorageEngine) -> Result<bool, StoreError> {
    Ok(first_due(engine, &prefix(0))? != u64::MAX)
}

/// Returns the key of an exact due record for the value under `key`.
pub(super) fn due_key(key: &[u8], expiry_ms: u64) -> Bytes {
    [&prefix(expiry_ms)[..], key].concat().into()
}

/// Returns the lowest due time at or after the key `from`; `u64::MAX` if there is none.
fn first_due(engine: &dyn StorageEngine, from: &[u8]) -> Result<u64, StoreError> {
    let page = engine.scan(from, &[META_TAG, KIND + 1], 1, SWEPT_BYTES_MAX)?;
    Ok(page.items.first().map_or(u64::MAX, |(due, _)| due_of(due)))
}

/// Returns the time at which a value that expires at `expiry_ms` may be removed: the expiry, rounded up.
fn due_ms(expiry_ms: u64, clock_ms: u64) -> u64 {
    let step = 1 << step_bits(expiry_ms, clock_ms);
    expiry_ms.div_ceil(step).saturating_mul(step)
}

/// Returns a time before which no record of such a value is due.
pub(super) fn earliest_due_ms(expiry_ms: u64, clock_ms: u64) -> u64 {
    match step_bits(expiry_ms, clock_ms) {
        bits @ EARLY_BITS_MIN.. => expiry_ms.saturating_sub((1 << bits) - 1),
        _ => expiry_ms,
    }
}

fn step_bits(expiry_ms: u64, clock_ms: u64) -> u8 {
    let bits = expiry_ms.saturating_sub(clock_ms).checked_ilog2().unwrap_or(0).saturating_sub(ROUNDING_BITS);
    u8::try_from(bits).expect("below 64")
}

fn prefix(due_ms: u64) -> [u8; PREFIX_BYTES] {
    let mut prefix = [0; PREFIX_BYTES];
    prefix[..2].copy_from_slice(&[META_TAG, KIND]);
    prefix[2..].copy_from_slice(&due_ms.to_be_bytes());
    prefix
}

/// Returns the time of a due record. A damaged key that is too short counts as filled with zeros.
fn due_of(record: &[u8]) -> u64 {
    (2..PREFIX_BYTES).fold(0, |due, at| due << 8 | record.get(at).copied().map_or(0, u64::from))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::store::{Applied, MemEngine, Write, WriteSet};

    #[test]
    fn a_value_is_due_at_or_soon_after_its_expiry() {
        for (expiry, clock, due) in
            [(5, 5, 5), (5, 9, 5), (17, 1, 18), (1000, 0, 1024), (1000, 999, 1000), (u64::MAX, 0, u64::MAX)]
        {
            assert_eq!(due_ms(expiry, clock), due, "{expiry} at {clock}");
        }
        for clock in (0..1 << 40).step_by(7_777_777_777) {
            for left in [1, 3, 1000, 3_600_000, 86_400_000 * 30] {
                let due = due_ms(clock + left, clock);
                assert!(due >= clock + left && due <= clock + left + left / 8 + 1);
            }
        }
    }

    #[test]
    fn a_truncated_due_record_is_swept() {
        let (engine, key) = (MemEngine::new(), &prefix(0x100)[..PREFIX_BYTES - 1]);
        let writes = &[Write::Put { key, value: &[] }];
        engine.apply(&WriteSet { shared: &[], applied: Applied { index: 1, term: 1 }, writes }).unwrap();
        let mut expiries = Expiries::load(&engine).unwrap();
        assert_eq!(expiries.next_ms(), 0x100);
        let swept = expiries.sweep(&engine, 2, 0x100, 1, false, &|_| false).unwrap();
        assert_eq!(swept.iter().map(|swept| &swept.key[..]).collect::<Vec<_>>(), [key]);
    }

    #[test]
    fn a_key_that_is_refreshed_has_few_due_records() {
        let day = 86_400_000;
        let dues: BTreeSet<u64> = (0..day).step_by(1000).map(|clock| due_ms(clock + day, clock)).collect();
        assert!(dues.len() <= 20, "{}", dues.len());
    }
}
