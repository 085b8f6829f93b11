//! Reading and raising the feature levels of a cluster.

use mq_protocol::cluster::RaiseFeatureLevelRequest;
use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use mq_protocol::feature_level::{LATEST, from_wire};
use mq_protocol::v2::Code;

use super::members::group_name;
use super::request::status_cause;
use super::{Admin, AdminError, BrokerGroupEntry, GroupView, MemberGroup, MemberView};
use crate::core::method;

impl MemberView {
    /// Returns the highest feature level this member supports, or `None` if it did not respond.
    #[must_use]
    pub fn max_feature_level(&self) -> Option<u32> {
        self.status.as_ref().ok().map(|status| from_wire(status.max_feature_level))
    }
}

impl GroupView {
    /// Returns the group's feature level, or `None` if no member responded.
    #[must_use]
    pub fn feature_level(&self) -> Option<u32> {
        self.members.iter().flat_map(|view| &view.status).map(|status| from_wire(status.feature_level)).max()
    }
}

impl Admin {
    /// Raises the name servers and then every broker group to `level`, by default the highest level known to this
    /// client or any node. Returns that level. Cannot be undone; safe to retry after a failure.
    ///
    /// # Errors
    /// [`AdminError::Refused`], before any group is changed, if a node is unreachable or does not support the level.
    pub async fn raise_feature_level(&self, level: Option<u32>) -> Result<u32, AdminError> {
        // Unlike `cluster_status`, this fails if the broker groups cannot be listed.
        self.raise_groups(self.broker_groups().await?, level).await
    }

    /// Like [`Self::raise_feature_level`], but raises only the name servers.
    pub async fn raise_name_server_feature_level(&self, level: Option<u32>) -> Result<u32, AdminError> {
        self.name_servers()?;
        self.raise_groups(Vec::new(), level).await
    }

    async fn raise_groups(
        &self,
        entries: Vec<BrokerGroupEntry>,
        level: Option<u32>,
    ) -> Result<u32, AdminError> {
        let mut groups = Vec::new();
        if let Some(mut names) = self.name_group().await? {
            // A configured address may belong to a name server that has been removed.
            let members = self.members(&MemberGroup::Name).await?.members;
            names.members.retain(|view| members.iter().any(|member| member.node_id == view.member.node_id));
            groups.push((MemberGroup::Name, names));
        }
        for entry in entries {
            let view = self.group_view(&entry.name, &entry.members).await;
            groups.push((MemberGroup::Broker(entry.name), view));
        }
        let members = || groups.iter().flat_map(|(_, group)| &group.members);
        if self.core.name_servers().is_empty()
            && members().flat_map(|view| &view.status).any(|status| status.uses_name_servers)
        {
            let text = "the name servers must support the level too: give their addresses (-n)";
            return Err(AdminError::Invalid(text.to_owned()));
        }
        let level = level
            .unwrap_or_else(|| members().filter_map(MemberView::max_feature_level).fold(LATEST, u32::max));
        let blockers: Vec<_> = groups.iter().flat_map(|(_, group)| blockers(group, level)).collect();
        if !blockers.is_empty() {
            let text = format!("cannot raise the feature level to {level}: {}", blockers.join("; "));
            return Err(AdminError::Refused(status_cause(Code::PreconditionFailed as i32, &text)));
        }
        for (group, _) in groups.iter().filter(|(_, view)| view.feature_level() < Some(level)) {
            let request = RaiseFeatureLevelRequest { group: group_name(group), level };
            self.change_membership(group, request, method!(MemberAdminClient::raise_feature_level)).await?;
        }
        Ok(level)
    }
}

/// Returns the reasons why a group cannot be raised to `level`.
fn blockers(group: &GroupView, level: u32) -> Vec<String> {
    let name = &group.name;
    if let Some(current) = group.feature_level().filter(|current| *current > level) {
        return vec![format!("{name}: level {current} cannot be lowered")];
    }
    let blocker = |view: &MemberView| match view.max_feature_level() {
        None => Some(format!("{name}: {} is unreachable", view.member.node)),
        Some(max) if max < level => Some(format!("{name}: {} supports only level {max}", view.member.node)),
        Some(_) => None,
    };
    group.members.iter().filter_map(blocker).collect()
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::{GroupStatus, MemberStatus};

    use super::*;

    #[test]
    fn old_and_unreachable_nodes_block_a_raise_by_name() {
        let member = |node: &str, max: Option<u32>| MemberView {
            member: MemberStatus { node: node.into(), ..MemberStatus::default() },
            status: max
                .map(|max_feature_level| GroupStatus { max_feature_level, ..GroupStatus::default() })
                .ok_or_else(String::new),
        };
        let members = vec![member("n1", Some(2)), member("n2", Some(0)), member("n3", None)];
        let group = GroupView { name: "g".into(), members };
        assert_eq!(group.feature_level(), Some(1));
        assert_eq!(blockers(&group, 2), ["g: n2 supports only level 1", "g: n3 is unreachable"]);
    }
}
