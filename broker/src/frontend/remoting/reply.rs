//! Passes the reply of request-reply messaging to the producer that waits for it. Replies are not stored.

use mq_protocol::message::id::offset_message_id;
use mq_protocol::message::properties::{self, name};
use mq_remoting::{Frame, Rejection, codec, request, response};

use super::send::Header;
use super::{Call, Result};
use crate::model::{PushCommand, PushRequest, Recipient};
use crate::service::sessions::Session;

pub(super) async fn receive(call: &Call, _: &Session) -> Result<Frame> {
    let (header, service) = (Header::parse(&call.request)?, call.service());
    let illegal = |remark| Rejection::new(response::MESSAGE_ILLEGAL, remark);
    let requester = properties::find(header.properties.as_bytes(), name::REPLY_TO_CLIENT)
        .ok_or_else(|| illegal(format!("the reply has no property {}", name::REPLY_TO_CLIENT)))?;
    let (bytes, limit) =
        (call.request.body.len(), service.settings_of(call.broker_group()).limits.body_bytes_max as usize);
    if bytes > limit {
        return Err(illegal(format!("the reply's body has {bytes} bytes; the limit is {limit}")).into());
    }
    let push = Frame::request(request::PUSH_REPLY_MESSAGE_TO_CLIENT)
        .with("producerGroup", header.producer_group)
        .with("topic", header.topic)
        .with("defaultTopic", header.template_topic)
        .with("defaultTopicQueueNums", header.template_queues)
        .with("queueId", header.queue)
        .with("sysFlag", header.system_flag)
        .with("bornTimestamp", header.born_timestamp)
        .with("flag", header.flag)
        .with("properties", header.properties)
        .with("reconsumeTimes", header.reconsume_times)
        .with("unitMode", false)
        .with("bornHost", call.cx.client.address.unwrap_or(call.store_host()))
        .with("storeHost", call.store_host())
        .with("storeTimestamp", service.clock.wall_ms())
        .with_body(call.request.body.clone());
    let push = PushRequest {
        broker_group: call.broker_group().to_owned(),
        recipient: Some(Recipient::ClientId(requester.to_owned())),
        command: Some(PushCommand::Frame(codec::encode(&push).map_err(|error| illegal(error.to_string()))?)),
    };
    let failed = |reason: &str| {
        let requester = &requester[..requester.floor_char_boundary(255)];
        Rejection::new(
            response::SYSTEM_ERROR,
            format!("failed to pass the reply to client {requester:?}: {reason}"),
        )
    };
    let received = service.push(push).await.and_then(|frame| codec::decode(frame).ok());
    match received.ok_or_else(|| failed("it is not connected or did not respond"))? {
        Frame { code: response::SUCCESS, .. } => Ok(Frame::ok()
            .with("msgId", offset_message_id(call.store_host(), 0))
            .with("queueId", header.queue)
            .with("queueOffset", 0)),
        Frame { remark, .. } => Err(failed(&remark[..remark.floor_char_boundary(255)]).into()),
    }
}
