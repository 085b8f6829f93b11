//! The chart of latency over time: a plot per function, with a point per operation and lines for quantiles.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use maud::{Markup, html};

use super::chart::{Axis, Chart, bar_key, path_key};
use super::{OUTCOMES, Run, text};
use crate::history::{Operation, Outcome};

const HEIGHT: u32 = 120;
/// Points of all plots together.
const POINTS_MAX: usize = 60_000;
/// Failed, and unknown, points of one plot. Their marks are large, and more would cover the others.
const ERROR_POINTS_MAX: usize = 800;
/// Most intervals for which quantiles are computed.
const INTERVALS: u64 = 80;
/// The lines: percentile and CSS class.
const QUANTILES: [(usize, &str); 2] = [(50, "median"), (99, "tail")];

/// Returns the latency of an operation that completed.
pub(super) fn latency(op: &Operation) -> Option<u64> {
    op.end.map(|end| end - op.start)
}

/// Returns a percentile of `sorted` by the nearest-rank method.
pub(super) fn percentile(sorted: &[u64], percent: usize) -> Option<u64> {
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).copied()
}

/// A logarithmic scale between two powers of ten, in nanoseconds.
#[derive(Clone, Copy)]
struct Scale {
    low: u32,
    high: u32,
}

impl Scale {
    /// Covers all `operations`, so that the plots can be compared. The lowest value is 10 µs.
    fn new(operations: &[Operation]) -> Self {
        let exponents = || operations.iter().filter_map(latency).map(|ns| ns.max(1).ilog10().clamp(4, 18));
        Self { low: exponents().min().unwrap_or(6), high: exponents().max().unwrap_or(6) + 1 }
    }

    fn y(self, top: u32, ns: u64) -> u32 {
        let share = ((ns.max(1) as f64).log10() - f64::from(self.low)) / f64::from(self.high - self.low);
        top + HEIGHT - (share.clamp(0.0, 1.0) * f64::from(HEIGHT)).round() as u32
    }
}

/// Returns the path that follows a move to a point. Outcomes differ in shape as well as in colour.
fn marker(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Ok => "h0",
        Outcome::Fail => "m-2-2l4 4m0-4l-4 4",
        Outcome::Unknown => "m0-4l4 7h-8z",
    }
}

/// Draws the chart.
pub(super) fn section(run: &Run) -> Markup {
    let scale = Scale::new(run.operations);
    let limit = POINTS_MAX / (run.by_function.len() * OUTCOMES.len()).max(1);
    let mut chart = Chart::new(run.axis, &run.events);
    let mut drawn = 0;
    for (function, operations) in &run.by_function {
        chart.heading(function);
        let top = chart.y;
        let series = OUTCOMES.map(|(outcome, name)| {
            let matching = operations.iter().filter(|op| op.outcome == outcome);
            let points = matching.filter_map(|op| Some((run.axis.x(op.start), scale.y(top, latency(op)?))));
            let limit = if outcome == Outcome::Ok { limit } else { limit.min(ERROR_POINTS_MAX) };
            (outcome, name, thin(points.collect(), limit))
        });
        drawn += series.iter().map(|(.., points)| points.len()).sum::<usize>();
        let plot = html! {
            @for ns in (scale.low..=scale.high).map(|exponent| 10u64.pow(exponent)) {
                (Chart::grid_line(scale.y(top, ns), &text::duration(ns)))
            }
            @for (outcome, name, points) in series.iter().filter(|(.., points)| !points.is_empty()) {
                path class={ "points " (name) } d={
                    @for (x, y) in points { "M" (x) " " (y) (marker(*outcome)) }
                } {}
            }
            (quantile_lines(operations, run.axis, scale, top))
        };
        chart.add(plot, HEIGHT);
        chart.time_axis();
    }
    let completed = run.operations.iter().filter(|op| op.end.is_some()).count();
    html! {
        section #latency {
            h2 { "Latency" }
            @if completed == 0 {
                p.hint { "No operation completed." }
            } @else {
                p.legend {
                    @for (outcome, name) in OUTCOMES {
                        (path_key(&format!("points {name}"), &format!("M16 6{}", marker(outcome)), name))
                    }
                    (path_key("median", "M0 6h24", "median")) (path_key("tail", "M0 6h24", "99th percentile"))
                    (bar_key("band", "during a fault"))
                    span.hint {
                        "By invocation time. Quantiles are of the ok operations in each "
                        (text::duration(run.axis.step(INTERVALS))) "."
                    }
                }
                (chart.finish("Latency of each function over time, on a logarithmic scale"))
                (text::omitted(completed, drawn, "points, each near a drawn point with the same outcome"))
            }
            (text::omitted(run.operations.len(), completed, "operations, which never completed"))
        }
    }
}

/// Keeps one point per cell of the finest grid that leaves at most `limit`. Unlike sampling, this keeps
/// every outlier.
fn thin(mut points: Vec<(u32, u32)>, limit: usize) -> Vec<(u32, u32)> {
    points.sort_unstable();
    points.dedup();
    let mut cell = 1;
    while points.len() > limit.max(1) {
        cell *= 2;
        let mut occupied = BTreeSet::new();
        points.retain(|(x, y)| occupied.insert((x / cell, y / cell)));
    }
    points
}

/// Draws the quantiles of the successful operations. The lines have gaps where there are none.
fn quantile_lines(operations: &[&Operation], axis: Axis, scale: Scale, top: u32) -> Markup {
    let step = axis.step(INTERVALS);
    let mut intervals: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for op in operations.iter().filter(|op| op.outcome == Outcome::Ok) {
        intervals.entry(op.start / step).or_default().extend(latency(op));
    }
    for latencies in intervals.values_mut() {
        latencies.sort_unstable();
    }
    let line = |percent| {
        let (mut path, mut next) = (String::new(), None);
        for (interval, latencies) in &intervals {
            let x = axis.x((interval * step).saturating_add(step / 2));
            let y = scale.y(top, percentile(latencies, percent).unwrap_or(0));
            let _ = match next.replace(interval + 1) {
                Some(expected) if expected == *interval => write!(path, "L{x} {y}"),
                _ => write!(path, "M{} {y}h4", x - 2),
            };
        }
        path
    };
    html! { @for (percent, class) in QUANTILES { path class=(class) d=(line(percent)) {} } }
}
