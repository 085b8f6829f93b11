//! Draws time series as inline SVG.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use maud::{Markup, html};

use super::history::{SPAN, Sample};
use super::widgets::count;

/// The number of series that the style sheet has colours for.
pub(super) const SERIES_MAX: usize = 5;
/// Each axis has this many steps.
const STEPS: u32 = 4;
const SPARKLINE_SPAN: Duration = Duration::from_secs(120);

/// A time, a value, and the time after which the next point is missing.
type Point = (Instant, u64, Instant);

pub(super) struct Series {
    pub label: String,
    pub points: Vec<Point>,
}

fn lag_point(sample: &Sample) -> Point {
    (sample.time, sample.lag, sample.stale_at())
}

impl Series {
    pub(super) fn lag(label: String, samples: &[Sample]) -> Self {
        Self { label, points: samples.iter().map(lag_point).collect() }
    }

    /// Returns the increase per second of a counter.
    pub(super) fn rate(label: &str, samples: &[Sample], counter: fn(&Sample) -> u64) -> Self {
        let rate = |pair: &[Sample]| {
            let increase = counter(&pair[1]).saturating_sub(counter(&pair[0])) as f64;
            (
                pair[1].time,
                (increase / (pair[1].time - pair[0].time).as_secs_f64()).round() as u64,
                pair[1].stale_at(),
            )
        };
        Self { label: label.to_owned(), points: samples.windows(2).map(rate).collect() }
    }
}

/// Maps points to a plot of 1,000 by 1,000 units.
struct Scale {
    end: Instant,
    span: Duration,
    top: u64,
}

impl Scale {
    /// Returns the path through the points, which is interrupted where samples are missing. `closed` makes it an area.
    fn path(&self, points: &[Point], closed: bool) -> String {
        let age = |time: Instant| self.end.saturating_duration_since(time);
        let visible = &points[points.partition_point(|(time, ..)| age(*time) > self.span)..];
        let x = |time| 1_000.0 * (1.0 - age(time).as_secs_f64() / self.span.as_secs_f64());
        let mut path = String::new();
        for run in visible.chunk_by(|a, b| b.0 < a.2) {
            for (index, (time, value, _)) in run.iter().enumerate() {
                let y = 1_000.0 * (1.0 - *value as f64 / self.top as f64);
                let _ = write!(path, "{}{:.0} {y:.0}", if index == 0 { 'M' } else { 'L' }, x(*time));
            }
            if closed {
                let _ = write!(path, "V1000H{:.0}Z", x(run[0].0));
            }
        }
        path
    }
}

/// Returns the smallest round number whose [`STEPS`] multiples cover `value`.
fn step(value: u64) -> u64 {
    let round = (0..19).flat_map(|power| [1, 2, 3, 5].map(|digit| digit * 10_u64.pow(power)));
    round
        .into_iter()
        .find(|step| *step >= value.div_ceil(STEPS.into()))
        .unwrap_or(u64::MAX / u64::from(STEPS))
}

fn short(value: u64) -> String {
    let units = [(1_000_000_000, "G"), (1_000_000, "M"), (1_000, "k")];
    let unit = units.into_iter().find(|(size, _)| value >= *size);
    unit.map_or(value.to_string(), |(size, unit)| format!("{}{unit}", value as f64 / size as f64))
}

fn ago(age: Duration) -> String {
    match age.as_secs() {
        0 => "now".to_owned(),
        seconds if seconds % 60 == 0 => format!("\u{2212}{} min", seconds / 60),
        seconds => format!("\u{2212}{seconds} s"),
    }
}

/// Draws up to [`SERIES_MAX`] series with axes, and a legend with their latest values.
pub(super) fn lines(description: &str, series: &[Series]) -> Markup {
    let points = || series.iter().flat_map(|series| &series.points);
    let (first, last) = (points().map(|point| point.0).min(), points().map(|point| point.0).max());
    let Some((first, last)) = first.zip(last).filter(|(first, last)| first < last) else {
        return html! { p.chart-empty { "Collecting the first samples\u{2026}" } };
    };
    // Ends at the latest sample, unless sampling has stalled.
    let end = if points().any(|point| Instant::now() < point.2) { last } else { Instant::now() };
    let span = [16, 8, 4, 2].map(|part| SPAN / part).into_iter().find(|span| *span >= end - first);
    let step = step(points().map(|point| point.1).max().unwrap_or(0));
    let scale = Scale { end, span: span.unwrap_or(SPAN), top: step * u64::from(STEPS) };
    html! {
        figure.chart {
            svg.plot role="img" aria-label=(description) {
                @for tick in 0..=STEPS {
                    @let at = format!("{}%", 100 - 100 * tick / STEPS);
                    line x1="0" x2="100%" y1=(at) y2=(at) {}
                    text.value x="-10" y=(at) { (short(step * u64::from(tick))) }
                    text.time x=(at) y="100%" dy="20" { (ago(scale.span * tick / STEPS)) }
                }
                svg viewBox="0 0 1000 1000" preserveAspectRatio="none" {
                    @for (index, series) in series.iter().enumerate() {
                        g class={ "series-" (index) } {
                            path.area d=(scale.path(&series.points, true)) {}
                            path.line d=(scale.path(&series.points, false)) {}
                        }
                    }
                }
            }
            figcaption {
                @for (index, series) in series.iter().enumerate() {
                    span class={ "series-" (index) } {
                        (series.label) " " b { (count(series.points.last().map_or(0, |point| point.1))) }
                    }
                }
            }
        }
    }
}

/// Draws the recent lag in the space of a table cell.
pub(super) fn sparkline(samples: &[Sample]) -> Markup {
    let recent = samples.iter().filter(|sample| sample.time.elapsed() <= SPARKLINE_SPAN);
    let points: Vec<_> = recent.map(lag_point).collect();
    let [(first, ..), .., (end, ..)] = points[..] else { return html! {} };
    let scale = Scale { end, span: end - first, top: points.iter().map(|point| point.1).fold(1, u64::max) };
    html! {
        svg.sparkline viewBox="0 0 1000 1000" preserveAspectRatio="none" aria-hidden="true" {
            path.line d=(scale.path(&points, false)) {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_has_round_steps_that_cover_the_maximum() {
        assert_eq!([0, 4, 5, 21, 7_900].map(step), [1, 1, 2, 10, 2_000]);
        assert_eq!([999, 1_500, 2_000_000].map(short), ["999", "1.5k", "2M"]);
    }

    #[test]
    fn line_is_interrupted_where_samples_are_missing() {
        let start = Instant::now();
        let points =
            [(0, 0), (2, 5), (18, 10), (20, 10)].map(|(s, lag)| (start + Duration::from_secs(s), lag));
        let points = points.map(|(time, value)| (time, value, time + Duration::from_secs(6)));
        let scale = Scale { end: points[3].0, span: Duration::from_secs(20), top: 10 };
        assert_eq!(scale.path(&points, false), "M0 1000L100 500M900 0L1000 0");
    }
}
