//! Checks each consumer offset as a linearizable register, and that consumers who continue from it miss nothing.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `position-lost` | an offset does not return after a later one was stored or read |
//! | `not-linearizable` | concurrent updates take effect in one order for all queries |
//! | `position-lowered` | while remoting push consumers run, only a reset lowers an offset |
//! | `phantom`, `aborted-read` | a query returns the offset of an update that had begun and was not rejected |
//!
//! The checkers of the queue workload find `lost` messages and wrong contents.
//!
//! Every update has its own offset, so a query names the update that it read and no search is needed (Gibbons and
//! Korach, "Testing shared memories"). An update with an unknown outcome may take effect at any later time, even if
//! that lowers the offset.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{end, nanos};
use crate::checker::{Anomaly, Findings, coverage, deliveries, order, queue};
use crate::history::consumers::{ConsumerOp, Update};
use crate::history::record::Payload;
use crate::history::{History, Operation, Outcome, queues};

/// A push consumer stays in its group for 6 s after its connection closes.
const MEMBER_NS: u64 = nanos(Duration::from_secs(5));
const RESETS_MIN: usize = 2;

/// The operations on the offset of one consumer group in one queue, in invocation order.
#[derive(Default)]
struct Register<'a> {
    updates: Vec<Write<'a>>,
    /// Successful queries and their results.
    queries: Vec<(&'a Operation, u64)>,
}

#[derive(Clone, Copy)]
struct Write<'a> {
    op: &'a Operation,
    update: &'a Update,
    is_reset: bool,
}

impl Write<'_> {
    fn is_acknowledged(&self) -> bool {
        self.op.outcome == Outcome::Ok && !self.update.one_way
    }
}

/// An offset that was certainly stored at some time.
struct Version<'a> {
    offset: u64,
    /// The operations that prove it: the acknowledged update and the queries that returned it.
    witnesses: Vec<&'a Operation>,
    /// It was written for the last time before this time.
    written_by: u64,
    /// It was current at some time after this one.
    current_after: u64,
    /// Record indices of the operations that set those two times.
    records: Vec<u64>,
}

/// With `repeats`, an update may take effect again until it completes: a broker repeats a remoting request at a
/// new leader.
pub(super) fn check(history: &History, operations: &[Operation], repeats: bool) -> Findings {
    let registers = registers(operations);
    let heal = coverage::time_of(&history.records, "heal").unwrap_or(u64::MAX);
    let (mut commits, mut resets) = (vec![0; history.header.broker_groups.len()], 0);
    for write in registers.values().flat_map(|register| &register.updates) {
        let counted = usize::from(write.is_acknowledged() && write.op.start < heal);
        match commits.get_mut(queues::broker_group(write.update.queue)) {
            _ if write.is_reset => resets += counted,
            Some(commits) => *commits += counted,
            None => {}
        }
    }
    let mut findings = coverage::stored(history, "commits", &commits);
    findings.require("acknowledged resets", resets, RESETS_MIN);
    let (mut late, mut repeated) = (0, 0);
    for ((group, queue), register) in &registers {
        let versions = register.versions(repeats);
        let returned = superseded(&versions).or_else(|| unordered(&versions));
        repeated +=
            usize::from(repeats && returned.is_none() && unordered(&register.versions(false)).is_some());
        late += register.late_commits();
        let anomalies = [register.unwritten(), returned, register.lowered()].into_iter().flatten();
        findings.anomalies.extend(
            anomalies
                .map(|found| Anomaly { text: format!("{group}, queue {queue}: {}", found.text), ..found }),
        );
    }
    findings.notes.push(format!("unacknowledged commits that arrived late and lowered an offset: {late}"));
    if repeats {
        findings.notes.push(format!("queues in which a repeated update took effect twice: {repeated}"));
    }
    let (deliveries, drained) = (deliveries(operations), coverage::drained(history));
    if !drained {
        findings.missing.push("the final drain did not finish: skipped messages cannot be excluded".into());
    }
    findings.anomalies.extend(queue::check(operations, &deliveries, &history.header.groups, drained));
    findings.anomalies.extend(order::check(operations, &deliveries));
    findings
}

fn registers(operations: &[Operation]) -> BTreeMap<(&str, u32), Register<'_>> {
    let mut registers: BTreeMap<_, Register<'_>> = BTreeMap::new();
    for op in operations {
        match &op.values {
            Payload::Consumer(values @ (ConsumerOp::Commit(update) | ConsumerOp::Reset(update))) => {
                let write = Write { op, update, is_reset: matches!(values, ConsumerOp::Reset(_)) };
                registers.entry((update.group.as_str(), update.queue)).or_default().updates.push(write);
            }
            Payload::Consumer(ConsumerOp::Query(query)) if op.outcome == Outcome::Ok => {
                let register = registers.entry((query.group.as_str(), query.queue)).or_default();
                register.queries.push((op, query.offset.unwrap_or(0)));
            }
            _ => {}
        }
    }
    registers
}

impl<'a> Register<'a> {
    fn updates_by_offset(&self) -> BTreeMap<u64, Write<'a>> {
        self.updates.iter().map(|write| (write.update.offset, *write)).collect()
    }

    /// Finds a query whose result nobody can have written.
    fn unwritten(&self) -> Option<Anomaly> {
        let updates = self.updates_by_offset();
        self.queries.iter().filter(|(_, offset)| *offset != 0).find_map(|(query, offset)| {
            match updates.get(offset).filter(|write| write.op.start <= end(query)) {
                None => {
                    let text = format!("a query returned {offset}, which nobody had stored");
                    Some(Anomaly::new("phantom", text, [query.invoked]))
                }
                Some(write) if write.op.outcome == Outcome::Fail => {
                    let text = format!("a query returned {offset}, whose update was rejected");
                    Some(Anomaly::new("aborted-read", text, [write.op.invoked, query.invoked]))
                }
                Some(_) => None,
            }
        })
    }

    /// Returns the versions, sorted by `written_by`.
    fn versions(&self, repeats: bool) -> Vec<Version<'a>> {
        let updates = self.updates_by_offset();
        let acknowledged = self.updates.iter().filter(|write| write.is_acknowledged());
        let mut witnesses: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
        for (op, offset) in
            acknowledged.map(|write| (write.op, write.update.offset)).chain(self.queries.clone())
        {
            witnesses.entry(offset).or_default().push(op);
        }
        let version = |(offset, witnesses): (u64, Vec<&'a Operation>)| {
            let first = *witnesses.iter().min_by_key(|op| end(op))?;
            let last = *witnesses.iter().max_by_key(|op| op.start)?;
            let written_by = match updates.get(&offset) {
                None if offset == 0 => 0,
                None => return None,
                Some(write) if repeats && write.is_acknowledged() => end(write.op),
                // The repetition may be delayed like any request with an unknown outcome.
                Some(_) if repeats => u64::MAX,
                Some(_) => end(first),
            };
            let records = vec![first.invoked, last.invoked];
            Some(Version { offset, witnesses, written_by, current_after: last.start, records })
        };
        let mut versions: Vec<_> = witnesses.into_iter().filter_map(version).collect();
        versions.sort_by_key(|version| version.written_by);
        versions
    }

    /// Finds a query that returned an older commit than one that a running push consumer had stored.
    fn lowered(&self) -> Option<Anomaly> {
        // A reset legitimately lowers the offset, and older commits may then raise it again.
        if self.updates.iter().any(|write| write.is_reset) {
            return None;
        }
        let commits = self.updates.iter().filter(|write| write.update.push && write.is_acknowledged());
        let commits: Vec<_> = commits.collect();
        self.queries.iter().find_map(|(query, offset)| {
            let last = commits[..commits.partition_point(|write| write.op.ended_before(query))].last()?;
            (*offset < last.update.offset && end(query) < last.op.start + MEMBER_NS).then(|| {
                let text = format!(
                    "a query returned {offset} after a push consumer committed {}",
                    last.update.offset
                );
                Anomaly::new("position-lowered", text, [last.op.invoked, query.invoked])
            })
        })
    }

    /// Counts the unacknowledged commits that were read after a higher one had been acknowledged.
    fn late_commits(&self) -> usize {
        let last_read: BTreeMap<u64, &Operation> =
            self.queries.iter().map(|(op, offset)| (*offset, *op)).collect();
        let is_late = |(at, write): &(usize, &Write<'_>)| {
            let next = self.updates[at + 1..].iter().find(|next| next.is_acknowledged() && !next.is_reset);
            next.zip(last_read.get(&write.update.offset))
                .is_some_and(|(next, read)| next.op.ended_before(read))
        };
        let commits = self.updates.iter().enumerate().filter(|(_, write)| !write.is_reset);
        commits.filter(|(_, write)| !write.is_acknowledged()).filter(is_late).count()
    }
}

/// Finds an offset that was written, then seen to be replaced, and then read again.
fn superseded(versions: &[Version<'_>]) -> Option<Anomaly> {
    let witnesses =
        versions.iter().flat_map(|version| version.witnesses.iter().map(|op| (*op, version.offset)));
    let mut witnesses: Vec<_> = witnesses.collect();
    witnesses.sort_by_key(|(op, _)| op.start);
    versions.iter().find_map(|version| {
        let later = &witnesses[witnesses.partition_point(|(op, _)| op.start <= version.written_by)..];
        let mut between = later.iter().take_while(|(op, _)| op.start < version.current_after);
        let (op, other) =
            between.find(|(op, offset)| *offset != version.offset && end(op) < version.current_after)?;
        let text = format!("the offset was {other} and then the older {} again", version.offset);
        Some(Anomaly::new("position-lost", text, [&version.records[..], &[op.invoked]].concat()))
    })
}

/// Finds two offsets of which each was current after the other was written.
fn unordered(versions: &[Version<'_>]) -> Option<Anomaly> {
    versions.iter().enumerate().find_map(|(at, first)| {
        let mut later =
            versions[at + 1..].iter().take_while(|second| second.written_by < first.current_after);
        let second = later.find(|second| first.written_by < second.current_after)?;
        let text =
            format!("no order of the updates to {} and {} explains the queries", first.offset, second.offset);
        Some(Anomaly::new("not-linearizable", text, [&first.records[..], &second.records].concat()))
    })
}
