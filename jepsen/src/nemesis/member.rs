//! Membership changes under load, through `mqadmin` as an operator would make them. A node keeps its name and
//! addresses, and each change ends with all members voting again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use mq_protocol::cluster::MemberStatus;
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::schedule::{Class, ScheduledFault};
use super::{Aim, Nemesis, RECOVERY_TIMEOUT};
use crate::cluster::observer::NAME_GROUP;
use crate::cluster::{NodeView, Signal};
use crate::generator::stream;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The id of each member, by group and node.
pub(super) type Ids = BTreeMap<(String, String), u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// Removes the node from its groups, wipes it and adds it again.
    Rejoin,
    /// Makes it a learner for a while.
    Demote,
    /// Kills and wipes it while it is a voter, then replaces its old identity.
    Replace,
    /// Transfers leadership to it or away from it.
    Transfer,
}

/// Successive faults take turns, so that two of them include a wipe.
const CHANGES: [Change; 4] = [Change::Rejoin, Change::Demote, Change::Replace, Change::Transfer];

/// One step of a change in one group.
#[derive(Debug, Clone, Copy)]
enum Step<'a> {
    Add { raft_address: &'a str },
    Promote,
    Demote,
    Remove,
}

/// The cluster did not reach the requested membership, which is an anomaly.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Stuck(String);

impl Nemesis {
    /// Makes the next kind of change.
    pub(super) async fn change_members(
        &self,
        planned: ScheduledFault,
        aim: &Aim,
        duration: Duration,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        let first = 2 * stream(self.seed, "member").random_range(0..2usize);
        let mut change = CHANGES[(first + self.next_turn(planned.class)) % CHANGES.len()];
        let mut node = aim.node.as_str();
        let corrupts = self.classes.iter().any(|class| matches!(class, Class::File | Class::Combined));
        if corrupts && matches!(change, Change::Rejoin | Change::Replace) {
            node = self.expendable(&aim.group);
        }
        // Only the deploy script knows how to add a witness, and a witness is never a learner.
        let as_witness = self.cluster.is_witness(node) && aim.group != NAME_GROUP;
        change = match change {
            Change::Rejoin if self.cluster.is_witness(node) => Change::Replace,
            Change::Demote if as_witness => Change::Transfer,
            change => change,
        };
        let result = self.change(planned, change, (node, &aim.group), duration, random).await;
        self.report_if_stuck(result)
    }

    /// Checks that all nodes still report the membership that the last change left.
    pub(super) async fn check_members(&self) -> anyhow::Result<()> {
        let result = self.await_members(None).await;
        self.report_if_stuck(result)
    }

    /// Turns a change that did not complete into an anomaly. Other errors are harness failures.
    pub(super) fn report_if_stuck(&self, result: anyhow::Result<()>) -> anyhow::Result<()> {
        result.or_else(|error| error.downcast().map(|Stuck(problem)| self.give_up("membership", &problem)))
    }

    async fn change(
        &self,
        planned: ScheduledFault,
        change: Change,
        (node, group): (&str, &str),
        duration: Duration,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        self.await_members(None).await?;
        // A wiped member is safe to lose only if the others have everything.
        let caught_up = self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await;
        caught_up.map_err(|problem| Stuck(format!("{problem:#}")))?;
        let groups =
            if group == NAME_GROUP { vec![group.to_owned()] } else { self.cluster.broker_groups.clone() };
        self.record_fault(planned, node, "start", None, &format!("{change:?}").to_lowercase());
        let (mut took_effect, mut detail) = (true, format!("{node} votes again"));
        match change {
            Change::Transfer => (took_effect, detail) = self.transfer(group, node, random).await?,
            Change::Demote => {
                self.apply(&groups, node, Step::Demote).await?;
                tokio::time::sleep(duration / 2).await;
                self.apply(&groups, node, Step::Promote).await?;
            }
            Change::Rejoin => {
                let leader = self.await_leader(group).await?;
                let raft_address = &member(&leader, node).context("not a member")?.raft_address;
                self.apply(&groups, node, Step::Remove).await?;
                // Clients keep using the removed node, which must not serve them from its own state.
                tokio::time::sleep(duration / 2).await;
                self.wipe(planned, node).await?;
                self.cluster.start_wiped(node).await?;
                self.apply(&groups, node, Step::Add { raft_address }).await?;
                self.apply(&groups, node, Step::Promote).await?;
            }
            Change::Replace => {
                self.wipe(planned, node).await?;
                tokio::time::sleep(duration / 2).await;
                for group in self.cluster.groups() {
                    self.await_leader(group).await?;
                }
                self.cluster.replace(node).await.map_err(|problem| Stuck(format!("{problem:#}")))?;
            }
        }
        let wiped = matches!(change, Change::Rejoin | Change::Replace);
        self.await_members(wiped.then_some(node)).await?;
        detail += if wiped { ", with a new id" } else { "" };
        self.record_fault(planned, node, "probe", Some(took_effect), &detail);
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }

    async fn wipe(&self, planned: ScheduledFault, node: &str) -> anyhow::Result<()> {
        self.cluster.signal(node, Signal::KILL);
        self.cluster.wait_for_exit(node).await?;
        self.cluster.wipe(node)?;
        self.record_fault(planned, node, "wipe", None, "");
        Ok(())
    }

    /// Transfers leadership to `node`, or to another member if it leads or cannot. Returns whether the term
    /// rose, and a description.
    pub(super) async fn transfer(
        &self,
        group: &str,
        node: &str,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<(bool, String)> {
        let old = self.await_leader(group).await?;
        let mut others = self.cluster.members(group);
        others.retain(|other| *other != old.node && (group == NAME_GROUP || !self.cluster.is_witness(other)));
        let target =
            if others.contains(&node) { node } else { others.choose(random).context("no other member")? };
        let end = Instant::now() + RECOVERY_TIMEOUT;
        while let Err(problem) = self.mqadmin(group, &["transferLeader", "--member", target]).await {
            ensure!(Instant::now() < end, Stuck(format!("{problem:#}")));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let new = self.await_leader(group).await?;
        let detail = format!("{group}: {} in term {}, then {}", old.node, old.group.term, new.node);
        Ok((new.group.term > old.group.term, detail))
    }

    /// Asks once for a transfer to `node`, which may be unable to lead.
    pub(super) async fn offer_leadership(&self, group: &str, node: &str) {
        let _ = self.mqadmin(group, &["transferLeader", "--member", node, "--timeout", "2s"]).await;
    }

    /// Repeats a step until the leader of each group shows its result. A command whose outcome is unknown may
    /// have taken effect, so its exit code does not decide.
    async fn apply(&self, groups: &[String], node: &str, step: Step<'_>) -> anyhow::Result<()> {
        for group in groups {
            let (end, mut last) = (Instant::now() + RECOVERY_TIMEOUT, String::new());
            loop {
                let leader = self.await_leader(group).await?;
                let command = match (step, member(&leader, node).map(|member| member.voter)) {
                    (Step::Add { .. }, Some(_))
                    | (Step::Promote, Some(true))
                    | (Step::Demote, Some(false))
                    | (Step::Remove, None) => break,
                    _ if leader.node == node => vec!["transferLeader"],
                    (Step::Add { raft_address }, _) => {
                        vec!["addMember", "--node", node, "--raftAddr", raft_address]
                    }
                    (Step::Promote, _) => vec!["promoteMember", "--member", node],
                    (Step::Demote, _) => vec!["demoteMember", "--member", node],
                    (Step::Remove, _) => vec!["removeMember", "--member", node],
                };
                let problem =
                    || format!("{group}: {step:?} of {node} not done within {RECOVERY_TIMEOUT:?}: {last}");
                ensure!(Instant::now() < end, Stuck(problem()));
                last = self.mqadmin(group, &command).await.unwrap_or_else(|problem| format!("{problem:#}"));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn mqadmin(&self, group: &str, command: &[&str]) -> anyhow::Result<String> {
        let selection: &[&str] =
            if group == NAME_GROUP { &["--nameServers"] } else { &["--brokerName", group] };
        self.cluster.mqadmin(&[command, selection].concat()).await
    }

    async fn await_leader(&self, group: &str) -> Result<NodeView, Stuck> {
        let leader = self.observer.wait_for_leader(group, RECOVERY_TIMEOUT).await;
        leader.map_err(|problem| Stuck(format!("{problem:#}")))
    }

    /// Waits until all nodes report the same voters, with the ids seen before except for a new one of `wiped`.
    async fn await_members(&self, wiped: Option<&str>) -> anyhow::Result<()> {
        let end = Instant::now() + RECOVERY_TIMEOUT;
        let groups: Vec<_> =
            self.cluster.groups().map(|group| (group, self.cluster.members(group))).collect();
        loop {
            let views = self.observer.all().await;
            let before = self.member_ids.lock().clone();
            match agreed_ids(&groups, &views).and_then(|ids| compare_ids(&before, ids, wiped)) {
                Ok(ids) => {
                    *self.member_ids.lock() = ids;
                    return Ok(());
                }
                Err(problem) => {
                    ensure!(Instant::now() < end, Stuck(format!("after {RECOVERY_TIMEOUT:?}, {problem}")))
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn member<'a>(view: &'a NodeView, node: &str) -> Option<&'a MemberStatus> {
    view.group.members.iter().find(|member| member.node == node)
}

/// Returns the members' own ids if each member of each group lists exactly those as voters.
fn agreed_ids(groups: &[(&str, Vec<&str>)], views: &[NodeView]) -> Result<Ids, String> {
    let mut ids = Ids::new();
    for (group, nodes) in groups {
        let views: Vec<_> = views.iter().filter(|view| view.group.group == *group).collect();
        if let Some(silent) = nodes.iter().find(|node| views.iter().all(|view| view.node != **node)) {
            return Err(format!("{silent} does not report on {group}"));
        }
        let mut expected: Vec<_> = views.iter().map(|view| (&view.node, view.group.node_id, true)).collect();
        expected.sort();
        for view in &views {
            let listed = view.group.members.iter().map(|member| (&member.node, member.node_id, member.voter));
            let mut listed: Vec<_> = listed.collect();
            listed.sort();
            if listed != expected {
                let node = &view.node;
                return Err(format!(
                    "{group}: {node} lists (node, id, voter) {listed:?}, expected {expected:?}"
                ));
            }
            ids.insert(((*group).to_owned(), view.node.clone()), view.group.node_id);
        }
    }
    Ok(ids)
}

/// Returns `now` if exactly the ids of `wiped` have changed.
fn compare_ids(before: &Ids, now: Ids, wiped: Option<&str>) -> Result<Ids, String> {
    for (key @ (group, node), id) in &now {
        if let Some(old) = before.get(key)
            && (old != id) != (wiped == Some(node))
        {
            let state = if old == id { "was wiped" } else { "was not wiped" };
            return Err(format!("{group}: {node} {state}, had id {old} and has {id}"));
        }
    }
    Ok(now)
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::GroupStatus;

    use super::*;

    fn view(node: &str, node_id: u64, members: &[(&str, u64, bool)]) -> NodeView {
        let member = |(node, node_id, voter): &(&str, u64, bool)| MemberStatus {
            node: (*node).into(),
            node_id: *node_id,
            voter: *voter,
            ..Default::default()
        };
        let members = members.iter().map(member).collect();
        NodeView {
            node: node.into(),
            group: GroupStatus { group: "g".into(), node_id, members, ..Default::default() },
        }
    }

    #[test]
    fn every_node_must_list_the_same_voters() {
        let (groups, good) = ([("g", vec!["b1", "b2"])], [("b1", 1, true), ("b2", 7, true)]);
        let with = |other: NodeView| agreed_ids(&groups, &[view("b1", 1, &good), other]);
        assert_eq!(with(view("b2", 7, &good)).map(|ids| ids.into_values().collect()), Ok(vec![1, 7]));
        for wrong in [
            view("b2", 7, &[("b1", 1, true), ("b2", 7, false)]),
            view("b2", 7, &[("b1", 1, true), ("b2", 2, true), ("b2", 7, true)]),
            view("b2", 2, &good),
        ] {
            assert!(with(wrong.clone()).is_err(), "{wrong:?}");
        }
        assert!(agreed_ids(&groups, &[view("b1", 1, &good[..1])]).is_err(), "b2 is silent");
    }

    #[test]
    fn only_a_wiped_node_gets_a_new_id() {
        let ids = |id| Ids::from([(("g".to_owned(), "b1".to_owned()), id)]);
        let agree = |id, wiped| compare_ids(&ids(1), ids(id), wiped).is_ok();
        assert!(agree(1, None) && agree(1, Some("b2")) && agree(9, Some("b1")));
        assert!(!agree(9, None) && !agree(1, Some("b1")));
    }
}
