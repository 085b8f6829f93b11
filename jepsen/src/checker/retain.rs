//! Checks retention. The log checker finds holes and losses in what is kept.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `min-offset-falls` | the leader's min offset is never below one that any member showed earlier |
//! | `dropped-early` | a message is kept for the retention period, until two clocks are wrong at once |
//! | `divergence` | all members end with the same min offsets and skipped counts |
//! | `skipped-count` | a consumer group's skipped count is the number of messages deleted before their ack |
//! | `lost` | a consumer group that drains gets every message that is kept |
//!
//! The workload's cases for kept files check responses as they arrive. Each must reach its end.

use std::collections::{BTreeMap, BTreeSet};

use super::clock::Skews;
use super::high_water::HighWater;
use super::{Anomaly, Checker, Delivered, Findings, coverage, deliveries, queue, scanned, script};
use crate::history::record::Payload;
use crate::history::topics::{Kept, TopicOp};
use crate::history::{History, Operation, Outcome, queues};

/// Allows for store times in whole milliseconds and for a wall clock that is being adjusted.
const SLACK_NS: u64 = 100_000_000;
/// Minimum number of successful acks.
const ACKS: usize = 10;
/// Prefixes of the phases in which a case for kept files is planned, and in which it first passes or finds an anomaly.
pub(crate) const CASE_PLANNED: &str = "planned case ";
pub(crate) const CASE_ENDED: &str = "ended case ";

pub(super) const CHECKER: Checker = Checker::new("retain", &["send", "pull", "bounds"], check);

/// A queue's min offset in a response.
#[derive(Debug, Clone, Copy)]
struct MinOffset<'a> {
    op: &'a Operation,
    queue: u32,
    min: u64,
    from_leader: bool,
}

/// The acknowledged sends with their message ids, by queue and offset.
type Sends<'a> = BTreeMap<(u32, u64), (&'a Operation, &'a str)>;

fn check(history: &History, operations: &[Operation]) -> Findings {
    let mut findings = scanned::check_log(history, operations);
    let (mins, sends, deliveries) = (min_offsets(operations), sends(operations), deliveries(operations));
    let (mut kept, mut reserved_ms) = (Vec::new(), None);
    for record in &history.records {
        match &record.op {
            Payload::Topic(TopicOp::Kept(values)) => kept.push((record.i, values)),
            Payload::Topic(TopicOp::Retention(retention)) => reserved_ms = Some(retention.reserved_ms),
            _ => {}
        }
    }
    let anomalies = &mut findings.anomalies;
    anomalies.extend(queue::check(operations, &deliveries, &[], false));
    anomalies.extend(falling(&mins));
    match reserved_ms {
        Some(ms) => {
            let until = Skews::from_history(history).majority_wrong_at.unwrap_or(u64::MAX);
            let before = Vec::from_iter(
                mins.iter().copied().filter(|seen| seen.op.end.is_some_and(|end| end < until)),
            );
            anomalies.extend(dropped_early(&before, &sends, ms.saturating_mul(1_000_000)));
        }
        None => findings.notes.push("no retention period was guaranteed, so none was checked".into()),
    }
    let acks = acks(operations, &deliveries, &mins);
    let mut firsts = BTreeMap::new();
    for (record, values) in &kept {
        let (first, expected) = *firsts.entry(values.broker_group).or_insert((*record, *values));
        if first == *record {
            anomalies.extend(skipped_counts(*record, values, &acks));
        } else if (&expected.min, &expected.skipped) != (&values.min, &values.skipped) {
            anomalies.push(Anomaly::new(
                "divergence",
                format!("{expected:?} differs from {values:?}"),
                [first, *record],
            ));
        }
    }
    if coverage::drained(history) {
        anomalies.extend(undelivered(&mins, &sends, &deliveries));
    }
    cover(history, &kept, &acks, &mut findings);
    cover_kept_files(history, &mut findings);
    findings
}

/// Requires that every planned case has read its messages after the deletion of their segments.
fn cover_kept_files(history: &History, findings: &mut Findings) {
    let [planned, ended] = [CASE_PLANNED, CASE_ENDED].map(|prefix| {
        BTreeSet::from_iter(script::phases_with(&history.records, prefix).map(|(case, _)| case))
    });
    if planned.is_empty() {
        findings.notes.push("no topic could have its own retention, so kept files were not checked".into());
    }
    let unread = planned.difference(&ended);
    findings.shortfalls.extend(unread.map(|case| format!("case {case} has not read its kept messages")));
}

fn min_offsets(operations: &[Operation]) -> Vec<MinOffset<'_>> {
    let found = operations.iter().filter_map(|op| {
        let (queue, min, replica) = match &op.values {
            Payload::Pull(pull) => (pull.queue, pull.response.as_ref()?.min, &pull.replica),
            Payload::Bounds(bounds) => (bounds.queue, bounds.range?.min, &bounds.replica),
            _ => return None,
        };
        Some(MinOffset { op, queue, min, from_leader: replica.is_none() })
    });
    found.collect()
}

fn sends(operations: &[Operation]) -> Sends<'_> {
    let found = operations.iter().filter_map(|op| match &op.values {
        Payload::Send(send) => {
            Some(((send.position?.queue?, send.position?.offset), (op, send.mid.as_str())))
        }
        _ => None,
    });
    found.collect()
}

/// A replica is exempt, because it replays its log after a restart.
fn falling(mins: &[MinOffset<'_>]) -> Vec<Anomaly> {
    let known = HighWater::new(mins.iter().map(|seen| (seen.queue, seen.op, seen.min)));
    let anomalies =
        mins.iter().filter(|seen| seen.from_leader).filter_map(|MinOffset { op, queue, min, .. }| {
            let known = known.above(queue, op, *min)?;
            let text = format!("queue {queue}: min offset {min} after {} was known", known.value);
            Some(Anomaly::new("min-offset-falls", text, [known.record, op.invoked]))
        });
    anomalies.collect()
}

/// Checks the age of the newest message below each min offset.
fn dropped_early(mins: &[MinOffset<'_>], sends: &Sends<'_>, reserved_ns: u64) -> Vec<Anomaly> {
    let mut anomalies = BTreeMap::new();
    for MinOffset { op, queue, min, .. } in mins {
        let Some((_, (send, mid))) = sends.range((*queue, 0)..(*queue, *min)).next_back() else { continue };
        let age = op.end.unwrap_or(u64::MAX).saturating_sub(send.start);
        if age < reserved_ns.saturating_sub(SLACK_NS) {
            let (age, reserved) = (age / 1_000_000, reserved_ns / 1_000_000);
            let text =
                format!("{mid} in queue {queue} was deleted within {age} ms, the period is {reserved} ms");
            anomalies.entry(*mid).or_insert(Anomaly::new("dropped-early", text, [send.invoked, op.invoked]));
        }
    }
    anomalies.into_values().collect()
}

/// For each consumer group, queue and offset with an attempted ack: whether one certainly preceded the deletion.
type Acks<'a> = BTreeMap<(&'a str, u32, u64), bool>;

fn acks<'a>(operations: &'a [Operation], deliveries: &[Delivered<'a>], mins: &[MinOffset<'a>]) -> Acks<'a> {
    let positions: BTreeMap<&str, _> =
        deliveries.iter().map(|found| (found.message.mid.as_str(), found.message)).collect();
    let leader_reads = mins.iter().filter(|seen| seen.from_leader);
    let leader_reads: BTreeMap<_, _> =
        leader_reads.map(|seen| ((seen.queue, seen.op.start), seen.min)).collect();
    let mut acks = Acks::new();
    for op in operations {
        let Payload::Ack(ack) = &op.values else { continue };
        let Some(message) = positions.get(ack.mid.as_str()) else { continue };
        let next_read = op
            .end
            .and_then(|end| leader_reads.range((message.queue, end)..=(message.queue, u64::MAX)).next());
        let in_time = op.outcome == Outcome::Ok && next_read.is_some_and(|(_, min)| *min <= message.offset);
        *acks.entry((&ack.group, message.queue, message.offset)).or_default() |= in_time;
    }
    acks
}

fn skipped_counts(record: u64, kept: &Kept, acks: &Acks<'_>) -> Vec<Anomaly> {
    let deleted = kept.min.iter().fold(0, |sum: u64, min| sum.saturating_add(*min));
    let anomalies = kept.skipped.iter().filter_map(|(group, skipped)| {
        let acks = (0..).zip(&kept.min).flat_map(|(id, min)| {
            let queue = queues::number(kept.broker_group, id);
            acks.range((group.as_str(), queue, 0)..(group.as_str(), queue, *min)).map(|(_, in_time)| *in_time)
        });
        let least = deleted.saturating_sub(acks.clone().count() as u64);
        let most = deleted.saturating_sub(acks.filter(|in_time| *in_time).count() as u64);
        (!(least..=most).contains(skipped)).then(|| {
            let text = format!(
                "{group} skipped {least} to {most} of {deleted} deleted messages, {} counts {skipped}",
                kept.node
            );
            Anomaly::new("skipped-count", text, [record])
        })
    });
    anomalies.collect()
}

/// Checks the consumer groups that received anything against the highest min offsets of the run.
fn undelivered(mins: &[MinOffset<'_>], sends: &Sends<'_>, deliveries: &[Delivered<'_>]) -> Vec<Anomaly> {
    let mut highest: BTreeMap<u32, u64> = BTreeMap::new();
    for seen in mins {
        let min = highest.entry(seen.queue).or_default();
        *min = seen.min.max(*min);
    }
    let delivered: BTreeSet<(&str, &str)> = deliveries.iter().map(Delivered::key).collect();
    let groups: BTreeSet<&str> = delivered.iter().map(|(group, _)| *group).collect();
    let mut anomalies = Vec::new();
    for ((queue, offset), (send, mid)) in sends {
        let is_kept = highest.get(queue).is_some_and(|min| offset >= min);
        for group in groups.iter().filter(|group| is_kept && !delivered.contains(&(group, mid))) {
            let text = format!("{mid} is kept and was never delivered to {group}");
            anomalies.push(Anomaly::new("lost", text, [send.invoked]));
        }
    }
    anomalies
}

/// Requires deletions in every broker group, and a consumer group that both consumed and skipped.
fn cover(history: &History, kept: &[(u64, &Kept)], acks: &Acks<'_>, findings: &mut Findings) {
    let consumers: BTreeSet<&str> = acks.keys().map(|(group, ..)| *group).collect();
    let mut skipped = 0_u64;
    for (index, group) in history.header.broker_groups.iter().enumerate() {
        let members: Vec<&Kept> =
            kept.iter().map(|(_, kept)| *kept).filter(|kept| kept.broker_group == index).collect();
        let unseen =
            history.header.scanners.iter().filter(|node| !members.iter().any(|kept| kept.node == **node));
        findings.missing.extend(unseen.map(|node| format!("what {node} keeps of {group} is unknown")));
        let Some(first) = members.first() else { continue };
        let deleted = first.min.iter().fold(0, |sum: u64, min| sum.saturating_add(*min));
        findings.notes.push(format!("{group}: {deleted} messages deleted, skipped: {:?}", first.skipped));
        findings.missing.extend((deleted == 0).then(|| format!("retention deleted nothing in {group}")));
        skipped =
            consumers.iter().filter_map(|group| first.skipped.get(*group)).copied().fold(skipped, u64::max);
    }
    if skipped == 0 || acks.values().filter(|in_time| **in_time).count() < ACKS {
        findings.missing.push(format!("no consumer group both skipped messages and acknowledged {ACKS}"));
    }
    if !coverage::drained(history) {
        findings.missing.push("the final drain did not finish: losses cannot be excluded".into());
    }
}
