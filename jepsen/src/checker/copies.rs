//! Finds the messages that were rightly stored in more than one broker group.
//!
//! A send goes to another broker group while its own has no quorum, and only the group that stored a message
//! recognizes its retry. A second copy is therefore allowed if all of the following hold:
//!
//! - The message has no message group, and its producer is not native.
//! - It was retried after an unknown outcome, at least once per extra copy.
//! - A broker could have found one of those groups without a quorum during the send or shortly before.
//!
//! Each such copy becomes a message of its own, with an indeterminate send. All other duplicates keep their
//! id, so that the checkers report them.

use std::collections::{BTreeMap, BTreeSet};

use super::deliveries;
use crate::history::record::{Fault, Payload, Record, Send};
use crate::history::{History, Operation, Outcome, queues};

/// A broker group that commits nothing under load for this long may lack a quorum.
const STALL_NS: u64 = 1_000_000_000;
/// Time for all brokers to learn that an outage has ended.
const RECOVERY_NS: u64 = 10_000_000_000;

/// The offset of each copy of a message, by the index of its broker group.
type Copies = BTreeMap<usize, u64>;

/// Renames the allowed copies to `MID@BROKER_GROUP` and returns their number.
pub fn separate(history: &History, operations: &mut Vec<Operation>) -> usize {
    let duplicated = duplicated(operations);
    let mut renamed: BTreeMap<(String, usize), String> = BTreeMap::new();
    for mut op in std::mem::take(operations) {
        if let Payload::Send(send) = &op.values
            && let Some(copies) = duplicated.get(&send.mid)
            && is_allowed(history, &op, send, copies)
        {
            let mut send = send.clone();
            // A response names no broker group, so only its offset tells which copy was acknowledged.
            let reported = |offset: u64| send.position.is_none_or(|position| position.offset == offset);
            let matching: Vec<usize> =
                copies.iter().filter(|(_, offset)| reported(**offset)).map(|(group, _)| *group).collect();
            for group in copies.keys().filter(|group| Some(*group) != matching.first()) {
                let mid = format!("{}@{}", send.mid, history.header.broker_groups[*group]);
                renamed.insert((send.mid.clone(), *group), mid.clone());
                let values = Payload::Send(Send::new(mid, None));
                operations.push(Operation { outcome: Outcome::Unknown, values, cause: None, ..op.clone() });
            }
            send.position = send.position.filter(|_| matching.len() == 1);
            op.values = Payload::Send(send);
        }
        operations.push(op);
    }
    let rename = |mid: &mut String, queue: u32| {
        if let Some(copy) = renamed.get(&(mid.clone(), queues::broker_group(queue))) {
            mid.clone_from(copy);
        }
    };
    for op in operations {
        match &mut op.values {
            Payload::Receive(receive) => {
                receive.messages.iter_mut().for_each(|message| rename(&mut message.mid, message.queue));
            }
            Payload::Ack(ack) => rename(&mut ack.mid, ack.queue.unwrap_or(0)),
            _ => {}
        }
    }
    renamed.len()
}

/// Returns the messages that were delivered from several broker groups.
fn duplicated(operations: &[Operation]) -> BTreeMap<String, Copies> {
    let mut stored: BTreeMap<&str, Copies> = BTreeMap::new();
    for delivered in deliveries(operations) {
        let copies = stored.entry(&delivered.message.mid).or_default();
        copies.insert(queues::broker_group(delivered.message.queue), delivered.message.offset);
    }
    let several = stored.into_iter().filter(|(_, copies)| copies.len() > 1);
    several.map(|(mid, copies)| (mid.to_owned(), copies)).collect()
}

fn is_allowed(history: &History, op: &Operation, send: &Send, copies: &Copies) -> bool {
    let names = copies.keys().map(|group| history.header.broker_groups.get(*group));
    let Some(names) = names.collect::<Option<Vec<_>>>() else { return false };
    let window = (op.start.saturating_sub(RECOVERY_NS), op.end.unwrap_or(u64::MAX));
    !send.native
        && send.message_group.is_none()
        && copies.len() <= 1 + send.retries as usize
        && (names.iter().any(|group| stalled(&history.records, group, window))
            || faulted(&history.records, &op.nodes, window))
}

/// Returns whether a stall of the broker group's commit index overlaps the interval.
fn stalled(records: &[Record], group: &str, (from, to): (u64, u64)) -> bool {
    let mut progress: Option<(u64, u64)> = None;
    for record in records {
        if let Payload::Status(status) = &record.op
            && status.group == group
            && progress.is_none_or(|(_, committed)| status.committed > committed)
        {
            let last = progress.replace((record.t, status.committed));
            if last.is_some_and(|(since, _)| since <= to && record.t >= from.max(since + STALL_NS)) {
                return true;
            }
        }
    }
    false
}

/// Returns whether a fault on one of `nodes` overlaps the interval. A broker that was cut off, paused or
/// restarted cannot tell whether the others kept a quorum.
fn faulted(records: &[Record], nodes: &[String], (from, to): (u64, u64)) -> bool {
    let mut active = BTreeSet::new();
    for record in records.iter().take_while(|record| record.t <= to) {
        if let Payload::Fault(fault) = &record.op
            && nodes.iter().any(|node| hits(fault, node))
        {
            match fault.step.as_str() {
                _ if record.t >= from => return true,
                "start" => active.insert(&fault.node),
                "stop" | "skip" => active.remove(&fault.node),
                _ => continue,
            };
        }
    }
    !active.is_empty()
}

/// Returns whether a fault affects a broker.
fn hits(fault: &Fault, broker: &str) -> bool {
    match fault.class.as_str() {
        _ if fault.node == "all" => true,
        // Every machine has one end of a slow link.
        "delay" => true,
        // These hit a whole machine, also when they are aimed at its name server.
        "cut" | "power" | "torn" | "combined" => fault.node.get(1..) == broker.get(1..),
        _ => fault.node == broker,
    }
}

#[cfg(test)]
mod tests {
    use crate::checker::test_util::{HistoryBuilder, names};
    use crate::history::record::{QueuePosition, Send};

    const DUPLICATE: &str = "duplicate-offset";

    /// A retried send that was acknowledged at offset 7.
    fn retried() -> Send {
        Send { retries: 1, ..Send::new("a", Some(QueuePosition { queue: None, offset: 7 })) }
    }

    fn cluster() -> HistoryBuilder {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.three_broker_groups();
        builder
    }

    fn after_stall(group: &str) -> HistoryBuilder {
        let mut builder = cluster();
        builder.committed(group, 1).pause_ms(3_000).committed(group, 2);
        builder
    }

    /// Sends, then delivers and acks one copy per (queue, offset).
    fn found(mut builder: HistoryBuilder, send: Send, copies: &[(u32, u64)]) -> Vec<&'static str> {
        builder.sent_as(send);
        for (queue, offset) in copies {
            builder.delivered("g", "a", *queue, *offset, 1).acked_in("g", "a", *queue);
        }
        names(&builder)
    }

    #[test]
    fn a_retry_during_an_outage_may_be_stored_in_two_broker_groups() {
        for copies in [[(0, 3), (1_000, 7)], [(0, 7), (1_000, 3)], [(0, 7), (1_000, 7)]] {
            assert_eq!(found(after_stall("broker-a"), retried(), &copies), [""; 0], "{copies:?}");
        }
    }

    #[test]
    fn a_fault_counts_only_on_a_broker_that_got_the_send() {
        for (node, allowed) in [("b1", true), ("all", true), ("b2", false), ("n1", false)] {
            let mut builder = cluster();
            builder.fault(node, "start").pause_ms(60_000);
            assert_eq!(found(builder, retried(), &[(0, 3), (1_000, 7)]).is_empty(), allowed, "{node}");
        }
    }

    #[test]
    fn a_copy_outside_an_outage_is_a_duplicate() {
        let mut healthy = cluster();
        healthy.committed("broker-a", 1).pause_ms(200).committed("broker-a", 2);
        let mut recovered = after_stall("broker-a");
        recovered.fault("b1", "start").fault("b1", "stop").pause_ms(11_000);
        for builder in [healthy, recovered, after_stall("broker-c")] {
            assert!(found(builder, retried(), &[(0, 3), (1_000, 7)]).contains(&DUPLICATE));
        }
    }

    #[test]
    fn an_outage_excuses_no_other_duplicate() {
        let two_groups: &[(u32, u64)] = &[(0, 3), (1_000, 7)];
        for (send, copies) in [
            (Send { retries: 0, ..retried() }, two_groups),
            (Send { native: true, ..retried() }, two_groups),
            (Send { message_group: Some("k".into()), ..retried() }, two_groups),
            (retried(), &[(0, 3), (1, 7)]),
            (retried(), &[(0, 3), (0, 4), (1_000, 7)]),
            (retried(), &[(0, 3), (1_000, 7), (2_000, 3)]),
        ] {
            let found = found(after_stall("broker-a"), send.clone(), copies);
            assert!(found.contains(&DUPLICATE), "{send:?} {copies:?}: {found:?}");
        }
    }

    #[test]
    fn a_copy_does_not_stand_in_for_the_acknowledged_message() {
        assert_eq!(found(after_stall("broker-a"), retried(), &[(0, 3)]), [DUPLICATE]);
        assert_eq!(found(after_stall("broker-a"), retried(), &[(0, 3), (1_000, 4)]), ["lost"]);
    }

    #[test]
    fn an_acked_copy_must_not_come_again() {
        let mut builder = after_stall("broker-a");
        builder.sent_as(retried()).delivered("g", "a", 1_000, 7, 1);
        builder.delivered("g", "a", 0, 3, 1).acked_in("g", "a", 0).pause_ms(20_000);
        assert_eq!(names(builder.delivered("g", "a", 1_000, 7, 2)), [""; 0]);
        assert_eq!(names(builder.delivered("g", "a", 0, 3, 2)), ["resurrected"]);
    }
}
