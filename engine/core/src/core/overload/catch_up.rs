//! Decides whether leaders must slow down so that a core that was away can catch up.
//!
//! Under a load that saturates the others, an equal node applies entries only as fast as they are committed, and stays
//! behind for ever. The core therefore compares the two rates for its late replicas (`replica/catch_up`):
//!
//! ```text
//! measure for 5 s ─▶ gains little, or loses slowly ─▶ ask for a lower rate for 20 s ─▶ measure again
//! ```
//!
//! The whole core decides, because the share of a single shard varies too much.

use raft::Nanos;
use raft::mutation::Mutation;

use crate::core::replica::Advance;

const MEASURING: Nanos = Nanos::from_millis(5_000);
const ASKING: Nanos = Nanos::from_millis(20_000);
/// The speeds at which a core asks, in percent of the commits. A slower core must not set the pace of the cluster.
const HELPED_PERCENT: std::ops::Range<u64> = 67..120;
/// The rate that a core asks for, in percent of its own. That is at least half of the present one.
const OF_OWN_PERCENT: u64 = 75;
const _: () =
    assert!(HELPED_PERCENT.start * OF_OWN_PERCENT >= 50 * 100, "a core asks for at least half the rate");
const _: () = assert!(HELPED_PERCENT.end * OF_OWN_PERCENT < 100 * 100, "a core asks for a lower rate");

#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// The end of the present phase; `None` while no replica is late.
    until: Option<Nanos>,
    /// The rate that leaders should keep, in percent of their earlier one; 0 while the core measures.
    pub rate_percent: u32,
    /// The advance of each late replica in this phase.
    advances: std::collections::BTreeMap<u32, Advance>,
}

impl CatchUp {
    /// True if some replica was late at the last tick.
    pub fn is_under_way(&self) -> bool {
        self.until.is_some()
    }

    /// Takes the advance of the late replicas in a tick. `is_crowded` is true if their entries wait for room.
    pub fn tick(&mut self, late: &[(u32, Advance)], is_crowded: bool, now: Nanos) {
        if late.is_empty() || Mutation::NeverCatchUp.is_active() {
            *self = CatchUp::default();
            return;
        }
        for (shard, advance) in late {
            *self.advances.entry(*shard).or_default() += *advance;
        }
        if now < *self.until.get_or_insert(now.saturating_add(MEASURING)) {
            return;
        }
        let advances = std::mem::take(&mut self.advances);
        // Such a replica waits for a snapshot, and would make the others look slow.
        let is_waiting = !is_crowded && advances.values().any(|advance| advance.applied == 0);
        let mut sum = Advance::default();
        advances.into_values().for_each(|advance| sum += advance);
        let speed = sum.applied.saturating_mul(100) / sum.committed.max(1);
        let asks = self.rate_percent == 0 && !is_waiting && HELPED_PERCENT.contains(&speed);
        let percent = if asks { speed * OF_OWN_PERCENT / 100 } else { 0 };
        self.rate_percent = u32::try_from(percent).expect("below 100");
        self.until = Some(now.saturating_add(if asks { ASKING } else { MEASURING }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a core asks for in each second, if its replicas apply so many of 100 commits per second.
    fn asked(applied: &[u64], is_crowded: bool) -> Vec<u32> {
        let late =
            Vec::from_iter((1..).zip(applied.iter().map(|it| Advance { applied: *it, committed: 100 })));
        let mut core = CatchUp::default();
        let tick = |second: u64| {
            core.tick(&late, is_crowded, Nanos::from_millis(second * 1_000));
            core.rate_percent
        };
        (0..31).map(tick).collect()
    }

    #[test]
    fn equal_core_asks_and_measures_in_turn() {
        assert_eq!(asked(&[40, 160], false), [&[0; 5][..], &[75; 20], &[0; 5], &[75]].concat());
        assert_eq!(asked(&[67], false)[5], 50);
    }

    #[test]
    fn slow_core_and_core_that_gains_ask_for_nothing() {
        assert_eq!([asked(&[60], false), asked(&[150], false)], [[0; 31]; 2]);
    }

    #[test]
    fn replica_without_progress_counts_only_if_it_lacks_room() {
        assert_eq!([false, true].map(|is_crowded| asked(&[0, 200], is_crowded)[5]), [0, 75]);
    }
}
