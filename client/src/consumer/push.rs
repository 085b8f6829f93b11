//! The push consumer, which calls a handler for each message of a [`MessageStream`](crate::MessageStream).

mod dispatch;

use std::fmt::Display;
use std::time::Duration;

use futures::FutureExt;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::dispatch::Dispatcher;
use super::stream::{INVISIBLE_DEFAULT, StreamConsumerBuilder};
use super::{Settings, common_options};
use crate::client::{Client, in_range, millis};
use crate::error::ReceiveError;
use crate::message::MessageView;

impl Client {
    /// Returns a builder for a [`PushConsumer`] that receives as a member of a consumer group.
    #[must_use]
    pub fn push_consumer(&self, consumer_group: impl Into<String>) -> PushConsumerBuilder {
        PushConsumerBuilder {
            settings: Settings::new(self.clone(), consumer_group.into()),
            concurrency: 16,
            prefetch: None,
            invisible: INVISIBLE_DEFAULT,
            shutdown_timeout: Duration::from_secs(30),
        }
    }
}

/// Builder for a [`PushConsumer`].
#[derive(Debug, Clone)]
pub struct PushConsumerBuilder {
    settings: Settings,
    concurrency: usize,
    prefetch: Option<usize>,
    invisible: Duration,
    shutdown_timeout: Duration,
}

impl PushConsumerBuilder {
    common_options!();

    /// Sets the maximum number of handlers that run at once, 16 by default.
    #[must_use]
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.concurrency = handlers;
        self
    }

    /// Sets the [prefetch limit](StreamConsumerBuilder::prefetch). Defaults to four times the concurrency.
    #[must_use]
    pub fn prefetch(mut self, messages: usize) -> Self {
        self.prefetch = Some(messages);
        self
    }

    /// Sets the [invisible duration](StreamConsumerBuilder::invisible_duration). A handler may take longer.
    #[must_use]
    pub fn invisible_duration(mut self, invisible: Duration) -> Self {
        self.invisible = invisible;
        self
    }

    /// Sets how long a shutdown lets handlers run, 30 s by default.
    #[must_use]
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.shutdown_timeout = timeout;
        self
    }

    /// Validates the settings, checks that the topics have routes and starts to call `handler`. Later failures to
    /// receive are logged and retried.
    pub async fn start<H, F, E>(self, handler: H) -> Result<PushConsumer, ReceiveError>
    where
        H: Fn(MessageView) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let Self { settings, concurrency, prefetch, invisible, shutdown_timeout } = self;
        in_range("concurrency", concurrency as u64, 1, 65_536)?;
        in_range("shutdown timeout in ms", millis(shutdown_timeout), 0, 86_400_000)?;
        // Before any receive, so that a failed start costs no message an attempt.
        let probe = settings.clone().build_with_distinct_topics()?;
        let stream =
            StreamConsumerBuilder { settings, prefetch: prefetch.unwrap_or(4 * concurrency), invisible };
        stream.validate()?;
        probe.sources(probe.deadline()).await?;
        let messages = stream.messages()?;

        let handler =
            move |message| handler(message).map(|result| result.map_err(|error| error.to_string())).boxed();
        let (stop, cancel) = (messages.stop_token(), CancellationToken::new());
        let dispatcher = Dispatcher::new(&messages, Box::new(handler), concurrency, cancel.clone());
        let task = mq_runtime::tasks::spawn("push-consumer", dispatcher.run(messages, shutdown_timeout));
        Ok(PushConsumer { stop: stop.drop_guard(), cancel, task, shutdown_timeout })
    }
}

/// Calls a handler for each message of a consumer group, and keeps the message invisible meanwhile.
///
/// `Ok` acknowledges the message. After an error or a panic it is retried with the group's backoff, and dead-lettered
/// after the group's last attempt. If the group is ordered, the handler gets the messages of a message group one at a
/// time and in order, and different message groups concurrently.
///
/// ```no_run
/// # async fn example(client: mq_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use mq_client::FilterExpression;
///
/// let consumer = client
///     .push_consumer("billing")
///     .subscribe("orders", FilterExpression::all())
///     .concurrency(32)
///     .start(|message| async move {
///         println!("{}", std::str::from_utf8(message.body())?);
///         Ok::<_, std::str::Utf8Error>(())
///     })
///     .await?;
/// tokio::signal::ctrl_c().await?;
/// consumer.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping a push consumer shuts it down"]
pub struct PushConsumer {
    stop: DropGuard,
    /// Cancelled when the shutdown timeout has elapsed.
    cancel: CancellationToken,
    task: JoinHandle<()>,
    shutdown_timeout: Duration,
}

impl PushConsumer {
    /// Stops receiving, handles the messages that were already received and waits until they are settled.
    ///
    /// After the shutdown timeout, it cancels the handlers and makes the remaining messages visible again. Dropping the
    /// consumer does the same in the background.
    pub async fn shutdown(self) -> Result<(), ShutdownTimeout> {
        drop(self.stop);
        let _ = self.task.await;
        if self.cancel.is_cancelled() {
            Err(ShutdownTimeout { after: self.shutdown_timeout })
        } else {
            Ok(())
        }
    }
}

/// A push consumer did not finish within its shutdown timeout. The unfinished messages are redelivered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the push consumer did not finish within the shutdown timeout of {} ms", after.as_millis())]
#[non_exhaustive]
pub struct ShutdownTimeout {
    /// The shutdown timeout.
    pub after: Duration,
}
