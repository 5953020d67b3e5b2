//! The plot: throughput and latency percentiles over time, as two panels of one SVG below a description of the run.
//!
//! Texts are SVG text with estimated sizes, so no font of this machine is needed.

use std::time::Duration;

use anyhow::Result;
use plotters::backend::SVGBackend;
use plotters::chart::ChartBuilder;
use plotters::drawing::{DrawingArea, IntoDrawingArea};
use plotters::prelude::{IntoLogRange, PathElement, Text};
use plotters::series::LineSeries;
use plotters::style::{Color, IntoFont, RGBColor, WHITE};

use super::{Report, table};
use crate::cli::Load;
use crate::histogram::Percentiles;
use crate::progress::millis;
use crate::timeline::Row;

const SIZE: (u32, u32) = (960, 780);
const HEAD_HEIGHT: u32 = 60;
/// The right margin of a panel has its legend, which so covers no point.
const LEGEND_WIDTH: i32 = 110;
const ACHIEVED: RGBColor = RGBColor(44, 160, 44);
const REQUESTED: RGBColor = RGBColor(127, 127, 127);
const THROUGHPUT_HEIGHT: u32 = 330;
/// Minimum length of a row. A shorter one, at the cut-off end of a window, gives no meaningful rate.
const ROW_MIN: Duration = Duration::from_millis(250);

type Pick = fn(&Percentiles) -> u64;

/// The curves of the latency panel.
const PERCENTILES: [(&str, RGBColor, Pick); 4] = [
    ("P50", RGBColor(31, 119, 180), |latency| latency.p50),
    ("P99", RGBColor(255, 127, 14), |latency| latency.p99),
    ("P99.9", RGBColor(214, 39, 40), |latency| latency.p999),
    ("max", RGBColor(127, 127, 127), |latency| latency.max),
];

type Area<'a> = DrawingArea<SVGBackend<'a>, plotters::coord::Shift>;

/// Returns the plot as an SVG document.
///
/// # Errors
/// If the plotting library failed. It draws into memory, so the disk cannot be the cause.
pub fn render(report: &Report) -> Result<String> {
    let mut document = String::new();
    {
        let root = SVGBackend::with_string(&mut document, SIZE).into_drawing_area();
        root.fill(&WHITE)?;
        let (head, panels) = root.split_vertically(HEAD_HEIGHT);
        for (line, y) in [(table::workload(report), 14), (guarantees(report), 36)] {
            head.draw(&Text::new(line, (12, y), ("sans-serif", 15).into_font()))?;
        }
        let (upper, lower) = panels.split_vertically(THROUGHPUT_HEIGHT);
        let rows: Vec<&Row> = report.rows.iter().filter(|row| row.length(report.window) >= ROW_MIN).collect();
        throughput(&upper, report, &rows)?;
        latency(&lower, report, &rows)?;
        root.present()?;
    }
    Ok(document)
}

/// Describes what the requests waited for, and how many failed.
fn guarantees(report: &Report) -> String {
    let (write, read) = (report.plan.write_level, report.plan.read_level);
    let levels = match report.plan.load {
        Load::Write => format!("{write:?} writes"),
        Load::Read => format!("{read:?} reads"),
        Load::Mixed { read_ratio } => format!("{:.0} % {read:?} reads, {write:?} writes", read_ratio * 100.0),
        Load::Ycsb(mix) => format!("{:.0} % {read:?} reads, {write:?} writes", mix.read_ratio() * 100.0),
        Load::Redis(_) => format!("{} commands", report.plan.load.name()),
    };
    let (requests, errors) = (report.all.requests, report.all.errors());
    format!(
        "{}; {requests} requests, {errors} failed, {} due but not sent",
        levels.to_lowercase(),
        report.unsent
    )
}

fn legend(area: &Area<'_>, curves: impl Iterator<Item = (&'static str, RGBColor)>) -> Result<()> {
    let x = SIZE.0.cast_signed() - LEGEND_WIDTH + 12;
    for ((name, color), y) in curves.zip((50..).step_by(20)) {
        area.draw(&PathElement::new([(x, y), (x + 16, y)], color.stroke_width(2)))?;
        area.draw(&Text::new(name, (x + 22, y - 5), ("sans-serif", 14).into_font()))?;
    }
    Ok(())
}

fn throughput(area: &Area<'_>, report: &Report, rows: &[&Row]) -> Result<()> {
    let rate = |row: &Row| row.completed as f64 / row.length(report.window).as_secs_f64();
    let points: Vec<(f64, f64)> = rows.iter().map(|row| (middle(row, report.window), rate(row))).collect();
    let requested = report.plan.rate.map(|rate| rate.get() as f64);
    let top = points.iter().map(|point| point.1).chain(requested).fold(1.0, f64::max) * 1.1;
    let caption = format!("{}: {:.0} requests/s", report.plan.load.name(), report.all.qps);
    let mut chart = ChartBuilder::on(area)
        .caption(caption, ("sans-serif", 20).into_font())
        .margin(12)
        .margin_right(LEGEND_WIDTH)
        .x_label_area_size(36)
        .y_label_area_size(72)
        .build_cartesian_2d(0.0..report.window.as_secs_f64(), 0.0..top)?;
    chart
        .configure_mesh()
        .x_desc("seconds")
        .y_desc("requests/s")
        .y_label_formatter(&|value| format!("{value:.0}"))
        .draw()?;
    if let Some(rate) = requested {
        chart.draw_series(LineSeries::new([(0.0, rate), (report.window.as_secs_f64(), rate)], REQUESTED))?;
    }
    chart.draw_series(LineSeries::new(points, ACHIEVED.stroke_width(2)).point_size(2))?;
    legend(area, [("achieved", ACHIEVED)].into_iter().chain(requested.map(|_| ("requested", REQUESTED))))
}

fn latency(area: &Area<'_>, report: &Report, rows: &[&Row]) -> Result<()> {
    // Seconds without a success have no latency. A zero would make a standstill look good.
    let rows: Vec<&Row> = rows.iter().copied().filter(|row| row.completed > 0).collect();
    let lowest = rows.iter().map(|row| row.latency.p50).min().unwrap_or(1).max(1);
    let highest = rows.iter().map(|row| row.latency.max).max().unwrap_or(1).max(1);
    // The logarithmic scale covers whole decades around the data.
    let bottom = 10_f64.powf(millis(lowest).log10().floor());
    let top = 10_f64.powf(millis(highest).log10().floor() + 1.0);
    let mut chart = ChartBuilder::on(area)
        .caption("latency per second", ("sans-serif", 20).into_font())
        .margin(12)
        .margin_right(LEGEND_WIDTH)
        .x_label_area_size(36)
        .y_label_area_size(72)
        .build_cartesian_2d(0.0..report.window.as_secs_f64(), (bottom..top).log_scale())?;
    chart.configure_mesh().x_desc("seconds").y_desc("milliseconds").draw()?;
    for (_, color, pick) in PERCENTILES {
        let points: Vec<(f64, f64)> = rows
            .iter()
            .map(|row| (middle(row, report.window), millis(pick(&row.latency)).max(bottom)))
            .collect();
        chart.draw_series(LineSeries::new(points, color.stroke_width(2)).point_size(2))?;
    }
    legend(area, PERCENTILES.into_iter().map(|(name, color, _)| (name, color)))
}

/// Returns the position of a row on the time axis: the middle of its second.
fn middle(row: &Row, window: Duration) -> f64 {
    row.second as f64 + row.length(window).as_secs_f64() / 2.0
}
