//! Encodes the broker's own requests to a client.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use mq_auth::{Actions, Caller, Requirement};
use mq_protocol::message::Record;
use mq_remoting::server::Link;
use mq_remoting::{Frame, codec, request};
use parking_lot::Mutex;

use super::{Call, offsets, transaction};
use crate::model::{OffsetsReset, PushCommand, origin_topic};
use crate::service::sessions::{CLIENT_TIMEOUT, Channel};

pub(super) struct LinkChannel {
    pub link: Link,
    pub template: Call,
    /// The connection's user.
    pub caller: Arc<Mutex<Caller>>,
}

impl Channel for LinkChannel {
    /// Any client can claim an id or join a producer group, and a connection outlives a revocation.
    fn accepts(&self, command: &PushCommand) -> bool {
        let guard = &self.template.service().guard;
        let requirement = match command {
            _ if !guard.is_enabled() => return true,
            PushCommand::CheckTransaction(check) => {
                Requirement::USER.topic("", &check.topic.name, Actions::PUB)
            }
            PushCommand::Frame(frame) => codec::decode(frame.clone()).map_or(Requirement::SUPER, |frame| {
                mq_auth::remoting::recipient(&frame).origin(origin(&frame))
            }),
            PushCommand::ConsumersChanged(_) | PushCommand::OffsetsReset(_) => Requirement::USER,
        };
        guard.permits(&self.caller.lock(), &requirement)
    }

    fn push<'a>(&'a self, broker_group: &'a str, command: &'a PushCommand) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let request = match command {
                PushCommand::ConsumersChanged(group) => {
                    Frame::request(request::NOTIFY_CONSUMER_IDS_CHANGED).with("consumerGroup", group)
                }
                PushCommand::OffsetsReset(reset) => offsets_reset(broker_group, reset),
                PushCommand::CheckTransaction(check) => transaction::check(&self.template, check).await?,
                PushCommand::Frame(frame) => {
                    let request = codec::decode(frame.clone()).ok()?;
                    if !request.one_way {
                        return codec::encode(&self.link.request(request, CLIENT_TIMEOUT).await?).ok();
                    }
                    request
                }
            };
            self.link.notify(request).then(Bytes::new)
        })
    }
}

/// Returns the original topic of the stored message that a request carries, if any.
fn origin(frame: &Frame) -> Option<String> {
    let record = (frame.code == request::CONSUME_MESSAGE_DIRECTLY).then(|| Record::parse(&frame.body))?;
    Some(origin_topic(&record.ok()?))
}

fn offsets_reset(broker_group: &str, reset: &OffsetsReset) -> Frame {
    let offsets = BTreeMap::from_iter(reset.offsets.clone());
    Frame::request(request::RESET_CONSUMER_CLIENT_OFFSET)
        .with("topic", &reset.topic)
        .with("group", &reset.group)
        .with("timestamp", reset.timestamp)
        .with("isForce", true)
        .with_body(offsets::offset_table(broker_group, &reset.topic, offsets.into_iter()))
}
