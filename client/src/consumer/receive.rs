//! Long-polls the leader of one broker group for messages.

use std::sync::Arc;
use std::time::Duration;

use mq_protocol::token::ReceiptHandle;
use mq_protocol::v2;
use tokio::time::Instant;

use super::{Origin, Shared, duration};
use crate::broker_group::BrokerGroup;
use crate::error::{Cause, ReceiveError};
use crate::leader_request::{Hop, LeaderRequest, MessagingClient, RetryPolicy};
use crate::message::{FilterExpression, MessageView};
use crate::response::{code, status_of};

/// How long a receive may exceed its long-polling time.
pub(super) const RECEIVE_MARGIN: Duration = Duration::from_secs(3);

/// One broker group's copy of a subscribed topic.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) topic: v2::Resource,
    pub(super) filter: FilterExpression,
    pub(super) group: Arc<BrokerGroup>,
}

impl Source {
    pub(super) fn origin(&self) -> Origin {
        Origin { topic: self.topic.clone(), broker_group: self.group.name.clone() }
    }
}

pub(super) struct Receive {
    pub(super) source: Source,
    pub(super) max: usize,
    pub(super) invisible: Duration,
    /// How long to wait for a response before probing for a new leader.
    pub(super) probe_after: Duration,
}

/// The messages of one response, which are all from one broker group.
pub(super) struct Batch {
    pub(super) messages: Vec<MessageView>,
    /// When the request was sent. The invisible duration began no earlier.
    pub(super) requested_at: Instant,
}

#[derive(Debug)]
struct Received {
    status: Option<v2::Status>,
    messages: Vec<v2::Message>,
    requested_at: Instant,
}

impl Received {
    /// Delivered messages count as success whatever the status, and so does an empty queue.
    fn status(&self) -> (i32, String) {
        let (code, text) = status_of(self.status.as_ref());
        (if !self.messages.is_empty() || code == code::MESSAGE_NOT_FOUND { code::OK } else { code }, text)
    }
}

impl Shared {
    /// Returns every readable broker group of every subscribed topic.
    pub(super) async fn sources(&self, deadline: Instant) -> Result<Vec<Source>, ReceiveError> {
        let mut sources = Vec::new();
        for (topic, filter) in &self.subscriptions {
            sources.extend(self.sources_of(topic, filter, deadline).await?);
        }
        if sources.is_empty() {
            return Err(unreadable(self.subscriptions.first().map_or("", |(topic, _)| &topic.name)));
        }
        Ok(sources)
    }

    /// Returns the readable broker groups of one topic.
    pub(super) async fn sources_of(
        &self,
        topic: &v2::Resource,
        filter: &FilterExpression,
        deadline: Instant,
    ) -> Result<Vec<Source>, ReceiveError> {
        let route = self.core.route(topic, deadline).await.map_err(|cause| match cause {
            Cause::Status { .. } => ReceiveError::Refused(cause),
            cause => ReceiveError::Unavailable(cause),
        })?;
        let source = |group| Source { topic: topic.clone(), filter: filter.clone(), group };
        Ok(route.readable().cloned().map(source).collect())
    }

    /// Polls until `poll_end`. No attempt starts after `retry_end`, and none is awaited after `deadline`.
    pub(super) async fn receive_from(
        &self,
        receive: &Receive,
        poll_end: Instant,
        retry_end: Instant,
        deadline: Instant,
    ) -> Result<Batch, ReceiveError> {
        let Source { topic, group, .. } = &receive.source;
        let attempt = deadline.saturating_duration_since(Instant::now());
        let policy = RetryPolicy { attempt, probe_after: receive.probe_after };
        let rpc = |channel, hop: Hop| {
            let poll = poll_end.saturating_duration_since(Instant::now());
            let request = hop.request(&self.core, self.receive_request(receive, poll));
            collect(self.core.messaging(channel), request, receive.max)
        };
        let request = LeaderRequest::new(&self.core, group, topic);
        let received = request.retry(retry_end, deadline, policy, rpc, Received::status).await?;
        Ok(Batch { messages: views(received.messages, &group.name), requested_at: received.requested_at })
    }

    fn receive_request(&self, receive: &Receive, poll: Duration) -> v2::ReceiveMessageRequest {
        let Source { topic, filter, group } = &receive.source;
        v2::ReceiveMessageRequest {
            group: Some(self.group.clone()),
            message_queue: Some(v2::MessageQueue {
                topic: Some(topic.clone()),
                id: -1,
                permission: v2::Permission::ReadWrite.into(),
                broker: Some(v2::Broker { name: group.name.clone(), id: 0, endpoints: None }),
                accept_message_types: vec![v2::MessageType::Normal.into()],
            }),
            filter_expression: Some(filter_to_wire(filter)),
            batch_size: i32::try_from(receive.max).unwrap_or(i32::MAX),
            invisible_duration: Some(duration(receive.invisible)),
            auto_renew: false,
            long_polling_timeout: Some(duration(poll)),
            attempt_id: None,
        }
    }
}

pub(super) fn filter_to_wire(filter: &FilterExpression) -> v2::FilterExpression {
    v2::FilterExpression { r#type: filter.kind.into(), expression: filter.expression.clone() }
}

pub(super) fn unreadable(topic: &str) -> ReceiveError {
    let reason = "the topic has no readable queue".to_owned();
    ReceiveError::Refused(Cause::NoRoute { topic: topic.to_owned(), reason })
}

/// Wraps messages. A broker may serve a receive from any of the topic's broker groups; a receipt handle tells which.
fn views(messages: Vec<v2::Message>, polled: &str) -> Vec<MessageView> {
    let handle =
        messages.first().and_then(|first| first.system_properties.as_ref()?.receipt_handle.as_deref());
    let handle = handle.and_then(|handle| ReceiptHandle::decode(handle).ok());
    let broker_group = handle.as_ref().map_or(polled, |handle| &handle.broker_group);
    messages.into_iter().map(|message| MessageView::new(message, broker_group)).collect()
}

/// Reads a response stream to its end. If the stream fails, messages that already arrived are still returned.
async fn collect(
    mut client: MessagingClient,
    request: tonic::Request<v2::ReceiveMessageRequest>,
    max: usize,
) -> Result<tonic::Response<Received>, tonic::Status> {
    use v2::receive_message_response::Content;
    let mut received = Received { status: None, messages: Vec::new(), requested_at: Instant::now() };
    let (metadata, mut stream, extensions) = client.receive_message(request).await?.into_parts();
    loop {
        let content = match stream.message().await {
            Ok(Some(part)) => part.content,
            Ok(None) => break,
            Err(_) if !received.messages.is_empty() => break,
            Err(status) => return Err(status),
        };
        match content {
            Some(Content::Status(status)) => received.status = Some(status),
            Some(Content::Message(message)) if received.messages.len() < max => {
                received.messages.push(message)
            }
            _ => {}
        }
    }
    Ok(tonic::Response::from_parts(metadata, received, extensions))
}
