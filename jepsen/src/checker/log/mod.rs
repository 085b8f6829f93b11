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
use crate::history::record::{Operation as Values, Pull, Pulled, Seen};
use crate::history::{Operation, Outcome};

/// (queue, offset)
type Place = (u32, u64);

/// An answered pull.
#[derive(Debug, Clone, Copy)]
struct PullResponse<'a> {
    call: &'a Operation,
    pull: &'a Pull,
    pulled: &'a Pulled,
}

impl<'a> PullResponse<'a> {
    fn seen(self) -> impl Iterator<Item = (Place, &'a Seen)> {
        self.pulled.records.iter().map(move |seen| ((self.pull.queue, seen.offset), seen))
    }

    /// Where the next pull of the sequence begins.
    fn next(self) -> u64 {
        self.pulled.records.last().map_or_else(|| self.begin(), |last| last.offset.saturating_add(1))
    }

    /// Where this one had to begin: what retention took away is skipped.
    fn begin(self) -> u64 {
        self.pull.from.max(self.pulled.min)
    }
}

/// A send that was not certainly refused.
#[derive(Debug, Clone, Copy)]
struct Sent<'a> {
    call: &'a Operation,
    mid: &'a str,
    /// What the sender was told, when it was told OK.
    reported: Option<(Option<u32>, u64)>,
}

/// All findings of the log workload, without those that are the same for every workload.
pub fn check(operations: &[Operation]) -> Vec<Anomaly> {
    let (responses, sends) = (responses(operations), sends(operations));
    let (places, mut findings) = offsets::check(operations, &responses, &sends);
    findings.extend(sequence::check(&responses));
    findings.extend(order::sends(&sends, &places));
    findings.extend(order::bounds(operations, &sends));
    findings.extend(scan::lost(&responses, &sends));
    findings
}

/// What the final scans did not reach, in words.
/// `nodes`: through each of them everything must have been read.
pub fn missing(nodes: &[String], operations: &[Operation]) -> Vec<String> {
    scan::missing(&responses(operations), &sends(operations), nodes)
}

/// Counts for people.
pub fn notes(operations: &[Operation]) -> Vec<String> {
    let responses = responses(operations);
    let local = responses.iter().filter(|answer| answer.pull.replica.is_some());
    let behind = local.clone().filter(|answer| answer.pulled.records.is_empty()).count();
    let unknown: Vec<_> = sends(operations).into_iter().filter(|sent| sent.reported.is_none()).collect();
    let seen: std::collections::BTreeSet<&str> =
        responses.iter().flat_map(|answer| answer.seen()).map(|(_, seen)| seen.mid.as_str()).collect();
    let stored = unknown.iter().filter(|sent| seen.contains(sent.mid)).count();
    vec![
        format!("sends with unknown outcome: {}, of these stored: {stored}", unknown.len()),
        format!("pulls from replicas: {}, of these empty: {behind}", local.count()),
    ]
}

/// What was seen of each message first: the end of that call, its record, and the store time.
pub(super) fn first_seen(operations: &[Operation]) -> BTreeMap<&str, (u64, u64, u64)> {
    let mut first: BTreeMap<&str, (u64, u64, u64)> = BTreeMap::new();
    for answer in responses(operations) {
        let end = answer.call.end.unwrap_or(u64::MAX);
        for (_, seen) in answer.seen() {
            let found = (end, answer.call.invoked, seen.store_time);
            let known = first.entry(&seen.mid).or_insert(found);
            *known = found.min(*known);
        }
    }
    first
}

/// The scans that read everything, by node: when each began, one of its records, and the messages it saw.
pub(super) fn complete_scans(operations: &[Operation]) -> BTreeMap<&str, (u64, u64, BTreeSet<&str>)> {
    scan::whole(&responses(operations))
}

fn responses(operations: &[Operation]) -> Vec<PullResponse<'_>> {
    operations
        .iter()
        .filter(|call| call.outcome == Outcome::Ok)
        .filter_map(|call| match &call.values {
            Values::Pull(pull) => pull.answer.as_ref().map(|pulled| PullResponse { call, pull, pulled }),
            _ => None,
        })
        .collect()
}

fn sends(operations: &[Operation]) -> Vec<Sent<'_>> {
    operations
        .iter()
        .filter(|call| call.outcome != Outcome::Fail)
        .filter_map(|call| match &call.values {
            Values::Send(send) => {
                let place = send.place.filter(|_| call.outcome == Outcome::Ok);
                Some(Sent { call, mid: &send.mid, reported: place.map(|place| (place.queue, place.offset)) })
            }
            // Where it lies is not known before it is shown.
            Values::Hold(hold) => Some(Sent { call, mid: &hold.mid, reported: None }),
            _ => None,
        })
        .collect()
}

fn shown((queue, offset): Place) -> String {
    format!("queue {queue} offset {offset}")
}
