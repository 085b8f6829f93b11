//! The consumer that is a [`Stream`] of deliveries.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::fetch::{Prefetch, Prefetched};
use super::lease::{Delivery, Leases};
use super::{INVISIBLE_MS_MAX, Settings, Shared, common_options};
use crate::client::{Client, in_range, millis};
use crate::error::{ConfigError, ReceiveError};
use crate::message::MessageView;

const PREFETCH_MAX: u64 = 1_000_000;
pub(super) const INVISIBLE_DEFAULT: Duration = Duration::from_secs(30);

impl Client {
    /// Returns a builder for a [`MessageStream`] that receives as a member of a consumer group.
    #[must_use]
    pub fn stream_consumer(&self, consumer_group: impl Into<String>) -> StreamConsumerBuilder {
        let settings = Settings::new(self.clone(), consumer_group.into());
        StreamConsumerBuilder { settings, prefetch: 1_024, invisible: INVISIBLE_DEFAULT }
    }
}

/// Builder for a [`MessageStream`].
#[derive(Debug, Clone)]
pub struct StreamConsumerBuilder {
    pub(super) settings: Settings,
    pub(super) prefetch: usize,
    pub(super) invisible: Duration,
}

impl StreamConsumerBuilder {
    common_options!();

    /// Sets the maximum number of messages that are buffered or requested, 1,024 by default. Each broker group of
    /// each topic gets a share of at least one. If there are many, those with a backlog borrow half of the limit.
    #[must_use]
    pub fn prefetch(mut self, messages: usize) -> Self {
        self.prefetch = messages;
        self
    }

    /// Sets the invisible duration, 30 s by default. Deliveries are renewed, so this is how long they stay hidden after
    /// the consumer has died. Brokers accept 10 s to 12 h by default.
    #[must_use]
    pub fn invisible_duration(mut self, invisible: Duration) -> Self {
        self.invisible = invisible;
        self
    }

    /// Validates the settings and starts to receive.
    ///
    /// # Panics
    ///
    /// Panics if it is called outside a Tokio runtime.
    pub fn messages(self) -> Result<MessageStream, ConfigError> {
        self.validate()?;
        let leases = Leases::start(self.settings.build_with_distinct_topics()?, self.invisible);
        // The prefetch limit bounds this channel.
        let (batch_sender, batches) = mpsc::channel(Semaphore::MAX_PERMITS);
        let ((error_sender, errors), stop) = (mpsc::channel(1), CancellationToken::new());
        let prefetch = Prefetch {
            leases: Arc::clone(&leases),
            limit: self.prefetch,
            pool: Arc::new(Semaphore::new(self.prefetch / 2)),
            source_count: 1.into(),
            batches: batch_sender,
            errors: error_sender,
        };
        crate::spawn("prefetch-routes", prefetch.run(stop.clone()));
        Ok(MessageStream { leases, stop, errors, buffer: Some(Buffer { batches, current: None }) })
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        in_range("prefetch", self.prefetch as u64, 1, PREFETCH_MAX)?;
        in_range("invisible duration in ms", millis(self.invisible), 1_000, INVISIBLE_MS_MAX)
    }
}

/// An endless stream of the messages of a consumer group, which prefetches from all topics and broker groups at once.
///
/// An error does not end the stream. It yields [`ReceiveError::Refused`] for a rejected subscription and
/// [`ReceiveError::Unavailable`] once a broker group has failed for longer than the timeout, and keeps trying.
///
/// ```no_run
/// # async fn example(client: mq_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use futures::StreamExt;
/// use mq_client::FilterExpression;
///
/// let mut messages = client.stream_consumer("billing").subscribe("orders", FilterExpression::all()).messages()?;
/// while let Some(message) = messages.next().await {
///     let message = message?;
///     println!("{:?}", message.body());
///     message.ack().await?;
/// }
/// messages.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct MessageStream {
    leases: Arc<Leases>,
    stop: CancellationToken,
    errors: mpsc::Receiver<ReceiveError>,
    /// `None` once it is being released.
    buffer: Option<Buffer>,
}

#[derive(Debug)]
struct Buffer {
    batches: mpsc::Receiver<Prefetched>,
    current: Option<Prefetched>,
}

impl MessageStream {
    /// Stops receiving. The stream ends after the messages that were already received.
    pub fn drain(&self) {
        self.stop.cancel();
    }

    /// Stops receiving, makes the buffered messages visible again and waits for the results of all settlements.
    ///
    /// The buffered messages have used a delivery attempt; [`Self::drain`] avoids that. Deliveries that the application
    /// holds stay valid. Dropping the stream closes it in the background.
    pub async fn close(mut self) {
        if let Some(closing) = self.start_closing() {
            let _ = closing.await;
        }
    }

    fn start_closing(&mut self) -> Option<tokio::task::JoinHandle<()>> {
        self.stop.cancel();
        let (Buffer { mut batches, current }, leases) = (self.buffer.take()?, Arc::clone(&self.leases));
        let _runtime = self.leases.runtime.enter();
        Some(mq_runtime::tasks::spawn("stream-close", async move {
            // All polls end first, or they would take the released messages again.
            let mut unreturned = Vec::from_iter(current);
            while let Some(batch) = batches.recv().await {
                unreturned.push(batch);
            }
            unreturned.into_iter().flat_map(|batch| batch.deliveries).for_each(Delivery::release);
            leases.shared.settling.close();
            leases.shared.settling.wait().await;
            leases.shared.leave().await;
        }))
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.leases.shared
    }

    /// Returns the deliveries of the next response. Must not be mixed with polling the stream.
    pub(super) async fn next_batch(&mut self) -> Option<Result<Prefetched, ReceiveError>> {
        let batches = &mut self.buffer.as_mut()?.batches;
        tokio::select! {
            Some(error) = self.errors.recv() => Some(Err(error)),
            batch = batches.recv() => batch.map(Ok),
        }
    }

    pub(super) fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }
}

impl Stream for MessageStream {
    type Item = Result<Delivery, ReceiveError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { leases, errors, buffer: Some(buffer), .. } = self.get_mut() else {
            return Poll::Ready(None);
        };
        loop {
            if let Some(delivery) = buffer.take() {
                leases.shared.on_receive(&delivery);
                return Poll::Ready(Some(Ok(delivery)));
            }
            if let Poll::Ready(Some(error)) = errors.poll_recv(context) {
                return Poll::Ready(Some(Err(error)));
            }
            buffer.current = ready!(buffer.batches.poll_recv(context));
            if buffer.current.is_none() {
                return Poll::Ready(None);
            }
        }
    }
}

impl Drop for MessageStream {
    fn drop(&mut self) {
        self.start_closing();
    }
}

impl Buffer {
    /// Takes the next delivery of the current batch that is still held.
    fn take(&mut self) -> Option<Delivery> {
        let rest = &mut self.current.as_mut()?.deliveries;
        let mut next = rest.next();
        while let Some(expired) = next.take_if(|delivery| !delivery.is_held()) {
            let (successors, others): (Vec<_>, Vec<_>) = rest.partition(|later| may_follow(later, &expired));
            *rest = others.into_iter();
            give_back(expired, successors);
            next = rest.next();
        }
        if rest.len() == 0 {
            self.current = None;
        }
        next
    }
}

/// Returns whether an ordered group must process a later message of a response after `earlier`. Messages without a
/// message group keep queue order. Below feature level 3, a response can have several messages of one message group.
fn may_follow(later: &MessageView, earlier: &MessageView) -> bool {
    later.queue() == earlier.queue()
        && later.message_group().zip(earlier.message_group()).is_none_or(|(a, b)| a == b)
}

/// Releases a buffered delivery that could not be renewed, and those that must not overtake it.
pub(super) fn give_back(expired: Delivery, successors: impl IntoIterator<Item = Delivery>) {
    let (topic, message_id) = (expired.topic(), expired.message_id());
    tracing::warn!(topic, message_id, "a prefetched message expired and will be redelivered");
    std::iter::once(expired).chain(successors).for_each(Delivery::release);
}
