//! Schedule of the faults: first each one alone, then up to three at a time, drawn from the seed.

use std::time::Duration;

use super::fault::Fault;
use super::random::Random;
use crate::harness::extent;

/// Limit on the faults at the same time.
const TOGETHER_MAX: u64 = 3;
/// Least number of rounds between two splits, so that a long run has splits until its end.
const SPLIT_ROUNDS: u32 = 15;

/// A scheduled fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Planned {
    /// Kind of the fault.
    pub fault: Fault,
    /// The affected node.
    pub node: u64,
    /// Duration.
    pub lasts: Duration,
    /// Seed of its own choices.
    pub seed: u64,
}

/// Generates rounds of faults without end.
pub struct Plan {
    faults: Vec<Fault>,
    nodes: u64,
    random: Random,
    /// Faults that have not occurred alone yet.
    alone: Vec<Fault>,
    rounds_since_split: u32,
}

impl Plan {
    /// Creates a schedule with these faults. The same seed gives the same schedule.
    pub fn new(faults: Vec<Fault>, nodes: u64, seed: u64) -> Plan {
        let alone = faults.iter().rev().copied().collect();
        Plan { faults, nodes, random: Random::new(seed), alone, rounds_since_split: 0 }
    }

    /// Returns the faults of the next round, which start together. Half of them choose the same leader, and the others any
    /// node, so a majority may fail. Damage goes to the `exposed` nodes.
    pub fn next(&mut self, leaders: &[u64], exposed: [u64; 2]) -> Vec<Planned> {
        let leader = *self.random.pick(if leaders.is_empty() { &[1] } else { leaders });
        let is_alone = !self.alone.is_empty();
        let mut round: Vec<Planned> = Vec::new();
        for _ in 0..=if is_alone { 0 } else { self.random.below(TOGETHER_MAX) } {
            let fault = self.alone.pop().unwrap_or_else(|| *self.random.pick(&self.faults));
            let is_early = fault == Fault::Split && !is_alone && self.rounds_since_split < SPLIT_ROUNDS;
            let any = self.random.below(self.nodes) + 1;
            let nodes = match fault {
                _ if is_early || round.iter().any(|other| other.fault == fault) => continue,
                Fault::OldDisk => vec![exposed[0]],
                _ if fault.damages() => exposed.to_vec(),
                _ => vec![if is_alone || self.one_in(2) { leader } else { any }],
            };
            for node in nodes {
                if !round.iter().any(|other| other.fault.excludes(fault, other.node == node)) {
                    round.push(Planned {
                        fault,
                        node,
                        // Tables take some time to pile up.
                        lasts: self.lasts()
                            * if fault == Fault::Compactions && extent(0, 1) == 1 { 4 } else { 1 },
                        seed: self.random.below(u64::MAX),
                    });
                }
            }
        }
        self.rounds_since_split += 1;
        if round.iter().any(|planned| planned.fault == Fault::Split) {
            self.rounds_since_split = 0;
        }
        round
    }

    /// Draws two nodes for the damage until the next scrub.
    pub fn expose(&mut self) -> [u64; 2] {
        let first = self.random.below(self.nodes);
        [first + 1, (first + 1 + self.random.below(self.nodes - 1)) % self.nodes + 1]
    }

    /// True once in so many calls.
    pub fn one_in(&mut self, calls: u64) -> bool {
        self.random.below(calls) == 0
    }

    /// True if every fault has occurred.
    pub fn has_had_all(&self) -> bool {
        self.alone.is_empty()
    }

    /// Draws the duration of a fault: 1 to 3 seconds, or up to 8 in the soak.
    fn lasts(&mut self) -> Duration {
        Duration::from_millis(1000 + self.random.below(extent(2000, 7000)))
    }
}
