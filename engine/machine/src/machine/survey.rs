//! Counts the bytes in each slot of a shard, to find out whether and where to split it.
//!
//! An engine's own figure is not enough: it includes overwritten values and the keys that a split has moved, and does not
//! show that one slot has most of the data, as with a one-shard database. A survey reads all keys, but no large values.

use std::ops::ControlFlow;

use net::map::SlotRange;

use super::command::{COMPARED_RANGE, StoredKey, body_of_row};
use crate::store::{StorageEngine, StoreError};
use crate::width::u64_of;

/// Number of keys that one step reads.
const STEP_KEYS: usize = 10_000;

/// A count in progress. Writes continue meanwhile, so it is not exact.
#[derive(Debug)]
pub struct Survey {
    slots: SlotRange,
    /// The key at which the next step begins.
    next: Vec<u8>,
    /// By slot, from the first.
    bytes: Vec<u64>,
}

/// The result of a survey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardSize {
    pub slots: SlotRange,
    /// The length of all keys and stored values in these slots.
    pub bytes: u64,
    /// The slot that has the middle byte.
    pub middle_slot: u16,
    /// The first slot of the upper half; `None` if the middle slot is so large that a half would have less than a quarter.
    pub split_at: Option<u16>,
}

impl Survey {
    /// Begins the survey of a shard with these slots.
    pub fn new(slots: SlotRange) -> Survey {
        let bytes = vec![0; usize::from(slots.last - slots.first) + 1];
        Survey { slots, next: COMPARED_RANGE.0.to_vec(), bytes }
    }

    /// Counts some more keys. Returns the result after the last one. May block.
    pub fn step(&mut self, engine: &dyn StorageEngine) -> Result<Option<ShardSize>, StoreError> {
        let (mut keys, mut next) = (0, None);
        engine.visit_sizes(&self.next, &COMPARED_RANGE.1, &mut |key, value_bytes| {
            if keys == STEP_KEYS {
                next = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            keys += 1;
            if let Some(slot) = owner_slot(key).filter(|slot| self.slots.contains(*slot)) {
                self.bytes[usize::from(slot - self.slots.first)] += u64_of(key.len() + value_bytes);
            }
            ControlFlow::Continue(())
        })?;
        let Some(next) = next else { return Ok(Some(self.size())) };
        self.next = next;
        Ok(None)
    }

    fn size(&self) -> ShardSize {
        let bytes: u64 = self.bytes.iter().sum();
        let (mut middle_slot, mut below, mut above) = (self.slots.first, 0, bytes);
        for (slot, own) in (self.slots.first..).zip(&self.bytes) {
            (middle_slot, above) = (slot, above - own);
            if 2 * above <= bytes {
                break;
            }
            below += own;
        }
        // The middle slot joins the smaller side.
        let (at, smaller) = if below >= above { (middle_slot, below) } else { (middle_slot + 1, above) };
        let is_useful = 4 * smaller >= bytes;
        let split_at = (smaller > 0 && is_useful).then_some(at);
        ShardSize { slots: self.slots, bytes, middle_slot, split_at }
    }
}

/// Returns the slot whose shard has a stored key or a row of a collection.
pub fn owner_slot(key: &[u8]) -> Option<u16> {
    StoredKey::parse(key).map(StoredKey::owner_slot).ok().or_else(|| Some(body_of_row(key)?.slot))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::{StoredKeyBuf, row_key};
    use crate::machine::redis::BodyId;
    use crate::store::mem::MemEngine;
    use crate::store::{Applied, Write, WriteSet};

    const SLOTS: SlotRange = SlotRange { first: 10, last: 13 };

    #[test]
    fn split_leaves_each_half_a_quarter() {
        for (bytes, middle_slot, split_at) in [
            ([5, 5, 5, 5], 11, Some(12)),
            ([0, 0, 9, 9], 12, Some(13)),
            ([25, 75, 0, 0], 11, Some(11)),
            ([20, 60, 20, 0], 11, None),
            ([0, 0, 0, 9], 13, None),
            ([9, 0, 0, 0], 10, None),
            ([0, 0, 0, 0], 10, None),
        ] {
            let size = Survey { bytes: bytes.to_vec(), ..Survey::new(SLOTS) }.size();
            assert_eq!((size.middle_slot, size.split_at), (middle_slot, split_at), "{bytes:?}");
        }
    }

    #[test]
    fn survey_counts_keys_and_rows_of_its_slots_once() {
        let key = |slot, number: usize| StoredKeyBuf::new(0, slot, &number.to_be_bytes()).as_bytes().to_vec();
        let mut keys: Vec<Vec<u8>> = (0..STEP_KEYS + 5).map(|number| key(11, number)).collect();
        keys.extend([key(9, 0), key(14, 0), row_key(BodyId { slot: 13, index: 1, ordinal: 0 }, 0).to_vec()]);
        let writes: Vec<Write<'_>> = keys.iter().map(|key| Write::Put { key, value: b"12345678" }).collect();
        let engine = MemEngine::new();
        engine
            .apply(&WriteSet { shared: &[], applied: Applied { index: 1, term: 1 }, writes: &writes })
            .unwrap();
        let mut survey = Survey::new(SLOTS);
        assert_eq!(survey.step(&engine).unwrap(), None);
        assert!(survey.step(&engine).unwrap().is_some());
        assert_eq!(survey.bytes, [0, 20 * u64_of(STEP_KEYS + 5), 0, 31]);
    }
}
