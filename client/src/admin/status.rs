//! Cluster status, collected from each member directly.

use std::collections::BTreeMap;
use std::time::Duration;

use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    GetNameStatusRequest, GetStatusResponse, GroupStatus, ListMembersRequest, MemberStatus,
};
use mq_protocol::health;

use super::request::{AdminResponse, missing_field};
use super::{Admin, AdminError, BrokerGroupEntry};
use crate::core::method;

/// A member that takes longer than this to respond is reported as unreachable.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(700);

/// A member and its self-reported status.
#[derive(Debug, Clone)]
pub struct MemberView {
    /// The member's entry in the group's membership.
    pub member: MemberStatus,
    /// The status it reported, or the error.
    pub status: Result<GroupStatus, String>,
}

/// The status of one Raft group.
#[derive(Debug, Clone)]
pub struct GroupView {
    /// Name of the group.
    pub name: String,
    /// The members, ordered by id.
    pub members: Vec<MemberView>,
}

/// The status of all Raft groups in a cluster.
#[derive(Debug, Clone)]
pub struct ClusterStatus {
    /// The name server group, if the client is configured with name servers.
    pub name_group: Option<GroupView>,
    /// The broker groups.
    pub broker_groups: Vec<GroupView>,
}

impl GroupView {
    /// Returns the member that reports itself as leader with the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<&MemberView> {
        let is_leader = |view: &&MemberView| view.status.as_ref().is_ok_and(is_leader);
        self.members
            .iter()
            .filter(is_leader)
            .max_by_key(|view| view.status.as_ref().map_or(0, |status| status.term))
    }

    /// Returns how many entries `member` has yet to apply, relative to the highest commit index reported.
    #[must_use]
    pub fn lag(&self, member: &MemberView) -> Option<u64> {
        let statuses = self.members.iter().filter_map(|view| view.status.as_ref().ok());
        let committed = statuses.map(|status| status.committed_index).max()?;
        Some(committed.saturating_sub(member.status.as_ref().ok()?.applied_index))
    }

    /// Describes the group's problems. Returns an empty list if it is healthy.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let claims_leadership =
            |view: &MemberView| view.status.as_ref().is_ok_and(|status| status.state == "leader");
        match self.leader().map(|leader| &leader.status) {
            None if self.members.iter().any(claims_leadership) => {
                problems.push(format!("{}: no leader with a quorum", self.name));
            }
            None if self.members.iter().all(|view| view.status.is_err()) => {
                problems.push(format!("{}: no leader or other member responds", self.name));
            }
            None => problems.push(format!("{}: no leader", self.name)),
            Some(Ok(status)) if !status.leader_ready => {
                problems.push(format!("{}: the leader is not ready yet", self.name));
            }
            Some(_) => {}
        }
        for view in &self.members {
            let node = &view.member.node;
            match &view.status {
                Err(reason) => problems.push(format!("{}: {node} is unreachable: {reason}", self.name)),
                Ok(status) => {
                    let found = self.member_problems(&view.member, status).into_iter();
                    problems.extend(found.map(|problem| format!("{}: {node} {problem}", self.name)));
                }
            }
        }
        problems
    }

    fn snapshot_progress(&self, id: u64) -> Option<String> {
        super::members::snapshot_progress(self.leader()?.status.as_ref().ok()?, id)
    }

    /// Returns the problems a member reports, as phrases that follow its name.
    fn member_problems(&self, member: &MemberStatus, status: &GroupStatus) -> Vec<String> {
        // A peer that this client cannot reach either is reported separately.
        let responding = |id| {
            let view = self.members.iter().find(|view| view.member.node_id == id && view.status.is_ok())?;
            Some(view.member.node.clone())
        };
        let is_waiting = status.state != "stopped" && !status.waiting_for.is_empty();
        let text = |finding: health::Finding| match self.snapshot_progress(member.node_id) {
            Some(progress) if is_waiting && finding.check == health::Check::Serving => progress,
            _ => finding.text,
        };
        health::of_member(status, member.voter, responding).into_iter().map(text).collect()
    }
}

/// Returns whether a member is the leader and has not lost its quorum.
pub(super) fn is_leader(status: &GroupStatus) -> bool {
    status.state == "leader" && status.unavailable.is_empty()
}

impl ClusterStatus {
    /// Describes the problems of all groups. [`Admin::node_warnings`] adds those of disks and certificates.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut problems: Vec<_> =
            self.name_group.iter().chain(&self.broker_groups).flat_map(GroupView::problems).collect();
        if self.broker_groups.is_empty() {
            let unknown = self.name_group.as_ref().is_some_and(|group| group.leader().is_none());
            let text = if unknown {
                "the broker groups are unknown while the name servers have no leader"
            } else {
                "no broker group"
            };
            problems.push(text.to_owned());
        }
        problems
    }
}

impl Admin {
    /// Queries every member of every group for its status.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, AdminError> {
        let (name_group, groups) = tokio::join!(self.name_group(), self.broker_groups());
        let name_group = name_group?;
        let groups = match groups {
            Ok(groups) => groups,
            Err(error @ AdminError::Refused(_)) => return Err(error),
            // Name servers without a leader still report their own status, which helps diagnose the outage.
            Err(_) if name_group.is_some() => Vec::new(),
            Err(error) => return Err(error),
        };
        let requests = groups.iter().map(|group| self.broker_group_status(group));
        Ok(ClusterStatus { name_group, broker_groups: futures::future::join_all(requests).await })
    }

    /// Asks the nodes that responded in `status` for problems that need an operator, such as a certificate that expires
    /// soon. Returns pairs of node name and warning.
    pub async fn node_warnings(&self, status: &ClusterStatus) -> Vec<(String, String)> {
        let of_node = |GetStatusResponse { node, failures, warnings, .. }| {
            failures.into_iter().chain(warnings).map(move |text| (node.clone(), text))
        };
        self.node_statuses(status).await.into_values().flat_map(of_node).collect()
    }

    /// Returns the reports of the nodes that responded in `status`, by API address.
    #[doc(hidden)]
    pub async fn node_statuses(&self, status: &ClusterStatus) -> BTreeMap<String, GetStatusResponse> {
        let groups = status.name_group.iter().map(|group| (group, true));
        let mut nodes = BTreeMap::new();
        for (group, is_name_server) in groups.chain(status.broker_groups.iter().map(|group| (group, false))) {
            for MemberView { member, .. } in group.members.iter().filter(|view| view.status.is_ok()) {
                nodes.entry(&member.api_address).or_insert((&member.node, is_name_server));
            }
        }
        let requests = nodes.into_iter().map(|(address, (node, is_name_server))| async move {
            let response = if is_name_server {
                let get = method!(RegistryClient::get_name_status);
                let response = self.request_node(address, MEMBER_TIMEOUT, GetNameStatusRequest {}, get).await;
                response.map(health::node_status)
            } else {
                self.broker_status(address, "").await
            };
            (address.clone(), node_report(node, response))
        });
        futures::future::join_all(requests).await.into_iter().collect()
    }

    /// Queries every member of one broker group for its status.
    pub async fn broker_group_status(&self, group: &BrokerGroupEntry) -> GroupView {
        self.group_view(&group.name, &group.members).await
    }

    pub(super) async fn group_view(&self, name: &str, members: &[MemberStatus]) -> GroupView {
        let requests = members.iter().map(|member| async {
            let response = tokio::time::timeout(MEMBER_TIMEOUT, self.member_status(member, name)).await;
            let status = match response {
                Ok(Ok(groups)) => groups
                    .into_iter()
                    .find(|status| status.group == name)
                    .ok_or_else(|| "does not host the group".to_owned()),
                Ok(Err(error)) => Err(error.to_string()),
                Err(_) => Err(format!("no response within {} ms", MEMBER_TIMEOUT.as_millis())),
            };
            MemberView { member: member.clone(), status }
        });
        GroupView { name: name.to_owned(), members: futures::future::join_all(requests).await }
    }

    async fn member_status(
        &self,
        member: &MemberStatus,
        group: &str,
    ) -> Result<Vec<GroupStatus>, AdminError> {
        let address = &member.api_address;
        // A name server may host a witness, and has no broker status. A broker that relays the request knows that.
        if !member.is_witness() || self.out_of_reach(address).await.is_some() {
            return Ok(self.broker_status(address, group).await?.groups);
        }
        let request = ListMembersRequest { group: group.to_owned() };
        let list = method!(MemberAdminClient::list_members);
        Ok(Vec::from_iter(self.request_node(address, MEMBER_TIMEOUT, request, list).await?.group))
    }

    /// Returns the status of the name server group, or `None` if no name server is configured. Fails only if
    /// access is denied, which says nothing about the group's health.
    pub(crate) async fn name_group(&self) -> Result<Option<GroupView>, AdminError> {
        let servers = self.core.name_servers();
        if servers.is_empty() {
            return Ok(None);
        }
        let addresses = servers.to_vec();
        let mut views = self.name_views(&addresses).await?;
        // Name servers that are members but not among the configured addresses.
        let members: Vec<_> = views
            .iter()
            .filter_map(|(_, status)| status.as_ref().ok())
            .flat_map(|s| s.members.clone())
            .collect();
        let unseen = |address: &String| !address.is_empty() && !addresses.contains(address);
        let mut more: Vec<String> =
            members.iter().map(|member| member.api_address.clone()).filter(unseen).collect();
        more.sort();
        more.dedup();
        views.extend(self.name_views(&more).await?);
        let mut member_views: Vec<MemberView> =
            views.into_iter().map(|(address, status)| name_view(address, status, &members)).collect();
        member_views.sort_by_key(|view| view.member.node_id);
        // One server may be listed under two addresses, such as a host name and an IP address.
        member_views.dedup_by(|one, other| {
            one.member.node_id != 0 && one.member.node_id == other.member.node_id && one.status.is_ok()
        });
        Ok(Some(GroupView { name: "name servers".to_owned(), members: member_views }))
    }

    async fn name_views(
        &self,
        addresses: &[String],
    ) -> Result<Vec<(String, Result<GroupStatus, String>)>, AdminError> {
        let requests = addresses.iter().map(|address| async {
            match self.name_status(address).await {
                Err(error @ AdminError::Refused(_)) => Err(error),
                status => Ok((address.clone(), status.map_err(|error| error.to_string()))),
            }
        });
        futures::future::try_join_all(requests).await
    }

    /// Returns the status of the name server group as seen by one name server.
    pub async fn name_status(&self, address: &str) -> Result<GroupStatus, AdminError> {
        let request = GetNameStatusRequest {};
        let response =
            self.request_node(address, MEMBER_TIMEOUT, request, method!(RegistryClient::get_name_status));
        response.await?.checked()?.group.ok_or_else(|| missing_field("group"))
    }
}

fn node_report(node: &str, response: Result<GetStatusResponse, AdminError>) -> GetStatusResponse {
    let mut report = response.unwrap_or_else(|error| GetStatusResponse {
        warnings: vec![format!("its disk and certificates were not checked: {error}")],
        ..Default::default()
    });
    // Brokers of earlier releases report no failures.
    let used = report.disk_used_percent;
    if report.failures.is_empty() && (report.disk_closed || (1..=used).contains(&report.disk_refuse_percent))
    {
        report.failures.push(format!("the disk is full: {used}% are used"));
    }
    GetStatusResponse { node: node.to_owned(), ..report }
}

fn name_view(address: String, status: Result<GroupStatus, String>, members: &[MemberStatus]) -> MemberView {
    let by_id = |id| members.iter().find(|member| member.node_id == id);
    let known = match &status {
        Ok(status) => by_id(status.node_id),
        Err(_) => members.iter().find(|member| member.api_address == address),
    };
    let member = known.cloned().unwrap_or_else(|| MemberStatus {
        node: address.clone(),
        api_address: address,
        ..Default::default()
    });
    MemberView { member, status }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: &str, status: Result<(&str, u64, u64, u64), &str>) -> MemberView {
        MemberView {
            member: MemberStatus { node: node.to_owned(), ..Default::default() },
            status: status.map_err(str::to_owned).map(|(state, term, committed, applied)| GroupStatus {
                state: state.to_owned(),
                term,
                committed_index: committed,
                applied_index: applied,
                leader_ready: state == "leader",
                ..Default::default()
            }),
        }
    }

    #[test]
    fn deposed_leader_is_ignored() {
        let group = GroupView {
            name: "broker-a".into(),
            members: vec![member("b1", Ok(("leader", 3, 9, 9))), member("b2", Ok(("leader", 4, 12, 11)))],
        };
        assert_eq!(group.leader().map(|view| view.member.node.as_str()), Some("b2"));
        assert_eq!(group.lag(&group.members[0]), Some(3));
        assert_eq!(group.lag(&group.members[1]), Some(1));
    }

    #[test]
    fn leader_without_a_quorum_is_reported_as_such() {
        let mut leader = member("b1", Ok(("leader", 1, 1, 1)));
        leader.status.as_mut().expect("responds").unavailable = "no quorum".into();
        let group = GroupView { name: "a".into(), members: vec![leader] };
        assert_eq!(group.problems(), ["a: no leader with a quorum", "a: b1 is not ready: no quorum"]);
    }

    #[test]
    fn a_running_member_that_waits_or_is_partitioned_is_reported() {
        let mut follower = member("b2", Ok(("follower", 1, 1, 1)));
        let status = follower.status.as_mut().expect("responds");
        status.waiting_for = "a leader".into();
        status.unreachable =
            vec![mq_protocol::cluster::UnreachablePeer { node_id: 0, reason: "timed out".into() }];
        let group =
            GroupView { name: "a".into(), members: vec![member("b1", Ok(("leader", 1, 1, 1))), follower] };
        assert_eq!(group.problems(), ["a: b2 is waiting for a leader", "a: b2 cannot reach b1: timed out"]);
    }

    #[test]
    fn name_servers_without_a_leader_do_not_imply_an_empty_cluster() {
        for (state, text) in [("leader", "no broker group"), ("candidate", "the broker groups are unknown")] {
            let names = GroupView { name: "names".into(), members: vec![member("n1", Ok((state, 1, 1, 1)))] };
            let problems = ClusterStatus { name_group: Some(names), broker_groups: Vec::new() }.problems();
            assert!(problems.last().is_some_and(|last| last.starts_with(text)), "{problems:?}");
        }
    }

    #[test]
    fn a_new_member_shows_the_bytes_of_its_snapshot() {
        let (mut leader, mut new) =
            (member("b1", Ok(("leader", 1, 1, 1))), member("b4", Ok(("waiting", 0, 0, 0))));
        new.status.as_mut().expect("responds").waiting_for = "the leader".into();
        let snapshot = leader.status.as_mut().expect("responds").snapshots.push_mut(Default::default());
        (new.member.node_id, snapshot.node_id, snapshot.copied_bytes, snapshot.total_bytes) =
            (7, 7, 1 << 20, 4 << 20);
        let mut group = GroupView { name: "a".into(), members: vec![leader, new] };
        let progress = "a: b4 is catching up: 1.0 MiB of 4.0 MiB of a snapshot";
        assert_eq!(group.problems(), [progress]);

        group.members[1].status.as_mut().expect("responds").name_server_error = "timeout".into();
        assert_eq!(group.problems(), [progress, "a: b4 cannot reach the name servers: timeout"]);
        let status = group.members[1].status.as_mut().expect("responds");
        (status.state, status.waiting_for) = ("stopped".into(), "fsync failed".into());
        assert_eq!(group.problems()[0], "a: b4 is stopped: fsync failed");
    }

    #[test]
    fn a_node_that_reports_no_checks_is_not_taken_for_healthy() {
        for (disk_used_percent, disk_refuse_percent, failures) in [(90, 90, 1), (89, 90, 0), (99, 0, 0)] {
            let response = GetStatusResponse { disk_used_percent, disk_refuse_percent, ..Default::default() };
            assert_eq!(node_report("b1", Ok(response)).failures.len(), failures);
        }
        assert!(node_report("b1", Err(missing_field("node"))).warnings[0].contains("not checked"));
    }

    #[test]
    fn every_problem_is_reported() {
        let healthy = GroupView {
            name: "a".into(),
            members: vec![member("b1", Ok(("leader", 1, 1, 1))), member("b2", Ok(("follower", 1, 1, 1)))],
        };
        assert_eq!(healthy.problems(), Vec::<String>::new());
        let unhealthy = GroupView {
            name: "a".into(),
            members: vec![
                member("b1", Ok(("waiting", 0, 0, 0))),
                member("b2", Err("timed out")),
                member("b3", Ok(("stopped", 0, 0, 0))),
            ],
        };
        let problems = unhealthy.problems();
        assert_eq!(problems.len(), 4, "{problems:?}");
    }
}
