//! Raising the feature level: one membership entry that changes every node record and no voter.

use std::time::Instant;

use mq_protocol::feature_level::from_wire;
use mq_store::LogIndex;
use openraft::ChangeMembers;
use openraft::raft::Precondition;

use super::{ReadyLeader, Reconfiguration};
use crate::config::NodeId;
use crate::error::MemberError;
use crate::membership::feature_level;
use crate::network::probe::probe;
use crate::types::Node;

impl Reconfiguration<'_> {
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
