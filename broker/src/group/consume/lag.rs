//! Measures how far a consumer group is behind, in the locally applied state. Everything here blocks on disk.

use mq_protocol::cluster::QueueLag;
use mq_store::{LogOffset, QueueId};

use super::{ConsumeService, read, start_offset};
use crate::model::BrokerError;
use crate::state::keys::ProgressKey;
use crate::state::{SubscriptionGroup, Topic};

/// A consumer group's lag in all queues of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LagSummary {
    /// Messages that are not acknowledged, delivered or not.
    pub lag: u64,
    /// The part of the lag that has been delivered, including the messages that wait for a retry.
    pub in_flight: u64,
    /// Store time of the oldest message in the lag.
    pub oldest_unacknowledged: Option<u64>,
    /// Store time of the oldest message that has never been delivered.
    pub oldest_undelivered: Option<u64>,
}

/// Offsets with `settled <= undelivered <= end`, and the counts of [`LagSummary`].
struct Position {
    settled: u64,
    undelivered: u64,
    end: u64,
    lag: u64,
    in_flight: u64,
}

impl ConsumeService {
    /// Returns the sum of the queues' lags. Reads at most two records.
    pub fn topic_lag(&self, consumer: &SubscriptionGroup, topic: &Topic) -> Result<LagSummary, BrokerError> {
        let (mut summary, mut oldest) = (LagSummary::default(), [None::<LogOffset>; 2]);
        for queue in (0..topic.queues).map(|queue| QueueId::new(topic.id, topic.incarnation, queue)) {
            let Position { settled, undelivered, end, lag, in_flight } = self.position(consumer, queue)?;
            summary.lag += lag;
            summary.in_flight += in_flight;
            for (oldest, offset) in oldest.iter_mut().zip([settled, undelivered]).filter(|(_, at)| *at < end)
            {
                let unit = read::unit_at(&self.view, queue, offset)?;
                *oldest = oldest.iter().copied().chain(unit.map(|unit| unit.offset)).min();
            }
        }
        let [unacknowledged, undelivered] = oldest.map(|offset| self.stored_at(offset));
        Ok(LagSummary { oldest_unacknowledged: unacknowledged?, oldest_undelivered: undelivered?, ..summary })
    }

    /// Returns [`Self::topic_lag`] in the form of one queue.
    pub(crate) fn total_lag(
        &self,
        consumer: &SubscriptionGroup,
        topic: &Topic,
    ) -> Result<QueueLag, BrokerError> {
        let LagSummary { lag, in_flight, oldest_unacknowledged, .. } = self.topic_lag(consumer, topic)?;
        let end = |queue| self.view.queue_range(QueueId::new(topic.id, topic.incarnation, queue)).1;
        let (broker_offset, oldest_store_time) = ((0..topic.queues).map(end).sum(), oldest_unacknowledged);
        Ok(QueueLag { broker_offset, lag, in_flight, oldest_store_time, ..QueueLag::default() })
    }

    /// Returns the lag in one queue, without its clients.
    pub(crate) fn queue_lag(
        &self,
        consumer: &SubscriptionGroup,
        queue: QueueId,
    ) -> Result<QueueLag, BrokerError> {
        let Position { settled, end, lag, in_flight, .. } = self.position(consumer, queue)?;
        let store_time = |offset: Option<u64>| match offset {
            Some(offset) => self.stored_at(read::unit_at(&self.view, queue, offset)?.map(|unit| unit.offset)),
            None => Ok(None),
        };
        Ok(QueueLag {
            queue: queue.queue,
            broker_offset: end,
            consumer_offset: settled,
            lag,
            in_flight,
            oldest_store_time: store_time((lag > 0).then_some(settled))?,
            last_store_time: store_time(settled.checked_sub(1))?,
            clients: Vec::new(),
        })
    }

    fn position(&self, consumer: &SubscriptionGroup, queue: QueueId) -> Result<Position, BrokerError> {
        let (shared, key) = (self.view.shared(), ProgressKey { group: consumer.key(), queue });
        let known = shared.deliveries.lock().progress(&key).map(|progress| {
            let waiting = progress.message_groups.waiting().keys().next().copied();
            let offsets = [progress.first_unsettled(), waiting.unwrap_or(progress.cursor), progress.cursor];
            (offsets, progress.unsettled(), progress.in_flight.len() as u64)
        });
        let (offsets, unsettled, in_flight) = match known {
            Some(known) => known,
            None => {
                let kept = self.view.kept_offset(&consumer.namespace, &consumer.name, queue);
                ([kept.map_or_else(|| start_offset(&self.view, consumer, queue), Ok)?; 3], 0, 0)
            }
        };
        // Read after the cursor, so that the lag is never too low.
        let (min, end) = self.view.queue_range(queue);
        let [settled, undelivered, cursor] = offsets.map(|offset| offset.clamp(min, end));
        Ok(Position { settled, undelivered, end, lag: end - cursor + unsettled, in_flight })
    }

    fn stored_at(&self, item: Option<LogOffset>) -> Result<Option<u64>, BrokerError> {
        let Some(offset) = item else { return Ok(None) };
        Ok(self.view.shared().records.read(offset)?.map(|item| item.store_time))
    }
}
