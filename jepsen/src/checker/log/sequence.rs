//! Checks consecutive pulls for skipped, repeated and out-of-range offsets.

use std::collections::BTreeMap;

use super::PullResponse;
use crate::checker::Anomaly;

/// Checks each response, and its continuity with the previous pull of the same process and queue.
pub(super) fn check(responses: &[PullResponse<'_>]) -> Vec<Anomaly> {
    let mut next: BTreeMap<(u64, u32), (u64, u64)> = BTreeMap::new();
    let mut anomalies = Vec::new();
    for response in responses {
        let key = (response.op.process, response.pull.queue);
        let (expected, before) = match next.get(&key).filter(|_| !response.pull.seek) {
            // Skip records purged by retention in the meantime.
            Some((expected, record)) => ((*expected).max(response.pulled.min), *record),
            None => (response.begin(), response.op.invoked),
        };
        anomalies.extend(check_response(response, expected, before));
        next.insert(key, (response.next().max(expected), response.op.invoked));
    }
    anomalies
}

fn check_response(response: &PullResponse<'_>, expected: u64, before: u64) -> Option<Anomaly> {
    let (queue, index) = (response.pull.queue, response.op.invoked);
    let (min, max) = (response.pulled.min, response.pulled.max);
    let records = if before == index { vec![index] } else { vec![before, index] };
    let mut expected = expected;
    for seen in &response.pulled.records {
        if seen.offset > expected {
            let text = format!("queue {queue}: offset {} returned, expected {expected}", seen.offset);
            return Some(Anomaly::new("hole", text, records));
        }
        if seen.offset < expected {
            let text = format!("queue {queue}: offset {} returned again, expected {expected}", seen.offset);
            return Some(Anomaly::new("order", text, records));
        }
        if seen.offset >= max {
            let text = format!("queue {queue}: offset {expected} is outside the range {min} to {max}");
            return Some(Anomaly::new("hole", text, records));
        }
        expected = expected.saturating_add(1);
    }
    if response.pulled.records.is_empty() && expected < max {
        let text = format!("queue {queue}: empty response at offset {expected} within {min} to {max}");
        return Some(Anomaly::new("hole", text, records));
    }
    None
}
