//! Checks that a run had enough operations and faults to be called valid.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checker, Findings};
use crate::history::record::{Fault, Payload, Record};
use crate::history::{History, Operation, Outcome, queues};

const OK_IN_MAIN: usize = 50;
const OK_IN_FINAL: usize = 20;
/// Minimum number of effective faults per class.
pub const FAULTS_PER_CLASS: u64 = 2;
/// Minimum number of leader changes if any fault targets the leader.
pub const LEADER_CHANGES: usize = 2;
/// Minimum number of messages of the main phase that are read back from each broker group.
const STORED_PER_BROKER_GROUP: usize = 10;
const PLANNED_SHARE: f64 = 0.6;

/// Returns whether the final drain finished.
pub fn drained(history: &History) -> bool {
    time_of(&history.records, "drained").is_some()
}

/// Returns the start time of a phase.
pub fn time_of(records: &[Record], phase: &str) -> Option<u64> {
    records.iter().find(|r| matches!(&r.op, Payload::Phase(p) if p.name == phase)).map(|r| r.t)
}

/// Describes each unmet coverage requirement.
pub fn missing(history: &History, operations: &[Operation], checker: &Checker) -> Vec<String> {
    let mut missing = missing_load(history, operations, checker);
    let last = time_of(&history.records, "final").unwrap_or(u64::MAX);
    let in_final = &operations[operations.partition_point(|op| op.start < last)..];
    missing.extend(missing_successes(in_final, checker, "final", OK_IN_FINAL));
    missing.extend(missing_faults(history));
    missing.extend(super::script::phases_with(&history.records, "unmet: ").map(|(text, _)| text.to_owned()));
    missing.extend(missing_digests(history));
    if history.footer.as_ref().is_none_or(|footer| footer.end != "complete") {
        missing.push("the run did not finish".into());
    }
    missing
}

/// Describes the operations that the main phase lacks.
pub(super) fn missing_load(history: &History, operations: &[Operation], checker: &Checker) -> Vec<String> {
    let heal = time_of(&history.records, "heal").unwrap_or(u64::MAX);
    let in_main = &operations[..operations.partition_point(|op| op.start < heal)];
    let mut missing = missing_successes(in_main, checker, "main", OK_IN_MAIN);
    let sends = in_main.iter().filter(|op| (checker.is_send)(&op.values)).count();
    missing
        .extend(missing_sends(sends, history.header.planned_sends).filter(|_| !checker.functions.is_empty()));
    missing
}

fn missing_successes(operations: &[Operation], checker: &Checker, phase: &str, least: usize) -> Vec<String> {
    let missing = checker.functions.iter().filter_map(|function| {
        let ok =
            operations.iter().filter(|op| op.outcome == Outcome::Ok && op.values.function() == *function);
        too_few(&format!("OK of {function} in phase {phase}"), ok.count(), least)
    });
    missing.collect()
}

/// Describes the shortfall if `count` is below `least`.
pub(crate) fn too_few(what: &str, count: usize, least: usize) -> Option<String> {
    (count < least).then(|| format!("{count} {what}, at least {least} are needed"))
}

/// Describes the shortfall if too few of the planned sends were issued.
pub fn missing_sends(issued: usize, planned: u64) -> Option<String> {
    #[expect(clippy::cast_precision_loss, reason = "counts of one run are far below 2^52")]
    let share = issued as f64 / planned.max(1) as f64;
    (share < PLANNED_SHARE).then(|| format!("only {:.0} % of the planned sends were issued", share * 100.0))
}

fn missing_faults(history: &History) -> Vec<String> {
    let mut missing = Vec::new();
    let faults: Vec<&Fault> = history
        .records
        .iter()
        .filter_map(|record| match &record.op {
            Payload::Fault(fault) => Some(fault),
            _ => None,
        })
        .collect();
    for class in &history.header.faults {
        let took_effect =
            faults.iter().filter(|f| &f.class == class && f.took_effect == Some(true)).count() as u64;
        if took_effect < FAULTS_PER_CLASS {
            missing.push(format!(
                "fault {class} took effect {took_effect} times, at least {FAULTS_PER_CLASS} are needed"
            ));
        }
    }
    missing.extend(
        faults
            .iter()
            .filter(|f| f.step == "skip")
            .map(|fault| format!("fault {} on {} was skipped: {}", fault.class, fault.target, fault.detail)),
    );
    if faults.iter().any(|fault| fault.target == "leader") {
        let changes = leader_changes(&history.records);
        if changes < LEADER_CHANGES {
            missing.push(format!("{changes} leader changes, at least {LEADER_CHANGES} are needed"));
        }
        let changes = leader_changes_by_group(&history.records);
        let groups = history.header.broker_groups.iter();
        let unchanged = groups.filter(|group| changes.get(group.as_str()).is_none_or(|count| *count == 0));
        missing.extend(unchanged.map(|group| format!("the leader of {group} never changed")));
    }
    missing
}

/// Describes the broker groups whose members were not compared.
fn missing_digests(history: &History) -> Vec<String> {
    let is_compared = |group: &String| {
        history.records.iter().any(|r| matches!(&r.op, Payload::Digest(digest) if digest.group == *group))
    };
    let groups = history.header.broker_groups.iter().filter(|group| !is_compared(group));
    groups.map(|group| format!("the members of {group} were not compared")).collect()
}

/// Requires that messages of the main phase were received or pulled from every broker group.
pub(super) fn messages(history: &History, operations: &[Operation]) -> Findings {
    stored(history, "messages", &stored_by_group(history, operations))
}

/// Requires that every broker group stored enough of `what` in the main phase, and adds a note on each.
/// `counts` is in the order of the header's broker groups.
pub(super) fn stored(history: &History, what: &str, counts: &[usize]) -> Findings {
    let changes = leader_changes_by_group(&history.records);
    let mut findings = Findings::default();
    for (index, group) in history.header.broker_groups.iter().enumerate() {
        let stored = counts.get(index).copied().unwrap_or(0);
        if stored < STORED_PER_BROKER_GROUP {
            findings.shortfalls.push(format!(
                "{group} stored {stored} {what} of phase main, at least {STORED_PER_BROKER_GROUP} are needed"
            ));
        }
        let changes = changes.get(group.as_str()).copied().unwrap_or(0);
        findings.notes.push(format!("{group}: {stored} {what} of phase main, {changes} leader changes"));
    }
    findings
}

/// Counts the messages of the main phase that were read from each broker group.
fn stored_by_group(history: &History, operations: &[Operation]) -> Vec<usize> {
    let heal = time_of(&history.records, "heal").unwrap_or(u64::MAX);
    let sent: BTreeSet<&str> =
        operations.iter().filter(|op| op.start < heal).filter_map(|op| op.values.sent()).collect();
    let mut read: BTreeSet<(usize, &str)> = BTreeSet::new();
    for op in operations {
        match &op.values {
            Payload::Receive(receive) => {
                read.extend(receive.messages.iter().map(|m| (queues::broker_group(m.queue), m.mid.as_str())));
            }
            Payload::Pull(pull) => {
                let records = pull.response.iter().flat_map(|response| &response.records);
                read.extend(records.map(|record| (queues::broker_group(pull.queue), record.mid.as_str())));
            }
            _ => {}
        }
    }
    let stored = |index| read.iter().filter(|(group, mid)| *group == index && sent.contains(mid)).count();
    (0..history.header.broker_groups.len()).map(stored).collect()
}

/// Counts the observed leader changes of all broker groups.
pub fn leader_changes(records: &[Record]) -> usize {
    leader_changes_by_group(records).values().sum()
}

/// Like [`leader_changes`], without the elections that the previous leader won.
pub fn leader_moves(records: &[Record]) -> usize {
    let moves = |terms: BTreeMap<u64, &str>| {
        terms.values().zip(terms.values().skip(1)).filter(|(old, new)| old != new).count()
    };
    leaders(records).into_values().map(moves).sum()
}

fn leader_changes_by_group(records: &[Record]) -> BTreeMap<&str, usize> {
    leaders(records).into_iter().map(|(group, terms)| (group, terms.len().saturating_sub(1))).collect()
}

/// Returns the leader of each broker group and term. Leaves out the final phase, whose scans transfer leadership.
fn leaders(records: &[Record]) -> BTreeMap<&str, BTreeMap<u64, &str>> {
    let last = time_of(records, "final").unwrap_or(u64::MAX);
    let mut leaders: BTreeMap<&str, BTreeMap<u64, &str>> = BTreeMap::new();
    for record in records.iter().take_while(|record| record.t < last) {
        if let Payload::Status(status) = &record.op
            && status.leads
            && status.group != "name"
        {
            leaders.entry(&status.group).or_default().insert(status.term, &status.node);
        }
    }
    leaders
}

#[cfg(test)]
mod tests {
    use crate::checker::test_util::HistoryBuilder;
    use crate::checker::{Verdict, check, shortfalls};
    use crate::history::record::{Digest, Fault, Footer, Payload, Phase, Role, Status};

    fn phase(name: &str) -> Payload {
        Payload::Phase(Phase { name: name.into() })
    }

    fn fault(step: &str, took_effect: Option<bool>) -> Payload {
        let (class, target) = ("kill".into(), "leader".into());
        Payload::Fault(Fault {
            class,
            target,
            node: "b1".into(),
            step: step.into(),
            took_effect,
            detail: String::new(),
        })
    }

    fn leader(term: u64) -> Payload {
        let (node, group) = ("b1".into(), "broker-a".into());
        Payload::Status(Status { node, group, term, leads: true, committed: 1, applied: 1 })
    }

    fn run(main: u64, last: u64, effective_faults: u64, terms: u64) -> (Verdict, Vec<String>) {
        run_in(HistoryBuilder::new(&["g"]), main, last, effective_faults, terms)
    }

    fn run_in(
        mut builder: HistoryBuilder,
        main: u64,
        last: u64,
        effective_faults: u64,
        terms: u64,
    ) -> (Verdict, Vec<String>) {
        builder.record_event(Role::Harness, phase("main"));
        for _ in 0..effective_faults {
            builder.record_event(Role::Nemesis, fault("probe", Some(true)));
        }
        for term in 1..=terms {
            builder.record_event(Role::Monitor, leader(term));
        }
        let operations = |builder: &mut HistoryBuilder, from: u64, count: u64| {
            for n in from..from + count {
                let mid = format!("m{n}");
                builder.sent(&mid, 0, n).delivered("g", &mid, 0, n, 1).acked("g", &mid);
            }
        };
        operations(&mut builder, 0, main);
        builder.record_event(Role::Harness, phase("heal")).record_event(Role::Harness, phase("final"));
        operations(&mut builder, main, last);
        builder.record_event(Role::Harness, phase("drained"));
        let mut history = builder.history();
        history.header.faults = vec!["kill".into()];
        history.header.planned_sends = 60;
        let (records, end) = (history.records.len() as u64, "complete".into());
        history.footer = Some(Footer { records, duration_ns: 0, end, sha256: String::new() });
        let report = check(&history).expect("well-formed history");
        (report.verdict, report.missing)
    }

    #[test]
    fn sufficient_coverage_is_valid() {
        assert_eq!(run(60, 20, 2, 3), (Verdict::Valid, Vec::new()));
    }

    #[test]
    fn the_main_phase_needs_every_function_even_after_the_planned_sends() {
        let after_acks = |acks| {
            let mut builder = HistoryBuilder::new(&["g"]);
            for n in 0..60 {
                let mid = format!("m{n}");
                builder.sent(&mid, 0, n).delivered("g", &mid, 0, n, 1);
                if n < acks {
                    builder.acked("g", &mid);
                }
            }
            let mut history = builder.history();
            history.header.planned_sends = 60;
            shortfalls(&history).expect("well-formed history")
        };
        assert_eq!(after_acks(40), ["40 OK of ack in phase main, at least 50 are needed"]);
        assert_eq!(after_acks(50), [""; 0]);
    }

    #[test]
    fn shortfalls_include_a_workloads_own_counts_but_not_its_final_reads() {
        for (workload, included, excluded) in [
            ("meta", "compare-and-set", "final"),
            ("offset", "acknowledged resets", "final"),
            ("txn", "rollbacks", "drained"),
            ("dedup", "fenced", "stored"),
            ("dlq", "stored", "dead letter"),
        ] {
            let mut builder = HistoryBuilder::new(&["g"]);
            builder.three_broker_groups();
            let mut history = builder.history();
            history.header.workload = workload.into();
            let during = shortfalls(&history).expect("well-formed history").join("\n");
            assert!(during.contains(included) && !during.contains(excluded), "{workload}: {during}");
            let after = check(&history).expect("well-formed history").missing.join("\n");
            assert!(after.contains(included) && after.contains(excluded), "{workload}: {after}");
        }
    }

    #[test]
    fn every_broker_group_must_store_change_its_leader_and_be_compared() {
        let mut builder = HistoryBuilder::new(&["g"]);
        builder.three_broker_groups();
        for offset in 0..10 {
            let mid = format!("b{offset}");
            builder.sent(&mid, 1_000, offset).delivered("g", &mid, 1_000, offset, 1);
        }
        for group in ["broker-a", "broker-c"] {
            let digest = Digest { group: group.into(), index: 9, members: 3, difference: String::new() };
            builder.record_event(Role::Harness, Payload::Digest(digest));
        }
        let (verdict, missing) = run_in(builder, 60, 20, 2, 3);
        assert_eq!(verdict, Verdict::Unknown);
        let expected = [
            "the leader of broker-b never changed",
            "the leader of broker-c never changed",
            "the members of broker-b were not compared",
            "broker-c stored 0 messages of phase main, at least 10 are needed",
        ];
        assert_eq!(missing, expected);
    }

    #[test]
    fn transfers_for_the_final_scans_are_not_leader_changes() {
        let mut builder = HistoryBuilder::new(&["g"]);
        for event in [leader(1), leader(2), phase("final"), leader(3)] {
            builder.record_event(Role::Monitor, event);
        }
        assert_eq!(super::leader_changes(&builder.history().records), 1);
    }

    #[test]
    fn too_few_effective_faults_is_unknown() {
        let (verdict, missing) = run(60, 20, 1, 3);
        assert_eq!(verdict, Verdict::Unknown);
        assert_eq!(missing, ["fault kill took effect 1 times, at least 2 are needed"]);
    }

    #[test]
    fn too_few_operations_or_leader_changes_is_unknown() {
        let (verdict, missing) = run(30, 19, 2, 2);
        assert_eq!(verdict, Verdict::Unknown);
        let expected = ["OK of send in phase main", "OK of send in phase final", "50 %", "1 leader changes"];
        for text in expected {
            assert!(missing.iter().any(|line| line.contains(text)), "{text} in {missing:?}");
        }
    }
}
