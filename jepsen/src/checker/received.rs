//! Checkers of the workloads whose consumer groups receive all messages.

use super::consumers::repeats;
use super::{Checker, Findings, copies, coverage, deliveries, fifo, lease, order, queue};
use crate::history::{History, Operation};

const FUNCTIONS: &[&str] = &["send", "receive", "ack"];

pub(super) const CHECKERS: &[Checker] = &[
    Checker::new("queue", FUNCTIONS, |history, operations| check(history, operations, false)),
    Checker::new("fifo", FUNCTIONS, |history, operations| check(history, operations, true)),
];

fn check(history: &History, operations: &[Operation], is_fifo: bool) -> Findings {
    let mut findings = coverage::messages(history, operations);
    if is_fifo {
        repeats::check(history, operations, &mut findings);
    }
    let Findings { mut anomalies, shortfalls, mut missing, mut notes } = findings;
    let mut operations = operations.to_vec();
    repeats::flatten(&mut operations);
    let copies = copies::separate(history, &mut operations);
    if copies > 0 {
        notes.push(format!("retries stored in a second broker group during an outage: {copies}"));
    }
    let deliveries = deliveries(&operations);
    let drained = coverage::drained(history);
    if !drained {
        missing.push("the final drain did not finish: losses cannot be excluded".into());
    }
    notes.extend(queue::notes(&operations, &deliveries));
    anomalies.extend(queue::check(&operations, &deliveries, &history.header.groups, drained));
    anomalies.extend(lease::check(&operations, &deliveries));
    anomalies.extend(order::check(&operations, &deliveries));
    anomalies.extend(if is_fifo {
        fifo::check(&operations, &deliveries, &history.header.groups)
    } else {
        order::delivery_order(&deliveries)
    });
    Findings { anomalies, shortfalls, missing, notes }
}
