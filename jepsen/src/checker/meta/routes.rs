//! Orders the routes and registrations by the log index of their responses, and checks each version against the
//! one before.

use std::collections::BTreeMap;

use crate::checker::high_water::HighWater;
use crate::checker::{Anomaly, Findings, coverage};
use crate::history::meta::{AddQueues, MetaOp, Registrations, Route};
use crate::history::record::Payload;
use crate::history::{History, Operation, Outcome};

const ROUTED_LEADERS_MIN: usize = 10;

/// The first response with each log index.
type Versions<'a, T> = BTreeMap<u64, (&'a Operation, &'a T)>;

pub(super) fn check(history: &History, ops: &[(&Operation, &MetaOp)]) -> Findings {
    let (mut routes, mut registrations) = (Versions::new(), Versions::new());
    let (mut additions, mut anomalies, mut late_reports) = (Vec::new(), Vec::new(), 0);
    for (op, values) in ops {
        match values {
            MetaOp::AddQueues(add) if op.outcome != Outcome::Fail => additions.push((*op, add)),
            _ if op.outcome != Outcome::Ok => {}
            MetaOp::Route(route) => {
                anomalies.extend(add(&mut routes, route.index, (op, route), |route| &route.copies));
            }
            MetaOp::Registrations(found) => {
                anomalies.extend(add(&mut registrations, found.index, (op, found), |found| &found.leaders));
            }
            MetaOp::LateReport(report) if report.accepted => {
                let text = format!(
                    "{}: a report of the replaced term {} was accepted",
                    report.broker_group, report.term
                );
                anomalies.push(Anomaly::new("stale-route", text, [op.invoked]));
            }
            MetaOp::LateReport(_) => late_reports += 1,
            _ => {}
        }
    }
    anomalies.extend(leaders(history, &registrations));
    let mut compared = BTreeMap::new();
    anomalies.extend(routed_leaders(&routes, &registrations, &mut compared));
    anomalies.extend(queues(&routes, &additions));
    anomalies.extend(lost(history, ops, &additions));
    let heal = coverage::time_of(&history.records, "heal").unwrap_or(u64::MAX);
    let acknowledged = additions.iter().filter(|(op, _)| op.outcome == Outcome::Ok && op.start < heal);
    let count = |group: &String| acknowledged.clone().filter(|(_, add)| add.broker_group == *group).count();
    let counts: Vec<usize> = history.header.broker_groups.iter().map(count).collect();
    let mut findings = Findings { anomalies, ..coverage::stored(history, "topic changes", &counts) };
    for group in &history.header.broker_groups {
        let count = compared.get(group).copied().unwrap_or(0);
        if count < ROUTED_LEADERS_MIN {
            let text = format!(
                "{group}: {count} routed leaders were checked, at least {ROUTED_LEADERS_MIN} are needed"
            );
            findings.shortfalls.push(text);
        }
    }
    findings.notes.push(format!("reports of deposed leaders that were rejected: {late_reports}"));
    if late_reports == 0 && coverage::leader_changes(&history.records) >= coverage::LEADER_CHANGES {
        findings.shortfalls.push("no report of a deposed leader was rejected".into());
    }
    if !coverage::drained(history) {
        findings.missing.push("the final route was not read".into());
    }
    findings
}

fn add<'a, T, C: PartialEq + std::fmt::Debug>(
    versions: &mut Versions<'a, T>,
    index: u64,
    (op, value): (&'a Operation, &'a T),
    content: fn(&T) -> &C,
) -> Option<Anomaly> {
    let (first, known) = *versions.entry(index).or_insert((op, value));
    (content(known) != content(value)).then(|| {
        let text = format!("log index {index} has both {:?} and {:?}", content(known), content(value));
        Anomaly::new("divergence", text, [first.invoked, op.invoked])
    })
}

/// Checks that terms never fall, and that each has the same leader in all registrations and in the brokers' status.
fn leaders(history: &History, registrations: &Versions<'_, Registrations>) -> Vec<Anomaly> {
    let mut leaders: BTreeMap<(&str, u64), (&str, u64)> = BTreeMap::new();
    for record in &history.records {
        if let Payload::Status(status) = &record.op
            && status.leads
        {
            leaders.insert((&status.group, status.term), (&status.node, record.i));
        }
    }
    let (mut terms, mut anomalies) = (BTreeMap::new(), Vec::new());
    for (op, found) in registrations.values() {
        for (group, leader) in &found.leaders {
            let (term, node) = (leader.term, leader.node.as_str());
            // A leader that is removing itself is no longer among the members, so its name is unknown.
            if !node.is_empty()
                && let Some((other, record)) = leaders.insert((group, term), (node, op.invoked))
                && other != node
            {
                let text = format!("{group}: {other} and {node} both lead term {term}");
                anomalies.push(Anomaly::new("two-leaders", text, [record, op.invoked]));
            }
            if let Some((before, record)) = terms.insert(group, (term, op.invoked))
                && term < before
            {
                let text = format!("{group}: the leader of term {term} replaced that of term {before}");
                anomalies.push(Anomaly::new("stale-route", text, [record, op.invoked]));
            }
        }
    }
    anomalies
}

/// Checks that a route between two registrations of one term names that term's leader. Counts those routes in
/// `compared`, by broker group.
fn routed_leaders(
    routes: &Versions<'_, Route>,
    registrations: &Versions<'_, Registrations>,
    compared: &mut BTreeMap<String, usize>,
) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (index, (op, route)) in routes {
        let before = registrations.range(..=index).next_back();
        let Some(((_, (first, before)), (_, (_, after)))) = before.zip(registrations.range(index..).next())
        else {
            continue;
        };
        for (group, copy) in route.copies.iter().filter(|(_, copy)| !copy.leader.is_empty()) {
            let unchanged =
                before.leaders.get(group).filter(|leader| after.leaders.get(group) == Some(leader));
            let Some(leader) = unchanged else { continue };
            *compared.entry(group.clone()).or_default() += 1;
            if leader.address != copy.leader {
                let text = format!("{group}: the route names {} instead of {}", copy.leader, leader.address);
                anomalies.push(Anomaly::new("stale-route", text, [first.invoked, op.invoked]));
            }
        }
    }
    anomalies
}

fn queues_in(route: &Route, group: &str) -> u32 {
    route.copies.get(group).map_or(0, |copy| copy.queues)
}

/// Checks that each copy only grows, and only as requested.
fn queues(routes: &Versions<'_, Route>, additions: &[(&Operation, &AddQueues)]) -> Vec<Anomaly> {
    let mut requested = BTreeMap::new();
    for (op, add) in additions {
        requested.entry((add.broker_group.as_str(), add.queues)).or_insert(*op);
    }
    let mut anomalies = Vec::new();
    for ((earlier, old), (op, new)) in routes.values().zip(routes.values().skip(1)) {
        for (group, copy) in &old.copies {
            let (before, after) = (copy.queues, queues_in(new, group));
            let was_requested =
                requested.get(&(group, after)).is_some_and(|request| !op.ended_before(request));
            if after < before || (after > before && !was_requested) {
                let text = format!("{group}: the route went from {before} to {after} queues");
                let name = if after < before { "order" } else { "phantom" };
                anomalies.push(Anomaly::new(name, text, [earlier.invoked, op.invoked]));
            }
        }
    }
    anomalies
}

/// Checks the first linearizable route after the workload has waited for it to show all changes.
fn lost(
    history: &History,
    ops: &[(&Operation, &MetaOp)],
    additions: &[(&Operation, &AddQueues)],
) -> Option<Anomaly> {
    let drained = coverage::time_of(&history.records, "drained")?;
    let acknowledged = additions.iter().filter(|(op, _)| op.outcome == Outcome::Ok);
    let highest = HighWater::new(acknowledged.map(|(op, add)| (&add.broker_group, *op, add.queues.into())));
    let (op, route) = ops.iter().find_map(|(op, values)| match values {
        MetaOp::Route(route) if !route.local && op.outcome == Outcome::Ok && op.start > drained => {
            Some((op, route))
        }
        _ => None,
    })?;
    history.header.broker_groups.iter().find_map(|group| {
        let queues = queues_in(route, group);
        let known = highest.above(&group, op, queues.into())?;
        let text = format!("{group}: {} queues were acknowledged, the final route has {queues}", known.value);
        Some(Anomaly::new("lost", text, [known.record, op.invoked]))
    })
}
