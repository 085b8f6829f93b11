//! The joining side of adding a node: it receives its id and the group's identity from the leader.
//!
//! Invariants: both are durable before the node responds *ready*, and a directory holds one id for its whole
//! lifetime. When invited again, after a leader crash or after being removed with its log and vote intact,
//! the node returns that id.

use std::sync::Arc;

use mq_protocol::cluster as wire;

use super::{Bootstrap, check_sizes};
use crate::config::LATER_IDS;
use crate::network::local::Local;

impl Bootstrap {
    /// Handles the leader's invitation, which gives this node its id and the group's identity.
    ///
    /// Both are durable before the node responds *ready*, and a directory holds one id for its whole
    /// lifetime. When invited again, after a leader crash or after being removed with its log and vote
    /// intact, the node returns that id.
    pub(crate) async fn handle_invite(
        self: &Arc<Self>,
        request: wire::InviteRequest,
        local: &Arc<Local>,
    ) -> wire::InviteResponse {
        let (this, local) = (self.clone(), local.clone());
        let result = tokio::task::spawn_blocking(move || this.handle_invite_blocking(&request, &local)).await;
        let refused = result.unwrap_or_else(|error| Err(error.to_string())).err();
        wire::InviteResponse {
            header: None,
            ready: refused.is_none(),
            refused: refused.unwrap_or_default(),
            member: Some(self.own_record()),
        }
    }

    fn handle_invite_blocking(&self, request: &wire::InviteRequest, local: &Local) -> Result<(), String> {
        let _guard = self.saving.lock();
        let wire::InviteRequest { header, node, id, identity } = request;
        let uuid = header.as_ref().map_or("", |header| header.group_uuid.as_str());
        let own = self.meta();
        if *node != self.own.node {
            return Err(format!("this is node {} with id {}, not {node}", self.own.node, local.me()));
        }
        if own.group_uuid == uuid && !uuid.is_empty() {
            return match own.node_id {
                0 => Err("has no id in this group".to_owned()),
                _ => Ok(()),
            };
        }
        if !own.group_uuid.is_empty() {
            return Err(format!("is node {} of the group {}, not of {uuid}", own.node_id, own.group_uuid));
        }
        if !self.join {
            return Err("is not waiting to be added: start it with --join and an empty directory".to_owned());
        }
        let Some(identity) = identity.as_ref().filter(|_| *id != 0) else { return Ok(()) };
        if identity.cluster != self.cluster || identity.group != self.group || identity.group_uuid != uuid {
            let (cluster, group) = (&identity.cluster, &identity.group);
            return Err(format!("is {}/{}, not {cluster}/{group} of {uuid}", self.cluster, self.group));
        }
        if *id <= LATER_IDS {
            return Err(format!("invalid id {id} for an added member: must be above {LATER_IDS}"));
        }
        check_sizes(identity)?;
        self.become_member(identity, local, Some(*id))
    }
}
