//! The top of the page: the verdict, the reasons for it, and how to repeat the run.

use maud::{Markup, html};

use super::Run;
use super::text::{self, TEXT_MAX};
use crate::checker::{Report, Verdict};
use crate::history::record::Header;
use crate::history::{History, HistoryError};

const COMMAND_MAX: usize = 4000;
const MISSING_MAX: usize = 100;

/// Names the verdict. A history without a report has none.
pub(super) fn verdict_name(report: Option<&Report>) -> &'static str {
    match report.map(|report| report.verdict) {
        Some(Verdict::Valid) => "valid",
        Some(Verdict::Invalid) => "invalid",
        Some(Verdict::Unknown) => "unknown",
        None => "unchecked",
    }
}

/// Names the run.
pub(super) fn title(header: &Header) -> String {
    format!("{}, seed {}", text::name(&header.workload), header.seed)
}

/// Draws the summary.
pub(super) fn section(history: &History, run: &Run, checked: Result<&Report, &HistoryError>) -> Markup {
    let header = &history.header;
    let verdict = verdict_name(checked.ok());
    let missing = checked.map_or(&[][..], |report| &report.missing);
    let facts = [
        ("Faults", header.faults.join(", ")),
        ("Topology", header.topology.clone()),
        ("Broker groups", header.broker_groups.join(", ")),
        ("Duration", text::duration(run.records.last().map_or(0, |record| record.t))),
        ("Operations", text::count(run.operations.len())),
        ("Build", header.build.clone()),
    ];
    html! {
        header #summary {
            h1 { span #verdict class=(verdict) { (verdict) } " " (title(header)) }
            p { (explanation(checked)) }
            @match history.footer.as_ref().map(|footer| footer.end.as_str()) {
                Some("complete") => {}
                Some(end) => { p.warning { "The run did not complete: " (text::clip(end, TEXT_MAX)) } }
                None => { p.warning { "The history has no footer: the run or the file was cut short." } }
            }
            (text::omitted(history.records.len(), run.records.len(), "records, from the first malformed one"))
            dl {
                @for (name, value) in facts.iter().filter(|(_, value)| !value.is_empty()) {
                    div { dt { (name) } dd { (text::clip(value, TEXT_MAX)) } }
                }
            }
            @if !header.command.is_empty() {
                dl { div {
                    dt { "Repeat with" }
                    dd { code #repeat { (text::clip(&header.command, COMMAND_MAX)) } }
                } }
            }
        }
        @if !missing.is_empty() {
            section #coverage {
                h2 { "Unmet coverage" }
                ul { @for line in missing.iter().take(MISSING_MAX) { li { (text::clip(line, TEXT_MAX)) } } }
                (text::omitted(missing.len(), MISSING_MAX, "requirements"))
            }
        }
    }
}

fn explanation(checked: Result<&Report, &HistoryError>) -> String {
    let report = match checked {
        Ok(report) => report,
        Err(error) => {
            let error = text::clip(&error.to_string(), TEXT_MAX);
            return format!("The history cannot be checked: {error}. The page shows its readable part.");
        }
    };
    match (report.verdict, report.anomalies.len()) {
        (Verdict::Valid, _) => "No anomaly was found, and coverage was sufficient.".into(),
        (Verdict::Unknown, _) => "No anomaly was found, but coverage was insufficient.".into(),
        (Verdict::Invalid, 1) => "1 anomaly was found.".into(),
        (Verdict::Invalid, count) => format!("{} anomalies were found.", text::count(count)),
    }
}
