//! Total-queue checker: every group receives all acknowledged messages and no unexpected ones.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `lost` | every acknowledged send is delivered to each group |
//! | `phantom` | every delivered message was sent |
//! | `aborted-read` | a definitely failed send is never delivered |
//! | `corrupt` | a delivered body equals the one sent |
//! | `resurrected` | a message is never redelivered to a group after a successful ack or forward |

use std::collections::{BTreeMap, BTreeSet};

use super::{Anomaly, Delivered};
use crate::history::consumers::ConsumerOp;
use crate::history::record::Payload;
use crate::history::{Operation, Outcome};

/// Returns one anomaly per violated guarantee and message. Losses are reported only if the run `drained`.
pub fn check(
    operations: &[Operation],
    deliveries: &[Delivered<'_>],
    groups: &[String],
    drained: bool,
) -> Vec<Anomaly> {
    let sends = sends(operations);
    let mut anomalies = unexpected_messages(&sends, deliveries);
    if drained {
        anomalies.extend(groups.iter().flat_map(|group| lost(&sends, deliveries, group)));
    }
    anomalies.extend(resurrected(operations, deliveries));
    anomalies
}

fn sends(operations: &[Operation]) -> BTreeMap<&str, &Operation> {
    operations
        .iter()
        .filter_map(|op| match &op.values {
            Payload::Send(send) => Some((send.mid.as_str(), op)),
            _ => None,
        })
        .collect()
}

fn unexpected_messages(sends: &BTreeMap<&str, &Operation>, deliveries: &[Delivered<'_>]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut reported = BTreeSet::new();
    for delivered in deliveries {
        let mid = delivered.message.mid.as_str();
        let at = delivered.op.invoked;
        let found = if !delivered.message.intact {
            Some(Anomaly::new("corrupt", format!("the body of {mid} differs from the one sent"), [at]))
        } else {
            match sends.get(mid) {
                None => Some(Anomaly::new("phantom", format!("{mid} was delivered, but never sent"), [at])),
                Some(send) if send.start > delivered.end() => {
                    let text = format!("{mid} was delivered before its send began");
                    Some(Anomaly::new("phantom", text, [send.invoked, at]))
                }
                Some(send) if send.outcome == Outcome::Fail => {
                    let text = format!("{mid} was delivered, but its send definitely failed");
                    Some(Anomaly::new("aborted-read", text, [send.invoked, at]))
                }
                Some(_) => None,
            }
        };
        if let Some(anomaly) = found
            && reported.insert((anomaly.name, mid))
        {
            anomalies.push(anomaly);
        }
    }
    anomalies
}

fn lost(sends: &BTreeMap<&str, &Operation>, deliveries: &[Delivered<'_>], group: &str) -> Vec<Anomaly> {
    let seen: BTreeSet<&str> =
        deliveries.iter().filter(|d| d.receive.group == group).map(|d| d.message.mid.as_str()).collect();
    let acknowledged: Vec<_> = sends.iter().filter(|(_, send)| send.outcome == Outcome::Ok).collect();
    let last_seen =
        acknowledged.iter().filter(|(mid, _)| seen.contains(**mid)).map(|(_, send)| send.end).max();
    let first_seen =
        acknowledged.iter().filter(|(mid, _)| seen.contains(**mid)).map(|(_, send)| send.end).min();
    acknowledged
        .iter()
        .filter(|(mid, _)| !seen.contains(**mid))
        .map(|(mid, send)| {
            let when = if first_seen.is_none_or(|first| send.end < first) {
                "before all"
            } else if last_seen.is_some_and(|last| send.end > last) {
                "after all"
            } else {
                "between"
            };
            let text = format!(
                "{mid} was acknowledged and never delivered to {group} (sent {when} delivered messages)"
            );
            Anomaly::new("lost", text, [send.invoked])
        })
        .collect()
}

fn resurrected(operations: &[Operation], deliveries: &[Delivered<'_>]) -> Vec<Anomaly> {
    let mut acked: BTreeMap<(&str, &str), &Operation> = BTreeMap::new();
    for op in operations.iter().filter(|op| op.outcome == Outcome::Ok) {
        if let Payload::Ack(ack) | Payload::Consumer(ConsumerOp::Forward(ack)) = &op.values {
            let first = acked.entry((&ack.group, &ack.mid)).or_insert(op);
            if op.end < first.end {
                *first = op;
            }
        }
    }
    let mut anomalies = Vec::new();
    for delivered in deliveries {
        let (group, mid) = delivered.key();
        if let Some(ack) = acked.get(&(group, mid))
            && ack.ended_before(delivered.op)
        {
            let text =
                format!("{mid} was delivered to {group} again after a successful {}", ack.values.function());
            anomalies.push(Anomaly::new("resurrected", text, [ack.invoked, delivered.op.invoked]));
        }
    }
    anomalies
}

/// Returns statistics on indeterminate sends and redeliveries.
pub fn notes(operations: &[Operation], deliveries: &[Delivered<'_>]) -> Vec<String> {
    let seen: BTreeSet<&str> = deliveries.iter().map(|d| d.message.mid.as_str()).collect();
    let unknown: Vec<_> =
        sends(operations).into_iter().filter(|(_, s)| s.outcome == Outcome::Unknown).collect();
    let appeared = unknown.iter().filter(|(mid, _)| seen.contains(mid)).count();
    let retried = |op: &&Operation| matches!(&op.values, Payload::Send(send) if send.retries > 0);
    let mut first = BTreeSet::new();
    let again = deliveries.iter().filter(|d| !first.insert(d.key())).count();
    vec![
        format!("sends with unknown outcome: {}, of these stored: {appeared}", unknown.len()),
        format!("sends retried after an unknown outcome: {}", operations.iter().filter(retried).count()),
        format!("deliveries: {}, of these repeated: {again}", deliveries.len()),
    ]
}

#[cfg(test)]
mod tests {
    use crate::checker::test_util::{HistoryBuilder, names};

    #[test]
    fn sent_delivered_and_acked_is_valid() {
        let mut builder = HistoryBuilder::new(&["g", "h"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).acked("g", "a").delivered("h", "a", 0, 0, 1);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn an_acknowledged_send_missing_in_one_group_is_lost() {
        let mut builder = HistoryBuilder::new(&["g", "h"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1);
        assert_eq!(names(&builder), ["lost"]);
        assert!(builder.anomalies()[0].text.contains("never delivered to h"));
    }

    #[test]
    fn losses_report_their_position_in_time() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).sent("b", 0, 1).sent("c", 0, 2).delivered("g", "b", 0, 1, 1);
        let texts: Vec<_> = builder.anomalies().into_iter().map(|anomaly| anomaly.text).collect();
        assert!(texts[0].contains("before all"), "{texts:?}");
        assert!(texts[1].contains("after all"), "{texts:?}");
    }

    #[test]
    fn losses_are_not_reported_without_a_drain() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).not_drained();
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn an_unknown_send_may_appear_late_or_never() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.send_unknown("a").send_unknown("b").delivered("g", "a", 0, 0, 1);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn a_failed_send_must_not_appear() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.send_failed("a").delivered("g", "a", 0, 0, 1);
        assert_eq!(names(&builder), ["aborted-read"]);
    }

    #[test]
    fn an_unsent_message_is_a_phantom() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).delivered("g", "zzz", 0, 1, 1);
        assert_eq!(names(&builder), ["phantom"]);
    }

    #[test]
    fn a_delivery_before_its_send_is_a_phantom() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.delivered("g", "a", 0, 0, 1).sent("a", 0, 0);
        assert_eq!(names(&builder), ["phantom"]);
    }

    #[test]
    fn a_broken_body_is_corrupt() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).corrupt_body();
        assert_eq!(names(&builder), ["corrupt"]);
    }

    #[test]
    fn an_acked_message_must_not_come_again() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).acked("g", "a");
        builder.pause_ms(60_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), ["resurrected"]);
    }

    #[test]
    fn an_ack_does_not_affect_another_group() {
        let mut builder = HistoryBuilder::new(&["g", "h"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).acked("g", "a").delivered("h", "a", 0, 0, 1);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn a_delivery_concurrent_with_the_ack_is_allowed() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).pause_ms(60_000);
        let open = builder.begin_receive("g");
        builder.acked("g", "a").end_receive(open, "g", "a", 0, 0, 2);
        assert_eq!(names(&builder), [""; 0]);
    }

    #[test]
    fn a_failed_or_unknown_ack_allows_redelivery() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).ack_unknown("g", "a").ack_failed("g", "a");
        builder.pause_ms(60_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&builder), [""; 0]);
    }
}
