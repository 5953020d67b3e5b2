//! Finds a way to the state of a shard among the intact objects of one history: any base, and all entries after it.
//!
//! Invariant: `verify` and `restore` both decide by [`Audit::chain`], so the first predicts the second.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::header::{Base, Chain, Cut, Header};
use crate::names::BaseName;

/// An entry that cannot be applied after a base, because it needs a value that the base lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stop {
    pub base: BaseName,
    pub shard: u32,
    pub index: u64,
}

#[derive(Debug, Default)]
pub struct Audit {
    stops: BTreeSet<Stop>,
    /// By shard: the runs of indexes without a gap.
    runs: BTreeMap<u32, Vec<RangeInclusive<u64>>>,
    /// The intact bases, by shard and index.
    bases: BTreeMap<(u32, u64), Base>,
    /// The bases that any header has named.
    named: BTreeSet<BaseName>,
    /// By shard: its parent, and the entry that has split it off.
    origins: BTreeMap<u32, (u32, u64)>,
}

impl Audit {
    /// Returns an audit whose ways pass none of these entries.
    pub fn avoiding(stops: BTreeSet<Stop>) -> Audit {
        Audit { stops, ..Audit::default() }
    }

    /// Takes intact entries, in the order of their objects.
    pub fn add(&mut self, shard: u32, indexes: RangeInclusive<u64>) {
        let runs = self.runs.entry(shard).or_default();
        let before = runs.pop_if(|last| last.end().checked_add(1) == Some(*indexes.start()));
        runs.push(*before.as_ref().unwrap_or(&indexes).start()..=*indexes.end());
    }

    /// Returns the bases that no earlier header has named, each with its shard. Pass the intact ones to [`Self::add_base`].
    pub fn add_header(&mut self, header: &Header) -> Vec<(u32, Base)> {
        let mut bases = Vec::new();
        for (shard, it) in (1..).zip(&header.shards) {
            bases.extend(it.newer.map(|base| (shard, base)));
            let Some(Chain { base, parents }) = &it.chain else { continue };
            let mut child = shard;
            for origin in parents.iter().rev() {
                self.origins.insert(child, *origin);
                child = origin.0;
            }
            bases.push((child, *base));
        }
        bases.retain(|(_, base)| self.named.insert(base.name));
        bases
    }

    pub fn add_base(&mut self, shard: u32, base: Base) {
        self.bases.insert((shard, base.index), base);
    }

    /// Returns the shortest intact way to the state of a shard after an entry.
    pub fn chain(&self, shard: u32, index: u64) -> Option<Chain> {
        self.chain_from(shard, index, &|_| true)
    }

    /// Like [`Self::chain`], from a base that is usable for the entries after that one.
    fn chain_from(&self, shard: u32, index: u64, is_usable: &dyn Fn(BaseName) -> bool) -> Option<Chain> {
        let is_usable = |base| {
            is_usable(base)
                && !self.stops.iter().any(|it| (it.base, it.shard) == (base, shard) && it.index <= index)
        };
        // An earlier base would need the same entries, and more.
        if let Some((_, base)) =
            self.bases.range((shard, 0)..=(shard, index)).rfind(|(_, it)| is_usable(it.name))
        {
            return self.has(shard, base.index, index).then(|| Chain { base: *base, parents: Vec::new() });
        }
        let (parent, split) = *self.origins.get(&shard).filter(|(_, split)| (1..=index).contains(split))?;
        let mut chain = self.chain_from(parent, split - 1, &is_usable)?;
        chain.parents.push((parent, split));
        (self.has(parent, split - 1, split) && self.has(shard, split, index)).then_some(chain)
    }

    /// Returns the shards that cannot be restored to a cut.
    pub fn lacking(&self, cut: &Cut) -> Vec<u32> {
        cut.indexes()
            .filter(|(shard, index)| self.chain(*shard, *index).is_none())
            .map(|(shard, _)| shard)
            .collect()
    }

    fn has(&self, shard: u32, after: u64, last: u64) -> bool {
        let covers = |run: &RangeInclusive<u64>| run.contains(&(after + 1)) && run.contains(&last);
        last <= after || self.runs.get(&shard).is_some_and(|runs| runs.iter().any(covers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::Shard;

    /// Returns the index of the base from which the child of shard 1 is restored after its entry 22.
    fn base_of_child(intact: &[u64], sections: &[(u32, RangeInclusive<u64>)]) -> Option<u64> {
        base_with(Audit::default(), intact, sections)
    }

    fn base_with(mut audit: Audit, intact: &[u64], sections: &[(u32, RangeInclusive<u64>)]) -> Option<u64> {
        let base = |index| {
            let name = BaseName { sequence: 1, owner: 1, number: index };
            Base { name, index, parts: 1, bytes: 0, wall_ms: 0, log_bytes: 0 }
        };
        let shard = |index, parents, newer: u64| Shard {
            chain: Some(Chain { base: base(index), parents }),
            newer: Some(base(newer)),
            ..Shard::default()
        };
        let header =
            Header { shards: vec![shard(5, vec![], 10), shard(5, vec![(1, 20)], 21)], ..Header::default() };
        for (shard, base) in
            audit.add_header(&header).into_iter().filter(|(_, it)| intact.contains(&it.index))
        {
            audit.add_base(shard, base);
        }
        sections.iter().cloned().for_each(|(shard, indexes)| audit.add(shard, indexes));
        audit.chain(2, 22).map(|chain| chain.base.index)
    }

    #[test]
    fn child_takes_its_own_base_or_any_of_its_parent() {
        let all = [(1, 6..=9), (1, 10..=20), (2, 21..=22)];
        let found = [&[5, 10, 21][..], &[5, 10], &[5], &[]].map(|intact| base_of_child(intact, &all));
        assert_eq!(found, [Some(21), Some(10), Some(5), None]);
    }

    #[test]
    fn base_is_used_only_before_an_entry_that_needs_its_lost_value() {
        let found = [(21, 2, 23), (21, 2, 22), (10, 1, 19), (10, 2, 21), (10, 1, 21)].map(
            |(number, shard, index)| {
                let stop = Stop { base: BaseName { sequence: 1, owner: 1, number }, shard, index };
                base_with(Audit::avoiding([stop].into()), &[5, 10, number], &[(1, 6..=20), (2, 21..=22)])
            },
        );
        assert_eq!(found, [21, 10, 5, 5, 10].map(Some));
    }

    #[test]
    fn child_needs_the_entries_of_its_parent() {
        let with_hole = [(1, 6..=9), (1, 11..=20), (2, 21..=22)];
        assert_eq!([&[5][..], &[5, 10]].map(|intact| base_of_child(intact, &with_hole)), [None, Some(10)]);
        assert_eq!(base_of_child(&[5], &[(1, 6..=19), (2, 21..=22)]), None);
        assert_eq!(base_of_child(&[5], &[(1, 6..=20), (2, 21..=21)]), None);
    }
}
