//! Checks the queue offsets and ordering of deliveries.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `divergence` | a (queue, offset) always holds the same message, for every group |
//! | `duplicate-offset` | a message is stored once, at the offset returned to its producer |
//! | `order` | offsets in a queue respect the real-time order of sends; first deliveries are in offset order |

use std::collections::BTreeMap;

use super::{Anomaly, Delivered};
use crate::history::record::Operation as Values;
use crate::history::{Operation, Outcome};

/// (queue, offset)
type Place = (u32, u64);

/// Checks positions, the order of sends per queue, and the order of first deliveries per group and queue.
pub fn check(operations: &[Operation], deliveries: &[Delivered<'_>]) -> Vec<Anomaly> {
    let (places, mut findings) = places(deliveries);
    findings.extend(check_send_results(operations, &places));
    findings.extend(send_order(operations, &places));
    findings.extend(delivery_order(deliveries));
    findings
}

fn places<'a>(deliveries: &[Delivered<'a>]) -> (BTreeMap<&'a str, Place>, Vec<Anomaly>) {
    let mut by_mid: BTreeMap<&str, (Place, u64)> = BTreeMap::new();
    let mut by_position: BTreeMap<Place, (&str, u64)> = BTreeMap::new();
    let mut findings = Vec::new();
    for delivered in deliveries.iter().filter(|d| d.message.intact) {
        let mid = delivered.message.mid.as_str();
        let place = (delivered.message.queue, delivered.message.offset);
        let index = delivered.call.invoked;
        let (before, first) = *by_mid.entry(mid).or_insert((place, index));
        if before != place {
            let text = format!("{mid} was delivered from {} and from {}", describe(before), describe(place));
            findings.push(Anomaly::new("duplicate-offset", text, [first, index]));
        }
        let (other, first) = *by_position.entry(place).or_insert((mid, index));
        if other != mid {
            let text = format!("{} held {other} and then {mid}", describe(place));
            findings.push(Anomaly::new("divergence", text, [first, index]));
        }
    }
    (by_mid.into_iter().map(|(mid, (place, _))| (mid, place)).collect(), findings)
}

fn describe((queue, offset): Place) -> String {
    format!("queue {queue} offset {offset}")
}

/// Checks that each message was delivered from the position returned to its producer.
fn check_send_results(operations: &[Operation], places: &BTreeMap<&str, Place>) -> Vec<Anomaly> {
    let mut findings = Vec::new();
    for (call, mid, reported) in confirmed(operations) {
        let Some(place) = places.get(mid) else { continue };
        if reported.1 != place.1 || reported.0.is_some_and(|queue| queue != place.0) {
            let text = format!(
                "{mid} was acknowledged at offset {} and delivered from {}",
                reported.1,
                describe(*place)
            );
            findings.push(Anomaly::new("duplicate-offset", text, [call.invoked]));
        }
    }
    findings
}

fn confirmed(operations: &[Operation]) -> impl Iterator<Item = (&Operation, &str, (Option<u32>, u64))> {
    operations.iter().filter(|call| call.outcome == Outcome::Ok).filter_map(|call| match &call.values {
        Values::Send(send) => send.place.map(|place| (call, send.mid.as_str(), (place.queue, place.offset))),
        _ => None,
    })
}

/// Checks each send's offset against the largest one acknowledged in its queue before it was invoked.
fn send_order(operations: &[Operation], places: &BTreeMap<&str, Place>) -> Vec<Anomaly> {
    let mut queues: BTreeMap<u32, Vec<(&Operation, &str, u64)>> = BTreeMap::new();
    for (call, mid, reported) in confirmed(operations) {
        if let Some(queue) = reported.0.or_else(|| places.get(mid).map(|place| place.0)) {
            queues.entry(queue).or_default().push((call, mid, reported.1));
        }
    }
    let mut findings = Vec::new();
    for (queue, sends) in queues {
        let mut ended: Vec<_> = sends.iter().collect();
        ended.sort_by_key(|(call, ..)| call.end);
        let mut ended = ended.into_iter().peekable();
        let mut largest: Option<(&Operation, &str, u64)> = None;
        for (call, mid, offset) in &sends {
            while let Some(before) = ended.next_if(|(before, ..)| before.ended_before(call)) {
                if largest.is_none_or(|(_, _, most)| before.2 > most) {
                    largest = Some(*before);
                }
            }
            if let Some((before, other, most)) = largest
                && *offset <= most
            {
                let text = format!(
                    "queue {queue}: {mid} got offset {offset}, but {other}, acknowledged before it began, has {most}"
                );
                findings.push(Anomaly::new("order", text, [before.invoked, call.invoked]));
            }
        }
    }
    findings
}

/// Checks the order of first deliveries, both across and within responses.
fn delivery_order(deliveries: &[Delivered<'_>]) -> Vec<Anomaly> {
    let mut queues: BTreeMap<(&str, u32), Vec<Delivered<'_>>> = BTreeMap::new();
    for delivered in deliveries.iter().filter(|d| d.message.attempt == 1) {
        queues.entry((&delivered.receive.group, delivered.message.queue)).or_default().push(*delivered);
    }
    let mut findings = Vec::new();
    for ((group, queue), list) in queues {
        for (earlier, later) in inversions(&list) {
            let text = format!(
                "queue {queue}, {group}: offset {} was first delivered after offset {}",
                later.message.offset, earlier.message.offset
            );
            findings.push(Anomaly::new("order", text, [earlier.call.invoked, later.call.invoked]));
        }
    }
    findings
}

/// Returns pairs whose second delivery is definitely later but has no larger offset. `list` is in invocation
/// order.
fn inversions<'a>(list: &[Delivered<'a>]) -> Vec<(Delivered<'a>, Delivered<'a>)> {
    let mut pairs = Vec::new();
    let mut ended: Vec<_> = list.to_vec();
    ended.sort_by_key(Delivered::end);
    let mut ended = ended.into_iter().peekable();
    let mut largest: Option<Delivered<'_>> = None;
    for (at, delivered) in list.iter().enumerate() {
        while let Some(before) = ended.next_if(|before| before.call.ended_before(delivered.call)) {
            if largest.is_none_or(|most| before.message.offset > most.message.offset) {
                largest = Some(before);
            }
        }
        let before =
            at.checked_sub(1).map(|at| list[at]).filter(|d| d.call.invoked == delivered.call.invoked);
        for earlier in largest.into_iter().chain(before) {
            // A repeated attempt 1 of the same message is reported by the lease checker.
            if delivered.message.offset <= earlier.message.offset
                && delivered.message.mid != earlier.message.mid
            {
                pairs.push((earlier, *delivered));
            }
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use crate::checker::testing::{Script, names};

    #[test]
    fn rising_offsets_per_queue_are_valid() {
        let mut script = Script::new(&["g"]);
        script.sent("a", 0, 0).sent("b", 1, 0).sent("c", 0, 1);
        script.delivered("g", "a", 0, 0, 1).delivered("g", "b", 1, 0, 1).delivered("g", "c", 0, 1, 1);
        assert_eq!(names(&script), [""; 0]);
    }

    #[test]
    fn a_later_send_with_a_smaller_offset_is_reordered() {
        let mut script = Script::new(&["g"]);
        script.sent("a", 0, 5).sent("b", 0, 4);
        script.delivered("g", "b", 0, 4, 1).delivered("g", "a", 0, 5, 1);
        assert_eq!(names(&script), ["order"]);
    }

    #[test]
    fn concurrent_sends_may_get_any_order() {
        let mut script = Script::new(&["g"]);
        let first = script.begin_send("a");
        script.sent("b", 0, 4).end_send(first, "a", 0, 5).sent("c", 0, 6);
        for (mid, offset) in [("b", 4), ("a", 5), ("c", 6)] {
            script.delivered("g", mid, 0, offset, 1);
        }
        assert_eq!(names(&script), [""; 0]);
    }

    #[test]
    fn queue_is_inferred_from_the_delivery() {
        let mut script = Script::new(&["g"]);
        script.sent_somewhere("a", 5).sent_somewhere("b", 4);
        script.delivered("g", "b", 0, 4, 1).delivered("g", "a", 0, 5, 1);
        assert_eq!(names(&script), ["order"]);
    }

    #[test]
    fn two_messages_at_one_offset_diverge() {
        let mut script = Script::new(&["g", "h"]);
        script.sent("a", 0, 0).send_unknown("b").delivered("g", "a", 0, 0, 1).delivered("h", "a", 0, 0, 1);
        script.delivered("h", "b", 0, 0, 1);
        assert!(names(&script).contains(&"divergence"));
    }

    #[test]
    fn one_message_at_two_offsets_is_a_duplicate() {
        let mut script = Script::new(&["g"]);
        script.sent("a", 0, 0).delivered("g", "a", 0, 0, 1).pause_ms(20_000).delivered("g", "a", 0, 1, 2);
        assert_eq!(names(&script), ["duplicate-offset"]);
    }

    #[test]
    fn delivery_from_another_offset_than_acknowledged_is_found() {
        let mut script = Script::new(&["g"]);
        script.sent("a", 0, 0).delivered("g", "a", 0, 7, 1);
        assert_eq!(names(&script), ["duplicate-offset"]);
    }

    #[test]
    fn first_deliveries_rise() {
        let mut script = Script::new(&["g"]);
        script.sent("a", 0, 0).sent("b", 0, 1).delivered("g", "b", 0, 1, 1).delivered("g", "a", 0, 0, 1);
        assert_eq!(names(&script), ["order"]);
    }

    #[test]
    fn redeliveries_may_come_late() {
        let mut script = Script::new(&["g"]);
        script.sent("a", 0, 0).sent("b", 0, 1).receive_unknown("g").delivered("g", "b", 0, 1, 1);
        script.pause_ms(20_000).delivered("g", "a", 0, 0, 2);
        assert_eq!(names(&script), [""; 0]);
    }
}
