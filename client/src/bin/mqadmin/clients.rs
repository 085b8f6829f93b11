//! `consumerConnection` and `producerConnection`: list connected clients across all brokers.

use std::collections::BTreeSet;

use clap::Args;
use mq_client::admin::cluster::Survey;
use mq_client::admin::{ConnectedClient, ConnectedClients};
use mq_protocol::cluster::ClientSubscription;
use mq_protocol::{names, v2};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::rocketmq::Target;
use crate::{groups, output, topics};

#[derive(Debug, Args)]
pub(crate) struct ConsumerConnection {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Consumer group name
    #[arg(short = 'g', long = "consumerGroup")]
    group: String,
    /// Namespace of the consumer group
    #[arg(long, default_value = "")]
    namespace: String,
}

// The gRPC protocol has no producer groups, so producers are selected by the topics they announce.
#[derive(Debug, Args)]
pub(crate) struct ProducerConnection {
    /// Topic name
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// List only this producer group; as in RocketMQ, that of a gRPC producer is the topic's name
    #[arg(short = 'g', long = "producerGroup")]
    producer_group: Option<String>,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    namespace: String,
}

pub(crate) async fn consumers(options: &GlobalOptions, arguments: ConsumerConnection) -> CliResult {
    let ConsumerConnection { target, group, namespace } = arguments;
    let admin = options.admin()?;
    let mut found = admin.consumers(&namespace, &group).await?;
    if let Some(nodes) = target.nodes(&admin).await? {
        found.clients.retain(|client| client.connections.iter().any(|(node, _)| nodes.contains(node)));
        found.silent.retain(|(node, _)| nodes.contains(node));
    }
    let text = names::resource_key(&namespace, &group);
    if found.clients.is_empty() {
        let holders = groups::holders(&options.broker_groups(&[]).await?, &namespace, &group).await;
        require_existing(&holders, &format!("consumer group {text}"))?;
    }
    let subscriptions: BTreeSet<(&str, &str, bool)> =
        found.clients.iter().flat_map(|entry| &entry.client.subscriptions).map(parts).collect();
    if options.json {
        let subscriptions = subscriptions.iter().map(subscription).collect::<Vec<_>>();
        output::json(&json!({
            "group": text, "clients": found.clients.iter().map(client_json).collect::<Vec<_>>(),
            "subscriptions": subscriptions, "not_answering": unreachable_nodes(&found),
        }))?;
    } else {
        table(&found)?;
        let rows = subscriptions.iter().map(|(topic, expression, sql)| {
            let kind = if *sql { "SQL92" } else { "TAG" };
            vec![(*topic).to_owned(), kind.to_owned(), (*expression).to_owned()]
        });
        output::line("")?;
        output::table(&["TOPIC", "FILTER", "EXPRESSION"], rows.collect())?;
    }
    check_complete(&found)
}

pub(crate) async fn producers(options: &GlobalOptions, arguments: ProducerConnection) -> CliResult {
    let ProducerConnection { topic, producer_group, namespace } = arguments;
    let admin = options.admin()?;
    let mut found = admin.producers(&namespace, &topic).await?;
    let text = names::resource_key(&namespace, &topic);
    if found.clients.is_empty() {
        let copies = topics::copies(&options.broker_groups(&[]).await?, &namespace, &topic).await;
        require_existing(&copies.for_topic(&admin, &namespace, &topic).await, &format!("topic {text}"))?;
    }
    if let Some(group) = producer_group {
        found.clients.retain(|entry| match entry.client.producer_groups.as_slice() {
            [] => group == topic,
            groups => groups.contains(&group),
        });
    }
    if options.json {
        let clients = found.clients.iter().map(client_json).collect::<Vec<_>>();
        output::json(
            &json!({ "topic": text, "clients": clients, "not_answering": unreachable_nodes(&found) }),
        )?;
    } else {
        table(&found)?;
    }
    check_complete(&found)
}

/// Fails if no broker group has the object and all have responded.
fn require_existing<T>(survey: &Survey<T>, what: &str) -> CliResult {
    if !survey.found.is_empty() {
        return Ok(());
    }
    survey.gaps.check(&format!("{what} was not found, but there is no result from"))?;
    Err(CliError::not_found(format!("{what} does not exist")))
}

/// Returns the topic, the filter expression and whether it is SQL. An empty filter matches everything.
fn parts(subscription: &ClientSubscription) -> (&str, &str, bool) {
    let expression = if subscription.expression.is_empty() { "*" } else { &subscription.expression };
    (&subscription.topic, expression, subscription.sql)
}

fn subscription((topic, expression, sql): &(&str, &str, bool)) -> serde_json::Value {
    json!({ "topic": topic, "type": if *sql { "SQL92" } else { "TAG" }, "expression": expression })
}

fn client_type(number: i32) -> &'static str {
    v2::ClientType::try_from(number).unwrap_or_default().as_str_name()
}

fn client_json(entry: &ConnectedClient) -> serde_json::Value {
    let ConnectedClient { client, connections } = entry;
    let connections = connections.iter().map(|(node, address)| json!({ "node": node, "address": address }));
    json!({
        "client_id": client.client_id, "type": client_type(client.client_type),
        "language": client.language, "version": client.version, "heard_ms_ago": client.heard_ms_ago,
        "connections": connections.collect::<Vec<_>>(),
        "subscriptions": client.subscriptions.iter().map(|entry| subscription(&parts(entry))).collect::<Vec<_>>(),
        "subscriptions_left_out": client.left_out,
    })
}

fn table(found: &ConnectedClients) -> CliResult {
    let rows = found.clients.iter().map(|ConnectedClient { client, connections }| {
        let joined = |parts: Vec<&str>| parts.join(" ");
        vec![
            client.client_id.clone(),
            joined(connections.iter().map(|(_, address)| address.as_str()).collect()),
            client.language.clone(),
            client.version.clone(),
            client_type(client.client_type).to_owned(),
            joined(connections.iter().map(|(node, _)| node.as_str()).collect()),
        ]
    });
    output::table(&["CLIENT ID", "ADDRESS", "LANGUAGE", "VERSION", "TYPE", "BROKER"], rows.collect())
}

fn unreachable_nodes(found: &ConnectedClients) -> Vec<&str> {
    found.silent.iter().map(|(node, _)| node.as_str()).collect()
}

/// Fails if any broker did not respond, because the list may then be incomplete.
fn check_complete(found: &ConnectedClients) -> CliResult {
    match found.silent.first() {
        None => Ok(()),
        Some((_, error)) => {
            let names = unreachable_nodes(found).join(", ");
            Err(CliError::unavailable(format!(
                "the list may be incomplete, because {names} did not respond: {error}"
            )))
        }
    }
}
