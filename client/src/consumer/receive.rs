//! Long-polls the leader of one broker group for messages.

use std::sync::Arc;
use std::time::Duration;

use mq_protocol::v2;
use tokio::time::Instant;

use super::{Shared, duration, leader_only_request};
use crate::broker_group::BrokerGroup;
use crate::error::{Cause, ReceiveError};
use crate::leader_request::{Attempt, LeaderRequest, MessagingClient, RetryPolicy};
use crate::message::{FilterExpression, MessageView};
use crate::response::{ResponseMetadata, StatusClass, cause, code, status_of};

const PROBE_AFTER: Duration = Duration::from_secs(1);

pub(super) type Source = (v2::Resource, FilterExpression, Arc<BrokerGroup>);

pub(super) struct Receive<'a> {
    pub(super) topic: &'a v2::Resource,
    pub(super) filter: &'a FilterExpression,
    pub(super) group: &'a Arc<BrokerGroup>,
    pub(super) max: usize,
    pub(super) invisible: Duration,
}

#[derive(Debug, Default)]
struct Received {
    status: Option<v2::Status>,
    messages: Vec<v2::Message>,
}

impl Shared {
    /// Returns every readable broker group of every subscribed topic.
    pub(super) async fn sources(&self, deadline: Instant) -> Result<Vec<Source>, ReceiveError> {
        let mut sources = Vec::new();
        for (topic, filter) in &self.subscriptions {
            let route = self.core.route(topic, deadline).await.map_err(|cause| match cause {
                Cause::Status { .. } => ReceiveError::Refused(cause),
                cause => ReceiveError::Unavailable(cause),
            })?;
            sources.extend(route.readable().map(|group| (topic.clone(), filter.clone(), Arc::clone(group))));
        }
        if sources.is_empty() {
            let topic = self.subscriptions.first().map_or("", |(topic, _)| &topic.name).to_owned();
            let reason = "the topic has no readable queue".to_owned();
            return Err(ReceiveError::Refused(Cause::NoRoute { topic, reason }));
        }
        Ok(sources)
    }

    pub(super) async fn receive_from(
        &self,
        receive: &Receive<'_>,
        poll_end: Instant,
        deadline: Instant,
    ) -> Result<Vec<MessageView>, ReceiveError> {
        let mut leader_request = LeaderRequest::new(&self.core, receive.group, receive.topic);
        let mut last_error = Cause::NoLeader { broker_group: receive.group.name.clone() };
        while Instant::now() < deadline {
            let policy = RetryPolicy { attempt: deadline - Instant::now(), probe_after: PROBE_AFTER };
            let rpc = |client: MessagingClient, time: Duration| {
                let poll = poll_end.saturating_duration_since(Instant::now());
                let request = leader_only_request(&self.core, self.receive_request(receive, poll), time);
                collect(client, request, receive.max)
            };
            let response = match leader_request.attempt(deadline, policy, rpc).await {
                Attempt::Response(response) => response,
                Attempt::NotSent(cause) | Attempt::NoResponse(cause) => {
                    leader_request.before_retry(deadline, &cause).await;
                    last_error = cause;
                    continue;
                }
            };
            let metadata = ResponseMetadata::parse(response.metadata());
            let received = response.into_inner();
            let (code, text) = status_of(received.status.as_ref());
            if !received.messages.is_empty() || code == code::OK || code == code::MESSAGE_NOT_FOUND {
                let view = |message| MessageView::new(message, &receive.group.name);
                return Ok(received.messages.into_iter().map(view).collect());
            }
            last_error = cause(code, &text, &metadata);
            match StatusClass::from_code(code) {
                StatusClass::Rejected => {
                    self.core.routes.forget(receive.topic);
                    return Err(ReceiveError::Refused(last_error));
                }
                StatusClass::NotLeader if leader_request.not_leader(metadata.leader.as_ref()) => {}
                _ => leader_request.backoff(deadline).await,
            }
        }
        Err(ReceiveError::Unavailable(last_error))
    }

    fn receive_request(&self, receive: &Receive<'_>, poll: Duration) -> v2::ReceiveMessageRequest {
        v2::ReceiveMessageRequest {
            group: Some(self.group.clone()),
            message_queue: Some(v2::MessageQueue {
                topic: Some(receive.topic.clone()),
                id: -1,
                permission: v2::Permission::ReadWrite.into(),
                broker: Some(v2::Broker { name: receive.group.name.clone(), id: 0, endpoints: None }),
                accept_message_types: vec![v2::MessageType::Normal.into()],
            }),
            filter_expression: Some(v2::FilterExpression {
                r#type: receive.filter.kind.into(),
                expression: receive.filter.expression.clone(),
            }),
            batch_size: i32::try_from(receive.max).unwrap_or(i32::MAX),
            invisible_duration: Some(duration(receive.invisible)),
            auto_renew: false,
            long_polling_timeout: Some(duration(poll)),
            attempt_id: None,
        }
    }
}

/// Reads a response stream to its end. If the stream fails, messages that already arrived are still returned.
async fn collect(
    mut client: MessagingClient,
    request: tonic::Request<v2::ReceiveMessageRequest>,
    max: usize,
) -> Result<tonic::Response<Received>, tonic::Status> {
    use v2::receive_message_response::Content;
    let (metadata, mut stream, extensions) = client.receive_message(request).await?.into_parts();
    let mut received = Received::default();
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
