//! Commits, queries and resets consumer offsets, and searches queue offsets.

use std::time::Instant;

use mq_protocol::cluster::{CommitOffsetCommand, ItemResult, QueueReset, item_result::Code};
use mq_protocol::{command, feature_level};
use mq_store::QueueId;

use super::ack::{encode_item, queue_ref};
use super::read;
use super::{ConsumeService, Reader, Rejection, Request, Subscription};
use crate::model::{BrokerError, ClientInfo};
use crate::state::keys::ProgressKey;
use crate::state::{StateView, Topic};

/// A queue as a client names it.
#[derive(Clone, Copy, Debug)]
pub struct QueueName<'a> {
    /// Namespace of the topic.
    pub namespace: &'a str,
    /// Topic name.
    pub topic: &'a str,
    /// Queue number.
    pub queue: u32,
}

/// The queue offset to search for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchBy {
    /// The minimum offset.
    First,
    /// The offset that the next message will get.
    End,
    /// The first message stored at or after this time (ms), or the end if there is none.
    Time(u64),
}

/// The target of an offset reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetTo {
    /// The first message stored at or after this time (ms), or the end if there is none.
    StoredAt(u64),
    /// Like `StoredAt`, but a group that has not reached that message stays where it is.
    BackTo(u64),
    /// An explicit queue offset.
    Offset(u64),
}

impl ConsumeService {
    /// Durably moves the group's cursor to `offset` and cancels its in-flight deliveries in the queue.
    /// Returns `OffsetOutOfRange` if `offset` is beyond the end.
    pub async fn commit_offset(
        &self,
        subscription: Subscription<'_>,
        queue: u32,
        offset: u64,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        self.commit_offset_as(subscription, (queue, offset), None, deadline).await
    }

    /// Like [`Self::commit_offset`], for a client.
    pub(crate) async fn commit_offset_as(
        &self,
        subscription: Subscription<'_>,
        (queue, offset): (u32, u64),
        client: Option<&ClientInfo>,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        self.leader_term()?;
        let request =
            Request::new(subscription.group, self.progress_key(subscription, queue)?, Reader::Grpc, offset);
        let request = client.map_or(request, |client| request.with_client(client));
        let Some(Rejection::Recovery(stored)) = self.commit(&request, true, deadline).await? else {
            return Ok(());
        };
        let detail = format!(
            "{offset} may date from before the broker group was recovered or the topic recreated; pull from offset {stored} first, or reset the offset"
        );
        Err(BrokerError::OffsetOutOfRange { detail })
    }

    /// Returns the group's first unacknowledged offset, or `None` if it has never consumed from the queue.
    pub fn committed(&self, subscription: Subscription<'_>, queue: u32) -> Result<Option<u64>, BrokerError> {
        self.leader_term()?;
        let key = self.progress_key(subscription, queue)?;
        Ok(self.stored_offset(subscription.group_namespace, subscription.group, key.queue))
    }

    /// Returns the first unacknowledged offset of the group with this name, or else the one that its deletion has kept.
    pub(super) fn stored_offset(&self, namespace: &str, name: &str, queue: QueueId) -> Option<u64> {
        let cursor = || {
            Some(self.cursor(ProgressKey { group: self.view.group(namespace, name)?.key(), queue })?.offset)
        };
        // Apply can turn the kept offset into a cursor between two lookups.
        cursor().or_else(|| self.view.kept_offset(namespace, name, queue)).or_else(cursor)
    }

    /// Returns the offset in a queue that `by` describes.
    pub async fn search(&self, name: QueueName<'_>, by: SearchBy) -> Result<u64, BrokerError> {
        let id = self.queue_id(name)?;
        let (min, end) = self.view.queue_range(id);
        match by {
            SearchBy::First => Ok(min),
            SearchBy::End => Ok(end),
            SearchBy::Time(time) => {
                let view = self.view.clone();
                let found = tokio::task::spawn_blocking(move || first_stored_at(&view, id, time)).await;
                found.map_err(|error| BrokerError::Internal {
                    detail: format!("search task failed: {error}"),
                })?
            }
        }
    }

    /// Atomically resets the group's offset in one queue or in all queues of a topic. In-flight deliveries
    /// are cancelled, and their receipt handles acknowledge nothing afterwards. From feature level 4 the
    /// cursors are fenced against remoting consumers.
    pub async fn reset(
        &self,
        subscription: Subscription<'_>,
        queue: Option<u32>,
        to: ResetTo,
        deadline: Instant,
    ) -> Result<Vec<QueueReset>, BrokerError> {
        let term = self.leader_term()?;
        let resolved = self.resolve(subscription)?;
        let (key, topic) = (resolved.key(), resolved.topic);
        let queues = queue.map_or(0..topic.queues, |queue| queue..queue.saturating_add(1));
        self.flush_commits(term, deadline).await?;
        let mut resets = Vec::new();
        for queue in queues {
            let before = self.committed(subscription, queue)?;
            let name = QueueName { namespace: subscription.namespace, topic: subscription.topic, queue };
            let after = match to {
                ResetTo::StoredAt(time) => self.search(name, SearchBy::Time(time)).await?,
                ResetTo::BackTo(time) => {
                    let start = self.start(key.queue(queue), deadline).await?;
                    self.search(name, SearchBy::Time(time)).await?.min(before.unwrap_or(start))
                }
                ResetTo::Offset(offset) => offset,
            };
            resets.push(QueueReset { queue, before, after });
        }
        let fences = self.raft.status().feature_level >= feature_level::REMOTING;
        let kind = if fences { command::RESET_OFFSET } else { command::COMMIT_OFFSET };
        let items = resets
            .iter()
            .map(|reset| encode_item(kind, &commit_command(key.queue(reset.queue), reset.after)));
        let results = self.propose(term, items.collect(), deadline).await?;
        for (reset, result) in resets.iter().zip(results) {
            self.check_commit(subscription, reset.queue, reset.after, &result)?;
            self.view.shared().arrivals.queue_notifier(queue_id(&topic, reset.queue)?).notify_waiters();
        }
        Ok(resets)
    }

    /// Fails if a reset of this queue would be rejected.
    pub(crate) fn check_reset(&self, topic: &Topic, queue: u32, to: ResetTo) -> Result<(), BrokerError> {
        let id = queue_id(topic, queue)?;
        match to {
            ResetTo::Offset(offset) if offset > self.view.queue_range(id).1 => {
                Err(self.out_of_range(id, offset))
            }
            _ => Ok(()),
        }
    }

    fn check_commit(
        &self,
        subscription: Subscription<'_>,
        queue: u32,
        offset: u64,
        result: &ItemResult,
    ) -> Result<(), BrokerError> {
        if result.code() == Code::OffsetAboveEnd {
            return Err(self.out_of_range(self.progress_key(subscription, queue)?.queue, offset));
        }
        BrokerError::from_result(result, subscription.topic).map_or(Ok(()), Err)
    }

    pub(super) fn out_of_range(&self, id: QueueId, offset: u64) -> BrokerError {
        let (min, end) = self.view.queue_range(id);
        BrokerError::OffsetOutOfRange { detail: format!("{offset}; the queue's range is {min} to {end}") }
    }

    /// Returns the id of a queue that exists.
    pub(crate) fn queue_id(&self, name: QueueName<'_>) -> Result<QueueId, BrokerError> {
        queue_id(&*self.topic(name.namespace, name.topic)?, name.queue)
    }

    /// Returns the store time of a queue's oldest message, or `None` if it is empty.
    pub(crate) async fn earliest_store_time(&self, name: QueueName<'_>) -> Result<Option<u64>, BrokerError> {
        let (view, id) = (self.view.clone(), self.queue_id(name)?);
        let read = move || loop {
            let (min, end) = view.queue_range(id);
            let first = if min < end { read::read_at(&view, id, min)? } else { None };
            // Retention may have purged the message meanwhile.
            if first.is_some() || view.queue_range(id).0 == min {
                return Ok(first.map(|(_, stored)| stored.store_time));
            }
        };
        tokio::task::spawn_blocking(read).await?
    }

    pub(crate) fn progress_key(
        &self,
        subscription: Subscription<'_>,
        queue: u32,
    ) -> Result<ProgressKey, BrokerError> {
        let resolved = self.resolve(subscription)?;
        Ok(ProgressKey { group: resolved.key().group, queue: queue_id(&resolved.topic, queue)? })
    }
}

pub(super) fn commit_command(ProgressKey { group, queue }: ProgressKey, offset: u64) -> CommitOffsetCommand {
    CommitOffsetCommand {
        group_id: group.id,
        group_incarnation: group.incarnation,
        queue: Some(queue_ref(queue)),
        offset,
        by_recovery: false,
        expected_reset_index: None,
    }
}

/// Returns the id of a queue, or an error if the topic has no such queue.
pub(super) fn queue_id(topic: &Topic, queue: u32) -> Result<QueueId, BrokerError> {
    if queue < topic.queues {
        return Ok(QueueId::new(topic.id, topic.incarnation, queue));
    }
    let detail = format!("queue {queue} does not exist: topic {:?} has {} queues", topic.name, topic.queues);
    Err(BrokerError::Invalid { detail })
}

/// Returns the first offset stored at or after `time`. Store times never decrease along a queue. Blocks on
/// disk.
pub(crate) fn first_stored_at(view: &StateView, id: QueueId, time: u64) -> Result<u64, BrokerError> {
    let offset = read::binary_search(view, id, |offset| {
        read::read_at(view, id, offset)
            .map(|found| found.is_some_and(|(_, stored)| stored.store_time >= time))
    })?;
    Ok(offset.max(view.queue_range(id).0))
}
