//! Checks the final scans, which read every queue through each node as leader.

use std::collections::{BTreeMap, BTreeSet};

use super::{PullResponse, Sent};
use crate::checker::Anomaly;

/// The result of scanning one queue through one node.
struct Scan<'a> {
    /// Invocation time of the first pull.
    start: u64,
    record: u64,
    min: u64,
    /// The offset reached, and the max offset in the last response.
    next: u64,
    max: u64,
    mids: BTreeSet<&'a str>,
}

impl Scan<'_> {
    fn complete(&self) -> bool {
        self.next >= self.max
    }
}

fn scans<'a>(responses: &[PullResponse<'a>]) -> BTreeMap<(&'a str, u32), Scan<'a>> {
    let mut scans: BTreeMap<(&str, u32), Scan<'_>> = BTreeMap::new();
    for response in responses {
        let Some(node) = response.pull.scan.as_deref() else { continue };
        let scan = scans.entry((node, response.pull.queue)).or_insert(Scan {
            start: response.op.start,
            record: response.op.invoked,
            min: response.pulled.min,
            next: 0,
            max: 0,
            mids: BTreeSet::new(),
        });
        // Records purged by retention during the scan are not lost.
        scan.min = scan.min.max(response.pulled.min);
        scan.next = scan.next.max(response.next());
        scan.max = response.pulled.max;
        scan.mids.extend(response.seen().map(|(_, seen)| seen.mid.as_str()));
    }
    scans
}

/// Returns (start time, a record index, message ids) for each node that completely scanned all pulled queues.
pub(super) fn complete_by_node<'a>(
    responses: &[PullResponse<'a>],
) -> BTreeMap<&'a str, (u64, u64, BTreeSet<&'a str>)> {
    let queues: BTreeSet<u32> = responses.iter().map(|response| response.pull.queue).collect();
    let scans = scans(responses);
    let nodes: BTreeSet<&str> = scans.keys().map(|(node, _)| *node).collect();
    let complete_by_node = nodes.into_iter().filter_map(|node| {
        let mut all = (u64::MAX, 0, BTreeSet::new());
        for queue in &queues {
            let scan = scans.get(&(node, *queue)).filter(|scan| scan.complete())?;
            all.0 = all.0.min(scan.start);
            all.1 = scan.record;
            all.2.extend(scan.mids.iter().copied());
        }
        Some((node, all))
    });
    complete_by_node.collect()
}

/// Returns one anomaly per lost message, naming the first leader that is missing it.
pub(super) fn lost(responses: &[PullResponse<'_>], sends: &[Sent<'_>]) -> Vec<Anomaly> {
    let scans = scans(responses);
    let mut anomalies = Vec::new();
    for sent in sends {
        let Some((Some(queue), offset)) = sent.reported else { continue };
        let missing_from = scans.iter().find(|((_, scanned_queue), scan)| {
            let reached = scan.complete() || offset < scan.next;
            let due = sent.op.end.is_some_and(|end| end < scan.start) && offset >= scan.min;
            *scanned_queue == queue && due && reached && !scan.mids.contains(sent.mid)
        });
        if let Some(((node, _), scan)) = missing_from {
            let text = format!(
                "{} was acknowledged at queue {queue} offset {offset} and is not on {node}",
                sent.mid
            );
            anomalies.push(Anomaly::new("lost", text, [sent.op.invoked, scan.record]));
        }
    }
    anomalies
}

/// Describes queues with acknowledged sends that were not completely scanned through each of `nodes`.
pub(super) fn missing(responses: &[PullResponse<'_>], sends: &[Sent<'_>], nodes: &[String]) -> Vec<String> {
    let scans = scans(responses);
    let queues: BTreeSet<u32> = sends.iter().filter_map(|sent| sent.reported?.0).collect();
    let mut missing = Vec::new();
    if nodes.is_empty() {
        missing.push("no node was to be scanned: losses cannot be excluded".to_owned());
    }
    for node in nodes {
        for queue in &queues {
            match scans.get(&(node.as_str(), *queue)) {
                None => missing.push(format!("queue {queue} was not scanned through {node}")),
                Some(scan) if !scan.complete() => {
                    let (next, max) = (scan.next, scan.max);
                    missing
                        .push(format!("the scan of queue {queue} through {node} ended at {next} of {max}"));
                }
                Some(_) => {}
            }
        }
    }
    // No scan can account for a send that was acknowledged without a queue number.
    let without_queue = sends.iter().filter(|sent| matches!(sent.reported, Some((None, _)))).count();
    if without_queue > 0 {
        missing.push(format!("{without_queue} acknowledged sends have no queue number"));
    }
    missing
}
