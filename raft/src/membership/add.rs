//! Adds a node: identifies it, assigns it a never-used id, waits until it has persisted the id, and makes it
//! a learner.
//!
//! ```text
//!  identify ──► blank entry, id = 1,000 + its index ──► invitation, persisted ──► membership with the
//! learner
//! ```
//! If the leader crashes midway, the node has an id but is not a member; the next leader discovers that id in
//! the first step and reuses it. Ids derive from log indexes, so none is assigned twice.

use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_protocol::feature_level::from_wire;
use mq_store::LogIndex;

use super::{ReadyLeader, Reconfiguration, Step};
use crate::config::{LATER_IDS, NodeId, Role};
use crate::error::MemberError;
use crate::network::local::Uuid;
use crate::types::Node;

/// Timeout of one invite request, which includes an fsync.
const INVITE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node that was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Added {
    /// Its new id.
    pub id: NodeId,
    /// Index of the membership entry that added it.
    pub index: LogIndex,
}

impl Reconfiguration<'_> {
    pub(crate) async fn add_learner(
        &self,
        name: &str,
        raft_address: &str,
        deadline: Instant,
    ) -> Result<Added, MemberError> {
        let ReadyLeader { running, view, .. } = self.ready_leader()?;
        let feature_level = crate::membership::feature_level::from_members(&view.members);
        let mut found = self.invite(name, raft_address, None, feature_level, deadline).await?;
        if view.members.get_node(&found.id).is_none() {
            view.check_addition(name)?;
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
            role: Role::Data,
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
        let response = response.map_err(|status| reject(status.message().to_owned()))?.into_inner();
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
}
