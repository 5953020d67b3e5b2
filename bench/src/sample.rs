//! The measurements of one thread: its recorder, and the samples that it passes on.
//!
//! ```text
//!  due before the window    due inside the window              not sent: due at or past the end
//!  ------ warm-up ------|-- second 0 --|-- second 1 --| ... --|-- late --
//!        not counted    counted in the second in which it finished
//! ```
//!
//! Invariants: a request counts if it was *due* inside the window, whenever it finishes. Slow requests that
//! finish after the end ("late") count in the latencies but not in the throughput. Every second of the window
//! is passed on exactly once and in order, even if it is empty.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use net::Nanos;

use crate::histogram::LatencyHistogram;
use crate::workload::Kind;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Kinds of failure, in the order of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// The cluster refused the request because it was overloaded; nothing was done.
    Busy,
    /// There was no leader, no quorum or no connection in time; nothing was done.
    Unavailable,
    /// A read got no answer in time.
    Timeout,
    /// A write got no answer in time, and may have been done.
    Indeterminate,
    /// The cluster refused the request as invalid or too large.
    Rejected,
    /// The cluster or the client library had an internal error.
    Internal,
    /// A key that should exist does not.
    MissingKey,
    /// A value differs from what was written.
    WrongValue,
    /// The request had no outcome long after its own timeout.
    Unfinished,
    /// A Redis connection failed, or was silent for too long; the command may have been executed.
    Connection,
}

impl Failure {
    /// All kinds, in the order of the report.
    pub const ALL: [Self; 10] = [
        Self::Busy,
        Self::Unavailable,
        Self::Timeout,
        Self::Indeterminate,
        Self::Rejected,
        Self::Internal,
        Self::MissingKey,
        Self::WrongValue,
        Self::Unfinished,
        Self::Connection,
    ];

    /// Returns the name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Unavailable => "unavailable",
            Self::Timeout => "timeout",
            Self::Indeterminate => "indeterminate",
            Self::Rejected => "rejected",
            Self::Internal => "internal",
            Self::MissingKey => "missing_key",
            Self::WrongValue => "wrong_value",
            Self::Unfinished => "unfinished",
            Self::Connection => "connection",
        }
    }
}

/// Failures by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Failures([u64; Failure::ALL.len()]);

impl Failures {
    /// Counts `count` failures of one kind.
    pub fn add(&mut self, failure: Failure, count: u64) {
        self.0[failure as usize] += count;
    }

    /// Adds the failures of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(all, more)| *all += more);
    }

    /// Returns the number of failures of all kinds.
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the kinds that happened, with their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (Failure, u64)> + '_ {
        Failure::ALL.into_iter().zip(self.0).filter(|(_, count)| *count > 0)
    }
}

/// Requests of one kind.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// Latencies of the successful requests.
    pub latency: LatencyHistogram,
    /// Value bytes of the successful requests.
    pub bytes: u64,
    /// Failed requests, by kind.
    pub failures: Failures,
}

impl Tally {
    fn record(&mut self, finished: &Finished) {
        match finished.outcome {
            Ok(bytes) => {
                self.latency.record(finished.at.since(finished.due));
                self.bytes += bytes;
            }
            Err(failure) => self.failures.add(failure, 1),
        }
    }

    /// Adds the requests of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.latency.merge(&other.latency);
        self.bytes += other.bytes;
        self.failures.merge(&other.failures);
    }

    /// Returns the number of requests, successful or not.
    pub fn requests(&self) -> u64 {
        self.latency.count() + self.failures.total()
    }
}

/// Requests of both kinds.
#[derive(Debug, Clone, Default)]
pub struct Counts {
    /// The reads.
    pub reads: Tally,
    /// The writes.
    pub writes: Tally,
    /// Open loop: time between due and sent, while a request waits for a free place in flight.
    pub lag: LatencyHistogram,
    /// Redis loads: the same requests by the node of their client, which is a position in the endpoints.
    pub nodes: BTreeMap<usize, Tally>,
}

impl Counts {
    /// Adds the requests of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.reads.merge(&other.reads);
        self.writes.merge(&other.writes);
        self.lag.merge(&other.lag);
        for (node, tally) in &other.nodes {
            self.nodes.entry(*node).or_default().merge(tally);
        }
    }

    /// Returns reads and writes added together.
    pub fn both(&self) -> Tally {
        let mut both = self.reads.clone();
        both.merge(&self.writes);
        both
    }

    fn of(&mut self, kind: Kind) -> &mut Tally {
        match kind {
            Kind::Read => &mut self.reads,
            Kind::Write => &mut self.writes,
        }
    }
}

/// Periods of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Period {
    /// A second of the window, counted from 0.
    Second(u64),
    /// The time after the window's end.
    Late,
}

/// The counts of one thread in one period.
#[derive(Debug, Clone)]
pub struct Sample {
    /// The period in which the requests finished.
    pub period: Period,
    /// The requests.
    pub counts: Counts,
}

/// A request with its outcome.
#[derive(Debug, Clone, Copy)]
pub struct Finished {
    /// Read or write.
    pub kind: Kind,
    /// Redis loads: the node of the request's client.
    pub node: Option<usize>,
    /// Time at which the request should have been sent: its latency counts from here.
    pub due: Nanos,
    /// Open loop: time at which the request was sent. In a closed loop a request is due when it is sent.
    pub sent: Option<Nanos>,
    /// Time at which the outcome was known.
    pub at: Nanos,
    /// Number of value bytes transferred, or the failure.
    pub outcome: Result<u64, Failure>,
}

/// Counts the requests of one thread, second by second.
#[derive(Debug, Default)]
pub struct Recorder {
    window_start: Nanos,
    second: u64,
    current: Counts,
    late: Counts,
    ready: Vec<Sample>,
}

impl Recorder {
    /// Creates a recorder that counts requests due from `window_start` on.
    pub fn new(window_start: Nanos) -> Self {
        Self { window_start, ..Self::default() }
    }

    /// Counts a request. `window_end` is the end as currently known.
    pub fn record(&mut self, finished: Finished, window_end: Nanos) {
        if finished.due < self.window_start || finished.due >= window_end {
            return;
        }
        let counts = if finished.at < window_end {
            self.roll(finished.at);
            &mut self.current
        } else {
            &mut self.late
        };
        if let Some(sent) = finished.sent {
            counts.lag.record(sent.since(finished.due));
        }
        counts.of(finished.kind).record(&finished);
        if let Some(node) = finished.node {
            counts.nodes.entry(node).or_default().record(&finished);
        }
    }

    /// Counts requests that were given up after the end.
    pub fn record_unfinished(&mut self, kind: Kind, count: u64) {
        self.late.of(kind).failures.add(Failure::Unfinished, count);
    }

    /// Closes the seconds that have ended by `now`, so that they can be taken.
    pub fn roll(&mut self, now: Nanos) {
        let second = now.since(self.window_start).as_secs();
        while self.second < second {
            let counts = mem::take(&mut self.current);
            self.ready.push(Sample { period: Period::Second(self.second), counts });
            self.second += 1;
        }
    }

    /// Takes the closed seconds, in order.
    pub fn take_ready(&mut self) -> impl Iterator<Item = Sample> + use<> {
        mem::take(&mut self.ready).into_iter()
    }

    /// Closes everything. Returns the remaining seconds up to `window_end`, of which the last may be shorter,
    /// and the late requests.
    pub fn finish(mut self, window_end: Nanos) -> impl Iterator<Item = Sample> {
        let length = window_end.since(self.window_start);
        let seconds = seconds_in(length);
        if seconds > 0 {
            self.roll(self.window_start.after(Duration::from_secs(seconds - 1)));
            self.ready.push(Sample { period: Period::Second(self.second), counts: self.current });
        }
        self.ready.push(Sample { period: Period::Late, counts: self.late });
        self.ready.into_iter()
    }
}

/// Returns the number of seconds that a window touches; the last may be shorter.
pub fn seconds_in(window: Duration) -> u64 {
    crate::clock::nanos_of(window).div_ceil(NANOS_PER_SECOND)
}

#[cfg(test)]
mod tests;
