//! Changes a member's address, keeping its node id and store id.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_store::LogIndex;
use openraft::ChangeMembers;
use openraft::raft::Precondition;

use super::{ReadyLeader, Reconfiguration};
use crate::config::NodeId;
use crate::error::MemberError;
use crate::network::local::Uuid;
use crate::types::Node;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Reconfiguration<'_> {
    pub(crate) async fn update_address(
        &self,
        id: NodeId,
        raft_address: &str,
        deadline: Instant,
    ) -> Result<LogIndex, MemberError> {
        let ReadyLeader { running, view, membership_id } = self.ready_leader()?;
        let Some(known) = view.members.get_node(&id).cloned() else {
            return Err(MemberError::NotMember { id });
        };
        if !view.committed {
            return Err(MemberError::ChangeInProgress);
        }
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
        let response = response.map_err(|status| reject(status.message().to_owned()))?.into_inner();
        let checked = endpoint.local.check_response(response.header.as_ref(), id, Uuid::Equal);
        checked.map_err(|mismatch| reject(mismatch.to_string()))?;
        response.member.ok_or_else(|| reject("the response has no member record".to_owned()))
    }
}
