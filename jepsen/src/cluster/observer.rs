//! Queries node status over the API ports. A node that times out counts as unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    BrokerGroupInfo, GetNameStatusRequest, GetStatusRequest, GetTopicRouteRequest, GroupStatus,
    ListMembersRequest, MarkDigestRequest, ReadDigestRequest, ReadDigestResponse,
};

use super::Cluster;
use crate::history::record::{Digest, Status};
use crate::rpc::names;
use crate::rpc::{Channel, Connector};

/// Timeout of a status request.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(800);
/// Name of the name servers' Raft group in records.
pub const NAME_GROUP: &str = "name";

/// One Raft group as one of its members sees it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The node.
    pub node: String,
    /// The status it reported.
    pub group: GroupStatus,
}

impl NodeView {
    /// Returns whether the node is leader and has applied the first entry of its term.
    pub fn leads(&self) -> bool {
        self.group.state == "leader" && self.group.leader_ready
    }
}

/// Queries node status, with one connection per node.
#[derive(Debug)]
pub struct Observer {
    brokers: Vec<(String, String)>,
    names: Vec<(String, String)>,
    witness: Option<(String, String)>,
    broker_groups: Vec<String>,
    admin: Connector,
    channels: Mutex<BTreeMap<String, Channel>>,
}

impl Observer {
    /// Creates an observer for all nodes of a cluster.
    pub fn new(cluster: &Cluster) -> Self {
        let (brokers, names) = (cluster.brokers.clone(), cluster.names.clone());
        Self {
            brokers,
            names,
            witness: cluster.witness.clone(),
            broker_groups: cluster.broker_groups.clone(),
            admin: cluster.connectors.admin.clone(),
            channels: Mutex::new(BTreeMap::new()),
        }
    }

    /// Creates an observer that includes the `joined` brokers and excludes the `gone` ones.
    pub fn with_members(cluster: &Cluster, joined: &[(String, String)], gone: &BTreeSet<String>) -> Self {
        let mut observer = Self::new(cluster);
        observer.brokers.extend_from_slice(joined);
        observer.brokers.retain(|(node, _)| !gone.contains(node));
        observer
    }

    fn channel(&self, address: &str) -> anyhow::Result<Channel> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.admin.connect_lazy(address, Some(RESPONSE_TIMEOUT))?;
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Returns a broker's or witness's view of its broker groups, or `None` if it does not respond.
    pub async fn broker(&self, node: &str) -> Option<Vec<NodeView>> {
        if let Some(witness) = self.witness.as_ref().filter(|(name, _)| name == node) {
            let views = self.broker_groups.iter().map(|group| self.witness_view(witness, group));
            return join_all(views).await.into_iter().collect();
        }
        let (node, address) = self.brokers.iter().find(|(name, _)| name == node)?;
        let mut client = BrokerAdminClient::new(self.channel(address).ok()?);
        let request = client.get_status(GetStatusRequest::default());
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, request).await.ok()?.ok()?.into_inner();
        Some(response.groups.into_iter().map(|group| NodeView { node: node.clone(), group }).collect())
    }

    async fn witness_view(&self, (node, address): &(String, String), group: &str) -> Option<NodeView> {
        let mut client = MemberAdminClient::new(self.channel(address).ok()?);
        let request = client.list_members(ListMembersRequest { group: group.to_owned() });
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, request).await.ok()?.ok()?.into_inner();
        response.group.map(|group| NodeView { node: node.clone(), group })
    }

    /// Returns a name server's view of its group, or `None` if it does not respond.
    pub async fn name_server(&self, node: &str) -> Option<NodeView> {
        let (node, address) = self.names.iter().find(|(name, _)| name == node)?;
        let mut client = RegistryClient::new(self.channel(address).ok()?);
        let request = client.get_name_status(GetNameStatusRequest {});
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, request).await.ok()?.ok()?.into_inner();
        response.group.map(|group| NodeView { node: node.clone(), group })
    }

    /// Returns a node's view of its first group, or `None` if it does not respond.
    pub async fn view_of(&self, node: &str) -> Option<NodeView> {
        if node.starts_with('n') {
            self.name_server(node).await
        } else {
            self.broker(node).await?.into_iter().next()
        }
    }

    /// Returns whether the node responds.
    pub async fn is_responsive(&self, node: &str) -> bool {
        if node.starts_with('n') {
            self.name_server(node).await.is_some()
        } else {
            self.broker(node).await.is_some()
        }
    }

    /// Returns the views of all brokers that respond.
    pub async fn brokers(&self) -> Vec<NodeView> {
        let views = join_all(self.brokers.iter().map(|(node, _)| self.broker(node))).await;
        views.into_iter().flatten().flatten().collect()
    }

    /// Like [`Self::brokers`], with the witness.
    pub async fn voters(&self) -> Vec<NodeView> {
        let views =
            join_all(self.brokers.iter().chain(&self.witness).map(|(node, _)| self.broker(node))).await;
        views.into_iter().flatten().flatten().collect()
    }

    fn voter_count(&self) -> usize {
        self.brokers.len() + self.witness.iter().count()
    }

    /// Returns the views of all members of all groups that respond.
    pub async fn all(&self) -> Vec<NodeView> {
        let (voters, names) = tokio::join!(self.voters(), self.name_servers());
        [voters, names].concat()
    }

    /// Returns the views of all name servers that respond.
    pub async fn name_servers(&self) -> Vec<NodeView> {
        let views = join_all(self.names.iter().map(|(node, _)| self.name_server(node))).await;
        views.into_iter().flatten().collect()
    }

    /// Returns, for each broker group, the ready leader with the highest term, if a majority recognizes it.
    /// A witness is never ready, because it leads only to hand over.
    pub async fn broker_leaders(&self) -> Vec<NodeView> {
        let views = self.voters().await;
        let groups = self.broker_groups.iter();
        groups.filter_map(|group| leader_of(&members_of(group, &views), self.voter_count())).collect()
    }

    /// Waits for a leader of a broker group or of the name servers.
    pub async fn wait_for_leader(&self, group: &str, limit: Duration) -> anyhow::Result<NodeView> {
        let end = Instant::now() + limit;
        loop {
            if let Some(leader) = self.leader_of_group(group).await {
                return Ok(leader);
            }
            ensure!(Instant::now() < end, "{group}: no ready leader within {} s", limit.as_secs());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the leader of one broker group or of the name servers.
    pub async fn leader_of_group(&self, group: &str) -> Option<NodeView> {
        if group == NAME_GROUP {
            return self.name_leader().await;
        }
        self.broker_leaders().await.into_iter().find(|leader| leader.group.group == group)
    }

    /// Returns the leader of the first broker group.
    pub async fn broker_leader(&self) -> Option<NodeView> {
        self.leader_of_group(self.broker_groups.first()?).await
    }

    /// Like [`Self::broker_leader`], for the name servers.
    pub async fn name_leader(&self) -> Option<NodeView> {
        leader_of(&self.name_servers().await, self.names.len())
    }

    /// Waits until every node responds, all groups have a ready leader, and every member has applied up to
    /// the leader's reported commit index.
    pub async fn wait_until_healthy(&self, limit: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + limit;
        loop {
            let (brokers, names) = (self.voters().await, self.name_servers().await);
            let mut groups = self.broker_groups.iter();
            let problem = groups
                .find_map(|group| health_problem(group, &members_of(group, &brokers), self.voter_count()))
                .or_else(|| health_problem("name group", &names, self.names.len()));
            let Some(problem) = problem else { return Ok(()) };
            if Instant::now() > end {
                bail!("cluster not healthy within {} s: {problem}", limit.as_secs());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until every member has applied what its group had committed when it first had a leader. Unlike
    /// [`Self::wait_until_healthy`], this does not chase a commit index that rises under load.
    pub async fn wait_until_caught_up(&self, limit: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + limit;
        let groups = self.broker_groups.iter().map(|group| (group.as_str(), self.voter_count()));
        for (group, members) in groups.chain([(NAME_GROUP, self.names.len())]) {
            let committed = self.wait_for_leader(group, limit).await?.group.committed_index;
            loop {
                let views = members_of(group, &self.all().await);
                if views.iter().filter(|view| view.group.applied_index >= committed).count() == members {
                    break;
                }
                let state = |NodeView { node, group }: &NodeView| {
                    format!("{node} {} at {} {}", group.state, group.applied_index, group.waiting_for)
                };
                let states = views.iter().map(state).collect::<Vec<_>>().join(", ");
                ensure!(
                    Instant::now() < end,
                    "{group}: not all have applied {committed} within {limit:?}: {states}"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    /// Waits until the leader of each broker group has a response of every member to a new entry.
    pub async fn wait_until_replicated(&self, limit: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + limit;
        for group in &self.broker_groups {
            let (_, index) = self.mark(group, end).await?;
            loop {
                let members = self.wait_for_leader(group, limit).await?.group.members;
                let Some(behind) = members.iter().find(|member| member.matched_index < Some(index)) else {
                    break;
                };
                ensure!(Instant::now() < end, "{group}: {} lacks entry {index} after {limit:?}", behind.node);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Waits until every name server routes `topic` to the leader of every broker group, at its address in
    /// `clients`.
    pub async fn wait_until_routed(
        &self,
        topic: &str,
        clients: &[(String, String)],
        limit: Duration,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + limit;
        while let Err(problem) = self.compare_routes(topic, clients).await {
            ensure!(Instant::now() < end, "no route of {topic} within {} s: {problem:#}", limit.as_secs());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Waits until the name servers have marked all broker groups as lost, or none.
    pub(crate) async fn wait_until_lost(&self, lost: bool, limit: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + limit;
        for (node, address) in &self.names {
            let is_marked = |groups: &[BrokerGroupInfo]| {
                !groups.is_empty() && groups.iter().all(|group| group.lost == lost)
            };
            while !names::registrations(self.channel(address)?)
                .await
                .is_ok_and(|(_, groups)| is_marked(&groups))
            {
                ensure!(
                    Instant::now() < end,
                    "{node} lists a broker group with lost = {} after {limit:?}",
                    !lost
                );
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    }

    fn data_members(&self, group: &str) -> &[(String, String)] {
        if group == NAME_GROUP { &self.names } else { &self.brokers }
    }

    async fn compare_routes(&self, topic: &str, clients: &[(String, String)]) -> anyhow::Result<()> {
        let leaders = self.broker_leaders().await;
        ensure!(leaders.len() == self.broker_groups.len(), "a broker group has no ready leader");
        let expected = leaders.into_iter().filter_map(|leader| {
            let (_, address) = clients.iter().find(|(node, _)| *node == leader.node)?;
            Some((leader.group.group, address.clone()))
        });
        let expected: Vec<_> = expected.collect();
        for (node, address) in &self.names {
            let request = GetTopicRouteRequest { name: topic.into(), ..Default::default() };
            let response = RegistryClient::new(self.channel(address)?).get_topic_route(request).await;
            let groups = response.context(node.clone())?.into_inner().route.unwrap_or_default().groups;
            let live = groups.into_iter().filter(|group| !group.lost);
            let routed: Vec<_> =
                live.map(|group| (group.broker_group, group.leader_client_address)).collect();
            ensure!(routed == expected, "{node} has {routed:?}, the leaders are {expected:?}");
        }
        Ok(())
    }

    /// Proposes a mark and compares the digests of all members of a broker group or of the name servers.
    pub async fn digest(&self, group: &str, limit: Duration) -> anyhow::Result<Digest> {
        let end = Instant::now() + limit;
        loop {
            if let Some(digest) = self.digest_at_new_mark(group, end, limit).await? {
                return Ok(digest);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Returns `None` if, before `end`, retention or a topic deletion made the mark outdated, or a member failed to
    /// compute it. That happens when the digest is the first read of a corrupt range, which is then repaired.
    async fn digest_at_new_mark(
        &self,
        group: &str,
        end: Instant,
        limit: Duration,
    ) -> anyhow::Result<Option<Digest>> {
        let (mark, index) = self.mark(group, end).await?;
        let mut responses: Vec<(String, ReadDigestResponse)> = Vec::new();
        for (node, address) in self.data_members(group) {
            loop {
                let (channel, request) =
                    (self.channel(address)?, ReadDigestRequest { group: group.into(), mark });
                let read = async {
                    match group {
                        NAME_GROUP => RegistryClient::new(channel).read_name_digest(request).await,
                        _ => BrokerAdminClient::new(channel).read_digest(request).await,
                    }
                };
                let response = tokio::time::timeout(Duration::from_secs(10), read).await;
                let problem = match response {
                    Ok(Ok(response)) => {
                        let response = response.into_inner();
                        match response.result.as_ref() {
                            Some(result)
                                if matches!(result.code, 42_800 | 50_001) && Instant::now() < end =>
                            {
                                return Ok(None);
                            }
                            Some(result) if result.code != 20_000 => result.message.clone(),
                            _ => {
                                responses.push((node.clone(), response));
                                break;
                            }
                        }
                    }
                    Ok(Err(status)) => status.to_string(),
                    Err(_) => "no response within 10 s".to_owned(),
                };
                if Instant::now() > end {
                    bail!("no digest from {node} within {} s: {problem}", limit.as_secs());
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        let members = u32::try_from(responses.len()).unwrap_or(u32::MAX);
        Ok(Some(Digest { group: group.into(), index, members, difference: difference(&responses) }))
    }

    async fn mark(&self, group: &str, end: Instant) -> anyhow::Result<(u64, u64)> {
        let mut problem = "no broker".to_owned();
        loop {
            for (node, address) in self.data_members(group) {
                let (channel, request) =
                    (self.channel(address)?, MarkDigestRequest { group: group.into(), ..Default::default() });
                let marked = match group {
                    NAME_GROUP => RegistryClient::new(channel).mark_name_digest(request).await,
                    _ => BrokerAdminClient::new(channel).mark_digest(request).await,
                };
                match marked {
                    Ok(response) => {
                        let response = response.into_inner();
                        let result = response.result.unwrap_or_default();
                        if result.code == 20_000 {
                            return Ok((response.mark, response.index));
                        }
                        problem = format!("{node}: {} {}", result.code, result.message);
                    }
                    Err(status) => problem = format!("{node}: {status}"),
                }
            }
            if Instant::now() > end {
                bail!("no digest mark was accepted: {problem}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Converts a view to a history record.
pub fn status_of(view: &NodeView, group: &str) -> Status {
    Status {
        node: view.node.clone(),
        group: group.into(),
        term: view.group.term,
        leads: view.group.state == "leader",
        committed: view.group.committed_index,
        applied: view.group.applied_index,
    }
}

fn members_of(group: &str, views: &[NodeView]) -> Vec<NodeView> {
    views.iter().filter(|view| view.group.group == group).cloned().collect()
}

fn leader_of(views: &[NodeView], members: usize) -> Option<NodeView> {
    let leader = views.iter().filter(|view| view.leads()).max_by_key(|view| view.group.term)?;
    let agreeing = views
        .iter()
        .filter(|view| view.group.term == leader.group.term && view.group.leader_id == leader.group.node_id);
    (agreeing.count() * 2 > members).then(|| leader.clone())
}

fn health_problem(group: &str, views: &[NodeView], members: usize) -> Option<String> {
    if views.len() < members {
        return Some(format!("{group}: {} of {members} members respond", views.len()));
    }
    let Some(leader) = leader_of(views, members) else { return Some(format!("{group}: no ready leader")) };
    let behind = views.iter().find(|view| view.group.applied_index < leader.group.committed_index)?;
    let (applied, committed) = (behind.group.applied_index, leader.group.committed_index);
    Some(format!("{group}: {} has applied {applied} of {committed}", behind.node))
}

/// Describes the first differing digest part, or returns an empty string if all are equal.
fn difference(responses: &[(String, ReadDigestResponse)]) -> String {
    let Some(((first, expected), others)) = responses.split_first() else {
        return "no member responded".into();
    };
    let all: Vec<&[_]> = responses.iter().map(|(_, response)| response.parts.as_slice()).collect();
    let all = mq_client::admin::comparable(&all);
    let Some((expected_parts, other_parts)) = all.split_first() else { return "no member responded".into() };
    for ((node, response), parts) in others.iter().zip(other_parts) {
        if response.index != expected.index {
            return format!("{first} reports index {}, {node} reports {}", expected.index, response.index);
        }
        if parts.len() != expected_parts.len() {
            return format!("{first} has {} parts, {node} {}", expected_parts.len(), parts.len());
        }
        for (a, b) in expected_parts.iter().zip(parts) {
            if a != b {
                return format!(
                    "{} ({} values on {first}) and {} ({} on {node})",
                    a.name, a.count, b.name, b.count
                );
            }
        }
    }
    if expected.parts.is_empty() { "the digests are empty".into() } else { String::new() }
}

#[doc(hidden)]
pub use self::RESPONSE_TIMEOUT as ANSWER_LIMIT;

#[cfg(test)]
mod tests {
    use super::*;
    use mq_protocol::cluster::DigestPart;

    fn view(node: &str, node_id: u64, term: u64, leader_id: u64) -> NodeView {
        let state = if node_id == leader_id { "leader" } else { "follower" };
        let group = GroupStatus {
            node_id,
            term,
            leader_id,
            state: state.into(),
            leader_ready: true,
            ..Default::default()
        };
        NodeView { node: node.into(), group }
    }

    #[test]
    fn a_leader_needs_a_majority_that_sees_it() {
        let old = view("b1", 1, 4, 1);
        let new = view("b2", 2, 5, 2);
        let follower = view("b3", 3, 5, 2);
        let found = leader_of(&[old.clone(), new.clone(), follower], 3).expect("b2 and b3 agree");
        assert_eq!(found.node, "b2");
        assert!(leader_of(&[old, new], 3).is_none(), "neither has a majority");
    }

    #[test]
    fn the_first_different_part_is_named() {
        let response = |byte: u8| {
            let part = DigestPart { name: "queue 1/1/0".into(), count: 3, digest: vec![byte].into() };
            ReadDigestResponse { index: 7, parts: vec![part], ..Default::default() }
        };
        let same = [("b1".to_owned(), response(1)), ("b2".to_owned(), response(1))];
        assert_eq!(difference(&same), "");
        let other = [("b1".to_owned(), response(1)), ("b2".to_owned(), response(2))];
        assert!(difference(&other).contains("queue 1/1/0"));
        assert!(
            !difference(&[("b1".to_owned(), ReadDigestResponse::default())]).is_empty(),
            "empty digests must not count as equal"
        );
    }
}
