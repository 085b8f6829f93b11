//! The simple consumer, which polls for messages and acknowledges them explicitly.

mod ack;
mod receive;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mq_protocol::{headers, names, v2};
use tokio::time::Instant;

use crate::client::{Client, in_range, millis, timeout_in_range};
use crate::core::Core;
use crate::error::{AckError, Cause, ConfigError, ReceiveError};
use crate::leader_request::MessagingClient;
use crate::message::{FilterExpression, MessageView};
use crate::response::status_of;
use ack::AckKind;
use receive::Receive;

/// Maximum number of messages returned by one receive.
pub const RECEIVE_BATCH_MAX: usize = 32;
/// Upper bound of the brokers' configurable limit on the invisible duration. Brokers enforce their own limit.
const INVISIBLE_MS_MAX: u64 = 7 * 86_400_000;
/// How long a receive may exceed its long-polling time.
const RECEIVE_MARGIN: Duration = Duration::from_secs(3);
/// Maximum long-polling time per source when there are several topics or broker groups.
const POLL_SLICE: Duration = Duration::from_millis(500);

/// Builder for a [`SimpleConsumer`].
#[derive(Debug, Clone)]
pub struct SimpleConsumerBuilder {
    client: Client,
    namespace: String,
    group: String,
    subscriptions: Vec<(String, FilterExpression)>,
    timeout: Duration,
}

/// Receives messages as a member of a consumer group. Cheap to clone.
///
/// A message that is not acknowledged within its invisible duration is redelivered to any consumer of the
/// group, with a higher delivery attempt.
#[derive(Debug, Clone)]
pub struct SimpleConsumer {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    core: Arc<Core>,
    group: v2::Resource,
    subscriptions: Vec<(v2::Resource, FilterExpression)>,
    timeout: Duration,
    cursor: AtomicUsize,
}

impl SimpleConsumerBuilder {
    pub(crate) fn new(client: Client, group: String) -> Self {
        Self {
            client,
            namespace: String::new(),
            group,
            subscriptions: Vec::new(),
            timeout: Duration::from_secs(10),
        }
    }

    /// Sets the namespace of the consumer group and its topics.
    #[must_use]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Subscribes to a topic. Multiple topics are polled round-robin.
    #[must_use]
    pub fn subscribe(mut self, topic: impl Into<String>, filter: FilterExpression) -> Self {
        self.subscriptions.push((topic.into(), filter));
        self
    }

    /// Sets the timeout of an ack or a change of invisible duration, including retries. Defaults to 10 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Validates the settings and builds the consumer.
    pub fn build(self) -> Result<SimpleConsumer, ConfigError> {
        names::namespace(&self.namespace)?;
        names::group(&self.group)?;
        if self.subscriptions.is_empty() {
            return Err(ConfigError::NoSubscription);
        }
        timeout_in_range("timeout in ms", self.timeout)?;
        let mut subscriptions = Vec::with_capacity(self.subscriptions.len());
        for (topic, filter) in self.subscriptions {
            names::topic(&topic)?;
            let topic = v2::Resource { resource_namespace: self.namespace.clone(), name: topic };
            subscriptions.push((topic, filter));
        }
        Ok(SimpleConsumer {
            shared: Arc::new(Shared {
                core: self.client.core,
                group: v2::Resource { resource_namespace: self.namespace, name: self.group },
                subscriptions,
                timeout: self.timeout,
                cursor: AtomicUsize::new(0),
            }),
        })
    }
}

impl SimpleConsumer {
    /// Waits up to `wait` for messages and returns at most `max`, or an empty list if none arrive. The broker
    /// hides them from other consumers for the `invisible` duration.
    ///
    /// Returns within `wait` + 3 s. After an error, messages that were in transit are redelivered later.
    pub async fn receive(
        &self,
        max: usize,
        invisible: Duration,
        wait: Duration,
    ) -> Result<Vec<MessageView>, ReceiveError> {
        in_range("receive batch size", max as u64, 1, RECEIVE_BATCH_MAX as u64)?;
        in_range("invisible duration in ms", millis(invisible), 1, INVISIBLE_MS_MAX)?;
        in_range("wait in ms", millis(wait), 0, 3_600_000)?;
        let shared = &self.shared;
        let poll_end = Instant::now() + wait;
        let deadline = poll_end + RECEIVE_MARGIN;
        let mut first_round = true;
        loop {
            let sources = shared.sources(deadline).await?;
            let start = shared.cursor.fetch_add(1, Ordering::Relaxed);
            for index in 0..sources.len() {
                let (topic, filter, group) = &sources[start.wrapping_add(index) % sources.len()];
                let remaining = poll_end.saturating_duration_since(Instant::now());
                let poll = match (sources.len(), first_round) {
                    (1, _) => remaining,
                    (_, true) => Duration::ZERO,
                    (_, false) => remaining.min(POLL_SLICE),
                };
                let request = Receive { topic, filter, group, max, invisible };
                let messages = shared.receive_from(&request, Instant::now() + poll, deadline).await?;
                if !messages.is_empty() {
                    return Ok(messages);
                }
            }
            if Instant::now() >= poll_end {
                return Ok(Vec::new());
            }
            first_round = false;
        }
    }

    /// Acknowledges a message, so that it is not delivered again.
    pub async fn ack(&self, message: &MessageView) -> Result<(), AckError> {
        let mut outcomes = self.ack_all(std::slice::from_ref(message)).await;
        outcomes.pop().unwrap_or(Err(AckError::Unknown(Cause::Closed)))
    }

    /// Acknowledges messages, batched by topic and broker group. Returns one result per message, in order.
    pub async fn ack_all(&self, messages: &[MessageView]) -> Vec<Result<(), AckError>> {
        let mut outcomes = vec![Err(AckError::Unknown(Cause::Closed)); messages.len()];
        let mut requests: Vec<Vec<usize>> = Vec::new();
        for index in 0..messages.len() {
            let same = |other: &usize| {
                messages[*other].resource() == messages[index].resource()
                    && messages[*other].broker_group() == messages[index].broker_group()
            };
            let open = requests
                .iter_mut()
                .find(|request| request.len() < RECEIVE_BATCH_MAX && request.first().is_some_and(same));
            match open {
                Some(request) => request.push(index),
                None => requests.push(vec![index]),
            }
        }
        let responses = requests.iter().map(|indexes| async move {
            let batch: Vec<_> = indexes.iter().map(|index| &messages[*index]).collect();
            (indexes, self.shared.ack(&batch).await)
        });
        for (indexes, response) in futures::future::join_all(responses).await {
            for (index, outcome) in indexes.iter().zip(response) {
                outcomes[*index] = outcome;
            }
        }
        outcomes
    }

    /// Sets a delivery's invisible duration, measured from now. Returns it with its new receipt handle.
    ///
    /// After [`AckError::Unknown`], the handle may have been replaced by one that the client never received.
    /// The message is then redelivered after the new duration.
    pub async fn change_invisible(
        &self,
        message: &MessageView,
        invisible: Duration,
    ) -> Result<MessageView, AckError> {
        in_range("invisible duration in ms", millis(invisible), 0, INVISIBLE_MS_MAX)?;
        let shared = &self.shared;
        let topic = message.resource().cloned().unwrap_or_default();
        let body = v2::ChangeInvisibleDurationRequest {
            group: Some(shared.group.clone()),
            topic: Some(topic.clone()),
            receipt_handle: message.receipt_handle().to_owned(),
            invisible_duration: Some(duration(invisible)),
            message_id: message.message_id().to_owned(),
            ..Default::default()
        };
        let group = shared.core.routes.group(message.broker_group());
        let key = mq_runtime::random::u64().max(1).to_string();
        let rpc = |mut client: MessagingClient, time| {
            let mut request = leader_only_request(&shared.core, body.clone(), time);
            crate::identity::put(request.metadata_mut(), headers::CALL_KEY, &key);
            async move { client.change_invisible_duration(request).await }
        };
        let codes =
            |response: &v2::ChangeInvisibleDurationResponse| vec![status_of(response.status.as_ref())];
        let (response, outcomes) = shared.settle(AckKind::Change, &group, &topic, 1, rpc, codes).await?;
        outcomes.into_iter().next().unwrap_or(Err(AckError::Unknown(Cause::Closed)))?;
        Ok(message.with_receipt_handle(response.receipt_handle))
    }

    /// Notifies the brokers that this consumer is leaving. Unacknowledged messages stay invisible as before.
    pub async fn close(&self) {
        let shared = &self.shared;
        let timeout = Duration::from_secs(1);
        for (topic, _) in &shared.subscriptions {
            let Ok(route) = shared.core.route(topic, Instant::now() + timeout).await else { continue };
            for leader in route.readable().filter_map(|group| group.leader()) {
                let body = v2::NotifyClientTerminationRequest { group: Some(shared.group.clone()) };
                let notify = |channel, request| async move {
                    shared.core.messaging(channel).notify_client_termination(request).await
                };
                // Best effort: the broker also expires silent clients.
                let _ = shared.core.unary(&leader.address, timeout, body, notify).await;
            }
        }
    }
}

/// Builds a request that followers must redirect instead of forwarding.
fn leader_only_request<T>(core: &Core, body: T, time: Duration) -> tonic::Request<T> {
    let mut request = core.identity.request(body, time);
    crate::identity::put(request.metadata_mut(), headers::NO_FORWARD, "1");
    request
}

fn duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(duration.subsec_nanos()).unwrap_or(0),
    }
}
