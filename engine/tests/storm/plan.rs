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

    /// Returns the faults of the next round, which start together. At most one node is impaired at a time, so
    /// that a majority stays healthy, except by faults that affect all nodes. The impaired node is a leader,
    /// if any is known.
    pub fn next(&mut self, leaders: &[u64]) -> Vec<Planned> {
        let chosen = self.random.below(leaders.len().max(1) as u64);
        let leader = usize::try_from(chosen).ok().and_then(|place| leaders.get(place));
        let victim = leader.copied().unwrap_or(1);
        let mut faults = Vec::new();
        if let Some(fault) = self.alone.pop() {
            faults.push(fault);
        } else {
            for _ in 0..=self.random.below(TOGETHER_MAX) {
                let fault = self.pick();
                let is_early = fault == Fault::Split && self.rounds_since_split < SPLIT_ROUNDS;
                if !is_early && !faults.iter().any(|other: &Fault| *other == fault || other.excludes(fault)) {
                    faults.push(fault);
                }
            }
        }
        self.rounds_since_split += 1;
        if faults.contains(&Fault::Split) {
            self.rounds_since_split = 0;
        }
        let planned = faults.into_iter().map(|fault| {
            let other = self.random.below(self.nodes) + 1;
            let node = if fault.hurts() { victim } else { other };
            Planned { fault, node, lasts: self.lasts() }
        });
        planned.collect()
    }

    /// True if every fault has occurred.
    pub fn has_had_all(&self) -> bool {
        self.alone.is_empty()
    }

    /// Draws the duration of a fault: 1 to 3 seconds, or up to 8 in the soak.
    fn lasts(&mut self) -> Duration {
        Duration::from_millis(1000 + self.random.below(extent(2000, 7000)))
    }

    fn pick(&mut self) -> Fault {
        let place = self.random.below(self.faults.len() as u64);
        self.faults[usize::try_from(place).expect("below a count")]
    }
}
