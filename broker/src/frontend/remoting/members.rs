//! Heartbeats, consumer lists, queue locks and assignments.

mod bodies;
mod disconnect;
pub(super) mod heartbeat;
pub(super) mod locks;

use mq_protocol::names::{self, quote};
use mq_remoting::{Frame, Rejection, response};
use serde_json::json;

use self::bodies::{AssignmentQuery, ClientCheck};
use super::requests::{Role, spec};
use super::{Call, Leader, Result};
use crate::model::resource;
use crate::service::BrokerService;
use crate::service::data::{MemberId, RequestMode};
use crate::service::members::Strategy;
use crate::service::sessions::Session;
use crate::service::validate;

/// Handles an unregistration on the node that has the connection.
pub(super) async fn leave(call: &Call, session: &Session) -> Result<Frame> {
    let client_id = call.request.text("clientID")?;
    let [producer, consumer] =
        ["producerGroup", "consumerGroup"].map(|name| call.request.optional_text(name));
    let still_produces = session.update(|info| {
        info.producer_groups.retain(|group| Some(group.as_str()) != producer);
        info.producer_groups.iter().any(|group| group != heartbeat::INNER_PRODUCER)
    });
    call.service()
        .sessions
        .regroup(session, |groups| groups.retain(|group| Some(group.as_str()) != consumer));
    if !still_produces {
        call.service().clients.unregistered(client_id, "");
    }
    let Some(group) = consumer.filter(|group| *group != heartbeat::TOOLS_CONSUMER) else {
        return Ok(Frame::ok());
    };
    names::group(group)?;
    names::client_id(client_id)?;
    call.service().clients.unregistered(client_id, group);
    // Clients do not retry this request, and it can overtake the heartbeat with which they join.
    disconnect::report(call, client_id, &[group.to_owned()]).await;
    call.on_leader().await
}

/// Learns from a request what its connection is used for. Only heartbeats name the client, and Java 4 and Go send none
/// when they reconnect.
pub(super) fn observe(call: &Call, session: &Session) {
    let request = &call.request;
    match spec(request.code).role {
        Role::Consumer => {
            let Some(group) = request.optional_text("consumerGroup") else { return };
            call.service().sessions.observe_group(session, group);
        }
        Role::Producer => {
            if let Some(topic) = request.optional_text("b").or_else(|| request.optional_text("topic")) {
                call.service().clients.sent(&call.cx.client.id, topic);
            }
        }
        Role::Any => {}
    }
}

/// Tells the leader that a client has closed a connection.
pub(super) async fn closed(call: &Call, session: &Session) {
    let info = session.info();
    disconnect::report(call, &info.client_id, &info.consumer_groups).await;
}

pub(super) async fn unregister(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let Some(group) = call.request.optional_text("consumerGroup") else {
        return disconnect::execute(call, leader).await;
    };
    let member = MemberId { group: group.to_owned(), client_id: call.request.text("clientID")?.to_owned() };
    call.service().unregister_consumer(leader, member).await?;
    Ok(Frame::ok())
}

pub(super) async fn consumer_list(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let group = call.request.text("consumerGroup")?;
    let ids = call.service().consumer_ids(leader, group).await?;
    if ids.is_empty() {
        // Java 4 would give up its queues for an empty list, but keeps them after an error.
        return Ok(Frame::error(response::SYSTEM_ERROR, format!("consumer group {group:?} has no members")));
    }
    Ok(Frame::ok().with_json(&json!({ "consumerIdList": ids })))
}

pub(super) async fn check_filter(call: &Call, _: Leader<'_>) -> Result<Frame> {
    if let Some(subscription) = call.request.bounded_json::<ClientCheck>()?.subscription_data {
        let subscription = subscription.decode()?;
        validate::filter(&subscription.expression, subscription.sql)?;
    }
    Ok(Frame::ok())
}

pub(super) async fn assignment(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let query: AssignmentQuery = call.request.bounded_json()?;
    names::topic(&query.topic)?;
    let (members, strategy, mode) = if bodies::is_broadcasting(query.message_model.as_ref())? {
        (vec![query.client_id.clone()], Strategy::Ranges, RequestMode::Pull)
    } else {
        let strategy = match query.strategy_name.as_deref() {
            Some("AVG") | None => Strategy::Ranges,
            Some("AVG_BY_CIRCLE") => Strategy::RoundRobin,
            Some(other) => {
                let text = format!(
                    "allocation strategy {} is not supported; use AVG or AVG_BY_CIRCLE",
                    quote(other)
                );
                return Err(Rejection::invalid(text).into());
            }
        };
        let members = call.service().consumer_ids(leader, &query.consumer_group).await?;
        (members, strategy, call.service().request_mode(leader, &query.consumer_group, &query.topic)?)
    };
    let readable =
        if members.is_empty() { None } else { call.service().readable_queues(&query.topic).await? };
    let Some(readable) = readable else {
        // Without a list, the client keeps its queues and asks again.
        return Ok(Frame::ok().with_json(&json!({})));
    };
    let queues = BrokerService::assign_queues(&readable, &query.client_id, &members, (strategy, mode));
    let mode = if mode == RequestMode::Pull { "PULL" } else { "POP" };
    let assignments = queues.into_iter().map(|(broker_group, queue)| {
        let queue = queue.map_or(-1, i64::from);
        json!({ "messageQueue": { "topic": query.topic, "brokerName": broker_group, "queueId": queue }, "mode": mode })
    });
    Ok(Frame::ok().with_json(&json!({ "messageQueueAssignments": assignments.collect::<Vec<_>>() })))
}

pub(super) async fn set_request_mode(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let bodies::RequestMode { topic, consumer_group, mode, pop_share_queue_num } =
        call.request.bounded_json()?;
    let is_retry_topic = topic.starts_with(names::RETRY_PREFIX);
    let mode = match mode.as_deref() {
        None | Some("PULL") if is_retry_topic => return Ok(Frame::ok()),
        None | Some("PULL") => RequestMode::Pull,
        Some("POP") if is_retry_topic => {
            let text = format!("retry topic {} is always pulled", quote(&topic));
            return Err(Rejection::new(response::NO_PERMISSION, text).into());
        }
        Some("POP") => {
            RequestMode::Pop { shared_members: pop_share_queue_num.unwrap_or(0).max(0).cast_unsigned() }
        }
        Some(other) => {
            return Err(
                Rejection::invalid(format!("request mode {} is neither PULL nor POP", quote(other))).into()
            );
        }
    };
    let (group, topic) = (resource("", &consumer_group), resource("", &topic));
    call.service().set_request_mode(leader, (&group, &topic), mode).await?;
    Ok(Frame::ok())
}
