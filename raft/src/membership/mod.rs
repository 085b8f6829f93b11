//! Single-server membership changes.
//!
//! Each step is one entry that differs from the committed membership by at most one voter, so the old and new
//! quorums overlap and a leader crash leaves no intermediate state. The leader validates a step against its
//! current view and proposes it on condition that the membership has not changed since. It commits an entry
//! of its own term first.

pub(crate) mod codec;
pub(crate) mod feature_level;
pub(crate) mod peers_file;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_protocol::feature_level::{WITNESS, from_wire};
use mq_store::LogIndex;
use openraft::ChangeMembers;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftPayload;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;

use crate::config::{LATER_IDS, NodeId, Role, check_witnesses};
use crate::context::{Context, Running};
use crate::endpoint::probe;
use crate::error::{Lost, MemberError};
use crate::network::local::Uuid;
use crate::types::{LogId, Members, Node, Payload, Raft, TypeConfig};
use crate::witness;

/// Maximum number of members in a group, including learners.
pub(crate) const MEMBERS_MAX: usize = 16;
/// Timeout of one invite request, which includes an fsync.
const INVITE_TIMEOUT: Duration = Duration::from_secs(2);
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node that was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Added {
    /// Its new id.
    pub id: NodeId,
    /// Index of the membership entry that added it.
    pub index: LogIndex,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Adds a node as a learner.
    Add(NodeId, Node),
    Promote(NodeId),
    Demote(NodeId),
    Remove(NodeId),
}

type WriteResult = Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
>;

struct ReadyLeader {
    running: Arc<Running>,
    view: LeaderView,
    /// Log id of the membership in `view`.
    membership_id: Option<LogId>,
}

/// The leader's view of the group, against which a step is validated.
#[derive(Clone, Debug)]
struct LeaderView {
    me: NodeId,
    /// The newest membership is committed.
    committed: bool,
    members: Members,
    last: u64,
    /// Match index of each member.
    matched: BTreeMap<NodeId, u64>,
    /// Members that recently responded to a heartbeat, including this one.
    responsive: BTreeSet<NodeId>,
    /// Number of entries by which a caught-up member may lag.
    lag: u64,
}

impl LeaderView {
    fn lag_of(&self, id: NodeId) -> u64 {
        self.last.saturating_sub(self.matched.get(&id).copied().unwrap_or(0))
    }

    fn is_caught_up(&self, id: NodeId) -> bool {
        id == self.me || (self.responsive.contains(&id) && self.lag_of(id) <= self.lag)
    }

    /// Validates `step` and returns the resulting membership.
    fn validate(&self, step: Step) -> Result<Members, MemberError> {
        let [voters] = self.members.get_joint_config().as_slice() else {
            return Err(MemberError::ChangeInProgress);
        };
        if !self.committed {
            return Err(MemberError::ChangeInProgress);
        }
        let mut voters = voters.clone();
        let mut nodes: BTreeMap<NodeId, Node> =
            self.members.nodes().map(|(id, node)| (*id, node.clone())).collect();
        let (Step::Add(id, _) | Step::Promote(id) | Step::Demote(id) | Step::Remove(id)) = step;
        match (&step, nodes.contains_key(&id)) {
            (Step::Add(_, node), true) => return Err(MemberError::IsMember { node: node.node.clone(), id }),
            (Step::Add(..), false) | (_, true) => {}
            (_, false) => return Err(MemberError::NotMember { id }),
        }
        match step {
            Step::Add(_, node) => {
                self.check_addition(&node.node)?;
                // The level was raised after the node's support was checked.
                if from_wire(node.feature_level) != feature_level::from_members(&self.members) {
                    return Err(MemberError::ChangeInProgress);
                }
                nodes.insert(id, node);
            }
            Step::Promote(_) if !voters.insert(id) => return Err(MemberError::IsVoter { id }),
            Step::Promote(_) => self.check_target(id)?,
            Step::Demote(_) | Step::Remove(_) if id == self.me => return Err(MemberError::Leads { id }),
            Step::Demote(_) if !voters.remove(&id) => return Err(MemberError::IsLearner { id }),
            Step::Demote(_) => {}
            Step::Remove(_) => {
                voters.remove(&id);
                nodes.remove(&id);
            }
        }
        let (current, needed) =
            (voters.iter().filter(|id| self.is_caught_up(**id)).count(), voters.len() / 2 + 1);
        if current < needed {
            return Err(MemberError::MajorityAtRisk { current, voters: voters.len(), needed });
        }
        let members = Members::new(vec![voters], nodes).map_err(|e| MemberError::Refused(e.to_string()))?;
        self.check_copies(&members)?;
        Ok(members)
    }

    /// Returns whether a data voter leaves a group whose witness may have deleted entries because that voter had them.
    fn drops_copy(&self, members: &Members) -> bool {
        witness::count(members) > 0
            && witness::data_voters(members).count() < witness::data_voters(&self.members).count()
    }

    /// Returns the error that names the data voter of `members` with the largest lag.
    fn slowest_data_voter(&self, members: &Members) -> MemberError {
        let (behind, id) =
            witness::data_voters(members).map(|id| (self.lag_of(id), id)).max().unwrap_or_default();
        MemberError::TargetBehind { id, behind, limit: 0 }
    }

    /// Checks that the data voters of `members` hold what its witnesses do not.
    fn check_copies(&self, members: &Members) -> Result<(), MemberError> {
        let (witnesses, voters) = (witness::count(members), members.voter_ids().count());
        check_witnesses(witnesses, voters).map_err(MemberError::Refused)?;
        let data: Vec<_> = witness::data_voters(members).collect();
        if !self.drops_copy(members) {
            return Ok(());
        }
        let current = data.iter().filter(|id| self.is_caught_up(**id)).count();
        match data.len().min(voters / 2 + 1) {
            needed if current < needed => Err(MemberError::Refused(format!(
                "only {current} of the remaining data members are caught up; with a witness, {needed} must be"
            ))),
            _ => Ok(()),
        }
    }

    /// Checks that the group is not full and that no live member has this name.
    fn check_addition(&self, name: &str) -> Result<(), MemberError> {
        let members = self.members.nodes().count();
        if members >= MEMBERS_MAX {
            return Err(MemberError::TooMany { members, limit: MEMBERS_MAX });
        }
        let mut same_name = self.members.nodes().filter(|(_, node)| node.node == name);
        match same_name.find(|(id, _)| self.responsive.contains(id)) {
            Some((id, node)) => {
                let (node, address) = (node.node.clone(), node.raft_address.clone());
                Err(MemberError::NameInUse { node, id: *id, address })
            }
            None => Ok(()),
        }
    }

    fn check_target(&self, id: NodeId) -> Result<(), MemberError> {
        let behind = self.lag_of(id);
        if behind > self.lag {
            return Err(MemberError::TargetBehind { id, behind, limit: self.lag });
        }
        if !self.responsive.contains(&id) {
            return Err(MemberError::TargetSilent { id });
        }
        Ok(())
    }
}

/// Performs membership changes on the leader.
pub(crate) struct Reconfiguration<'a> {
    pub cx: &'a Context,
}

impl Reconfiguration<'_> {
    /// Returns the Raft instance and the leader's view, if this node is a ready leader.
    fn ready_leader(&self) -> Result<ReadyLeader, MemberError> {
        if self.cx.stopped() {
            return Err(MemberError::Stopped);
        }
        let Some(running) = self.cx.running() else { return Err(MemberError::NotLeader { leader: None }) };
        {
            let leadership = self.cx.leadership.borrow();
            if !leadership.me || !leadership.ready {
                return Err(MemberError::NotLeader { leader: leadership.leader.clone() });
            }
        }
        let (timers, limits) = (&self.cx.config.timers, &self.cx.config.limits);
        let (view, membership_id) = leader_view(
            &running.raft,
            self.cx.endpoint.local.me(),
            timers.election_max * 2,
            limits.apply_lag,
        )
        .ok_or_else(|| MemberError::NotLeader { leader: self.cx.leadership.borrow().leader.clone() })?;
        Ok(ReadyLeader { running, view, membership_id })
    }

    pub(crate) async fn step(&self, step: Step, deadline: Instant) -> Result<LogIndex, MemberError> {
        let ReadyLeader { running, view, membership_id } = self.ready_leader()?;
        let members = view.validate(step.clone())?;
        if view.drops_copy(&members) {
            let copied = await_copies(&running.raft, &members, view.last, deadline).await;
            // Leadership or a member may have been lost meanwhile.
            let now = self.ready_leader()?.view;
            now.validate(step.clone())?;
            if !copied {
                return Err(now.slowest_data_voter(&members));
            }
        }
        if let Step::Promote(id) = step
            && witness::count(&members) > 0
        {
            LeaderView { lag: witness::promotion_lag(&running.log, view.lag), ..view }.check_target(id)?;
        }
        tracing::info!(group = %self.cx.config.group, ?step, %members, "changing membership");
        let condition = Precondition::LastMembershipLogId { last_membership_log_id: membership_id };
        let change = running.raft.append_membership(members, Payload::blank(), [condition]);
        self.await_write(deadline, change).await
    }

    /// Waits for a proposed entry and returns its index.
    async fn await_write(
        &self,
        deadline: Instant,
        write: impl Future<Output = WriteResult>,
    ) -> Result<LogIndex, MemberError> {
        match tokio::time::timeout_at(deadline.into(), write).await {
            Ok(Ok(done)) => {
                // The next step is decided on the metrics, which the core may publish after this response.
                if let Some(running) = self.cx.running() {
                    let wait = running.raft.wait(Some(deadline.saturating_duration_since(Instant::now())));
                    wait.applied_index_at_least(Some(done.log_id.index), "membership change").await.ok();
                }
                Ok(LogIndex(done.log_id.index))
            }
            Ok(Err(RaftError::APIError(error))) => Err(self.map_write_error(error)),
            Ok(Err(RaftError::Fatal(_))) => Err(MemberError::Unknown(Lost::Stopped)),
            Err(_) => Err(MemberError::Unknown(Lost::Deadline)),
        }
    }

    fn map_write_error(&self, error: ClientWriteError<TypeConfig>) -> MemberError {
        match error {
            ClientWriteError::ForwardToLeader(_) => {
                MemberError::NotLeader { leader: self.cx.leadership.borrow().leader.clone() }
            }
            ClientWriteError::LogEntryDiscarded(_) => MemberError::Unknown(Lost::Discarded),
            ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => MemberError::ChangeInProgress,
            ClientWriteError::ChangeMembershipError(other) => MemberError::Refused(other.to_string()),
        }
    }

    /// Adds a node as a learner: identifies it, assigns it the id [`LATER_IDS`] plus the index of a blank entry, waits until it
    /// has persisted the id, and appends the membership.
    ///
    /// Ids derive from log indexes, so none is assigned twice. If the leader crashes midway, the node has an id but is not a
    /// member; the next leader discovers that id in the first step and reuses it.
    pub(crate) async fn add_learner(
        &self,
        name: &str,
        raft_address: &str,
        deadline: Instant,
    ) -> Result<Added, MemberError> {
        let ReadyLeader { running, view, .. } = self.ready_leader()?;
        let feature_level = feature_level::from_members(&view.members);
        let mut found = self.invite(name, raft_address, None, feature_level, deadline).await?;
        if view.members.get_node(&found.id).is_none() {
            view.check_addition(name)?;
        }
        let role =
            codec::role_from_wire(found.role).map_err(|error| MemberError::Refused(error.to_string()))?;
        if role == Role::Witness && feature_level < WITNESS {
            return Err(MemberError::Refused(format!(
                "{name} is a witness, which needs feature level {WITNESS}; the group is at {feature_level} \
                 (mqadmin feature-level raise)"
            )));
        }
        if found.id == 0 {
            let blank = self.await_write(deadline, running.raft.write_blank()).await?;
            let id = LATER_IDS + blank.0;
            found = self.invite(name, raft_address, Some(id), feature_level, deadline).await?;
        }
        let wire::Member { id, node, api_address, client_address, store_id, .. } = found;
        let record = Node {
            node,
            raft_address: raft_address.to_owned(),
            api_address,
            client_address,
            role,
            store_id,
            feature_level,
        };
        let index = self.step(Step::Add(id, record), deadline).await?;
        Ok(Added { id, index })
    }

    /// Returns the node's own record. With an `id`, also invites it to the group.
    async fn invite(
        &self,
        name: &str,
        address: &str,
        id: Option<NodeId>,
        level: u32,
        deadline: Instant,
    ) -> Result<wire::Member, MemberError> {
        let endpoint = &self.cx.endpoint;
        let reject =
            |why: String| MemberError::NotInvited { node: name.to_owned(), address: address.to_owned(), why };
        let request = wire::InviteRequest {
            header: Some(endpoint.local.header(0)),
            node: name.to_owned(),
            id: id.unwrap_or(0),
            identity: id.and_then(|_| endpoint.bootstrap.identity()),
        };
        let peer = endpoint.peers.connect_uncached(address).map_err(reject)?;
        let deadline = deadline.min(Instant::now() + INVITE_TIMEOUT);
        let rpc = async { peer.control().invite(request).await };
        let response = tokio::time::timeout_at(deadline.into(), rpc).await;
        let response = response.map_err(|_| reject("request timed out".to_owned()))?;
        let response = response.map_err(|status| reject(mq_node::failure_text(&status)))?.into_inner();
        let wire::InviteResponse { header, ready, refused: why, member } = response;
        endpoint.local.check(header.as_ref(), Uuid::Any).map_err(|mismatch| reject(mismatch.to_string()))?;
        let supported = from_wire(header.as_ref().map_or(0, |header| header.max_feature_level));
        if supported < level {
            return Err(reject(format!(
                "it supports only feature level {supported}, the group is at {level}"
            )));
        }
        let member = member.filter(|_| ready).ok_or_else(|| reject(why))?;
        let consistent = member.id == header.map_or(0, |header| header.from);
        let expected = id.is_none_or(|id| member.id == id);
        if !consistent || !expected || member.node != name || member.store_id.is_empty() {
            let text = format!(
                "it identifies as {} with id {} and store {:?}",
                member.node, member.id, member.store_id
            );
            return Err(reject(text));
        }
        Ok(member)
    }

    /// Changes a member's address, keeping its node id and store id.
    pub(crate) async fn update_address(
        &self,
        id: NodeId,
        raft_address: Option<&str>,
        deadline: Instant,
    ) -> Result<LogIndex, MemberError> {
        let ReadyLeader { running, view, membership_id } = self.ready_leader()?;
        let Some(known) = view.members.get_node(&id).cloned() else {
            return Err(MemberError::NotMember { id });
        };
        if !view.committed {
            return Err(MemberError::ChangeInProgress);
        }
        let raft_address = raft_address.unwrap_or(&known.raft_address);
        let found = self.verify_identity(id, raft_address, deadline).await?;
        let wire::Member { api_address, client_address, .. } = found;
        let raft_address = raft_address.to_owned();
        let node = Node { raft_address, api_address, client_address, ..known.clone() };
        if node == known {
            return Ok(LogIndex(membership_id.map_or(0, |id| id.index)));
        }
        tracing::info!(group = %self.cx.config.group, id, raft_address = node.raft_address, "updating member address");
        let condition = Precondition::LastMembershipLogId { last_membership_log_id: membership_id };
        // The voters do not change, so openraft writes a single entry.
        let change = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
        self.await_write(deadline, running.raft.change_membership_if(change, true, [condition])).await
    }

    /// Returns the record of the process at `address` if it is member `id` with the recorded store id.
    async fn verify_identity(
        &self,
        id: NodeId,
        address: &str,
        deadline: Instant,
    ) -> Result<wire::Member, MemberError> {
        let endpoint = &self.cx.endpoint;
        let reject = |why: String| MemberError::NotThatMember { id, address: address.to_owned(), why };
        let header = Some(endpoint.local.header(id));
        let request = wire::ProbeRequest { header, members: endpoint.bootstrap.configured_members() };
        let peer = endpoint.peers.connect_uncached(address).map_err(reject)?;
        let deadline = deadline.min(Instant::now() + PROBE_TIMEOUT);
        let rpc = async { peer.control().probe(request).await };
        let response = tokio::time::timeout_at(deadline.into(), rpc).await;
        let response = response.map_err(|_| reject("request timed out".to_owned()))?;
        let response = response.map_err(|status| reject(mq_node::failure_text(&status)))?.into_inner();
        let checked = endpoint.local.check_response(response.header.as_ref(), id, Uuid::Equal);
        checked.map_err(|mismatch| reject(mismatch.to_string()))?;
        response.member.ok_or_else(|| reject("the response has no member record".to_owned()))
    }

    /// Appends one membership entry that changes every node record and no voter.
    pub(crate) async fn raise_feature_level(
        &self,
        level: u32,
        deadline: Instant,
    ) -> Result<LogIndex, MemberError> {
        let ReadyLeader { running, view, membership_id } = self.ready_leader()?;
        if !view.committed {
            return Err(MemberError::ChangeInProgress);
        }
        let current = feature_level::from_members(&view.members);
        if level < current {
            return Err(MemberError::Refused(format!(
                "feature level {current} cannot be lowered to {level}"
            )));
        }
        if level == current {
            return Ok(LogIndex(membership_id.map_or(0, |id| id.index)));
        }
        let checks = view.members.nodes().map(|(id, node)| self.check_support(*id, node, level));
        let blockers: Vec<_> =
            futures::future::join_all(checks).await.into_iter().filter_map(Result::err).collect();
        if !blockers.is_empty() {
            let blockers = blockers.join("; ");
            return Err(MemberError::Refused(format!(
                "cannot raise the feature level to {level}: {blockers}"
            )));
        }
        tracing::info!(group = %self.cx.config.group, from = current, to = level, "raising the feature level");
        let nodes =
            view.members.nodes().map(|(id, node)| (*id, Node { feature_level: level, ..node.clone() }));
        let condition = Precondition::LastMembershipLogId { last_membership_log_id: membership_id };
        let change = ChangeMembers::SetNodes(nodes.collect());
        self.await_write(deadline, running.raft.change_membership_if(change, true, [condition])).await
    }

    /// Probes the member for its level, because it may have been rolled back since its last message.
    async fn check_support(&self, id: NodeId, node: &Node, level: u32) -> Result<(), String> {
        let supported = if id == self.cx.endpoint.local.me() {
            self.cx.config.limits.max_feature_level
        } else {
            let response = probe(&self.cx.endpoint, id, &node.raft_address).await;
            let response = response.map_err(|error| format!("{} is unreachable ({error})", node.node))?;
            from_wire(response.header.unwrap_or_default().max_feature_level)
        };
        if supported < level {
            return Err(format!("{} supports only level {supported}", node.node));
        }
        Ok(())
    }
}

/// Waits until `members` need no witness for the entries up to `last`. A member that counts as caught up may lack some.
/// Returns false after a timeout.
async fn await_copies(raft: &Raft, members: &Members, last: u64, deadline: Instant) -> bool {
    let wait = raft.wait(Some(deadline.saturating_duration_since(Instant::now()).min(COPY_TIMEOUT)));
    wait.metrics(|metrics| witness::held_by_data_voters(metrics, members) >= Some(last), "copies")
        .await
        .is_ok()
}

/// Returns the leader's view and the log id of its membership, or `None` if this node is not the leader.
fn leader_view(
    raft: &Raft,
    me: NodeId,
    heartbeat_timeout: Duration,
    lag: u64,
) -> Option<(LeaderView, Option<LogId>)> {
    // Clone immediately: holding the borrow would block the Raft core.
    let metrics = raft.metrics().borrow_watched().clone();
    let replication = metrics.replication.as_ref()?;
    let heartbeats = metrics.heartbeat.iter().flatten();
    let responsive =
        heartbeats.filter(|(_, at)| at.as_ref().is_some_and(|at| at.elapsed() < heartbeat_timeout));
    let matched = |(id, at): (&NodeId, &Option<LogId>)| Some((*id, at.as_ref()?.index));
    let membership_id = *metrics.membership_config.log_id();
    let view = LeaderView {
        me,
        committed: membership_id == *metrics.committed_membership_config.log_id(),
        members: metrics.membership_config.membership().clone(),
        last: metrics.last_log_index.unwrap_or(0),
        matched: replication.iter().filter_map(matched).collect(),
        responsive: responsive.map(|(id, _)| *id).chain([me]).collect(),
        lag,
    };
    Some((view, membership_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns voters 1 to `n` led by 1, plus learner 9, all caught up.
    fn view(n: u64) -> LeaderView {
        let ids: BTreeSet<_> = (1..=n).chain([9]).collect();
        let nodes: BTreeMap<_, _> = ids.iter().map(|id| (*id, Node::default())).collect();
        LeaderView {
            me: 1,
            committed: true,
            members: Members::new(vec![(1..=n).collect()], nodes).expect("valid"),
            last: 1000,
            matched: ids.iter().map(|id| (*id, 1000)).collect(),
            responsive: ids,
            lag: 256,
        }
    }

    #[test]
    fn step_changes_exactly_one_voter() {
        let members = view(3).validate(Step::Promote(9)).expect("caught up");
        assert_eq!(members.voter_ids().collect::<BTreeSet<_>>(), BTreeSet::from([1, 2, 3, 9]));
        let members = view(3).validate(Step::Demote(3)).expect("a majority stays");
        assert_eq!(members.voter_ids().collect::<BTreeSet<_>>(), BTreeSet::from([1, 2]));
        assert!(members.get_node(&3).is_some());
        let members = view(3).validate(Step::Remove(3)).expect("a majority stays");
        assert!(members.get_node(&3).is_none());
    }

    #[test]
    fn invalid_steps_are_rejected_with_specific_errors() {
        assert_eq!(view(3).validate(Step::Promote(4)), Err(MemberError::NotMember { id: 4 }));
        assert_eq!(view(3).validate(Step::Promote(2)), Err(MemberError::IsVoter { id: 2 }));
        assert_eq!(view(3).validate(Step::Demote(9)), Err(MemberError::IsLearner { id: 9 }));
        assert_eq!(view(1).validate(Step::Remove(1)), Err(MemberError::Leads { id: 1 }));
        let behind = LeaderView { matched: BTreeMap::from([(9, 743)]), ..view(3) };
        let result = behind.validate(Step::Promote(9));
        assert_eq!(result, Err(MemberError::TargetBehind { id: 9, behind: 257, limit: 256 }));
        let mut unresponsive = view(3);
        unresponsive.responsive.remove(&9);
        assert_eq!(unresponsive.validate(Step::Promote(9)), Err(MemberError::TargetSilent { id: 9 }));
        let uncommitted = LeaderView { committed: false, ..view(3) };
        assert_eq!(uncommitted.validate(Step::Remove(9)), Err(MemberError::ChangeInProgress));
    }

    #[test]
    fn add_rejects_duplicate_id_live_name_and_full_group() {
        let node = |name: &str| Node { node: name.into(), ..Node::default() };
        let members = view(3).validate(Step::Add(1007, node("b4"))).expect("below the limit");
        assert_eq!(members.voter_ids().collect::<BTreeSet<_>>(), BTreeSet::from([1, 2, 3]));
        assert!(members.get_node(&1007).is_some());
        let result = view(3).validate(Step::Add(2, node("b2")));
        assert_eq!(result, Err(MemberError::IsMember { node: "b2".into(), id: 2 }));
        let mut named = view(3);
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, node(&format!("b{id}")))).collect();
        named.members = Members::new(vec![(1..=3).collect()], nodes).expect("valid");
        let result = named.validate(Step::Add(1007, node("b3")));
        assert!(matches!(result, Err(MemberError::NameInUse { id: 3, .. })), "{result:?}");
        named.responsive.remove(&3);
        assert!(
            named.validate(Step::Add(1007, node("b3"))).is_ok(),
            "the name of an unresponsive member can be reused"
        );
        let result = view(16).validate(Step::Add(1007, node("b4")));
        assert_eq!(result, Err(MemberError::TooMany { members: 16, limit: 16 }));
    }

    #[test]
    fn a_witness_does_not_stand_in_for_a_data_member_that_is_down() {
        let role = |id| if id == 4 { Role::Witness } else { Role::Data };
        let nodes: BTreeMap<_, _> =
            (1..=4).map(|id| (id, Node { role: role(id), ..Node::default() })).collect();
        let mut view = view(4);
        view.members = Members::new(vec![(1..=4).collect()], nodes).expect("valid");
        assert!(view.validate(Step::Remove(3)).is_ok());
        view.responsive.remove(&2);
        for step in [Step::Remove(3), Step::Demote(3)] {
            let error = view.validate(step).expect_err("member 1 would have the only copy").to_string();
            assert!(error.contains("only 1 of the remaining data members"), "{error}");
        }
        assert!(view.validate(Step::Remove(2)).is_ok() && view.validate(Step::Remove(4)).is_ok());
    }

    #[test]
    fn step_requires_caught_up_quorum_of_new_voters() {
        let mut one_down = view(3);
        one_down.responsive.remove(&3);
        let result = one_down.validate(Step::Demote(2));
        assert_eq!(result, Err(MemberError::MajorityAtRisk { current: 1, voters: 2, needed: 2 }));
        assert!(one_down.validate(Step::Remove(3)).is_ok(), "the failed member can be removed");
        let mut two_of_five = view(5);
        two_of_five.matched.insert(4, 1);
        two_of_five.responsive.remove(&5);
        let result = two_of_five.validate(Step::Remove(2));
        assert_eq!(result, Err(MemberError::MajorityAtRisk { current: 2, voters: 4, needed: 3 }));
        assert!(two_of_five.validate(Step::Remove(4)).is_ok());
    }
}
