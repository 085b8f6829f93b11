//! Checks the log workload: send results against pulls and final scans, on the leader and every replica.
//!
//! | anomaly | guarantee | module |
//! |---|---|---|
//! | `divergence` | a queue offset always holds the same message and store time | `offsets` |
//! | `duplicate-offset` | a message is stored once, at the offset returned to its producer | `offsets` |
//! | `phantom`, `aborted-read`, `corrupt` | no unsent, rejected or altered message is visible | `offsets` |
//! | `store-time` | store times never decrease within a queue | `offsets` |
//! | `hole` | offsets are dense within and across pulls, and within the response's min and max | `sequence` |
//! | `order` | pulls never go backwards; offsets respect the real-time order of sends | `sequence`, `order` |
//! | `stale-read` | the leader's max offset exceeds every acknowledged offset and never decreases | `order` |
//! | `lost` | a scan through a leader returns every send acknowledged before it started | `scan` |
//!
//! `monitor` compares the digests.

mod offsets;
mod order;
mod scan;
mod sequence;

use std::collections::{BTreeMap, BTreeSet};

use super::Anomaly;
use crate::history::record::{Payload, Pull, PullResult, PulledRecord};
use crate::history::{Operation, Outcome};

/// (queue, offset)
type QueuePosition = (u32, u64);

/// A successful pull.
#[derive(Debug, Clone, Copy)]
struct PullResponse<'a> {
    op: &'a Operation,
    pull: &'a Pull,
    pulled: &'a PullResult,
}

impl<'a> PullResponse<'a> {
    fn seen(self) -> impl Iterator<Item = (QueuePosition, &'a PulledRecord)> {
        self.pulled.records.iter().map(move |seen| ((self.pull.queue, seen.offset), seen))
    }

    /// Returns the offset at which the next pull must start.
    fn next(self) -> u64 {
        self.pulled.records.last().map_or_else(|| self.begin(), |last| last.offset.saturating_add(1))
    }

    /// Returns the offset at which this pull had to start, skipping purged records.
    fn begin(self) -> u64 {
        self.pull.from.max(self.pulled.min)
    }
}

/// A send that did not definitely fail.
#[derive(Debug, Clone, Copy)]
struct Sent<'a> {
    op: &'a Operation,
    mid: &'a str,
    /// The queue and offset returned to the producer, if acknowledged.
    reported: Option<(Option<u32>, u64)>,
}

/// Returns the anomalies specific to the log workload.
pub fn check(operations: &[Operation]) -> Vec<Anomaly> {
    let (responses, sends) = (responses(operations), sends(operations));
    let (positions, mut anomalies) = offsets::check(operations, &responses, &sends);
    anomalies.extend(sequence::check(&responses));
    anomalies.extend(order::sends(&sends, &positions));
    anomalies.extend(order::bounds(operations, &sends));
    anomalies.extend(scan::lost(&responses, &sends));
    anomalies
}

/// Describes the queues that were not completely scanned through each of `nodes`.
pub fn missing(nodes: &[String], operations: &[Operation]) -> Vec<String> {
    scan::missing(&responses(operations), &sends(operations), nodes)
}

/// Returns statistics for the summary.
pub fn notes(operations: &[Operation]) -> Vec<String> {
    let responses = responses(operations);
    let local = responses.iter().filter(|response| response.pull.replica.is_some());
    let behind = local.clone().filter(|response| response.pulled.records.is_empty()).count();
    let unknown: Vec<_> = sends(operations).into_iter().filter(|sent| sent.reported.is_none()).collect();
    let seen: std::collections::BTreeSet<&str> =
        responses.iter().flat_map(|response| response.seen()).map(|(_, seen)| seen.mid.as_str()).collect();
    let stored = unknown.iter().filter(|sent| seen.contains(sent.mid)).count();
    vec![
        format!("sends with unknown outcome: {}, of these stored: {stored}", unknown.len()),
        format!("pulls from replicas: {}, of these empty: {behind}", local.count()),
    ]
}

/// Returns (completion time, record index, store time) of the first read of each message.
pub(super) fn first_seen(operations: &[Operation]) -> BTreeMap<&str, (u64, u64, u64)> {
    let mut first: BTreeMap<&str, (u64, u64, u64)> = BTreeMap::new();
    for response in responses(operations) {
        let end = response.op.end.unwrap_or(u64::MAX);
        for (_, seen) in response.seen() {
            let found = (end, response.op.invoked, seen.store_time);
            let known = first.entry(&seen.mid).or_insert(found);
            *known = found.min(*known);
        }
    }
    first
}

/// Returns (start time, a record index, message ids) of each node's complete scan.
pub(super) fn complete_scans(operations: &[Operation]) -> BTreeMap<&str, (u64, u64, BTreeSet<&str>)> {
    scan::complete_by_node(&responses(operations))
}

fn responses(operations: &[Operation]) -> Vec<PullResponse<'_>> {
    operations
        .iter()
        .filter(|op| op.outcome == Outcome::Ok)
        .filter_map(|op| match &op.values {
            Payload::Pull(pull) => pull.response.as_ref().map(|pulled| PullResponse { op, pull, pulled }),
            _ => None,
        })
        .collect()
}

fn sends(operations: &[Operation]) -> Vec<Sent<'_>> {
    operations
        .iter()
        .filter(|op| op.outcome != Outcome::Fail)
        .filter_map(|op| match &op.values {
            Payload::Send(send) => {
                let position = send.position.filter(|_| op.outcome == Outcome::Ok);
                Some(Sent {
                    op,
                    mid: &send.mid,
                    reported: position.map(|position| (position.queue, position.offset)),
                })
            }
            // Its offset is assigned only when it becomes visible.
            Payload::Hold(hold) => Some(Sent { op, mid: &hold.mid, reported: None }),
            _ => None,
        })
        .collect()
}

fn describe((queue, offset): QueuePosition) -> String {
    format!("queue {queue} offset {offset}")
}
