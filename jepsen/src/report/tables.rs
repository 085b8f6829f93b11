//! The tables and lists below the charts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use maud::{Markup, html};

use super::latency::{latency, percentile};
use super::text::{self, TEXT_MAX};
use super::{OUTCOMES, Run, outcome_name};
use crate::history::{Operation, Outcome};

const ERRORS_MAX: usize = 40;
const NOTES_MAX: usize = 100;
const EVENTS_MAX: usize = 400;

/// Lists the counts and latency quantiles of each function, and the errors.
pub(super) fn operations(run: &Run) -> Markup {
    html! {
        section #operations {
            h2 { "Operations" }
            @if run.operations.is_empty() {
                p.hint { "The history has no operations." }
            } @else {
                table.numbers {
                    tr {
                        th { "Function" }
                        @for (_, name) in OUTCOMES { th { (name) } }
                        @for name in ["Median (ok)", "95th", "99th", "Maximum"] { th { (name) } }
                    }
                    @for (function, operations) in &run.by_function { (function_row(function, operations)) }
                }
                (errors(run.operations))
            }
        }
    }
}

fn function_row(function: &str, operations: &[&Operation]) -> Markup {
    let with = |outcome| operations.iter().filter(move |op| op.outcome == outcome);
    let mut latencies: Vec<u64> = with(Outcome::Ok).filter_map(|op| latency(op)).collect();
    latencies.sort_unstable();
    html! {
        tr {
            td { (function) }
            @for (outcome, _) in OUTCOMES { td { (text::count(with(outcome).count())) } }
            @for percent in [50, 95, 99, 100] {
                td { (percentile(&latencies, percent).map_or_else(|| "–".into(), text::duration)) }
            }
        }
    }
}

fn errors(operations: &[Operation]) -> Markup {
    let mut errors = BTreeMap::new();
    for op in operations {
        let Some(cause) = &op.cause else { continue };
        let key = (op.values.function(), outcome_name(op.outcome), cause.code.as_str());
        errors.entry(key).or_insert((0, cause.msg.as_str())).0 += 1;
    }
    let mut errors: Vec<_> = errors.into_iter().collect();
    errors.sort_by_key(|(_, (count, _))| Reverse(*count));
    html! {
        @if !errors.is_empty() {
            details {
                summary { "Errors by code" }
                table {
                    tr { @for name in ["Count", "Function", "Outcome", "Code", "Example"] { th { (name) } } }
                    @for ((function, outcome, code), (count, message)) in errors.iter().take(ERRORS_MAX) {
                        tr {
                            td { (text::count(*count)) } td { (function) } td { (outcome) }
                            td { (text::name(code)) } td.wide { (text::clip(message, TEXT_MAX)) }
                        }
                    }
                }
                (text::omitted(errors.len(), ERRORS_MAX, "kinds of error, the rarest"))
            }
        }
    }
}

/// Lists the checkers' notes.
pub(super) fn notes(run: &Run, notes: &[String]) -> Markup {
    let main = run.events.phases.iter().find(|span| span.name == "main");
    html! {
        section #notes {
            h2 { "Notes" }
            @if let Some(main) = main {
                p.hint { "Times here count from phase main, at " (text::time(main.from)) " in the charts." }
            }
            ul { @for note in notes.iter().take(NOTES_MAX) { li { (text::clip(note, TEXT_MAX)) } } }
            (text::omitted(notes.len(), NOTES_MAX, "notes"))
        }
    }
}

/// Lists the phases, faults and leader changes in order, with the details that do not fit in the charts.
pub(super) fn events(run: &Run) -> Markup {
    let faults = run.events.faults.iter().map(|span| (span.from, span.to, span.title(), span.details()));
    let leaders = run.events.leaders().map(|span| (span.from, span.to, span.title(), span.details()));
    let phases = run.events.phases.iter();
    let phases =
        phases.map(|span| (span.from, span.to, format!("phase {}", text::name(span.name)), String::new()));
    let mut rows: Vec<_> = phases.chain(faults).chain(leaders).collect();
    rows.sort_by_key(|(from, ..)| *from);
    html! {
        @if !rows.is_empty() {
            section #events {
                h2 { "Events" }
                details {
                    summary { "Phases, faults and leader changes in order" }
                    table {
                        tr { @for name in ["Time", "Duration", "Event", "Details"] { th { (name) } } }
                        @for (from, to, title, details) in rows.iter().take(EVENTS_MAX) {
                            tr {
                                td { (text::time(*from)) }
                                td { @if to > from { (text::duration(to - from)) } }
                                td { (title) } td.wide { (details) }
                            }
                        }
                    }
                    (text::omitted(rows.len(), EVENTS_MAX, "events, the latest"))
                }
            }
        }
    }
}
