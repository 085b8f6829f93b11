//! Checks real-time order: an operation observes, and is ordered after, all that completed before it.

use std::collections::BTreeMap;

use super::{Place, Sent, responses};
use crate::checker::Anomaly;
use crate::history::record::Operation as Values;
use crate::history::{Operation, Outcome};

/// A send whose offset is known from its response or from a pull.
struct StoredSend<'a> {
    call: &'a Operation,
    mid: &'a str,
    offset: u64,
    confirmed: bool,
}

/// Checks each send's offset against the largest one acknowledged in its queue before it was invoked. An
/// indeterminate send may be stored at any later time, so it never counts as the earlier one.
pub(super) fn sends(sends: &[Sent<'_>], places: &BTreeMap<&str, Place>) -> Vec<Anomaly> {
    let mut findings = Vec::new();
    for (queue, list) in by_queue(sends, places) {
        let mut ended: Vec<&StoredSend<'_>> = list.iter().filter(|sent| sent.confirmed).collect();
        ended.sort_by_key(|sent| sent.call.end);
        let mut ended = ended.into_iter().peekable();
        let mut largest: Option<&StoredSend<'_>> = None;
        for sent in &list {
            while let Some(before) = ended.next_if(|before| before.call.ended_before(sent.call)) {
                if largest.is_none_or(|most| before.offset > most.offset) {
                    largest = Some(before);
                }
            }
            if let Some(most) = largest.filter(|most| sent.offset < most.offset) {
                let text = format!(
                    "queue {queue}: {} got offset {}, but {}, acknowledged before it began, has {}",
                    sent.mid, sent.offset, most.mid, most.offset
                );
                findings.push(Anomaly::new("order", text, [most.call.invoked, sent.call.invoked]));
            }
        }
    }
    findings
}

fn by_queue<'a>(sends: &[Sent<'a>], places: &BTreeMap<&str, Place>) -> BTreeMap<u32, Vec<StoredSend<'a>>> {
    let mut queues: BTreeMap<u32, Vec<StoredSend<'a>>> = BTreeMap::new();
    for sent in sends {
        let known = places.get(sent.mid);
        let place = match sent.reported {
            Some((queue, offset)) => queue.or(known.map(|place| place.0)).map(|queue| (queue, offset)),
            None => known.copied(),
        };
        if let Some((queue, offset)) = place {
            let confirmed = sent.reported.is_some();
            queues.entry(queue).or_default().push(StoredSend {
                call: sent.call,
                mid: sent.mid,
                offset,
                confirmed,
            });
        }
    }
    queues
}

/// A lower bound on a queue's max offset, with the operation that established it.
struct Floor<'a> {
    call: &'a Operation,
    queue: u32,
    end: u64,
}

/// Checks that the leader's max offset exceeds every previously acknowledged offset and never decreases.
/// Final scans are left to `scan`, which reports missing messages as lost.
pub(super) fn bounds(operations: &[Operation], sends: &[Sent<'_>]) -> Vec<Anomaly> {
    let reads = reads(operations);
    let reported = sends.iter().filter_map(|sent| match sent.reported {
        Some((Some(queue), offset)) => Some(Floor { call: sent.call, queue, end: offset.saturating_add(1) }),
        _ => None,
    });
    let seen = reads.iter().map(|read| Floor { ..*read });
    let mut floors: Vec<Floor<'_>> = reported.chain(seen).collect();
    floors.sort_by_key(|floor| floor.call.end);
    let mut floors = floors.into_iter().peekable();
    let mut highest: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
    let mut findings = Vec::new();
    for read in &reads {
        while let Some(floor) = floors.next_if(|floor| floor.call.ended_before(read.call)) {
            let most = highest.entry(floor.queue).or_default();
            if floor.end > most.0 {
                *most = (floor.end, floor.call.invoked);
            }
        }
        let (least, record) = highest.get(&read.queue).copied().unwrap_or_default();
        if read.end < least {
            let text = format!("queue {}: max offset {} after {least} was known", read.queue, read.end);
            findings.push(Anomaly::new("stale-read", text, [record, read.call.invoked]));
        }
    }
    findings
}

/// Returns the max offsets read through the leader, in invocation order.
fn reads(operations: &[Operation]) -> Vec<Floor<'_>> {
    let pulls = responses(operations);
    let pulls = pulls.iter().filter(|answer| answer.pull.replica.is_none() && answer.pull.scan.is_none());
    let mut reads: Vec<Floor<'_>> = pulls
        .map(|answer| Floor { call: answer.call, queue: answer.pull.queue, end: answer.pulled.max })
        .collect();
    for call in operations.iter().filter(|call| call.outcome == Outcome::Ok) {
        if let Values::Bounds(bounds) = &call.values
            && bounds.replica.is_none()
            && let Some(range) = bounds.range
        {
            reads.push(Floor { call, queue: bounds.queue, end: range.max });
        }
    }
    reads.sort_by_key(|read| read.call.start);
    reads
}
