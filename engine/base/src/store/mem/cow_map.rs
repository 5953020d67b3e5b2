//! An ordered map with cheap snapshots: a checkpoint is written from a copy while writes continue.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;

/// The map. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct CowMap {
    items: OrdMap<Bytes, Bytes>,
    bytes: usize,
}

impl CowMap {
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// Total size of all keys and values.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.items.get(key)
    }

    pub(super) fn insert(&mut self, key: Bytes, value: Bytes) {
        let key_bytes = key.len();
        self.bytes += key_bytes + value.len();
        self.bytes -= self.items.insert(key, value).map_or(0, |old| key_bytes + old.len());
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.items.remove(key).map_or(0, |old| key.len() + old.len());
    }

    /// Removes the items of `[start, end)`.
    pub(super) fn remove_range(&mut self, start: &[u8], end: &[u8]) {
        if start < end {
            self.clone().range(start, end).for_each(|(key, _)| self.remove(key));
        }
    }

    /// Returns the items of `[start, end)`, in order.
    pub(super) fn range(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.items.range::<_, [u8]>((Bound::Included(start), Bound::Excluded(end)))
    }

    /// Returns all items, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.items.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u16, u8),
        Remove(u16),
        RemoveRange(u16, u16),
        Copy,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..900_u16, any::<u8>()).prop_map(|(key, value)| Step::Insert(key, value)),
            4 => (0..900_u16).prop_map(Step::Remove),
            1 => (0..900_u16, 0..60_u16).prop_map(|(key, keys)| Step::RemoveRange(key, key + keys)),
            1 => Just(Step::Copy),
        ]
    }

    /// Returns keys of different lengths, including the empty key.
    fn bytes(key: u16) -> Bytes {
        let [high, low] = key.to_be_bytes();
        match key {
            0 => Bytes::new(),
            1..256 => Bytes::copy_from_slice(&[low]),
            _ => Bytes::copy_from_slice(&[low, high]),
        }
    }

    fn same(map: &CowMap, model: &BTreeMap<Bytes, Bytes>) {
        assert_eq!(map.bytes(), model.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>());
        assert!(map.iter().eq(model.iter()));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_map_is_ordered_and_copies_do_not_change(
            first in proptest::collection::vec((0..900_u16, any::<u8>()), 0..600),
            steps in proptest::collection::vec(step(), 0..600),
            ranges in proptest::collection::vec((0..900_u16, 0..900_u16), 1..10),
        ) {
            let mut map = CowMap::default();
            let mut model = BTreeMap::new();
            let mut copies = Vec::new();
            let insert = first.into_iter().map(|(key, value)| Step::Insert(key, value));
            for step in insert.chain(steps) {
                match step {
                    Step::Insert(key, value) => {
                        let value = Bytes::from(vec![value; usize::from(value % 5)]);
                        map.insert(bytes(key), value.clone());
                        model.insert(bytes(key), value);
                    }
                    Step::Remove(key) => {
                        map.remove(&bytes(key));
                        model.remove(&bytes(key));
                    }
                    Step::RemoveRange(start, end) => {
                        let (start, end) = (bytes(start), bytes(end));
                        map.remove_range(&start, &end);
                        model.retain(|key, _| *key < start || *key >= end);
                    }
                    Step::Copy => copies.push((map.clone(), model.clone())),
                }
            }
            same(&map, &model);
            for (copy, model) in &copies {
                same(copy, model);
            }
            for (start, end) in ranges {
                let (start, end) = (bytes(start), bytes(end));
                prop_assert_eq!(map.get(&start), model.get(&start));
                if start < end {
                    prop_assert!(map.range(&start, &end).eq(model.range(start.clone()..end.clone())));
                }
            }
        }
    }
}
