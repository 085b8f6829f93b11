//! An SVG chart: lanes and plots stacked over one time axis, under the phases and faults of that period.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use maud::{Markup, html};

use super::events::{Events, FaultSpan};
use super::text::{self, SECOND};

/// Left edge of the plots. Labels go to its left.
pub(super) const LEFT: u32 = 130;
/// Right edge of the plots.
pub(super) const RIGHT: u32 = 1130;
const WIDTH: u32 = 1160;
const BAR_HEIGHT: u32 = 15;
const LANE_HEIGHT: u32 = 18;
/// Upper estimate of the width of a character in a bar.
const CHAR_WIDTH: u32 = 7;
/// A lane with more bars than this merges them, without labels.
const BARS_MAX: usize = 120;
const FAULT_LANES_MAX: usize = 32;
/// Lanes for overlapping faults of one class: one for each process of a cluster.
const OVERLAP_MAX: usize = 6;

/// A period, in nanoseconds since the start of the run.
#[derive(Clone, Copy)]
pub(super) struct Axis {
    pub from: u64,
    pub to: u64,
}

impl Axis {
    /// Creates an axis of at least a millisecond.
    pub fn new(from: u64, to: u64) -> Self {
        let to = to.max(from.saturating_add(1_000_000));
        Self { from: from.min(to - 1_000_000), to }
    }

    /// Returns the horizontal position of a time, limited to the plot.
    pub fn x(self, time: u64) -> u32 {
        let share = (time.clamp(self.from, self.to) - self.from) as f64 / (self.to - self.from) as f64;
        LEFT + (share * f64::from(RIGHT - LEFT)).round() as u32
    }

    /// Returns whether any part of the interval is on the axis.
    pub fn overlaps(self, from: u64, to: u64) -> bool {
        from <= self.to && to >= self.from
    }

    /// Returns a round duration that divides the axis into at most `parts`.
    pub fn step(self, parts: u64) -> u64 {
        round_up((self.to - self.from).div_ceil(parts))
    }

    fn ticks(self) -> impl Iterator<Item = (u32, String)> {
        let step = self.step(14);
        let decimals = 9usize.saturating_sub(step.ilog10() as usize);
        (self.from.div_ceil(step)..=self.to / step).map(move |tick| {
            (self.x(tick * step), format!("{:.decimals$} s", (tick * step) as f64 / SECOND as f64))
        })
    }
}

/// Rounds up to 1, 2 or 5 times a power of ten.
pub(super) fn round_up(value: u64) -> u64 {
    let power = 10u64.pow(value.max(1).ilog10());
    [1, 2, 5, 10].into_iter().map(|m| power.saturating_mul(m)).find(|round| *round >= value).unwrap_or(value)
}

/// An interval in a lane.
pub(super) struct Bar {
    pub from: u64,
    pub to: u64,
    /// CSS class.
    pub class: &'static str,
    /// Shown if it fits.
    pub label: String,
    pub tooltip: String,
}

/// A chart under construction, from top to bottom.
pub(super) struct Chart {
    pub axis: Axis,
    /// Top of the next part.
    pub y: u32,
    parts: Vec<Markup>,
    /// Horizontal extents of the fault bands, which lie behind all parts.
    bands: Vec<(u32, u32)>,
    /// Positions at which phases begin.
    boundaries: Vec<(u32, u32)>,
    merged_lanes: usize,
    remarks: Vec<Markup>,
}

impl Chart {
    /// Starts a chart with the lanes of the phases and faults on `axis`.
    pub fn new(axis: Axis, events: &Events) -> Self {
        let faults: Vec<_> = events.faults.iter().filter(|span| axis.overlaps(span.from, span.to)).collect();
        let phases: Vec<_> = events.phases.iter().filter(|span| axis.overlaps(span.from, span.to)).collect();
        let bands = faults.iter().filter(|span| span.is_band()).map(|span| extent(axis, span.from, span.to));
        let begun = phases.iter().filter(|span| span.from > axis.from).map(|span| axis.x(span.from));
        let (bands, boundaries) = (merge(bands.collect()), merge(begun.map(|x| (x, x + 1)).collect()));
        let lanes = fault_lanes(&faults);
        let remarks = vec![text::omitted(lanes.len(), FAULT_LANES_MAX, "fault lanes")];
        let mut chart = Self { axis, y: 2, parts: Vec::new(), bands, boundaries, merged_lanes: 0, remarks };
        let phases = phases.iter().map(|span| {
            let (from, to, label) = (span.from, span.to, text::name(span.name));
            Bar { from, to, class: "phase", tooltip: format!("{label} from {}", text::time(from)), label }
        });
        chart.lane("phase", &phases.collect::<Vec<_>>());
        for (class, bars) in lanes.iter().take(FAULT_LANES_MAX) {
            chart.lane(class, bars);
        }
        chart
    }

    /// Adds a title for the parts that follow.
    pub fn heading(&mut self, title: &str) {
        self.add(html! { text.heading x="0" y=(self.y + 20) { (title) } }, 26);
    }

    /// Adds a lane, unless it has no bars.
    pub fn lane(&mut self, label: &str, bars: &[Bar]) {
        if bars.is_empty() {
            return;
        }
        let merged = bars.len() > BARS_MAX;
        self.merged_lanes += usize::from(merged);
        let lane = html! {
            g.lane {
                text.label x=(LEFT - 8) y=(self.y + 12) { (text::clip(label, 18)) }
                @if merged { (self.merged(bars)) } @else { @for bar in bars { (self.bar(bar)) } }
            }
        };
        self.add(lane, LANE_HEIGHT);
    }

    fn bar(&self, bar: &Bar) -> Markup {
        let (left, right) = extent(self.axis, bar.from, bar.to);
        let fits = bar.label.chars().count() as u32 * CHAR_WIDTH + 4 <= right - left;
        html! {
            g class=(bar.class) {
                title { (bar.tooltip) }
                rect x=(left) y=(self.y) width=(right - left) height=(BAR_HEIGHT) {}
                @if fits && !bar.label.is_empty() { text x=(left + 3) y=(self.y + 12) { (bar.label) } }
            }
        }
    }

    fn merged(&self, bars: &[Bar]) -> Markup {
        let mut classes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for bar in bars {
            classes.entry(bar.class).or_default().push(extent(self.axis, bar.from, bar.to));
        }
        html! {
            @for (class, extents) in classes {
                g class=(class) { path.merged d=(boxes(&merge(extents), self.y, BAR_HEIGHT)) {} }
            }
        }
    }

    /// Adds a part that was drawn from `self.y` downwards.
    pub fn add(&mut self, part: Markup, height: u32) {
        self.parts.push(part);
        self.y += height;
    }

    /// Adds a paragraph below the chart.
    pub fn remark(&mut self, remark: Markup) {
        self.remarks.push(remark);
    }

    /// Draws a horizontal grid line with its value.
    pub fn grid_line(y: u32, label: &str) -> Markup {
        html! {
            path.grid d={ "M" (LEFT) " " (y) "H" (RIGHT) } {}
            text.label x=(LEFT - 8) y=(y + 4) { (label) }
        }
    }

    /// Adds the time axis.
    pub fn time_axis(&mut self) {
        let y = self.y + 3;
        let axis = html! {
            path.axis d={
                "M" (LEFT) " " (y) "H" (RIGHT) @for (x, _) in self.axis.ticks() { "M" (x) " " (y) "v4" }
            } {}
            @for (x, label) in self.axis.ticks() { text.tick x=(x) y=(y + 16) { (label) } }
        };
        self.add(axis, 22);
    }

    /// Returns the chart, followed by what it left out. `description` is for screen readers.
    pub fn finish(self, description: &str) -> Markup {
        let height = self.y.saturating_sub(19);
        html! {
            svg.chart viewBox={ "0 0 " (WIDTH) " " (self.y) } role="img" aria-label=(description) {
                path.band d=(boxes(&self.bands, 0, height)) {}
                path.boundary d={ @for (x, _) in &self.boundaries { "M" (x) " 0v" (height) } } {}
                @for part in &self.parts { (part) }
            }
            @for remark in &self.remarks { (remark) }
            @if self.merged_lanes > 0 {
                p.omitted { "Left out: the labels in lanes with more than " (BARS_MAX) " bars." }
            }
        }
    }
}

#[derive(Default)]
struct FaultLane<'a> {
    bars: Vec<Bar>,
    /// Node and end of the fault that ends last.
    node: &'a str,
    end: u64,
}

/// Returns a lane per fault class, and more where faults of a class overlap. An event during a fault of its
/// node is a notch in that fault's bar.
fn fault_lanes(faults: &[&FaultSpan]) -> Vec<(String, Vec<Bar>)> {
    let mut classes: BTreeMap<&str, Vec<FaultLane>> = BTreeMap::new();
    for span in faults {
        let (from, to, node) = (span.from, span.to, span.first.node.as_str());
        let lanes = classes.entry(&span.first.class).or_default();
        let free = lanes.iter().position(|lane| lane.end <= from).unwrap_or(lanes.len().min(OVERLAP_MAX - 1));
        let (class, label, at) = match lanes.iter().position(|lane| lane.node == node && lane.end > from) {
            _ if span.is_step() => ("step", span.title(), free),
            _ if span.is_band() => ("fault", text::name(node), free),
            Some(during) => ("notch", String::new(), during),
            None => ("instant", String::new(), free),
        };
        lanes.resize_with(lanes.len().max(at + 1), FaultLane::default);
        let lane = &mut lanes[at];
        let tooltip = format!("{} at {}", span.title(), text::time(from));
        lane.bars.push(Bar { from, to, class, label, tooltip });
        if to > lane.end {
            (lane.node, lane.end) = (node, to);
        }
    }
    let classes = classes.into_iter();
    classes
        .flat_map(|(class, lanes)| lanes.into_iter().map(move |lane| (text::name(class), lane.bars)))
        .collect()
}

/// Returns the left and right edge of an interval, far enough apart to be seen.
fn extent(axis: Axis, from: u64, to: u64) -> (u32, u32) {
    let left = axis.x(from);
    (left, axis.x(to).max(left + 3))
}

/// Joins extents that touch, which limits their number by the width of the plot.
fn merge(mut extents: Vec<(u32, u32)>) -> Vec<(u32, u32)> {
    extents.sort_unstable();
    extents.dedup_by(|next, kept| {
        let touches = next.0 <= kept.1;
        if touches {
            kept.1 = kept.1.max(next.1);
        }
        touches
    });
    extents
}

fn boxes(extents: &[(u32, u32)], y: u32, height: u32) -> String {
    let mut path = String::new();
    for (left, right) in extents {
        let _ = write!(path, "M{left} {y}H{right}v{height}H{left}z");
    }
    path
}

/// Draws an entry of a legend: a sample of a bar with the CSS class `class`.
pub(super) fn bar_key(class: &str, label: &str) -> Markup {
    html! { span { svg viewBox="0 0 24 12" { g class=(class) { rect width="24" height="12" {} } } (label) } }
}

/// Draws an entry of a legend: the path `shape` with the CSS class `class`.
pub(super) fn path_key(class: &str, shape: &str, label: &str) -> Markup {
    html! { span { svg viewBox="0 0 24 12" { path class=(class) d=(shape) {} } (label) } }
}
