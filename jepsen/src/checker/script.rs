//! Reports a script's failed assertions and the steps that it could not run.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `served-cut-off` | a node without a majority confirms nothing, hands out nothing, answers no read |
//! | `hang` | a node that cannot serve says so in time |
//! | `phantom` | what only a node without a majority was given is never seen |
//! | `elected` | who lacks the voters of a majority is not elected |
//! | `unavailable` | with a majority there, sends are confirmed within the time of the step |
//! | `recovery` | a majority finds a leader, and everybody catches up |
//! | `crash`, `no-exit` | a process ends when it must, with the code that says why, and never else |

use std::collections::BTreeSet;

use super::Anomaly;
use crate::history::History;
use crate::history::record::{Operation, Record};

const NAMES: [&str; 8] =
    ["elected", "served-cut-off", "hang", "phantom", "unavailable", "recovery", "crash", "no-exit"];

fn phases(records: &[Record]) -> impl Iterator<Item = (&str, u64)> {
    records.iter().filter_map(|record| match &record.call {
        Operation::Phase(phase) => Some((phase.name.as_str(), record.i)),
        _ => None,
    })
}

/// Promises that a step saw broken: phases `broken NAME: TEXT`.
pub fn check(records: &[Record]) -> Vec<Anomaly> {
    let broken = phases(records).filter_map(|(phase, at)| Some((phase.strip_prefix("broken ")?, at)));
    let findings = broken.map(|(text, at)| {
        let (name, text) = text.split_once(": ").unwrap_or((text, ""));
        let known = NAMES.into_iter().find(|known| *known == name).unwrap_or("broken");
        Anomaly::new(known, text, [at])
    });
    findings.chain(phantoms(records)).collect()
}

/// Messages of phases `never MID` that somebody saw all the same: one finding each.
fn phantoms(records: &[Record]) -> Vec<Anomaly> {
    let mut never: BTreeSet<&str> =
        phases(records).filter_map(|(phase, _)| phase.strip_prefix("never ")).collect();
    let mut findings = Vec::new();
    for record in records {
        let mids: Vec<&str> = match &record.call {
            Operation::Pull(pull) => {
                pull.answer.iter().flat_map(|a| &a.records).map(|seen| seen.mid.as_str()).collect()
            }
            Operation::Receive(receive) => {
                receive.messages.iter().map(|message| message.mid.as_str()).collect()
            }
            _ => continue,
        };
        for mid in mids {
            if never.remove(mid) {
                let text = format!("{mid} was given to a node without a majority only, and is there");
                findings.push(Anomaly::new("phantom", text, [record.i]));
            }
        }
    }
    findings
}

/// The nodes that everything must have been read through: those that did not drop out, phases `gone NODE`.
pub fn scanners(history: &History) -> Vec<String> {
    let gone: BTreeSet<&str> =
        phases(&history.records).filter_map(|(phase, _)| phase.strip_prefix("gone ")).collect();
    history.header.scanners.iter().filter(|node| !gone.contains(node.as_str())).cloned().collect()
}

/// What was not done: phases `unmet: TEXT`, or no end.
pub fn missing(history: &History) -> Vec<String> {
    let unmet = phases(&history.records).filter_map(|(phase, _)| phase.strip_prefix("unmet: "));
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
    use crate::checker::testing::Script;
    use crate::history::record::{Phase, Role};

    fn history(names: &[&str]) -> History {
        let mut script = Script::new(&["g"]);
        for name in names {
            script.remark(Role::Harness, Operation::Phase(Phase { name: (*name).into() }));
        }
        script.history()
    }

    #[test]
    fn broken_steps_are_findings_with_their_names() {
        let found = check(&history(&["main", "broken hang: b1 did not answer", "broken new: x"]).records);
        let found: Vec<_> = found.iter().map(|f| (f.name, f.text.as_str())).collect();
        assert_eq!(found, [("hang", "b1 did not answer"), ("broken", "x")]);
    }

    #[test]
    fn what_must_never_be_seen_is_found_once() {
        let mut script = Script::new(&["g"]);
        script.remark(Role::Harness, Operation::Phase(Phase { name: "never m1".into() }));
        script.sent("m2", 0, 0).delivered("g", "m2", 0, 0, 1);
        assert_eq!(check(&script.history().records), []);
        script.delivered("g", "m1", 0, 1, 1).delivered("g", "m1", 0, 1, 2);
        let found: Vec<_> = check(&script.history().records).iter().map(|found| found.name).collect();
        assert_eq!(found, ["phantom"]);
    }

    #[test]
    fn unmet_steps_and_a_missing_end_are_no_pass() {
        let unmet = missing(&history(&["main", "unmet: no sync of b1 failed"]));
        assert_eq!(unmet.len(), 3, "{unmet:?}");
        assert_eq!(unmet[0], "no sync of b1 failed");
        assert_eq!(missing(&history(&["end"])), ["the history was not completed"]);
    }
}
