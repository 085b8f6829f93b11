//! Turns the records of the nemesis, the monitor and the harness into intervals.

use std::collections::BTreeMap;

use super::text::{self, TEXT_MAX};
use crate::history::record::{Fault, Payload, Record};

/// A fault, a step of a script, or a fault event without a duration.
pub(super) struct FaultSpan<'a> {
    pub from: u64,
    pub to: u64,
    /// The record that began it.
    pub first: &'a Fault,
    /// Its last probe.
    pub probe: Option<&'a Fault>,
    /// Whether the history ends before the fault does.
    pub unfinished: bool,
}

impl FaultSpan<'_> {
    /// Returns whether this is a step of a script, which lasts until the next step or phase.
    pub fn is_step(&self) -> bool {
        is_step(self.first)
    }

    /// Returns whether this fault was started, and so has a band.
    pub fn is_band(&self) -> bool {
        self.first.step == "start"
    }

    /// Names the fault and its node.
    pub fn title(&self) -> String {
        let Fault { class, node, step, detail, .. } = self.first;
        match step.as_str() {
            _ if self.is_step() => text::clip(detail, 2 * text::NAME_MAX),
            "start" | "probe" => format!("{} {}", text::name(class), text::name(node)),
            _ => format!("{} {}: {}", text::name(class), text::name(node), text::name(step)),
        }
    }

    /// Describes the target, the details and the result of the probe.
    pub fn details(&self) -> String {
        if self.is_step() {
            return String::new();
        }
        let target = format!("target {}", self.first.target);
        let took_effect = self.probe.unwrap_or(self.first).took_effect;
        let parts = [
            target.as_str(),
            took_effect.map_or("", |took_effect| if took_effect { "took effect" } else { "no effect" }),
            if self.unfinished { "never stopped" } else { "" },
            &self.first.detail,
            self.probe.map_or("", |probe| &probe.detail),
        ];
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        text::clip(&parts.join("; "), TEXT_MAX)
    }
}

fn is_step(fault: &Fault) -> bool {
    fault.class == "script" && fault.step == "step"
}

/// A phase of the run.
pub(super) struct PhaseSpan<'a> {
    pub from: u64,
    pub to: u64,
    pub name: &'a str,
}

/// A period in which a node's last reported term and role stayed the same.
#[derive(Clone, Copy)]
pub(super) struct TermSpan<'a> {
    pub group: &'a str,
    pub node: &'a str,
    pub from: u64,
    pub to: u64,
    pub term: u64,
    pub role: RaftRole,
}

impl TermSpan<'_> {
    /// Names the leader and its group.
    pub fn title(&self) -> String {
        format!("{} leads {}", text::name(self.node), text::name(self.group))
    }

    /// Names the term.
    pub fn details(&self) -> String {
        format!("term {}", self.term)
    }
}

/// What a node last reported, in the light of the other nodes' reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RaftRole {
    Follower,
    Leader,
    /// A leader while a later term already has one. It is down, or has not learned of that term.
    Superseded,
}

/// The intervals of a run, each list in the order of their start.
pub(super) struct Events<'a> {
    pub faults: Vec<FaultSpan<'a>>,
    pub phases: Vec<PhaseSpan<'a>>,
    pub terms: Vec<TermSpan<'a>>,
}

impl<'a> Events<'a> {
    /// Collects the intervals. Those that are still open at the last record last until `end`.
    pub fn new(records: &'a [Record], end: u64) -> Self {
        Self { faults: faults(records, end), phases: phases(records, end), terms: terms(records, end) }
    }

    /// Returns the periods of leadership.
    pub fn leaders(&self) -> impl Iterator<Item = &TermSpan<'a>> {
        self.terms.iter().filter(|span| span.role == RaftRole::Leader)
    }
}

/// Returns the name of the phase that `record` begins. Names with a space are remarks for the checkers.
fn phase_name(record: &Record) -> Option<&str> {
    let Payload::Phase(phase) = &record.op else { return None };
    let name = if phase.name.starts_with("failed") { "failed" } else { &phase.name };
    (!name.contains(' ')).then_some(name)
}

fn phases(records: &[Record], end: u64) -> Vec<PhaseSpan<'_>> {
    let mut spans: Vec<PhaseSpan> = Vec::new();
    for record in records {
        let Some(name) = phase_name(record) else { continue };
        if let Some(last) = spans.last_mut() {
            last.to = record.t;
        }
        spans.push(PhaseSpan { from: record.t, to: end, name });
    }
    spans
}

fn faults(records: &[Record], end: u64) -> Vec<FaultSpan<'_>> {
    let mut spans: Vec<FaultSpan> = Vec::new();
    let mut started: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
    let mut step: Option<usize> = None;
    for record in records {
        let begins_step = matches!(&record.op, Payload::Fault(fault) if is_step(fault));
        if (begins_step || phase_name(record).is_some())
            && let Some(at) = step.take()
        {
            spans[at].to = record.t;
        }
        let Payload::Fault(fault) = &record.op else { continue };
        let open = started.entry((&fault.class, &fault.node)).or_default();
        let span = |to, unfinished| FaultSpan { from: record.t, to, first: fault, probe: None, unfinished };
        match (fault.step.as_str(), open.last().copied()) {
            ("start", _) => {
                open.push(spans.len());
                spans.push(span(end, true));
            }
            _ if begins_step => {
                step = Some(spans.len());
                spans.push(span(end, false));
            }
            ("probe", Some(at)) => spans[at].probe = Some(fault),
            ("stop" | "skip" | "heal", Some(at)) => {
                open.pop();
                (spans[at].to, spans[at].unfinished) = (record.t, false);
                if fault.step == "skip" {
                    spans[at].probe = Some(fault);
                }
            }
            _ => spans.push(span(record.t, false)),
        }
    }
    spans
}

fn terms(records: &[Record], end: u64) -> Vec<TermSpan<'_>> {
    let mut spans: Vec<TermSpan> = Vec::new();
    let mut current: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let mut elected: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    for record in records {
        let Payload::Status(status) = &record.op else { continue };
        let (group, node, term) = (status.group.as_str(), status.node.as_str(), status.term);
        let role = if status.leads { RaftRole::Leader } else { RaftRole::Follower };
        if let Some(last) = current.get(&(group, node)).map(|at| &mut spans[*at]) {
            if (last.term, last.role) == (term, role) {
                continue;
            }
            last.to = record.t;
        }
        if status.leads {
            elected.entry((group, term)).or_insert(record.t);
        }
        current.insert((group, node), spans.len());
        spans.push(TermSpan { group, node, from: record.t, to: end, term, role });
    }
    // A node that is down reports nothing, so its leadership ends with the election of the next leader.
    let mut superseded = Vec::new();
    for span in spans.iter_mut().filter(|span| span.role == RaftRole::Leader) {
        let next = elected.range((span.group, span.term)..=(span.group, u64::MAX)).nth(1);
        if let Some(at) = next.map(|(_, at)| span.from.max(*at)).filter(|at| *at < span.to) {
            superseded.push(TermSpan { from: at, role: RaftRole::Superseded, ..*span });
            span.to = at;
        }
    }
    spans.extend(superseded);
    spans.sort_by_key(|span| span.from);
    spans
}
