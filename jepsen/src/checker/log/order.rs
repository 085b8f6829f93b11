//! Checks real-time order: an operation observes, and is ordered after, all that completed before it.

use std::collections::BTreeMap;

use super::{QueuePosition, Sent, responses};
use crate::checker::Anomaly;
use crate::history::record::Payload;
use crate::history::{Operation, Outcome};

/// A send whose offset is known from its response or from a pull.
struct StoredSend<'a> {
    op: &'a Operation,
    mid: &'a str,
    offset: u64,
    acknowledged: bool,
}

/// Checks each send's offset against the largest one acknowledged in its queue before it was invoked. An
/// indeterminate send may be stored at any later time, so it never counts as the earlier one.
pub(super) fn sends(sends: &[Sent<'_>], positions: &BTreeMap<&str, QueuePosition>) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (queue, list) in by_queue(sends, positions) {
        let mut ended: Vec<&StoredSend<'_>> = list.iter().filter(|sent| sent.acknowledged).collect();
        ended.sort_by_key(|sent| sent.op.end);
        let mut ended = ended.into_iter().peekable();
        let mut largest: Option<&StoredSend<'_>> = None;
        for sent in &list {
            while let Some(before) = ended.next_if(|before| before.op.ended_before(sent.op)) {
                if largest.is_none_or(|most| before.offset > most.offset) {
                    largest = Some(before);
                }
            }
            if let Some(most) = largest.filter(|most| sent.offset < most.offset) {
                let text = format!(
                    "queue {queue}: {} got offset {}, but {}, acknowledged before it began, has {}",
                    sent.mid, sent.offset, most.mid, most.offset
                );
                anomalies.push(Anomaly::new("order", text, [most.op.invoked, sent.op.invoked]));
            }
        }
    }
    anomalies
}

fn by_queue<'a>(
    sends: &[Sent<'a>],
    positions: &BTreeMap<&str, QueuePosition>,
) -> BTreeMap<u32, Vec<StoredSend<'a>>> {
    let mut queues: BTreeMap<u32, Vec<StoredSend<'a>>> = BTreeMap::new();
    for sent in sends {
        let known = positions.get(sent.mid);
        let position = match sent.reported {
            Some((queue, offset)) => queue.or(known.map(|position| position.0)).map(|queue| (queue, offset)),
            None => known.copied(),
        };
        if let Some((queue, offset)) = position {
            let acknowledged = sent.reported.is_some();
            queues.entry(queue).or_default().push(StoredSend {
                op: sent.op,
                mid: sent.mid,
                offset,
                acknowledged,
            });
        }
    }
    queues
}

/// A lower bound on a queue's max offset, with the operation that established it.
struct Floor<'a> {
    op: &'a Operation,
    queue: u32,
    end: u64,
}

/// Checks that the leader's max offset exceeds every previously acknowledged offset and never decreases.
/// Final scans are left to `scan`, which reports missing messages as lost.
pub(super) fn bounds(operations: &[Operation], sends: &[Sent<'_>]) -> Vec<Anomaly> {
    let reads = reads(operations);
    let reported = sends.iter().filter_map(|sent| match sent.reported {
        Some((Some(queue), offset)) => Some(Floor { op: sent.op, queue, end: offset.saturating_add(1) }),
        _ => None,
    });
    let seen = reads.iter().map(|read| Floor { ..*read });
    let mut floors: Vec<Floor<'_>> = reported.chain(seen).collect();
    floors.sort_by_key(|floor| floor.op.end);
    let mut floors = floors.into_iter().peekable();
    let mut highest: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
    let mut anomalies = Vec::new();
    for read in &reads {
        while let Some(floor) = floors.next_if(|floor| floor.op.ended_before(read.op)) {
            let most = highest.entry(floor.queue).or_default();
            if floor.end > most.0 {
                *most = (floor.end, floor.op.invoked);
            }
        }
        let (least, record) = highest.get(&read.queue).copied().unwrap_or_default();
        if read.end < least {
            let text = format!("queue {}: max offset {} after {least} was known", read.queue, read.end);
            anomalies.push(Anomaly::new("stale-read", text, [record, read.op.invoked]));
        }
    }
    anomalies
}

/// Returns the max offsets read through the leader, in invocation order.
fn reads(operations: &[Operation]) -> Vec<Floor<'_>> {
    let pulls = responses(operations);
    let pulls =
        pulls.iter().filter(|response| response.pull.replica.is_none() && response.pull.scan.is_none());
    let mut reads: Vec<Floor<'_>> = pulls
        .map(|response| Floor { op: response.op, queue: response.pull.queue, end: response.pulled.max })
        .collect();
    for op in operations.iter().filter(|op| op.outcome == Outcome::Ok) {
        if let Payload::Bounds(bounds) = &op.values
            && bounds.replica.is_none()
            && let Some(range) = bounds.range
        {
            reads.push(Floor { op, queue: bounds.queue, end: range.max });
        }
    }
    reads.sort_by_key(|read| read.op.start);
    reads
}
