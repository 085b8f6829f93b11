//! Checks that a receive that is repeated with the same attempt id gets the same deliveries (`repeat-differs`).
//!
//! It may get further messages. Around an election it may also get none at all, from a deposed leader.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{effective, nanos};
use crate::checker::{Anomaly, Findings, deliveries, lease};
use crate::history::consumers::{ConsumerOp, Repeat};
use crate::history::record::Payload;
use crate::history::{History, Operation, Outcome};

/// Longest time between the report of an election and a response of the deposed leader, which may have been paused.
const DEPOSED_NS: u64 = nanos(Duration::from_secs(10));

/// Returns the times at which the leaders of each broker group's later terms were first seen.
fn elections(history: &History) -> Vec<u64> {
    let (mut terms, mut times) = (BTreeMap::new(), Vec::new());
    for record in &history.records {
        if let Payload::Status(status) = &record.op
            && status.leads
            && status.group != "name"
        {
            let term = terms.entry(&status.group).or_insert(status.term);
            if status.term > *term {
                *term = status.term;
                times.push(record.t);
            }
        }
    }
    times
}

/// Adds the anomalies and counts of the repeated receives.
pub(in crate::checker) fn check(history: &History, operations: &[Operation], findings: &mut Findings) {
    let (elections, mut excused) = (elections(history), 0);
    let by_attempt = deliveries(operations).into_iter().map(|first| {
        ((first.receive.group.as_str(), first.message.mid.as_str(), first.message.attempt), first)
    });
    let (by_attempt, mut issued, mut checked) = (BTreeMap::from_iter(by_attempt), 0, 0);
    for (op, values) in effective(operations) {
        let ConsumerOp::Repeat(Repeat { first, receive }) = values else { continue };
        issued += 1;
        let original = first.first().and_then(|one| by_attempt.get(&(&receive.group, &one.mid, one.attempt)));
        let Some(original) = original.filter(|original| op.end < Some(lease::invisible_until(**original)))
        else {
            continue;
        };
        if op.outcome != Outcome::Ok {
            continue;
        }
        if receive.messages.is_empty() && elections.iter().any(|at| at.abs_diff(op.start) <= DEPOSED_NS) {
            excused += 1;
            continue;
        }
        checked += 1;
        if let Some(missing) = first.iter().find(|delivery| !receive.messages.contains(delivery)) {
            let text = format!("a repeated receive of {} did not get {} again", receive.group, missing.mid);
            findings.anomalies.push(Anomaly::new("repeat-differs", text, [original.op.invoked, op.invoked]));
        }
    }
    // Histories of earlier releases have no repeated receives. Otherwise, at most half may be excused.
    findings.require("repeated receives with messages", checked, excused.max(usize::from(issued > 0)));
}

/// Turns each repeated receive into a receive of only its additional deliveries.
pub(in crate::checker) fn flatten(operations: &mut [Operation]) {
    for op in operations {
        if let Payload::Consumer(ConsumerOp::Repeat(Repeat { first, receive })) = &op.values {
            let mut receive = receive.clone();
            receive.messages.retain(|delivery| !first.contains(delivery));
            op.values = Payload::Receive(receive);
        }
    }
}
