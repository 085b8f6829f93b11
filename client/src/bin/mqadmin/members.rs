//! Membership commands for broker groups and the name server group.
use std::time::Duration;

use clap::{Args, Subcommand};
use mq_client::admin::{Admin, MemberGroup, Replacement};
use mq_protocol::cluster::{GroupStatus, MemberStatus};
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{feature_level, join, output};

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members of a broker group or the name server group, as seen by its leader
    #[command(name = "memberList")]
    List(GroupSelector),
    /// Add a node started with --join as a learner
    #[command(name = "addMember")]
    Add(AddMember),
    /// Promote a learner to voter; rejected until it has caught up
    #[command(name = "promoteMember")]
    Promote(MemberSelector),
    /// Demote a voter to learner; it keeps replicating the log
    #[command(name = "demoteMember")]
    Demote(MemberSelector),
    /// Remove a member from its group
    #[command(name = "removeMember")]
    Remove(MemberSelector),
    /// Replace a member with a node started with --join: add it, wait for it to catch up, promote it and
    /// remove the old member
    #[command(name = "replaceMember")]
    Replace(ReplaceMember),
    /// Change a member's Raft address; the member must already be reachable there
    #[command(name = "updateMemberAddress")]
    UpdateAddress(UpdateAddress),
    /// Let a member with a truncated log vote again; acknowledged messages that no running member has are
    /// lost permanently
    #[command(name = "acceptDataLoss")]
    AcceptDataLoss(MemberSelector),
    /// Transfer leadership to another member
    #[command(name = "transferLeader")]
    TransferLeader(TransferLeader),
    /// Show or raise the feature level of the name servers and all broker groups
    #[command(subcommand)]
    FeatureLevel(feature_level::Command),
    /// Delete a broker group's registration and routes from the name servers; a running group registers again
    #[command(name = "forgetBrokerGroup")]
    ForgetBrokerGroup {
        /// Broker group that was retired, re-created or restored from a backup
        #[arg(short = 'b', long = "brokerName")]
        broker_group: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct GroupSelector {
    /// Broker group; optional if there is only one
    #[arg(short = 'b', long = "brokerName", default_value = "", conflicts_with = "name_servers")]
    broker_group: String,
    /// Select the name server group instead of a broker group
    #[arg(long = "nameServers")]
    name_servers: bool,
}

impl GroupSelector {
    fn group(&self) -> MemberGroup {
        if self.name_servers { MemberGroup::Name } else { MemberGroup::Broker(self.broker_group.clone()) }
    }
}

#[derive(Debug, Args)]
pub(crate) struct AddMember {
    #[command(flatten)]
    group: GroupSelector,
    /// Name of the new node
    #[arg(long)]
    node: String,
    /// host:port at which the other members reach its Raft listener
    #[arg(long = "raftAddr")]
    raft_address: String,
}

#[derive(Debug, Args)]
pub(crate) struct MemberSelector {
    #[command(flatten)]
    group: GroupSelector,
    /// Name or id of the member
    #[arg(short = 'm', long)]
    member: String,
}

#[derive(Debug, Args)]
pub(crate) struct ReplaceMember {
    #[command(flatten)]
    group: GroupSelector,
    /// Name or id of the member to remove
    #[arg(long)]
    old: String,
    /// Name of the new node
    #[arg(long)]
    node: String,
    /// host:port at which the other members reach its Raft listener
    #[arg(long = "raftAddr")]
    raft_address: String,
    /// Timeout of the whole replacement; run the command again to resume
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    within: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateAddress {
    #[command(flatten)]
    selector: MemberSelector,
    /// New host:port of the member's Raft listener
    #[arg(long = "raftAddr")]
    raft_address: String,
}

#[derive(Debug, Args)]
pub(crate) struct TransferLeader {
    #[command(flatten)]
    group: GroupSelector,
    /// Name or id of the new leader; any caught-up member by default
    #[arg(short = 'm', long)]
    member: Option<String>,
}

pub(crate) async fn run(options: &GlobalOptions, command: MemberCommand) -> CliResult {
    let admin = options.admin()?;
    match command {
        MemberCommand::List(selector) => {
            let group = admin.members(&selector.group()).await?;
            list(options, &group)?;
            if group.unavailable.is_empty() {
                return Ok(());
            }
            Err(CliError::unhealthy(format!("{}: {}", group.group, group.unavailable)))
        }
        MemberCommand::FeatureLevel(command) => feature_level::run(options, &admin, command).await,
        MemberCommand::ForgetBrokerGroup { broker_group } => {
            admin.forget_broker_group(&broker_group).await?;
            if options.json {
                return output::json(&json!({ "forgotten": broker_group }));
            }
            output::line(format!("deleted the registration of {broker_group} from the name servers"))
        }
        MemberCommand::Add(add) => {
            let id = admin.add_member(&add.group.group(), &add.node, &add.raft_address).await?;
            report(options, id, "was added as a learner", "is added as a learner")
        }
        MemberCommand::Promote(selector) => {
            let (group, id) = selector.resolve(&admin).await?;
            admin.promote_member(&group, id).await?;
            report(options, id, "is now a voter", "has a vote")
        }
        MemberCommand::Demote(selector) => {
            let (group, id) = selector.resolve(&admin).await?;
            admin.demote_member(&group, id).await?;
            report(options, id, "is now a learner", "has no vote any more")
        }
        MemberCommand::Remove(selector) => {
            let (group, id) = selector.resolve(&admin).await?;
            admin.remove_member(&group, id).await?;
            report(options, id, "was removed", "is no member any more")
        }
        MemberCommand::AcceptDataLoss(selector) => {
            let (group, id) = selector.resolve(&admin).await?;
            admin.accept_data_loss(&group, id).await?;
            warn_of_data_loss(&group);
            report(options, id, "now votes with its truncated log", "votes with its truncated log")
        }
        MemberCommand::Replace(replace) => self::replace(options, &admin, replace).await,
        MemberCommand::UpdateAddress(UpdateAddress { selector, raft_address }) => {
            let (group, id) = selector.resolve(&admin).await?;
            admin.update_member_address(&group, id, &raft_address).await?;
            report(
                options,
                id,
                &format!("now has address {raft_address}"),
                &format!("is reached at {raft_address}"),
            )
        }
        MemberCommand::TransferLeader(transfer) => {
            let group = transfer.group.group();
            let target = match &transfer.member {
                None => 0,
                Some(member) => find(&admin.members(&group).await?, member)?,
            };
            let leader = admin.transfer_leader(&group, target).await?;
            report(options, leader, "is the leader", "leads")
        }
    }
}

fn warn_of_data_loss(group: &MemberGroup) {
    eprintln!(
        "warning: copy the data directory of an absent member before starting it; it discards the lost entries when it rejoins"
    );
    if matches!(group, MemberGroup::Broker(_)) {
        crate::output::warning(
            "new messages reuse the queue offsets of lost ones. Broadcasting consumers, and others that store their own \
             offsets, can skip them: rewind those to before the loss with `mqadmin resetOffsetByTime` or a seek",
        );
    }
}

impl MemberSelector {
    async fn resolve(&self, admin: &Admin) -> CliResult<(MemberGroup, u64)> {
        let group = self.group.group();
        let id = find(&admin.members(&group).await?, &self.member)?;
        Ok((group, id))
    }
}

/// Resolves a member's id or name to its id.
fn find(group: &GroupStatus, member: &str) -> CliResult<u64> {
    let by_id = group.members.iter().find(|known| known.node_id.to_string() == member);
    let named: Vec<_> = group.members.iter().filter(|known| known.node == member).collect();
    match (by_id, named.as_slice()) {
        (Some(found), _) => Ok(found.node_id),
        (None, [found]) => Ok(found.node_id),
        (None, []) => Err(CliError::not_found(format!("{} has no member {member}", group.group))),
        (None, several) => {
            let ids: Vec<_> = several.iter().map(|known| known.node_id.to_string()).collect();
            let text = format!("several members are named {member}; specify one by id: {}", ids.join(", "));
            Err(CliError::usage(text))
        }
    }
}

async fn replace(options: &GlobalOptions, admin: &Admin, replace: ReplaceMember) -> CliResult {
    let ReplaceMember { group, old, node, raft_address, within } = replace;
    let group = group.group();
    // An id is accepted even if it is not a member: an earlier, interrupted run may have removed it.
    let (old, absent) = match old.parse() {
        Ok(id) => (id, admin.members(&group).await.is_ok_and(|status| find(&status, &old).is_err())),
        Err(_) => (find(&admin.members(&group).await?, &old)?, false),
    };
    let replacement = Replacement { old, node, raft_address, within };
    let label = format!("replacing node {old}");
    let name = Some(join::group_name(&group)).filter(|name| !name.is_empty()).unwrap_or(&label);
    let id = admin.replace_member(&group, &replacement, join::reporter(name, !options.json)).await?;
    if absent {
        output::warning(format!("node {old} is not a member; nothing was removed"));
    }
    if options.json {
        return output::json(&json!({ "old": old, "member": id }));
    }
    if absent {
        return output::line(format!("node {id} is a voter"));
    }
    output::line(format!("node {id} replaced node {old}"))
}

/// Prints the result of a change. Scripts may compare `json_result`, so its values must not change.
fn report(options: &GlobalOptions, id: u64, text: &str, json_result: &str) -> CliResult {
    if options.json {
        return output::json(&json!({ "member": id, "result": json_result }));
    }
    output::line(format!("node {id} {text}"))
}

fn list(options: &GlobalOptions, group: &GroupStatus) -> CliResult {
    if options.json {
        let members: Vec<_> = group.members.iter().map(|member| as_json(group, member)).collect();
        return output::json(&json!({ "group": group.group, "term": group.term, "members": members }));
    }
    let heading = ["ID", "NODE", "VOTER", "LEADER", "LAG", "RAFT", "API", "CLIENTS"];
    output::table(&heading, group.members.iter().map(|member| row(group, member)).collect())
}

/// Returns a member's replication lag in entries, which only the leader knows.
fn lag(group: &GroupStatus, member: &MemberStatus) -> Option<u64> {
    if member.node_id == group.leader_id {
        return Some(0);
    }
    member
        .matched_index
        .filter(|_| group.leader_id != 0)
        .map(|matched| group.last_index.saturating_sub(matched))
}

fn row(group: &GroupStatus, member: &MemberStatus) -> Vec<String> {
    let yes_no = |yes: bool| if yes { "yes" } else { "no" }.to_owned();
    let MemberStatus { node_id, node, raft_address, api_address, client_address, voter, .. } = member;
    vec![
        node_id.to_string(),
        node.clone(),
        yes_no(*voter),
        yes_no(*node_id == group.leader_id),
        lag(group, member).map_or_else(|| "?".to_owned(), |lag| lag.to_string()),
        raft_address.clone(),
        api_address.clone(),
        match client_address.as_str() {
            _ if member.is_witness() => "witness".to_owned(),
            "" => "-".to_owned(),
            address => address.to_owned(),
        },
    ]
}

fn as_json(group: &GroupStatus, member: &MemberStatus) -> Value {
    json!({
        "node_id": member.node_id,
        "node": member.node,
        "role": member.role,
        "voter": member.voter,
        "leads": member.node_id == group.leader_id,
        "lacks": lag(group, member),
        "raft_address": member.raft_address,
        "api_address": member.api_address,
        "client_address": member.client_address,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_member_name_is_rejected() {
        let member =
            |node_id, node: &str| MemberStatus { node_id, node: node.into(), ..MemberStatus::default() };
        let members = vec![member(1, "b1"), member(3, "b3"), member(1007, "b3")];
        let group = GroupStatus { group: "broker-a".into(), members, ..GroupStatus::default() };
        assert_eq!(find(&group, "b1"), Ok(1));
        assert_eq!(find(&group, "1007"), Ok(1007));
        assert_eq!(find(&group, "b3").expect_err("two").exit_code(), 2);
        assert_eq!(find(&group, "b9").expect_err("none").exit_code(), 3);
    }
}
