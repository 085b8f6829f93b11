//! Makes a node a voter in place of its earlier member, if it had one.

use std::time::Duration;

use mq_protocol::cluster::AddMemberRequest;
use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use mq_protocol::v2::Code;

use super::members::group_name;
use super::{Admin, AdminError, MemberGroup, Replacement};

impl Admin {
    /// Adds a node that is waiting to join, waits up to `within` for it to catch up, promotes it, and removes an
    /// earlier member of the same name. Resumes an interrupted call. Returns the node's id.
    pub async fn join_member(
        &self,
        group: &MemberGroup,
        node: &str,
        raft_address: &str,
        within: Duration,
        mut progress: impl FnMut(String),
    ) -> Result<u64, AdminError> {
        let (node, raft_address) = (node.to_owned(), raft_address.to_owned());
        let request = AddMemberRequest {
            group: group_name(group),
            node: node.clone(),
            raft_address: raft_address.clone(),
        };
        let add = |channel, request| async move {
            let mut response = MemberAdminClient::new(channel).add_member(request).await?;
            let body = response.get_mut();
            // A rejection has an id if the node is a member already.
            if let Some(result) = body.result.as_mut().filter(|_| body.id != 0) {
                result.code = Code::Ok as i32;
            }
            Ok(response)
        };
        let id = self.change_membership(group, request, add).await?;
        let members = self.members(group).await?.members;
        let earlier = members.iter().find(|member| member.node == node && member.node_id != id);
        let mut replacement = Replacement { old: 0, node, raft_address, within };
        if let Some(earlier) = earlier {
            replacement.old = earlier.node_id;
            self.replace_member(group, &replacement, &mut progress).await?;
            replacement.old = 0;
        }
        // Without a member to remove, this only waits and promotes.
        self.replace_member(group, &replacement, progress).await
    }
}
