//! Finds the few keys whose values may have expired, but are still stored. A write that overwrites such a value must report its
//! expiry, because no sweep will find it. All other writes need no read for that.
//!
//! An expired value has a due record at most [`LATE_MS`] after the clock, unless a sweep has postponed its removal. A Bloom filter has
//! the keys of these records. It is no part of the state, and decides only whether a value is read.

use super::{EARLY_BITS_MIN, Expiries, PREFIX_BYTES, SWEPT_BYTES_MAX, due_of, prefix};
use crate::machine::early::hash;
use crate::machine::replay::POSTPONED_MS;
use crate::store::StorageEngine;
use crate::width::{u64_of, usize_of};

/// The most by which a due time is rounded up.
const LATE_MS: u64 = 1 << (EARLY_BITS_MIN - 1);
/// Time after which the filter is built again.
const LIFETIME_MS: u64 = 500;
/// The filter has 64 times as many bits.
const WORDS: usize = 1024;
/// With more due records, every key passes the filter.
const RECORDS_MAX: usize = 8192;

#[derive(Debug)]
pub(super) struct Near {
    /// No stored value expires before this time.
    first_ms: u64,
    /// The records of postponed removals are due before this time.
    postponed_ms: u64,
    /// The filter has the keys of all records that are due before this time. It has no words while that is 0.
    end_ms: u64,
    words: Vec<u64>,
}

impl Near {
    /// Takes `next_ms` as the lowest due time.
    pub(super) fn starting_at(next_ms: u64) -> Near {
        Near { first_ms: next_ms.saturating_sub(LATE_MS), postponed_ms: 0, end_ms: 0, words: Vec::new() }
    }

    /// Takes the lowest due time that a sweep has left.
    pub(super) fn on_sweep(&mut self, next_ms: u64) {
        self.first_ms = if next_ms < self.postponed_ms { 0 } else { next_ms.saturating_sub(LATE_MS) };
    }

    pub(super) fn note_expiry(&mut self, expiry_ms: u64) {
        self.first_ms = self.first_ms.min(expiry_ms);
    }

    pub(super) fn note_record(&mut self, key: &[u8], due_ms: u64) {
        if due_ms < self.end_ms {
            let (word, bit) = place_of(key);
            self.words[word] |= bit;
        }
    }
}

impl Expiries {
    /// Learns that a sweep up to `clock_ms` may have postponed a removal.
    pub(in crate::machine) fn note_postponed(&mut self, clock_ms: u64) {
        self.near.postponed_ms = clock_ms.saturating_add(POSTPONED_MS + 1);
        self.near.on_sweep(self.next_ms);
    }

    /// False if no stored value has expired at `clock_ms`.
    #[inline]
    pub(in crate::machine) fn may_have_expired(&self, clock_ms: u64) -> bool {
        self.near.first_ms <= clock_ms
    }

    /// False if the key has no value that has expired at `clock_ms`. May read due records.
    pub(in crate::machine) fn may_be_expired(
        &mut self,
        engine: &dyn StorageEngine,
        key: &[u8],
        clock_ms: u64,
    ) -> bool {
        let needed_ms = clock_ms.saturating_add(LATE_MS).max(self.near.postponed_ms);
        if self.near.end_ms < needed_ms {
            self.build_filter(engine, needed_ms.saturating_add(LIFETIME_MS));
        }
        let (word, bit) = place_of(key);
        self.near.words[word] & bit != 0
    }

    fn build_filter(&mut self, engine: &dyn StorageEngine, end_ms: u64) {
        let end = prefix(end_ms);
        // Damaged records are left to the sweep.
        let page = engine
            .scan(std::cmp::min(&self.lowest[..], &end[..]), &end, RECORDS_MAX, SWEPT_BYTES_MAX)
            .ok()
            .filter(|it| !it.more);
        (self.near.end_ms, self.near.words) =
            (end_ms, vec![if page.is_some() { 0 } else { u64::MAX }; WORDS]);
        let stored = page.iter().flat_map(|page| &page.items).map(|(record, _)| &record[..]);
        for record in stored.chain(self.pending.iter().map(|(range, _)| &self.keys[range.clone()])) {
            self.near.note_record(record.get(PREFIX_BYTES..).unwrap_or_default(), due_of(record));
        }
    }
}

/// Returns the word and the bit of a key in the filter.
fn place_of(key: &[u8]) -> (usize, u64) {
    let hash = hash(key);
    (usize_of(hash / 64 % u64_of(WORDS)), 1 << (hash % 64))
}
