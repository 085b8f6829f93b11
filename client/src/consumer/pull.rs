//! The pull consumer, which reads queues by offset.

mod builder;
mod coordinator;
mod queues;
mod reader;
mod rpc;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use tokio_util::task::TaskTracker;

pub use self::builder::PullConsumerBuilder;
use self::queues::{Held, Queues};
use super::Shared;
use super::receive::Source;
use crate::client::{in_range, millis};
use crate::error::{ConfigError, ReceiveError, RequestError};
use crate::message::{FilterExpression, MessageQueue, MessageView};

/// A position in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SeekTo {
    /// The oldest message that is retained.
    Beginning,
    /// The next message to be stored.
    End,
    /// A queue offset.
    Offset(u64),
    /// The first message stored at or after this time, or the end if there is none.
    Time(SystemTime),
}

/// A failed operation of a [`PullConsumer`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PullError {
    /// A request failed or an argument is invalid.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The consumer does not hold the queue.
    #[error("queue {0} is not assigned to this consumer")]
    NotAssigned(MessageQueue),
    /// The queue went to another member or its offset was reset, so its position was not committed. The others were.
    #[error("the position in queue {0} was not committed: the queue was reassigned or its offset was reset")]
    CommitRejected(MessageQueue),
    /// The queue does not contain the offset.
    #[error("offset {offset} is outside the queue's range of {first} to {end}")]
    OffsetOutOfRange {
        /// The rejected offset.
        offset: u64,
        /// The offset of the oldest message.
        first: u64,
        /// The offset of the next message.
        end: u64,
    },
    /// A broadcasting consumer has no offsets in the brokers.
    #[error("a broadcasting consumer cannot commit; store its positions instead")]
    Broadcasting,
}

impl From<ConfigError> for PullError {
    fn from(error: ConfigError) -> Self {
        Self::Request(error.into())
    }
}

impl From<ReceiveError> for PullError {
    fn from(error: ReceiveError) -> Self {
        Self::Request(match error {
            ReceiveError::Invalid(error) => RequestError::Invalid(error),
            ReceiveError::Refused(cause) => RequestError::Refused(cause),
            ReceiveError::Unavailable(cause) => RequestError::Unavailable(cause),
        })
    }
}

/// Reads queues in offset order and commits its position instead of acknowledging messages.
///
/// By default the members of the consumer group divide the queues among themselves. A queue changes hands only between
/// polls, after the messages of the previous poll are committed. See the builder for [manual
/// assignment](PullConsumerBuilder::assign) and [broadcasting](PullConsumerBuilder::broadcasting).
///
/// ```no_run
/// # async fn example(client: mq_client::Client) -> Result<(), mq_client::PullError> {
/// use mq_client::FilterExpression;
/// use std::time::Duration;
///
/// let builder = client.pull_consumer("indexer").subscribe("orders", FilterExpression::all());
/// let mut consumer = builder.auto_commit(false).start().await?;
/// for _ in 0..100 {
///     for message in consumer.poll(256, Duration::from_secs(5)).await? {
///         println!("{} at {}", message.message_id(), message.queue_offset());
///     }
///     consumer.commit().await?;
/// }
/// consumer.close().await
/// # }
/// ```
#[derive(Debug)]
pub struct PullConsumer {
    pull: Arc<Pull>,
    stop: DropGuard,
}

/// What a pull consumer shares with its tasks.
#[derive(Debug)]
struct Pull {
    shared: Arc<Shared>,
    options: builder::Options,
    member_id: String,
    queues: Mutex<Queues>,
    /// Signals that a poll may find messages or an error.
    changed: Notify,
    coordinators: TaskTracker,
}

impl Pull {
    fn report(&self, error: ReceiveError) {
        self.queues.lock().error = Some(error);
        self.changed.notify_one();
    }

    /// Lowers the committed offset to the position if the application has sought back.
    ///
    /// The broker applies that unconditionally, so it is sent only while the queue is held and has not been reset.
    async fn rewind(&self, queue: &MessageQueue, deadline: Instant) -> Result<(), PullError> {
        let rewinding = |held: &&Held| held.rewinding;
        let order =
            self.queues.lock().held.get(queue).filter(rewinding).map(|held| Arc::clone(&held.sync_order));
        let Some(order) = order else { return Ok(()) };
        let (_order, rejected) = (order.lock().await, || PullError::CommitRejected(queue.clone()));
        let state = |held: &Held| (held.source.clone(), held.epoch, held.position, held.locked_until);
        let state = self.queues.lock().held.get(queue).filter(rewinding).map(state);
        let (source, epoch, position, locked_until) = state.ok_or_else(rejected)?;
        if locked_until.is_some_and(|until| until <= Instant::now()) {
            return Err(rejected());
        }
        let deadline = locked_until.map_or(deadline, |until| until.min(deadline));
        let positions = self.shared.sync_queues(&source, Vec::new(), None, false, deadline).await?.positions;
        let stored =
            positions.get(queue.id as usize).filter(|stored| stored.epoch == epoch).ok_or_else(rejected)?;
        if stored.committed && stored.offset > position {
            self.shared.set_offset(&source, queue.id, position, deadline).await.map_err(commit_error)?;
        }
        if let Some(held) = self.queues.lock().held.get_mut(queue) {
            held.rewinding = false;
            held.committed = stored.committed.then_some(stored.offset.min(position));
        }
        Ok(())
    }
}

/// A commit without a response may have been applied.
fn commit_error(error: ReceiveError) -> PullError {
    match error {
        ReceiveError::Unavailable(cause) => RequestError::Unknown(cause).into(),
        error => error.into(),
    }
}

impl PullConsumer {
    /// Waits up to `wait` for messages and returns at most `max`, in offset order within each queue. Cancel safe.
    ///
    /// Calling it declares the messages of the previous poll processed: their positions are committed automatically, if
    /// that is enabled, and their queues may go to other members. After an error the consumer keeps trying.
    pub async fn poll(&mut self, max: usize, wait: Duration) -> Result<Vec<MessageView>, PullError> {
        in_range("poll batch size", max as u64, 1, 65_536)?;
        in_range("wait in ms", millis(wait), 0, 3_600_000)?;
        let deadline = Instant::now() + wait;
        loop {
            let messages = self.pull.queues.lock().take(max)?;
            if !messages.is_empty() {
                messages.iter().for_each(|message| self.pull.shared.on_receive(message));
                return Ok(messages);
            }
            if tokio::time::timeout_at(deadline, self.pull.changed.notified()).await.is_err() {
                return Ok(messages);
            }
        }
    }

    /// Durably commits the position in each queue. It lowers an offset only after a [seek](Self::seek), and is safe to retry.
    pub async fn commit(&mut self) -> Result<(), PullError> {
        if self.pull.options.broadcast_from.is_some() {
            return Err(PullError::Broadcasting);
        }
        let (pull, mut by_source) = (&self.pull, HashMap::new());
        // One at a time, so that heartbeats get their turn.
        let (mut rewound, deadline) = (Ok(()), pull.shared.deadline());
        for queue in self.assignment() {
            rewound = rewound.and(pull.rewind(&queue, deadline).await);
        }
        let (uncommitted, lost) = pull.queues.lock().uncommitted();
        for (source, position) in uncommitted {
            by_source.entry(source.origin()).or_insert((source, Vec::new())).1.push(position);
        }
        let requests = by_source.into_values().map(|(source, commits)| async move {
            let response =
                pull.shared.sync_queues(&source, commits.clone(), None, false, pull.shared.deadline()).await;
            let response = response.map_err(commit_error)?;
            pull.queues.lock().record_commits(&source, &commits, &response.rejected_commits);
            let rejected = response.rejected_commits.first();
            rejected.map_or(Ok(()), |id| Err(PullError::CommitRejected(queue_of(&source, *id))))
        });
        join_all(requests).await.into_iter().chain([rewound]).collect::<Result<(), _>>()?;
        lost.map_or(Ok(()), |queue| Err(PullError::CommitRejected(queue)))
    }

    /// Returns the consumer group's committed offset in any queue, or `None` if it has none.
    pub async fn committed(&self, queue: &MessageQueue) -> Result<Option<u64>, PullError> {
        let shared = &self.pull.shared;
        let topic = mq_protocol::v2::Resource {
            resource_namespace: queue.namespace.clone(),
            name: queue.topic.clone(),
        };
        let sources = shared.sources_of(&topic, &FilterExpression::all(), shared.deadline()).await?;
        let source = sources.iter().find(|source| source.group.name == queue.broker_group);
        let source = source.ok_or_else(|| no_such_queue(queue))?;
        let response = shared.sync_queues(source, Vec::new(), None, false, shared.deadline()).await?;
        let position = response.positions.get(queue.id as usize).ok_or_else(|| no_such_queue(queue))?;
        Ok(position.committed.then_some(position.offset))
    }

    /// Moves the position in an assigned queue and returns the new offset. The next poll continues there. A member that
    /// joins a running group holds no queues at first.
    ///
    /// After a seek back, the next [`commit`](Self::commit) lowers the committed offset. With auto-commit, this call
    /// does; if that fails, the position has moved nevertheless, and `commit` or `close` tries again.
    ///
    /// ```no_run
    /// # async fn example(mut consumer: mq_client::PullConsumer) -> Result<(), mq_client::PullError> {
    /// use mq_client::SeekTo;
    /// use std::time::{Duration, SystemTime};
    ///
    /// let an_hour_ago = SystemTime::now() - Duration::from_secs(3_600);
    /// for queue in consumer.assignment() {
    ///     consumer.seek(&queue, SeekTo::Time(an_hour_ago)).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn seek(&mut self, queue: &MessageQueue, to: SeekTo) -> Result<u64, PullError> {
        let (pull, not_assigned) = (&self.pull, || PullError::NotAssigned(queue.clone()));
        let source =
            pull.queues.lock().held.get(queue).map(|held| held.source.clone()).ok_or_else(not_assigned)?;
        let find = |to| pull.shared.find_offset(&source, queue.id, to);
        let offset = find(to).await?;
        if let SeekTo::Offset(_) = to {
            let (first, end) = futures::try_join!(find(SeekTo::Beginning), find(SeekTo::End))?;
            if !(first..=end).contains(&offset) {
                return Err(PullError::OffsetOutOfRange { offset, first, end });
            }
        }
        pull.queues.lock().held.get_mut(queue).ok_or_else(not_assigned)?.seek(pull, offset);
        if pull.options.commits_automatically() {
            pull.rewind(queue, pull.shared.deadline()).await?;
        }
        Ok(offset)
    }

    /// Returns the offset at which the next poll continues in a queue, or `None` if it is not assigned.
    #[must_use]
    pub fn position(&self, queue: &MessageQueue) -> Option<u64> {
        self.pull.queues.lock().held.get(queue).map(|held| held.position)
    }

    /// Returns the queues that the consumer holds, in order.
    #[must_use]
    pub fn assignment(&self) -> Vec<MessageQueue> {
        self.pull.queues.lock().held.keys().cloned().collect()
    }

    /// Commits the positions if auto-commit is enabled, and hands the queues to the other members.
    ///
    /// Dropping the consumer does the same in the background, but does not commit the messages of the last poll.
    pub async fn close(mut self) -> Result<(), PullError> {
        let committed = if self.pull.options.commits_automatically() { self.commit().await } else { Ok(()) };
        drop(self.stop);
        self.pull.coordinators.close();
        self.pull.coordinators.wait().await;
        self.pull.shared.leave().await;
        committed
    }
}

fn queue_of(source: &Source, id: u32) -> MessageQueue {
    MessageQueue {
        namespace: source.topic.resource_namespace.clone(),
        topic: source.topic.name.clone(),
        broker_group: source.group.name.clone(),
        id,
    }
}

fn no_such_queue(queue: &MessageQueue) -> ReceiveError {
    let reason = format!("queue {queue} does not exist or is not readable");
    ReceiveError::Refused(crate::error::Cause::NoRoute { topic: queue.topic.clone(), reason })
}
