//! Hooks around sends and deliveries.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use crate::error::{AckError, SendError};
use crate::message::{Message, MessageView};
use crate::producer::SendReceipt;

/// Observes the messages of all producers and consumers of a client, for tracing or metrics.
///
/// Interceptors run in the order in which they were added, on the task that sends or receives, so they must not block.
///
/// ```
/// use mq_client::{Client, Interceptor, Message, SendError, SendReceipt};
///
/// struct Audit;
///
/// impl Interceptor for Audit {
///     fn before_send(&self, message: Message) -> Message {
///         message.property("origin", "checkout")
///     }
///
///     fn after_send(&self, message: &Message, result: Result<&SendReceipt, &SendError>) {
///         if let Err(error) = result {
///             eprintln!("send to {} failed: {error}", message.topic());
///         }
///     }
/// }
///
/// let client = Client::builder().brokers(["127.0.0.1:8081"]).interceptor(Audit).build()?;
/// # Ok::<(), mq_client::ConfigError>(())
/// ```
pub trait Interceptor: Send + Sync + 'static {
    /// Returns the message to send. Runs once per message, before validation and compression, and not for retries.
    fn before_send(&self, message: Message) -> Message {
        message
    }

    /// Observes the final result of a send, unless its future was dropped. The receipt of a delayed or transactional
    /// message has offset 0, because such a message gets its offset when it becomes visible.
    fn after_send(&self, _message: &Message, _result: Result<&SendReceipt, &SendError>) {}

    /// Observes a delivery before the application gets it.
    fn on_receive(&self, _consumer_group: &str, _message: &MessageView) {}

    /// Observes the final result of an ack.
    fn after_ack(&self, _consumer_group: &str, _message: &MessageView, _result: Result<(), &AckError>) {}
}

/// The interceptors of a client. The assertion keeps `ClientBuilder` unwind safe; the builder never calls them.
#[derive(Default)]
pub(crate) struct Interceptors(AssertUnwindSafe<Vec<Arc<dyn Interceptor>>>);

impl Interceptors {
    pub(crate) fn push(&mut self, interceptor: impl Interceptor) {
        self.0.push(Arc::new(interceptor));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn Interceptor> {
        self.0.iter().map(Arc::as_ref)
    }
}

impl Clone for Interceptors {
    fn clone(&self) -> Self {
        Self(AssertUnwindSafe(self.0.0.clone()))
    }
}

impl fmt::Debug for Interceptors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} interceptors", self.0.len())
    }
}
