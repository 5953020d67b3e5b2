//! The figures of a run, for its three reports: a table, JSON, and a plot.
//!
//! Invariant: all reports show the same figures, which are computed here once.
//!
//! - `requests`: due inside the window, whenever they finished. `errors` of them failed.
//! - `qps`: successes that finished inside the window, a second of the window.
//! - `mb_per_s`: their value bytes, in units of 10^6 bytes.
//! - latencies: of all successes, also those that finished after the window.

pub mod json;
pub mod plot;
pub mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::cli::{Load, Plan};
use crate::histogram::Percentiles;
use crate::redis::RedisLoad;
use crate::run::Outcome;
use crate::runtime::Runtime;
use crate::sample::{Counts, Failure, Failures, Tally};
use crate::timeline::Row;
use crate::ycsb::Mix;

/// Share of its threads' time above which the generator itself is probably the limit.
const BUSY_SHARE: f64 = 0.9;

/// Figures of reads, of writes, or of both.
#[derive(Debug, Clone, PartialEq)]
pub struct Figures {
    /// Number of requests, successful or not.
    pub requests: u64,
    /// Failed requests, by kind.
    pub failures: Failures,
    /// Successful requests per second.
    pub qps: f64,
    /// Millions of value bytes per second.
    pub mb_per_s: f64,
    /// Latencies in microseconds.
    pub latency: Percentiles,
}

impl Figures {
    fn of(inside: &Tally, late: &Tally, window: Duration) -> Self {
        let mut all = inside.clone();
        all.merge(late);
        let seconds = window.as_secs_f64();
        Self {
            requests: all.requests(),
            qps: inside.latency.count() as f64 / seconds,
            mb_per_s: inside.bytes as f64 / 1e6 / seconds,
            latency: all.latency.percentiles(),
            failures: all.failures,
        }
    }

    /// Returns the number of failed requests.
    pub fn errors(&self) -> u64 {
        self.failures.total()
    }
}

/// If more than one request in this many stays unsent, the rate counts as missed.
const UNSENT_SHARE: u64 = 1_000;

/// The contents of a report.
#[derive(Debug, Clone)]
pub struct Report {
    /// The plan of the run.
    pub plan: Arc<Plan>,
    /// Length of the window.
    pub window: Duration,
    /// Reads and writes together.
    pub all: Figures,
    /// Reads and writes separately, for a mixed load.
    pub apart: Option<(Figures, Figures)>,
    /// Redis loads: the requests of each node's clients, by the node's position in the endpoints.
    pub nodes: BTreeMap<usize, Figures>,
    /// Requests that finished after the window.
    pub late: u64,
    /// Open loop: requests that were never sent.
    pub unsent: u64,
    /// Open loop: time between due and sent, in microseconds.
    pub lag: Option<Percentiles>,
    /// An example of each kind of failure.
    pub examples: BTreeMap<Failure, String>,
    /// CPU time of the load generator in the window.
    pub cpu: Duration,
    /// The executor of the load generator.
    pub runtime: Runtime,
    /// The seconds of the window.
    pub rows: Vec<Row>,
}

impl Report {
    /// Computes the figures from the counts of a run.
    pub fn of(outcome: Outcome) -> Self {
        let Outcome { plan, window, totals, unsent, examples, cpu, runtime } = outcome;
        let Counts { reads, writes, lag, nodes } = &totals.inside;
        let late = &totals.late;
        let is_mixed =
            matches!(plan.load, Load::Mixed { .. } | Load::Ycsb(_) | Load::Redis(RedisLoad::GetSet));
        let apart = (is_mixed && plan.load != Load::Ycsb(Mix::C))
            .then(|| (Figures::of(reads, &late.reads, window), Figures::of(writes, &late.writes, window)));
        let lag = plan.rate.map(|_| {
            let mut lag = lag.clone();
            lag.merge(&late.lag);
            lag.percentiles()
        });
        let (late_both, none) = (late.both(), Tally::default());
        let of_node = |node: &usize| {
            let [inside, late] = [nodes, &late.nodes].map(|nodes| nodes.get(node).unwrap_or(&none));
            (*node, Figures::of(inside, late, window))
        };
        Self {
            all: Figures::of(&totals.inside.both(), &late_both, window),
            apart,
            nodes: nodes.keys().chain(late.nodes.keys()).map(of_node).collect(),
            late: late_both.requests(),
            unsent,
            lag,
            examples,
            cpu,
            runtime,
            rows: totals.rows,
            window,
            plan,
        }
    }

    /// True if requests were made and none failed.
    pub fn is_clean(&self) -> bool {
        self.all.requests > 0 && self.all.errors() == 0
    }

    /// Returns the CPU time of the generator as a number of busy threads.
    pub fn busy_threads(&self) -> f64 {
        self.cpu.as_secs_f64() / self.window.as_secs_f64()
    }

    /// Returns the CPU time of the generator per request, in microseconds.
    pub fn cpu_micros_per_request(&self) -> f64 {
        if self.all.requests == 0 {
            return 0.0;
        }
        self.cpu.as_secs_f64() * 1e6 / self.all.requests as f64
    }

    /// Returns warnings about figures that may be misleading.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.all.requests == 0 {
            warnings.push("no request completed during the measurement".to_owned());
        }
        // The last requests of a window may fall due too late to be sent in it.
        if self.unsent > self.all.requests / UNSENT_SHARE {
            warnings.push(format!(
                "{} requests were due but never sent: the cluster is overloaded, or --clients x --pipeline is too \
                 small for --rate; the latencies are not representative",
                self.unsent
            ));
        }
        let threads = f64::from(self.plan.threads);
        if self.busy_threads() >= BUSY_SHARE * threads {
            warnings.push(format!(
                "the load generator used {:.2} of its {threads} threads, so it may limit the result instead of the \
                 cluster; raise --threads",
                self.busy_threads()
            ));
        }
        if self.window < self.plan.window {
            warnings.push("interrupted: the measurement is shorter than requested".to_owned());
        }
        if self.all.failures.iter().any(|(failure, _)| failure == Failure::MissingKey) {
            warnings.push(
                "some keys were missing; run without --no-load to write them first, or use --allow-missing"
                    .to_owned(),
            );
        }
        warnings
    }
}

#[cfg(test)]
pub mod tests;
