//! Collects the status of every member of the cluster's Raft groups.
//!
//! It needs no leader and no name server, so it keeps working during the outages that it reports.

use std::time::Duration;

use futures::future::join_all;
use mq_protocol::cluster::{GetStatusRequest, GetStatusResponse, GroupStatus, MemberStatus};

use super::AdminService;
use crate::cluster::{admin, member_status};
use crate::model::RequestContext;

/// Short, because a member that hangs delays the report of all others.
const STATUS_TIMEOUT: Duration = Duration::from_millis(700);

/// A member of a Raft group, and what its node says about itself.
pub(crate) struct MemberReport {
    pub member: MemberStatus,
    /// `None` if the node did not respond.
    pub node: Option<GetStatusResponse>,
}

impl MemberReport {
    /// Returns the member's view of its group.
    pub(crate) fn status(&self) -> Option<&GroupStatus> {
        self.node.as_ref()?.groups.first()
    }
}

impl AdminService {
    /// Fetches the status of another member, for a client that cannot reach it. The error is that of the RPC.
    pub(crate) async fn relay_status(
        &self,
        node: &str,
        request: &GetStatusRequest,
    ) -> Result<GetStatusResponse, Box<dyn std::error::Error + Send + Sync>> {
        let cluster = &self.broker.cluster;
        Ok(admin::member_status(&cluster.groups, &cluster.forwarder, node, request).await?)
    }

    /// Reports on each member of a broker group, or without one, on each name server.
    pub(crate) async fn member_reports(&self, cx: &RequestContext, group: Option<&str>) -> Vec<MemberReport> {
        let known = self.known_members(group);
        let asked = join_all(known.into_iter().map(|member| self.ask_member(cx, group, member))).await;
        let views = asked.iter().filter_map(MemberReport::status).filter(|view| !view.members.is_empty());
        let Some(newest) = views.max_by_key(|view| (view.term, view.committed_index)) else { return asked };
        let asked = &asked;
        let report = |member: MemberStatus| async move {
            let mut responses = asked.iter().filter_map(|report| report.node.as_ref());
            let node = responses.find(|response| response.node == member.node).cloned();
            if node.is_some() || asked.iter().any(|report| report.member.api_address == member.api_address) {
                return MemberReport { member, node };
            }
            self.ask_member(cx, group, member).await
        };
        join_all(newest.members.iter().cloned().map(report)).await
    }

    /// Returns the members to ask first. Their responses list the rest.
    fn known_members(&self, group: Option<&str>) -> Vec<MemberStatus> {
        let (config, cluster) = (&self.broker.config, &self.broker.cluster);
        let at = |node: &String, address: &String| MemberStatus {
            node: node.clone(),
            api_address: address.clone(),
            voter: true,
            ..MemberStatus::default()
        };
        let Some(name) = group else {
            return config.name.members.iter().map(|address| at(address, address)).collect();
        };
        let local = cluster.groups.named(name).map(|group| group.raft.status().into_wire().members);
        let configured = config.broker.group.iter().filter(|section| section.name == name);
        let configured = configured.flat_map(|section| &section.members);
        let sources = [
            local.unwrap_or_default(),
            member_status::registered_members(&cluster.routes, name),
            configured.map(|member| at(&member.node, &member.api)).collect(),
        ];
        sources.into_iter().find(|members| !members.is_empty()).unwrap_or_default()
    }

    async fn ask_member(
        &self,
        cx: &RequestContext,
        group: Option<&str>,
        member: MemberStatus,
    ) -> MemberReport {
        let node = match group {
            Some(group) if member.node == self.broker.config.node && !member.is_witness() => {
                self.get_status(cx, &GetStatusRequest { group: group.to_owned() }).await.ok()
            }
            _ => member_status::fetch(&self.broker.cluster.forwarder, group, &member, STATUS_TIMEOUT).await,
        };
        MemberReport { member, node }
    }
}
