//! Whether a group keeps its quorum if this member stops now.
//!
//! The answer rests only on what is observed after the question: the member polls the other voters, and counts those that
//! have reached the end of the leader's log as it was then, and that have since reached each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use mq_protocol::cluster as wire;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use crate::config::{NodeId, Role};
use crate::context::Context;
use crate::endpoint::{probe, probe_vote};
use crate::types::Raft;
use crate::{RaftGroup, Witnesses, witness};

/// No poll starts after this time. It spans three rounds of the health probes.
const PATIENCE: Duration = Duration::from_millis(2_000);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_millis(1_000);

impl RaftGroup {
    /// Checks that `groups` and the groups of `witnesses` each have a quorum of reachable, caught-up voters without this
    /// process. Takes up to 3 s.
    ///
    /// # Errors
    /// Names each group that does not, and the reason.
    pub async fn check_restart(mut groups: Vec<Self>, witnesses: &Witnesses) -> Result<(), String> {
        // A witness that waits for a new group to form would stall the rolling restart that adds the group.
        groups.extend(witnesses.all().into_iter().filter(|witness| !witness.uuid().is_empty()));
        let checks = groups.iter().map(|group| async move {
            check(group).await.err().map(|reason| format!("{}: {reason}", group.name()))
        });
        let reasons: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
        if reasons.is_empty() { Ok(()) } else { Err(reasons.join("; ")) }
    }
}

/// Returns what another member's check needs to know about this one.
pub(super) fn voter_health(cx: &Context, raft: &Raft) -> wire::VoterHealth {
    let endpoint = &cx.endpoint;
    let unfit = [
        (endpoint.leaving.load(Ordering::Acquire), "is stopping"),
        (!endpoint.log_is_intact(), "has lost log entries"),
        (endpoint.disk_hung(), "has a hung disk"),
        (endpoint.check_capacity().is_err(), "is out of space"),
        (witness::waiting_for_space(endpoint).is_some(), "is out of space"),
    ];
    let age = |id| Some((id, endpoint.presence.reached_age(id)?.as_millis().try_into().ok()?));
    let reached_age_ms = endpoint.local.peers().into_keys().filter_map(age).collect();
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    wire::VoterHealth {
        unfit: unfit.iter().find(|(applies, _)| *applies).map_or("", |(_, reason)| reason).to_owned(),
        applied_index: metrics.last_applied.map_or(0, |id| id.index),
        membership_index: metrics.membership_config.log_id().map_or(0, |id| id.index),
        reached_age_ms,
    }
}

/// A voter's state in one poll.
#[derive(Clone, Debug, Default)]
struct Report {
    term: u64,
    leads: bool,
    /// The term and index of its last entry.
    last: (u64, u64),
    /// The leader's membership does not contain the member that asks.
    removed: bool,
    /// Absent in the reports of earlier releases, which are judged by their logs alone.
    health: Option<wire::VoterHealth>,
}

#[derive(Clone, Debug)]
struct Voter {
    node: String,
    witness: bool,
    report: Option<Report>,
}

/// The result of one poll.
#[derive(Clone, Debug)]
struct Poll {
    me: NodeId,
    /// One set of voters, or two during a membership change.
    configs: Vec<BTreeSet<NodeId>>,
    membership_index: u64,
    voters: BTreeMap<NodeId, Voter>,
    /// The time from the question to the start of this poll.
    elapsed_ms: u64,
}

async fn check(group: &RaftGroup) -> Result<(), String> {
    let (cx, asked) = (&group.inner.cx, Instant::now());
    let mut target = None;
    loop {
        let Some(running) = cx
            .running()
            .filter(|running| !cx.stopped() && running.log.last().or(running.log.purged()).is_some())
        else {
            let status = group.status();
            return Err(format!(
                "not running on this node: {}",
                status.not_ready().unwrap_or("it is stopping")
            ));
        };
        let poll = poll(cx, &running.raft, asked.elapsed()).await;
        match poll.judge(&mut target) {
            Err(_) if poll.may_improve() && asked.elapsed() + POLL_INTERVAL < PATIENCE => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            verdict => return verdict,
        }
    }
}

async fn poll(cx: &Context, raft: &Raft, elapsed: Duration) -> Poll {
    let metrics = raft.metrics().borrow_watched().clone();
    let (me, membership) = (cx.endpoint.local.me(), metrics.membership_config.membership());
    let own = Report {
        term: metrics.vote.leader_id.term,
        leads: metrics.state == openraft::ServerState::Leader,
        last: cx.endpoint.last().map_or((0, 0), |id| (id.leader_id.term, id.index)),
        removed: false,
        health: Some(voter_health(cx, raft)),
    };
    let own = &own;
    let voters = membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?.clone())));
    let voters = voters.map(|(id, node)| async move {
        let report = if id == me { Some(own.clone()) } else { ask(cx, id, &node.raft_address).await };
        (id, Voter { witness: node.role == Role::Witness, node: node.node, report })
    });
    Poll {
        me,
        configs: membership.get_joint_config().clone(),
        membership_index: metrics.membership_config.log_id().map_or(0, |id| id.index),
        voters: join_all(voters.collect::<Vec<_>>()).await.into_iter().collect(),
        elapsed_ms: elapsed.as_millis().try_into().unwrap_or(u64::MAX),
    }
}

async fn ask(cx: &Context, id: NodeId, address: &str) -> Option<Report> {
    let (response, probed) = tokio::join!(
        probe_vote(&cx.endpoint, id, address, POLL_TIMEOUT),
        tokio::time::timeout(POLL_TIMEOUT, probe(&cx.endpoint, id, address)),
    );
    let (response, health) = (response?, probed.ok()?.ok()?.health.unwrap_or_default());
    let vote = response.vote.filter(|_| !health.stopped)?;
    Some(Report {
        term: vote.term,
        leads: vote.committed && vote.node == id,
        last: response.last.map_or((0, 0), |id| (id.term, id.index)),
        removed: health.not_a_member,
        health: health.voter,
    })
}

impl Poll {
    /// `target` is the entry that a voter must have. The first poll that finds a leader sets it.
    fn judge(&self, target: &mut Option<(u64, u64)>) -> Result<(), String> {
        let reports = || self.voters.values().filter_map(|voter| voter.report.as_ref());
        let term = reports().map(|report| report.term).max();
        let leader = reports().find(|report| report.leads && Some(report.term) == term);
        if leader.is_some_and(|leader| leader.removed) {
            return Ok(());
        }
        *target = target.or(leader.map(|leader| leader.last));
        let (mut fit, mut problems) = (BTreeSet::new(), Vec::new());
        for (id, voter) in self.others() {
            match voter.problem(target.unwrap_or_default()) {
                Some(problem) => problems.push(format!("{} {problem}", voter.node)),
                None => drop(fit.insert(id)),
            }
        }
        if let Some(voters) = self.short_of_quorum(&fit) {
            let (left, all) = (voters.intersection(&fit).count(), voters.len());
            let problems =
                if problems.is_empty() { String::new() } else { format!(" ({})", problems.join(", ")) };
            return Err(format!(
                "{left} of {all} voters would remain, and a quorum is {}{problems}",
                all / 2 + 1
            ));
        }
        let Some(leader) = leader else { return Err("there is no leader".to_owned()) };
        if leader.health.as_ref().is_some_and(|health| health.membership_index != self.membership_index) {
            return Err("this node does not have the leader's membership yet".to_owned());
        }
        let mut candidates = self.others().filter(|(id, voter)| fit.contains(id) && !voter.witness);
        let could_lead = |(id, voter): (NodeId, &Voter)| {
            let reached =
                fit.iter().filter(|other| **other == id || voter.has_reached(**other, self.elapsed_ms));
            self.short_of_quorum(&reached.copied().collect()).is_none()
        };
        if candidates.any(could_lead) {
            Ok(())
        } else {
            Err("the other voters cannot reach each other".to_owned())
        }
    }

    /// Returns whether enough voters responded that another poll could succeed.
    fn may_improve(&self) -> bool {
        let responded = self.others().filter(|(_, voter)| voter.report.is_some()).map(|(id, _)| id);
        self.short_of_quorum(&responded.collect()).is_none()
    }

    fn others(&self) -> impl Iterator<Item = (NodeId, &Voter)> {
        self.voters.iter().map(|(id, voter)| (*id, voter)).filter(|(id, _)| *id != self.me)
    }

    /// Returns a set of voters of which `members` are not a majority.
    fn short_of_quorum(&self, members: &BTreeSet<NodeId>) -> Option<&BTreeSet<NodeId>> {
        self.configs.iter().find(|voters| voters.intersection(members).count() <= voters.len() / 2)
    }
}

impl Voter {
    /// Returns why this voter does not count.
    fn problem(&self, target: (u64, u64)) -> Option<String> {
        let Some(Report { last, health, .. }) = &self.report else {
            return Some("does not respond".to_owned());
        };
        let (_, index) = target;
        match health {
            Some(health) if !health.unfit.is_empty() => Some(health.unfit.clone()),
            _ if *last < target => Some(format!("is catching up, at entry {} of {index}", last.1)),
            Some(health) if !self.witness && health.applied_index < index => {
                Some(format!("has applied {} of {index} entries", health.applied_index))
            }
            _ => None,
        }
    }

    fn has_reached(&self, other: NodeId, within_ms: u64) -> bool {
        let health = self.report.as_ref().and_then(|report| report.health.as_ref());
        health.is_none_or(|health| health.reached_age_ms.get(&other).is_some_and(|age| *age < within_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a poll by member 1 of a healthy group that `leader` leads.
    fn healthy(count: NodeId, leader: NodeId) -> Poll {
        let voter = |id| {
            let reached_age_ms = (1..=count).map(|other| (other, 100)).collect();
            let health = Some(wire::VoterHealth { applied_index: 50, reached_age_ms, ..Default::default() });
            let report = Report { term: 2, leads: id == leader, last: (2, 50), removed: false, health };
            (id, Voter { node: format!("b{id}"), witness: false, report: Some(report) })
        };
        let (configs, voters) = (vec![(1..=count).collect()], (1..=count).map(voter).collect());
        Poll { me: 1, configs, membership_index: 0, voters, elapsed_ms: 200 }
    }

    /// Returns the reason after a change to the report of member 3, or an empty string.
    fn reason(mut poll: Poll, change: impl FnOnce(&mut Report)) -> String {
        change(poll.voters.get_mut(&3).and_then(|voter| voter.report.as_mut()).expect("a report"));
        poll.judge(&mut None).err().unwrap_or_default()
    }

    fn health(report: &mut Report) -> &mut wire::VoterHealth {
        report.health.as_mut().expect("health")
    }

    #[test]
    fn only_fit_and_caught_up_voters_count() {
        for leader in [1, 2] {
            let poll = || healthy(3, leader);
            assert_eq!(reason(poll(), |_| {}), "");
            assert_eq!(reason(poll(), |b3| b3.health = None), "", "an earlier release");
            assert!(reason(poll(), |b3| b3.last = (2, 49)).contains("b3 is catching up"));
            assert!(reason(poll(), |b3| b3.last = (1, 90)).contains("b3 is catching up"));
            assert!(reason(poll(), |b3| health(b3).applied_index = 9).contains("b3 has applied 9 of 50"));
            assert!(reason(poll(), |b3| health(b3).unfit = "is stopping".into()).contains("b3 is stopping"));
            assert!(reason(poll(), |b3| b3.term = 3).contains("no leader"));
            assert_eq!(reason(healthy(5, leader), |b3| b3.last = (2, 49)), "", "three of five remain");
        }
        assert!(healthy(1, 1).judge(&mut None).is_err() && healthy(2, 2).judge(&mut None).is_err());
    }

    #[test]
    fn contact_from_before_the_question_does_not_count() {
        assert!(reason(Poll { elapsed_ms: 50, ..healthy(3, 1) }, |_| {}).contains("cannot reach each other"));
    }

    #[test]
    fn a_membership_change_needs_both_quorums_and_the_current_membership() {
        let joint = Poll { configs: vec![[1, 2, 3].into(), [2, 3, 4].into()], ..healthy(4, 2) };
        assert!(reason(joint, |b3| b3.last = (2, 1)).contains("1 of 3 voters"));
        assert!(reason(healthy(3, 3), |b3| health(b3).membership_index = 7).contains("membership"));
    }
}
