//! The whole run: the samples of all threads, added up second by second.
//!
//! Invariant: a second becomes a [`Row`] once every thread has passed it on, and its histogram is then merged
//! into the total. So memory grows by one row per second, and does not depend on the rate.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::histogram::Percentiles;
use crate::sample::{Counts, Failures, Period, Sample, Tally};

/// One second of the run, over all threads.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Row {
    /// Number of the second in the window, from 0.
    pub second: u64,
    /// Successful requests that finished in this second.
    pub completed: u64,
    /// Failed requests that finished in this second.
    pub failures: Failures,
    /// Value bytes transferred.
    pub bytes: u64,
    /// Latencies of the successful requests, in microseconds.
    pub latency: Percentiles,
}

impl Row {
    fn of(second: u64, tally: &Tally) -> Self {
        Self {
            second,
            completed: tally.latency.count(),
            failures: tally.failures,
            bytes: tally.bytes,
            latency: tally.latency.percentiles(),
        }
    }

    /// Returns the part of this second that lies in a window of this length.
    pub fn length(&self, window: Duration) -> Duration {
        window.saturating_sub(Duration::from_secs(self.second)).min(Duration::from_secs(1))
    }
}

/// Adds up samples.
#[derive(Debug, Default)]
pub struct Timeline {
    threads: u32,
    open: BTreeMap<u64, (Counts, u32)>,
    rows: Vec<Row>,
    inside: Counts,
    late: Counts,
}

/// The counts of the whole run.
#[derive(Debug, Clone)]
pub struct Totals {
    /// Requests that finished inside the window.
    pub inside: Counts,
    /// Requests that were due inside the window and finished after it.
    pub late: Counts,
    /// The seconds of the window.
    pub rows: Vec<Row>,
}

impl Timeline {
    /// Creates a timeline of samples from `threads` threads.
    pub fn new(threads: u32) -> Self {
        Self { threads, ..Self::default() }
    }

    /// Adds a sample. Returns the row if this was the last sample of its second.
    pub fn add(&mut self, sample: &Sample) -> Option<Row> {
        let second = match sample.period {
            Period::Late => {
                self.late.merge(&sample.counts);
                return None;
            }
            Period::Second(second) => second,
        };
        let (counts, reported) = self.open.entry(second).or_default();
        counts.merge(&sample.counts);
        *reported += 1;
        if *reported < self.threads {
            return None;
        }
        let (counts, _) = self.open.remove(&second)?;
        Some(self.close(second, &counts))
    }

    /// Closes all open seconds, because some threads may have ended early.
    pub fn finish(mut self, window: Duration) -> Totals {
        while let Some((second, (counts, _))) = self.open.pop_first() {
            self.close(second, &counts);
        }
        self.rows.sort_by_key(|row| row.second);
        // An interrupt may set the end to a moment that some thread has already passed.
        self.rows.retain(|row| !row.length(window).is_zero());
        Totals { inside: self.inside, late: self.late, rows: self.rows }
    }

    fn close(&mut self, second: u64, counts: &Counts) -> Row {
        self.inside.merge(counts);
        let row = Row::of(second, &counts.both());
        self.rows.push(row);
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::{Failure, Finished, Recorder};
    use crate::workload::Kind;
    use net::Nanos;

    const SECOND: u64 = 1_000_000_000;

    fn thread(finished_at: &[u64], window: u64) -> Vec<Sample> {
        let end = Nanos(window);
        let mut recorder = Recorder::new(Nanos(0));
        for at in finished_at {
            let at = Nanos(*at);
            let due = Nanos(at.0 - 1_000);
            recorder.record(
                Finished { kind: Kind::Read, node: None, due, sent: None, at, outcome: Ok(100) },
                end,
            );
            let outcome = Err(Failure::Timeout);
            recorder.record(Finished { kind: Kind::Write, node: None, due, sent: None, at, outcome }, end);
        }
        recorder.finish(end).collect()
    }

    #[test]
    fn a_row_appears_when_every_thread_has_reported() {
        let mut timeline = Timeline::new(2);
        let window = 2 * SECOND;
        let (first, second) =
            (thread(&[1_000, SECOND + 5], window), thread(&[2_000, 3_000, window + 10], window));
        assert_eq!(timeline.add(&first[0]), None);
        assert_eq!(timeline.add(&first[1]), None);
        let row = timeline.add(&second[0]).expect("both have reported second 0");
        assert_eq!((row.second, row.completed, row.failures.total(), row.bytes), (0, 3, 3, 300));
        assert_eq!(row.latency.max, 1);
        assert_eq!(timeline.add(&second[1]).expect("second 1").completed, 1);
        assert_eq!(timeline.add(&second[2]), None);
        let totals = timeline.finish(Duration::from_nanos(window));
        assert_eq!(totals.rows.len(), 2);
        assert_eq!((totals.inside.reads.requests(), totals.inside.writes.requests()), (4, 4));
        assert_eq!((totals.late.reads.requests(), totals.late.writes.requests()), (1, 1));
    }

    #[test]
    fn finishing_does_not_wait_for_a_thread_that_ended() {
        let mut timeline = Timeline::new(2);
        for sample in thread(&[1_000, SECOND + 5], 2 * SECOND) {
            assert_eq!(timeline.add(&sample), None);
        }
        let totals = timeline.finish(Duration::from_secs(2));
        assert_eq!(totals.rows.iter().map(|row| row.completed).collect::<Vec<_>>(), [1, 1]);
        assert_eq!(totals.inside.reads.bytes, 200);
    }

    #[test]
    fn a_second_past_an_interrupted_window_is_no_row() {
        let mut timeline = Timeline::new(1);
        for sample in thread(&[1_000], 3 * SECOND) {
            timeline.add(&sample);
        }
        let window = Duration::from_millis(1_500);
        let totals = timeline.finish(window);
        let lengths: Vec<_> = totals.rows.iter().map(|row| row.length(window)).collect();
        assert_eq!(lengths, [Duration::from_secs(1), Duration::from_millis(500)]);
    }
}
