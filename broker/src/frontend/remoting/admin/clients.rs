//! Lists connected clients, and relays requests to remoting consumers.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt as _};
use mq_protocol::cluster::consumer_registration::{Start, Style};
use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::message::tag::java_hash;
use mq_remoting::{Frame, Rejection, codec, request, response, version};
use serde_json::{Value, json};

use super::queue_map::QueueMap;
use super::{Call, Leader, Result, group_name, messages, shorten};
use crate::model::{ClientType, PushCommand, PushRequest, Recipient, SessionInfo};
use crate::service::Consumers;
use crate::service::clients::Client;

/// How many consumers are asked for their offsets at a time.
const CONCURRENT_REQUESTS: usize = 64;

/// Returns the subscription to each topic. Of several, the latest registration counts.
fn subscriptions(consumers: &Consumers) -> BTreeMap<&str, Value> {
    let grpc = consumers.grpc.iter().flat_map(|(_, client)| &client.topics);
    let grpc = grpc.map(|used| (&used.topic, &used.expression, used.sql, 0));
    let remoting = consumers.remoting.iter().flat_map(|member| {
        let subscriptions = member.registration.subscriptions.iter();
        subscriptions.map(|one| (&one.topic, &one.expression, one.sql, one.version))
    });
    let latest: BTreeMap<_, _> = grpc.chain(remoting).map(|entry| (entry.0.as_str(), entry)).collect();
    let describe = |(topic, expression, sql, version): (&String, &String, bool, i64)| {
        let tags = expression.split("||").map(str::trim);
        let tags: Vec<_> = tags.filter(|tag| !sql && !matches!(*tag, "" | "*")).collect();
        json!({
            "topic": topic,
            "subString": expression,
            "expressionType": if sql { "SQL92" } else { "TAG" },
            "tagsSet": tags,
            "codeSet": tags.iter().map(|tag| java_hash(tag)).collect::<Vec<_>>(),
            "subVersion": version,
        })
    };
    latest.into_iter().map(|(topic, entry)| (topic, describe(entry))).collect()
}

fn not_online(code: i32, group: &str) -> Rejection {
    Rejection::new(code, format!("consumer group {group:?} has no consumer online"))
}

fn connection(client_id: &str, address: &str, language: &str, version: i32) -> Value {
    json!({ "clientId": client_id, "clientAddr": address, "language": language, "version": version })
}

/// Describes a gRPC client with the version that RocketMQ's proxy gives it.
fn grpc_connection(client_id: &str, client: &Client) -> Value {
    let language = match client.language.as_str() {
        known @ ("JAVA" | "CPP" | "PYTHON" | "RUBY" | "PHP" | "RUST") => known,
        "GOLANG" => "GO",
        "DOT_NET" | "DOTNET" => "DOTNET",
        _ => "OTHER",
    };
    let address =
        client.peer().map(|peer| peer.to_string()).or_else(|| Some(format!("via {}", client.node.as_ref()?)));
    connection(client_id, &address.unwrap_or_default(), language, version::V5_0_0)
}

/// Returns one session for each client that has sent a heartbeat to the broker group.
async fn sessions(call: &Call, keep: impl Fn(&SessionInfo) -> bool) -> BTreeMap<String, SessionInfo> {
    let sessions = call.service().list_sessions(call.broker_group()).await.into_iter();
    let sessions = sessions.filter(|session| !session.client_id.is_empty() && keep(session));
    sessions.map(|session| (session.client_id.clone(), session)).collect()
}

pub(crate) async fn consumers(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let group = group_name(call, "consumerGroup")?;
    let consumers = call.admin().current_consumers(leader, group).await?;
    let (push, broadcasting, start) = match (consumers.remoting.last(), consumers.grpc.first()) {
        (Some(member), _) => {
            let registration = &member.registration;
            (registration.style() != Style::Pull, registration.broadcasting, registration.start())
        }
        (None, Some((_, client))) => {
            let start = if consumers.from_latest { Start::LastOffset } else { Start::FirstOffset };
            (client.client_type == ClientType::PushConsumer as i32, false, start)
        }
        (None, None) => return Err(not_online(response::CONSUMER_NOT_ONLINE, group).into()),
    };
    let sessions = sessions(call, |_| true).await;
    let remoting = consumers.remoting.iter().map(|member| match sessions.get(&member.client_id) {
        Some(session) => connection(&member.client_id, &session.address, &session.language, session.version),
        // A member outlives the node that had its connection.
        None => connection(&member.client_id, "", "OTHER", 0),
    });
    let grpc = consumers.grpc.iter().map(|(id, client)| grpc_connection(id, client));
    let pops = consumers.remoting.last().is_some_and(|member| member.registration.style() == Style::Pop);
    Ok(Frame::ok().with_json(&json!({
        "connectionSet": remoting.chain(grpc).collect::<Vec<_>>(),
        "subscriptionTable": subscriptions(&consumers),
        "consumeType": if pops { "CONSUME_POP" } else if push { "CONSUME_PASSIVELY" } else { "CONSUME_ACTIVELY" },
        "messageModel": if broadcasting { "BROADCASTING" } else { "CLUSTERING" },
        "consumeFromWhere": match start {
            Start::LastOffset => "CONSUME_FROM_LAST_OFFSET",
            Start::FirstOffset => "CONSUME_FROM_FIRST_OFFSET",
            Start::Timestamp => "CONSUME_FROM_TIMESTAMP",
        },
    })))
}

pub(crate) async fn subscription(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (group, topic) =
        (group_name(call, "group")?, call.request.optional_text("topic").unwrap_or_default());
    let found = subscriptions(&call.admin().current_consumers(leader, group).await?).remove(topic);
    Ok(Frame::ok().with_json(&json!({ "group": group, "topic": topic, "subscriptionData": found })))
}

/// Lists the remoting producers of a group. gRPC producers have no group.
pub(crate) async fn producers(call: &Call, _: Leader<'_>) -> Result<Frame> {
    let group = call.request.text("producerGroup")?;
    let sessions = sessions(call, |session| session.producer_groups.iter().any(|name| name == group)).await;
    if sessions.is_empty() {
        let text = format!("producer group {:?} has no producer online", shorten(group));
        return Err(Rejection::new(response::SYSTEM_ERROR, text).into());
    }
    let connections =
        sessions.iter().map(|(id, one)| connection(id, &one.address, &one.language, one.version));
    Ok(Frame::ok().with_json(&json!({ "connectionSet": connections.collect::<Vec<_>>() })))
}

pub(crate) async fn all_producers(call: &Call, _: Leader<'_>) -> Result<Frame> {
    let sessions = sessions(call, |session| !session.producer_groups.is_empty()).await;
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for session in sessions.values() {
        for group in &session.producer_groups {
            groups.entry(group).or_default().push(json!({
                "clientId": session.client_id,
                "remoteIP": session.address,
                "language": session.language,
                "version": session.version,
                "lastUpdateTimestamp": session.last_seen_ms,
            }));
        }
    }
    Ok(Frame::ok().with_json(&json!({ "data": groups })))
}

/// Sends a request to a client on any node and returns its response.
async fn ask(call: &Call, client_id: &str, request: &Frame) -> Result<Frame, Rejection> {
    let failed = |text: String| Rejection::new(response::SYSTEM_ERROR, text);
    let push = PushRequest {
        broker_group: call.broker_group().to_owned(),
        recipient: Some(Recipient::ClientId(client_id.to_owned())),
        command: Some(PushCommand::Frame(codec::encode(request).map_err(|error| failed(error.to_string()))?)),
    };
    let client_id = shorten(client_id);
    let absent = || failed(format!("client {client_id:?} has no remoting connection or did not respond"));
    let response = codec::decode(call.service().push(push).await.ok_or_else(absent)?);
    let response =
        response.map_err(|error| failed(format!("invalid response from {client_id:?}: {error}")))?;
    Ok(Frame::error(response.code, response.remark).with_body(response.body))
}

pub(crate) async fn running_info(call: &Call, _: Leader<'_>) -> Result<Frame> {
    let client_id = call.request.text("clientId")?;
    let request = Frame::request(request::GET_CONSUMER_RUNNING_INFO)
        .with("consumerGroup", group_name(call, "consumerGroup")?)
        .with("clientId", client_id)
        .with("jstackEnable", call.request.flag("jstackEnable"));
    Ok(ask(call, client_id, &request).await?)
}

/// Hands a stored message to one consumer's listener, without changing any offset.
pub(crate) async fn consume_directly(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (client_id, id) = (call.request.text("clientId")?, call.request.text("msgId")?);
    let invalid = || Rejection::invalid(format!("msgId {:?} is not an offset message id", shorten(id)));
    let offset = offset_of_message_id(id).ok_or_else(invalid)?;
    let request = Frame::request(request::CONSUME_MESSAGE_DIRECTLY)
        .with("consumerGroup", group_name(call, "consumerGroup")?)
        .with("clientId", client_id)
        .with("msgId", id)
        .with("brokerName", call.broker_group())
        .with_body(messages::record_at(call, leader, offset.cast_signed()).await?);
    Ok(ask(call, client_id, &request).await?)
}

/// Collects the offsets that the consumers hold in memory. Those that do not respond are omitted, as in RocketMQ.
pub(crate) async fn offsets(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (group, only) = (group_name(call, "group")?, call.request.optional_text("clientAddr"));
    let members = call.admin().current_consumers(leader, group).await?.remoting;
    if members.is_empty() {
        return Err(not_online(response::SYSTEM_ERROR, group).into());
    }
    let request = &Frame::request(request::GET_CONSUMER_STATUS_FROM_CLIENT)
        .with("topic", shorten(call.request.text("topic")?))
        .with("group", group);
    let mut ids: Vec<_> = members.iter().map(|member| member.client_id.clone()).collect();
    ids.retain(|id| only.is_none_or(|only| only == id));
    let entry = |id: String| async move {
        let response = ask(call, &id, request).await.ok()?;
        Some(format!("{}:{}", json!(id), QueueMap::parse_offsets(&response.body, "messageQueueTable")?))
    };
    let deadline = tokio::time::sleep_until(call.cx.respond_by().into());
    let entries = stream::iter(ids).map(entry).buffer_unordered(CONCURRENT_REQUESTS).take_until(deadline);
    let entries: Vec<_> = entries.collect::<Vec<_>>().await.into_iter().flatten().collect();
    Ok(Frame::ok().with_body(format!(r#"{{"consumerTable":{{{}}}}}"#, entries.join(","))))
}
