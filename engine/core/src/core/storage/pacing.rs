//! Keeps the log's batches large while the cores of a node wait for each other at their disk.
//!
//! Each core has a log of its own, so the same clients cause more and smaller writes on more cores. That is harmless while
//! the disk does them side by side. Once they queue, a log pauses between two small batches, for about as long as the other
//! cores' writes would take. A single client, and a node with one core, never wait.

use raft::Nanos;

/// A batch of this size is worth its write.
const LARGE_BYTES: u64 = 64 << 10;
/// The timers of a busy executor cannot keep a shorter pause. The limit keeps the delay of a commit small.
const PAUSE_MIN: Nanos = Nanos::from_millis(1);
const PAUSE_MAX: Nanos = Nanos::from_millis(10);
/// The number of writes over which their time is averaged.
const RECENT_WRITES: u64 = 8;

/// The pauses of one log.
#[derive(Debug, Default)]
pub struct Pacing {
    /// The mean number of the node's logs that write or pause, in percent. The driver sets it.
    pub crowd_percent: u64,
    /// The time for which this log has written or paused so far, and the end of the time that is counted.
    busy: Nanos,
    counted_until: Nanos,
    /// The times of a write: the least ever, and the mean of the last few.
    fastest: Option<Nanos>,
    recent: Nanos,
    /// The length of a pause, and the end of the last one.
    pause: Nanos,
    resumes_at: Nanos,
    /// True if records wait for that end, and if the driver knows that.
    is_waiting: bool,
    has_alarm: bool,
}

impl Pacing {
    /// Returns the time for which the log has written or paused so far.
    pub fn busy(&self) -> Nanos {
        self.busy
    }

    /// Returns the mean time of the last few writes.
    pub(crate) fn recent(&self) -> Nanos {
        self.recent
    }

    /// Takes a write that has just ended.
    pub(crate) fn on_written(&mut self, begun: Nanos, now: Nanos) {
        let took = now.since(begun).min(PAUSE_MAX);
        let fastest = self.fastest.map_or(took, |fastest| fastest.min(took));
        self.fastest = Some(fastest);
        self.recent = Nanos(self.recent.0 - self.recent.0 / RECENT_WRITES + took.0 / RECENT_WRITES);
        // Writes vary by a factor of two without any queue.
        let queued = self.recent.0.saturating_sub(2 * fastest.0);
        let pause = Nanos(queued * self.crowd_percent.saturating_sub(100) / 100);
        self.pause = if pause >= PAUSE_MIN { pause.min(PAUSE_MAX) } else { Nanos::ZERO };
        // A pause in which nothing waited has not kept the log busy.
        let since = if std::mem::take(&mut self.is_waiting) { self.counted_until } else { begun };
        self.busy = self.busy.saturating_add(now.since(since.max(self.counted_until)));
        (self.counted_until, self.resumes_at, self.has_alarm) = (now, now.saturating_add(self.pause), false);
    }

    /// True if the log must not begin a write now, although so many bytes are queued.
    #[inline]
    pub(crate) fn holds(&mut self, bytes: u64, is_writing: bool, now: Nanos) -> bool {
        let holds = self.pause > Nanos::ZERO
            && (1..LARGE_BYTES).contains(&bytes)
            && (is_writing || now < self.resumes_at);
        self.is_waiting |= holds && !is_writing;
        holds
    }

    /// Returns the time after which the core needs a turn, once for each pause.
    pub(crate) fn take_alarm(&mut self, now: Nanos) -> Option<Nanos> {
        (self.is_waiting && !std::mem::replace(&mut self.has_alarm, true)).then(|| self.resumes_at.since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: Nanos = Nanos::from_millis(1_000);

    /// Returns the state after a write of 100 µs, and many that took `us`.
    fn after(crowd_percent: u64, us: u64) -> Pacing {
        let mut pacing = Pacing { crowd_percent, ..Pacing::default() };
        pacing.on_written(Nanos::ZERO, Nanos(100_000));
        (0..100).for_each(|_| pacing.on_written(Nanos(END.0 - us * 1_000), END));
        pacing
    }

    #[test]
    fn log_pauses_only_if_several_wait_for_a_slow_disk() {
        let holds = |crowd_percent, us| after(crowd_percent, us).holds(100, false, END);
        assert_eq!([holds(800, 1_000), holds(100, 5_000), holds(3_200, 200)], [true, false, false]);
    }

    #[test]
    fn pause_ends_with_an_alarm_or_a_large_batch() {
        let mut pacing = after(3_200, 5_000);
        assert_eq!(pacing.take_alarm(END), None);
        assert!(pacing.holds(100, false, END) && !pacing.holds(LARGE_BYTES, false, END));
        assert_eq!([pacing.take_alarm(END), pacing.take_alarm(END)], [Some(PAUSE_MAX), None]);
        assert!(!pacing.holds(100, false, END.saturating_add(PAUSE_MAX)));
    }
}
