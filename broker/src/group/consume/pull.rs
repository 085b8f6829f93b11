//! Messages of one queue from a position that the client keeps: nothing is handed out, nothing is in flight.

use std::pin::pin;
use std::time::Instant;

use mq_store::{QueueId, QueueOffset, StoreError, Unit};

use super::offset::queue_id;
use super::selector::ANSWER_BYTES;
use super::read;
use super::{Consumer, Filter, MAX_BATCH, MAX_RECEIVES, Subscription, slow_files};
use crate::model::{BrokerError, Delivery, PullResponse};

/// Units that one look passes over at most.
const SCAN_UNITS: usize = 1_024;

/// A pull.
#[derive(Clone, Debug)]
pub struct Pull {
    /// Namespace of the topic.
    pub namespace: String,
    /// Namespace of the group.
    pub group_namespace: String,
    /// Subscription group.
    pub group: String,
    /// Topic.
    pub topic: String,
    /// Number of the queue.
    pub queue: u32,
    /// First position that is wanted.
    pub offset: u64,
    /// Others are passed over.
    pub filter: Filter,
    /// Messages at most; cut to 32.
    pub batch: usize,
    /// Until when to wait for a message.
    pub poll_until: Instant,
    /// Until when the answer must be there.
    pub deadline: Instant,
}

impl Consumer {
    /// Reads messages, or waits for some until `poll_until`.
    ///
    /// # Errors
    /// Unknown or unreadable names; files that cannot be read or are too slow.
    pub async fn pull(&self, call: Pull) -> Result<PullResponse, BrokerError> {
        let limit = MAX_RECEIVES as u64;
        let _permit = self.receives.try_acquire().map_err(|_| BrokerError::Busy {
            what: "receives that wait",
            value: limit,
            limit,
        })?;
        let mut leadership = self.leadership.clone();
        let (mut at, mut caught_up) = (call.offset, false);
        loop {
            self.leading()?;
            let names = Subscription {
                namespace: &call.namespace,
                group_namespace: &call.group_namespace,
                group: &call.group,
                topic: &call.topic,
            };
            let subject = self.readable(names)?;
            // A pull takes nothing from others: each consumer that pulls gets every message.
            if !subject.group.broadcast_enabled {
                return Err(BrokerError::NoBroadcast { group: subject.group.name.clone() });
            }
            let id = queue_id(&subject.topic, call.queue)?;
            let bell = self.view.shared().arrivals.notifier(id.topic_id);
            // Before the look: what comes between look and wait rings.
            let mut ring = pin!(bell.notified());
            ring.as_mut().enable();
            let (min, end) = self.view.queue_range(id);
            if at > end && !std::mem::replace(&mut caught_up, true) {
                // A leader that was deposed may not have heard of the messages that the client has.
                self.caught_up(call.deadline).await?;
                continue;
            }
            if !(min..=end).contains(&at) {
                let next_offset = at.clamp(min, end);
                return Ok(PullResponse { messages: Vec::new(), next_offset, out_of_range: true });
            }
            let looking = self.look(&call, id, at);
            let looked = tokio::time::timeout_at(call.deadline.into(), looking).await;
            let (messages, next_offset) = looked.map_err(|_| slow_files())??;
            let nothing = messages.is_empty();
            if !nothing || Instant::now() >= call.poll_until {
                return Ok(PullResponse { messages, next_offset, out_of_range: false });
            }
            if next_offset > at {
                at = next_offset;
                continue;
            }
            tokio::select! {
                () = ring => {}
                () = tokio::time::sleep_until(call.poll_until.into()) => {}
                // The next round says what it means; when the group is gone nobody says it any more.
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return Ok(PullResponse { messages: Vec::new(), next_offset: at, out_of_range: false });
                    }
                }
            }
        }
    }

    /// The wanted messages from `from` on that one look finds, and where it ended.
    async fn look(&self, call: &Pull, id: QueueId, from: u64) -> Result<(Vec<Delivery>, u64), BrokerError> {
        let batch = call.batch.clamp(1, MAX_BATCH);
        let scan = if call.filter.is_all() { batch } else { SCAN_UNITS };
        let units = self.units(id, from, scan).await?;
        let mut next = from;
        let (mut places, mut bytes) = (Vec::new(), 0);
        for (position, unit) in (from..).zip(&units) {
            if places.len() == batch || bytes >= ANSWER_BYTES {
                break;
            }
            next = position + 1;
            if call.filter.may_match(unit.tag_hash) {
                places.push((position, unit.offset));
                bytes += u64::from(unit.size);
            }
        }
        let offsets = places.iter().map(|(_, offset)| *offset).collect();
        let records = read::read(&self.view.shared().records, offsets).await?;
        let mut messages = Vec::with_capacity(records.len());
        for ((position, _), stored) in places.into_iter().zip(records) {
            let Some(stored) = stored else { continue };
            if !call.filter.matches(&stored.properties()?) {
                continue;
            }
            messages.push(stored.delivery(id.queue, position, 1));
        }
        Ok((messages, next))
    }

    async fn units(&self, id: QueueId, from: u64, most: usize) -> Result<Vec<Unit>, BrokerError> {
        let shared = self.view.shared();
        if let Some(units) = shared.queues.read_hot(id, QueueOffset(from), most) {
            return Ok(units);
        }
        let reading = tokio::task::spawn_blocking(move || shared.queues.read(id, QueueOffset(from), most));
        let read = reading.await?;
        match read {
            // Given up since the look at the range: the next look finds that out.
            Err(StoreError::BelowMinimum { .. }) => Ok(Vec::new()),
            units => Ok(units?),
        }
    }
}
