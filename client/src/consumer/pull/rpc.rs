//! The requests of a pull consumer, all of which are safe to retry.

use std::time::{Duration, UNIX_EPOCH};

use mq_protocol::cluster::queue_sharing_client::QueueSharingClient;
use mq_protocol::cluster::{AdminResult, QueueMember, QueuePosition, SyncQueuesRequest, SyncQueuesResponse};
use mq_protocol::v2;
use tokio::time::Instant;

use super::SeekTo;
use crate::client::{in_range, millis};
use crate::consumer::receive::{RECEIVE_MARGIN, Source, filter_to_wire};
use crate::consumer::{Shared, duration};
use crate::error::ReceiveError;
use crate::leader_request::{Hop, MessagingClient, RetryPolicy};
use crate::message::MessageView;
use crate::response::{code, status_of};

/// Maximum messages per pull. A broker may return fewer.
const BATCH_MAX: i32 = 128;
const LONG_POLL: Duration = Duration::from_secs(15);
/// The end of the year 9999, which is the limit of a protobuf timestamp.
const UNIX_MS_MAX: u64 = 253_402_300_799_999;

/// The messages of one pull.
#[derive(Debug)]
pub(super) struct Pulled {
    pub(super) messages: std::vec::IntoIter<MessageView>,
    /// Also accounts for the messages that the filter skipped.
    pub(super) next_offset: u64,
}

#[derive(Default)]
struct PullResponse {
    status: Option<v2::Status>,
    messages: Vec<v2::Message>,
    next_offset: Option<u64>,
}

impl Shared {
    pub(super) async fn sync_queues(
        &self,
        source: &Source,
        commits: Vec<QueuePosition>,
        member: Option<QueueMember>,
        subscribe: bool,
        deadline: Instant,
    ) -> Result<SyncQueuesResponse, ReceiveError> {
        let body = SyncQueuesRequest {
            broker_group: source.group.name.clone(),
            namespace: source.topic.resource_namespace.clone(),
            consumer_group: self.group.name.clone(),
            topic: source.topic.name.clone(),
            commits,
            member,
            subscribe,
        };
        let rpc = |channel, hop: Hop| {
            let request = hop.request(&self.core, body.clone());
            async move {
                match QueueSharingClient::new(channel).sync_queues(request).await {
                    Err(status) if status.code() == tonic::Code::Unimplemented => {
                        let message = "the broker's release does not support this pull consumer".to_owned();
                        let result = Some(AdminResult {
                            code: v2::Code::NotImplemented.into(),
                            message,
                            changed: false,
                        });
                        Ok(tonic::Response::new(SyncQueuesResponse { result, ..Default::default() }))
                    }
                    response => response,
                }
            }
        };
        let status = |response: &SyncQueuesResponse| {
            let result = response.result.clone().unwrap_or_default();
            (result.code, result.message)
        };
        self.call(source, deadline, RetryPolicy::WRITE, rpc, status).await
    }

    /// Sets the consumer group's offset unconditionally.
    pub(super) async fn set_offset(
        &self,
        source: &Source,
        queue: u32,
        offset: u64,
        deadline: Instant,
    ) -> Result<(), ReceiveError> {
        let body = v2::UpdateOffsetRequest {
            group: Some(self.group.clone()),
            message_queue: Some(wire_queue(source, queue)),
            offset: offset.try_into().unwrap_or(i64::MAX),
        };
        let rpc = |channel, hop: Hop| {
            let (mut client, request) = (self.core.messaging(channel), hop.request(&self.core, body.clone()));
            async move { client.update_offset(request).await }
        };
        let status = |response: &v2::UpdateOffsetResponse| status_of(response.status.as_ref());
        self.call(source, deadline, RetryPolicy::WRITE, rpc, status).await.map(drop)
    }

    pub(super) async fn find_offset(
        &self,
        source: &Source,
        queue: u32,
        to: SeekTo,
    ) -> Result<u64, ReceiveError> {
        let (policy, timestamp) = match to {
            SeekTo::Offset(offset) => return Ok(offset),
            SeekTo::Beginning => (v2::QueryOffsetPolicy::Beginning, None),
            SeekTo::End => (v2::QueryOffsetPolicy::End, None),
            SeekTo::Time(time) => {
                let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
                in_range("Unix time in ms", millis(since_epoch), 0, UNIX_MS_MAX)?;
                (v2::QueryOffsetPolicy::Timestamp, Some((UNIX_EPOCH + since_epoch).into()))
            }
        };
        let body = v2::QueryOffsetRequest {
            message_queue: Some(wire_queue(source, queue)),
            query_offset_policy: policy.into(),
            timestamp,
        };
        let rpc = |channel, hop: Hop| {
            let (mut client, request) = (self.core.messaging(channel), hop.request(&self.core, body.clone()));
            async move { client.query_offset(request).await }
        };
        let status = |response: &v2::QueryOffsetResponse| status_of(response.status.as_ref());
        let response = self.call(source, self.deadline(), RetryPolicy::WRITE, rpc, status).await?;
        Ok(response.offset.try_into().unwrap_or(0))
    }

    /// Long-polls a queue. If it does not contain `offset`, the result names the nearest offset that it does.
    pub(super) async fn pull(
        &self,
        source: &Source,
        queue: u32,
        offset: u64,
    ) -> Result<Pulled, ReceiveError> {
        let poll_end = Instant::now() + LONG_POLL;
        let rpc = |channel, hop: Hop| {
            let body = v2::PullMessageRequest {
                group: Some(self.group.clone()),
                message_queue: Some(wire_queue(source, queue)),
                offset: offset.try_into().unwrap_or(i64::MAX),
                batch_size: BATCH_MAX,
                filter_expression: Some(filter_to_wire(&source.filter)),
                long_polling_timeout: Some(duration(poll_end.saturating_duration_since(Instant::now()))),
            };
            collect(self.core.messaging(channel), hop.request(&self.core, body))
        };
        let status = |response: &PullResponse| match status_of(response.status.as_ref()) {
            (code::MESSAGE_NOT_FOUND, text) => (code::OK, text),
            (illegal, text)
                if illegal == v2::Code::IllegalOffset as i32 && response.next_offset.is_some() =>
            {
                let (topic, broker_group) = (&source.topic.name, &source.group.name);
                tracing::warn!(topic, broker_group, queue, error = text, "the position is outside the queue");
                (code::OK, text)
            }
            status => status,
        };
        let policy =
            RetryPolicy { attempt: LONG_POLL + RECEIVE_MARGIN, probe_after: LONG_POLL + RECEIVE_MARGIN / 3 };
        let response = self.call(source, poll_end + RECEIVE_MARGIN, policy, rpc, status).await?;
        let view = |message| MessageView::new(message, &source.group.name);
        let messages: Vec<_> = response.messages.into_iter().map(view).collect();
        let after_last = messages.last().map_or(offset, |last| last.queue_offset() + 1);
        Ok(Pulled { messages: messages.into_iter(), next_offset: response.next_offset.unwrap_or(after_last) })
    }
}

fn wire_queue(source: &Source, queue: u32) -> v2::MessageQueue {
    v2::MessageQueue {
        topic: Some(source.topic.clone()),
        id: queue.try_into().unwrap_or(i32::MAX),
        broker: Some(v2::Broker { name: source.group.name.clone(), ..Default::default() }),
        ..Default::default()
    }
}

async fn collect(
    mut client: MessagingClient,
    request: tonic::Request<v2::PullMessageRequest>,
) -> Result<tonic::Response<PullResponse>, tonic::Status> {
    use v2::pull_message_response::Content;
    let (metadata, mut stream, extensions) = client.pull_message(request).await?.into_parts();
    let mut response = PullResponse::default();
    while let Some(part) = stream.message().await? {
        match part.content {
            Some(Content::Status(status)) => response.status = Some(status),
            Some(Content::Message(_)) if response.messages.len() >= BATCH_MAX as usize => {
                return Err(tonic::Status::out_of_range(
                    "the response has more messages than were requested",
                ));
            }
            Some(Content::Message(message)) => response.messages.push(message),
            Some(Content::NextOffset(offset)) => response.next_offset = offset.try_into().ok(),
            None => {}
        }
    }
    Ok(tonic::Response::from_parts(metadata, response, extensions))
}
