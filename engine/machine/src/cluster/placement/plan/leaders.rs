//! Ranks the replicas of each shard: the preferred leader, then its successors.
//!
//! The leaders are chosen to minimize the sum over all nodes of `chosen^2 / weight`. With equal weights, the
//! numbers of leaders on any two nodes differ by at most one, if the placement allows. A leader changes only
//! if that reduces the sum. The second rank is chosen in the same way among the shards of each leader: if
//! that node is lost, the nodes that share its shards take over equal parts.
//!
//! Pinned shards count, but keep their order. The meta shard has no load: it does not count, and keeps its order.

use std::cmp::{Ordering, Reverse};
use std::collections::{BinaryHeap, VecDeque};

use super::{Bounds, Cores, Layout, Role};

impl Layout {
    /// Puts the leader of each of these shards first and its successor second; the others keep their order.
    pub(super) fn spread_leaders(&mut self, all: &[usize]) {
        let weights: Vec<u64> = self.nodes.iter().map(|node| u64::from(node.weight)).collect();
        let present = all.iter().map(|shard| self.shards[*shard].leader).collect();
        let limits = self.rank(0, all, present, &weights, true);
        Cores::new(self).spread(self, Role::Rank(0), all, Some(limits));
        let mut led: Vec<Vec<usize>> = vec![Vec::new(); self.nodes.len()];
        let mut leaders = Cores::new(self);
        for shard in all.iter().copied() {
            let nodes = &self.shards[shard].nodes;
            leaders.count(self, shard, nodes[0]);
            if nodes.len() > 2 {
                led[nodes[0]].push(shard);
            }
        }
        for shards in led.into_iter().filter(|shards| !shards.is_empty()) {
            let present = shards.iter().map(|shard| Some(self.shards[*shard].nodes[1])).collect();
            self.rank(1, &shards, present, &weights, false);
            // A core leads the shards that it takes over in addition to its own.
            leaders.spread(self, Role::Rank(1), &shards, None);
        }
    }

    /// For each shard, picks the replica for this rank among those not ranked yet. Returns [`Spread::limits`].
    fn rank(
        &mut self,
        rank: usize,
        shards: &[usize],
        present: Vec<Option<usize>>,
        weights: &[u64],
        chains: bool,
    ) -> Vec<Bounds> {
        let choices = shards.iter().map(|shard| &self.shards[*shard]);
        let choices = choices
            .map(|it| if rank < it.kept { &it.nodes[rank..=rank] } else { &it.nodes[rank..] })
            .collect();
        let mut spread = Spread::new(choices, present, weights);
        spread.improve_directly();
        if chains {
            spread.improve_by_chains();
        }
        let limits = spread.limits();
        for (shard, node) in shards.iter().zip(spread.chosen) {
            self.shards[*shard].promote(node, rank);
        }
        limits
    }
}

/// Assignment of one node to each shard, out of a list of candidates. Shards and nodes are indexes.
struct Spread<'a> {
    choices: Vec<&'a [usize]>,
    chosen: Vec<usize>,
    /// Number of shards assigned to each node; always consistent with `chosen`.
    counts: Vec<u64>,
    weights: &'a [u64],
}

impl<'a> Spread<'a> {
    fn new(choices: Vec<&'a [usize]>, present: Vec<Option<usize>>, weights: &'a [u64]) -> Spread<'a> {
        let mut counts = vec![0; weights.len()];
        present.iter().flatten().for_each(|node| counts[*node] += 1);
        let mut spread = Spread { choices, chosen: Vec::new(), counts, weights };
        for (shard, present) in present.into_iter().enumerate() {
            let node = present.unwrap_or_else(|| {
                let node = spread.least_chosen(shard);
                spread.counts[node] += 1;
                node
            });
            spread.chosen.push(node);
        }
        spread
    }

    /// Increase of the sum if the node gets one more shard: `(n + 1)^2 - n^2`, divided by its weight.
    fn cost_to_take(&self, node: usize) -> Ratio {
        Ratio { part: 2 * self.counts[node] + 1, weight: self.weights[node] }
    }

    /// Decrease of the sum if the node loses one shard: `n^2 - (n - 1)^2`, divided by its weight.
    fn gain_to_give(&self, node: usize) -> Ratio {
        Ratio { part: (2 * self.counts[node]).saturating_sub(1), weight: self.weights[node] }
    }

    /// Returns the range of each node's count within which shards change nodes without changing the sum.
    fn limits(&self) -> Vec<Bounds> {
        let nodes = 0..self.counts.len();
        let top = nodes.clone().map(|node| self.gain_to_give(node)).max();
        let limits = |node: usize| {
            let count = usize::try_from(self.counts[node]).expect("a number of shards");
            let low = count.saturating_sub(usize::from(Some(self.gain_to_give(node)) == top));
            Bounds { low, high: count + usize::from(Some(self.cost_to_take(node)) == top) }
        };
        nodes.map(limits).collect()
    }

    fn least_chosen(&self, shard: usize) -> usize {
        let choices = self.choices[shard].iter().copied();
        choices.min_by_key(|node| self.cost_to_take(*node)).expect("a shard has a choice")
    }

    fn improves(&self, from: usize, to: usize) -> bool {
        self.gain_to_give(from) > self.cost_to_take(to)
    }

    fn change(&mut self, shard: usize, to: usize) {
        self.counts[self.chosen[shard]] -= 1;
        self.counts[to] += 1;
        self.chosen[shard] = to;
    }

    /// Reassigns single shards while that improves the sum.
    fn improve_directly(&mut self) {
        let mut changed = true;
        while changed {
            changed = false;
            for shard in 0..self.chosen.len() {
                let to = self.least_chosen(shard);
                if self.improves(self.chosen[shard], to) {
                    self.change(shard, to);
                    changed = true;
                }
            }
        }
    }

    /// Reassigns shards along chains (one node gives a shard to a second, which gives another to a third)
    /// while that improves the sum.
    ///
    /// The node with the largest gain goes first. If no chain from it helps, no chain helps from any node
    /// that it reaches: those would gain less and reach no further. So these nodes are skipped from then on,
    /// and all unsuccessful searches together look at each candidate at most once.
    fn improve_by_chains(&mut self) {
        let mut chosen_by: Vec<Vec<usize>> = vec![Vec::new(); self.counts.len()];
        for (shard, node) in self.chosen.iter().enumerate() {
            chosen_by[*node].push(shard);
        }
        let mut settled = vec![false; self.counts.len()];
        let giver = |spread: &Self, node: usize| (spread.gain_to_give(node), Reverse(node));
        let mut givers: BinaryHeap<_> = (0..self.counts.len()).map(|node| giver(self, node)).collect();
        while let Some((gain, Reverse(from))) = givers.pop() {
            // The heap gets a new entry for a node whenever its gain changes; skip outdated entries.
            if settled[from] || gain != self.gain_to_give(from) {
                continue;
            }
            if !(0..self.counts.len()).any(|node| !settled[node] && self.improves(from, node)) {
                break;
            }
            match self.find_chain(from, &chosen_by, &settled) {
                Ok(chain) => {
                    let to = chain[0].1;
                    for (shard, to) in chain {
                        chosen_by[self.chosen[shard]].retain(|other| *other != shard);
                        chosen_by[to].push(shard);
                        self.change(shard, to);
                    }
                    givers.extend([giver(self, from), giver(self, to)]);
                }
                Err(reached) => reached.into_iter().for_each(|node| settled[node] = true),
            }
        }
    }

    /// Returns the shortest chain of reassignments from a node to one that should have more shards, last step
    /// first. If there is none, the error lists all nodes reached.
    fn find_chain(
        &self,
        from: usize,
        chosen_by: &[Vec<usize>],
        settled: &[bool],
    ) -> Result<Vec<(usize, usize)>, Vec<usize>> {
        // For each node reached, the shard that it would get.
        let mut reached_by: Vec<Option<usize>> = vec![None; self.counts.len()];
        let mut reached = vec![from];
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            for shard in chosen_by[node].iter().copied() {
                for to in self.choices[shard].iter().copied() {
                    if to == from || settled[to] || reached_by[to].is_some() {
                        continue;
                    }
                    reached_by[to] = Some(shard);
                    if self.improves(from, to) {
                        return Ok(self.chain_to(to, &reached_by));
                    }
                    reached.push(to);
                    queue.push_back(to);
                }
            }
        }
        Err(reached)
    }

    fn chain_to(&self, mut node: usize, reached_by: &[Option<usize>]) -> Vec<(usize, usize)> {
        let mut chain = Vec::new();
        while let Some(shard) = reached_by[node] {
            chain.push((shard, node));
            node = self.chosen[shard];
        }
        chain
    }
}

/// The fraction `part / weight`, compared exactly.
#[derive(Clone, Copy)]
struct Ratio {
    part: u64,
    weight: u64,
}

impl Ord for Ratio {
    fn cmp(&self, other: &Ratio) -> Ordering {
        let scaled = |part: u64, weight: u64| u128::from(part) * u128::from(weight);
        scaled(self.part, other.weight).cmp(&scaled(other.part, self.weight))
    }
}

impl PartialOrd for Ratio {
    fn partial_cmp(&self, other: &Ratio) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Ratio {
    fn eq(&self, other: &Ratio) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Ratio {}
