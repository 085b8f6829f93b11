//! Checks the name servers' key-value store and routes.
//!
//! | anomaly | guarantee | module |
//! |---|---|---|
//! | `phantom`, `aborted-read` | every value or queue count that is read was written, and not by a failed request | `revisions`, `routes` |
//! | `divergence` | a revision is one change; a log index has one route | `revisions`, `routes` |
//! | `stale-read` | a linearizable read includes all that completed before it; a name server never goes back | here |
//! | `order` | a change gets a revision above all earlier ones; a topic's changes reach the routes in order | here, `routes` |
//! | `inconsistent-read` | a read or listing shows the state at its revision | `revisions` |
//! | `lost-update` | a compare-and-set directly follows the revision that it expects | `revisions` |
//! | `not-linearizable` | the values of each key can be ordered without looking at revisions | `values` |
//! | `two-leaders` | a term of a broker group has one leader | `routes` |
//! | `stale-route` | an older leader never replaces a newer one | `routes` |
//! | `lost` | an acknowledged change of a topic reaches the routes | `routes` |

mod revisions;
mod routes;
mod values;

use std::collections::BTreeSet;

use super::high_water::HighWater;
use super::{Anomaly, Checker, Findings, coverage};
use crate::history::meta::{Entry, KvChange, MetaOp};
use crate::history::record::Payload;
use crate::history::{History, Operation, Outcome};

/// Fault classes that depose the name servers' leader.
const DEPOSING: [&str; 5] = ["kill", "pause", "cut", "power", "torn"];

pub(super) const CHECKER: Checker = Checker {
    is_send: |op| matches!(op, Payload::Meta(MetaOp::KvChange(_) | MetaOp::KvRead(_) | MetaOp::KvList(_))),
    ..Checker::new("meta", &["kv-change", "kv-read", "kv-list", "route"], check)
};

/// The state of a key at a revision of the store, as a response showed it.
#[derive(Debug)]
struct Observation<'a> {
    op: &'a Operation,
    key: &'a str,
    at: u64,
    entry: &'a Entry,
}

fn check(history: &History, operations: &[Operation]) -> Findings {
    let ops = operations.iter().filter_map(|op| match &op.values {
        Payload::Meta(values) => Some((op, values)),
        _ => None,
    });
    let ops: Vec<(&Operation, &MetaOp)> = ops.collect();
    let changes = ops.iter().filter_map(|(op, values)| match values {
        MetaOp::KvChange(change) => Some((*op, change)),
        _ => None,
    });
    let changes: Vec<_> = changes.collect();
    let keys: BTreeSet<&str> = changes.iter().map(|(_, change)| change.key.as_str()).collect();
    let observations = observations(&ops, &keys);
    let mut findings = routes::check(history, &ops);
    findings.anomalies.extend(real_time(&ops));
    findings.anomalies.extend(revisions::check(&changes, &observations));
    for key in keys {
        values::check(key, &changes, &observations, &mut findings);
    }
    cover(history, &changes, &mut findings);
    findings
}

fn observations<'a>(ops: &[(&'a Operation, &'a MetaOp)], keys: &BTreeSet<&'a str>) -> Vec<Observation<'a>> {
    static ABSENT: Entry = Entry { value: None, revision: 0 };
    let mut found = Vec::new();
    for (op, values) in ops.iter().filter(|(op, _)| op.outcome == Outcome::Ok) {
        let mut add = |key: &'a str, at, entry| found.push(Observation { op, key, at, entry });
        match values {
            MetaOp::KvRead(read) => add(&read.key, read.revision, &read.entry),
            MetaOp::KvChange(KvChange { key, revision, unchanged: Some(entry), .. }) => {
                add(key, *revision, entry)
            }
            MetaOp::KvList(list) => {
                list.entries.iter().for_each(|(key, entry)| add(key, list.revision, entry));
                let absent = keys.iter().filter(|key| !list.entries.contains_key(**key));
                absent.for_each(|key| add(key, list.revision, &ABSENT));
            }
            _ => {}
        }
    }
    found
}

/// Returns whether a node responded from its own state, which may be stale.
fn is_local(op: &Operation) -> bool {
    match &op.values {
        Payload::Meta(MetaOp::KvRead(read)) => read.local,
        Payload::Meta(MetaOp::KvList(list)) => list.local,
        Payload::Meta(MetaOp::Route(route)) => route.local,
        other => matches!(other, Payload::Meta(MetaOp::Registrations(_))),
    }
}

/// Checks revisions and log indices against those of the operations that completed earlier.
fn real_time(ops: &[(&Operation, &MetaOp)]) -> Vec<Anomaly> {
    let versions = ops.iter().filter(|(op, _)| op.outcome == Outcome::Ok).filter_map(|(op, values)| {
        let (counter, version) = match values {
            MetaOp::KvChange(change) => ("revision", change.revision),
            MetaOp::KvRead(read) => ("revision", read.revision),
            MetaOp::KvList(list) => ("revision", list.revision),
            MetaOp::Route(route) => ("log index", route.index),
            MetaOp::Registrations(registrations) => ("log index", registrations.index),
            MetaOp::AddQueues(_) | MetaOp::LateReport(_) => return None,
        };
        Some((*op, *values, counter, version))
    });
    let anywhere = HighWater::new(versions.clone().map(|(op, _, counter, version)| (counter, op, version)));
    // The leader responds to a change, whichever node forwards it. A node that restarts serves nothing until it
    // has caught up.
    let reads = versions.clone().filter(|(_, values, ..)| !matches!(values, MetaOp::KvChange(_)));
    let by_node =
        HighWater::new(reads.map(|(op, _, counter, version)| ((counter, op.nodes.first()), op, version)));
    let anomalies = versions.filter_map(|(op, values, counter, version)| {
        let changed = matches!(values, MetaOp::KvChange(KvChange { unchanged: None, .. }));
        let known = match is_local(op) {
            true => by_node.above(&(counter, op.nodes.first()), op, version)?,
            false => anywhere.above(&counter, op, version.saturating_sub(changed.into()))?,
        };
        let text = format!("{} has {counter} {version} after {} was known", values.function(), known.value);
        Some(Anomaly::new(if changed { "order" } else { "stale-read" }, text, [known.record, op.invoked]))
    });
    anomalies.collect()
}

/// Requires conflicts, and leader changes of the name servers.
fn cover(history: &History, changes: &[(&Operation, &KvChange)], findings: &mut Findings) {
    let compared =
        changes.iter().filter(|(op, change)| op.outcome == Outcome::Ok && change.expected.is_some());
    let conflicts = compared.clone().filter(|(_, change)| {
        change.unchanged.as_ref().is_some_and(|current| change.expected.as_ref() != Some(current))
    });
    let (conflicts, compared) = (conflicts.count(), compared.count());
    findings.notes.push(format!("compare-and-set: {compared}, of these in conflict: {conflicts}"));
    if conflicts == 0 || conflicts == compared {
        findings.shortfalls.push("compare-and-set must both succeed and fail".into());
    }
    let terms = history.records.iter().filter_map(|record| match &record.op {
        Payload::Status(status) if status.leads && status.group == "name" => Some(status.term),
        _ => None,
    });
    let (changes, least) = (terms.collect::<BTreeSet<_>>().len().saturating_sub(1), coverage::LEADER_CHANGES);
    findings.notes.push(format!("leader changes of the name servers: {changes}"));
    if changes < least && history.header.faults.iter().any(|class| DEPOSING.contains(&class.as_str())) {
        findings
            .missing
            .push(format!("{changes} leader changes of the name servers, at least {least} are needed"));
    }
}
