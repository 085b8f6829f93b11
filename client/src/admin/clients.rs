//! Lists the clients connected to the brokers of a cluster.

use std::collections::BTreeMap;

use mq_protocol::cluster;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::list_clients_request::Of;

use super::request::AdminResponse;
use super::{Admin, AdminError, READ_TIMEOUT};
use crate::core::method;

/// Clients requested per page.
const PAGE_SIZE: u32 = 500;

/// A client with its connections.
#[derive(Debug, Clone, PartialEq)]
pub struct ConnectedClient {
    /// The report of the broker that heard from the client most recently.
    pub client: cluster::ConnectedClient,
    /// The broker name and client address of each connection.
    pub connections: Vec<(String, String)>,
}

/// The clients of a cluster.
#[derive(Debug, Clone, Default)]
pub struct ConnectedClients {
    /// The clients, deduplicated and ordered by id.
    pub clients: Vec<ConnectedClient>,
    /// Brokers that did not respond. Clients connected only to these may be missing.
    pub silent: Vec<(String, AdminError)>,
}

impl Admin {
    /// Lists the connected consumers of a consumer group.
    pub async fn consumers(&self, namespace: &str, group: &str) -> Result<ConnectedClients, AdminError> {
        self.clients(namespace, Of::SubscriptionGroup(group.to_owned())).await
    }

    /// Lists the connected producers that have announced a topic.
    pub async fn producers(&self, namespace: &str, topic: &str) -> Result<ConnectedClients, AdminError> {
        self.clients(namespace, Of::Topic(topic.to_owned())).await
    }

    async fn clients(&self, namespace: &str, filter: Of) -> Result<ConnectedClients, AdminError> {
        let groups = self.broker_groups().await?;
        let members = groups.iter().flat_map(|group| group.data_members());
        let brokers: BTreeMap<String, String> =
            members.map(|member| (member.api_address.clone(), member.node.clone())).collect();
        let requests = brokers.keys().map(|address| self.list_clients(address, namespace, &filter));
        let responses = futures::future::join_all(requests).await;
        let mut found = ConnectedClients::default();
        let mut reported = Vec::new();
        for ((address, node), response) in brokers.into_iter().zip(responses) {
            match response {
                Ok(clients) => reported.extend(clients),
                Err(error) => {
                    let name = if node.is_empty() { address } else { node };
                    found.silent.push((name, error));
                }
            }
        }
        found.clients = merge_by_client_id(reported, &found.silent);
        Ok(found)
    }

    async fn list_clients(
        &self,
        address: &str,
        namespace: &str,
        filter: &Of,
    ) -> Result<Vec<cluster::ConnectedClient>, AdminError> {
        let deadline = self.deadline()?;
        let mut all: Vec<cluster::ConnectedClient> = Vec::new();
        loop {
            let request = cluster::ListClientsRequest {
                namespace: namespace.to_owned(),
                start_after: all.last().map_or_else(String::new, |last| last.client_id.clone()),
                limit: PAGE_SIZE,
                of: Some(filter.clone()),
            };
            let time = READ_TIMEOUT.min(deadline.saturating_duration_since(tokio::time::Instant::now()));
            let response =
                self.request_node(address, time, request, method!(BrokerAdminClient::list_clients));
            let response = response.await?.checked()?;
            let more = response.more && !response.clients.is_empty();
            all.extend(response.clients);
            if !more {
                return Ok(all);
            }
        }
    }
}

/// Merges the brokers' reports. A second-hand report, which has no address, is used only if the client's own
/// broker did not respond.
fn merge_by_client_id(
    reported: Vec<cluster::ConnectedClient>,
    silent: &[(String, AdminError)],
) -> Vec<ConnectedClient> {
    let mut found: BTreeMap<String, ConnectedClient> = BTreeMap::new();
    for client in reported {
        if client.address.is_empty() && !silent.iter().any(|(node, _)| *node == client.node) {
            continue;
        }
        let connection = (client.node.clone(), client.address.clone());
        match found.get_mut(&client.client_id) {
            None => {
                let merged = ConnectedClient { connections: vec![connection], client };
                found.insert(merged.client.client_id.clone(), merged);
            }
            Some(merged) => {
                if !merged.connections.iter().any(|(node, _)| *node == connection.0) {
                    merged.connections.push(connection);
                }
                if client.heard_ms_ago < merged.client.heard_ms_ago {
                    merged.client = client;
                }
            }
        }
    }
    let mut found: Vec<_> = found.into_values().collect();
    found.iter_mut().for_each(|merged| merged.connections.sort_unstable());
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(id: &str, node: &str, address: &str, heard_ms_ago: u64) -> cluster::ConnectedClient {
        cluster::ConnectedClient {
            client_id: id.into(),
            node: node.into(),
            address: address.into(),
            heard_ms_ago,
            ..Default::default()
        }
    }

    #[test]
    fn connections_are_merged_by_client_id() {
        let all = || {
            vec![
                reported("c", "b1", "10.0.0.9:1", 900),
                reported("c", "b2", "10.0.0.9:2", 5),
                reported("c", "b2", "", 1),
                reported("d", "b3", "", 1),
            ]
        };
        let merged = merge_by_client_id(all(), &[]);
        let [client] = &merged[..] else { panic!("{merged:?}") };
        let connection = |node: &str, address: &str| (node.to_owned(), address.to_owned());
        assert_eq!(client.connections, [connection("b1", "10.0.0.9:1"), connection("b2", "10.0.0.9:2")]);
        assert_eq!(client.client.heard_ms_ago, 5);
        let silent = [("b3".to_owned(), AdminError::Invalid("partitioned".into()))];
        let merged = merge_by_client_id(all(), &silent);
        assert_eq!(merged.len(), 2, "b3 did not respond, so second-hand reports of its clients are used");
        assert_eq!(merged[1].connections, [connection("b3", "")]);
    }
}
