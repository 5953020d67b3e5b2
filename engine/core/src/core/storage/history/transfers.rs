//! Limits the rate of writes, so that a snapshot is sent before the entries that follow it exceed the history's budget.
//!
//! The history keeps whole segments, which the shards of a core share. So the pressure applies to all of them: the core passes
//! it to the leaders of its followers (`replica/pace`).
//!
//! Invariant: only a transfer that moves, and that can still end in time, slows writes down.

use std::collections::BTreeMap;

use raft::{LogStorage, Nanos, NodeId};
use wal::Wal;

use super::Policy;
use crate::core::Pressure;
use crate::core::shards::Shards;

/// A transfer has stalled if it needs this time for these bytes.
const STALLED_AFTER: Nanos = Nanos::from_millis(5_000);
const STEP_BYTES: u64 = 1 << 20;
/// Writes are free until a transfer needs 1/N of the budget. With 1/N left, they are limited whatever their earlier rate.
const FREE_PART: u64 = 4;
/// A leader may write 1/N of the remaining budget in the remaining time. Other leaders write to the same log, the budget
/// shrinks with the free space, and the receiver needs the rest until it has caught up.
const LEADER_PART: u64 = 8;
/// Time that is added for the receiver to verify and install the snapshot.
const INSTALL_S: u64 = 10;

/// The unsent bytes of a snapshot, with their time: at the first measurement, and after the latest step.
#[derive(Clone, Copy, Debug)]
struct Course {
    first: (u64, Nanos),
    latest: (u64, Nanos),
    /// The budget that it needed at the first measurement.
    needed_bytes: u64,
    /// True once the budget would not have lasted. That stays, because the growth under pressure proves nothing.
    is_short: bool,
}

impl Course {
    fn new(unsent_bytes: u64, needed_bytes: u64, now: Nanos) -> Course {
        Course { first: (unsent_bytes, now), latest: (unsent_bytes, now), needed_bytes, is_short: false }
    }

    /// Returns the pressure if the transfer needs this much of the budget now, and will take `seconds` more.
    fn pressure(&mut self, needed_bytes: u64, bytes_max: u64, seconds: u64, now: Nanos) -> Pressure {
        let (left_bytes, part) = (bytes_max.saturating_sub(needed_bytes), bytes_max / FREE_PART);
        let elapsed_s = (now.since(self.first.1).0 / 1_000_000_000).max(1);
        let growth_per_s = needed_bytes.saturating_sub(self.needed_bytes) / elapsed_s;
        // By default, each byte of history also takes one from the budget.
        self.is_short |=
            needed_bytes > part && (left_bytes < part || growth_per_s > left_bytes / seconds / 2);
        let bytes_per_s = left_bytes / seconds / LEADER_PART;
        let can_last = bytes_per_s >= Pressure::allowing(0).bytes_per_s();
        if self.is_short && can_last { Pressure::allowing(bytes_per_s) } else { Pressure::NONE }
    }

    /// Returns the seconds until the snapshot is installed; `None` if it does not move.
    fn seconds_left(self, now: Nanos) -> Option<u64> {
        let Course { first, latest, .. } = self;
        assert!(latest.0 <= first.0, "a transfer that begins again gets a new course");
        let millis = latest.1.since(first.1).0 / 1_000_000;
        let bytes_per_s = (first.0 - latest.0).saturating_mul(1_000).checked_div(millis)?;
        (now.since(latest.1) < STALLED_AFTER).then_some(latest.0.checked_div(bytes_per_s)? + INSTALL_S)
    }
}

/// The snapshots that a core is sending.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    /// By shard and Raft id of the receiver.
    courses: BTreeMap<(u32, u64), Course>,
    pub pressure: Pressure,
}

impl Transfers {
    /// Returns the next measurement.
    pub fn measure(policy: Policy<'_>, shards: &Shards, wal: &Wal) -> Transfers {
        let Policy { history, sending, now, .. } = policy;
        let mut next = Transfers::default();
        for (&(shard, to), &bytes) in &history.unsent_bytes {
            let Some(sender) = shards.get(shard) else { continue };
            let kept_after = sending.kept_after(sender.id, NodeId(to), now);
            let Some(index) = kept_after.filter(|it| it.next() >= sender.log().first_index()) else {
                continue;
            };
            let needed_bytes = wal.history_budget_for(sender.log().stream(), index.0);
            let earlier = history.transfers.courses.get(&(shard, to)).filter(|it| it.latest.0 >= bytes);
            let mut course = earlier.copied().unwrap_or(Course::new(bytes, needed_bytes, now));
            if course.latest.0 - bytes >= STEP_BYTES {
                course.latest = (bytes, now);
            }
            if let Some(seconds) = course.seconds_left(now) {
                next.pressure =
                    next.pressure.max(course.pressure(needed_bytes, history.bytes_max, seconds, now));
            }
            next.courses.insert((shard, to), course);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the MiB/s that a leader may write after each step: the GiB that a transfer needs of 100, and its seconds left.
    /// The steps are 100 s apart.
    fn allowed<const N: usize>(steps: [(u64, u64); N]) -> [Option<u64>; N] {
        let (mut course, mut now) = (Course::new(0, 0, Nanos::ZERO), Nanos::ZERO);
        steps.map(|(needed_gib, seconds)| {
            now = now.saturating_add(Nanos::from_millis(100_000));
            let pressure = course.pressure(needed_gib << 30, 100 << 30, seconds, now);
            (pressure > Pressure::NONE).then(|| pressure.bytes_per_s() >> 20)
        })
    }

    #[test]
    fn writes_slow_down_once_the_budget_would_not_last() {
        assert_eq!(allowed([(25, 1024), (36, 1024), (36, 64)]), [None, Some(8), Some(128)]);
        assert_eq!(allowed([(36, 64), (84, 16)]), [None, Some(128)]);
    }

    #[test]
    fn writes_are_free_if_the_least_rate_is_too_much() {
        assert_eq!(allowed([(36, 1 << 15), (36, 1 << 16), (101, 10)]), [Some(0), None, None]);
    }
}
