//! Computes which nodes should hold the replicas of each shard and which of them should lead: a pure function
//! of the current placement.
//!
//! Consistent hashing with virtual nodes determines which nodes a shard prefers; bounds on the load of each
//! node, derived from its weight, limit the choice. Existing replicas stay, unless their node is gone, holds
//! more than its bound, or the spread over zones can be improved. So a node that joins receives its share and
//! nothing else moves, and a node that leaves gives away its replicas.
//!
//! In order of importance:
//! - no node holds two replicas of a shard;
//! - the replicas of a shard are spread over as many zones as possible, as evenly as possible, so that the
//!   loss of a zone costs as few replicas as possible; a node without a zone forms its own zone;
//! - the load of each node is its share by weight, rounded down or up;
//! - the cores of a node have equal parts of its replicas and of its leaders;
//! - as few replicas as possible move.
//!
//! **Invariant**: each step strictly improves a measure or does nothing, and `plan_on_cores` repeats the steps until
//! nothing changes. So its result is a fixed point.

mod balance;
mod cores;
mod leaders;
mod ring;
mod shares;

use std::collections::BTreeMap;

use cores::{Cores, Role};
use ring::Ring;
use shares::{Bounds, Demand, Pattern};

/// A node that may hold replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedNode {
    /// Id of the node, unique in the cluster.
    pub id: u64,
    /// Failure domain such as a rack or a data center. Empty: the node fails alone.
    pub zone: String,
    /// Share of replicas and leaders relative to the other nodes; at least 1 (0 counts as 1).
    pub weight: u32,
    /// False if the node is draining or dead: it gets no replicas and loses all it has.
    pub available: bool,
}

/// A shard and its current placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedShard {
    /// Id of the shard, unique in the cluster.
    pub id: u32,
    /// Desired number of replicas; the shard gets fewer if fewer nodes are available.
    pub replicas: usize,
    /// Nodes that hold the shard, by rank: first the preferred leader. Empty for a new shard.
    pub current: Vec<u64>,
    /// True to keep all nodes of `current`, and their order. Only nodes that are gone or unavailable are replaced.
    pub pinned: bool,
}

/// Limit on the repetitions of the steps. Most plans need one or two.
const ROUNDS_MAX: usize = 8;

/// Returns the nodes of each shard, in the order of `shards`: first the preferred leader, then the others by
/// rank. `cores` has the number of cores of each node; a node that it lacks has one.
///
/// A shard's list is empty only if no node is available. The order of `nodes` does not matter. The same
/// arguments give the same result on every machine, and planning again from the result changes nothing.
pub(crate) fn plan_on_cores(
    nodes: &[PlacedNode],
    cores: &BTreeMap<u64, u32>,
    shards: &[PlacedShard],
) -> Vec<Vec<u64>> {
    let mut current: Vec<Vec<u64>> = shards.iter().map(|shard| shard.current.clone()).collect();
    for _ in 0..ROUNDS_MAX {
        let next = plan_once(Layout::new(nodes, cores, shards, &current));
        if next == current {
            break;
        }
        current = next;
    }
    current
}

fn plan_once(mut layout: Layout) -> Vec<Vec<u64>> {
    if layout.nodes.is_empty() {
        return vec![Vec::new(); layout.shards.len()];
    }
    layout.trim();
    layout.fill();
    layout.balance();
    let users = layout.user_shards();
    Cores::new(&layout).spread(&mut layout, Role::Replica, &users, None);
    layout.spread_leaders(&users);
    let ids = |shard: &Shard| shard.nodes.iter().map(|node| layout.nodes[*node].id).collect();
    layout.shards.iter().map(ids).collect()
}

/// An available node. Its index in [`Layout::nodes`] identifies it; zones have indexes as well.
struct Node {
    id: u64,
    zone: usize,
    weight: u32,
    cores: u32,
    bounds: Bounds,
}

struct Shard {
    id: u32,
    /// Start of its walk on the ring.
    hash: u64,
    wanted: usize,
    /// The first `kept` of `nodes` never move: all initial nodes of a pinned shard.
    kept: usize,
    /// Available nodes that hold the shard, by rank.
    nodes: Vec<usize>,
    /// The initial value of `nodes`.
    before: Vec<usize>,
    /// The current preferred leader, unless its replica was removed.
    leader: Option<usize>,
}

impl Shard {
    fn movable(&self) -> &[usize] {
        &self.nodes[self.kept..]
    }

    /// Gives a replica a better rank; the others keep their order.
    fn promote(&mut self, node: usize, rank: usize) {
        let place = self.nodes.iter().position(|other| *other == node).expect("one of the replicas");
        self.nodes[rank..=place].rotate_right(1);
    }
}

/// The placement while it is computed.
struct Layout {
    nodes: Vec<Node>,
    /// Number of available nodes in each zone.
    zone_sizes: Vec<usize>,
    shards: Vec<Shard>,
    /// Number of replicas on each node; always consistent with `shards`.
    loads: Vec<usize>,
    /// Spread over the zones, indexed by the desired number of replicas.
    patterns: Vec<Pattern>,
    ring: Ring,
}

impl Layout {
    fn new(
        nodes: &[PlacedNode],
        cores: &BTreeMap<u64, u32>,
        shards: &[PlacedShard],
        current: &[Vec<u64>],
    ) -> Layout {
        let (mut nodes, zone_sizes) = available_nodes(nodes, cores);
        let place = |id: &u64| nodes.binary_search_by_key(id, |node| node.id).ok();
        let mut loads = vec![0; nodes.len()];
        let mut placed = Vec::with_capacity(shards.len());
        for (shard, current) in shards.iter().zip(current) {
            let mut held: Vec<usize> = Vec::with_capacity(shard.replicas.max(current.len()));
            for node in current.iter().filter_map(place) {
                if !held.contains(&node) {
                    held.push(node);
                    loads[node] += 1;
                }
            }
            let kept = if shard.pinned { held.len() } else { 0 };
            let wanted = shard.replicas.min(nodes.len()).max(kept);
            let (hash, leader) = (ring::shard_hash(shard.id), held.first().copied());
            placed.push(Shard {
                id: shard.id,
                hash,
                wanted,
                kept,
                before: held.clone(),
                nodes: held,
                leader,
            });
        }
        let wanted_max = placed.iter().map(|shard| shard.wanted).max().unwrap_or(0);
        let patterns: Vec<Pattern> =
            (0..=wanted_max).map(|wanted| Pattern::new(wanted, &zone_sizes)).collect();
        let demand = Demand::new(&placed, &nodes, wanted_max);
        for (node, bounds) in shares::bounds(&nodes, &zone_sizes, &patterns, &demand).into_iter().enumerate()
        {
            nodes[node].bounds = bounds;
        }
        let ring = Ring::new(&nodes);
        Layout { nodes, zone_sizes, shards: placed, loads, patterns, ring }
    }

    /// Removes surplus replicas, and replicas that are too many for their zone.
    fn trim(&mut self) {
        for shard in 0..self.shards.len() {
            while self.shards[shard].kept == 0 && self.is_crowded(shard) {
                let node = self.most_dispensable(shard);
                self.remove(shard, node);
            }
        }
    }

    fn is_crowded(&self, shard: usize) -> bool {
        let Shard { nodes, wanted, .. } = &self.shards[shard];
        if nodes.len() > *wanted {
            return true;
        }
        let pattern = self.patterns[*wanted];
        let mut crowded = 0;
        for (rank, node) in nodes.iter().enumerate() {
            let zone = self.nodes[*node].zone;
            let is_first = !nodes[..rank].iter().any(|other| self.nodes[*other].zone == zone);
            let count = if is_first { self.count_in_zone(shard, zone) } else { 0 };
            if count > pattern.least + 1 {
                return true;
            }
            crowded += usize::from(count == pattern.least + 1);
        }
        crowded > pattern.zones_above
    }

    /// Returns the fullest node of the zone with the most replicas. Picks the leader only if there is no
    /// alternative.
    fn most_dispensable(&self, shard: usize) -> usize {
        let rank_of = |node: &usize| {
            let in_zone = self.count_in_zone(shard, self.nodes[*node].zone);
            let follows = self.shards[shard].leader != Some(*node);
            // Space left below the node's bound. The number of shards is added because the load may exceed
            // the bound.
            let room = self.nodes[*node].bounds.high + self.shards.len() - self.loads[*node];
            (in_zone, follows, std::cmp::Reverse(room), *node)
        };
        *self.shards[shard]
            .nodes
            .iter()
            .max_by_key(|node| rank_of(node))
            .expect("a crowded shard has replicas")
    }

    /// Adds the missing replicas of every shard.
    fn fill(&mut self) {
        let mut lacking: usize =
            self.shards.iter().map(|shard| shard.wanted.saturating_sub(shard.nodes.len())).sum();
        let mut deficit: usize = (0..self.nodes.len()).map(|node| self.deficit(node)).sum();
        let mut ring = std::mem::take(&mut self.ring);
        for shard in 0..self.shards.len() {
            while self.shards[shard].nodes.len() < self.shards[shard].wanted {
                // A node may exceed its lower bound only while enough replicas are left to bring all other
                // nodes to theirs.
                let spare = lacking > deficit;
                let node = self.choose(shard, spare, &mut ring);
                deficit -= usize::from(self.deficit(node) > 0);
                lacking -= 1;
                self.add(shard, node);
            }
        }
        ring.reopen();
        self.ring = ring;
    }

    fn deficit(&self, node: usize) -> usize {
        self.nodes[node].bounds.low.saturating_sub(self.loads[node])
    }

    fn has_room(&self, node: usize, spare: bool) -> bool {
        let Bounds { low, high } = self.nodes[node].bounds;
        self.loads[node] < if spare { high } else { low }
    }

    /// Returns the first node clockwise that has room, in the zones with the fewest replicas of the shard.
    fn choose(&self, shard: usize, spare: bool, ring: &mut Ring) -> usize {
        let level = self.emptiest_zones(shard);
        let fits = |node: usize| {
            !self.shards[shard].nodes.contains(&node)
                && self.count_in_zone(shard, self.nodes[node].zone) == level
        };
        let found = ring.walk(self.shards[shard].hash, |node| self.has_room(node, spare), fits);
        found.unwrap_or_else(|| self.choose_by_load(shard, spare, fits))
    }

    /// Fallback if the walk finds no node: returns the node that exceeds its bound the least. `balance`
    /// corrects this later.
    fn choose_by_load(&self, shard: usize, spare: bool, fits: impl Fn(usize) -> bool) -> usize {
        let rank_of = |node: &usize| {
            let above = self.loads[*node].saturating_sub(self.nodes[*node].bounds.high);
            let order = ring::mix(self.shards[shard].hash ^ self.nodes[*node].id);
            (!self.has_room(*node, spare), !self.has_room(*node, true), above, order)
        };
        let fitting = (0..self.nodes.len()).filter(|node| fits(*node));
        fitting.min_by_key(rank_of).expect("a shard wants no more replicas than there are nodes")
    }

    /// Returns the lowest number of replicas of the shard in any zone that still has a node for it.
    fn emptiest_zones(&self, shard: usize) -> usize {
        // Shortcut: with more zones than replicas, at least one zone is empty.
        if self.shards[shard].nodes.len() < self.zone_sizes.len() {
            return 0;
        }
        let counts = |zone: usize| (self.count_in_zone(shard, zone), self.zone_sizes[zone]);
        let open = (0..self.zone_sizes.len()).map(counts).filter(|(count, size)| count < size);
        open.map(|(count, _)| count).min().expect("a shard wants no more replicas than there are nodes")
    }

    fn count_in_zone(&self, shard: usize, zone: usize) -> usize {
        self.shards[shard].nodes.iter().filter(|node| self.nodes[**node].zone == zone).count()
    }

    /// True if moving a replica does not worsen the spread over zones.
    fn may_move(&self, shard: usize, from: usize, to: usize) -> bool {
        if self.shards[shard].nodes.contains(&to) {
            return false;
        }
        let (zone, other) = (self.nodes[from].zone, self.nodes[to].zone);
        zone == other || self.count_in_zone(shard, other) < self.count_in_zone(shard, zone)
    }

    fn add(&mut self, shard: usize, node: usize) {
        assert!(!self.shards[shard].nodes.contains(&node), "two replicas of a shard on one node");
        self.shards[shard].nodes.push(node);
        self.loads[node] += 1;
    }

    fn remove(&mut self, shard: usize, node: usize) {
        let shard = &mut self.shards[shard];
        let rank = shard.nodes.iter().position(|other| *other == node).expect("a replica to remove");
        assert!(rank >= shard.kept, "a pinned shard stays");
        shard.nodes.remove(rank);
        if shard.leader == Some(node) {
            shard.leader = None;
        }
        self.loads[node] -= 1;
    }

    fn relocate(&mut self, shard: usize, from: usize, to: usize) {
        self.remove(shard, from);
        self.add(shard, to);
    }
}

/// Returns the available nodes, ordered by id, and the sizes of their zones.
fn available_nodes(nodes: &[PlacedNode], cores: &BTreeMap<u64, u32>) -> (Vec<Node>, Vec<usize>) {
    let mut available: Vec<&PlacedNode> = nodes.iter().filter(|node| node.available).collect();
    available.sort_by_key(|node| node.id);
    available.dedup_by_key(|node| node.id);
    let mut names: Vec<&str> =
        available.iter().map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty()).collect();
    names.sort_unstable();
    names.dedup();
    let mut zone_sizes = vec![0; names.len()];
    let mut placed = Vec::with_capacity(available.len());
    for node in available {
        let zone = names.binary_search(&node.zone.as_str()).unwrap_or_else(|_| {
            zone_sizes.push(0);
            zone_sizes.len() - 1
        });
        zone_sizes[zone] += 1;
        let weight = node.weight.max(1);
        let cores = cores.get(&node.id).map_or(1, |cores| (*cores).max(1));
        placed.push(Node { id: node.id, zone, weight, cores, bounds: Bounds::default() });
    }
    (placed, zone_sizes)
}

/// A move of a shard between two nodes or two cores, by their indexes.
#[derive(Clone, Copy)]
struct Move {
    shard: usize,
    from: usize,
    to: usize,
}

#[cfg(test)]
mod tests;
