//! The requests of a gRPC pull consumer.

use mq_protocol::v2;

use super::QueueId;
use super::node::{Node, TOPIC, number};
use crate::raw_client::{RawClient, request, resource, seconds};

pub struct GrpcConsumer {
    client: RawClient,
    group: &'static str,
}

fn queue((group, id): QueueId) -> Option<v2::MessageQueue> {
    let broker = Some(v2::Broker { name: group.to_owned(), ..Default::default() });
    Some(v2::MessageQueue { topic: resource(TOPIC), id: id.cast_signed(), broker, ..Default::default() })
}

impl GrpcConsumer {
    pub fn new(node: &Node, group: &'static str) -> Self {
        Self { client: RawClient::for_node(&node.cluster, "b1"), group }
    }

    /// Returns the numbers of the pulled messages and the next offset.
    pub fn pull(&self, id: QueueId, offset: i64, batch_size: i32) -> (Vec<u64>, i64) {
        use v2::pull_message_response::Content;
        let result = self.client.try_execute(async |mut stub| {
            let pull = v2::PullMessageRequest {
                group: resource(self.group),
                message_queue: queue(id),
                offset,
                batch_size,
                long_polling_timeout: seconds(1),
                ..Default::default()
            };
            let mut stream = stub.pull_message(request(pull)).await?.into_inner();
            let (mut status, mut numbers, mut next) = (None, Vec::new(), offset);
            while let Some(item) = stream.message().await? {
                match item.content {
                    Some(Content::Status(value)) => status = Some(value),
                    Some(Content::Message(message)) => numbers.push(number(&message.body)),
                    Some(Content::NextOffset(offset)) => next = offset,
                    None => {}
                }
            }
            // These responses carry the next offset too.
            if let Some(status) = &mut status
                && matches!(status.code(), v2::Code::IllegalOffset | v2::Code::MessageNotFound)
            {
                status.set_code(v2::Code::Ok);
            }
            Ok((status, (numbers, next)))
        });
        result.expect("failed to pull")
    }

    pub fn commit(&self, id: QueueId, offset: i64) -> Result<(), v2::Status> {
        self.client.try_execute(async |mut stub| {
            let update =
                v2::UpdateOffsetRequest { group: resource(self.group), message_queue: queue(id), offset };
            Ok((stub.update_offset(request(update)).await?.into_inner().status, ()))
        })
    }
}
