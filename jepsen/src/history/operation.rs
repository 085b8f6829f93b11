//! Pairs invocations with completions and checks that a history is well formed.

use std::collections::{BTreeMap, BTreeSet};

use super::file::HistoryError;
use super::record::{self, Cause, Kind, Process, Record};

/// Outcome of an operation, as known to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect.
    Ok,
    /// It definitely had no effect.
    Fail,
    /// Indeterminate, which includes operations without a completion.
    Unknown,
}

/// A client operation.
#[derive(Debug, Clone, PartialEq)]
pub struct Operation {
    /// Client process.
    pub process: u64,
    /// Record index of the invocation.
    pub invoked: u64,
    /// Invocation time.
    pub start: u64,
    /// Completion time, if it completed.
    pub end: Option<u64>,
    /// Outcome.
    pub outcome: Outcome,
    /// Values of the completion, or of the invocation if there is none.
    pub values: record::Payload,
    /// The error, unless it succeeded.
    pub cause: Option<Cause>,
    /// Nodes contacted.
    pub nodes: Vec<String>,
}

impl Operation {
    /// Returns whether this operation completed before `other` was invoked.
    pub fn ended_before(&self, other: &Operation) -> bool {
        self.end.is_some_and(|end| end < other.start)
    }
}

/// Validates `records` and returns their operations in invocation order.
pub fn operations(records: &[Record]) -> Result<Vec<Operation>, HistoryError> {
    let mut found: Vec<Operation> = Vec::new();
    let mut open: BTreeMap<u64, usize> = BTreeMap::new();
    let mut retired: BTreeSet<u64> = BTreeSet::new();
    let mut time = 0;
    for (at, record) in (0u64..).zip(records) {
        if record.i != at {
            return Err(HistoryError::rule(at, format!("index {} where {at} was expected", record.i)));
        }
        if record.t < time {
            return Err(HistoryError::rule(at, format!("time falls from {time} to {}", record.t)));
        }
        time = record.t;
        let Process::Worker(process) = record.p else {
            if record.ty != Kind::Info {
                return Err(HistoryError::rule(at, "a role may only write info records"));
            }
            continue;
        };
        if retired.contains(&process) {
            return Err(HistoryError::rule(
                at,
                format!("process {process} is reused after an unknown outcome"),
            ));
        }
        if record.ty == Kind::Invoke {
            if open.insert(process, found.len()).is_some() {
                return Err(HistoryError::rule(at, format!("process {process} has two pending operations")));
            }
            found.push(begun(process, record));
            continue;
        }
        let Some(op) = open.remove(&process).map(|at| &mut found[at]) else {
            return Err(HistoryError::rule(
                at,
                format!("process {process} completes an operation that it did not invoke"),
            ));
        };
        if op.values.function() != record.op.function() {
            let problem = format!("{} ends a {}", record.op.function(), op.values.function());
            return Err(HistoryError::rule(at, problem));
        }
        op.end = Some(record.t);
        op.values = record.op.clone();
        op.cause = record.err.clone();
        op.nodes.clone_from(&record.n);
        op.outcome = match record.ty {
            Kind::Ok => Outcome::Ok,
            Kind::Fail => Outcome::Fail,
            Kind::Info | Kind::Invoke => {
                retired.insert(process);
                Outcome::Unknown
            }
        };
    }
    Ok(found)
}

fn begun(process: u64, record: &Record) -> Operation {
    Operation {
        process,
        invoked: record.i,
        start: record.t,
        end: None,
        outcome: Outcome::Unknown,
        values: record.op.clone(),
        cause: None,
        nodes: record.n.clone(),
    }
}

#[doc(hidden)]
pub use self::{Operation as Call, operations as calls};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::Send;

    fn record(i: u64, t: u64, p: u64, ty: Kind) -> Record {
        let op = record::Payload::Send(Send::new(format!("r-{p}-0"), None));
        Record { i, t, w: 0, p: Process::Worker(p), ty, op, n: vec![], err: None }
    }

    fn broken(records: &[Record]) -> String {
        operations(records).expect_err("the history breaks a rule").to_string()
    }

    #[test]
    fn pairs_operations_and_leaves_pending_ones_unknown() {
        let records =
            [record(0, 5, 1, Kind::Invoke), record(1, 6, 2, Kind::Invoke), record(2, 9, 1, Kind::Ok)];
        let operations = operations(&records).expect("well-formed history");
        assert_eq!(operations.len(), 2);
        assert_eq!((operations[0].outcome, operations[0].end), (Outcome::Ok, Some(9)));
        assert_eq!((operations[1].outcome, operations[1].end), (Outcome::Unknown, None));
    }

    #[test]
    fn a_process_number_is_never_used_after_info() {
        let records =
            [record(0, 1, 1, Kind::Invoke), record(1, 2, 1, Kind::Info), record(2, 3, 1, Kind::Invoke)];
        assert!(broken(&records).contains("reused after an unknown outcome"));
    }

    #[test]
    fn each_rule_is_checked() {
        assert!(broken(&[record(1, 1, 1, Kind::Invoke)]).contains("index 1 where 0"));
        assert!(broken(&[record(0, 4, 1, Kind::Invoke), record(1, 3, 1, Kind::Ok)]).contains("time falls"));
        assert!(broken(&[record(0, 1, 1, Kind::Ok)]).contains("did not invoke"));
        let twice = [record(0, 1, 1, Kind::Invoke), record(1, 2, 1, Kind::Invoke)];
        assert!(broken(&twice).contains("two pending operations"));
    }
}
