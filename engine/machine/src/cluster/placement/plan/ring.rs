//! The hash ring: positions of shards and virtual nodes, and walks along the ring that skip full nodes.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::Node;
use crate::width::u64_of;

/// Number of virtual nodes of a node with average weight. More of them make the preferences smoother; the
/// balance comes from the bounds.
const POINTS_PER_NODE: u64 = 64;
/// Limit on the virtual nodes of one node, whatever its weight.
const POINTS_MAX: u64 = 4096;
/// Limit on the unsuitable nodes that a walk tries. If zones leave few candidates, checking all nodes is
/// cheaper.
const TRIES_MAX: usize = 256;

/// Hashes a number. Never change it: the positions of shards depend on it.
pub(super) fn mix(value: u64) -> u64 {
    SplitMix64::seed_from_u64(value).next_u64()
}

/// Returns the position of a shard on the ring.
pub(super) fn shard_hash(shard: u32) -> u64 {
    // Shards and nodes both have small ids: the constant separates their hashes.
    mix(mix(u64::from(shard)) ^ 0x5ba3_91d6_0c4e_87f2)
}

#[derive(Clone, Copy)]
struct Point {
    hash: u64,
    node: usize,
}

/// Virtual nodes, ordered by hash.
#[derive(Default)]
pub(super) struct Ring {
    points: Vec<Point>,
    /// For each point, the next point, itself included, that may belong to an open node; the number of points
    /// if there is none. These shortcuts past closed nodes keep walks short when nearly all nodes are full.
    next: Vec<usize>,
}

/// Position of a walk on the ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stop {
    /// Clockwise distance from the start of the walk.
    pub(super) distance: u64,
    pub(super) node: usize,
    point: usize,
}

impl Ring {
    pub(super) fn new(nodes: &[Node]) -> Ring {
        let weights: u64 = nodes.iter().map(|node| u64::from(node.weight)).sum();
        let count = u64_of(nodes.len());
        let mut points = Vec::new();
        for (place, node) in nodes.iter().enumerate() {
            let number = POINTS_PER_NODE * count * u64::from(node.weight) / weights;
            let seed = mix(node.id);
            let hashes = (0..number.clamp(1, POINTS_MAX)).map(|point| mix(seed ^ mix(point)));
            points.extend(hashes.map(|hash| Point { hash, node: place }));
        }
        points.sort_unstable_by_key(|point| (point.hash, point.node));
        Ring::of(points)
    }

    fn of(points: Vec<Point>) -> Ring {
        let next = (0..=points.len()).collect();
        Ring { points, next }
    }

    /// Returns a ring with only some of the nodes.
    pub(super) fn only(&self, keep: impl Fn(usize) -> bool) -> Ring {
        Ring::of(self.points.iter().filter(|point| keep(point.node)).copied().collect())
    }

    /// Reopens all nodes.
    pub(super) fn reopen(&mut self) {
        self.next = (0..=self.points.len()).collect();
    }

    /// Returns the first node clockwise from `hash` that is open and fits; `None` if there is none nearby. A
    /// closed node must stay closed until [`Ring::reopen`].
    pub(super) fn walk(
        &mut self,
        hash: u64,
        is_open: impl Fn(usize) -> bool,
        fits: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut stop = self.begin(hash, &is_open)?;
        for _ in 0..TRIES_MAX {
            if fits(stop.node) {
                return Some(stop.node);
            }
            stop = self.advance(hash, stop, &is_open)?;
        }
        None
    }

    /// Returns the first point of an open node at or after `hash`.
    pub(super) fn begin(&mut self, hash: u64, is_open: &impl Fn(usize) -> bool) -> Option<Stop> {
        let first = self.points.partition_point(|point| point.hash < hash);
        self.open_from(first, hash, is_open)
    }

    /// Returns the next point of an open node after `stop`; `None` after a full round.
    pub(super) fn advance(
        &mut self,
        hash: u64,
        stop: Stop,
        is_open: &impl Fn(usize) -> bool,
    ) -> Option<Stop> {
        let next = self.open_from(stop.point + 1, hash, is_open)?;
        (next.distance > stop.distance).then_some(next)
    }

    fn open_from(&mut self, point: usize, hash: u64, is_open: &impl Fn(usize) -> bool) -> Option<Stop> {
        let end = self.points.len();
        let mut found = self.skip_closed(point.min(end), is_open);
        if found == end {
            found = self.skip_closed(0, is_open);
        }
        let Point { hash: at, node } = *self.points.get(found)?;
        Some(Stop { distance: at.wrapping_sub(hash), node, point: found })
    }

    fn skip_closed(&mut self, mut point: usize, is_open: &impl Fn(usize) -> bool) -> usize {
        let end = self.points.len();
        loop {
            // Follow the shortcuts to the end, and halve the path for later walks.
            while self.next[point] != point {
                self.next[point] = self.next[self.next[point]];
                point = self.next[point];
            }
            if point == end || is_open(self.points[point].node) {
                return point;
            }
            self.next[point] = point + 1;
        }
    }
}
