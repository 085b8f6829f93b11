//! Takes back a message that a consumer failed to process.

use mq_auth::Actions;
use mq_protocol::message::id::offset_message_id;
use mq_remoting::Frame;

use super::{Call, Leader, Result};
use crate::model::{Error, ErrorCode};
use crate::service::data::SendBack;

pub(super) async fn send_back(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (request, physical_offset) = (&call.request, call.request.number("offset")?);
    let send_back = SendBack {
        group: request.text("group")?,
        physical_offset,
        fallback_id: &offset_message_id(call.store_host(), physical_offset),
        delay_level: request.optional("delayLevel")?.unwrap_or(0),
        retries_max: request.optional::<i32>("maxReconsumeTimes")?.and_then(|max| max.try_into().ok()),
        authorize: &|topic| call.authorize(topic, Actions::SUB),
    };
    // RocketMQ has no specific code for an offset without a message.
    call.service().send_back(&call.cx, leader, &send_back).await.map_err(|error| match error.code {
        ErrorCode::BadRequest => Error { code: ErrorCode::NotFound, ..error },
        _ => error,
    })?;
    Ok(Frame::ok())
}
