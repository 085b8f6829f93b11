//! Checks one topic of `tests/migration`, whose applications run while it moves between RocketMQ and RaftMQ.
//!
//! The anomalies are those of [`queue`], [`pending`] and [`fifo`], except `split`: a move changes the queue of
//! every message group. Delivery is at least once, so offsets, leases and attempts are not checked.

use std::collections::BTreeSet;

use super::{Checker, Findings, coverage, deliveries, fifo, pending, queue};
use crate::history::record::{Payload, Send};
use crate::history::{History, Operation, Outcome};

pub(super) const CHECKER: Checker =
    Checker { coverage: |_, _, _| Vec::new(), ..Checker::new("migration", &[], check) };

fn check(history: &History, operations: &[Operation]) -> Findings {
    let (groups, drained) = (&history.header.groups, coverage::drained(history));
    let sends = as_plain_sends(operations);
    let mut deliveries = deliveries(operations);
    let mut findings = Findings { notes: queue::notes(&sends, &deliveries), ..Findings::default() };
    findings.require("consumer groups", groups.len(), 1);
    findings.require("messages to deliver", sends.iter().filter(|op| op.outcome == Outcome::Ok).count(), 1);
    if !drained {
        findings.missing.push("the final drain did not finish: losses cannot be excluded".into());
    }
    findings.anomalies.extend(queue::check(&sends, &deliveries, groups, drained));
    findings.anomalies.extend(pending::check_deliveries(history, operations, &deliveries));
    if !history.header.faults.is_empty() {
        // A killed RocketMQ broker forgets its latest consumer offsets, so a consumer may go back.
        let mut seen = BTreeSet::new();
        deliveries.retain(|delivered| seen.insert((&delivered.receive.group, &delivered.message.mid)));
    }
    let order = fifo::check(operations, &deliveries, groups);
    findings.anomalies.extend(order.into_iter().filter(|anomaly| anomaly.name != "split"));
    findings
}

/// Returns the sends of every kind as plain ones. A half message counts as acknowledged only if it was committed.
fn as_plain_sends(operations: &[Operation]) -> Vec<Operation> {
    let committed: BTreeSet<&str> = operations
        .iter()
        .filter_map(|op| match &op.values {
            Payload::End(end) if end.commit && op.outcome == Outcome::Ok => Some(end.mid.as_str()),
            _ => None,
        })
        .collect();
    let as_plain = |op: &Operation| {
        let mid = op.values.sent()?;
        let is_half = matches!(&op.values, Payload::Hold(hold) if hold.due_ms.is_none());
        let outcome = if is_half && !committed.contains(mid) { Outcome::Unknown } else { op.outcome };
        Some(Operation { outcome, values: Payload::Send(Send::new(mid, None)), ..op.clone() })
    };
    operations.iter().filter_map(as_plain).collect()
}
