//! Renders a history as one HTML page with inline SVG and CSS, and without scripts.
//!
//! The page knows no workload: it uses function names, serialized values, and the records of faults, phases
//! and node status. Every list, label and plot has a limit, so the size does not depend on the history.

mod anomalies;
mod chart;
mod events;
mod evidence;
mod latency;
mod leaders;
mod rate;
mod summary;
mod tables;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use maud::{DOCTYPE, PreEscaped, html};

use crate::checker::{self, Report};
use crate::history::operation::operations;
use crate::history::record::Record;
use crate::history::{History, HistoryError, Operation, Outcome};
use chart::Axis;
use events::Events;

/// Name of the page, next to the history.
pub const FILE_NAME: &str = "report.html";

/// Keeps the browser from running or loading anything, whatever the page contains.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

/// The outcomes in drawing order, with the names that serve as labels and CSS classes.
const OUTCOMES: [(Outcome, &str); 3] =
    [(Outcome::Ok, "ok"), (Outcome::Fail, "failed"), (Outcome::Unknown, "unknown")];

fn outcome_name(outcome: Outcome) -> &'static str {
    OUTCOMES.iter().find(|(known, _)| *known == outcome).map_or("", |(_, name)| name)
}

/// The well-formed part of a history, indexed for drawing.
struct Run<'a> {
    records: &'a [Record],
    /// In invocation order.
    operations: &'a [Operation],
    by_function: BTreeMap<&'static str, Vec<&'a Operation>>,
    events: Events<'a>,
    /// From the start to the last record.
    axis: Axis,
}

impl<'a> Run<'a> {
    fn new(records: &'a [Record], operations: &'a [Operation]) -> Self {
        let mut by_function: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for op in operations {
            by_function.entry(op.values.function()).or_default().push(op);
        }
        let end = records.last().map_or(0, |record| record.t);
        Self { records, operations, by_function, events: Events::new(records, end), axis: Axis::new(0, end) }
    }
}

/// Returns the records before the first one that is not well formed, and their operations.
fn well_formed(records: &[Record]) -> (&[Record], Vec<Operation>) {
    match operations(records) {
        Ok(found) => (records, found),
        Err(HistoryError::Rule { index, .. }) if index < records.len() as u64 => {
            well_formed(&records[..index as usize])
        }
        Err(_) => (&[], Vec::new()),
    }
}

/// Renders the page, given the checkers' report or the reason why the history could not be checked.
pub fn render(history: &History, checked: Result<&Report, &HistoryError>) -> String {
    let (records, operations) = well_formed(&history.records);
    let run = Run::new(records, &operations);
    let report = checked.ok();
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta http-equiv="Content-Security-Policy" content=(POLICY);
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (summary::verdict_name(report)) ": " (summary::title(&history.header)) }
                style { (PreEscaped(include_str!("style.css"))) }
            }
            body {
                (summary::section(history, &run, checked))
                @if let Some(report) = report { (anomalies::section(&run, &report.anomalies)) }
                (leaders::section(&run))
                (latency::section(&run))
                (rate::section(&run))
                (tables::operations(&run))
                @if let Some(report) = report { (tables::notes(&run, &report.notes)) }
                (tables::events(&run))
            }
        }
    };
    page.into_string()
}

/// Checks the history in `file` and writes its page to `out`, by default next to it. Succeeds whatever the
/// verdict; a damaged history is drawn up to the damage.
pub fn write_stored(file: &Path, out: Option<&Path>) -> anyhow::Result<ExitCode> {
    let out = out.map_or_else(|| file.with_file_name(FILE_NAME), Path::to_path_buf);
    let (history, damage) = History::read_prefix(file).map_err(|error| anyhow::anyhow!("{error}"))?;
    let identity = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    ensure!(identity(&out) != identity(file), "the report would replace the history {}", file.display());
    let checked = damage.map_or_else(|| checker::check(&history), Err);
    if let Err(error) = &checked {
        eprintln!("warning: the history cannot be checked: {error}");
    }
    let page = render(&history, checked.as_ref());
    let target = OpenOptions::new().write(true).create(true).truncate(true).open(&out);
    target
        .and_then(|mut target| target.write_all(page.as_bytes()))
        .with_context(|| format!("cannot write {}", out.display()))?;
    println!("report   {}", out.display());
    Ok(ExitCode::SUCCESS)
}
