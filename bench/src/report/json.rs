//! The JSON report, for programs. Field names are a contract: fields may be added, but never renamed or
//! removed.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{Figures, Report};
use crate::cli::name_of;
use crate::histogram::Percentiles;
use crate::timeline::Row;

/// Returns the report as one indented JSON object with a final line feed.
pub fn render(report: &Report) -> String {
    let document = Document::of(report);
    let mut text = serde_json::to_string_pretty(&document)
        .expect("plain structs with string keys and finite numbers always serialise");
    text.push('\n');
    text
}

#[derive(Serialize)]
struct Document<'a> {
    op: String,
    #[serde(flatten)]
    all: Part<'a>,
    error_examples: BTreeMap<&'a str, &'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    read: Option<Part<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write: Option<Part<'a>>,
    /// Redis loads: the requests of each node's clients, by endpoint.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    nodes: BTreeMap<&'a str, Part<'a>>,
    /// Requests that finished after the window. They count in the latencies, but not in the throughput.
    late: u64,
    /// Open loop: requested rate per second; null in a closed loop.
    rate: Option<u64>,
    /// Open loop: requests that were never sent.
    unsent: u64,
    /// Open loop: time between due and sent; null in a closed loop.
    start_lag_us: Option<Percentiles>,
    generator: Generator,
    workload: Workload<'a>,
    series: Vec<Second>,
    warnings: Vec<String>,
    version: &'a str,
}

#[derive(Serialize)]
struct Part<'a> {
    requests: u64,
    errors: u64,
    /// Only in the part for all requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds: Option<f64>,
    qps: f64,
    mb_per_s: f64,
    latency_us: Percentiles,
    errors_by_kind: BTreeMap<&'a str, u64>,
}

#[derive(Serialize)]
struct Generator {
    runtime: String,
    threads: u32,
    busy_threads: f64,
    cpu_us_per_request: f64,
}

#[derive(Serialize)]
struct Workload<'a> {
    endpoints: &'a [String],
    namespace: u8,
    clients: u32,
    pipeline: u32,
    value_size: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    values_from: Vec<String>,
    keys: u64,
    key_size: usize,
    distribution: &'a str,
    write_consistency: String,
    read_consistency: String,
    warmup_seconds: f64,
    verify: bool,
    seed: u64,
}

/// One second of the window; the last may be shorter.
#[derive(Serialize)]
struct Second {
    second: u64,
    seconds: f64,
    #[serde(flatten)]
    figures: Part<'static>,
}

impl<'a> Document<'a> {
    fn of(report: &'a Report) -> Self {
        let plan = &report.plan;
        let (read, write) = match &report.apart {
            Some((reads, writes)) => (Some(Part::of(reads)), Some(Part::of(writes))),
            None => (None, None),
        };
        Self {
            op: plan.load.name(),
            all: Part { seconds: Some(report.window.as_secs_f64()), ..Part::of(&report.all) },
            error_examples: report
                .examples
                .iter()
                .map(|(failure, example)| (failure.name(), example.as_str()))
                .collect(),
            read,
            write,
            nodes: report.nodes.iter().map(|(node, it)| (&*plan.endpoints[*node], Part::of(it))).collect(),
            late: report.late,
            rate: plan.rate.map(|rate| rate.get()),
            unsent: report.unsent,
            start_lag_us: report.lag,
            generator: Generator {
                runtime: name_of(&report.runtime),
                threads: plan.threads,
                busy_threads: report.busy_threads(),
                cpu_us_per_request: report.cpu_micros_per_request(),
            },
            workload: Workload {
                endpoints: &plan.endpoints,
                namespace: plan.namespace,
                clients: plan.clients,
                pipeline: plan.pipeline,
                value_size: plan.value_bytes,
                values_from: plan.values_from.iter().map(|path| path.display().to_string()).collect(),
                keys: plan.keys,
                key_size: plan.key_bytes,
                distribution: plan.distribution.name(),
                write_consistency: format!("{:?}", plan.write_level).to_lowercase(),
                read_consistency: format!("{:?}", plan.read_level).to_lowercase(),
                warmup_seconds: plan.warmup.as_secs_f64(),
                verify: plan.verify,
                seed: plan.seed,
            },
            series: report.rows.iter().map(|row| Second::of(row, report)).collect(),
            warnings: report.warnings(),
            version: env!("CARGO_PKG_VERSION"),
        }
    }
}

impl Part<'_> {
    fn of(figures: &Figures) -> Self {
        Self {
            requests: figures.requests,
            errors: figures.errors(),
            seconds: None,
            qps: figures.qps,
            mb_per_s: figures.mb_per_s,
            latency_us: figures.latency,
            errors_by_kind: figures.failures.iter().map(|(failure, count)| (failure.name(), count)).collect(),
        }
    }
}

impl Second {
    fn of(row: &Row, report: &Report) -> Self {
        // The timeline drops rows of zero length, so `seconds` is not zero.
        let seconds = row.length(report.window).as_secs_f64();
        let figures = Figures {
            requests: row.completed + row.failures.total(),
            failures: row.failures,
            qps: row.completed as f64 / seconds,
            mb_per_s: row.bytes as f64 / 1e6 / seconds,
            latency: row.latency,
        };
        Self { second: row.second, seconds, figures: Part::of(&figures) }
    }
}
