//! The timeline of one anomaly: the records that show it, the faults and leaders at that time, and the
//! operations around each record.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};

use super::chart::{Axis, Bar, Chart, LEFT, bar_key};
use super::latency::latency;
use super::text::{self, SECOND, TEXT_MAX};
use super::{OUTCOMES, Run, leaders, outcome_name};
use crate::checker::Anomaly;
use crate::history::Operation;
use crate::history::record::{Process, Record};

/// Labels of the records that are shown, in order of time.
const LETTERS: [&str; 8] = ["A", "B", "C", "D", "E", "F", "G", "H"];
/// Operations before and after each record.
const NEIGHBOURS: usize = 20;
/// Earlier operations that are searched for those still pending, and the most that are added.
const PENDING_SEARCH: usize = 10_000;
const PENDING_MAX: usize = 10;
/// How long before and after the records faults and leader changes are shown.
const MARGIN: u64 = 3 * SECOND;
/// Faults, and leader changes, in the table of one window.
const EVENTS_MAX: usize = 10;
const VALUES_MAX: usize = 1200;
const NEIGHBOUR_VALUES_MAX: usize = 160;

/// A record that the checker named.
struct Evidence<'a> {
    letter: &'static str,
    record: &'a Record,
    /// Index of its operation, or of the next operation if it is not a client's record.
    position: usize,
    op: Option<&'a Operation>,
}

impl<'a> Evidence<'a> {
    fn find(run: &Run<'a>, index: u64) -> Option<Self> {
        let record = run.records.get(usize::try_from(index).ok()?)?;
        let next = run.operations.partition_point(|op| op.invoked <= index);
        let Process::Worker(process) = record.p else {
            return Some(Self { letter: "", record, position: next, op: None });
        };
        // The record may be a completion. A process has one operation at a time, so it is that of the last.
        let position = run.operations[..next].iter().rposition(|op| op.process == process)?;
        let op = &run.operations[position];
        Some(Self { letter: "", record: run.records.get(op.invoked as usize)?, position, op: Some(op) })
    }

    fn end(&self) -> u64 {
        self.op.and_then(|op| op.end).unwrap_or(self.record.t)
    }

    fn row(&self, words: &BTreeSet<&str>) -> Markup {
        let Record { i, t, op: payload, .. } = self.record;
        match self.op {
            Some(op) => operation_row(op, self.letter, words, VALUES_MAX),
            None => html! {
                tr.evidence {
                    td { (self.letter) } td { (i) } td { (text::time(*t)) } td {} td {}
                    td { (payload.function()) } td {}
                    td.wide { code { (text::values(payload, words, VALUES_MAX)) } }
                }
            },
        }
    }
}

/// Draws the timeline.
pub(super) fn timeline(run: &Run, anomaly: &Anomaly) -> Markup {
    let indices: Vec<u64> = anomaly.records.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
    // Of too many records, the first and the last ones say most.
    let (head, tail) = indices.split_at(indices.len().min(LETTERS.len() / 2));
    let tail = &tail[tail.len().saturating_sub(LETTERS.len() / 2)..];
    let mut evidence: Vec<_> = head.iter().chain(tail).filter_map(|i| Evidence::find(run, *i)).collect();
    let found = evidence.len();
    evidence.sort_by_key(|item| item.record.i);
    evidence.dedup_by_key(|item| item.record.i);
    for (item, letter) in evidence.iter_mut().zip(LETTERS) {
        item.letter = letter;
    }
    let words = text::words(&anomaly.text);
    html! {
        @if anomaly.text.chars().nth(TEXT_MAX).is_some() { p { (text::clip(&anomaly.text, 10 * TEXT_MAX)) } }
        @if evidence.is_empty() {
            p.hint { "The checker named no record of the history." }
        } @else {
            table { (table_head()) @for item in &evidence { (item.row(&words)) } }
            (text::omitted(indices.len(), found, "records that show this anomaly"))
            @if !run.events.faults.is_empty() || !run.events.terms.is_empty() { (overview(run, &evidence)) }
            @for group in evidence.chunk_by(|a, b| a.position.abs_diff(b.position) <= NEIGHBOURS) {
                (window(run, group, &words))
            }
        }
    }
}

/// Draws all records of the anomaly under the faults and leaders of their period.
fn overview(run: &Run, evidence: &[Evidence]) -> Markup {
    let (from, to) = period(evidence);
    let axis = Axis::new(from.saturating_sub(MARGIN), to.saturating_add(MARGIN).min(run.axis.to));
    let mut chart = Chart::new(axis, &run.events);
    leaders::add_group_lanes(&mut chart, &run.events);
    add_letters(&mut chart, evidence);
    chart.time_axis();
    chart.finish("Faults and leaders at the time of the anomaly")
}

fn period(evidence: &[Evidence]) -> (u64, u64) {
    let from = evidence.iter().map(|item| item.record.t).min().unwrap_or(0);
    (from, evidence.iter().map(Evidence::end).max().unwrap_or(from))
}

/// Adds a lane with the letter of each record at its start. Letters that would overlap are moved apart.
fn add_letters(chart: &mut Chart, evidence: &[Evidence]) {
    let y = chart.y + 4;
    let mut next = 0;
    let positions = evidence.iter().map(|item| {
        let x = chart.axis.x(item.record.t);
        let centre = x.max(next);
        next = centre + 17;
        (item.letter, x, centre)
    });
    let lane = html! {
        text.label x=(LEFT - 12) y=(y + 18) { "anomaly" }
        @for (letter, x, centre) in positions {
            g.letter {
                path d={ "M" (x) " 0V" (y) "L" (centre) " " (y + 8) } {}
                circle cx=(centre) cy=(y + 14) r="8" {}
                text x=(centre) y=(y + 18) { (letter) }
            }
        }
    };
    chart.add(lane, 26);
}

/// Returns the positions of the operations around `evidence`, and of those that were still pending then.
fn neighbours(run: &Run, evidence: &[Evidence]) -> (Vec<usize>, Axis) {
    let positions = || evidence.iter().map(|item| item.position);
    let first = positions().min().unwrap_or(0).saturating_sub(NEIGHBOURS);
    let end = (positions().max().unwrap_or(0) + NEIGHBOURS + 1).min(run.operations.len());
    let (from, to) = period(evidence);
    let near = |at: &usize| {
        let op = &run.operations[*at];
        op.start.saturating_add(MARGIN) >= from && op.start <= to.saturating_add(MARGIN)
    };
    let mut found: Vec<usize> = (first..end).filter(near).collect();
    let starts = || found.iter().map(|at| run.operations[*at].start);
    let (left, right) = (starts().fold(from, u64::min), starts().fold(to, u64::max));
    let padding = (right - left) / 20;
    let earlier = (first.saturating_sub(PENDING_SEARCH)..end).rev().filter(|at| *at < first || !near(at));
    let pending = earlier.filter(|at| {
        let op = &run.operations[*at];
        op.start < from && op.end.is_some_and(|end| end >= from)
    });
    found.extend(pending.take(PENDING_MAX));
    found.sort_unstable();
    (found, Axis::new(left.saturating_sub(padding), right.saturating_add(padding)))
}

/// Draws the operations around records that are close together, with a lane per process.
fn window(run: &Run, evidence: &[Evidence], words: &BTreeSet<&str>) -> Markup {
    let (positions, axis) = neighbours(run, evidence);
    let is_evidence = |at: usize| evidence.iter().any(|item| item.op.is_some() && item.position == at);
    let mut lanes: BTreeMap<u64, Vec<Bar>> = BTreeMap::new();
    let mut rows: Vec<_> = evidence.iter().map(|item| (item.record.t, item.row(words))).collect();
    for at in positions {
        let op = &run.operations[at];
        lanes.entry(op.process).or_default().push(operation_bar(op, is_evidence(at)));
        if !is_evidence(at) {
            rows.push((op.start, operation_row(op, "", words, NEIGHBOUR_VALUES_MAX)));
        }
    }
    let (events, total) = event_rows(run, period(evidence));
    let omitted = text::omitted(total, events.len(), "faults and leader changes at that time");
    rows.extend(events);
    rows.sort_by_key(|(time, _)| *time);
    let mut chart = Chart::new(axis, &run.events);
    leaders::add_group_lanes(&mut chart, &run.events);
    for (process, bars) in &lanes {
        chart.lane(&format!("process {process}"), bars);
    }
    add_letters(&mut chart, evidence);
    chart.time_axis();
    let letters = evidence.iter().map(|item| item.letter).collect::<Vec<_>>().join(", ");
    html! {
        p.legend {
            strong { "Around " (letters) }
            @for (_, name) in OUTCOMES { (bar_key(name, name)) }
            (bar_key("ok marked", "shows the anomaly"))
            span.hint { "Up to " (NEIGHBOURS) " operations before and after, and some pending ones." }
        }
        (chart.finish("Operations of each process around the anomaly"))
        details {
            summary { "Operations, faults and leader changes around " (letters) }
            table { (table_head()) @for (_, row) in &rows { (row) } }
            (omitted)
        }
    }
}

/// Returns rows for the faults and leader changes near a period, and how many there are in all.
fn event_rows(run: &Run, (from, to): (u64, u64)) -> (Vec<(u64, Markup)>, usize) {
    let near = Axis::new(from.saturating_sub(MARGIN), to.saturating_add(MARGIN));
    let mut faults: Vec<_> =
        run.events.faults.iter().filter(|span| near.overlaps(span.from, span.to)).collect();
    let mut leaders: Vec<_> =
        run.events.leaders().filter(|span| near.overlaps(span.from, span.from)).collect();
    faults.sort_by_key(|span| from.saturating_sub(span.to).max(span.from.saturating_sub(to)));
    leaders.sort_by_key(|span| span.from.abs_diff(from));
    let total = faults.len() + leaders.len();
    let faults =
        faults.iter().take(EVENTS_MAX).map(|span| (span.from, span.to, span.title(), span.details()));
    let leaders =
        leaders.iter().take(EVENTS_MAX).map(|span| (span.from, span.to, span.title(), span.details()));
    let rows = faults.chain(leaders).map(|(from, to, title, details)| {
        let row = html! {
            tr.event {
                td {} td {} td { (text::time(from)) } td { @if to > from { (text::duration(to - from)) } }
                td colspan="3" { (title) } td.wide { (details) }
            }
        };
        (from, row)
    });
    (rows.collect(), total)
}

fn operation_bar(op: &Operation, is_evidence: bool) -> Bar {
    let (function, outcome) = (op.values.function(), outcome_name(op.outcome));
    let class = match (is_evidence, outcome) {
        (false, _) => outcome,
        (true, "ok") => "ok marked",
        (true, "failed") => "failed marked",
        (true, _) => "unknown marked",
    };
    let label = if outcome == "ok" { function.to_owned() } else { format!("{function} {outcome}") };
    let tooltip = format!("record {}: {function} {outcome}", op.invoked);
    Bar { from: op.start, to: op.end.unwrap_or(u64::MAX), class, label, tooltip }
}

fn table_head() -> Markup {
    let names = ["", "Record", "Time", "Duration", "Process", "Operation", "Nodes", "Values"];
    html! { tr { @for name in names { th { (name) } } } }
}

fn operation_row(op: &Operation, letter: &str, words: &BTreeSet<&str>, max: usize) -> Markup {
    let outcome = outcome_name(op.outcome);
    html! {
        tr.evidence[!letter.is_empty()] {
            td { (letter) } td { (op.invoked) } td { (text::time(op.start)) }
            td { (latency(op).map_or_else(|| "pending".into(), text::duration)) }
            td { (op.process) }
            td { (op.values.function()) " " span class={ "outcome " (outcome) } { (outcome) } }
            td { (text::name(&op.nodes.join(" "))) }
            td.wide {
                code { (text::values(&op.values, words, max)) }
                @if let Some(cause) = &op.cause {
                    br; (text::name(&cause.code)) " " (text::clip(&cause.msg, max))
                }
            }
        }
    }
}
