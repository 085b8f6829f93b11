//! Delayed sends and their recall.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mq_protocol::{token, v2};

use super::request::Settlement;
use super::{Producer, resource};
use crate::client::in_range;
use crate::error::{InvalidMessage, RequestError, SendError};
use crate::leader_request::MessagingClient;
use crate::message::{Message, Release};

/// The end of the year 9999, the latest time that the protocol can express.
const UNIX_MS_MAX: u64 = 253_402_300_799_999;

/// An acknowledged delayed message. It gets its queue offset when it becomes visible.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DelayedReceipt {
    /// The broker group that stores the message.
    pub broker_group: String,
    /// The message id.
    pub message_id: String,
    /// The argument for [`Producer::recall`].
    pub recall_handle: RecallHandle,
}

/// Identifies a delayed message. It is valid for any producer and across failovers; use `to_string` and `parse` to keep it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RecallHandle {
    topic: v2::Resource,
    broker_group: String,
    token: String,
}

/// A string that is not a [`RecallHandle`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid recall handle: {0}")]
pub struct InvalidRecallHandle(String);

impl fmt::Display for RecallHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.topic.resource_namespace, self.topic.name, self.token)
    }
}

impl FromStr for RecallHandle {
    type Err = InvalidRecallHandle;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |reason: &dyn fmt::Display| InvalidRecallHandle(reason.to_string());
        let [namespace, topic, token] = text.splitn(3, ':').collect::<Vec<_>>()[..] else {
            return Err(invalid(&"expected namespace:topic:token"));
        };
        Ok(Self {
            topic: resource(namespace, topic).map_err(|error| invalid(&error))?,
            broker_group: token::RecallHandle::decode(token).map_err(|error| invalid(&error))?.broker_group,
            token: token.to_owned(),
        })
    }
}

impl Producer {
    /// Sends a message to a DELAY topic that becomes visible after `delay`, measured by this machine's clock. Brokers
    /// accept up to 40 days by default.
    ///
    /// ```no_run
    /// # async fn example(producer: mq_client::Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// use mq_client::Message;
    /// use std::time::Duration;
    ///
    /// let reminder = Message::new("reminders", "order 17 is unpaid");
    /// let receipt = producer.send_after(reminder, Duration::from_secs(1800)).await?;
    /// // The order was paid.
    /// producer.recall(&receipt.recall_handle).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send_after(&self, message: Message, delay: Duration) -> Result<DelayedReceipt, SendError> {
        // The clock rounds down, and a message must never be early.
        let now = Duration::from_millis(self.shared.core.identity.now_ms() + u64::from(!delay.is_zero()));
        self.send_delayed(message, now.saturating_add(delay)).await
    }

    /// Like [`send_after`](Self::send_after), for a point in time. A time in the past means now.
    pub async fn send_at(&self, message: Message, time: SystemTime) -> Result<DelayedReceipt, SendError> {
        self.send_delayed(message, time.duration_since(UNIX_EPOCH).unwrap_or_default()).await
    }

    async fn send_delayed(
        &self,
        message: Message,
        since_epoch: Duration,
    ) -> Result<DelayedReceipt, SendError> {
        let unix_ms = u64::try_from(since_epoch.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        in_range("delivery time in ms since 1970", unix_ms, 0, UNIX_MS_MAX).map_err(InvalidMessage::from)?;
        let stored =
            self.shared.send(message, Vec::new(), Release::At { unix_ms }, self.shared.timeout).await?;
        let (broker_group, message_id) = (stored.receipt.broker_group, stored.receipt.message_id);
        let topic = v2::Resource { resource_namespace: stored.namespace, name: stored.receipt.topic };
        let recall_handle = RecallHandle { topic, broker_group: broker_group.clone(), token: stored.token };
        Ok(DelayedReceipt { broker_group, message_id, recall_handle })
    }

    /// Cancels a delayed message. After `Ok` it is never delivered, and recalling it again succeeds for as long as the
    /// brokers remember outcomes. A message that is already visible gives [`RequestError::Refused`] with code 40400.
    pub async fn recall(&self, handle: &RecallHandle) -> Result<(), RequestError> {
        let RecallHandle { topic, broker_group, token } = handle;
        let rpc = |mut client: MessagingClient, hop| {
            let body = v2::RecallMessageRequest { topic: Some(topic.clone()), recall_handle: token.clone() };
            let request = self.shared.request(hop, body);
            async move { client.recall_message(request).await }
        };
        let settlement = Settlement { topic, broker_group, final_code: v2::Code::NotFound };
        self.shared.settle(settlement, rpc, |response| response.status.as_ref()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recall_handle_round_trips_and_rejects_other_text() {
        let token = token::RecallHandle { broker_group: "broker-b".into(), index: 7, item: 1 }.encode();
        for text in [format!("shop:reminders:{token}"), format!(":reminders:{token}")] {
            let handle: RecallHandle = text.parse().expect("valid");
            assert_eq!((handle.to_string(), handle.broker_group.as_str()), (text, "broker-b"));
        }
        for text in [String::new(), token.clone(), format!("::{token}"), format!(":reminders:{token}x")] {
            assert!(text.parse::<RecallHandle>().is_err(), "{text}");
        }
    }
}
