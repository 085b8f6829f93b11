//! Tests the delay and transaction checkers on a simulated correct broker with random indeterminate
//! operations. Its histories must be valid, and each mutation must yield the matching anomaly.

use std::collections::BTreeMap;

use mq_jepsen::generator::stream;
use mq_jepsen::history::History;
use mq_jepsen::history::record::{
    Cause, Check, End, Hold, Kind, Payload, Phase, Process, Pull, PullResult, PulledRecord, Recall, Record,
    Role,
};
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use crate::support::{anomalies, history, mutated};

const MS: u64 = 1_000_000;
/// Wall time at the start, in ms.
const WALL_MS: u64 = 1_700_000_000_000;
const SEEDS: u64 = 100;
const NODES: [&str; 2] = ["b1", "b2"];

/// A correct broker of one queue, and its clients.
struct Simulation {
    random: ChaCha8Rng,
    /// ms since the start.
    now: u64,
    process: u64,
    /// Visible messages and their store times, in order.
    visible: Vec<(String, u64)>,
    /// Delayed: (due, mid), as Unix ms.
    waiting: Vec<(u64, String)>,
    records: Vec<Record>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let random = stream(seed, "waiting");
        Self { random, now: 1_000, process: 0, visible: vec![], waiting: vec![], records: vec![] }
    }

    fn add(&mut self, ms: u64, p: Process, ty: Kind, op: Payload) {
        let err = (ty == Kind::Fail).then(|| Cause { code: "40401".into(), msg: String::new() });
        let w = (WALL_MS + ms) * MS;
        self.records.push(Record { i: 0, t: ms * MS, w, p, ty, op, n: vec![], err });
    }

    /// Records an operation that takes effect now.
    fn record_op(&mut self, begin: Payload, ty: Kind, end: Payload) {
        self.process += 1;
        let (before, after) = (self.random.random_range(1..20), self.random.random_range(1..20));
        self.add(self.now - before, Process::Worker(self.process), Kind::Invoke, begin);
        self.add(self.now + after, Process::Worker(self.process), ty, end);
    }

    fn simple(&mut self, op: &Payload, ty: Kind) {
        self.record_op(op.clone(), ty, op.clone());
    }

    /// Advances time and makes due messages visible.
    fn advance(&mut self, ms: u64) {
        self.now += ms;
        let wall = WALL_MS + self.now;
        self.waiting.sort();
        while self.waiting.first().is_some_and(|(due, _)| *due <= wall) {
            let (due, mid) = self.waiting.remove(0);
            let before = self.visible.last().map_or(0, |(_, time)| *time);
            self.visible.push((mid, (due + 20).min(wall).max(before)));
        }
    }

    fn pull(&mut self, scan: Option<&str>) {
        let pull = |response| {
            Payload::Pull(Pull {
                queue: 0,
                from: 0,
                replica: None,
                seek: true,
                scan: scan.map(str::to_owned),
                response,
            })
        };
        let records = (0..).zip(&self.visible).map(|(offset, (mid, store_time))| PulledRecord {
            offset,
            mid: mid.clone(),
            store_time: *store_time,
            intact: true,
        });
        let pulled = PullResult { min: 0, max: self.visible.len() as u64, records: records.collect() };
        self.record_op(pull(None), Kind::Ok, pull(Some(pulled)));
    }

    fn phase(&mut self, name: &str) {
        self.add(
            self.now,
            Process::Role(Role::Harness),
            Kind::Info,
            Payload::Phase(Phase { name: name.into() }),
        );
    }

    fn finish(mut self, workload: &str, seed: u64) -> History {
        self.advance(20_000);
        self.phase("drained");
        for node in NODES {
            self.advance(100);
            self.pull(Some(node));
        }
        self.records.sort_by_key(|record| record.t);
        history(workload, seed, &[], &NODES, self.records)
    }

    fn hold(&mut self, due_ms: Option<u64>) -> (String, Kind) {
        let mid = format!("m{}", self.process);
        let ty = match self.random.random_range(0..10) {
            0 => Kind::Info,
            1 => Kind::Fail,
            _ => Kind::Ok,
        };
        self.simple(&Payload::Hold(Hold { mid: mid.clone(), due_ms }), ty);
        (mid, ty)
    }
}

fn delay(seed: u64) -> History {
    let mut simulation = Simulation::new(seed);
    for _ in 0..40 {
        let due = WALL_MS + simulation.now + simulation.random.random_range(100..5_000);
        let (mid, ty) = simulation.hold(Some(due));
        let stored = ty == Kind::Ok || (ty == Kind::Info && simulation.random.random_bool(0.5));
        if stored {
            simulation.waiting.push((due, mid.clone()));
        }
        let ms = simulation.random.random_range(50..500);
        simulation.advance(ms);
        if ty == Kind::Ok && simulation.random.random_bool(0.3) {
            let at = simulation.waiting.iter().position(|(_, waiting)| *waiting == mid);
            let known = simulation.random.random_bool(0.8);
            let recall = Payload::Recall(Recall { mid });
            match at {
                Some(at) => {
                    simulation.waiting.remove(at);
                    simulation.simple(&recall, if known { Kind::Ok } else { Kind::Info });
                }
                None => simulation.simple(&recall, Kind::Fail),
            }
        }
        simulation.advance(40);
        simulation.pull(None);
    }
    simulation.finish("delay", seed)
}

fn transactions(seed: u64) -> History {
    let mut simulation = Simulation::new(seed);
    for _ in 0..40 {
        let (mid, ty) = simulation.hold(None);
        simulation.advance(50);
        let stored = ty == Kind::Ok || (ty == Kind::Info && simulation.random.random_bool(0.5));
        if !stored {
            continue;
        }
        let end = |commit| Payload::End(End { mid: mid.clone(), commit });
        let checked = ty == Kind::Info || simulation.random.random_bool(0.3);
        if checked {
            let op = Payload::Check(Check { mid: mid.clone() });
            simulation.add(simulation.now, Process::Role(Role::Harness), Kind::Info, op);
            simulation.advance(50);
            // The producer does not know the outcome.
            if simulation.random.random_bool(0.2) {
                continue;
            }
        }
        let commit = simulation.random.random_bool(0.6);
        if commit {
            simulation.visible.push((mid.clone(), WALL_MS + simulation.now));
        }
        let known = checked || simulation.random.random_bool(0.9);
        simulation.simple(&end(commit), if known { Kind::Ok } else { Kind::Info });
        simulation.advance(50);
        if simulation.random.random_bool(0.2) {
            simulation.simple(&end(!commit), Kind::Fail);
        }
        if !known && simulation.random.random_bool(0.5) {
            // A check may follow an indeterminate end.
            let op = Payload::Check(Check { mid: mid.clone() });
            simulation.add(simulation.now, Process::Role(Role::Harness), Kind::Info, op);
        }
        simulation.advance(40);
        simulation.pull(None);
    }
    simulation.finish("txn", seed)
}

#[test]
fn a_correct_broker_has_no_anomalies() {
    for seed in 0..2 * SEEDS {
        for history in [delay(seed), transactions(seed)] {
            assert_eq!(anomalies(&history), [], "{} {seed}", history.header.workload);
        }
    }
}

/// Returns the messages that were read, each with the index of its first read.
fn scanned(history: &History) -> BTreeMap<String, u64> {
    let mut seen = BTreeMap::new();
    for record in &history.records {
        if let Payload::Pull(Pull { response: Some(pulled), .. }) = &record.op {
            for found in &pulled.records {
                seen.entry(found.mid.clone()).or_insert(record.i);
            }
        }
    }
    seen
}

/// Returns the index of the first record that matches `wanted`.
fn find(history: &History, wanted: impl Fn(&Record) -> bool) -> Option<usize> {
    history.records.iter().position(wanted)
}

#[test]
fn visible_before_the_due_time_is_early() {
    mutated("early", SEEDS, delay, |history| {
        let seen = scanned(history);
        let mut changed = false;
        for record in &mut history.records {
            if let Payload::Hold(hold) = &mut record.op
                && seen.contains_key(&hold.mid)
            {
                hold.due_ms = Some(WALL_MS + 3_600_000);
                changed = true;
            }
        }
        changed
    });
}

#[test]
fn visible_long_after_the_due_time_without_faults_is_late() {
    mutated("late", SEEDS, delay, |history| {
        let mut changed = false;
        for record in &mut history.records {
            if let Payload::Pull(Pull { response: Some(pulled), .. }) = &mut record.op {
                pulled.records.iter_mut().for_each(|seen| seen.store_time += 60_000);
                changed |= !pulled.records.is_empty();
            }
        }
        changed
    });
}

/// Removes a message from every response and closes the gap.
fn remove_message(history: &mut History, mid: &str) {
    for record in &mut history.records {
        if let Payload::Pull(Pull { response: Some(pulled), .. }) = &mut record.op
            && let Some(at) = pulled.records.iter().position(|seen| seen.mid == mid)
        {
            pulled.records.remove(at);
            pulled.max -= 1;
            pulled.records.iter_mut().skip(at).for_each(|seen| seen.offset -= 1);
        }
    }
}

#[test]
fn acknowledged_but_missing_at_the_end_is_lost() {
    mutated("lost", SEEDS, delay, |history| {
        let seen = scanned(history);
        let found = find(
            history,
            |record| matches!(&record.op, Payload::Hold(hold) if record.ty == Kind::Ok && seen.contains_key(&hold.mid)),
        );
        let Some(Payload::Hold(hold)) = found.map(|at| history.records[at].op.clone()) else {
            return false;
        };
        remove_message(history, &hold.mid);
        true
    });
    mutated("lost", SEEDS, transactions, |history| {
        let found = find(
            history,
            |record| matches!(&record.op, Payload::End(end) if record.ty == Kind::Ok && end.commit),
        );
        let Some(Payload::End(end)) = found.map(|at| history.records[at].op.clone()) else {
            return false;
        };
        remove_message(history, &end.mid);
        true
    });
}

#[test]
fn visible_after_a_recall_is_resurrected() {
    mutated("resurrected", 4 * SEEDS, delay, |history| {
        let seen = scanned(history);
        let found = find(
            history,
            |record| matches!(&record.op, Payload::Hold(hold) if record.ty == Kind::Ok && seen.contains_key(&hold.mid)),
        );
        let Some(Payload::Hold(hold)) = found.map(|at| history.records[at].op.clone()) else {
            return false;
        };
        let last = history.records[history.records.len() - 1].clone();
        for ty in [Kind::Invoke, Kind::Ok] {
            let (p, op) = (Process::Worker(999), Payload::Recall(Recall { mid: hold.mid.clone() }));
            history.records.push(Record { p, ty, op, err: None, ..last.clone() });
        }
        true
    });
}

#[test]
fn seen_without_a_commit_is_visible_early_and_after_a_rollback_too() {
    let to_rollback = |history: &mut History| {
        let seen = scanned(history);
        let mut changed = false;
        for record in &mut history.records {
            if let Payload::End(end) = &mut record.op
                && seen.contains_key(&end.mid)
            {
                end.commit = false;
                changed = true;
            }
        }
        changed
    };
    mutated("visible-early", SEEDS, transactions, to_rollback);
    mutated("visible-after-rollback", SEEDS, transactions, to_rollback);
}

#[test]
fn successful_commit_and_rollback_are_a_double_resolution() {
    mutated("double-resolution", SEEDS, transactions, |history| {
        let mut changed = false;
        for record in &mut history.records {
            if matches!(record.op, Payload::End(_)) && record.ty != Kind::Invoke {
                changed |= record.ty == Kind::Fail;
                (record.ty, record.err) = (Kind::Ok, None);
            }
        }
        changed
    });
}

#[test]
fn a_late_or_missing_transaction_check_is_found() {
    mutated("checked-after-end", SEEDS, transactions, |history| {
        let found = find(history, |record| matches!(&record.op, Payload::End(_)) && record.ty == Kind::Ok);
        let Some(Payload::End(end)) = found.map(|at| history.records[at].op.clone()) else {
            return false;
        };
        let last = history.records[history.records.len() - 1].clone();
        let (p, ty) = (Process::Role(Role::Harness), Kind::Info);
        history.records.push(Record { p, ty, op: Payload::Check(Check { mid: end.mid }), ..last });
        true
    });
    mutated("unchecked", 2 * SEEDS, transactions, |history| {
        let ended: Vec<String> = history
            .records
            .iter()
            .filter(|record| matches!(record.ty, Kind::Ok | Kind::Info))
            .filter_map(|record| match &record.op {
                Payload::End(end) => Some(end.mid.clone()),
                _ => None,
            })
            .collect();
        let open = history.records.iter().any(|record| {
            matches!(&record.op, Payload::Hold(hold) if record.ty == Kind::Ok && !ended.contains(&hold.mid))
        });
        history.records.retain(|record| !matches!(record.op, Payload::Check(_)));
        open
    });
}
