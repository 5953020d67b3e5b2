//! The report as a text table, for people.

use std::fmt::Write as _;

use super::{Figures, Report};
use crate::cli::name_of;
use crate::progress::millis;

/// Describes the load in one line.
pub(super) fn workload(report: &Report) -> String {
    let plan = &report.plan;
    let pace = match plan.rate {
        Some(rate) => format!("{} requests/s requested", rate.get()),
        None => "closed loop".to_owned(),
    };
    format!(
        "{}: {} clients x {} in flight, {}, {} B values{}, {} keys {}, {:.3} s, seed {}",
        plan.load.name(),
        plan.clients,
        plan.pipeline,
        pace,
        plan.value_bytes,
        if plan.content.is_some() { " from files" } else { "" },
        plan.keys,
        plan.distribution.name(),
        report.window.as_secs_f64(),
        plan.seed
    )
}

/// Returns the report as several lines of text, with a final line feed.
pub fn render(report: &Report) -> String {
    let (mut text, plan) = (workload(report) + "\n", &report.plan);
    // Writing to a String cannot fail.
    let _ = writeln!(
        text,
        "{:<7} {:>10} {:>8} {:>10} {:>9} {:>10} {:>10} {:>10} {:>10} {:>10}",
        "", "requests", "errors", "QPS", "MB/s", "P50 ms", "P90 ms", "P99 ms", "P99.9 ms", "max ms"
    );
    line(&mut text, &plan.load.name(), &report.all);
    if let Some((reads, writes)) = &report.apart {
        line(&mut text, "read", reads);
        line(&mut text, "write", writes);
    }
    for (node, figures) in &report.nodes {
        line(&mut text, &format!("node {}", node + 1), figures);
    }
    for (failure, count) in report.all.failures.iter() {
        let example = report.examples.get(&failure).map_or("", String::as_str);
        let _ = writeln!(text, "error {}: {count}   {example}", failure.name());
    }
    let _ = writeln!(
        text,
        "load generator: {:.2} threads busy, {:.1} us of CPU time per request, on {}",
        report.busy_threads(),
        report.cpu_micros_per_request(),
        name_of(&report.runtime)
    );
    if let Some(lag) = report.lag {
        let _ = writeln!(
            text,
            "sending delay: P50 {:.3} ms, P99 {:.3} ms, max {:.3} ms (included in the latency)",
            millis(lag.p50),
            millis(lag.p99),
            millis(lag.max)
        );
    }
    for warning in report.warnings() {
        let _ = writeln!(text, "warning: {warning}");
    }
    text
}

fn line(text: &mut String, name: &str, figures: &Figures) {
    let latency = figures.latency;
    let _ = writeln!(
        text,
        "{:<7} {:>10} {:>8} {:>10.1} {:>9.1} {:>10.3} {:>10.3} {:>10.3} {:>10.3} {:>10.3}",
        name,
        figures.requests,
        figures.errors(),
        figures.qps,
        figures.mb_per_s,
        millis(latency.p50),
        millis(latency.p90),
        millis(latency.p99),
        millis(latency.p999),
        millis(latency.max)
    );
}
