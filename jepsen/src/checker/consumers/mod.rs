//! Checkers for the state of consumer groups.

mod dead_letters;
mod locks;
mod offsets;
pub(super) mod repeats;

use std::time::Duration;

use super::Checker;
use crate::history::consumers::ConsumerOp;
use crate::history::record::Payload;
use crate::history::{Operation, Outcome};

const OFFSET_FUNCTIONS: &[&str] = &["send", "receive", "commit", "query"];

pub(super) const CHECKERS: &[Checker] = &[
    Checker::new("offset", OFFSET_FUNCTIONS, |history, operations| {
        offsets::check(history, operations, false)
    }),
    Checker::new("remoting-offset", OFFSET_FUNCTIONS, |history, operations| {
        offsets::check(history, operations, true)
    }),
    Checker {
        is_send: |op| matches!(op, Payload::Consumer(ConsumerOp::Lock(_) | ConsumerOp::Unlock(_))),
        ..Checker::new("remoting-lock", &["lock", "unlock"], locks::check)
    },
    Checker::new("dlq", &["send", "receive", "ack"], dead_letters::check),
];

/// Returns the operations on consumer state that may have taken effect, in invocation order.
pub(super) fn effective(operations: &[Operation]) -> impl Iterator<Item = (&Operation, &ConsumerOp)> {
    operations.iter().filter(|op| op.outcome != Outcome::Fail).filter_map(|op| match &op.values {
        Payload::Consumer(values) => Some((op, values)),
        _ => None,
    })
}

/// Returns the completion time, which is infinite for a pending operation.
fn end(op: &Operation) -> u64 {
    op.end.unwrap_or(u64::MAX)
}

const fn nanos(duration: Duration) -> u64 {
    duration.as_nanos() as u64
}
