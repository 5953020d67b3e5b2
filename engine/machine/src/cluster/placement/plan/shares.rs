//! Computes how many replicas each node should hold: its share by weight, as far as the number of shards,
//! zones and pins allow.
//!
//! The share of a node is `level * weight`, clamped between the number of replicas pinned to it and one
//! replica of every shard. The sum over a zone is clamped to the range that the spread over zones requires.
//! The level is the value at which all replicas have a place; a zone at one of its limits gets its own level.
//! All values are integers in a small unit, so that all machines get the same result.

use super::{Node, Shard};

/// Unit of shares: one replica is this many units.
const UNIT: u128 = 1 << 20;
/// Levels have this many times the resolution of shares, so that a share is exact to one unit.
const LEVEL_UNIT: u128 = 1 << 24;
/// Largest rounding error of a share that should be a whole number of replicas.
const TOLERANCE: u128 = 16;

/// Range for the number of replicas on a node: its share rounded down and up.
#[derive(Clone, Copy, Default)]
pub(super) struct Bounds {
    pub(super) low: usize,
    pub(super) high: usize,
}

/// Tells from the load of a node or a core whether it may give or take a shard.
pub(super) type Side = fn(usize, Bounds) -> bool;

pub(super) const ABOVE: Side = |load, bounds| load > bounds.high;
pub(super) const BELOW: Side = |load, bounds| load < bounds.low;
pub(super) const CAN_GIVE: Side = |load, bounds| load > bounds.low;
pub(super) const CAN_TAKE: Side = |load, bounds| load < bounds.high;

/// Spread of a shard's replicas over the zones: each zone has `least` of them (or one on each node, if the
/// zone has fewer nodes), and `zones_above` of the larger zones have one more.
#[derive(Clone, Copy)]
pub(super) struct Pattern {
    pub(super) least: usize,
    pub(super) zones_above: usize,
}

impl Pattern {
    pub(super) fn new(wanted: usize, zone_sizes: &[usize]) -> Pattern {
        let held = |least: usize| zone_sizes.iter().map(|size| least.min(*size)).sum::<usize>();
        let largest = zone_sizes.iter().copied().max().unwrap_or(0);
        let least = (0..=largest).take_while(|least| held(*least) <= wanted).last().unwrap_or(0);
        Pattern { least, zones_above: wanted.saturating_sub(held(least)) }
    }

    fn most(&self) -> usize {
        self.least + usize::from(self.zones_above > 0)
    }
}

/// Replicas that must be placed.
pub(super) struct Demand {
    /// Number of replicas fixed to each node.
    fixed: Vec<usize>,
    /// Number of movable shards, indexed by their number of replicas.
    free: Vec<usize>,
    /// Number of replicas that pinned shards lack; these may be placed on any node.
    lacking: usize,
    total: usize,
}

impl Demand {
    pub(super) fn new(shards: &[Shard], nodes: &[Node], wanted_max: usize) -> Demand {
        let mut demand =
            Demand { fixed: vec![0; nodes.len()], free: vec![0; wanted_max + 1], lacking: 0, total: 0 };
        for shard in shards {
            demand.total += shard.wanted;
            if shard.kept > 0 {
                shard.nodes.iter().for_each(|node| demand.fixed[*node] += 1);
                demand.lacking += shard.wanted - shard.nodes.len();
            } else {
                demand.free[shard.wanted] += 1;
            }
        }
        demand
    }
}

/// Lower and upper limit, in units.
#[derive(Clone, Copy)]
struct Limits {
    least: u128,
    most: u128,
}

impl Limits {
    fn of(least: usize, most: usize) -> Limits {
        Limits { least: wide(least) * UNIT, most: wide(most) * UNIT }
    }

    fn hold(&self, share: u128) -> u128 {
        share.clamp(self.least, self.most)
    }
}

/// A node, its weight and its limits.
struct Member {
    node: usize,
    weight: u128,
    limits: Limits,
}

impl Member {
    fn share(&self, level: u128) -> u128 {
        self.limits.hold(level * self.weight / LEVEL_UNIT)
    }
}

struct Zone {
    members: Vec<Member>,
    limits: Limits,
}

impl Zone {
    fn sum(&self, level: u128) -> u128 {
        self.members.iter().map(|member| member.share(level)).sum()
    }
}

/// Returns the bounds of each node, given all replicas that must be placed.
pub(super) fn bounds(
    nodes: &[Node],
    zone_sizes: &[usize],
    patterns: &[Pattern],
    demand: &Demand,
) -> Vec<Bounds> {
    let zones = zones(nodes, zone_sizes, patterns, demand);
    let replicas_most = demand.fixed.iter().max().unwrap_or(&0) + demand.free.iter().sum::<usize>();
    let level_max = (wide(replicas_most + demand.lacking) + 1) * UNIT * LEVEL_UNIT;
    let total = wide(demand.total) * UNIT;
    let sum = |level: u128| zones.iter().map(|zone| zone.limits.hold(zone.sum(level))).sum();
    let level = level_for(total, level_max, sum);
    let mut bounds = vec![Bounds::default(); nodes.len()];
    for zone in &zones {
        let free = zone.sum(level);
        let held = zone.limits.hold(free);
        let level = if free == held { level } else { level_for(held, level_max, |level| zone.sum(level)) };
        for member in &zone.members {
            bounds[member.node] = rounded(member.share(level));
        }
    }
    bounds
}

fn zones(nodes: &[Node], zone_sizes: &[usize], patterns: &[Pattern], demand: &Demand) -> Vec<Zone> {
    let any = demand.lacking + demand.free.iter().skip(1).sum::<usize>();
    let mut zones: Vec<Zone> = zone_sizes
        .iter()
        .map(|size| {
            let replicas = |most: fn(&Pattern) -> usize| -> usize {
                demand
                    .free
                    .iter()
                    .zip(patterns)
                    .map(|(shards, pattern)| shards * most(pattern).min(*size))
                    .sum()
            };
            let limits =
                Limits::of(replicas(|pattern| pattern.least), replicas(Pattern::most) + demand.lacking);
            Zone { members: Vec::with_capacity(*size), limits }
        })
        .collect();
    for (place, node) in nodes.iter().enumerate() {
        let fixed = demand.fixed[place];
        let zone = &mut zones[node.zone];
        zone.limits.least += wide(fixed) * UNIT;
        zone.limits.most += wide(fixed) * UNIT;
        let limits = Limits::of(fixed, fixed + any);
        zone.members.push(Member { node: place, weight: u128::from(node.weight), limits });
    }
    zones
}

/// Returns the lowest level at which `sum`, which grows with the level, reaches `total`.
fn level_for(total: u128, level_max: u128, sum: impl Fn(u128) -> u128) -> u128 {
    let (mut low, mut high) = (0, level_max);
    while low < high {
        let middle = low + (high - low) / 2;
        if sum(middle) < total { low = middle + 1 } else { high = middle }
    }
    low
}

fn rounded(share: u128) -> Bounds {
    let whole = |share: u128| usize::try_from(share / UNIT).expect("no more replicas than there are");
    Bounds { low: whole(share + TOLERANCE), high: whole(share.saturating_sub(TOLERANCE) + UNIT - 1) }
}

fn wide(number: usize) -> u128 {
    u128::try_from(number).expect("128 bits hold any size")
}
