//! Checks topics that are created, resized, deleted and recreated.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `not-linearizable` | a topic's existence, incarnation and queues change only as requested |
//! | `deleted-visible` | no message of an earlier incarnation is visible |
//! | `lost` | an incarnation keeps every message that it has acknowledged or shown |
//! | `phantom`, `aborted-read`, `corrupt` | no unsent, rejected or altered message is visible |
//! | `hole` | the queues of an incarnation start at 0 and have no gaps |
//! | `divergence`, `duplicate-offset` | within an incarnation, messages and queue offsets map one to one |

use std::collections::{BTreeMap, BTreeSet};

use super::high_water::HighWater;
use super::linearizable::{self, Call};
use super::{Anomaly, Checker, Findings, coverage};
use crate::history::record::Payload;
use crate::history::topics::{
    Action, StoredMessage, TopicChange, TopicContent, TopicOp, TopicRead, TopicSend,
};
use crate::history::{History, Operation, Outcome};

pub(super) const CHECKER: Checker = Checker {
    is_send: |op| matches!(op, Payload::Topic(TopicOp::TopicSend(_))),
    ..Checker::new("topic", &["topic-send", "topic-read"], check)
};

/// The operations on one topic, in invocation order.
#[derive(Debug, Default)]
struct Topic<'a> {
    /// Without those that failed.
    changes: Vec<(&'a Operation, &'a TopicChange)>,
    sends: BTreeMap<&'a str, (&'a Operation, &'a TopicSend)>,
    /// Those that succeeded.
    reads: Vec<(&'a Operation, &'a TopicRead)>,
}

/// A read that found its topic.
#[derive(Debug, Clone, Copy)]
struct Found<'a> {
    op: &'a Operation,
    local: bool,
    content: &'a TopicContent,
}

impl<'a> Found<'a> {
    /// Returns the queue and record of each message.
    fn messages(self) -> impl Iterator<Item = (usize, &'a StoredMessage)> {
        let queues = self.content.queues.iter().enumerate();
        queues.flat_map(|(queue, messages)| messages.iter().map(move |message| (queue, message)))
    }
}

/// Keeps the first anomaly of each name and message, since every later read shows it again.
#[derive(Debug, Default)]
struct Anomalies(BTreeMap<(&'static str, String), Anomaly>);

impl Anomalies {
    fn add(&mut self, name: &'static str, subject: &str, problem: String, records: impl Into<Vec<u64>>) {
        let text = format!("{subject} {problem}");
        self.0.entry((name, subject.to_owned())).or_insert(Anomaly::new(name, text, records));
    }
}

fn check(history: &History, operations: &[Operation]) -> Findings {
    let mut topics: BTreeMap<&str, Topic<'_>> = BTreeMap::new();
    for op in operations {
        match &op.values {
            Payload::Topic(TopicOp::TopicChange(change)) if op.outcome != Outcome::Fail => {
                topics.entry(&change.topic).or_default().changes.push((op, change));
            }
            Payload::Topic(TopicOp::TopicSend(send)) => {
                topics.entry(&send.topic).or_default().sends.insert(&send.mid, (op, send));
            }
            Payload::Topic(TopicOp::TopicRead(read)) if op.outcome == Outcome::Ok => {
                topics.entry(&read.topic).or_default().reads.push((op, read));
            }
            _ => {}
        }
    }
    let mut findings = cover(history, &topics);
    for (name, topic) in &topics {
        topic.check_settings(name, &mut findings);
        let mut anomalies = Anomalies::default();
        topic.check_positions(&mut anomalies);
        topic.check_origins(&mut anomalies);
        topic.check_losses(&mut anomalies);
        let anomalies = anomalies.0.into_values();
        findings
            .anomalies
            .extend(anomalies.map(|found| Anomaly { text: format!("{name}: {}", found.text), ..found }));
    }
    findings
}

/// The number of creations so far, and the queues and write queues if the topic exists.
type State = (u32, Option<(usize, u32)>);

#[derive(Debug)]
enum Input<'a> {
    /// A change, and whether it had an effect, if known.
    Change(Action, Option<bool>),
    Read(Option<&'a TopicContent>),
}

fn step(state: &State, input: &Input<'_>) -> Option<State> {
    let (incarnation, settings) = *state;
    let (action, changed) = match input {
        Input::Read(found) => {
            let found = found.map(|found| (found.incarnation, (found.queues.len(), found.write_queues)));
            return (found == settings.map(|settings| (incarnation, settings))).then_some(*state);
        }
        Input::Change(action, changed) => (*action, *changed),
    };
    let next = match (action, settings) {
        (Action::Delete, _) => (incarnation, None),
        (Action::Create(count) | Action::Put(count), None) => {
            (incarnation + 1, Some((count as usize, count)))
        }
        (Action::Create(_), Some(_)) => *state,
        // Queues are never removed.
        (Action::Put(count), Some((queues, _))) => (incarnation, Some((queues.max(count as usize), count))),
    };
    changed.is_none_or(|changed| changed == (next != *state)).then_some(next)
}

impl<'a> Topic<'a> {
    fn found(&self) -> impl Iterator<Item = Found<'a>> + Clone {
        self.reads
            .iter()
            .filter_map(|(op, read)| Some(Found { op, local: read.local, content: read.found.as_ref()? }))
    }

    fn check_settings(&self, name: &str, findings: &mut Findings) {
        let changes = self.changes.iter().map(|(op, change)| {
            Call::new(op, Input::Change(change.action, (op.outcome == Outcome::Ok).then_some(change.changed)))
        });
        let reads = self.reads.iter().filter(|(_, read)| !read.local);
        let calls = changes.chain(reads.map(|(op, read)| Call::new(op, Input::Read(read.found.as_ref()))));
        linearizable::check(name, calls.collect(), ((0, None), step), findings);
    }

    fn check_positions(&self, anomalies: &mut Anomalies) {
        let (mut by_position, mut by_mid) = (BTreeMap::new(), BTreeMap::new());
        for found in self.found() {
            let (incarnation, record) = (found.content.incarnation, found.op.invoked);
            for (queue, messages) in found.content.queues.iter().enumerate() {
                if let Some((expected, message)) = (0..).zip(messages).find(|(at, message)| *at != message.0)
                {
                    let problem = format!("has offset {} where {expected} was expected", message.0);
                    anomalies.add("hole", &format!("queue {queue}"), problem, [record]);
                }
            }
            for (queue, StoredMessage(offset, mid, _)) in found.messages() {
                let (other, first) =
                    *by_position.entry((incarnation, queue, offset)).or_insert((mid, record));
                if other != mid {
                    let problem = format!("and {other} are both at queue {queue} offset {offset}");
                    anomalies.add("divergence", mid, problem, [first, record]);
                }
                let (other, first) = *by_mid.entry((incarnation, mid)).or_insert(((queue, offset), record));
                if other != (queue, offset) {
                    let problem = format!(
                        "is at queue {queue} offset {offset} and at queue {} offset {}",
                        other.0, other.1
                    );
                    anomalies.add("duplicate-offset", mid, problem, [first, record]);
                }
            }
        }
    }

    /// Checks that each message was sent to this incarnation. A send with an unknown outcome can reach any later one.
    fn check_origins(&self, anomalies: &mut Anomalies) {
        let deletions = self
            .changes
            .iter()
            .filter(|(op, change)| op.outcome == Outcome::Ok && change.action == Action::Delete);
        let deletions = HighWater::new(deletions.map(|(op, _)| ((), *op, op.start)));
        let last_reads =
            self.found().filter(|found| !found.local).map(|found| (found.content.incarnation, found.op));
        let last_reads: BTreeMap<u32, &Operation> = last_reads.collect();
        for found in self.found() {
            let (incarnation, record) = (found.content.incarnation, found.op.invoked);
            let earlier = last_reads.range(..incarnation).next_back().map(|(_, op)| *op);
            for (_, StoredMessage(_, mid, intact)) in found.messages() {
                let send = self.sends.get(mid.as_str()).filter(|(send, _)| !found.op.ended_before(send));
                match send {
                    _ if !intact => {
                        anomalies.add("corrupt", mid, "differs from the body sent".into(), [record])
                    }
                    None => anomalies.add("phantom", mid, "was not sent to this topic".into(), [record]),
                    Some((send, _)) if send.outcome == Outcome::Fail => {
                        let problem = "is stored, but its send definitely failed".into();
                        anomalies.add("aborted-read", mid, problem, [send.invoked, record]);
                    }
                    Some((send, _)) if send.outcome == Outcome::Ok => {
                        let deletion = send
                            .end
                            .filter(|_| !found.local)
                            .and_then(|end| deletions.above(&(), found.op, end));
                        let read = earlier.filter(|read| send.ended_before(read)).map(|read| read.invoked);
                        if let Some(proof) = deletion.map(|deletion| deletion.record).or(read) {
                            let problem =
                                format!("was sent before a deletion and is in incarnation {incarnation}");
                            anomalies.add("deleted-visible", mid, problem, [send.invoked, proof, record]);
                        }
                    }
                    Some(_) => {}
                }
            }
        }
    }

    /// A send between two reads of one incarnation went to that incarnation.
    fn check_losses(&self, anomalies: &mut Anomalies) {
        let lengths = self.found().flat_map(|Found { op, content, .. }| {
            let queues = content.queues.iter().enumerate();
            queues.map(move |(queue, messages)| ((content.incarnation, queue), op, messages.len() as u64))
        });
        let lengths = HighWater::new(lengths);
        let exists = HighWater::new(self.found().map(|found| (found.content.incarnation, found.op, 1)));
        for found @ Found { op, content, .. } in self.found().filter(|found| !found.local) {
            for (queue, messages) in content.queues.iter().enumerate() {
                if let Some(known) = lengths.above(&(content.incarnation, queue), op, messages.len() as u64) {
                    let problem = format!("has {} messages after it had {}", messages.len(), known.value);
                    anomalies.add("lost", &format!("queue {queue}"), problem, [known.record, op.invoked]);
                }
            }
            let stored: BTreeSet<_> =
                found.messages().map(|(_, message)| (message.1.as_str(), message.0)).collect();
            for (mid, (send, values)) in &self.sends {
                if let Some(offset) = values.offset.filter(|offset| !stored.contains(&(mid, *offset)))
                    && send.ended_before(op)
                    && exists.above(&content.incarnation, send, 0).is_some()
                {
                    let problem = format!("is not at offset {offset} of incarnation {}", content.incarnation);
                    anomalies.add("lost", mid, problem, [send.invoked, op.invoked]);
                }
            }
        }
    }
}

/// Requires messages in every broker group, each kind of change, and a final read of every topic.
fn cover(history: &History, topics: &BTreeMap<&str, Topic<'_>>) -> Findings {
    let time_of = |phase| coverage::time_of(&history.records, phase).unwrap_or(u64::MAX);
    let (heal, last) = (time_of("heal"), time_of("final"));
    let mut counts = vec![0; history.header.broker_groups.len()];
    let (mut recreated, mut shrunk, mut unread) = (0, 0, Vec::new());
    for (name, topic) in topics {
        let mids: BTreeSet<&str> =
            topic.found().flat_map(Found::messages).map(|(_, message)| message.1.as_str()).collect();
        let stored = mids.iter().filter(|mid| topic.sends.get(**mid).is_some_and(|(op, _)| op.start < heal));
        let is_home =
            |group: &String| topic.changes.first().is_some_and(|(_, change)| change.broker_group == *group);
        if let Some(group) = history.header.broker_groups.iter().position(is_home) {
            counts[group] += stored.count();
        }
        let filled = topic.found().filter(|found| found.messages().next().is_some());
        let filled: BTreeSet<u32> = filled.map(|found| found.content.incarnation).collect();
        recreated +=
            filled.iter().filter(|old| topic.found().any(|found| found.content.incarnation > **old)).count();
        shrunk += usize::from(
            topic.found().any(|found| (found.content.write_queues as usize) < found.content.queues.len()),
        );
        if !topic.reads.iter().any(|(op, read)| !read.local && op.start >= last) {
            unread.push(format!("{name} was not read after the recovery"));
        }
    }
    let mut findings = coverage::stored(history, "messages", &counts);
    findings.missing.extend(unread);
    for (count, what) in [(recreated, "recreated after they had messages"), (shrunk, "shrunk")] {
        findings.notes.push(format!("topics that were {what}: {count}"));
        findings.shortfalls.extend((count == 0).then(|| format!("no topics were {what}")));
    }
    findings
}
