//! Checks the status that nodes report.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `two-leaders` | a term of a group has at most one leader |
//! | `term-falls` | a node's term never decreases, even across restarts, unless it is wiped |
//! | `applied-ahead` | a node never applies uncommitted entries |
//! | `divergence` | all members have equal digests after faults are healed |
//! | `recovery` | after faults are healed, the cluster becomes healthy and routes name every leader in time |
//! | `crash` | no process exits unless it was killed |
//! | `denied` | no node of a secure cluster logs a denial |

use std::collections::BTreeMap;

use super::{Anomaly, is_role};
use crate::history::record::{Payload, Record};

/// Checks the records of the monitor, nemesis and harness in one pass.
pub fn check(records: &[Record]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut leaders: BTreeMap<(&str, u64), (&str, u64)> = BTreeMap::new();
    let mut terms: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    let mut ahead: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for record in records.iter().filter(|record| is_role(record.p)) {
        match &record.op {
            Payload::Status(status) => {
                let (group, node) = (status.group.as_str(), status.node.as_str());
                if status.leads {
                    let (first, at) = *leaders.entry((group, status.term)).or_insert((node, record.i));
                    if first != node {
                        let text = format!("{group}: {first} and {node} both lead term {}", status.term);
                        anomalies.push(Anomaly::new("two-leaders", text, [at, record.i]));
                    }
                }
                let (term, at) = terms.insert((group, node), (status.term, record.i)).unwrap_or_default();
                if status.term < term {
                    let text = format!("{group}: the term of {node} falls from {term} to {}", status.term);
                    anomalies.push(Anomaly::new("term-falls", text, [at, record.i]));
                }
                // A status is not an atomic snapshot, so compare applied with the next status's committed.
                let (applied, at) =
                    ahead.insert((group, node), (status.applied, record.i)).unwrap_or_default();
                if applied > status.committed && status.applied >= applied {
                    let text =
                        format!("{group}: {node} applied {applied} with {} committed", status.committed);
                    anomalies.push(Anomaly::new("applied-ahead", text, [at, record.i]));
                }
            }
            Payload::Digest(digest) if !digest.difference.is_empty() => {
                let text = format!("{}: members differ: {}", digest.group, digest.difference);
                anomalies.push(Anomaly::new("divergence", text, [record.i]));
            }
            Payload::Phase(phase) if phase.name.starts_with("failed") => {
                anomalies.push(Anomaly::new("recovery", phase.name.clone(), [record.i]));
            }
            Payload::Fault(fault) if fault.step == "wipe" => {
                terms.retain(|(_, node), _| *node != fault.node);
                ahead.retain(|(_, node), _| *node != fault.node);
            }
            // A restored or recovered group reuses terms.
            Payload::Fault(fault) if fault.step == "rewind" => (leaders, terms, ahead) = Default::default(),
            Payload::Fault(fault) if fault.step == "crash" => {
                let text = format!("{} exited unexpectedly: {}", fault.node, fault.detail);
                anomalies.push(Anomaly::new("crash", text, [record.i]));
            }
            Payload::Fault(fault) if fault.step == "denied" => {
                let text = format!("{} logged: {}", fault.node, fault.detail);
                anomalies.push(Anomaly::new("denied", text, [record.i]));
            }
            _ => {}
        }
    }
    anomalies
}

#[cfg(test)]
mod tests {
    use crate::checker::test_util::{HistoryBuilder, names};
    use crate::history::record::{Digest, Fault, Payload, Phase, Role, Status};

    fn status(node: &str, term: u64, leads: bool) -> Payload {
        progress(node, term, leads, 9, 9)
    }

    fn progress(node: &str, term: u64, leads: bool, committed: u64, applied: u64) -> Payload {
        let (node, group) = (node.into(), "broker-a".into());
        Payload::Status(Status { node, group, term, leads, committed, applied })
    }

    fn found(events: impl IntoIterator<Item = Payload>) -> Vec<&'static str> {
        let mut builder = HistoryBuilder::new(&["g"]);
        for event in events {
            builder.record_event(Role::Monitor, event);
        }
        names(&builder)
    }

    #[test]
    fn leaders_of_different_terms_are_fine() {
        assert_eq!(found([status("b1", 1, true), status("b2", 2, true), status("b1", 2, false)]), [""; 0]);
    }

    #[test]
    fn two_leaders_of_one_term_are_found() {
        assert_eq!(found([status("b1", 1, true), status("b2", 1, true)]), ["two-leaders"]);
    }

    #[test]
    fn a_falling_term_is_found() {
        assert_eq!(found([status("b1", 3, false), status("b1", 2, false)]), ["term-falls"]);
    }

    #[test]
    fn only_the_wiped_node_may_forget_its_term() {
        for (wiped, expected) in [("b1", &[][..]), ("b2", &["term-falls"])] {
            let mut builder = HistoryBuilder::new(&["g"]);
            builder.record_event(Role::Monitor, status("b1", 3, false)).fault(wiped, "wipe");
            assert_eq!(names(builder.record_event(Role::Monitor, status("b1", 2, false))), expected);
        }
    }

    #[test]
    fn applying_ahead_is_found() {
        let lagging = [progress("b1", 1, true, 8, 9), progress("b1", 1, true, 9, 9)];
        assert_eq!(found(lagging), [""; 0]);
        let ahead = [progress("b1", 1, true, 7, 9), progress("b1", 1, true, 8, 9)];
        assert_eq!(found(ahead), ["applied-ahead"]);
    }

    #[test]
    fn different_digests_failed_recovery_crashes_and_denials_are_found() {
        let digest = |difference: &str| {
            let (group, difference) = ("broker-a".into(), difference.into());
            Payload::Digest(Digest { group, index: 9, members: 3, difference })
        };
        assert_eq!(found([digest("")]), [""; 0]);
        assert_eq!(found([digest("b2: queue 1/1/0")]), ["divergence"]);
        let phase = Phase { name: "failed: no leader within 60 s".into() };
        assert_eq!(found([Payload::Phase(phase)]), ["recovery"]);
        let fault = Fault {
            class: "none".into(),
            target: "none".into(),
            node: "b1".into(),
            step: "crash".into(),
            took_effect: None,
            detail: "pid 7".into(),
        };
        assert_eq!(found([Payload::Fault(fault.clone())]), ["crash"]);
        assert_eq!(found([Payload::Fault(Fault { step: "denied".into(), ..fault })]), ["denied"]);
    }
}
