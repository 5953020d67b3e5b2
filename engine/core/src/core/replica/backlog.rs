//! Estimates the time that a replica needs to apply its entries.
//!
//! The **work** of an entry is the time that a fast node needs for it, judged by its header. So it is the same on all
//! replicas. The **slowness** of a replica is the time that its recent entries took, divided by their work.

use std::collections::VecDeque;

use raft::{Index, Nanos};

use crate::machine::command::{bundled_puts, count_of};
use crate::width::u64_of;

/// Time after which a running batch no longer counts as a backlog of its core (`pace`).
pub const APPLY_LONG: Nanos = Nanos::from_millis(250);
/// The work of a put in a bundle; of any other mutation or command, which may read its key first; and of a byte.
const PUT_WORK: u64 = 2_000;
pub(super) const COMMAND_WORK: u64 = 25_000;
const BYTE_WORK: u64 = 3;
/// The slowness of a replica that needs just the work of its entries.
pub(crate) const NOMINAL: u64 = 256;
/// Older measurements lose weight once the time or the work in them exceeds this.
const MEMORY: Nanos = Nanos::from_millis(50);
/// Entries that are queued within this time count as equally old.
const AGE_STEP: Nanos = Nanos::from_millis(10);

/// Returns the work of an entry with this payload, in nanoseconds.
pub(crate) fn work_of(payload: &[u8]) -> u64 {
    let of_operations = match bundled_puts(payload) {
        Some(puts) => u64_of(puts) * PUT_WORK,
        None => count_of(payload).map_or(1, |(_, count)| u64_of(count).max(1)) * COMMAND_WORK,
    };
    of_operations + u64_of(payload.len()) * BYTE_WORK
}

/// What waits in one replica, or in all of a core.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// The expected time to apply the entries, in nanoseconds.
    pub backlog: u64,
    /// Number of replicas with such entries.
    pub replicas: u64,
    pub uncommitted_bytes: u64,
}

/// The committed entries of a replica that are not applied, and its speed.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The work of these entries.
    pub work: u64,
    /// The last index and the time of each group of these entries, oldest first.
    queued: VecDeque<(Index, Nanos)>,
    /// The time and the work of recent batches.
    recent: (u64, u64),
    /// Their ratio; 0 before the first measurement.
    slowness: u64,
    /// The work that was applied since the last [`Self::take_progress`].
    progress: u64,
    /// The time of the batches since the last flush. A restart needs as long to apply them again.
    pub replay: Nanos,
    /// True while the replica is held by a long command: until a batch is short, or no entry is left.
    pub is_long: bool,
}

impl Backlog {
    /// Counts new entries up to `last`.
    pub fn push(&mut self, last: Index, work: u64, now: Nanos) {
        self.work += work;
        match self.queued.back_mut() {
            Some((index, at)) if now.since(*at) < AGE_STEP => *index = last,
            _ => self.queued.push_back((last, now)),
        }
    }

    /// Forgets entries that are never applied.
    pub fn discard(&mut self, work: u64) {
        assert!(work <= self.work, "only queued work is discarded");
        self.work -= work;
        self.queued.clear();
        self.is_long = false;
    }

    /// Counts a batch as applied. `took` does not include its wait for a thread.
    pub fn on_applied(&mut self, applied: Index, work: u64, took: Option<Nanos>) {
        assert!(work <= self.work, "the work of a batch counts until it is applied");
        self.work -= work;
        self.progress += work;
        self.is_long &= self.work > 0 && took.is_some_and(|took| took >= APPLY_LONG);
        while self.queued.pop_front_if(|(last, _)| *last <= applied).is_some() {}
        let Some(took) = took else { return };
        self.replay = self.replay.saturating_add(took);
        let shift = u32::from(self.recent.0.max(self.recent.1) > MEMORY.0);
        self.recent = ((self.recent.0 >> shift) + took.0, (self.recent.1 >> shift) + work);
        self.slowness = self.recent.0.saturating_mul(NOMINAL) / self.recent.1.max(1);
    }

    /// Returns the time for which the oldest entry has waited.
    pub fn age(&self, now: Nanos) -> Nanos {
        self.queued.front().map_or(Nanos::ZERO, |(_, at)| now.since(*at))
    }

    /// Returns the measured slowness, in multiples of 1/[`NOMINAL`].
    pub fn slowness(&self) -> u64 {
        self.slowness
    }

    /// Returns the expected time for this work. It is never less than the work, because the next keys may not be cached.
    pub(crate) fn time_for(&self, work: u64) -> Nanos {
        Nanos(work.saturating_mul(self.slowness.max(NOMINAL)) / NOMINAL)
    }

    /// The inverse of [`Self::time_for`].
    pub(crate) fn work_within(&self, time: Nanos) -> u64 {
        time.0 * NOMINAL / self.slowness.max(NOMINAL)
    }

    pub(crate) fn take_progress(&mut self) -> u64 {
        std::mem::take(&mut self.progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn apply(backlog: &mut Backlog, work: u64, took: u64) {
        backlog.push(Index(1), work, Nanos::ZERO);
        backlog.on_applied(Index(1), work, Some(Nanos(took)));
    }

    #[test]
    fn estimate_follows_the_measured_speed_down_to_the_work() {
        let mut backlog = Backlog::default();
        assert_eq!(backlog.time_for(MS), Nanos(MS));
        (0..100).for_each(|_| apply(&mut backlog, MS, 8 * MS));
        assert_eq!((backlog.time_for(MS), backlog.work_within(Nanos(8 * MS))), (Nanos(8 * MS), MS));
        (0..300).for_each(|_| apply(&mut backlog, MS, MS / 8));
        assert!(backlog.slowness() < NOMINAL / 2);
        assert_eq!(backlog.time_for(MS), Nanos(MS));
    }

    #[test]
    fn age_is_that_of_the_oldest_unapplied_entry() {
        let mut backlog = Backlog::default();
        [0, 1, 100]
            .into_iter()
            .zip(1..)
            .for_each(|(ms, index)| backlog.push(Index(index), 1, Nanos(ms * MS)));
        let ages = [1, 2, 3].map(|index| {
            backlog.on_applied(Index(index), 1, None);
            backlog.age(Nanos(300 * MS)).0 / MS
        });
        assert_eq!((ages, backlog.work, backlog.take_progress()), ([300, 200, 0], 0, 3));
    }
}
