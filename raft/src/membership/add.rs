//! Adding a node: it is asked who it is, gets an id that no other node ever had, syncs it, and becomes a learner.
//!
//! ```text
//!  ask ──► blank entry, id = 1,000 + its index ──► invitation, synced there ──► membership with the new learner
//! ```
//! A leader that dies in between leaves a node that has an id and nothing else: the next leader finds it with the first
//! question and goes on with that id. The log counts the ids, so that none is given twice.

use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_protocol::feature_level::from_wire;
use mq_store::LogIndex;

use super::{Leading, Reconfiguration, Step};
use crate::config::{LATER_IDS, NodeId, Role};
use crate::error::MemberError;
use crate::network::local::Uuid;
use crate::types::Node;

/// One answer of the invited node, an fsync included.
const ANSWER: Duration = Duration::from_secs(2);

/// A node that was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Added {
    /// Its id from now on.
    pub id: NodeId,
    /// The entry of the membership that names it.
    pub index: LogIndex,
}

impl Reconfiguration<'_> {
    pub(crate) async fn add_learner(
        &self,
        name: &str,
        raft_address: &str,
        deadline: Instant,
    ) -> Result<Added, MemberError> {
        let Leading { running, sight, .. } = self.leading()?;
        let feature_level = crate::membership::feature_level::of(&sight.members);
        let mut found = self.invite(name, raft_address, None, feature_level, deadline).await?;
        if sight.members.get_node(&found.id).is_none() {
            sight.check_addition(name)?;
        }
        if found.id == 0 {
            let blank = self.written(deadline, running.raft.write_blank()).await?;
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

    /// Asks, or with an id invites; what the node says of itself.
    async fn invite(
        &self,
        name: &str,
        address: &str,
        id: Option<NodeId>,
        level: u32,
        deadline: Instant,
    ) -> Result<wire::Member, MemberError> {
        let endpoint = &self.cx.endpoint;
        let refused =
            |why: String| MemberError::NotInvited { node: name.to_owned(), address: address.to_owned(), why };
        let request = wire::InviteRequest {
            header: Some(endpoint.local.header(0)),
            node: name.to_owned(),
            id: id.unwrap_or(0),
            identity: id.and_then(|_| endpoint.formation.identity()),
        };
        let peer = endpoint.peers.unlisted(address).map_err(refused)?;
        let deadline = deadline.min(Instant::now() + ANSWER);
        let call = async { peer.control().invite(request).await };
        let answer = tokio::time::timeout_at(deadline.into(), call).await;
        let answer = answer.map_err(|_| refused("no answer in time".to_owned()))?;
        let answer = answer.map_err(|status| refused(status.message().to_owned()))?.into_inner();
        let wire::InviteResponse { header, ready, refused: why, member } = answer;
        endpoint.local.check(header.as_ref(), Uuid::Any).map_err(|mismatch| refused(mismatch.to_string()))?;
        let supported = from_wire(header.as_ref().map_or(0, |header| header.max_feature_level));
        if supported < level {
            return Err(refused(format!(
                "it supports only feature level {supported}, the group is at {level}"
            )));
        }
        let member = member.filter(|_| ready).ok_or_else(|| refused(why))?;
        let answered = member.id == header.map_or(0, |header| header.from);
        let expected = id.is_none_or(|id| member.id == id);
        if !answered || !expected || member.node != name || member.store_id.is_empty() {
            let text =
                format!("answers as {} with id {} and store {:?}", member.node, member.id, member.store_id);
            return Err(refused(text));
        }
        Ok(member)
    }
}
