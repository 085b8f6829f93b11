//! Configures and starts a pull consumer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use super::coordinator::Coordinator;
use super::{Pull, PullConsumer, PullError, SeekTo, no_such_queue, queue_of};
use crate::client::{Client, in_range, millis};
use crate::consumer::sources::{Sources, is_of_one_copy};
use crate::consumer::{Settings, common_options};
use crate::error::ReceiveError;
use crate::message::{FilterExpression, MessageQueue};

impl Client {
    /// Returns a builder for a [`PullConsumer`] of a consumer group.
    #[must_use]
    pub fn pull_consumer(&self, consumer_group: impl Into<String>) -> PullConsumerBuilder {
        let options = Options {
            assigned: None,
            broadcast_from: None,
            auto_commit: true,
            session: Duration::from_secs(10),
        };
        PullConsumerBuilder { settings: Settings::new(self.clone(), consumer_group.into()), options }
    }
}

/// Builder for a [`PullConsumer`].
#[derive(Debug, Clone)]
pub struct PullConsumerBuilder {
    settings: Settings,
    options: Options,
}

#[derive(Debug, Clone)]
pub(super) struct Options {
    pub(super) assigned: Option<BTreeSet<MessageQueue>>,
    pub(super) broadcast_from: Option<SeekTo>,
    auto_commit: bool,
    pub(super) session: Duration,
}

impl Options {
    pub(super) fn commits_automatically(&self) -> bool {
        self.auto_commit && self.broadcast_from.is_none()
    }
}

impl PullConsumerBuilder {
    common_options!();

    /// Reads exactly these queues, whatever other members do. They must be in the consumer's namespace. Subscriptions
    /// then only supply the filters of their topics.
    ///
    /// ```no_run
    /// # async fn example(client: mq_client::Client) -> Result<(), mq_client::PullError> {
    /// let builder = client.pull_consumer("indexer").subscribe("orders", mq_client::FilterExpression::all());
    /// let queues = builder.queues().await?;
    /// let consumer = builder.assign(queues.into_iter().step_by(2)).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn assign(mut self, queues: impl IntoIterator<Item = MessageQueue>) -> Self {
        self.options.assigned.get_or_insert_default().extend(queues);
        self
    }

    /// Reads every queue from `start`, so that each member gets all messages. Queues that are added later are read from
    /// their beginning. The brokers keep no offsets; to resume, store [`PullConsumer::position`] and seek to it.
    ///
    /// ```no_run
    /// # async fn example(client: mq_client::Client) -> Result<(), mq_client::PullError> {
    /// use mq_client::{FilterExpression, SeekTo};
    ///
    /// let builder = client.pull_consumer("caches").subscribe("invalidations", FilterExpression::all());
    /// let consumer = builder.broadcasting(SeekTo::End).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn broadcasting(mut self, start: SeekTo) -> Self {
        self.options.broadcast_from = Some(start);
        self
    }

    /// Sets whether the messages of earlier polls are committed every second, before a queue changes hands and on close.
    /// Enabled by default.
    #[must_use]
    pub fn auto_commit(mut self, enabled: bool) -> Self {
        self.options.auto_commit = enabled;
        self
    }

    /// Sets how long the queues of a member that has died stay unread: 3 s to 5 min, 10 s by default.
    #[must_use]
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        self.options.session = timeout;
        self
    }

    /// Returns the readable queues of the subscribed topics, in order.
    pub async fn queues(&self) -> Result<Vec<MessageQueue>, PullError> {
        let shared = &self.settings.clone().build_with_distinct_topics()?;
        let lists = shared.sources(shared.deadline()).await?.into_iter().map(|source| async move {
            let positions =
                shared.sync_queues(&source, Vec::new(), None, false, shared.deadline()).await?.positions;
            Ok::<Vec<_>, ReceiveError>(
                positions.iter().map(|position| queue_of(&source, position.queue)).collect(),
            )
        });
        let mut queues = successes(join_all(lists).await, is_of_one_copy)?.concat();
        queues.sort_unstable();
        Ok(queues)
    }

    /// Validates the settings, joins the group and starts to read the queues that are free.
    ///
    /// Fails if a topic has no route, a broker rejects the request to join or none responds. Broker groups that are
    /// unavailable are joined in the background. [`PullConsumer::poll`] reports rejected pulls.
    pub async fn start(self) -> Result<PullConsumer, PullError> {
        let Self { mut settings, options } = self;
        in_range("session timeout in ms", millis(options.session), 3_000, 300_000)?;
        for queue in options.assigned.iter().flatten() {
            if settings.subscriptions.iter().all(|(topic, _)| *topic != queue.topic) {
                settings.subscriptions.push((queue.topic.clone(), FilterExpression::all()));
            }
        }
        let (shared, stop) = (settings.build_with_distinct_topics()?, CancellationToken::new());
        let mut sources = Sources::new(Arc::clone(&shared), stop.clone());
        let update = sources.update().await;
        update.error.map_or(Ok(()), Err)?;
        let is_routed = |queue: &MessageQueue| {
            update.added.iter().any(|(source, _)| queue_of(source, queue.id) == *queue)
        };
        if let Some(queue) = options.assigned.iter().flatten().find(|queue| !is_routed(queue)) {
            return Err(no_such_queue(queue).into());
        }
        let pull = Arc::new(Pull {
            // Not the client id, which consumers can share.
            member_id: format!("{:016x}{:016x}", mq_runtime::random::u64(), mq_runtime::random::u64()),
            shared,
            options,
            queues: Default::default(),
            changed: Default::default(),
            coordinators: Default::default(),
        });
        let consumer = PullConsumer { pull: Arc::clone(&pull), stop: stop.clone().drop_guard() };
        let start = pull.options.broadcast_from.unwrap_or(SeekTo::Beginning);
        let joins = update
            .added
            .into_iter()
            .filter_map(|(source, stop)| Coordinator::spawn(&pull, source, stop, start));
        successes(join_all(joins).await.into_iter().flatten(), |error| {
            matches!(error, ReceiveError::Unavailable(_)) || is_of_one_copy(error)
        })?;
        crate::spawn("pull-routes", follow_routes(pull, sources, stop));
        Ok(consumer)
    }
}

/// Returns the values of the sources that succeeded. Fails if none did, or if an error is not `tolerated`.
fn successes<T>(
    results: impl IntoIterator<Item = Result<T, ReceiveError>>,
    tolerated: impl Fn(&ReceiveError) -> bool,
) -> Result<Vec<T>, ReceiveError> {
    let (values, errors): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    let fatal =
        errors.into_iter().filter_map(Result::err).find(|error| values.is_empty() || !tolerated(error));
    fatal.map_or_else(|| values.into_iter().collect(), Err)
}

async fn follow_routes(pull: Arc<Pull>, mut sources: Sources, stop: CancellationToken) {
    while let Some(update) = stop.run_until_cancelled(sources.next_update()).await {
        update.error.into_iter().for_each(|error| pull.report(error));
        for (source, stop) in update.added {
            drop(Coordinator::spawn(&pull, source, stop, SeekTo::Beginning));
        }
    }
}
