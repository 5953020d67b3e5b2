//! Checks that the stored entries reach from each base to its cuts.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::header::Header;

/// The entries of the log objects so far.
#[derive(Debug, Default)]
pub struct Audit {
    /// By shard: the runs of indexes without a gap.
    runs: BTreeMap<u32, Vec<RangeInclusive<u64>>>,
}

impl Audit {
    pub fn add(&mut self, shard: u32, indexes: RangeInclusive<u64>) {
        let runs = self.runs.entry(shard).or_default();
        let before = runs.pop_if(|last| last.end().checked_add(1) == Some(*indexes.start()));
        runs.push(*before.as_ref().unwrap_or(&indexes).start()..=*indexes.end());
    }

    /// Returns a shard that lacks entries which a cut of this header needs.
    pub fn lacking(&self, header: &Header) -> Option<u32> {
        header.cuts.last()?.indexes().find_map(|(shard, index)| {
            let Some(chain) = header.shard(shard).and_then(|it| it.chain.as_ref()) else {
                return Some(shard);
            };
            let mut after = chain.base.index;
            chain.legs(shard, index).find_map(|(shard, last)| {
                let has = |run: &RangeInclusive<u64>| run.contains(&(after + 1)) && run.contains(&last);
                let is_stored =
                    last <= after || self.runs.get(&shard).is_some_and(|runs| runs.iter().any(has));
                after = last;
                (!is_stored).then_some(shard)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use net::map::SlotRange;

    use super::*;
    use crate::header::{Base, Chain, Cut, Shard};
    use crate::names::BaseName;

    #[test]
    fn child_needs_the_entries_of_its_parent() {
        let name = BaseName { sequence: 1, owner: 1, number: 1 };
        let shard = |index, parents| {
            let base = Base { name, index, parts: 1, bytes: 0, wall_ms: 0, log_bytes: 0 };
            Shard { chain: Some(Chain { base, parents }), ..Shard::default() }
        };
        let cut =
            Cut { wall_ms: 1, shards: [30, 22].map(|index| (index, SlotRange { first: 0, last: 0 })).into() };
        let header = Header {
            shards: vec![shard(30, vec![]), shard(5, vec![(1, 20)])],
            cuts: vec![cut],
            ..Header::default()
        };
        let lacking = |sections: &[(u32, RangeInclusive<u64>)]| {
            let mut audit = Audit::default();
            sections.iter().cloned().for_each(|(shard, indexes)| audit.add(shard, indexes));
            audit.lacking(&header)
        };
        assert_eq!(lacking(&[(1, 6..=9), (1, 10..=20), (2, 21..=22)]), None);
        assert_eq!(lacking(&[(1, 6..=9), (1, 11..=20), (2, 21..=22)]), Some(1));
        assert_eq!(lacking(&[(1, 6..=20), (2, 21..=21)]), Some(2));
    }
}
