//! Checks delayed and transactional messages. Offsets are checked by [`log`].
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `early` | a delayed message is not visible before its due time, by real time or a majority of clocks |
//! | `late` | without faults, it is visible within one second of its due time |
//! | `lost` | acknowledged messages that were not recalled, and committed ones, end up on every node |
//! | `resurrected` | a recalled message is never visible |
//! | `visible-early` | a half message is not visible before its commit |
//! | `visible-after-rollback` | a half message is never visible after a successful rollback |
//! | `double-resolution` | a commit and a rollback never both succeed |
//! | `checked-after-end` | an ended transaction is not checked |
//! | `unchecked` | an open transaction is checked |

use std::collections::{BTreeMap, BTreeSet};

use super::clock::Skews;
use super::{Anomaly, Delivered, coverage, log};
use crate::history::record::{Payload, Record};
use crate::history::{History, Operation, Outcome};

/// Grace period for a transaction check that was in flight when the transaction ended.
const IN_FLIGHT_NS: u64 = 2_000_000_000;
/// Maximum lateness of a delayed message without faults.
const LATE_MS_MAX: u64 = 1_000;

/// The operations on one message.
#[derive(Default)]
struct MessageHistory<'a> {
    send: Option<&'a Operation>,
    due_ms: Option<u64>,
    recalls: Vec<&'a Operation>,
    commits: Vec<&'a Operation>,
    rollbacks: Vec<&'a Operation>,
    /// (time, record index) of each transaction check.
    checks: Vec<(u64, u64)>,
    /// (completion time, record index, store time) of the first read that returned it.
    seen: Option<(u64, u64, u64)>,
}

fn ok<'a>(operations: &[&'a Operation]) -> Option<&'a Operation> {
    operations.iter().copied().filter(|op| op.outcome == Outcome::Ok).min_by_key(|op| op.end)
}

fn group_by_message<'a>(
    history: &'a History,
    operations: &'a [Operation],
) -> BTreeMap<&'a str, MessageHistory<'a>> {
    let mut messages: BTreeMap<&str, MessageHistory<'_>> = BTreeMap::new();
    for op in operations {
        match &op.values {
            Payload::Hold(hold) => {
                let message = messages.entry(&hold.mid).or_default();
                (message.send, message.due_ms) = (Some(op), hold.due_ms);
            }
            Payload::Recall(recall) => messages.entry(&recall.mid).or_default().recalls.push(op),
            Payload::End(end) => {
                let message = messages.entry(&end.mid).or_default();
                if end.commit { message.commits.push(op) } else { message.rollbacks.push(op) }
            }
            _ => {}
        }
    }
    for record in &history.records {
        if let Payload::Check(check) = &record.op {
            messages.entry(&check.mid).or_default().checks.push((record.t, record.i));
        }
    }
    for (mid, seen) in log::first_seen(operations) {
        messages.entry(mid).or_default().seen = Some(seen);
    }
    messages
}

/// Returns the anomalies of delayed and transactional messages.
pub fn check(history: &History, operations: &[Operation]) -> Vec<Anomaly> {
    let mut anomalies = log::check(operations);
    let scans = log::complete_scans(operations);
    let skews = Skews::from_history(history);
    for (mid, message) in group_by_message(history, operations) {
        let Some(send) = message.send else { continue };
        anomalies.extend(check_visibility(mid, &message, history, &skews));
        anomalies.extend(lost((mid, send), &message, &scans));
        if let (Some(due_ms), Some(seen)) = (message.due_ms, message.seen)
            && history.header.faults.is_empty()
        {
            let reported = send.end.map_or(due_ms, |end| skews.real_ms(end)).max(due_ms);
            if seen.2 > reported + LATE_MS_MAX {
                let text = format!("{mid} became visible {} ms late", seen.2 - reported);
                anomalies.push(Anomaly::new("late", text, [send.invoked, seen.1]));
            }
        }
    }
    anomalies
}

/// Checks when messages became visible to consumers, in a history without pulls. Does not look for losses.
pub(super) fn check_deliveries(
    history: &History,
    operations: &[Operation],
    deliveries: &[Delivered<'_>],
) -> Vec<Anomaly> {
    let skews = Skews::from_history(history);
    let mut messages = group_by_message(history, operations);
    for delivered in deliveries {
        if let Some(message) = messages.get_mut(delivered.message.mid.as_str()) {
            let seen = (delivered.end(), delivered.op.invoked, skews.real_ms(delivered.end()));
            message.seen = Some(message.seen.map_or(seen, |earlier| earlier.min(seen)));
        }
    }
    messages.iter().flat_map(|(mid, message)| check_visibility(mid, message, history, &skews)).collect()
}

fn check_visibility(
    mid: &str,
    message: &MessageHistory<'_>,
    history: &History,
    skews: &Skews,
) -> Vec<Anomaly> {
    match (message.send, message.due_ms) {
        (Some(send), Some(due_ms)) => check_delayed((mid, send, due_ms), message, skews),
        (Some(send), None) => check_transaction((mid, send), message, &history.records),
        (None, _) => Vec::new(),
    }
}

fn check_delayed(
    (mid, send, due_ms): (&str, &Operation, u64),
    message: &MessageHistory<'_>,
    skews: &Skews,
) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let Some((end, record, store_time)) = message.seen else { return anomalies };
    // Check against both the broker's clock and the reader's, which a majority may have outrun.
    let read_ms = skews.latest_due_ms(end);
    if store_time < due_ms || read_ms < due_ms {
        let text = format!("{mid} is due at {due_ms}, but was stored at {store_time} and read by {read_ms}");
        anomalies.push(Anomaly::new("early", text, [send.invoked, record]));
    }
    if let Some(recall) = ok(&message.recalls) {
        let text = format!("{mid} is visible after its recall");
        anomalies.push(Anomaly::new("resurrected", text, [recall.invoked, record]));
    }
    anomalies
}

fn check_transaction(
    (mid, send): (&str, &Operation),
    message: &MessageHistory<'_>,
    records: &[Record],
) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let (committed, rolled_back) = (ok(&message.commits), ok(&message.rollbacks));
    if let Some((end, record, _)) = message.seen {
        if !message.commits.iter().any(|commit| commit.start <= end) {
            let text = format!("{mid} was visible before its commit");
            anomalies.push(Anomaly::new("visible-early", text, [send.invoked, record]));
        }
        if let Some(rollback) = rolled_back {
            let text = format!("{mid} is visible after its rollback");
            anomalies.push(Anomaly::new("visible-after-rollback", text, [rollback.invoked, record]));
        }
    }
    if let Some((commit, rollback)) = committed.zip(rolled_back) {
        let text = format!("{mid} was committed and rolled back, both with OK");
        anomalies.push(Anomaly::new("double-resolution", text, [commit.invoked, rollback.invoked]));
    }
    let ended = [committed, rolled_back].into_iter().flatten().min_by_key(|end| end.end);
    if let Some((op, end)) = ended.and_then(|op| Some((op, op.end?)))
        && let Some((_, record)) = message
            .checks
            .iter()
            .find(|(time, _)| *time > end + IN_FLIGHT_NS && !fault_nearby(records, (end, *time)))
    {
        let text = format!("transaction {mid} was checked after it ended");
        anomalies.push(Anomaly::new("checked-after-end", text, [op.invoked, *record]));
    }
    let over =
        records.iter().any(|record| matches!(&record.op, Payload::Phase(phase) if phase.name == "drained"));
    // An indeterminate request may have ended the transaction; a commit did only if the message is visible.
    let unknown = |ends: &[&Operation]| ends.iter().any(|end| end.outcome == Outcome::Unknown);
    let maybe_ended = unknown(&message.rollbacks) || (unknown(&message.commits) && message.seen.is_some());
    let open = ended.is_none() && !maybe_ended;
    if over && send.outcome == Outcome::Ok && open && message.checks.is_empty() {
        let text = format!("transaction {mid} was neither ended nor checked");
        anomalies.push(Anomaly::new("unchecked", text, [send.invoked]));
    }
    anomalies
}

/// Returns whether a fault was active in or shortly before the interval, which may have delayed a check.
fn fault_nearby(records: &[Record], (from, to): (u64, u64)) -> bool {
    let mut active: BTreeSet<(&str, &str)> = BTreeSet::new();
    for record in records.iter().take_while(|record| record.t <= to) {
        if let Payload::Fault(fault) = &record.op {
            let key = (fault.class.as_str(), fault.node.as_str());
            match fault.step.as_str() {
                "start" => {
                    active.insert(key);
                }
                "stop" | "skip" => {
                    active.remove(&key);
                }
                _ => {}
            }
            if record.t + IN_FLIGHT_NS >= from {
                return true;
            }
        }
    }
    !active.is_empty()
}

/// (start time, a record index, message ids) of each node's complete scan.
type Scans<'a> = BTreeMap<&'a str, (u64, u64, BTreeSet<&'a str>)>;

fn lost((mid, send): (&str, &Operation), message: &MessageHistory<'_>, scans: &Scans<'_>) -> Option<Anomaly> {
    // The operation after which the message must be present.
    let required_by = match message.due_ms {
        Some(_) if send.outcome == Outcome::Ok => {
            // A definitely failed recall has no effect.
            let not_recalled = message.recalls.iter().all(|recall| recall.outcome == Outcome::Fail);
            not_recalled.then_some(send)?
        }
        Some(_) => return None,
        None => ok(&message.commits)?,
    };
    let lacking = scans
        .iter()
        .find(|(_, (start, _, mids))| required_by.end.is_some_and(|end| end < *start) && !mids.contains(mid));
    lacking.map(|(node, (_, record, _))| {
        Anomaly::new("lost", format!("{mid} is missing on {node}"), [required_by.invoked, *record])
    })
}

/// Describes the incomplete scans.
pub fn missing_scans(history: &History, operations: &[Operation]) -> Vec<String> {
    let scans = log::complete_scans(operations);
    let nodes = history.header.scanners.iter().filter(|node| !scans.contains_key(node.as_str()));
    nodes.map(|node| format!("not every queue was read through {node}: losses cannot be excluded")).collect()
}

/// Describes each kind of operation that was too rare.
pub fn missing_operations(history: &History, operations: &[Operation], transactions: bool) -> Vec<String> {
    let count = |wanted: fn(&Payload) -> bool| {
        operations.iter().filter(|op| op.outcome == Outcome::Ok && wanted(&op.values)).count()
    };
    let checks = history.records.iter().filter(|record| matches!(record.op, Payload::Check(_))).count();
    let kinds = if transactions {
        vec![
            ("commits", count(|values| matches!(values, Payload::End(end) if end.commit))),
            ("rollbacks", count(|values| matches!(values, Payload::End(end) if !end.commit))),
            ("transaction checks", checks),
        ]
    } else {
        vec![("recalls", count(|values| matches!(values, Payload::Recall(_))))]
    };
    kinds.into_iter().filter_map(|(kind, count)| coverage::too_few(kind, count, 10)).collect()
}

/// Returns statistics for the summary.
pub fn notes(history: &History, operations: &[Operation]) -> Vec<String> {
    let messages = group_by_message(history, operations);
    let skews = Skews::from_history(history);
    let visible = messages.values().filter(|message| message.seen.is_some()).count();
    let mut late: Vec<u64> = messages
        .values()
        .filter_map(|message| {
            let (due, send) = (message.due_ms?, message.send?);
            let reported = send.end.map_or(due, |end| skews.real_ms(end)).max(due);
            Some(message.seen?.2.saturating_sub(reported))
        })
        .collect();
    late.sort_unstable();
    let mut notes =
        vec![format!("messages sent as pending: {}, of these visible: {visible}", messages.len())];
    // Store times say nothing about lateness once a leader's clock has been ahead.
    let clocks_agree = history.header.faults.iter().all(|class| class != "clock");
    if let (Some(median), Some(max), true) = (late.get(late.len() / 2), late.last(), clocks_agree) {
        let over = late.iter().filter(|late| **late > LATE_MS_MAX).count();
        notes.push(format!("visible after due time: median {median} ms, max {max} ms; {over} over a second"));
    }
    let checks: usize = messages.values().map(|message| message.checks.len()).sum();
    if checks > 0 {
        notes.push(format!("transaction checks: {checks}"));
    }
    notes
}
