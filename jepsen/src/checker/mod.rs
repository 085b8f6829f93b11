//! Checkers: pure functions from a history to anomalies, without clocks, randomness or I/O.

pub mod availability;
pub mod clock;
mod consumers;
pub mod copies;
pub mod coverage;
mod dedup;
pub mod fifo;
mod high_water;
pub mod lease;
mod linearizable;
pub mod log;
mod meta;
mod migration;
pub mod monitor;
pub mod order;
pub mod pending;
pub mod queue;
mod received;
pub mod responses;
pub(crate) mod retain;
mod scanned;
pub mod script;
mod topic;
pub(crate) mod usage;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::history::record::{Delivery, Payload, Process, Receive};
use crate::history::{History, HistoryError, Operation, Outcome};

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Anomaly {
    /// Stable name: `lost`, `phantom`, `resurrected`, …
    pub name: &'static str,
    /// Human-readable description.
    pub text: String,
    /// Indices of the records that demonstrate it.
    pub records: Vec<u64>,
}

impl Anomaly {
    fn new(name: &'static str, text: impl Into<String>, records: impl Into<Vec<u64>>) -> Self {
        Self { name, text: text.into(), records: records.into() }
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} (records {:?})", self.name, self.text, self.records)
    }
}

/// Result of checking a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// No anomaly, with sufficient coverage and a completed recovery.
    Valid,
    /// At least one anomaly.
    Invalid,
    /// No anomaly, but insufficient coverage.
    Unknown,
}

/// Combined output of the checkers.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Overall result.
    pub verdict: Verdict,
    /// Anomalies.
    #[serde(rename = "findings")]
    pub anomalies: Vec<Anomaly>,
    /// Unmet coverage requirements, which make a run without anomalies `unknown`.
    pub missing: Vec<String>,
    /// Counts per function and outcome.
    pub counts: BTreeMap<String, u64>,
    /// Human-readable statistics on outages, faults and leader changes.
    pub notes: Vec<String>,
}

/// What the checker of a workload found.
#[derive(Debug, Default)]
struct Findings {
    anomalies: Vec<Anomaly>,
    /// Unmet coverage requirements that are known during the main phase, and that more load can meet.
    shortfalls: Vec<String>,
    /// The other unmet coverage requirements.
    missing: Vec<String>,
    notes: Vec<String>,
}

impl Findings {
    /// Notes how often the run did `what`, and requires it at least `least` times.
    fn require(&mut self, what: &str, count: usize, least: usize) {
        self.notes.push(format!("{what}: {count}"));
        self.shortfalls.extend(coverage::too_few(what, count, least));
    }
}

/// The checker of one workload. The checks that apply to all workloads run in addition.
#[derive(Debug)]
pub struct Checker {
    workload: &'static str,
    /// The functions that coverage and availability are measured on.
    pub functions: &'static [&'static str],
    /// Selects the operations that `--rate` paces, which count as planned sends.
    pub is_send: fn(&Payload) -> bool,
    /// Describes unmet coverage requirements on operations, faults and digests.
    coverage: fn(&History, &[Operation], &Checker) -> Vec<String>,
    check: fn(&History, &[Operation]) -> Findings,
}

impl Checker {
    /// Describes a checker with the usual coverage requirements, for a workload that paces messages.
    const fn new(
        workload: &'static str,
        functions: &'static [&'static str],
        check: fn(&History, &[Operation]) -> Findings,
    ) -> Self {
        Self { workload, functions, is_send: |op| op.sent().is_some(), coverage: coverage::missing, check }
    }

    /// Rejects unknown workloads, so that an unchecked history is never reported valid.
    pub fn named(workload: &str) -> Result<&'static Self, HistoryError> {
        const OTHERS: &[Checker] = &[
            meta::CHECKER,
            dedup::CHECKER,
            topic::CHECKER,
            retain::CHECKER,
            migration::CHECKER,
            // These check responses as they arrive, and record only what they find.
            Checker::new("contract", &[], |_, _| Findings::default()),
            Checker::new("stream", &[], |_, _| Findings::default()),
        ];
        let mut all =
            [received::CHECKERS, scanned::CHECKERS, consumers::CHECKERS, OTHERS].into_iter().flatten();
        all.find(|checker| checker.workload == workload).ok_or_else(|| HistoryError::Line {
            line: 1,
            problem: format!("no checker for the workload `{workload}`"),
        })
    }
}

/// Checks a history.
pub fn check(history: &History) -> Result<Report, HistoryError> {
    let checker = Checker::named(&history.header.workload)?;
    let operations = history.operations()?;
    let counts = counts(&operations);
    let mut findings = (checker.check)(history, &operations);
    usage::check(&history.records, &mut findings);
    let mut notes = availability::notes(&history.records, &operations, checker.functions);
    notes.extend(findings.notes);
    notes.extend(script::phases_with(&history.records, "note: ").map(|(note, _)| note.to_owned()));
    let mut missing = (checker.coverage)(history, &operations, checker);
    missing.extend(findings.shortfalls);
    missing.extend(findings.missing);
    let mut anomalies = findings.anomalies;
    anomalies.extend(script::check(&history.records));
    anomalies.extend(monitor::check(&history.records));
    anomalies.extend(responses::check(&operations));
    let verdict = match (anomalies.is_empty(), missing.is_empty()) {
        (false, _) => Verdict::Invalid,
        (true, true) => Verdict::Valid,
        (true, false) => Verdict::Unknown,
    };
    Ok(Report { verdict, anomalies, missing, counts, notes })
}

/// Describes the coverage that a history in its main phase still needs from the load.
pub fn shortfalls(history: &History) -> Result<Vec<String>, HistoryError> {
    let checker = Checker::named(&history.header.workload)?;
    let operations = history.operations()?;
    let mut shortfalls = coverage::missing_load(history, &operations, checker);
    shortfalls.extend((checker.check)(history, &operations).shortfalls);
    Ok(shortfalls)
}

/// Counts operations by function and outcome, with keys such as `send.ok`.
fn counts(operations: &[Operation]) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for op in operations {
        let outcome = match op.outcome {
            Outcome::Ok => "ok",
            Outcome::Fail => "fail",
            Outcome::Unknown => "info",
        };
        *counts.entry(format!("{}.{outcome}", op.values.function())).or_insert(0) += 1;
    }
    counts
}

/// A message delivered to a consumer group, with its receive operation.
#[derive(Debug, Clone, Copy)]
pub struct Delivered<'a> {
    /// The receive.
    pub op: &'a Operation,
    /// Its arguments.
    pub receive: &'a Receive,
    /// The message.
    pub message: &'a Delivery,
}

impl Delivered<'_> {
    /// Returns the completion time of the receive.
    pub fn end(&self) -> u64 {
        self.op.end.unwrap_or(u64::MAX)
    }

    fn key(&self) -> (&str, &str) {
        (&self.receive.group, &self.message.mid)
    }
}

/// Returns the deliveries of all successful receives, in invocation order.
fn deliveries(operations: &[Operation]) -> Vec<Delivered<'_>> {
    operations
        .iter()
        .filter(|op| op.outcome == Outcome::Ok)
        .filter_map(|op| match &op.values {
            Payload::Receive(receive) => Some((op, receive)),
            _ => None,
        })
        .flat_map(|(op, receive)| {
            receive.messages.iter().map(move |message| Delivered { op, receive, message })
        })
        .collect()
}

/// Groups deliveries by (group, message id), each sorted by completion time.
fn by_message<'a>(deliveries: &[Delivered<'a>]) -> BTreeMap<(&'a str, &'a str), Vec<Delivered<'a>>> {
    let mut map: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for delivered in deliveries {
        let key = (delivered.receive.group.as_str(), delivered.message.mid.as_str());
        map.entry(key).or_default().push(*delivered);
    }
    for list in map.values_mut() {
        list.sort_by_key(Delivered::end);
    }
    map
}

fn is_role(process: Process) -> bool {
    matches!(process, Process::Role(_))
}

#[cfg(test)]
pub(crate) mod test_util;

#[doc(hidden)]
pub use self::{Anomaly as Finding, pending as held};
