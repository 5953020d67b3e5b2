//! The number of keys in each namespace, for `INFO`.
//!
//! Monitoring tools send `INFO` every few seconds, and counting reads all keys. So the node counts in the
//! background, about one fiftieth of the time, and `INFO` returns the last result. It waits for a new one
//! only if that takes very little time, which makes it exact for small databases.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::lock;
use crate::machine::Census;
use crate::machine::redis::NAMESPACES;

/// Longest time for which `INFO` waits for a count.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// Time from the start of the first count for which `INFO` waits, because the estimate before it is poor.
const FIRST_WAIT_MAX: Duration = Duration::from_millis(500);
/// Pause between two long counts, as a multiple of the time that the last one took.
const PAUSE_FACTOR: u32 = 50;
/// A count may have been suspended. So for its pause, it exceeds the count before it by at most this time.
const GROWTH_MAX: Duration = Duration::from_secs(10);
/// Pause between two checks whether a count has ended.
pub(crate) const CHECK_PAUSE: Duration = Duration::from_millis(1);

/// The census of each database.
pub type Censuses = [Census; NAMESPACES as usize];

/// The counts of a node. All cores share them.
#[derive(Debug, Default)]
pub struct KeyCounts(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Result of the last successful count.
    keys: Option<Censuses>,
    /// The last count, even if it failed.
    last: Option<Count>,
    /// Start of the count in progress.
    begun: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Count {
    ended: Instant,
    took: Duration,
    /// Time from its end until the next count may begin.
    pause: Duration,
}

impl Count {
    /// Returns the count that has just ended.
    fn after(before: Option<Count>, took: Duration) -> Count {
        let took_max = before.map_or(Duration::ZERO, |before| before.took) + GROWTH_MAX;
        Count { ended: Instant::now(), took, pause: took.min(took_max) * PAUSE_FACTOR }
    }
}

impl KeyCounts {
    /// Returns true if the caller must start a count, and then call [`KeyCounts::end`].
    pub fn begin(&self) -> bool {
        let mut state = lock(&self.0);
        let is_recent = |last: &Count| last.took > WAIT_MAX && last.ended.elapsed() < last.pause;
        let due = state.begun.is_none() && !state.last.as_ref().is_some_and(is_recent);
        if due {
            state.begun = Some(Instant::now());
        }
        due
    }

    /// Stores the result of a count; `None` if it failed. A count that failed after a long time is not repeated
    /// soon either: otherwise every `INFO` would start one while a shard does not answer.
    pub fn end(&self, keys: Option<Censuses>) {
        let mut state = lock(&self.0);
        let took = state.begun.take().map_or(Duration::ZERO, |begun| begun.elapsed());
        state.last = Some(Count::after(state.last, took));
        state.keys = keys.or(state.keys);
    }

    /// True if an `INFO` that has already waited for `waited` should wait for the count in progress.
    pub(crate) fn is_worth_waiting(&self, waited: Duration) -> bool {
        let state = lock(&self.0);
        state.begun.is_some_and(|begun| match state.last {
            Some(last) => last.took <= WAIT_MAX && waited < WAIT_MAX,
            None => begun.elapsed().max(waited) < FIRST_WAIT_MAX,
        })
    }

    /// Returns the result of the last successful count; `None` before the first one has ended.
    pub fn last(&self) -> Option<Censuses> {
        lock(&self.0).keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some() -> Option<Censuses> {
        Some([Census::new(7, 0, 0); NAMESPACES as usize])
    }

    #[test]
    fn a_short_count_is_repeated_each_time_and_waited_for() {
        let counts = KeyCounts::default();
        for wait_max in [FIRST_WAIT_MAX, WAIT_MAX] {
            assert!(counts.begin());
            assert!(!counts.begin(), "one at a time");
            assert!(counts.is_worth_waiting(wait_max / 2) && !counts.is_worth_waiting(wait_max));
            // The count takes no time, however slow this thread is.
            lock(&counts.0).begun = Some(Instant::now() + Duration::from_secs(3600));
            counts.end(some());
            assert_eq!(counts.last(), some());
            assert!(!counts.is_worth_waiting(Duration::ZERO));
        }
        assert!(counts.begin());
        counts.end(None);
        assert_eq!(counts.last(), some(), "a failed count changes no result");
    }

    #[test]
    fn a_long_count_is_neither_repeated_soon_nor_waited_for() {
        let counts = KeyCounts::default();
        let long = Count::after(None, 2 * WAIT_MAX);
        lock(&counts.0).last = Some(long);
        assert!(!counts.begin());
        let ended = Instant::now().checked_sub(long.took * PAUSE_FACTOR).expect("the host runs for longer");
        lock(&counts.0).last = Some(Count { ended, ..long });
        assert!(counts.begin() && !counts.is_worth_waiting(Duration::ZERO));
    }

    #[test]
    fn pause_follows_slow_counts_but_not_a_suspension() {
        let mut last = None;
        let pauses = [3600, 1, 3600, 1, 600, 600].map(|seconds| {
            last = Some(Count::after(last, Duration::from_secs(seconds)));
            last.map_or(0, |count| count.pause.as_secs())
        });
        assert_eq!(pauses, [500, 50, 550, 50, 550, 30_000]);
    }

    #[test]
    fn a_count_that_failed_after_a_long_time_is_not_repeated_soon() {
        let counts = KeyCounts::default();
        assert!(counts.begin());
        lock(&counts.0).begun = Instant::now().checked_sub(2 * WAIT_MAX);
        counts.end(None);
        assert!(counts.last().is_none() && !counts.begin());
    }
}
