//! Consumer offsets, queue offsets and resets.

use mq_protocol::names::RETRY_PREFIX;
use mq_remoting::{Frame, Rejection, response};

use super::pull::group_queue;
use super::{Call, Leader, Result};
use crate::model::resource;
use crate::service::data::ResetTo;
use crate::service::{OffsetQuery, validate};

pub(super) async fn query(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let request = &call.request;
    if request.number::<i64>("queueId")? < 0 {
        return Ok(Frame::error(response::QUERY_NOT_FOUND, "no queue has a negative number"));
    }
    let only_stored =
        request.optional_text("setZeroIfNotFound").is_some() && !request.flag("setZeroIfNotFound");
    Ok(
        match call.service().query_pull_offset(&call.cx, leader, &group_queue(request)?, only_stored).await? {
            Some(offset) => Frame::ok().with("offset", offset),
            None => Frame::error(response::QUERY_NOT_FOUND, "the group has no offset in this queue yet"),
        },
    )
}

pub(super) async fn commit(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (request, source) = (&call.request, group_queue(&call.request)?);
    // `cloneGroupOffset` also copies the offset in the source group's retry topic, which no other group can consume.
    if source.topic.name.strip_prefix(RETRY_PREFIX).is_some_and(|owner| owner != source.group.name) {
        return Ok(Frame::ok());
    }
    // Go commits -1 until it has consumed a message.
    if request.number::<i64>("commitOffset")? != -1 {
        let offset = request.number("commitOffset")?;
        // Go never reads the response, although it does not mark the request as one-way.
        let is_awaited = !request.one_way && request.language != "GO";
        call.service().commit_pull_offset(&call.cx, leader, &source, offset, is_awaited).await?;
    }
    Ok(Frame::ok())
}

pub(super) async fn min(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    search(call, leader, OffsetQuery::First).await
}

pub(super) async fn max(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    search(call, leader, OffsetQuery::End).await
}

pub(super) async fn by_time(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let time = call.request.number::<i64>("timestamp")?.max(0).cast_unsigned();
    let is_upper =
        call.request.optional_text("boundaryType").is_some_and(|text| text.eq_ignore_ascii_case("upper"));
    search(call, leader, if is_upper { OffsetQuery::Until(time) } else { OffsetQuery::Since(time) }).await
}

/// Returns the queue's number, or for a negative one a number that no queue has.
fn searched_queue(request: &Frame) -> Result<u32, Rejection> {
    Ok(u32::try_from(request.number::<i64>("queueId")?).unwrap_or(u32::MAX))
}

async fn search(call: &Call, leader: Leader<'_>, query: OffsetQuery) -> Result<Frame> {
    let queue = (&resource("", call.request.text("topic")?), searched_queue(&call.request)?);
    Ok(Frame::ok().with("offset", call.service().find_offset(leader, queue, query).await?))
}

pub(super) async fn earliest_store_time(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let queue = (&resource("", call.request.text("topic")?), searched_queue(&call.request)?);
    let time = call.service().earliest_store_time(leader, queue).await?;
    Ok(Frame::ok().with("timestamp", time.map_or(-1, i128::from)))
}

pub(super) async fn reset(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let request = &call.request;
    let (group, topic) = (resource("", request.text("group")?), resource("", request.text("topic")?));
    validate::names(&group, &topic)?;
    // Negative numbers stand for all queues, no offset and the end of the queue.
    let queue = request.optional::<i32>("queueId")?.and_then(|queue| u32::try_from(queue).ok());
    let offset = request.optional::<i64>("offset")?.and_then(|offset| u64::try_from(offset).ok());
    let to = match offset {
        Some(offset) if queue.is_some() => ResetTo::Offset(offset),
        Some(_) => return Err(Rejection::invalid("resetting to an offset requires a queueId").into()),
        None => match u64::try_from(request.number::<i64>("timestamp")?).unwrap_or(u64::MAX) {
            // The tools leave the flag unset when they reset a single queue.
            time if request.flag("isForce") || queue.is_some() => ResetTo::StoredAt(time),
            time => ResetTo::BackTo(time),
        },
    };
    let queues = call.service().reset_offsets(leader, (&group, &topic), queue, to).await?.queues;
    let offsets = queues.iter().map(|reset| (reset.queue, reset.after));
    Ok(Frame::ok().with_body(offset_table(call.broker_group(), &topic.name, offsets)))
}

/// Encodes the new offsets of a topic's queues. RocketMQ writes the keys of this map as objects, which is not JSON.
pub(super) fn offset_table(
    broker_group: &str,
    topic: &str,
    offsets: impl Iterator<Item = (u32, u64)>,
) -> String {
    let entry = |(queue, offset)| {
        format!(
            "{}:{offset}",
            serde_json::json!({ "brokerName": broker_group, "queueId": queue, "topic": topic })
        )
    };
    format!("{{\"offsetTable\":{{{}}}}}", offsets.map(entry).collect::<Vec<_>>().join(","))
}
