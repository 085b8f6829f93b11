//! Reports the failed assertions of a script or the nemesis, and the steps that a script could not run.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `served-cut-off` | a node without a quorum acknowledges no writes and serves no receives or reads |
//! | `hang` | a node that cannot serve a request rejects it before the timeout |
//! | `phantom` | a message sent only to a node without a quorum never becomes visible |
//! | `elected` | no leader is elected without a quorum of voters |
//! | `unavailable` | with a quorum, sends are acknowledged within the step's timeout |
//! | `recovery` | a quorum elects a leader, and all members catch up |
//! | `crash`, `no-exit` | a process exits exactly when expected, with the expected code |
//! | `memory` | under overload, a broker stays near its memory budget |
//! | `leader` | overload does not change the leader |
//! | `untyped` | under overload, nearly all failed sends are definite rejections |
//! | `membership` | a membership change completes, and all nodes then list the requested members |

use std::collections::BTreeSet;

use super::Anomaly;
use crate::history::History;
use crate::history::record::{Payload, Record};

const NAMES: &[&str] = &[
    "elected",
    "served-cut-off",
    "hang",
    "phantom",
    "unavailable",
    "recovery",
    "crash",
    "no-exit",
    "memory",
    "leader",
    "untyped",
    "membership",
    "action",
    "checkpoint",
    // The workloads that check responses as they arrive.
    "attempt",
    "corrupt",
    "dlq-early",
    "duplicate-offset",
    "early",
    "filter",
    "late",
    "lease-overlap",
    "lost",
    "not-rejected",
    "order",
    "over-limit",
    "position-lost",
    "resurrected",
    "route-regressed",
    "skipped-count",
    "stale-read",
    "stuck",
    "two-holders",
    "unchecked",
    "unexpected-delivery",
    "unexpected-response",
    "wrong-result",
];

fn phases(records: &[Record]) -> impl Iterator<Item = (&str, u64)> {
    records.iter().filter_map(|record| match &record.op {
        Payload::Phase(phase) => Some((phase.name.as_str(), record.i)),
        _ => None,
    })
}

/// Returns the rest of each phase that starts with `prefix`, and the index of its record.
pub(crate) fn phases_with<'a>(
    records: &'a [Record],
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, u64)> {
    phases(records).filter_map(move |(phase, at)| Some((phase.strip_prefix(prefix)?, at)))
}

/// Returns failed assertions, recorded as `broken NAME: TEXT` phases, and phantoms.
pub fn check(records: &[Record]) -> Vec<Anomaly> {
    let broken = phases_with(records, "broken ");
    let anomalies = broken.map(|(text, at)| {
        let (name, text) = text.split_once(": ").unwrap_or((text, ""));
        let known = NAMES.iter().copied().find(|known| *known == name).unwrap_or("broken");
        Anomaly::new(known, text, [at])
    });
    anomalies.chain(phantoms(records)).collect()
}

/// Returns one anomaly per message that was read despite a `never MID` phase.
fn phantoms(records: &[Record]) -> Vec<Anomaly> {
    let mut never: BTreeSet<&str> = phases_with(records, "never ").map(|(rest, _)| rest).collect();
    let mut anomalies = Vec::new();
    for record in records {
        let mids: Vec<&str> = match &record.op {
            Payload::Pull(pull) => {
                pull.response.iter().flat_map(|a| &a.records).map(|seen| seen.mid.as_str()).collect()
            }
            Payload::Receive(receive) => {
                receive.messages.iter().map(|message| message.mid.as_str()).collect()
            }
            _ => continue,
        };
        for mid in mids {
            if never.remove(mid) {
                let text = format!("{mid} is visible although it was only sent to a node without a quorum");
                anomalies.push(Anomaly::new("phantom", text, [record.i]));
            }
        }
    }
    anomalies
}

/// Returns the nodes that must be scanned, excluding those with a `gone NODE` phase.
pub fn scanners(history: &History) -> Vec<String> {
    let gone: BTreeSet<&str> = phases_with(&history.records, "gone ").map(|(rest, _)| rest).collect();
    history.header.scanners.iter().filter(|node| !gone.contains(node.as_str())).cloned().collect()
}

/// Describes unmet preconditions (`unmet: TEXT` phases) and an unfinished run.
pub fn missing(history: &History) -> Vec<String> {
    let unmet = phases_with(&history.records, "unmet: ").map(|(rest, _)| rest);
    let mut missing: Vec<String> = unmet.map(str::to_owned).collect();
    if !phases(&history.records).any(|(phase, _)| phase == "end") {
        missing.push("the script did not finish".into());
    }
    let complete = history.footer.as_ref().is_some_and(|footer| footer.end == "complete");
    if !complete {
        missing.push("the history was not completed".into());
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::test_util::HistoryBuilder;
    use crate::history::record::{Phase, Role};

    fn history(names: &[&str]) -> History {
        let mut builder = HistoryBuilder::new(&["g"]);
        for name in names {
            builder.record_event(Role::Harness, Payload::Phase(Phase { name: (*name).into() }));
        }
        builder.history()
    }

    #[test]
    fn failed_assertions_become_named_anomalies() {
        let found = check(&history(&["main", "broken hang: b1 did not respond", "broken new: x"]).records);
        let found: Vec<_> = found.iter().map(|f| (f.name, f.text.as_str())).collect();
        assert_eq!(found, [("hang", "b1 did not respond"), ("broken", "x")]);
    }

    #[test]
    fn assertions_under_pressure_keep_their_names() {
        let found = check(&history(&["broken memory: x", "broken leader: x", "broken untyped: x"]).records);
        assert_eq!(found.iter().map(|found| found.name).collect::<Vec<_>>(), ["memory", "leader", "untyped"]);
    }

    #[test]
    fn a_forbidden_message_is_reported_once() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.record_event(Role::Harness, Payload::Phase(Phase { name: "never m1".into() }));
        builder.sent("m2", 0, 0).delivered("g", "m2", 0, 0, 1);
        assert_eq!(check(&builder.history().records), []);
        builder.delivered("g", "m1", 0, 1, 1).delivered("g", "m1", 0, 1, 2);
        let found: Vec<_> = check(&builder.history().records).iter().map(|found| found.name).collect();
        assert_eq!(found, ["phantom"]);
    }

    #[test]
    fn unmet_steps_and_a_missing_end_are_reported() {
        let unmet = missing(&history(&["main", "unmet: no sync of b1 failed"]));
        assert_eq!(unmet.len(), 3, "{unmet:?}");
        assert_eq!(unmet[0], "no sync of b1 failed");
        assert_eq!(missing(&history(&["end"])), ["the history was not completed"]);
    }
}
