//! A member that moved: the membership names another address for the same id and the same store.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_store::LogIndex;
use openraft::ChangeMembers;
use openraft::raft::Precondition;

use super::{Leading, Reconfiguration};
use crate::config::NodeId;
use crate::error::MemberError;
use crate::network::local::Uuid;
use crate::types::Node;

const ANSWER: Duration = Duration::from_secs(2);

impl Reconfiguration<'_> {
    pub(crate) async fn update_address(
        &self,
        id: NodeId,
        raft_address: &str,
        deadline: Instant,
    ) -> Result<LogIndex, MemberError> {
        let Leading { running, sight, looked_at } = self.leading()?;
        let Some(known) = sight.members.get_node(&id).cloned() else {
            return Err(MemberError::NotMember { id });
        };
        if !sight.settled {
            return Err(MemberError::ChangeInProgress);
        }
        let found = self.who_is_at(id, raft_address, deadline).await?;
        let wire::Member { api_address, client_address, .. } = found;
        let raft_address = raft_address.to_owned();
        let node = Node { raft_address, api_address, client_address, ..known.clone() };
        if node == known {
            return Ok(LogIndex(looked_at.map_or(0, |id| id.index)));
        }
        tracing::info!(group = %self.cx.config.group, id, raft_address = node.raft_address, "a member moves");
        let condition = Precondition::LastMembershipLogId { last_membership_log_id: looked_at };
        // The voters stay the same, so that this is one entry.
        let change = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
        self.written(deadline, running.raft.change_membership_if(change, true, [condition])).await
    }

    /// The process at `address`, if it is member `id` with the store that the membership names.
    async fn who_is_at(
        &self,
        id: NodeId,
        address: &str,
        deadline: Instant,
    ) -> Result<wire::Member, MemberError> {
        let endpoint = &self.cx.endpoint;
        let differs = |why: String| MemberError::NotThatMember { id, address: address.to_owned(), why };
        let header = Some(endpoint.local.header(id));
        let request = wire::ProbeRequest { header, members: endpoint.formation.listed() };
        let peer = endpoint.peers.unlisted(address).map_err(differs)?;
        let deadline = deadline.min(Instant::now() + ANSWER);
        let call = async { peer.control().probe(request).await };
        let answer = tokio::time::timeout_at(deadline.into(), call).await;
        let answer = answer.map_err(|_| differs("no answer in time".to_owned()))?;
        let answer = answer.map_err(|status| differs(status.message().to_owned()))?.into_inner();
        let checked = endpoint.local.check_answer(answer.header.as_ref(), id, Uuid::Equal);
        checked.map_err(|mismatch| differs(mismatch.to_string()))?;
        answer.member.ok_or_else(|| differs("does not say who it is".to_owned()))
    }
}
