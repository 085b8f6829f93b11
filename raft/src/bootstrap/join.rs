//! The invited side of a join: a node that waits to be added gets its id and the group's identity from the leader.
//!
//! What always holds: both are synced before the answer *ready*, and a node has one id of a group in its folder's whole
//! life. Asked again, it answers with that id: after a leader that died between invitation and membership, or after it
//! was removed with its log and vote whole, it is the same member as before.

use std::sync::Arc;

use mq_protocol::cluster as wire;

use super::{Formation, check_sizes};
use crate::config::LATER_IDS;
use crate::network::local::Local;

impl Formation {
    /// Answers an invitation. Durable when it is *ready* with an id.
    pub(crate) async fn invited(
        self: &Arc<Self>,
        request: wire::InviteRequest,
        local: &Arc<Local>,
    ) -> wire::InviteResponse {
        let (this, inviting) = (self.clone(), local.clone());
        let answer = tokio::task::spawn_blocking(move || this.invited_now(&request, &inviting)).await;
        let refused = answer.unwrap_or_else(|error| Err(error.to_string())).err();
        wire::InviteResponse {
            header: None,
            ready: refused.is_none(),
            refused: refused.unwrap_or_default(),
            member: Some(self.own_record()),
        }
    }

    fn invited_now(&self, request: &wire::InviteRequest, local: &Local) -> Result<(), String> {
        let _one_at_a_time = self.saving.lock();
        let wire::InviteRequest { header, node, id, identity } = request;
        let uuid = header.as_ref().map_or("", |header| header.group_uuid.as_str());
        let own = self.meta();
        if *node != self.own.node {
            return Err(format!("this is node {} with id {}, not {node}", self.own.node, local.me()));
        }
        if own.group_uuid == uuid && !uuid.is_empty() {
            return match own.node_id {
                0 => Err("has no id of this group".to_owned()),
                _ => Ok(()),
            };
        }
        if !own.group_uuid.is_empty() {
            return Err(format!("is node {} of the group {}, not of {uuid}", own.node_id, own.group_uuid));
        }
        if !self.join {
            return Err("does not wait to be added: start it with --join and an empty folder".to_owned());
        }
        let Some(identity) = identity.as_ref().filter(|_| *id != 0) else { return Ok(()) };
        if identity.cluster != self.cluster || identity.group != self.group || identity.group_uuid != uuid {
            let (cluster, group) = (&identity.cluster, &identity.group);
            return Err(format!("is {}/{}, not {cluster}/{group} of {uuid}", self.cluster, self.group));
        }
        if *id <= LATER_IDS {
            return Err(format!("{id} is no id of a member that comes later: those are above {LATER_IDS}"));
        }
        check_sizes(identity)?;
        self.become_member(identity, local, Some(*id))
    }
}
