//! Queue locks for ordered consumers.

use mq_remoting::Frame;
use serde_json::json;

use super::bodies::{Locks, Queue, parse};
use crate::frontend::remoting::{Call, Leader, Result};
use crate::service::data::{LockRequest, MemberId};

/// Returns the request for the queues that can belong to this broker group, and those queues as the client sent them.
fn decode(call: &Call) -> Result<(LockRequest, Vec<Queue>)> {
    let Locks { consumer_group: group, client_id, mq_set } = parse(&call.request)?;
    let mut sent = mq_set.unwrap_or_default();
    sent.retain(|queue| queue.broker_name == call.broker_group() && queue.queue_id >= 0);
    let queues = sent.iter().map(|queue| (queue.topic.clone(), queue.queue_id.cast_unsigned())).collect();
    // Java and Go number the requests of a process consecutively, across all its connections.
    let sequence = call.request.opaque.cast_unsigned();
    Ok((LockRequest { member: MemberId { group, client_id }, queues, sequence }, sent))
}

pub(crate) async fn lock(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (request, sent) = decode(call)?;
    let granted = call.service().lock_queues(leader, &request).await?;
    let held: Vec<_> =
        sent.into_iter().zip(granted).filter_map(|(queue, granted)| granted.then_some(queue)).collect();
    Ok(Frame::ok().with_json(&json!({ "lockOKMQSet": held })))
}

pub(crate) async fn unlock(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (request, _) = decode(call)?;
    call.service().unlock_queues(leader, &request).await?;
    Ok(Frame::ok())
}
