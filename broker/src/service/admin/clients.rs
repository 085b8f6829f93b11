//! Connected clients, for administrators.

use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::{ClientSubscription, ConnectedClient, ListClientsRequest, ListClientsResponse};
use mq_protocol::names;

use super::{AdminService, ok};
use crate::model::{Error, InvalidRequest, RequestContext, Result};
use crate::service::clients::{Client, Clients, TopicUse, Wanted};
use crate::service::traced;

/// Clients of an answer when the call names no number, and at most.
const CLIENTS: usize = 500;
const CLIENTS_MAX: usize = 1_000;

impl AdminService {
    /// Lists the clients of a consumer group or topic that this node knows.
    pub async fn list_clients(
        &self,
        cx: &RequestContext,
        request: &ListClientsRequest,
    ) -> Result<ListClientsResponse> {
        traced(cx, "list_clients", async { list(&self.broker.clients, &self.broker.config.node, request) })
            .await
    }
}

/// Those that this node knows.
fn list(clients: &Clients, node: &str, request: &ListClientsRequest) -> Result<ListClientsResponse, Error> {
    let ListClientsRequest { namespace, of, start_after, limit } = request;
    let limit = match *limit as usize {
        0 => CLIENTS,
        limit if limit <= CLIENTS_MAX => limit,
        limit => {
            return Err(
                InvalidRequest::BadRequest(format!("limit {limit}; the limit is {CLIENTS_MAX}")).into()
            );
        }
    };
    let text = match of {
        Some(Of::SubscriptionGroup(name) | Of::Topic(name)) => names::resource_key(namespace, name),
        None => {
            return Err(InvalidRequest::BadRequest(
                "neither a subscription group nor a topic is named".into(),
            )
            .into());
        }
    };
    let wanted = match of {
        Some(Of::Topic(_)) => Wanted::Topic(&text),
        _ => Wanted::Group(&text),
    };
    let (found, more) = clients.connected(wanted, start_after, limit);
    let clients = found.into_iter().map(|(id, client)| shown(id, client, node)).collect();
    Ok(ListClientsResponse { result: Some(ok(false)), node: node.to_owned(), clients, more })
}

fn shown(client_id: String, client: Client, here: &str) -> ConnectedClient {
    let consumer = client.is_consumer();
    let address = client.peer().map_or_else(String::new, |peer| peer.to_string());
    let heard_ms_ago = u64::try_from(client.silent().as_millis()).unwrap_or(u64::MAX);
    let Client { language, version, client_type, node, uses, left_out, .. } = client;
    let subscription = |TopicUse { topic, expression, sql }| ClientSubscription { topic, expression, sql };
    ConnectedClient {
        client_id,
        address,
        language,
        version,
        client_type,
        node: node.unwrap_or_else(|| here.to_owned()),
        heard_ms_ago,
        subscriptions: uses.into_iter().filter(|_| consumer).map(subscription).collect(),
        left_out,
    }
}
