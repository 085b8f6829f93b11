//! The chart of completions per second: a plot per function, with a line per outcome.

use std::fmt::Write as _;

use maud::{Markup, html};

use super::chart::{Axis, Chart, LEFT, bar_key, path_key, round_up};
use super::text::{self, SECOND};
use super::{OUTCOMES, Run};
use crate::history::{Operation, Outcome};

const HEIGHT: u32 = 60;
/// Most intervals in which completions are counted.
const INTERVALS: u64 = 160;
/// Shorter intervals would show single operations instead of a rate.
const INTERVAL_MIN: u64 = SECOND / 10;

/// Draws the chart.
pub(super) fn section(run: &Run) -> Markup {
    let step = run.axis.step(INTERVALS).max(INTERVAL_MIN);
    let mut chart = Chart::new(run.axis, &run.events);
    for (function, operations) in &run.by_function {
        chart.heading(function);
        let top = chart.y;
        let series =
            OUTCOMES.map(|(outcome, name)| (outcome, name, rates(operations, outcome, run.axis, step)));
        let highest = series.iter().flat_map(|(.., rates)| rates).copied().fold(0.0, f64::max);
        let max = round_up(highest.ceil() as u64);
        let line = |outcome, rates: &[f64]| {
            let bottom = top + HEIGHT;
            let (mut path, mut previous) = (format!("M{LEFT} {bottom}"), 0.0);
            for (interval, rate) in (1u64..).zip(rates) {
                let x = run.axis.x(interval.saturating_mul(step));
                let height = (rate / max as f64 * f64::from(HEIGHT)).round() as u32;
                // A single error must be visible, and no errors must not cover an outage of the ok line.
                let _ = match (outcome, *rate > 0.0) {
                    (Outcome::Ok, _) => write!(path, "V{}H{x}", bottom - height),
                    (_, true) => write!(path, "V{}H{x}", bottom - height.max(3)),
                    (_, false) if previous > 0.0 => write!(path, "V{bottom}M{x} {bottom}"),
                    (_, false) => write!(path, "M{x} {bottom}"),
                };
                previous = *rate;
            }
            path
        };
        let seen = series.iter().rev().filter(|(.., rates)| rates.iter().any(|rate| *rate > 0.0));
        let plot = html! {
            (Chart::grid_line(top, &format!("{}/s", text::count(max as usize))))
            (Chart::grid_line(top + HEIGHT, "0"))
            @for (outcome, name, rates) in seen {
                path class={ "line " (name) } d=(line(*outcome, rates)) {}
            }
        };
        chart.add(plot, HEIGHT);
        chart.time_axis();
    }
    html! {
        section #rate {
            h2 { "Rate" }
            @if run.operations.iter().all(|op| op.end.is_none()) {
                p.hint { "No operation completed." }
            } @else {
                p.legend {
                    @for (_, name) in OUTCOMES { (path_key(&format!("line {name}"), "M0 6h24", name)) }
                    (bar_key("band", "during a fault"))
                    span.hint { "Completions per second, counted in each " (text::duration(step)) "." }
                }
                (chart.finish("Completions per second of each function over time"))
            }
        }
    }
}

/// Returns the completions per second in each interval of length `step`.
pub(super) fn rates(operations: &[&Operation], outcome: Outcome, axis: Axis, step: u64) -> Vec<f64> {
    let mut counts = vec![0u32; (axis.to / step) as usize + 1];
    for end in operations.iter().filter(|op| op.outcome == outcome).filter_map(|op| op.end) {
        counts[(end / step) as usize] += 1;
    }
    counts.into_iter().map(|count| f64::from(count) * SECOND as f64 / step as f64).collect()
}
