//! Encodes the broker's own requests to a client.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use mq_remoting::server::Link;
use mq_remoting::{Frame, codec, request};

use super::{Call, transaction};
use crate::model::{OffsetsReset, PushCommand};
use crate::service::sessions::{CLIENT_TIMEOUT, Channel};

pub(super) struct LinkChannel {
    pub link: Link,
    pub template: Call,
}

impl Channel for LinkChannel {
    fn push<'a>(&'a self, command: &'a PushCommand) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let request = match command {
                PushCommand::ConsumersChanged(group) => {
                    Frame::request(request::NOTIFY_CONSUMER_IDS_CHANGED).with("consumerGroup", group)
                }
                PushCommand::OffsetsReset(reset) => offsets_reset(self.template.broker_group(), reset),
                PushCommand::CheckTransaction(check) => transaction::check(&self.template, check)?,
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

fn offsets_reset(broker_group: &str, reset: &OffsetsReset) -> Frame {
    // RocketMQ writes the keys of this map as objects, which is not JSON.
    let entry = |(queue, offset): (&u32, &u64)| {
        let key = serde_json::json!({ "brokerName": broker_group, "queueId": queue, "topic": reset.topic });
        format!("{key}:{offset}")
    };
    let entries: Vec<_> = BTreeMap::from_iter(&reset.offsets).into_iter().map(entry).collect();
    Frame::request(request::RESET_CONSUMER_CLIENT_OFFSET)
        .with("topic", &reset.topic)
        .with("group", &reset.group)
        .with("timestamp", reset.timestamp)
        .with("isForce", true)
        .with_body(format!("{{\"offsetTable\":{{{}}}}}", entries.join(",")))
}
