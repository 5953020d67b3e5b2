//! The time that a core needs to apply entries: their work times the core's *cost*. In some runs the costs differ
//! widely and change, so that writes wait at gates, batches are sliced, and cores hand their leaderships over.
//!
//! The apply threads of a core share one CPU. Like the real ones, they report a short task at once, and the batches of a
//! long one separately, in any order.

use super::plan::{MS, SECOND};
use super::trace::note;
use super::world::{Happening, Place, World};
use crate::core::{APPLY_PATIENCE, ApplyBatch};

/// Share of the runs with faults in which costs change, in parts per million.
const RUNS: u64 = 300_000;
/// The costs in these runs. The clients overload a core from about 400 on.
const COSTS: [u64; 6] = [1, 1, 30, 300, 1_000, 3_000];
/// Limit on the time of a batch in these runs, so that it does not outlast the recovery.
const TIME_MAX: u64 = 3 * SECOND;

/// Batches that are reported together, each with the time that it takes.
pub type Part = Vec<(ApplyBatch, u64)>;

impl World {
    /// Schedules the first change of a cost, if the run has any.
    pub(super) fn plan_costs(&mut self) {
        if self.streams.costs.chance(RUNS) {
            self.after(0, Happening::Cost);
        }
    }

    /// Changes the cost of one core, or of that core on several nodes.
    pub(super) fn change_cost(&mut self) {
        if self.healed {
            return;
        }
        let rng = &mut self.streams.costs;
        let (one, cost, is_wide) = (rng.index(self.nodes.len()), *rng.pick(&COSTS), rng.coin());
        let core = rng.index(self.nodes[one].cores.len());
        for (place, node) in self.nodes.iter_mut().enumerate() {
            if place == one || (is_wide && rng.coin()) {
                let core = core % node.cores.len();
                node.cores[core].cost = cost;
                note!(self.now, node.id, core, "cost", times = cost);
            }
        }
        let delay = rng.around(2_000 * MS);
        self.after(delay, Happening::Cost);
    }

    /// Draws the times of a task's batches, and divides it into parts.
    pub(super) fn divide_task(&mut self, place: Place, mut batches: Vec<ApplyBatch>) -> Vec<Part> {
        let (slot, rng) = (&mut self.nodes[place.node].cores[place.core], &mut self.streams.costs);
        let (follower_percent, time_max) =
            self.setup.overload.map_or((100, TIME_MAX), |overload| (overload.follower_percent, u64::MAX));
        if batches.iter().map(|batch| batch.work * slot.cost).sum::<u64>() >= APPLY_PATIENCE.0 {
            let first = rng.index(batches.len());
            batches.rotate_left(first);
        }
        let mut parts: Vec<Part> = Vec::new();
        for batch in batches {
            let percent = rng.between(80, 120) * if batch.is_leader { 100 } else { follower_percent } / 100;
            let took = (batch.work * slot.cost * percent / 100).min(time_max);
            slot.applied_for += took;
            match parts.last_mut().filter(|part| time_of(part) < APPLY_PATIENCE.0) {
                Some(part) => part.push((batch, took)),
                None => parts.push(vec![(batch, took)]),
            }
        }
        parts
    }
}

/// Returns the time that all batches of a part take.
pub fn time_of(part: &Part) -> u64 {
    part.iter().map(|(_, took)| took).sum()
}
