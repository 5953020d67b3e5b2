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
/// Writes are free until a transfer needs 1/N of the budget.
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
}

impl Course {
    /// Returns the seconds until the snapshot is installed; `None` if it does not move.
    fn seconds_left(self, now: Nanos) -> Option<u64> {
        let Course { first, latest } = self;
        let millis = latest.1.since(first.1).0 / 1_000_000;
        let bytes_per_s = (first.0 - latest.0).saturating_mul(1_000).checked_div(millis)?;
        (now.since(latest.1) < STALLED_AFTER).then_some(latest.0.checked_div(bytes_per_s)? + INSTALL_S)
    }
}

/// The snapshots that a core is sending.
#[derive(Debug, Default)]
pub(in crate::core) struct Transfers {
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
            let earlier = history.transfers.courses.get(&(shard, to)).filter(|it| it.latest.0 >= bytes);
            let mut course = earlier.copied().unwrap_or(Course { first: (bytes, now), latest: (bytes, now) });
            if course.latest.0 - bytes >= STEP_BYTES {
                course.latest = (bytes, now);
            }
            next.courses.insert((shard, to), course);
            if let Some(seconds) = course.seconds_left(now)
                && let Some(leader) = shards.get(shard).filter(|it| it.raft.is_leader())
                && let Some(index) = sending.kept_after(leader.id, NodeId(to), now)
                && index.next() >= leader.log().first_index()
            {
                let needed_bytes = wal.history_budget_for(leader.log().stream(), index.0);
                next.pressure = next.pressure.max(pressure(needed_bytes, history.bytes_max, seconds));
            }
        }
        next
    }
}

/// Returns the pressure for a transfer that needs this much of the budget so far, and will take `seconds` more.
fn pressure(needed_bytes: u64, bytes_max: u64, seconds: u64) -> Pressure {
    let bytes_per_s = bytes_max.saturating_sub(needed_bytes) / seconds;
    let is_lost = bytes_per_s < Pressure::allowing(0).bytes_per_s();
    match needed_bytes <= bytes_max / FREE_PART || is_lost {
        true => Pressure::NONE,
        false => Pressure::allowing(bytes_per_s / LEADER_PART),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_free_while_the_budget_is_ample_or_cannot_last() {
        let at = |needed_gib: u64, seconds| pressure(needed_gib << 30, 100 << 30, seconds);
        assert_eq!([at(25, 1024), at(36, 1 << 20), at(101, 10)], [Pressure::NONE; 3]);
        assert_eq!([at(36, 1024), at(84, 1024)].map(Pressure::bytes_per_s), [8 << 20, 2 << 20]);
    }
}
