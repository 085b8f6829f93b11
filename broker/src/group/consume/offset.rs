//! Positions of groups and queues, for clients that pull.

use std::time::Instant;

use mq_protocol::cluster::{CommitOffsetCommand, ItemResult, QueueReset, item_result::Code};
use mq_protocol::command;
use mq_store::item::EncodedItem;
use mq_store::{QueueId, QueueOffset, StoreError};

use super::ack::{item, queue_ref};
use super::read;
use super::{Consumer, Subscription};
use crate::model::BrokerError;
use crate::state::keys::{GroupRef, ProgressKey};
use crate::state::{StateView, Topic};

/// A queue as a client names it.
#[derive(Clone, Copy, Debug)]
pub struct QueueName<'a> {
    /// Namespace of the topic.
    pub namespace: &'a str,
    /// Topic.
    pub topic: &'a str,
    /// Number of the queue.
    pub queue: u32,
}

/// Which position of a queue is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchBy {
    /// The first one.
    First,
    /// The one that the next message gets.
    End,
    /// The first message stored at this time (ms) or later; the end when there is none.
    Time(u64),
}

/// Where a group is to go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetTo {
    /// At the first message stored at this time (ms) or later; behind the last one when there is none.
    StoredAt(u64),
    /// At this position.
    Offset(u64),
}

impl Consumer {
    /// The group goes on at `offset` in the queue. What it had in flight there is over; an OK is never forgotten.
    ///
    /// # Errors
    /// `OffsetOutOfRange` above the queue's end. Nothing was changed, or, with `Unknown`, perhaps.
    pub async fn commit_offset(
        &self,
        subscription: Subscription<'_>,
        queue: u32,
        offset: u64,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let term = self.leading()?;
        let items = vec![self.commit_item(subscription, queue, offset)?];
        let results = self.propose(term, items, deadline).await?;
        let result = results.first().cloned().unwrap_or_default();
        self.committed_at(subscription, (queue, offset), &result)
    }

    /// The first position that the group has not settled in the queue; `None` when it never was there.
    ///
    /// # Errors
    /// Unknown names.
    pub fn committed(&self, subscription: Subscription<'_>, queue: u32) -> Result<Option<u64>, BrokerError> {
        self.leading()?;
        let key = self.progress_key(subscription, queue)?;
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        Ok(deliveries.progress(&key).map(|progress| {
            progress.in_flight.keys().next().map_or(progress.cursor, |first| progress.cursor.min(*first))
        }))
    }

    /// A position of a queue.
    ///
    /// # Errors
    /// Unknown names; files that cannot be read.
    pub async fn search(&self, name: QueueName<'_>, by: SearchBy) -> Result<u64, BrokerError> {
        let QueueName { namespace, topic, queue } = name;
        let found = self.view.topic(namespace, topic);
        let topic = found.ok_or_else(|| BrokerError::UnknownTopic { topic: topic.to_owned() })?;
        let id = queue_id(&topic, queue)?;
        let (min, end) = self.view.queue_range(id);
        match by {
            SearchBy::First => Ok(min),
            SearchBy::End => Ok(end),
            SearchBy::Time(time) => {
                let view = self.view.clone();
                let searching = tokio::task::spawn_blocking(move || first_stored_at(&view, id, time));
                searching
                    .await
                    .map_err(|error| BrokerError::Internal { detail: format!("searching thread: {error}") })?
            }
        }
    }

    /// The group goes on elsewhere in the queues of a topic, in all of them at once or in none. What it had in flight there is
    /// over: nothing of before settles anything afterwards.
    ///
    /// # Errors
    /// Unknown names, an offset out of range. Nothing was changed, or, with `Unknown`, perhaps.
    pub async fn reset(
        &self,
        subscription: Subscription<'_>,
        queue: Option<u32>,
        to: ResetTo,
        deadline: Instant,
    ) -> Result<Vec<QueueReset>, BrokerError> {
        let term = self.leading()?;
        let (topic, _) = self.named(subscription)?;
        let queues = queue.map_or(0..topic.queues, |queue| queue..queue.saturating_add(1));
        let mut resets = Vec::new();
        for queue in queues {
            let before = self.committed(subscription, queue)?;
            let name = QueueName { namespace: subscription.namespace, topic: subscription.topic, queue };
            let after = match to {
                ResetTo::StoredAt(time) => self.search(name, SearchBy::Time(time)).await?,
                ResetTo::Offset(offset) => offset,
            };
            resets.push(QueueReset { queue, before, after });
        }
        let items = resets.iter().map(|reset| self.commit_item(subscription, reset.queue, reset.after));
        let results = self.propose(term, items.collect::<Result<_, _>>()?, deadline).await?;
        for (reset, result) in resets.iter().zip(results) {
            self.committed_at(subscription, (reset.queue, reset.after), &result)?;
        }
        Ok(resets)
    }

    fn commit_item(
        &self,
        subscription: Subscription<'_>,
        queue: u32,
        offset: u64,
    ) -> Result<EncodedItem, BrokerError> {
        let key = self.progress_key(subscription, queue)?;
        let command = CommitOffsetCommand {
            group_id: key.group.id,
            group_incarnation: key.group.incarnation,
            queue: Some(queue_ref(key.queue)),
            offset,
        };
        Ok(item(command::COMMIT_OFFSET, &command))
    }

    /// What apply said about a position.
    fn committed_at(
        &self,
        subscription: Subscription<'_>,
        (queue, offset): (u32, u64),
        result: &ItemResult,
    ) -> Result<(), BrokerError> {
        if result.code() == Code::OffsetAboveEnd {
            let (min, end) = self.view.queue_range(self.progress_key(subscription, queue)?.queue);
            let detail = format!("{offset}; the queue holds {min} to {end}");
            return Err(BrokerError::OffsetOutOfRange { detail });
        }
        BrokerError::from_result(result, subscription.topic).map_or(Ok(()), Err)
    }

    fn progress_key(&self, subscription: Subscription<'_>, queue: u32) -> Result<ProgressKey, BrokerError> {
        let (topic, group) = self.named(subscription)?;
        let group = GroupRef { id: group.id, incarnation: group.incarnation };
        Ok(ProgressKey { group, queue: queue_id(&topic, queue)? })
    }
}

/// A queue that the topic has.
pub(super) fn queue_id(topic: &Topic, queue: u32) -> Result<QueueId, BrokerError> {
    if queue < topic.queues {
        return Ok(QueueId::new(topic.id, topic.incarnation, queue));
    }
    let detail = format!("queue {queue} of topic {:?}, which has {}", topic.name, topic.queues);
    Err(BrokerError::Invalid { detail })
}

/// Halves: store times do not fall along a queue. Waits for files.
fn first_stored_at(view: &StateView, id: QueueId, time: u64) -> Result<u64, BrokerError> {
    let (mut low, mut high) = view.queue_range(id);
    while low < high {
        let middle = low + (high - low) / 2;
        match store_time(view, id, middle)? {
            Some(stored) if stored >= time => high = middle,
            _ => low = middle + 1,
        }
    }
    Ok(low.max(view.queue_range(id).0))
}

/// `None`: the log was given up there.
fn store_time(view: &StateView, id: QueueId, position: u64) -> Result<Option<u64>, BrokerError> {
    let shared = view.shared();
    let unit = match shared.queues.read(id, QueueOffset(position), 1) {
        Err(StoreError::BelowMinimum { .. }) => return Ok(None),
        units => units?.pop(),
    };
    let Some(unit) = unit else { return Ok(None) };
    let stored = read::read_now(&shared.records, unit.offset, true)?;
    Ok(stored.map(|stored| stored.store_time))
}
