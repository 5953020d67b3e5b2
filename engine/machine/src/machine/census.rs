//! Which namespaces have keys, how many, and how many of them expire: for `INFO` and `FLUSHALL`.

use std::ops::ControlFlow;

use net::map::SlotRange;

use super::ReadError;
use super::command::{DATA_RANGE, Record, StoredKey, namespace_range, slot_range_end, slot_range_start};
use super::directive::Space;
use super::read::stored_header;
use crate::store::{StorageEngine, StoreError};
use crate::width::u64_of;

/// Limits on the values of a namespace that are read although each may cost a disk access.
const SAMPLES_MAX: usize = 64;
const SAMPLED_BYTES_MAX: usize = 4 << 20;

/// The stored keys of a namespace, including expired ones that were not removed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Number of keys.
    pub keys: u64,
    /// Number of keys with an expiry; an estimate if many values are stored apart from their keys.
    pub expires: u64,
    /// The sum of their times to live.
    ttl_sum_ms: u128,
}

impl Census {
    /// Creates a census from its figures.
    pub fn new(keys: u64, expires: u64, average_ttl_ms: u64) -> Census {
        Census { keys, expires, ttl_sum_ms: u128::from(expires) * u128::from(average_ttl_ms) }
    }

    /// Returns the average time to live of the keys with an expiry; 0 if there are none.
    pub fn average_ttl_ms(&self) -> u64 {
        u64::try_from(self.ttl_sum_ms / u128::from(self.expires.max(1))).unwrap_or(u64::MAX)
    }

    /// Adds the census of other slots.
    pub fn add(&mut self, other: Census) {
        self.keys += other.keys;
        self.expires += other.expires;
        self.ttl_sum_ms += other.ttl_sum_ms;
    }

    fn count(&mut self, stored: &[u8], now_ms: u64) {
        // A damaged record is reported when its value is read.
        let expiry_ms = Record::parse(stored).map_or(0, Record::expiry_ms);
        self.add(Census::new(1, u64::from(expiry_ms != 0), expiry_ms.saturating_sub(now_ms)));
    }
}

/// Counts the keys in `slots`, at most `keys_max` per namespace. Leaves out empty namespaces. Concurrent writes may or may
/// not count. May block.
pub fn census(
    engine: &dyn StorageEngine,
    slots: SlotRange,
    keys_max: u64,
    now_ms: u64,
) -> Result<Vec<(u8, Census)>, ReadError> {
    let mut all = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let mut found = None;
        engine.visit_keys(&slot_range_start(from, slots.first), &DATA_RANGE.1, &mut |key, _| {
            found = Some(StoredKey::parse(key).map(StoredKey::namespace));
            ControlFlow::Break(())
        })?;
        let Some(namespace) = found.transpose()? else { break };
        let keys = (slot_range_start(namespace, slots.first), slot_range_end(namespace, slots.last));
        let census = of_range(engine, keys, keys_max, now_ms)?;
        all.extend((census.keys > 0).then_some((namespace, census)));
        next = namespace.checked_add(1);
    }
    Ok(all)
}

/// Like [`census`], for all keys of one namespace. With a `keys_max` of 0, it returns only their number, and seldom reads them.
pub fn census_of(
    engine: &dyn StorageEngine,
    space: Space,
    namespace: u8,
    keys_max: u64,
    now_ms: u64,
) -> Result<Census, ReadError> {
    match (namespace_range(space, namespace), keys_max) {
        ((start, end), 0) => Ok(Census::new(engine.count_keys(&start, &end)?, 0, 0)),
        (keys, _) => of_range(engine, keys, keys_max, now_ms),
    }
}

fn of_range(
    engine: &dyn StorageEngine,
    (start, end): ([u8; 4], [u8; 4]),
    keys_max: u64,
    now_ms: u64,
) -> Result<Census, ReadError> {
    let (mut census, mut apart) = (Census::default(), Sample::default());
    engine.visit_keys(&start, &end, &mut |key, stored| {
        match stored {
            Some(stored) => census.count(stored, now_ms),
            None => apart.offer(key),
        }
        if census.keys + apart.offered < keys_max {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    let (mut sampled, mut bytes) = (Census::default(), 0);
    for key in &apart.keys {
        if bytes >= SAMPLED_BYTES_MAX {
            break;
        }
        let stored = match stored_header(engine, key) {
            // The other samples suffice for an estimate.
            Err(StoreError::Corrupt { .. }) => None,
            found => found?.0,
        };
        if let Some(stored) = stored {
            sampled.count(&stored, now_ms);
            bytes += stored.len();
        }
    }
    let expires = apart.offered * sampled.expires / sampled.keys.max(1);
    census.add(Census::new(apart.offered, expires, sampled.average_ttl_ms()));
    Ok(census)
}

/// Evenly spaced keys out of any number of them.
#[derive(Debug, Default)]
struct Sample {
    keys: Vec<Vec<u8>>,
    offered: u64,
    /// The distance between two keys is 2 to the power of this.
    halvings: u32,
}

impl Sample {
    fn offer(&mut self, key: &[u8]) {
        if self.offered == u64_of(self.keys.len()) << self.halvings {
            if self.keys.len() == SAMPLES_MAX {
                self.keys = std::mem::take(&mut self.keys).into_iter().step_by(2).collect();
                self.halvings += 1;
            }
            self.keys.push(key.to_vec());
        }
        self.offered += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::StoredKeyBuf;
    use crate::store::{Applied, MemEngine, Write, WriteSet};

    #[test]
    fn a_census_covers_all_namespaces_and_only_its_slots() {
        let engine = MemEngine::new();
        let stored = [(0, 5, 0), (0, 6, 300), (0, 7, 500), (0, 9, 0), (3, 4, 0), (16, 9, 0), (255, 8, 50)];
        for (index, (namespace, slot, expiry_ms)) in (1..).zip(stored) {
            let (key, value) =
                (StoredKeyBuf::new(namespace, slot, b"k"), Record::header(0, expiry_ms, index));
            let writes = [Write::Put { key: key.as_bytes(), value: &value }];
            engine
                .apply(&WriteSet { shared: &[], applied: Applied { index, term: 1 }, writes: &writes })
                .unwrap();
        }
        let of = |keys_max| census(&engine, SlotRange { first: 5, last: 8 }, keys_max, 100).unwrap();
        assert_eq!(of(u64::MAX), [(0, Census::new(3, 2, 300)), (255, Census::new(1, 1, 0))]);
        assert_eq!(of(1), [(0, Census::new(1, 0, 0)), (255, Census::new(1, 1, 0))]);
    }

    #[test]
    fn a_sample_is_limited_and_evenly_spaced() {
        let mut sample = Sample::default();
        (0..1000_u32).for_each(|number| sample.offer(&number.to_be_bytes()));
        let expected: Vec<Vec<u8>> = (0..1000_u32).step_by(16).map(|it| it.to_be_bytes().to_vec()).collect();
        assert_eq!((sample.offered, sample.keys), (1000, expected));
    }
}
