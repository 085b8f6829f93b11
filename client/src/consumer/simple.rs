//! The simple consumer, which polls for messages and acknowledges them explicitly.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::ack::{Reply, Settled, Settlement};
use super::{INVISIBLE_MS_MAX, Origin, Settings, Shared, common_options};
use crate::client::{Client, in_range, millis};
use crate::error::{AckError, Cause, ConfigError, ReceiveError};
use crate::message::MessageView;

/// Maximum number of messages returned by one receive.
pub const RECEIVE_BATCH_MAX: usize = 32;

/// Builder for a [`SimpleConsumer`].
#[derive(Debug, Clone)]
pub struct SimpleConsumerBuilder {
    settings: Settings,
}

/// Receives messages as a member of a consumer group. Cheap to clone.
///
/// A message that is not acknowledged within its invisible duration is redelivered to any consumer of the
/// group, with a higher delivery attempt. Multiple topics are polled round-robin.
#[derive(Debug, Clone)]
pub struct SimpleConsumer {
    shared: Arc<Shared>,
}

impl SimpleConsumerBuilder {
    pub(crate) fn new(client: Client, group: String) -> Self {
        Self { settings: Settings::new(client, group) }
    }

    common_options!();

    /// Validates the settings and builds the consumer.
    pub fn build(self) -> Result<SimpleConsumer, ConfigError> {
        Ok(SimpleConsumer { shared: self.settings.build()? })
    }
}

impl SimpleConsumer {
    /// Waits up to `wait` for messages and returns at most `max`, or an empty list if none arrive. The broker
    /// hides them from other consumers for the `invisible` duration.
    ///
    /// Returns within `wait` + 3 s. After an error, messages that were in transit are redelivered later. A broker
    /// group that is unavailable is skipped as long as another one responds.
    pub async fn receive(
        &self,
        max: usize,
        invisible: Duration,
        wait: Duration,
    ) -> Result<Vec<MessageView>, ReceiveError> {
        in_range("receive batch size", max as u64, 1, RECEIVE_BATCH_MAX as u64)?;
        in_range("invisible duration in ms", millis(invisible), 1, INVISIBLE_MS_MAX)?;
        in_range("wait in ms", millis(wait), 0, 3_600_000)?;
        let messages = self.shared.sweep(max, invisible, wait).await?;
        messages.iter().for_each(|message| self.shared.on_receive(message));
        Ok(messages)
    }

    /// Acknowledges a message, so that it is not delivered again. Concurrent calls share requests.
    pub async fn ack(&self, message: &MessageView) -> Result<(), AckError> {
        let mut outcomes = self.ack_all(std::slice::from_ref(message)).await;
        outcomes.pop().unwrap_or(Err(AckError::Unknown(Cause::Closed)))
    }

    /// Acknowledges messages, batched by topic and broker group. Returns one result per message, in order.
    pub async fn ack_all(&self, messages: &[MessageView]) -> Vec<Result<(), AckError>> {
        let ack = |message: &MessageView| {
            let (reply, settled) = Reply::new(&self.shared, message, Settlement::Ack);
            ((Arc::new(Origin::of(message)), message.receipt_handle().to_owned(), reply), settled)
        };
        let (acks, results): (Vec<_>, Vec<Settled>) = messages.iter().map(ack).unzip();
        self.shared.queue_acks(acks);
        let mut outcomes = Vec::with_capacity(results.len());
        for result in results {
            outcomes.push(result.await);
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
        self.shared.change_invisible(message, invisible).await
    }

    /// Notifies the brokers that this consumer is leaving. Unacknowledged messages stay invisible as before.
    ///
    /// First waits up to 3 s for polls that still run in the background, and makes their messages visible again.
    pub async fn close(&self) {
        // Best effort throughout: the broker also redelivers messages and expires silent clients.
        let unreturned = self.shared.sweep.finish().await;
        let release = unreturned.iter().map(|message| self.change_invisible(message, Duration::ZERO));
        let _ = tokio::time::timeout(Duration::from_secs(1), join_all(release)).await;
        self.shared.leave().await;
    }
}
