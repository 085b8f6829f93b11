//! Checks that every message ends either acknowledged or as exactly one dead letter of each consumer group.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `too-many-attempts` | a message is delivered at most as often as its group allows |
//! | `dlq-early` | a message that nobody forwarded becomes a dead letter only after its last attempt |
//! | `dlq-duplicate` | a message becomes at most one dead letter |
//! | `dlq-acked` | a message that was acknowledged within its invisible duration becomes no dead letter |
//! | `lost` | a message that was not acknowledged becomes a dead letter |
//! | `phantom`, `aborted-read`, `corrupt` | a dead letter is an unchanged message that was sent, and names its origin |
//!
//! The checkers of the queue workload apply too, with a forward counting as an ack. The broker cannot tell a late ack
//! of a dead letter from the retry of a successful ack, so that ack may succeed.

use std::collections::{BTreeMap, BTreeSet};

use super::{effective, end};
use crate::checker::{Anomaly, Delivered, Findings, by_message, coverage, deliveries, lease, order, queue};
use crate::history::consumers::ConsumerOp;
use crate::history::record::{Delivery, Payload};
use crate::history::{History, Operation, Outcome, queues};

/// Minimum number of dead letters of each origin: exhausted attempts and forwards.
const DEAD_LETTERS_MIN: usize = 5;

/// What happened to one message in one consumer group.
#[derive(Default)]
struct Fate<'a> {
    deliveries: Vec<Delivered<'a>>,
    /// The acks that may have taken effect, with their attempts.
    acks: Vec<(&'a Operation, u32)>,
    /// Whether a forward may have taken effect.
    forwarded: bool,
    letters: Vec<(&'a Operation, &'a Delivery)>,
}

pub(super) fn check(history: &History, operations: &[Operation]) -> Findings {
    let deliveries = deliveries(operations);
    let (fates, limits) = (fates(operations, &deliveries), limits(operations));
    let sends: BTreeMap<&str, &Operation> =
        operations.iter().filter_map(|op| Some((op.values.sent()?, op))).collect();
    let mut findings = coverage_of(history, operations, &fates);
    for ((group, mid), fate) in &fates {
        let attempts = limits.get(group).and_then(|limit| fate.attempts(*limit));
        let found = [attempts, fate.duplicate(), fate.acked(), fate.content(sends.get(mid).copied())];
        let named = |found: Anomaly| Anomaly { text: format!("{mid} in {group} {}", found.text), ..found };
        findings.anomalies.extend(found.into_iter().flatten().map(named));
    }
    let is_complete = coverage::drained(history) && coverage::time_of(&history.records, "scanned").is_some();
    if !is_complete {
        findings.missing.push("the final drain or scan did not finish: losses cannot be excluded".into());
    }
    for group in &history.header.groups {
        if !limits.contains_key(group.as_str()) {
            findings.missing.push(format!("the maximum attempts of {group} were not set"));
        }
        for (mid, send) in sends.iter().filter(|(_, send)| is_complete && send.outcome != Outcome::Fail) {
            let fate = fates.get(&(group.as_str(), *mid));
            let is_lost = |fate: &Fate<'_>| fate.acks.is_empty() && fate.letters.is_empty();
            if fate.map_or(send.outcome == Outcome::Ok, is_lost) {
                let text = format!("{mid} was neither acknowledged by {group} nor in its dead-letter queue");
                findings.anomalies.push(Anomaly::new("lost", text, [send.invoked]));
            }
        }
    }
    findings.notes.extend(queue::notes(operations, &deliveries));
    findings.anomalies.extend(queue::check(operations, &deliveries, &[], false));
    findings.anomalies.extend(lease::check(operations, &deliveries));
    findings.anomalies.extend(order::check(operations, &deliveries));
    findings
}

fn coverage_of(
    history: &History,
    operations: &[Operation],
    fates: &BTreeMap<(&str, &str), Fate<'_>>,
) -> Findings {
    let mut findings = coverage::messages(history, operations);
    let dead = || fates.values().filter(|fate| !fate.letters.is_empty());
    for (what, forwarded) in
        [("dead letters after the last attempt", false), ("forwarded dead letters", true)]
    {
        // Only the final scan reads dead letters.
        let count = dead().filter(|fate| fate.forwarded == forwarded).count();
        findings.notes.push(format!("{what}: {count}"));
        findings.missing.extend(coverage::too_few(what, count, DEAD_LETTERS_MIN));
    }
    let stored: BTreeSet<_> = dead().map(|fate| queues::broker_group(fate.letters[0].1.queue)).collect();
    let empty = history.header.broker_groups.iter().enumerate().filter(|(index, _)| !stored.contains(index));
    findings.missing.extend(empty.map(|(_, name)| format!("{name} has no dead letter")));
    let late = dead().filter(|fate| fate.acks.iter().any(|(op, _)| op.outcome == Outcome::Ok)).count();
    findings.notes.push(format!("dead letters with a successful ack: {late}"));
    findings
}

fn limits(operations: &[Operation]) -> BTreeMap<&str, u32> {
    let limits = effective(operations).filter_map(|(_, values)| match values {
        ConsumerOp::PutGroup(put) => Some((put.group.as_str(), put.max_attempts)),
        _ => None,
    });
    limits.collect()
}

fn fates<'a>(
    operations: &'a [Operation],
    deliveries: &[Delivered<'a>],
) -> BTreeMap<(&'a str, &'a str), Fate<'a>> {
    let delivered = by_message(deliveries).into_iter();
    let mut fates: BTreeMap<_, _> =
        delivered.map(|(key, deliveries)| (key, Fate { deliveries, ..Fate::default() })).collect();
    for op in operations.iter().filter(|op| op.outcome != Outcome::Fail) {
        match &op.values {
            Payload::Ack(ack) => {
                fates.entry((&ack.group, &ack.mid)).or_default().acks.push((op, ack.attempt))
            }
            Payload::Consumer(ConsumerOp::Forward(forward)) => {
                fates.entry((&forward.group, &forward.mid)).or_default().forwarded = true;
            }
            Payload::Consumer(ConsumerOp::DeadLetters(read)) => {
                for letter in &read.messages {
                    fates.entry((&read.group, &letter.mid)).or_default().letters.push((op, letter));
                }
            }
            _ => {}
        }
    }
    fates
}

impl Fate<'_> {
    fn attempts(&self, limit: u32) -> Option<Anomaly> {
        let seen = self.deliveries.iter().map(|delivered| (delivered.op, delivered.message));
        let seen: Vec<_> = seen.chain(self.letters.iter().copied()).collect();
        let records = || Vec::from_iter(seen.iter().map(|(op, _)| op.invoked));
        let attempts =
            seen.iter().map(|(_, message)| message.attempt as usize).fold(self.deliveries.len(), usize::max);
        if attempts > limit as usize {
            let text = format!("had {attempts} attempts, but {limit} are allowed");
            return Some(Anomaly::new("too-many-attempts", text, records()));
        }
        let (_, early) = self.letters.iter().find(|(_, letter)| !self.forwarded && letter.attempt < limit)?;
        let text = format!("became a dead letter after {} of {limit} attempts", early.attempt);
        Some(Anomaly::new("dlq-early", text, records()))
    }

    fn duplicate(&self) -> Option<Anomaly> {
        (self.letters.len() > 1).then(|| {
            let records = Vec::from_iter(self.letters.iter().map(|(op, _)| op.invoked));
            Anomaly::new("dlq-duplicate", format!("became {} dead letters", self.letters.len()), records)
        })
    }

    fn acked(&self) -> Option<Anomaly> {
        let (read, _) = self.letters.first().filter(|_| !self.forwarded)?;
        let (ack, _) = self.acks.iter().find(|(ack, attempt)| {
            let mut deliveries =
                self.deliveries.iter().filter(|delivered| delivered.message.attempt == *attempt);
            ack.outcome == Outcome::Ok
                && deliveries.any(|delivered| end(ack) < lease::invisible_until(*delivered))
        })?;
        let text = "was acknowledged in time and became a dead letter";
        Some(Anomaly::new("dlq-acked", text, [ack.invoked, read.invoked]))
    }

    fn content(&self, send: Option<&Operation>) -> Option<Anomaly> {
        self.letters.iter().find_map(|(read, letter)| {
            let (name, text) = match send {
                _ if !letter.intact => ("corrupt", "is a dead letter with a wrong body or origin"),
                None => ("phantom", "is a dead letter, but was never sent"),
                Some(send) if send.outcome == Outcome::Fail => {
                    ("aborted-read", "is a dead letter, but its send definitely failed")
                }
                Some(_) => return None,
            };
            Some(Anomaly::new(name, text, [read.invoked]))
        })
    }
}
