//! The requests of a gRPC consumer.

use std::time::Duration;

use mq_protocol::v2;

use super::model::QueueId;
use super::node::{Node, TAG, TOPIC, number};
use crate::raw_client::{RawClient, request, resource, seconds};

pub struct GrpcConsumer {
    client: RawClient,
    group: &'static str,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Delivery {
    pub queue: QueueId,
    pub offset: usize,
    pub number: u64,
    pub handle: String,
}

fn queue((group, id): QueueId) -> Option<v2::MessageQueue> {
    let broker = Some(v2::Broker { name: group.to_owned(), ..Default::default() });
    Some(v2::MessageQueue { topic: resource(TOPIC), id: id.cast_signed(), broker, ..Default::default() })
}

impl GrpcConsumer {
    pub fn new(node: &Node, group: &'static str) -> Self {
        Self { client: RawClient::for_node(&node.cluster, "b1"), group }
    }

    /// Receives from the broker group of `id`, in queue order. No delivery expires during a test.
    pub fn receive(&self, id: QueueId, filters: bool, batch: u8, wait: Duration) -> Vec<Delivery> {
        use v2::receive_message_response::Content;
        let expression = if filters { TAG } else { "*" }.to_owned();
        let receive = v2::ReceiveMessageRequest {
            group: resource(self.group),
            message_queue: queue(id),
            filter_expression: Some(v2::FilterExpression { r#type: v2::FilterType::Tag as i32, expression }),
            batch_size: batch.into(),
            invisible_duration: seconds(3600),
            long_polling_timeout: wait.try_into().ok(),
            attempt_id: Some(mq_runtime::random::u64().to_string()),
            ..Default::default()
        };
        let result = self.client.try_execute(async |mut stub| {
            let mut stream = stub.receive_message(request(receive.clone())).await?.into_inner();
            let (mut status, mut deliveries) = (None, Vec::new());
            while let Some(item) = stream.message().await? {
                match item.content {
                    Some(Content::Status(value)) => status = Some(value),
                    Some(Content::Message(message)) => {
                        let system = message.system_properties.expect("system properties");
                        deliveries.push(Delivery {
                            queue: (id.0, system.queue_id.cast_unsigned()),
                            offset: system.queue_offset.expect("an offset") as usize,
                            number: number(&message.body),
                            handle: system.receipt_handle.expect("a receipt handle"),
                        });
                    }
                    Some(Content::DeliveryTimestamp(_)) | None => {}
                }
            }
            deliveries.sort();
            Ok((status, deliveries))
        });
        match result {
            Err(status) if status.code() == v2::Code::MessageNotFound => Vec::new(),
            result => result.expect("failed to receive"),
        }
    }

    pub fn ack(&self, number: u64, handle: &str) {
        let result = self.client.try_execute(async |mut stub| {
            let (message_id, receipt_handle) = (format!("{number:032X}"), handle.to_owned());
            let entries = vec![v2::AckMessageEntry { message_id, receipt_handle, lite_topic: None }];
            let ack = v2::AckMessageRequest { group: resource(self.group), topic: resource(TOPIC), entries };
            Ok((stub.ack_message(request(ack)).await?.into_inner().status, ()))
        });
        result.expect("failed to acknowledge");
    }

    pub fn dead_letter(&self, number: u64, handle: &str) {
        self.client.dead_letter(self.group, TOPIC, handle, &format!("{number:032X}"));
    }

    /// Returns the group's first unacknowledged offset, if it has one.
    pub fn offset(&self, id: QueueId) -> Option<usize> {
        let result = self.client.try_execute(async |mut stub| {
            let get = v2::GetOffsetRequest { group: resource(self.group), message_queue: queue(id) };
            let response = stub.get_offset(request(get)).await?.into_inner();
            Ok((response.status, response.offset))
        });
        match result {
            Err(status) if status.code() == v2::Code::OffsetNotFound => None,
            result => result.expect("failed to get the offset").try_into().ok(),
        }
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
