//! Spreads the replicas, leaders and successors of each node over its cores.
//!
//! The id of a shard determines its core on every node ([`core_of`]). So a node can relieve a core only by an
//! exchange: it gives a shard of that core to another node, and gets a shard of another core in return,
//! directly or along a cycle of nodes. The balance by weight stays as it is: the total of a node changes only
//! if one more shard fits another node equally well. The meta shard has no load, so it is not counted and does not move.
//!
//! Each core should have an equal part of its node's total, rounded down or up. An exchange brings one core
//! closer to these bounds and takes no core further from them.

use std::ops::Range;

use net::map::META_SHARD;

use super::shares::{ABOVE, BELOW, CAN_GIVE, CAN_TAKE, Side};
use super::{Bounds, Layout, Move, Shard};
use crate::cluster::placement::core_of;
use crate::width::usize_of;

/// The duty that is spread over the cores.
#[derive(Clone, Copy)]
pub(super) enum Role {
    /// Holding a replica.
    Replica,
    /// Having this rank among the replicas: 0 for the leader, 1 for its successor.
    Rank(usize),
}

impl Role {
    /// Returns the ranks of the shard's replicas that have this role.
    fn ranks(self, shard: &Shard) -> Range<usize> {
        match self {
            Role::Replica => 0..shard.nodes.len(),
            Role::Rank(rank) => rank..shard.nodes.len().min(rank + 1),
        }
    }
}

/// The exchanges that a search allows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Only those that add no work, because they redirect or undo moves of this plan.
    Free,
    /// All.
    Exact,
    /// All, and a core may be one shard from its rounded part. This limits the imbalance where the exact
    /// bounds cannot be met, because some cores have more shards to choose from than others.
    Loose,
}

/// The side of its bounds on which a core is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Above,
    Below,
}

/// The load of all cores of the cluster in one role. The cores of a node have consecutive indexes.
pub(super) struct Cores {
    /// Index of the first core of each node, and finally the number of all cores.
    firsts: Vec<usize>,
    /// Number of shards of each node.
    totals: Vec<usize>,
    /// Number of shards of each core.
    counts: Vec<usize>,
    /// Those shards of each core that may move.
    movable: Vec<Vec<usize>>,
}

impl Cores {
    pub(super) fn new(layout: &Layout) -> Cores {
        let mut firsts = vec![0];
        for (place, node) in layout.nodes.iter().enumerate() {
            firsts.push(firsts[place] + usize_of(node.cores));
        }
        let (totals, cores) = (vec![0; layout.nodes.len()], firsts[layout.nodes.len()]);
        Cores { firsts, totals, counts: vec![0; cores], movable: vec![Vec::new(); cores] }
    }

    /// Counts a shard on a node, without allowing it to move.
    pub(super) fn count(&mut self, layout: &Layout, shard: usize, node: usize) -> usize {
        let core = self.core(layout, shard, node);
        self.totals[node] += 1;
        self.counts[core] += 1;
        core
    }

    /// Counts these shards on the nodes that have the role, and exchanges them until no exchange helps.
    /// `limits` has the range of each node's total; without it, the totals stay as they are.
    /// Leaves the counts as it found them, so that one `Cores` serves many calls.
    pub(super) fn spread(
        &mut self,
        layout: &mut Layout,
        role: Role,
        shards: &[usize],
        limits: Option<Vec<Bounds>>,
    ) {
        // With fixed totals, a node gets a shard only in return for one, so only nodes with a movable shard
        // take part. With limits, any node may receive one.
        let mut nodes: Vec<usize> = (0..limits.as_ref().map_or(0, Vec::len)).collect();
        for shard in shards.iter().copied() {
            let held = &layout.shards[shard];
            for rank in role.ranks(held) {
                let core = self.count(layout, shard, held.nodes[rank]);
                if rank >= held.kept {
                    self.movable[core].push(shard);
                    nodes.push(held.nodes[rank]);
                }
            }
        }
        nodes.sort_unstable();
        nodes.dedup();
        let limits = limits.as_deref();
        for pass in [Pass::Free, Pass::Exact, Pass::Loose] {
            for node in nodes.iter().copied() {
                for fault in [Fault::Above, Fault::Below] {
                    while let Some(moves) =
                        (Search { cores: self, layout, limits, role, pass, node }).run(fault)
                    {
                        moves.into_iter().for_each(|step| self.apply(layout, role, step));
                    }
                }
            }
        }
        self.uncount(layout, role, shards);
    }

    /// Removes these shards from the nodes that have the role now: their counts followed every move.
    fn uncount(&mut self, layout: &Layout, role: Role, shards: &[usize]) {
        for shard in shards.iter().copied() {
            let held = &layout.shards[shard];
            for node in role.ranks(held).map(|rank| held.nodes[rank]) {
                let core = self.core(layout, shard, node);
                self.totals[node] -= 1;
                self.counts[core] -= 1;
                self.movable[core].clear();
            }
        }
    }

    fn apply(&mut self, layout: &mut Layout, role: Role, Move { shard, from, to }: Move) {
        let (giver, taker) = (self.core(layout, shard, from), self.core(layout, shard, to));
        self.totals[from] -= 1;
        self.totals[to] += 1;
        self.counts[giver] -= 1;
        self.counts[taker] += 1;
        self.movable[giver].retain(|other| *other != shard);
        self.movable[taker].push(shard);
        match role {
            Role::Replica => layout.relocate(shard, from, to),
            Role::Rank(rank) => layout.shards[shard].promote(to, rank),
        }
    }

    fn core(&self, layout: &Layout, shard: usize, node: usize) -> usize {
        self.firsts[node] + usize_of(core_of(layout.shards[shard].id, layout.nodes[node].cores))
    }
}

impl Layout {
    /// Returns the user shards that have nodes.
    pub(super) fn user_shards(&self) -> Vec<usize> {
        let counts =
            |shard: &usize| self.shards[*shard].id != META_SHARD && !self.shards[*shard].nodes.is_empty();
        (0..self.shards.len()).filter(counts).collect()
    }
}

/// Breadth-first search for an exchange: a cycle of moves that begins and ends at `node`.
struct Search<'a> {
    cores: &'a Cores,
    layout: &'a Layout,
    limits: Option<&'a [Bounds]>,
    role: Role,
    pass: Pass,
    node: usize,
}

/// A core that may give a shard.
#[derive(Clone, Copy)]
struct Giver {
    node: usize,
    core: usize,
    /// The move that it makes up for, and the index of that move's giver; `None` at the start.
    after: Option<(Move, usize)>,
}

impl Search<'_> {
    /// Returns the moves of a shortest cycle that repairs this fault on a core of the node. Each move is
    /// valid by itself, because no shard occurs twice.
    fn run(&self, fault: Fault) -> Option<Vec<Move>> {
        let (gives, takes) = if fault == Fault::Above { (ABOVE, CAN_TAKE) } else { (CAN_GIVE, BELOW) };
        self.cores_that(takes, self.node).next()?;
        self.cores_that(gives, self.node).next()?;
        let mut is_open = vec![false; self.layout.nodes.len()];
        is_open[self.node] = true;
        let start = |(node, core)| Giver { node, core, after: None };
        let own = self.cores_that(gives, self.node).map(|core| (self.node, core));
        let others = if fault == Fault::Below { self.open(self.node, &mut is_open) } else { Vec::new() };
        let mut givers: Vec<Giver> = own.chain(others).map(start).collect();
        if let Some(moves) = (1..=givers.len()).find_map(|end| self.close(&givers[..end], takes)) {
            return Some(moves);
        }
        let mut is_reached = vec![false; self.cores.counts.len()];
        givers.iter().for_each(|giver| is_reached[giver.core] = true);
        let mut is_offered = vec![false; self.layout.shards.len()];
        let mut next = 0;
        while let Some(Giver { node: from, core, .. }) = givers.get(next).copied() {
            let shards = self.cores.movable[core].iter().copied();
            for shard in shards.filter(|shard| !std::mem::replace(&mut is_offered[*shard], true)) {
                let steps = self.receivers(shard).map(|to| Move { shard, from, to });
                for step in steps.filter(|step| self.allows(*step)) {
                    let (to, after) = (step.to, Some((step, next)));
                    // The receiving core passes another shard on. If it has room, another core may do so.
                    let taker = self.cores.core(self.layout, shard, to);
                    let has_room = !is_open[to] && self.is(CAN_TAKE, to, taker);
                    if has_room && fault == Fault::Above && self.may_gain(to) && self.may_lose(self.node) {
                        return Some(chain(&givers, after).collect());
                    }
                    let others = if has_room { self.open(to, &mut is_open) } else { Vec::new() };
                    for (node, core) in others.into_iter().chain([(to, taker)]) {
                        if !std::mem::replace(&mut is_reached[core], true) {
                            givers.push(Giver { node, core, after });
                            if let Some(moves) = self.close(&givers, takes) {
                                return Some(moves);
                            }
                        }
                    }
                }
            }
            next += 1;
        }
        None
    }

    /// Returns the nodes and cores that can make up for a shard that `taker` gets: its own, and those of all
    /// nodes that may lose a shard if it may gain one. Skips nodes that were returned before.
    fn open(&self, taker: usize, is_open: &mut [bool]) -> Vec<(usize, usize)> {
        let all = if self.may_gain(taker) { 0..is_open.len() } else { 0..0 };
        let nodes = [taker].into_iter().chain(all.filter(|node| self.may_lose(*node)));
        let nodes = nodes.filter(|node| !std::mem::replace(&mut is_open[*node], true));
        nodes.flat_map(|node| self.cores_that(CAN_GIVE, node).map(move |core| (node, core))).collect()
    }

    /// Returns the range of the node's total.
    fn bounds(&self, node: usize) -> Bounds {
        let total = self.cores.totals[node];
        self.limits.map_or(Bounds { low: total, high: total }, |limits| limits[node])
    }

    fn may_gain(&self, node: usize) -> bool {
        self.cores.totals[node] < self.bounds(node).high
    }

    fn may_lose(&self, node: usize) -> bool {
        self.cores.totals[node] > self.bounds(node).low
    }

    /// Returns the whole cycle if the last giver has a shard for a core that `takes`.
    fn close(&self, givers: &[Giver], takes: Side) -> Option<Vec<Move>> {
        let last = givers.last()?;
        let offers = self.cores.movable[last.core].iter();
        let closing =
            offers.map(|shard| Move { shard: *shard, from: last.node, to: self.node }).find(|step| {
                self.is(takes, self.node, self.cores.core(self.layout, step.shard, self.node))
                    && self.allows(*step)
                    && chain(givers, last.after).all(|other| other.shard != step.shard)
            })?;
        Some(chain(givers, last.after).chain([closing]).collect())
    }

    /// Returns the nodes to consider for a shard.
    fn receivers(&self, shard: usize) -> impl Iterator<Item = usize> {
        let (all, replicas) = match self.role {
            Role::Replica => (0..self.layout.nodes.len(), &[][..]),
            Role::Rank(_) => (0..0, &self.layout.shards[shard].nodes[..]),
        };
        all.chain(replicas.iter().copied())
    }

    fn allows(&self, Move { shard, from, to }: Move) -> bool {
        let held = &self.layout.shards[shard];
        match self.role {
            Role::Replica => {
                let is_free = || !held.before.contains(&from) || held.before.contains(&to);
                (self.pass != Pass::Free || is_free()) && self.layout.may_move(shard, from, to)
            }
            Role::Rank(rank) => {
                (self.pass != Pass::Free || held.before.get(rank) != Some(&from))
                    && held.nodes[rank + 1..].contains(&to)
            }
        }
    }

    fn cores_that(&self, side: Side, node: usize) -> impl Iterator<Item = usize> {
        (self.cores.firsts[node]..self.cores.firsts[node + 1]).filter(move |core| self.is(side, node, *core))
    }

    fn is(&self, side: Side, node: usize, core: usize) -> bool {
        let (Bounds { low, high }, cores) = (self.bounds(node), usize_of(self.layout.nodes[node].cores));
        let (count, rounded) = (self.cores.counts[core], (high + cores / 2) / cores);
        match self.pass {
            Pass::Free | Pass::Exact => side(count, Bounds { low: low / cores, high: high.div_ceil(cores) }),
            Pass::Loose => side(count, Bounds { low: rounded.saturating_sub(1), high: rounded + 1 }),
        }
    }
}

/// Returns a move and those that lead to it.
fn chain(givers: &[Giver], last: Option<(Move, usize)>) -> impl Iterator<Item = Move> {
    std::iter::successors(last, |(_, giver)| givers[*giver].after).map(|(step, _)| step)
}

#[cfg(test)]
mod tests;
