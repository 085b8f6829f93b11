//! Checks that a message's deliveries to a group do not overlap and have consecutive attempt numbers.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `lease-overlap` | a message is not redelivered before its invisible duration expires or it is nacked |
//! | `attempt` | a delivery's attempt number is one more than the deliveries before it |

use std::collections::BTreeMap;

use super::consumers::effective;
use super::{Anomaly, Delivered, by_message};
use crate::history::consumers::{ConsumerOp, Nack};
use crate::history::record::Payload;
use crate::history::{Operation, Outcome};

/// Clocks of different machines run at slightly different speeds.
const SLACK_NS: u64 = 100_000_000;

/// Returns only anomalies that no interleaving of the operations can explain.
pub fn check(operations: &[Operation], deliveries: &[Delivered<'_>]) -> Vec<Anomaly> {
    let (unseen, nacks) = (unseen_receives(operations), nacks(operations));
    let mut anomalies = Vec::new();
    for ((group, mid), list) in by_message(deliveries) {
        for pair in list.windows(2) {
            let is_nacked = |first: Delivered<'_>, second: Delivered<'_>| {
                let key = (group, first.message.queue, first.message.offset, first.message.attempt);
                nacks.get(&key).is_some_and(|start| *start < second.end())
            };
            if !is_nacked(pair[0], pair[1]) {
                anomalies.extend(overlap(group, mid, pair[0], pair[1]));
            }
        }
        let unseen = unseen.get(group).map_or(&[][..], Vec::as_slice);
        anomalies.extend(attempts(group, mid, &list, unseen));
    }
    anomalies
}

/// Returns the time until which a delivery is certainly invisible, unless it is nacked.
pub(super) fn invisible_until(delivered: Delivered<'_>) -> u64 {
    delivered.op.start.saturating_add(delivered.receive.invisible_ms * 1_000_000).saturating_sub(SLACK_NS)
}

/// Returns the start time of the first nack per group, queue, offset and attempt.
fn nacks(operations: &[Operation]) -> BTreeMap<(&str, u32, u64, u32), u64> {
    let mut map = BTreeMap::new();
    for (op, values) in effective(operations) {
        if let ConsumerOp::Nack(Nack { group, delivery }) = values {
            map.entry((group.as_str(), delivery.queue, delivery.offset, delivery.attempt))
                .or_insert(op.start);
        }
    }
    map
}

/// Returns, per group, the start times of indeterminate or truncated receives, which may have leased
/// messages.
fn unseen_receives(operations: &[Operation]) -> BTreeMap<&str, Vec<u64>> {
    let mut map: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for op in operations {
        if let Payload::Receive(receive) = &op.values
            && (op.outcome == Outcome::Unknown || (op.outcome == Outcome::Ok && receive.truncated))
        {
            map.entry(&receive.group).or_default().push(op.start);
        }
    }
    map
}

fn overlap(group: &str, mid: &str, first: Delivered<'_>, second: Delivered<'_>) -> Option<Anomaly> {
    let free = invisible_until(first);
    if second.end() >= free {
        return None;
    }
    let early = (free + SLACK_NS - second.end()) / 1_000_000;
    let text =
        format!("{mid} was redelivered to {group} {early} ms before its invisible duration could expire");
    Some(Anomaly::new("lease-overlap", text, [first.op.invoked, second.op.invoked]))
}

fn attempts(group: &str, mid: &str, list: &[Delivered<'_>], unseen: &[u64]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (at, delivered) in list.iter().enumerate() {
        let attempt = u64::from(delivered.message.attempt);
        let index = delivered.op.invoked;
        let earlier = list[..at].iter().filter(|d| d.op.ended_before(delivered.op));
        let least = 1 + earlier.map(|d| u64::from(d.message.attempt)).max().unwrap_or(0);
        // Any other delivery of this message may have come first, as may any receive with a lost response.
        let others = list.len() as u64 - 1;
        let unseen = unseen.iter().filter(|start| **start < delivered.end()).count() as u64;
        let most = 1 + others + unseen;
        if attempt < least || attempt > most {
            let text =
                format!("{mid} was delivered to {group} as attempt {attempt}, expected {least} to {most}");
            anomalies.push(Anomaly::new("attempt", text, [index]));
        }
        if let Some(same) = list[..at].iter().find(|d| d.message.attempt == delivered.message.attempt)
            && attempt >= least
        {
            let text = format!("{mid} was delivered to {group} twice as attempt {attempt}");
            anomalies.push(Anomaly::new("attempt", text, [same.op.invoked, index]));
        }
    }
    anomalies
}

#[cfg(test)]
mod tests {
    use crate::checker::test_util::{HistoryBuilder, names};

    #[test]
    fn redelivery_after_the_invisible_time_is_valid() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).pause_ms(10_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn redelivery_within_the_invisible_time_overlaps() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).pause_ms(5_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), ["lease-overlap"]);
    }

    #[test]
    fn invisible_duration_counts_from_the_invocation() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0);
        let open = builder.begin_receive("g");
        builder.pause_ms(9_000).end_receive(open, "g", "a", 0, 0, 1);
        builder.pause_ms(2_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn an_attempt_that_starts_again_at_one_is_found() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).pause_ms(20_000).delivered("g", "a", 0, 0, 1);
        assert_eq!(names(&builder), ["attempt"]);
    }

    #[test]
    fn a_skipped_attempt_is_found() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 3);
        assert_eq!(names(&builder), ["attempt"]);
    }

    #[test]
    fn an_unknown_receive_may_have_used_an_attempt() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).receive_unknown("g").pause_ms(20_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn a_truncated_response_may_have_used_an_attempt() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).receive_truncated("g").pause_ms(20_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn an_unknown_receive_of_another_group_explains_nothing() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).receive_unknown("h").pause_ms(20_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), ["attempt"]);
    }
}
