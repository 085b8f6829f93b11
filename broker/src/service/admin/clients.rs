//! Lists connected clients.

use std::collections::{BTreeSet, HashMap};

use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::{
    ClientSubscription, ConnectedClient, ListAllClientsRequest, ListAllClientsResponse, ListClientsRequest,
    ListClientsResponse, ListedClient,
};
use mq_protocol::names;

use super::{AdminService, ok};
use crate::model::{InvalidRequest, RequestContext, Result};
use crate::service::clients::{Client, ClientSelector, Clients, TopicUse};
use crate::service::traced;

const DEFAULT_PAGE_SIZE: usize = 500;
const MAX_PAGE_SIZE: usize = 1_000;

impl AdminService {
    /// Lists the clients of a consumer group or topic that are known to this node.
    pub async fn list_clients(
        &self,
        cx: &RequestContext,
        request: &ListClientsRequest,
    ) -> Result<ListClientsResponse> {
        traced(cx, "list_clients", async {
            let mut response = list(&self.broker.clients, &self.broker.config.node, request)?;
            if matches!(request.of, Some(Of::Topic(_))) {
                let groups = self.producer_groups();
                for client in &mut response.clients {
                    client
                        .producer_groups
                        .extend(groups.get(&client.client_id).into_iter().flatten().cloned());
                }
            }
            Ok(response)
        })
        .await
    }

    /// Returns the producer groups of this node's remoting clients, by client id.
    fn producer_groups(&self) -> HashMap<String, BTreeSet<String>> {
        let mut groups = HashMap::<_, BTreeSet<_>>::new();
        for session in self.broker.sessions.local().iter().map(|session| session.info()) {
            groups.entry(session.client_id).or_default().extend(session.producer_groups);
        }
        groups
    }

    /// Lists the producers and consumers that are known to this node.
    pub fn list_all_clients(&self, request: &ListAllClientsRequest) -> ListAllClientsResponse {
        let mut all = Vec::new();
        self.broker.clients.visit(|id, client| {
            all.extend(client.connected().then(|| (id.to_owned(), client.clone())));
        });
        let (filter, groups) = (request.filter.to_lowercase(), self.producer_groups());
        let groups_of = |id: &str, client: &Client| {
            groups.get(id).filter(|_| !client.is_consumer()).into_iter().flatten()
        };
        all.retain(|(id, client)| {
            let mut names =
                [id, &client.group].into_iter().chain(client.topics.iter().map(|used| &used.topic));
            let matches = |name: &String| name.to_lowercase().contains(&filter);
            names.any(matches) || groups_of(id, client).any(matches)
        });
        all.sort_unstable_by(|(a, one), (b, other)| (a, &one.group).cmp(&(b, &other.group)));
        let limit = if request.all { usize::MAX } else { MAX_PAGE_SIZE };
        let more = all.len() > limit;
        let clients = all.into_iter().take(limit).map(|(id, client)| ListedClient {
            consumer_group: client.group.clone(),
            protocol: client.protocol.to_owned(),
            topics: client.topics.iter().map(|used| used.topic.clone()).collect(),
            client: Some(ConnectedClient {
                producer_groups: groups_of(&id, &client).cloned().collect(),
                ..client_info(id, client, &self.broker.config.node)
            }),
        });
        ListAllClientsResponse { result: Some(ok(false)), clients: clients.collect(), more }
    }
}

fn list(clients: &Clients, node: &str, request: &ListClientsRequest) -> Result<ListClientsResponse> {
    let ListClientsRequest { namespace, of, start_after, limit } = request;
    let limit = InvalidRequest::check_page_size("limit", *limit, DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE)?;
    let selector = match of {
        Some(Of::SubscriptionGroup(name)) => ClientSelector::Group(&names::resource_key(namespace, name)),
        Some(Of::Topic(name)) => ClientSelector::Topic(&names::resource_key(namespace, name)),
        None => return Err(InvalidRequest::BadRequest("a consumer group or topic is required".into()).into()),
    };
    let (found, more) = clients.connected(selector, start_after, limit);
    let clients = found.into_iter().map(|(id, client)| client_info(id, client, node)).collect();
    Ok(ListClientsResponse { result: Some(ok(false)), node: node.to_owned(), clients, more })
}

fn client_info(client_id: String, client: Client, local_node: &str) -> ConnectedClient {
    let consumer = client.is_consumer();
    let address = client.peer().map_or_else(String::new, |peer| peer.to_string());
    let heard_ms_ago = u64::try_from(client.idle_time().as_millis()).unwrap_or(u64::MAX);
    let Client { language, version, client_type, node, topics, omitted_topics, .. } = client;
    let subscription = |TopicUse { topic, expression, sql }| ClientSubscription { topic, expression, sql };
    ConnectedClient {
        client_id,
        address,
        language,
        version,
        client_type,
        node: node.unwrap_or_else(|| local_node.to_owned()),
        heard_ms_ago,
        subscriptions: topics.into_iter().filter(|_| consumer).map(subscription).collect(),
        left_out: omitted_topics,
        producer_groups: Vec::new(),
    }
}
