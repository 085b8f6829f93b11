//! A single-node client without retries, so that one request is one operation.
//!
//! An operation is `fail` only after a connection failure or a typed rejection issued before proposing. Any
//! other error is indeterminate.

pub mod admin;
mod connector;
pub mod consumers;
pub(crate) mod metrics;
pub(crate) mod names;
pub mod pending;
pub mod remoting;
mod send;
mod target;
pub(crate) mod topics;
pub(crate) mod wire;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::token::ReceiptHandle;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::v2::{self, AckMessageEntry, AckMessageRequest, ReceiveMessageRequest};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status};

use crate::history::queues;
use crate::history::record::{Cause, Delivery};
pub use connector::{Channel, Connector, Connectors};
pub use send::{Outgoing, Receipt};
pub use target::Target;

/// Timeout of a request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Long-polling timeout of a receive.
pub const POLL: Duration = Duration::from_millis(1_000);
/// An empty poll may return this much early.
const POLL_SLACK: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const OK: i32 = 20_000;
const MESSAGE_NOT_FOUND: i32 = 40_401;

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request definitely had no effect.
    #[error("{}: {}", .0.code, .0.msg)]
    Fail(Cause),
    /// The request may have taken effect.
    #[error("{}: {} (outcome unknown)", .0.code, .0.msg)]
    Unknown(Cause),
}

impl RequestError {
    /// Marks the failure as definite, for requests without side effects.
    pub(crate) fn into_definite(self) -> Self {
        match self {
            Self::Unknown(cause) | Self::Fail(cause) => Self::Fail(cause),
        }
    }

    /// Creates an error for a request that was never sent.
    pub fn connect(problem: impl ToString) -> Self {
        Self::Fail(Cause { code: "connect".into(), msg: problem.to_string() })
    }

    /// Wraps a transport error. It is indeterminate, because the connection was established earlier.
    pub(crate) fn broken(status: &Status) -> Self {
        let code = format!("grpc-{}", i32::from(status.code()));
        Self::Unknown(Cause { code, msg: status.message().to_owned() })
    }

    fn timed_out() -> Self {
        let msg = format!("no response within {} ms", REQUEST_TIMEOUT.as_millis());
        Self::Unknown(Cause { code: "deadline".into(), msg })
    }

    /// Classifies a status. Only 50002, 501xx, 505xx and 4xxxx other than 40800 are definite failures.
    pub(crate) fn from_status(status: Option<&v2::Status>) -> Self {
        let (code, msg) = status.map_or((0, String::new()), |status| (status.code, status.message.clone()));
        let cause = Cause { code: code.to_string(), msg };
        match code {
            40_800 => Self::Unknown(cause),
            40_000..=49_999 | 50_002 | 50_100..=50_199 | 50_500..=50_599 => Self::Fail(cause),
            _ => Self::Unknown(cause),
        }
    }
}

/// A delivered message and its receipt handle.
#[derive(Debug, Clone)]
pub struct ReceivedMessage {
    /// The delivery as recorded in the history.
    pub delivery: Delivery,
    /// Receipt handle.
    pub handle: String,
    /// Message id, required by the ack.
    pub message_id: String,
}

/// The response to a receive.
#[derive(Debug, Clone, Default)]
pub struct ReceiveResponse {
    /// Delivered messages.
    pub messages: Vec<ReceivedMessage>,
    /// Whether the response may omit leased messages, as happens when the leader fails mid-request.
    pub truncated: bool,
}

/// A connection of one client to one node.
#[derive(Debug, Clone)]
pub struct Session {
    pub(crate) client: MessagingServiceClient<Channel>,
    client_id: AsciiMetadataValue,
    remoting: Option<Arc<wire::producer::Producer>>,
    pop: Option<Arc<wire::pop::PopConsumer>>,
    target: Target,
}

impl Session {
    /// Connects. A failure means that nothing was sent.
    pub async fn connect(address: &str, client_id: &str, target: &Target) -> Result<Self, RequestError> {
        let channel = target.connectors.user.connect(address).await?;
        let remoting = wire::producer::Producer::new(address, client_id, target).map(Arc::new);
        let pop = wire::pop::PopConsumer::new(address, client_id, target).map(Arc::new);
        let client_id = client_id.parse().map_err(|_| RequestError::connect("client id is not ASCII"))?;
        Ok(Self {
            client: MessagingServiceClient::new(channel),
            client_id,
            remoting,
            pop,
            target: target.clone(),
        })
    }

    /// Returns a session for another topic on the same connection.
    pub(crate) fn with_target(&self, target: Target) -> Self {
        Self { target, remoting: None, pop: None, ..self.clone() }
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(mq_protocol::headers::CLIENT_ID, self.client_id.clone());
        request.set_timeout(REQUEST_TIMEOUT);
        request
    }

    pub(crate) fn topic(&self) -> v2::Resource {
        resource(&self.target.topic)
    }

    /// Receives messages as a simple consumer that has reached `broker_group` in its rotation. They may come
    /// from any broker group. An empty poll is a success.
    pub async fn receive(
        &mut self,
        group: &str,
        broker_group: &str,
        batch: u32,
        invisible: Duration,
    ) -> Result<ReceiveResponse, RequestError> {
        self.receive_attempt(group, broker_group, batch, invisible, None).await
    }

    /// Like [`Self::receive`]. With an attempt id, the messages come from `broker_group`.
    pub async fn receive_attempt(
        &mut self,
        group: &str,
        broker_group: &str,
        batch: u32,
        invisible: Duration,
        attempt_id: Option<&str>,
    ) -> Result<ReceiveResponse, RequestError> {
        let queue = v2::MessageQueue {
            topic: Some(self.topic()),
            id: -1,
            permission: v2::Permission::ReadWrite.into(),
            broker: Some(v2::Broker { name: broker_group.to_owned(), id: 0, endpoints: None }),
            accept_message_types: Vec::new(),
        };
        let filter = v2::FilterExpression { r#type: v2::FilterType::Tag.into(), expression: "*".into() };
        let request = self.request(ReceiveMessageRequest {
            group: Some(resource(group)),
            message_queue: Some(queue),
            filter_expression: Some(filter),
            batch_size: i32::try_from(batch).unwrap_or(i32::MAX),
            invisible_duration: Some(duration(invisible)),
            long_polling_timeout: Some(duration(POLL)),
            attempt_id: attempt_id.map(str::to_owned),
            ..Default::default()
        });
        match tokio::time::timeout(REQUEST_TIMEOUT, self.read_stream(request)).await {
            Ok(result) => result,
            Err(_) => Err(RequestError::timed_out()),
        }
    }

    /// Like [`Self::receive_attempt`], over the protocol that the run gives this client.
    pub(crate) async fn receive_or_pop(
        &mut self,
        group: &str,
        broker_group: &str,
        batch: u32,
        invisible: Duration,
        attempt_id: Option<&str>,
    ) -> Result<ReceiveResponse, RequestError> {
        if let Some(consumer) = self.pop.as_ref().filter(|consumer| consumer.pops)
            && let Some(response) = consumer.pop((group, broker_group), batch, invisible, attempt_id).await?
        {
            return Ok(response);
        }
        self.receive_attempt(group, broker_group, batch, invisible, attempt_id).await
    }

    /// Returns the remoting consumer if the message was popped by one.
    fn consumer_of(&self, message: &ReceivedMessage) -> Option<&wire::pop::PopConsumer> {
        self.pop.as_deref().filter(|_| wire::pop::is_handle(&message.handle))
    }

    async fn read_stream(
        &mut self,
        request: Request<ReceiveMessageRequest>,
    ) -> Result<ReceiveResponse, RequestError> {
        use v2::receive_message_response::Content;
        let began = Instant::now();
        let response =
            self.client.receive_message(request).await.map_err(|status| RequestError::broken(&status))?;
        let mut stream = response.into_inner();
        let (mut messages, mut status, mut complete) = (Vec::new(), None, false);
        while let Some(item) = stream.message().await.map_err(|status| RequestError::broken(&status))? {
            match item.content {
                Some(Content::Status(received)) => status = Some(received),
                Some(Content::Message(message)) => messages.push(parse_delivery(message, &self.target)),
                Some(Content::DeliveryTimestamp(_)) => complete = true,
                None => {}
            }
        }
        match status {
            Some(status) if status.code == MESSAGE_NOT_FOUND && !complete => {
                Err(RequestError::Unknown(Cause { code: status.code.to_string(), msg: status.message }))
            }
            Some(status) if status.code == OK || status.code == MESSAGE_NOT_FOUND => {
                let early = messages.is_empty() && began.elapsed() + POLL_SLACK < POLL;
                Ok(ReceiveResponse { messages, truncated: early || !complete })
            }
            other => Err(RequestError::from_status(other.as_ref())),
        }
    }

    /// Acknowledges a delivery.
    pub async fn ack(&mut self, group: &str, message: &ReceivedMessage) -> Result<(), RequestError> {
        if let Some(consumer) = self.consumer_of(message) {
            return consumer.settle(group, &message.handle, None).await;
        }
        let entry = AckMessageEntry {
            message_id: message.message_id.clone(),
            receipt_handle: message.handle.clone(),
            ..Default::default()
        };
        let request = self.request(AckMessageRequest {
            group: Some(resource(group)),
            topic: Some(self.topic()),
            entries: vec![entry],
        });
        let response = with_timeout(self.client.ack_message(request)).await?;
        check(response.status.as_ref())?;
        check(response.entries.first().and_then(|entry| entry.status.as_ref()))
    }
}

pub(crate) async fn with_timeout<T>(
    request: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, RequestError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(RequestError::broken(&status)),
        Err(_) => Err(RequestError::timed_out()),
    }
}

pub(crate) fn check(status: Option<&v2::Status>) -> Result<(), RequestError> {
    match status {
        Some(status) if status.code == OK => Ok(()),
        other => Err(RequestError::from_status(other)),
    }
}

fn parse_delivery(message: v2::Message, target: &Target) -> ReceivedMessage {
    let seen = wire::Seen::from_grpc(message);
    let (mid, intact) = seen.verify(target.is_varied());
    let queue = ReceiptHandle::decode(&seen.handle)
        .map_or(queues::FOREIGN, |handle| target.queue_in(&handle.broker_group, seen.queue));
    let delivery = Delivery { mid, queue, offset: seen.offset, attempt: seen.attempt, intact };
    ReceivedMessage { delivery, handle: seen.handle, message_id: seen.content.mid }
}

fn resource(name: &str) -> v2::Resource {
    v2::Resource { resource_namespace: String::new(), name: name.to_owned() }
}

pub(crate) fn duration(value: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(value.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(value.subsec_nanos()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(code: i32) -> &'static str {
        match RequestError::from_status(Some(&v2::Status { code, message: String::new() })) {
            RequestError::Fail(_) => "fail",
            RequestError::Unknown(_) => "unknown",
        }
    }

    #[test]
    fn only_rejections_before_proposing_are_definite() {
        for code in [40_000, 40_013, 40_402, 42_900, 50_002, 50_100, 50_500] {
            assert_eq!(class(code), "fail", "{code}");
        }
        for code in [0, 40_800, 50_000, 50_001, 50_400, 50_401, 60_000] {
            assert_eq!(class(code), "unknown", "{code}");
        }
    }
}
