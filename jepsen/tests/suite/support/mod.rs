//! Helpers for building and mutating histories in checker tests.

use mq_jepsen::checker::{Anomaly, check};
use mq_jepsen::history::History;
use mq_jepsen::history::record::{Header, Record, SCHEMA};

/// Builds a history from ordered records, assigning their indices.
pub fn history(
    workload: &str,
    seed: u64,
    groups: &[&str],
    scanners: &[&str],
    mut records: Vec<Record>,
) -> History {
    for (i, record) in (0..).zip(&mut records) {
        record.i = i;
    }
    let header = Header {
        schema: SCHEMA,
        run: "simulated".into(),
        seed,
        workload: workload.into(),
        faults: vec![],
        topology: "simulated".into(),
        broker_groups: Vec::new(),
        groups: groups.iter().map(ToString::to_string).collect(),
        scanners: scanners.iter().map(ToString::to_string).collect(),
        planned_sends: 0,
        build: String::new(),
        command: String::new(),
    };
    History { header, records, footer: None }
}

/// Returns the anomalies in a history.
pub fn anomalies(history: &History) -> Vec<Anomaly> {
    check(history).expect("well-formed history").anomalies
}

/// Applies `change` to each seed's history and asserts that `expected` is found. `change` returns `false` to
/// skip a history.
pub fn mutated(
    expected: &str,
    seeds: u64,
    simulated: fn(u64) -> History,
    change: impl Fn(&mut History) -> bool,
) {
    let mut changed = 0;
    for seed in 0..seeds {
        let mut history = simulated(seed);
        if !change(&mut history) {
            continue;
        }
        changed += 1;
        for (i, record) in (0..).zip(&mut history.records) {
            record.i = i;
        }
        let names: Vec<_> = anomalies(&history).into_iter().map(|anomaly| anomaly.name).collect();
        assert!(names.contains(&expected), "seed {seed}: {expected} is not among {names:?}");
    }
    assert!(changed > seeds / 2, "only {changed} of {seeds} histories could be mutated");
}
