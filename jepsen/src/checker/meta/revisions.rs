//! Rebuilds the changes of the key-value store from revisions, and checks every response against them.

use std::collections::BTreeMap;

use super::Observation;
use crate::checker::Anomaly;
use crate::history::meta::KvChange;
use crate::history::{Operation, Outcome};

/// A change whose revision is known.
#[derive(Debug, Clone, Copy)]
struct Change<'a> {
    key: &'a str,
    value: Option<&'a str>,
    record: u64,
}

#[derive(Debug, Default)]
struct Changes<'a> {
    by_revision: BTreeMap<u64, Change<'a>>,
    by_key: BTreeMap<(&'a str, u64), Change<'a>>,
    /// The revision of each value, and a record that shows it.
    by_value: BTreeMap<&'a str, (u64, u64)>,
    /// The start of each key's first deletion with an unknown outcome.
    unknown_deletions: BTreeMap<&'a str, u64>,
}

impl<'a> Changes<'a> {
    fn add(&mut self, revision: u64, change: Change<'a>) -> Option<Anomaly> {
        let Change { key, value, record } = change;
        if self.by_key.get(&(key, revision)).is_some_and(|known| known.value == value) {
            return None;
        }
        self.by_key.insert((key, revision), change);
        if let Some(other) = self.by_revision.insert(revision, change) {
            let text =
                format!("revision {revision} set {} to {:?} and {key} to {value:?}", other.key, other.value);
            return Some(Anomaly::new("divergence", text, [other.record, record]));
        }
        let (other, first) = self.by_value.insert(value?, (revision, record))?;
        let text = format!("{key} = {value:?} was written once and has revisions {other} and {revision}");
        Some(Anomaly::new("divergence", text, [first, record]))
    }

    /// Returns a change that contradicts the observation.
    fn contradiction(&self, seen: &Observation<'a>) -> Option<(u64, Change<'a>)> {
        let mut changes = self.by_key.range((seen.key, 0)..=(seen.key, seen.at.max(seen.entry.revision)));
        let ((_, revision), last) = changes.next_back()?;
        let may_be_deleted =
            self.unknown_deletions.get(seen.key).is_some_and(|start| Some(*start) <= seen.op.end);
        let agrees = match seen.entry.value {
            Some(_) => *revision == seen.entry.revision && *revision <= seen.at,
            None => last.value.is_none() || (may_be_deleted && *revision < seen.at),
        };
        (!agrees).then_some((*revision, *last))
    }
}

pub(super) fn check<'a>(
    requests: &[(&'a Operation, &'a KvChange)],
    seen: &[Observation<'a>],
) -> Vec<Anomaly> {
    let mut changes = Changes::default();
    let mut anomalies = unexpected_values(requests, seen);
    let mut compared = Vec::new();
    for (op, request) in requests {
        let (key, value) = (request.key.as_str(), request.value.as_deref());
        if op.outcome == Outcome::Ok && request.unchanged.is_none() {
            anomalies.extend(changes.add(request.revision, Change { key, value, record: op.invoked }));
            let at = request.revision.saturating_sub(1);
            compared.extend(request.expected.iter().map(|entry| Observation { op, key, at, entry }));
        } else if op.outcome == Outcome::Unknown && value.is_none() {
            changes.unknown_deletions.entry(key).or_insert(op.start);
        }
    }
    for Observation { op, key, entry, .. } in seen.iter().filter(|seen| seen.entry.value.is_some()) {
        anomalies.extend(
            changes.add(entry.revision, Change { key, value: entry.value.as_deref(), record: op.invoked }),
        );
    }
    for (name, verb, observations) in
        [("inconsistent-read", "showed", seen), ("lost-update", "expected", &compared)]
    {
        for seen in observations {
            let Some((revision, change)) = changes.contradiction(seen) else { continue };
            let Observation { op, key, at, entry } = seen;
            let text = format!(
                "{} {verb} {key} = {:?} at revision {at}, but revision {revision} set it to {:?}",
                op.values.function(),
                entry.value,
                change.value
            );
            anomalies.push(Anomaly::new(name, text, [change.record, op.invoked]));
        }
    }
    anomalies
}

/// Returns one anomaly per value that no request can have written.
fn unexpected_values(requests: &[(&Operation, &KvChange)], seen: &[Observation<'_>]) -> Vec<Anomaly> {
    let writes = requests
        .iter()
        .map(|(op, request)| ((request.key.as_str(), request.value.as_deref()), (*op, *request)));
    let writes: BTreeMap<_, _> = writes.collect();
    let mut anomalies = BTreeMap::new();
    for Observation { op, key, entry, .. } in seen {
        let Some(value) = entry.value.as_deref() else { continue };
        let anomaly = match writes.get(&(*key, Some(value))).filter(|(write, _)| !op.ended_before(write)) {
            None => {
                Anomaly::new("phantom", format!("{key} = {value} was read, but not written"), [op.invoked])
            }
            Some((write, request)) if write.outcome == Outcome::Fail || request.unchanged.is_some() => {
                let text = format!("{key} = {value} was read, but its write definitely failed");
                Anomaly::new("aborted-read", text, [write.invoked, op.invoked])
            }
            Some(_) => continue,
        };
        anomalies.entry(value).or_insert(anomaly);
    }
    anomalies.into_values().collect()
}
