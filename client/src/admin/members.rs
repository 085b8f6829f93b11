//! Membership changes of broker groups and the name server group.
//!
//! The leader applies each change. A change with an unknown outcome is not retried; the caller must list the
//! members first. A replacement derives each step from the current member list, so it can be resumed.
use std::ops::ControlFlow;
use std::time::Duration;

use bytesize::ByteSize;
use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use mq_protocol::cluster::registry_admin_client::RegistryAdminClient;
use mq_protocol::cluster::{
    AddMemberRequest, ForgetBrokerGroupRequest, GroupStatus, ListMembersRequest, MemberRequest,
    MemberResponse, MemberStatus, UpdateMemberAddressRequest,
};
use mq_protocol::plan::CLAIMS;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::request::{check, missing_field, no_name_server, retry_if_unavailable, rpc_error, status_cause};
use super::{Admin, AdminError, READ_TIMEOUT, WRITE_TIMEOUT};
use crate::core::{RpcError, RpcFuture, method};
use crate::raw::Channel;
use crate::response::{StatusClass, code};

/// Polling interval while a member catches up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Selects a Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberGroup {
    /// A broker group. An empty name selects the only one.
    Broker(String),
    /// The name server group.
    Name,
}

/// Parameters of [`Admin::replace_member`].
#[derive(Debug, Clone)]
pub struct Replacement {
    /// Id of the member to remove.
    pub old: u64,
    /// Name of the new node, which must be running and waiting to join.
    pub node: String,
    /// `host:port` of the new node's Raft listener.
    pub raft_address: String,
    /// Timeout of the whole replacement.
    pub within: Duration,
}

/// The next step of a replacement.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Add,
    Wait { id: u64, lag: Option<u64> },
    Promote(u64),
    TransferLeadership,
    Remove,
    Done(u64),
}

impl Replacement {
    /// Derives the next step from the member list. `voter` is whether the new member must become a voter.
    fn next_step(&self, group: &GroupStatus, voter: bool) -> Step {
        let is_new = |member: &&MemberStatus| {
            member.node_id != self.old && member.node == self.node && member.raft_address == self.raft_address
        };
        let Some(new) = group.members.iter().find(is_new) else { return Step::Add };
        let lag = new.matched_index.map(|matched| group.last_index.saturating_sub(matched));
        if voter && !new.voter {
            return match lag {
                Some(lag) if lag <= LAG_MAX => Step::Promote(new.node_id),
                lag => Step::Wait { id: new.node_id, lag },
            };
        }
        if !group.members.iter().any(|member| member.node_id == self.old) {
            return Step::Done(new.node_id);
        }
        if group.leader_id == self.old { Step::TransferLeadership } else { Step::Remove }
    }
}

/// Maximum lag, in entries, at which a promotion is attempted. The leader enforces its own limit.
const LAG_MAX: u64 = 64;

impl Admin {
    /// Returns the group's status from its leader, or else from another member with `leader_id` set to 0.
    pub async fn members(&self, group: &MemberGroup) -> Result<GroupStatus, AdminError> {
        let mut last_error = AdminError::Unavailable(status_cause(0, "no member responded"));
        let (mut addresses, deadline) = (self.member_addresses(group).await?, self.deadline()?);
        let mut best: Option<GroupStatus> = None;
        let mut next = 0;
        while next < addresses.len() && Instant::now() < deadline {
            let address = addresses[next].clone();
            next += 1;
            let request = ListMembersRequest { group: group_name(group) };
            let response =
                self.request_node(&address, READ_TIMEOUT, request, method!(MemberAdminClient::list_members));
            let response = match response.await {
                Ok(response) => response,
                Err(error @ AdminError::Refused(_)) => return Err(error),
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };
            let status = match (check(response.result.as_ref()), response.group) {
                (Ok(()), Some(status)) => status,
                (Ok(()), None) => return Err(missing_field("group")),
                (Err(error), _) => {
                    last_error = error;
                    continue;
                }
            };
            if super::status::is_leader(&status) {
                return Ok(status);
            }
            if !response.leader_address.is_empty() && !addresses.contains(&response.leader_address) {
                addresses.push(response.leader_address);
            }
            if best.as_ref().is_none_or(|best| best.term < status.term) {
                best = Some(status);
            }
        }
        // The leader known to this member has not confirmed its leadership.
        best.map(|status| GroupStatus { leader_id: 0, ..status }).ok_or(last_error)
    }

    /// Adds a node that is waiting to join as a learner. Returns its id.
    pub async fn add_member(
        &self,
        group: &MemberGroup,
        node: &str,
        raft_address: &str,
    ) -> Result<u64, AdminError> {
        let (node, raft_address) = (node.to_owned(), raft_address.to_owned());
        let request = AddMemberRequest { group: group_name(group), node, raft_address };
        self.change_membership(group, request, method!(MemberAdminClient::add_member)).await
    }

    /// Promotes a learner to voter.
    pub async fn promote_member(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        self.change_membership(group, member_request(group, id), method!(MemberAdminClient::promote_member))
            .await
    }

    /// Demotes a voter to learner.
    pub async fn demote_member(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        self.change_membership(group, member_request(group, id), method!(MemberAdminClient::demote_member))
            .await
    }

    /// Removes a member from its group.
    pub async fn remove_member(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        self.change_membership(group, member_request(group, id), method!(MemberAdminClient::remove_member))
            .await
    }

    /// Changes a member's Raft address. The same member must already be reachable at the new address.
    pub async fn update_member_address(
        &self,
        group: &MemberGroup,
        id: u64,
        raft_address: &str,
    ) -> Result<u64, AdminError> {
        let raft_address = raft_address.to_owned();
        let request = UpdateMemberAddressRequest {
            group: group_name(group),
            id,
            raft_address,
            keep_raft_address: false,
        };
        self.change_membership(group, request, method!(MemberAdminClient::update_member_address)).await
    }

    /// Transfers leadership to member `id` (0 for any caught-up member). Returns the new leader's id.
    pub async fn transfer_leader(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        self.change_membership(group, member_request(group, id), method!(MemberAdminClient::transfer_leader))
            .await
    }

    /// Lets a member vote although it truncated log entries that it may have acknowledged. If no reachable member has those
    /// entries, they are lost permanently. Works without a leader.
    pub async fn accept_data_loss(&self, group: &MemberGroup, id: u64) -> Result<(), AdminError> {
        let members = self.members(group).await?.members;
        let Some(member) = members.iter().find(|member| member.node_id == id) else {
            return Err(AdminError::NotFound(status_cause(0, &format!("node {id} is not a member"))));
        };
        let accept = method!(MemberAdminClient::accept_data_loss);
        let response =
            self.request_node(&member.api_address, WRITE_TIMEOUT, member_request(group, id), accept).await?;
        match check(response.result.as_ref()) {
            Err(AdminError::Failed(cause)) => Err(AdminError::Refused(cause)),
            result => result,
        }
    }

    /// Replaces a member: adds the new node, waits for it to catch up, promotes it if the old member is a
    /// voter, and removes the old member. Resumes an interrupted replacement. Returns the new member's id.
    ///
    /// # Errors
    /// Returns the first non-retryable error, or the last error at the timeout.
    pub async fn replace_member(
        &self,
        group: &MemberGroup,
        replacement: &Replacement,
        mut progress: impl FnMut(String),
    ) -> Result<u64, AdminError> {
        let deadline = Instant::now() + replacement.within.min(Duration::from_secs(u32::MAX.into()));
        let (old, mut voter, mut last_report) = (replacement.old, None, String::new());
        let mut report = |text: String| {
            if text != last_report {
                progress(text.clone());
                last_report = text;
            }
        };
        loop {
            let step = async {
                let status = self.members(group).await?;
                let known = status.members.iter().find(|member| member.node_id == old);
                // If an earlier run already removed the old member, only the promotion can be missing.
                let voter = *voter.get_or_insert(known.is_none_or(|old| old.voter));
                let next = replacement.next_step(&status, voter);
                self.reject_excess_witness(group, &status, old, &next).await?;
                match &next {
                    Step::Add if known.is_none() => {
                        return Err(AdminError::NotFound(status_cause(
                            0,
                            &format!("node {old} is not a member"),
                        )));
                    }
                    Step::Add => {
                        let id = self.add_member(group, &replacement.node, &replacement.raft_address).await?;
                        report(format!("added {} as node {id}", replacement.node));
                    }
                    Step::Wait { id, .. } => report(self.describe_catch_up(group, &status, *id).await),
                    Step::Promote(id) => {
                        self.promote_member(group, *id).await?;
                        report(format!("promoted {} to voter", describe(&status, *id)));
                    }
                    Step::TransferLeadership => {
                        let leader = self.transfer_leader(group, 0).await?;
                        report(format!("transferred leadership to {}", describe(&status, leader)));
                    }
                    Step::Remove => {
                        self.remove_member(group, old).await?;
                        report(format!("removed {}", describe(&status, old)));
                    }
                    Step::Done(_) => {}
                }
                Ok(next)
            };
            match step.await {
                Ok(Step::Done(id)) => return Ok(id),
                Ok(Step::Wait { .. }) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                Ok(Step::Wait { id, lag }) => {
                    let text = match lag {
                        Some(lag) => format!("node {id} still lags by {lag} entries"),
                        None => format!(
                            "node {id} has not started replicating; it may still be fetching a snapshot"
                        ),
                    };
                    return Err(AdminError::Unavailable(status_cause(0, &text)));
                }
                Ok(_) => {}
                Err(AdminError::Unavailable(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Describes how many bytes a learner has copied. Physical offsets are the same on all members.
    async fn describe_catch_up(&self, group: &MemberGroup, leader: &GroupStatus, id: u64) -> String {
        if let Some(progress) = snapshot_progress(leader, id) {
            return format!("{} {progress}", describe(leader, id));
        }
        let query = async {
            let address = &leader.members.iter().find(|member| member.node_id == id)?.api_address;
            match group {
                MemberGroup::Name => self.name_status(address).await.ok(),
                MemberGroup::Broker(name) => self.broker_status(address, name).await.ok()?.groups.pop(),
            }
        };
        let bytes = tokio::time::timeout(POLL_INTERVAL * 4, query).await.ok().flatten().map(|learner| {
            let [copied, total] =
                [learner.log_end, leader.log_end].map(|end| end.saturating_sub(leader.log_start));
            format!(": {} of {} of the log", ByteSize(copied.min(total)), ByteSize(total))
        });
        format!("{} is catching up{}", describe(leader, id), bytes.unwrap_or_default())
    }

    /// Removes the new learner and fails if the replacement would end with too many witnesses. Its role is known only
    /// once it is added.
    async fn reject_excess_witness(
        &self,
        group: &MemberGroup,
        status: &GroupStatus,
        old: u64,
        next: &Step,
    ) -> Result<(), AdminError> {
        let (&Step::Promote(new) | &Step::Wait { id: new, .. }) = next else { return Ok(()) };
        let voters =
            || status.members.iter().filter(|one| one.node_id == new || (one.voter && one.node_id != old));
        let (witnesses, voters) = (voters().filter(|member| member.is_witness()).count(), voters().count());
        if witnesses <= voters / 2 {
            return Ok(());
        }
        self.remove_member(group, new).await?;
        let text = format!("{witnesses} of {voters} voters would be witnesses; the limit is {}", voters / 2);
        Err(AdminError::Refused(status_cause(mq_protocol::v2::Code::PreconditionFailed as i32, &text)))
    }

    /// Deletes a broker group's registration, routes and claims on FIFO topics from the name servers. No messages are
    /// deleted, and a running group registers again. Requires feature level 2 on the name servers.
    pub async fn forget_broker_group(&self, broker_group: &str) -> Result<(), AdminError> {
        let send = |channel, time| {
            let request = ForgetBrokerGroupRequest { broker_group: broker_group.to_owned() };
            let request = self.core.identity.request(request, time);
            async move { RegistryAdminClient::new(channel).forget_broker_group(request).await }
        };
        let servers = || async { Ok(self.name_servers()?.to_vec()) };
        let result = self.retry(no_name_server(), servers, WRITE_TIMEOUT, send, retry_if_unavailable).await;
        if matches!(result, Ok(_) | Err(AdminError::NotFound(_))) {
            self.delete_claims(broker_group).await?;
        }
        result.map(drop)
    }

    /// Deletes a broker group's claims on FIFO topics, whose creation would otherwise wait for it.
    async fn delete_claims(&self, broker_group: &str) -> Result<(), AdminError> {
        let claims = match self.list_kv(CLAIMS).await {
            // The permission to change the cluster does not include the one to read it.
            Err(AdminError::Refused(_)) => return Ok(()),
            listing => listing?.entries,
        };
        for claim in claims {
            if claim.key.rsplit('/').next() == Some(broker_group) {
                self.delete_kv(CLAIMS, &claim.key, Some(claim.revision)).await?;
            }
        }
        Ok(())
    }

    /// Returns the API addresses of a group's members.
    async fn member_addresses(&self, group: &MemberGroup) -> Result<Vec<String>, AdminError> {
        match group {
            MemberGroup::Broker(name) => self.api_addresses(name).await,
            MemberGroup::Name => Ok(self.name_servers()?.to_vec()),
        }
    }

    /// Sends a change to the leader, retrying only while it is known not to have been applied.
    pub(super) async fn change_membership<Q: Clone, R: RpcFuture<MemberResponse>>(
        &self,
        group: &MemberGroup,
        request: Q,
        method: impl Fn(Channel, tonic::Request<Q>) -> R,
    ) -> Result<u64, AdminError> {
        let no_leader = AdminError::Unavailable(status_cause(code::NOT_LEADER, "the group has no leader"));
        // The most recent leader hint is tried first.
        let hint = Mutex::new(None::<String>);
        let addresses = || async {
            let mut addresses = self.member_addresses(group).await?;
            let mut leader = hint.lock().take();
            if leader.is_none() && matches!(group, MemberGroup::Name) {
                // A name server that waits to join cannot check credentials, and its rejection looks like a lost response.
                leader = self.members(group).await.ok().and_then(|status| {
                    let leader = status.members.into_iter().find(|member| member.node_id == status.leader_id);
                    Some(leader?.api_address)
                });
            }
            if let Some(leader) = leader {
                addresses.retain(|address| *address != leader);
                addresses.insert(0, leader);
            }
            Ok(addresses)
        };
        let send = |channel, time| method(channel, self.core.identity.request(request.clone(), time));
        let classify = |response: Result<MemberResponse, RpcError>, address: &str| {
            let response = match response {
                Ok(response) => response,
                Err(error @ RpcError::NoResponse(_)) => {
                    return ControlFlow::Break(Err(unknown_outcome(&rpc_error(error, address))));
                }
                Err(error) => return ControlFlow::Continue(rpc_error(error, address)),
            };
            let code = response.result.as_ref().map_or(0, |result| result.code);
            match (StatusClass::from_code(code), check(response.result.as_ref())) {
                (_, Ok(())) => ControlFlow::Break(Ok(response.id)),
                (StatusClass::NotLeader, Err(error)) => {
                    let leader = Some(response.leader_address).filter(|leader| !leader.is_empty());
                    if leader.is_some() {
                        *hint.lock() = leader;
                    }
                    ControlFlow::Continue(error)
                }
                (StatusClass::Unknown, Err(error)) => ControlFlow::Break(Err(unknown_outcome(&error))),
                // The change is not allowed in the group's current state.
                (StatusClass::Rejected, Err(AdminError::Failed(cause))) => {
                    ControlFlow::Break(Err(AdminError::Refused(cause)))
                }
                (_, Err(error)) => ControlFlow::Break(Err(error)),
            }
        };
        self.retry(no_leader, addresses, WRITE_TIMEOUT, send, classify).await
    }
}

/// Describes the snapshot that member `id` is copying, as a phrase that follows its name.
pub(super) fn snapshot_progress(leader: &GroupStatus, id: u64) -> Option<String> {
    let snapshot = leader.snapshots.iter().find(|snapshot| snapshot.node_id == id)?;
    let [copied, total] = [snapshot.copied_bytes, snapshot.total_bytes].map(ByteSize);
    Some(format!("is catching up: {copied} of {total} of a snapshot"))
}

fn describe(group: &GroupStatus, id: u64) -> String {
    let member = group.members.iter().find(|member| member.node_id == id);
    member.map_or_else(|| format!("node {id}"), |member| format!("{} (node {id})", member.node))
}

fn member_request(group: &MemberGroup, id: u64) -> MemberRequest {
    MemberRequest { group: group_name(group), id }
}

pub(super) fn group_name(group: &MemberGroup) -> String {
    match group {
        MemberGroup::Broker(name) => name.clone(),
        MemberGroup::Name => String::new(),
    }
}

fn unknown_outcome(error: &AdminError) -> AdminError {
    AdminError::Unavailable(status_cause(
        50_400,
        &format!("the outcome is unknown; list the members before retrying: {error}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, node: &str, voter: bool, matched: Option<u64>) -> MemberStatus {
        MemberStatus {
            node_id: id,
            node: node.into(),
            raft_address: format!("{node}:1"),
            voter,
            matched_index: matched,
            ..Default::default()
        }
    }

    #[test]
    fn replacement_steps_follow_the_member_list() {
        let replacement = Replacement {
            old: 3,
            node: "b4".into(),
            raft_address: "b4:1".into(),
            within: Duration::from_secs(1),
        };
        let mut group = GroupStatus {
            leader_id: 1,
            last_index: 1000,
            members: vec![member(1, "b1", true, None), member(3, "b3", true, Some(9))],
            ..Default::default()
        };
        assert_eq!(replacement.next_step(&group, true), Step::Add);
        group.members.push(member(1007, "b4", false, None));
        assert_eq!(replacement.next_step(&group, true), Step::Wait { id: 1007, lag: None });
        assert_eq!(
            replacement.next_step(&group, false),
            Step::Remove,
            "a learner is replaced without promotion"
        );
        group.members[2].matched_index = Some(900);
        assert_eq!(replacement.next_step(&group, true), Step::Wait { id: 1007, lag: Some(100) });
        group.members[2].matched_index = Some(990);
        assert_eq!(replacement.next_step(&group, true), Step::Promote(1007));
        group.members[2].voter = true;
        assert_eq!(replacement.next_step(&group, true), Step::Remove);
        group.leader_id = 3;
        assert_eq!(replacement.next_step(&group, true), Step::TransferLeadership);
        group.members.remove(1);
        assert_eq!(replacement.next_step(&group, true), Step::Done(1007));
        // The same node with a new disk: its old id has the same name and address.
        let reinstalled = Replacement { old: 1007, ..replacement };
        assert_eq!(reinstalled.next_step(&group, true), Step::Add);
    }
}
