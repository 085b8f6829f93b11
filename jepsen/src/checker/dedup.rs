//! Checks retried sends. The attempts of each message are merged into one send for the log checker, which finds
//! second copies and messages that were mistaken for duplicates.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `duplicate-offset` | all acknowledged attempts of a message return the same offset |
//! | `fenced-write` | once a producer's newer epoch is stored, nothing of an older one is stored or acknowledged |
//! | `false-rejection` | `older-epoch` needs a newer epoch, and `below-floor` a higher floor |
//! | `lost` | as in the log checker, for the messages whose queue the broker chose |

use std::collections::BTreeMap;

use super::high_water::HighWater;
use super::{Anomaly, Checker, Findings, coverage, log, scanned};
use crate::history::record::{Payload, QueuePosition, Send};
use crate::history::topics::{Produce, Reason, Sequence, TopicOp};
use crate::history::{History, Operation, Outcome, queues};

/// Minimum number of acknowledged retries of a stored message, for each kind of producer.
const REPEATS: usize = 10;

pub(super) const CHECKER: Checker = Checker {
    is_send: |op| matches!(op, Payload::Topic(TopicOp::Produce(_))),
    ..Checker::new("dedup", &["produce"], check)
};

type Attempt<'a> = (&'a Operation, &'a Produce);
/// The queue and offset at which each message was read.
type Positions<'a> = BTreeMap<&'a str, (u32, u64)>;

fn check(history: &History, operations: &[Operation]) -> Findings {
    let (mut attempts, mut merged, mut positions) = (Vec::new(), Vec::new(), Positions::new());
    let mut messages: BTreeMap<&str, Vec<Attempt<'_>>> = BTreeMap::new();
    for op in operations {
        match &op.values {
            Payload::Topic(TopicOp::Produce(produce)) => {
                attempts.extend((op.outcome != Outcome::Fail).then_some((op, produce)));
                messages.entry(&produce.mid).or_default().push((op, produce));
            }
            Payload::Pull(pull) => {
                let records = pull.response.iter().flat_map(|response| &response.records);
                positions.extend(records.map(|record| (record.mid.as_str(), (pull.queue, record.offset))));
                merged.push(op.clone());
            }
            _ => {}
        }
    }
    merged.extend(messages.values().filter_map(|attempts| merge(attempts, &positions)));
    merged.sort_by_key(|op| op.invoked);
    let mut findings = scanned::check_log(history, &merged);
    // Only the final scan reads this workload's messages.
    findings.missing.append(&mut findings.shortfalls);
    let scans = log::complete_scans(operations);
    for (mid, attempts) in &messages {
        let mut acknowledged =
            attempts.iter().filter_map(|(op, produce)| Some((*op, produce.offset?, produce)));
        let Some((first, offset, produce)) = acknowledged.next() else { continue };
        if let Some((retry, other, _)) = acknowledged.find(|(_, other, _)| *other != offset) {
            let text = format!("{mid} was acknowledged at offset {offset}, and its retry at {other}");
            findings.anomalies.push(Anomaly::new("duplicate-offset", text, [first.invoked, retry.invoked]));
        }
        let scan = scans.iter().find(|(_, (start, ..))| first.end < Some(*start));
        if let Some((node, (_, record, _))) =
            scan.filter(|_| produce.sequence.is_none() && !positions.contains_key(mid))
        {
            let text = format!("{mid} was acknowledged and is not on {node}");
            findings.anomalies.push(Anomaly::new("lost", text, [first.invoked, *record]));
        }
    }
    findings.anomalies.extend(fenced_writes(&attempts, &positions));
    findings.anomalies.extend(false_rejections(&attempts));
    cover(history, &messages, &mut findings);
    findings
}

/// Returns one send that lasts from the first attempt that may have stored the message to the first acknowledgment.
fn merge(attempts: &[Attempt<'_>], positions: &Positions<'_>) -> Option<Operation> {
    let (first, produce) = attempts.iter().find(|(op, _)| op.outcome != Outcome::Fail).or(attempts.first())?;
    let mut merged = Operation { values: Payload::Send(Send::new(&produce.mid, None)), ..(*first).clone() };
    let Some((op, offset)) = attempts.iter().find_map(|(op, produce)| Some((op, produce.offset?))) else {
        return Some(merged);
    };
    let queue =
        produce.sequence.map(|_| produce.queue).or(positions.get(produce.mid.as_str()).map(|at| at.0));
    let position = queue.map(|queue| QueuePosition { queue: Some(queue), offset });
    (merged.outcome, merged.end) = (Outcome::Ok, op.end);
    merged.values = Payload::Send(Send::new(&produce.mid, position));
    Some(merged)
}

/// Returns the native attempts with their producer id and broker group, which have one epoch at a time.
fn native<'a>(
    attempts: &[Attempt<'a>],
) -> impl Iterator<Item = (Attempt<'a>, (u64, usize), Sequence)> + Clone {
    attempts.iter().filter_map(|attempt @ (_, produce)| {
        let sequence = produce.sequence?;
        Some((*attempt, (sequence.producer, queues::broker_group(produce.queue)), sequence))
    })
}

fn fenced_writes(attempts: &[Attempt<'_>], positions: &Positions<'_>) -> Vec<Anomaly> {
    let acknowledged = native(attempts).filter(|((op, _), ..)| op.outcome == Outcome::Ok);
    let epochs = HighWater::new(
        acknowledged.map(|((op, _), producer, sequence)| (producer, op, sequence.epoch.into())),
    );
    let (mut stored, mut anomalies) = (BTreeMap::new(), BTreeMap::new());
    let mut report = |mid, epoch, newer: u64, records: [u64; 2]| {
        let text = format!("{mid} of epoch {epoch} was accepted after epoch {newer}");
        anomalies.entry(mid).or_insert(Anomaly::new("fenced-write", text, records));
    };
    for ((op, produce), producer, Sequence { epoch, .. }) in native(attempts) {
        let mid = produce.mid.as_str();
        let position = positions.get(mid).map(|position| (producer, *position));
        let is_first = position.is_some_and(|position| !stored.contains_key(&position));
        stored.extend(position.filter(|_| is_first).map(|position| (position, (mid, epoch, op.invoked))));
        if let Some(newer) =
            epochs.above(&producer, op, epoch.into()).filter(|_| is_first || op.outcome == Outcome::Ok)
        {
            report(mid, epoch, newer.value, [newer.record, op.invoked]);
        }
    }
    // Offsets also order the attempts that overlap.
    for (((producer, (queue, _)), before), (next, (mid, epoch, record))) in
        stored.iter().zip(stored.iter().skip(1))
    {
        if (*producer, *queue) == (next.0, next.1.0) && *epoch < before.1 {
            report(mid, *epoch, before.1.into(), [before.2, *record]);
        }
    }
    anomalies.into_values().collect()
}

fn false_rejections(attempts: &[Attempt<'_>]) -> Vec<Anomaly> {
    let mut first_use = BTreeMap::new();
    for ((op, _), producer, sequence) in native(attempts) {
        first_use.entry((producer, u64::from(sequence.epoch), sequence.floor)).or_insert(op);
    }
    let anomalies = native(attempts).filter_map(|((op, produce), producer, sequence)| {
        let (epoch, number) = (u64::from(sequence.epoch), sequence.number);
        let (causes, missing) = match produce.reason? {
            Reason::OlderEpoch => ((producer, epoch + 1, 0)..=(producer, u64::MAX, u64::MAX), "newer epoch"),
            Reason::BelowFloor => {
                ((producer, epoch, number.saturating_add(1))..=(producer, epoch, u64::MAX), "higher floor")
            }
        };
        first_use.range(causes).all(|(_, cause)| op.ended_before(cause)).then(|| {
            let text = format!(
                "{} (epoch {epoch}, sequence {number}) was turned away without a {missing}",
                produce.mid
            );
            Anomaly::new("false-rejection", text, [op.invoked])
        })
    });
    anomalies.collect()
}

/// Requires recognized retries, also across a leader change, and fenced sends.
fn cover(history: &History, messages: &BTreeMap<&str, Vec<Attempt<'_>>>, findings: &mut Findings) {
    let mut elections: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    for record in &history.records {
        if let Payload::Status(status) = &record.op
            && status.leads
        {
            elections.entry((&status.group, status.term)).or_insert(record.t);
        }
    }
    let (mut repeats, mut across, mut fenced) = ([0, 0], 0, 0);
    for attempts in messages.values() {
        fenced += attempts.iter().filter(|(_, produce)| produce.reason == Some(Reason::OlderEpoch)).count();
        let mut acknowledged = attempts.iter().filter(|(op, _)| op.outcome == Outcome::Ok);
        let (Some((first, produce)), Some((last, _))) = (acknowledged.next(), acknowledged.next_back())
        else {
            continue;
        };
        repeats[usize::from(produce.sequence.is_some())] += 1;
        let group =
            history.header.broker_groups.get(queues::broker_group(produce.queue)).map_or("", String::as_str);
        let mut elected = elections.range((group, 0)..=(group, u64::MAX)).skip(1);
        across += usize::from(elected.any(|(_, time)| first.end < Some(*time) && *time < last.start));
    }
    let failovers = usize::from(coverage::leader_changes(&history.records) >= coverage::LEADER_CHANGES);
    for (count, least, what) in [
        (repeats[0], REPEATS, "messages of ordinary clients acknowledged twice"),
        (repeats[1], REPEATS, "messages of native producers acknowledged twice"),
        (across, failovers, "messages acknowledged before and after a leader change"),
        (fenced, 1, "attempts fenced by a newer epoch"),
    ] {
        findings.require(what, count, least);
    }
}
