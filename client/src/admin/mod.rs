//! Cluster administration: topics, consumer groups, status, verification, membership, users and key-value settings.
//!
//! Unless documented otherwise, a request is idempotent and is retried on any member until the timeout.

mod acl;
mod backlog;
mod backup;
mod clients;
#[doc(hidden)]
pub mod cluster;
mod digest;
mod feature_level;
mod join;
mod kv;
mod members;
mod messages;
mod reach;
mod request;
mod resources;
mod settings;
mod status;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::cluster as wire;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::names;
use tokio::time::Instant;

use crate::client::{Client, timeout_in_range};
use crate::core::{Core, method};
use crate::error::{Cause, ConfigError};
use request::status_cause;

pub use backup::GroupCopy;
pub use clients::{ConnectedClient, ConnectedClients};
#[doc(inline)]
pub use cluster::{Applied, DrainOptions, Event, Obstacle, OperationError, RetireOptions};
pub use digest::{Difference, DigestReport, MemberDigest, comparable};
pub use kv::{KvChange, KvListing};
pub use members::{MemberGroup, Replacement};
#[doc(inline)]
pub use mq_protocol::plan::Scope;
pub use status::{ClusterStatus, GroupView, MemberView};

/// Timeout of a write, or of a read that may touch the disk, at one node.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a metadata read at one node.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A failed [`Admin`] request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AdminError {
    /// The request is invalid. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// The resource does not exist.
    #[error("not found: {0}")]
    NotFound(Cause),
    /// The request is not permitted, is unsafe in the current state, or was fenced by a newer change.
    #[error("rejected: {0}")]
    Refused(Cause),
    /// No node could serve the request in time: no connection, leader or quorum. A retry may succeed.
    #[error("unavailable: {0}")]
    Unavailable(Cause),
    /// Any other failure.
    #[error("failed: {0}")]
    Failed(Cause),
}

impl From<names::Invalid> for AdminError {
    fn from(invalid: names::Invalid) -> Self {
        Self::Invalid(invalid.to_string())
    }
}

impl From<ConfigError> for AdminError {
    fn from(error: ConfigError) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// The members and leader of a broker group.
#[derive(Debug, Clone)]
pub struct BrokerGroupEntry {
    /// Name of the group.
    pub name: String,
    /// Node id of the leader, or 0 if unknown.
    pub leader_id: u64,
    /// The Raft term.
    pub term: u64,
    /// The members, ordered by id.
    pub members: Vec<wire::MemberStatus>,
    /// Whether the group's registration with the name servers has timed out.
    pub lost: bool,
}

impl BrokerGroupEntry {
    /// Returns the members that store messages and serve requests: all but the witnesses.
    #[doc(hidden)]
    pub fn data_members(&self) -> impl Iterator<Item = &wire::MemberStatus> {
        self.members.iter().filter(|member| !member.is_witness())
    }
}

/// A handle for administering a cluster, returned by [`Client::admin`].
#[derive(Debug, Clone)]
pub struct Admin {
    core: Arc<Core>,
    timeout: Duration,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { core: client.core, timeout: Duration::from_secs(5) }
    }

    /// Sets the timeout of an operation, including retries. Defaults to 5 s. Operations fail if it is outside
    /// 1 ms to 24 h.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    fn deadline(&self) -> Result<Instant, AdminError> {
        timeout_in_range("timeout in ms", self.timeout)?;
        Ok(Instant::now() + self.timeout)
    }

    /// Returns whether the client has a name server address. Without one, it sees only the groups of its brokers.
    #[must_use]
    pub fn has_name_servers(&self) -> bool {
        !self.core.name_servers().is_empty()
    }

    /// Returns the name server addresses, of which there is at least one.
    fn name_servers(&self) -> Result<Arc<Vec<String>>, AdminError> {
        let servers = self.core.name_servers();
        if servers.is_empty() {
            return Err(AdminError::Invalid(
                "this operation requires a name server address, and none is set (`mqbroker dev` has no name server)".to_owned(),
            ));
        }
        Ok(servers)
    }
    /// Lists the broker groups, ordered by name.
    pub async fn broker_groups(&self) -> Result<Vec<BrokerGroupEntry>, AdminError> {
        let mut groups = if self.core.name_servers().is_empty() {
            merge_views(self.broker_views().await?)
        } else {
            self.groups_by_name_servers().await?
        };
        groups.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(groups)
    }

    /// Returns the address and cluster name of each configured name server and broker that responds.
    /// Fails only if none responds.
    pub async fn cluster_names(&self) -> Result<Vec<(String, String)>, AdminError> {
        let name_servers = self.core.name_servers();
        let from_name_servers = futures::future::join_all(name_servers.iter().map(|address| async move {
            let request = wire::GetClusterRequest {};
            // The result code is not checked: a name server without a quorum still reports its cluster.
            let response =
                self.request_node(address, READ_TIMEOUT, request, method!(RegistryClient::get_cluster));
            Ok((address.clone(), response.await?.cluster))
        }));
        let from_brokers = futures::future::join_all(self.core.brokers.iter().map(|address| async move {
            Ok((address.clone(), self.broker_status(address, "").await?.cluster))
        }));
        let (mut results, from_brokers) = tokio::join!(from_name_servers, from_brokers);
        results.extend(from_brokers);
        if results.iter().any(Result::is_ok) {
            results.retain(Result::is_ok);
        }
        // A denial says more than the failure to reach another server.
        results.sort_by_key(|result| !matches!(result, Err(AdminError::Refused(_))));
        results.into_iter().collect()
    }

    async fn groups_by_name_servers(&self) -> Result<Vec<BrokerGroupEntry>, AdminError> {
        let request = wire::GetClusterRequest {};
        let response = self.request_name_server(request, method!(RegistryClient::get_cluster)).await?;
        self.core.update_name_servers(&response.name_servers);
        let entry = |group: wire::BrokerGroupInfo| BrokerGroupEntry {
            name: group.broker_group,
            leader_id: group.leader_id,
            term: group.term,
            members: group.members,
            lost: group.lost,
        };
        Ok(response.groups.into_iter().map(entry).collect())
    }

    /// Returns the status of each configured broker that responds.
    async fn broker_views(&self) -> Result<Vec<(&String, wire::GetStatusResponse)>, AdminError> {
        let requests = self.core.brokers.iter().map(|address| self.broker_status(address, ""));
        let mut views = Vec::new();
        let mut last_error = None;
        for (address, response) in self.core.brokers.iter().zip(futures::future::join_all(requests).await) {
            match response {
                Ok(response) => views.push((address, response)),
                Err(_) if matches!(last_error, Some(AdminError::Refused(_))) => {}
                Err(error) => last_error = Some(error),
            }
        }
        self.learn_members(&views);
        match last_error {
            Some(error) if views.iter().all(|(_, view)| view.groups.is_empty()) => Err(error),
            _ => Ok(views),
        }
    }

    /// Returns one broker's status for `group`, or for all groups it hosts if `group` is empty.
    pub async fn broker_status(
        &self,
        api_address: &str,
        group: &str,
    ) -> Result<wire::GetStatusResponse, AdminError> {
        let request = wire::GetStatusRequest { group: group.to_owned() };
        if let Some(member) = self.out_of_reach(api_address).await
            && let Ok(response) = self.relayed_status(&member.node, &request).await
        {
            return Ok(response);
        }
        self.request_node(api_address, READ_TIMEOUT, request, method!(BrokerAdminClient::get_status)).await
    }

    /// Returns a broker group's API addresses, leader first. An empty name selects the only group. If the leader is out of
    /// reach, returns the configured brokers that host the group instead, since they forward requests.
    async fn api_addresses(&self, group: &str) -> Result<Vec<String>, AdminError> {
        let mut hosts = Vec::new();
        let mut groups = if self.core.name_servers().is_empty() {
            let views = self.broker_views().await?;
            for (address, view) in &views {
                if view.groups.iter().any(|status| group.is_empty() || status.group == group) {
                    hosts.push((*address).clone());
                }
            }
            merge_views(views)
        } else {
            self.groups_by_name_servers().await?
        };
        groups.sort_by(|one, other| one.name.cmp(&other.name));
        let found: Vec<_> = groups.iter().filter(|entry| group.is_empty() || entry.name == group).collect();
        let entry = match found.as_slice() {
            [entry] => *entry,
            [] if group.is_empty() => {
                return Err(AdminError::Unavailable(status_cause(0, "no broker group is registered")));
            }
            [] => return Err(AdminError::NotFound(status_cause(0, &format!("broker group {group}")))),
            several => {
                let names: Vec<_> = several.iter().map(|entry| entry.name.as_str()).collect();
                let text = format!(
                    "the cluster has several broker groups; specify one of {} (mqadmin: --brokerName)",
                    names.join(", ")
                );
                return Err(AdminError::Invalid(text));
            }
        };
        let mut members: Vec<_> =
            entry.data_members().filter(|member| !member.api_address.is_empty()).collect();
        members.sort_by_key(|member| member.node_id != entry.leader_id);
        let addresses: Vec<_> = members.into_iter().map(|member| member.api_address.clone()).collect();
        if let Some(leader) = addresses.first()
            && self.out_of_reach(leader).await.is_some()
        {
            return Ok(hosts);
        }
        Ok(addresses)
    }
}

fn merge_views(views: Vec<(&String, wire::GetStatusResponse)>) -> Vec<BrokerGroupEntry> {
    let mut groups = Vec::new();
    views.into_iter().flat_map(|(_, view)| view.groups).for_each(|status| merge(&mut groups, status));
    groups
}

/// Adds one node's view of a group, or replaces an older view.
fn merge(groups: &mut Vec<BrokerGroupEntry>, status: wire::GroupStatus) {
    let entry = BrokerGroupEntry {
        name: status.group,
        leader_id: status.leader_id,
        term: status.term,
        members: status.members,
        lost: false,
    };
    match groups.iter_mut().find(|known| known.name == entry.name) {
        Some(known) if (entry.term, entry.leader_id != 0) > (known.term, known.leader_id != 0) => {
            *known = entry
        }
        Some(_) => {}
        None => groups.push(entry),
    }
}
