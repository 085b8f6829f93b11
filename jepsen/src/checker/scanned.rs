//! Checkers of the workloads that read all messages back by offset.

use super::{Checker, Findings, coverage, log, pending, script};
use crate::history::{History, Operation};

pub(super) const CHECKERS: &[Checker] = &[
    Checker::new("log", &["send", "pull", "bounds"], check_log),
    Checker::new("delay", &["hold", "pull"], |history, operations| check_pending(history, operations, false)),
    Checker::new("txn", &["hold", "end", "pull"], |history, operations| {
        check_pending(history, operations, true)
    }),
    Checker {
        // A script is covered when all its steps ran.
        coverage: |history, _, _| script::missing(history),
        ..Checker::new("script", &["send", "pull"], check_script)
    },
];

pub(super) fn check_log(history: &History, operations: &[Operation]) -> Findings {
    let mut findings = coverage::messages(history, operations);
    findings.missing.extend(log::missing(&script::scanners(history), operations));
    findings.notes.extend(log::notes(operations));
    findings.anomalies.extend(log::check(operations));
    findings
}

fn check_script(history: &History, operations: &[Operation]) -> Findings {
    Findings { shortfalls: Vec::new(), ..check_log(history, operations) }
}

fn check_pending(history: &History, operations: &[Operation], transactions: bool) -> Findings {
    let mut findings = coverage::messages(history, operations);
    if !coverage::drained(history) {
        findings.missing.push("pending messages were not drained: losses cannot be excluded".into());
    }
    findings.missing.extend(pending::missing_scans(history, operations));
    findings.shortfalls.extend(pending::missing_operations(history, operations, transactions));
    findings.notes.extend(pending::notes(history, operations));
    findings.anomalies.extend(pending::check(history, operations));
    findings
}
