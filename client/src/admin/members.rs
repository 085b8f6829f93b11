//! Members of a broker group or of the name group: listed, added, promoted, removed, replaced, moved.
//!
//! Changes are decided by the group's leader and never repeated here after an unknown outcome: look at the list first.
//! Replacing is a row of such steps, each on what the list says then, so that it can be broken off and called again.

mod feature_level;
mod forget;

use std::ops::ControlFlow;
use std::time::Duration;

use mq_protocol::cluster;
use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::{Admin, AdminError, WRITE_TIMEOUT, check, status_cause, rpc_error};
use crate::core::RpcError;
use crate::response::{StatusClass, code};

/// Pause between two looks while a member catches up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Which group is meant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberGroup {
    /// A broker group; an empty name means the only one.
    Broker(String),
    /// The group of the name servers.
    Name,
}

/// The replacement of a member.
#[derive(Debug, Clone)]
pub struct Replacement {
    /// Id of the member that goes.
    pub old: u64,
    /// Name of the node that comes; it waits to be added.
    pub node: String,
    /// `host:port` of its Raft listener.
    pub raft_address: String,
    /// All of it may take this long.
    pub within: Duration,
}

/// What the next step of a replacement is.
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
    /// The rule, without I/O. `voter`: the new one is to have a vote.
    fn next_step(&self, group: &cluster::GroupStatus, voter: bool) -> Step {
        let is_new = |member: &&cluster::MemberStatus| {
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

/// Entries that a learner may lack when it is proposed for a vote; the leader judges by its own limit.
const LAG_MAX: u64 = 64;

impl Admin {
    /// The group by its leader's word, else by that of whichever member answers; `leader_id` is then 0.
    pub async fn members(&self, group: &MemberGroup) -> Result<cluster::GroupStatus, AdminError> {
        let mut last = AdminError::Unavailable(status_cause(0, "no member answers"));
        let (mut addresses, deadline) = (self.member_addresses(group).await?, self.deadline()?);
        let mut best: Option<cluster::GroupStatus> = None;
        let mut next = 0;
        while next < addresses.len() && Instant::now() < deadline {
            let address = addresses[next].clone();
            next += 1;
            let request = cluster::ListMembersRequest { group: group_name(group) };
            let request = self.core.identity.request(request, super::READ_TIMEOUT);
            let rpc = |channel| async move { MemberAdminClient::new(channel).list_members(request).await };
            let response = self.core.rpc(&address, super::READ_TIMEOUT, rpc).await;
            let response = match response.map_err(|error| rpc_error(error, &address)) {
                Ok(response) => response,
                Err(error) => {
                    last = error;
                    continue;
                }
            };
            let status = match (check(response.result.as_ref()), response.group) {
                (Ok(()), Some(status)) => status,
                (Ok(()), None) => return Err(AdminError::Failed(status_cause(0, "answer without a group"))),
                (Err(error), _) => {
                    last = error;
                    continue;
                }
            };
            if super::status::leads(&status) {
                return Ok(status);
            }
            if !response.leader_address.is_empty() && !addresses.contains(&response.leader_address) {
                addresses.push(response.leader_address);
            }
            if best.as_ref().is_none_or(|best| best.term < status.term) {
                best = Some(status);
            }
        }
        // The leader that a member remembers has not confirmed it.
        best.map(|status| cluster::GroupStatus { leader_id: 0, ..status }).ok_or(last)
    }

    /// Adds a node that waits for it, as a learner; its id.
    pub async fn add_member(
        &self,
        group: &MemberGroup,
        node: &str,
        raft_address: &str,
    ) -> Result<u64, AdminError> {
        let (node, raft_address) = (node.to_owned(), raft_address.to_owned());
        let request = cluster::AddMemberRequest { group: group_name(group), node, raft_address };
        let rpc =
            |mut client: MemberAdminClient<Channel>, request| async move { client.add_member(request).await };
        self.change_membership(group, request, rpc).await
    }

    /// Gives a learner a vote.
    pub async fn promote_member(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        let rpc = |mut client: MemberAdminClient<Channel>, request| async move {
            client.promote_member(request).await
        };
        self.change_membership(group, cluster::MemberRequest { group: group_name(group), id }, rpc).await
    }

    /// Takes a vote away.
    pub async fn demote_member(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        let rpc = |mut client: MemberAdminClient<Channel>, request| async move {
            client.demote_member(request).await
        };
        self.change_membership(group, cluster::MemberRequest { group: group_name(group), id }, rpc).await
    }

    /// Takes a member out.
    pub async fn remove_member(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        let rpc = |mut client: MemberAdminClient<Channel>, request| async move {
            client.remove_member(request).await
        };
        self.change_membership(group, cluster::MemberRequest { group: group_name(group), id }, rpc).await
    }

    /// A member is reached at another address from now on, where it must answer as itself.
    pub async fn update_member_address(
        &self,
        group: &MemberGroup,
        id: u64,
        raft_address: &str,
    ) -> Result<u64, AdminError> {
        let raft_address = raft_address.to_owned();
        let request = cluster::UpdateMemberAddressRequest { group: group_name(group), id, raft_address };
        let rpc = |mut client: MemberAdminClient<Channel>, request| async move {
            client.update_member_address(request).await
        };
        self.change_membership(group, request, rpc).await
    }

    /// Hands leadership to a member (0 = any that is current); who leads then.
    pub async fn transfer_leader(&self, group: &MemberGroup, id: u64) -> Result<u64, AdminError> {
        let rpc = |mut client: MemberAdminClient<Channel>, request| async move {
            client.transfer_leader(request).await
        };
        self.change_membership(group, cluster::MemberRequest { group: group_name(group), id }, rpc).await
    }

    /// Lets a member vote although it truncated log entries that it may have acknowledged. If no reachable member has those
    /// entries, they are lost permanently. Works without a leader.
    pub async fn accept_data_loss(&self, group: &MemberGroup, id: u64) -> Result<(), AdminError> {
        let members = self.members(group).await?.members;
        let Some(member) = members.iter().find(|member| member.node_id == id) else {
            return Err(AdminError::NotFound(status_cause(0, &format!("node {id} is not a member"))));
        };
        let request = cluster::MemberRequest { group: group_name(group), id };
        let request = self.core.identity.request(request, WRITE_TIMEOUT);
        let rpc = |channel| async move { MemberAdminClient::new(channel).accept_data_loss(request).await };
        let response = self.core.rpc(&member.api_address, WRITE_TIMEOUT, rpc).await;
        match check(response.map_err(|error| rpc_error(error, &member.api_address))?.result.as_ref()) {
            Err(AdminError::Failed(cause)) => Err(AdminError::Refused(cause)),
            result => result,
        }
    }

    /// Replaces a member: adds the new node, waits until it has the log, gives it the vote that the old one had, takes the
    /// old one out. Goes on where an earlier call stopped. The new member's id.
    ///
    /// # Errors
    /// The first step that is refused for good, or whatever held it up when the time was over.
    pub async fn replace_member(
        &self,
        group: &MemberGroup,
        replacement: &Replacement,
        mut progress: impl FnMut(String),
    ) -> Result<u64, AdminError> {
        let deadline = Instant::now() + replacement.within;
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
                // Called again after the old one had gone: the vote is all that can be missing.
                let voter = *voter.get_or_insert(known.is_none_or(|old| old.voter));
                let next = replacement.next_step(&status, voter);
                match &next {
                    Step::Add if known.is_none() => {
                        return Err(AdminError::NotFound(status_cause(0, &format!("node {old} is no member"))));
                    }
                    Step::Add => {
                        let id = self.add_member(group, &replacement.node, &replacement.raft_address).await?;
                        report(format!("{} is added as node {id}", replacement.node));
                    }
                    Step::Wait { id, lag } => {
                        let lag =
                            lag.map_or_else(|| "everything".to_owned(), |n| format!("{n} entries"));
                        report(format!("node {id} lacks {lag}"));
                    }
                    Step::Promote(id) => {
                        self.promote_member(group, *id).await?;
                        report(format!("node {id} has a vote"));
                    }
                    Step::TransferLeadership => {
                        let leader = self.transfer_leader(group, 0).await?;
                        report(format!("node {leader} leads instead of node {old}"));
                    }
                    Step::Remove => {
                        self.remove_member(group, old).await?;
                        report(format!("node {old} is removed"));
                    }
                    Step::Done(_) => {}
                }
                Ok(next)
            };
            match step.await {
                Ok(Step::Done(id)) => return Ok(id),
                Ok(Step::Wait { .. }) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                Ok(Step::Wait { id, lag }) => {
                    let text = format!("node {id} still lacks {} entries", lag.unwrap_or_default());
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

    /// Where the members answer administrators.
    async fn member_addresses(&self, group: &MemberGroup) -> Result<Vec<String>, AdminError> {
        match group {
            MemberGroup::Broker(name) => self.api_addresses(name).await,
            MemberGroup::Name => match self.core.name_servers() {
                none if none.is_empty() => {
                    Err(AdminError::Invalid("this needs a name server's address".to_owned()))
                }
                servers => Ok(servers.to_vec()),
            },
        }
    }

    /// A change by the leader: searched for until the deadline, as long as it is certain that nothing was done.
    async fn change_membership<T, R>(
        &self,
        group: &MemberGroup,
        request: T,
        rpc: impl Fn(MemberAdminClient<Channel>, tonic::Request<T>) -> R,
    ) -> Result<u64, AdminError>
    where
        T: Clone,
        R: Future<Output = Result<tonic::Response<cluster::MemberResponse>, tonic::Status>>,
    {
        let nobody = AdminError::Unavailable(status_cause(code::NOT_LEADER, "no member leads"));
        // Whom a member has named as its leader is asked before all others.
        let hint = Mutex::new(None::<String>);
        let addresses = async || {
            let mut addresses = self.member_addresses(group).await?;
            if let Some(leader) = hint.lock().take() {
                addresses.retain(|address| *address != leader);
                addresses.insert(0, leader);
            }
            Ok(addresses)
        };
        let made = |channel, time| {
            let request = self.core.identity.request(request.clone(), time);
            rpc(MemberAdminClient::new(channel), request)
        };
        let judge = |response: Result<cluster::MemberResponse, RpcError>, address: &str| {
            let response = match response {
                Ok(response) => response,
                Err(error @ RpcError::NoResponse(_)) => {
                    return ControlFlow::Break(Err(unknown(&rpc_error(error, address))));
                }
                Err(error) => return ControlFlow::Continue(rpc_error(error, address)),
            };
            let status_cause = response.result.as_ref().map_or(0, |result| result.code);
            match (StatusClass::from_code(status_cause), check(response.result.as_ref())) {
                (_, Ok(())) => ControlFlow::Break(Ok(response.id)),
                (StatusClass::NotLeader, Err(error)) => {
                    let leader = Some(response.leader_address).filter(|leader| !leader.is_empty());
                    if leader.is_some() {
                        *hint.lock() = leader;
                    }
                    ControlFlow::Continue(error)
                }
                (StatusClass::Unknown, Err(error)) => ControlFlow::Break(Err(unknown(&error))),
                // As the group is now, this is not done.
                (StatusClass::Rejected, Err(AdminError::Failed(cause))) => {
                    ControlFlow::Break(Err(AdminError::Refused(cause)))
                }
                (_, Err(error)) => ControlFlow::Break(Err(error)),
            }
        };
        self.each(nobody, addresses, WRITE_TIMEOUT, made, judge).await
    }
}

fn group_name(group: &MemberGroup) -> String {
    match group {
        MemberGroup::Broker(name) => name.clone(),
        MemberGroup::Name => String::new(),
    }
}

fn unknown(error: &AdminError) -> AdminError {
    AdminError::Unavailable(status_cause(50_400, &format!("the outcome is unknown, list the members: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, node: &str, voter: bool, matched: Option<u64>) -> cluster::MemberStatus {
        cluster::MemberStatus {
            node_id: id,
            node: node.into(),
            raft_address: format!("{node}:1"),
            voter,
            matched_index: matched,
            ..Default::default()
        }
    }

    #[test]
    fn each_step_of_a_replacement_follows_from_the_list() {
        let replacement = Replacement {
            old: 3,
            node: "b4".into(),
            raft_address: "b4:1".into(),
            within: Duration::from_secs(1),
        };
        let mut group = cluster::GroupStatus {
            leader_id: 1,
            last_index: 1000,
            members: vec![member(1, "b1", true, None), member(3, "b3", true, Some(9))],
            ..Default::default()
        };
        assert_eq!(replacement.next_step(&group, true), Step::Add);
        group.members.push(member(1007, "b4", false, None));
        assert_eq!(replacement.next_step(&group, true), Step::Wait { id: 1007, lag: None });
        assert_eq!(replacement.next_step(&group, false), Step::Remove, "a learner for a learner");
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
        // The same node on a new disk: its old number has the same name and address.
        let before_retry = Replacement { old: 1007, ..replacement };
        assert_eq!(before_retry.next_step(&group, true), Step::Add);
    }
}
