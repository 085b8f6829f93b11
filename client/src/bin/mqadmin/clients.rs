//! `consumerConnection`, `producerConnection`: the clients of a subscription group or a topic, at all brokers.

use std::collections::BTreeSet;

use clap::Args;
use mq_client::admin::{Admin, ConnectedClient, ConnectedClients};
use mq_protocol::cluster::ClientSubscription;
use mq_protocol::{names, v2};
use serde_json::json;

use crate::arguments::Connection;
use crate::compatible::Target;
use crate::outcome::{Failure, Outcome};
use crate::output;
use crate::topics::broker_groups;

#[derive(Debug, Args)]
pub(crate) struct ConsumerConnection {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Name of the subscription group
    #[arg(short = 'g', long = "consumerGroup")]
    group: String,
    /// Its namespace
    #[arg(long, default_value = "")]
    namespace: String,
}

/// A producer has no group in this protocol: it is known by the topics that it announces.
#[derive(Debug, Args)]
pub(crate) struct ProducerConnection {
    /// Name of the topic
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// Its namespace
    #[arg(long, default_value = "")]
    namespace: String,
}

pub(crate) async fn consumers(connection: &Connection, asked: ConsumerConnection) -> Outcome {
    let ConsumerConnection { target, group, namespace } = asked;
    let admin = connection.admin()?;
    let mut found = admin.consumers(&namespace, &group).await?;
    if let Some(nodes) = target.nodes(&admin).await? {
        found.clients.retain(|client| client.connections.iter().any(|(node, _)| nodes.contains(node)));
        found.silent.retain(|(node, _)| nodes.contains(node));
    }
    let text = names::resource_key(&namespace, &group);
    if found.clients.is_empty() && !group_exists(&admin, &namespace, &group).await? {
        return Err(Failure::not_found(format!("subscription group {text}")));
    }
    let subscriptions: BTreeSet<(&str, &str, bool)> =
        found.clients.iter().flat_map(|shown| &shown.client.subscriptions).map(parts).collect();
    if connection.json {
        let subscriptions = subscriptions.iter().map(subscription).collect::<Vec<_>>();
        output::json(&json!({
            "group": text, "clients": found.clients.iter().map(value).collect::<Vec<_>>(),
            "subscriptions": subscriptions, "not_answering": silent(&found),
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
    all_answered(&found)
}

pub(crate) async fn producers(connection: &Connection, asked: ProducerConnection) -> Outcome {
    let ProducerConnection { topic, namespace } = asked;
    let admin = connection.admin()?;
    let found = admin.producers(&namespace, &topic).await?;
    let text = names::resource_key(&namespace, &topic);
    if found.clients.is_empty() && !topic_exists(&admin, &namespace, &topic).await? {
        return Err(Failure::not_found(format!("topic {text}")));
    }
    if connection.json {
        let clients = found.clients.iter().map(value).collect::<Vec<_>>();
        output::json(&json!({ "topic": text, "clients": clients, "not_answering": silent(&found) }))?;
    } else {
        table(&found)?;
    }
    all_answered(&found)
}

async fn group_exists(admin: &Admin, namespace: &str, name: &str) -> Outcome<bool> {
    for broker_group in broker_groups(admin, &[]).await? {
        let known = admin.subscription_groups(&broker_group).await?;
        if known.iter().any(|group| group.namespace == namespace && group.name == name) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn topic_exists(admin: &Admin, namespace: &str, name: &str) -> Outcome<bool> {
    for broker_group in broker_groups(admin, &[]).await? {
        let known = admin.topics(&broker_group, false).await?;
        if known.iter().any(|topic| topic.namespace == namespace && topic.name == name) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// As text for people; a filter that is left out lets everything pass.
fn parts(one: &ClientSubscription) -> (&str, &str, bool) {
    let expression = if one.expression.is_empty() { "*" } else { &one.expression };
    (&one.topic, expression, one.sql)
}

fn subscription((topic, expression, sql): &(&str, &str, bool)) -> serde_json::Value {
    json!({ "topic": topic, "type": if *sql { "SQL92" } else { "TAG" }, "expression": expression })
}

fn client_type(number: i32) -> &'static str {
    v2::ClientType::try_from(number).unwrap_or_default().as_str_name()
}

fn value(shown: &ConnectedClient) -> serde_json::Value {
    let ConnectedClient { client, connections } = shown;
    let connections = connections.iter().map(|(node, address)| json!({ "node": node, "address": address }));
    json!({
        "client_id": client.client_id, "type": client_type(client.client_type),
        "language": client.language, "version": client.version, "heard_ms_ago": client.heard_ms_ago,
        "connections": connections.collect::<Vec<_>>(),
        "subscriptions": client.subscriptions.iter().map(|one| subscription(&parts(one))).collect::<Vec<_>>(),
        "subscriptions_left_out": client.left_out,
    })
}

fn table(found: &ConnectedClients) -> Outcome {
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

fn silent(found: &ConnectedClients) -> Vec<&str> {
    found.silent.iter().map(|(node, _)| node.as_str()).collect()
}

/// What is shown is not all while a broker does not answer.
fn all_answered(found: &ConnectedClients) -> Outcome {
    match found.silent.first() {
        None => Ok(()),
        Some((_, error)) => {
            let names = silent(found).join(", ");
            Err(Failure::unavailable(format!("what {names} would say is missing: {error}")))
        }
    }
}
