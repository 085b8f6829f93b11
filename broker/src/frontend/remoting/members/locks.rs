//! Queue locks for ordered consumers.

mod attempts;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mq_remoting::server::Link;
use mq_remoting::{Frame, request};
use mq_runtime::tasks::OnError;
use serde_json::{Value, json};

pub(crate) use self::attempts::Attempts;
use self::attempts::Request;
use super::bodies::{Locks, Queue};
use crate::frontend::remoting::{Call, Leader, Result};
use crate::service::data::{LockRequest, MemberId};

/// How long a lock may take for the clients that wait for 1 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(850);
/// The field with which a node asks the leader whether an earlier request still holds its locks.
const CONFIRM: &str = "confirmOnly";

/// Starts a lock request on the node that has the connection.
pub(crate) fn start(call: Call, attempts: &Attempts, link: &Link) -> BoxFuture<'static, Result<Frame>> {
    let (service, link) = (Arc::clone(call.service()), link.clone());
    let respond_within = matches!(call.request.language, "JAVA" | "GO" | "CPP").then_some(RESPONSE_TIMEOUT);
    let (body, request) = (call.request.body.clone(), call.request.clone());
    let ask_to_retry = move || {
        if let Ok(Locks { consumer_group, .. }) = request.bounded_json() {
            link.notify(
                Frame::request(request::NOTIFY_CONSUMER_IDS_CHANGED).with("consumerGroup", consumer_group),
            );
        }
    };
    let confirm = {
        let (call, request) = (call.clone(), call.request.clone().with(CONFIRM, true));
        Box::pin(async move { call.with_request(request).on_leader().await })
    };
    let header_bytes = call.request.fields.iter().map(|(name, value)| name.len() + value.len()).sum();
    let lock = Box::pin(async move { call.on_leader().await });
    let (response, task) =
        attempts.start(Request { body, header_bytes, lock, confirm }, respond_within, ask_to_retry);
    if let Some(task) = task {
        service.tasks.spawn("lock queues", OnError::Log, task);
    }
    response
}

fn is_grant(response: &Frame) -> bool {
    response.json::<Value>().is_ok_and(|body| !body["lockOKMQSet"][0].is_null())
}

/// Returns the request for the queues that can belong to this broker group, and those queues as the client sent them.
fn decode(call: &Call) -> Result<(LockRequest, Vec<Queue>)> {
    let Locks { consumer_group: group, client_id, mq_set } = call.request.bounded_json()?;
    let mut sent = mq_set.unwrap_or_default();
    sent.retain(|queue| queue.broker_name == call.broker_group() && queue.queue_id >= 0);
    let queues = sent.iter().map(|queue| (queue.topic.clone(), queue.queue_id.cast_unsigned())).collect();
    // Java and Go number the requests of a process consecutively, across all its connections.
    let sequence = call.request.opaque.cast_unsigned();
    Ok((LockRequest { member: MemberId { group, client_id }, queues, sequence }, sent))
}

pub(crate) async fn lock(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (request, sent) = decode(call)?;
    let granted = call.service().lock_queues(leader, &request, call.request.flag(CONFIRM)).await?;
    let held: Vec<_> =
        sent.into_iter().zip(granted).filter_map(|(queue, granted)| granted.then_some(queue)).collect();
    Ok(Frame::ok().with_json(&json!({ "lockOKMQSet": held })))
}

pub(crate) async fn unlock(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (request, _) = decode(call)?;
    call.service().unlock_queues(leader, &request).await?;
    Ok(Frame::ok())
}
