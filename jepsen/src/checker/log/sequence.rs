//! Checks consecutive pulls for skipped, repeated and out-of-range offsets.

use std::collections::BTreeMap;

use super::PullResponse;
use crate::checker::Anomaly;

/// Checks each response, and its continuity with the previous pull of the same process and queue.
pub(super) fn check(responses: &[PullResponse<'_>]) -> Vec<Anomaly> {
    let mut next: BTreeMap<(u64, u32), (u64, u64)> = BTreeMap::new();
    let mut findings = Vec::new();
    for answer in responses {
        let key = (answer.call.process, answer.pull.queue);
        let (expected, before) = match next.get(&key).filter(|_| !answer.pull.seek) {
            // Skip records purged by retention in the meantime.
            Some((expected, record)) => ((*expected).max(answer.pulled.min), *record),
            None => (answer.begin(), answer.call.invoked),
        };
        findings.extend(check_response(answer, expected, before));
        next.insert(key, (answer.next().max(expected), answer.call.invoked));
    }
    findings
}

fn check_response(answer: &PullResponse<'_>, expected: u64, before: u64) -> Option<Anomaly> {
    let (queue, index) = (answer.pull.queue, answer.call.invoked);
    let (min, max) = (answer.pulled.min, answer.pulled.max);
    let records = if before == index { vec![index] } else { vec![before, index] };
    let mut expected = expected;
    for seen in &answer.pulled.records {
        if seen.offset > expected {
            let text = format!("queue {queue}: offset {} returned, expected {expected}", seen.offset);
            return Some(Anomaly::new("hole", text, records));
        }
        if seen.offset < expected {
            let text = format!("queue {queue}: offset {} returned again, expected {expected}", seen.offset);
            return Some(Anomaly::new("order", text, records));
        }
        if seen.offset >= max {
            let text = format!("queue {queue}: offset {due} is outside the range {min} to {max}");
            return Some(Anomaly::new("hole", text, records));
        }
        expected = expected.saturating_add(1);
    }
    if answer.pulled.records.is_empty() && expected < max {
        let text = format!("queue {queue}: empty response at offset {due} within {min} to {max}");
        return Some(Anomaly::new("hole", text, records));
    }
    None
}
