//! Computes what a reset of a consumer group's offsets would do in every broker group.

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use mq_protocol::cluster::{GetConsumerProgressRequest, QueueLag, QueueOffsetsRequest, ResetOffsetRequest};

use super::{AdminService, GroupRequest as _};
use crate::model::{Queue, RequestContext, Result, SearchOffsetRequest, resource};
use crate::service::placement::retry_later;
use crate::service::validate;

const CONCURRENT_SEARCHES: usize = 16;

/// The reset of one copy of a topic.
pub(crate) struct CopyReset {
    pub broker_group: String,
    /// The topic's id and incarnation.
    pub identity: (u32, u32),
    /// The store time to reset to. It is at most 1 ms after the newest message, so later sends do not move the targets.
    pub time: u64,
    pub queues: Vec<QueueMove>,
}

pub(crate) struct QueueMove {
    pub queue: u32,
    pub current: u64,
    pub target: u64,
    pub end: u64,
    /// The number of acknowledged messages beyond `current`, which stays at the first unacknowledged one.
    acknowledged: u64,
}

impl QueueMove {
    fn new(progress: &QueueLag, target: u64) -> Self {
        let QueueLag { queue, broker_offset, consumer_offset: current, lag, .. } = *progress;
        // A dropped topic reports no lag, whatever is left in it.
        let acknowledged = if lag == 0 { 0 } else { broker_offset.saturating_sub(current + lag) };
        Self { queue, current, target, end: broker_offset.max(target), acknowledged }
    }

    /// Returns how many acknowledged messages are delivered again.
    pub(crate) fn repeated(&self) -> u64 {
        (self.current.saturating_sub(self.target) + self.acknowledged).min(self.end - self.target)
    }

    /// Returns how many unacknowledged messages are skipped.
    pub(crate) fn skipped(&self) -> u64 {
        self.target.min(self.end - self.acknowledged).saturating_sub(self.current)
    }

    /// Returns how far the offset moves forward, with and without the acknowledged messages beyond it. Only a rewind
    /// raises either, whereas [`Self::skipped`] also grows with new messages.
    pub(crate) fn advances(&self) -> [u64; 2] {
        [self.current, self.current + self.acknowledged].map(|from| self.target.saturating_sub(from))
    }

    /// Returns whether the repeated and skipped counts are upper bounds, because the acknowledged messages may lie on
    /// either side of the target.
    pub(crate) fn is_estimate(&self) -> bool {
        self.acknowledged > 0 && self.current < self.target && self.target < self.end
    }
}

impl AdminService {
    /// Previews a reset of the subscription in `reset` to the store time that `time_in` gives for each broker group.
    /// Fails unless all respond.
    pub(crate) async fn preview_reset(
        &self,
        cx: &RequestContext,
        reset: &ResetOffsetRequest,
        time_in: &(dyn Fn(&str) -> Result<u64> + Sync),
    ) -> Result<Vec<CopyReset>> {
        let ResetOffsetRequest { namespace, topic, subscription_group: consumer_group, .. } = reset.clone();
        let name = resource(&namespace, &topic);
        validate::names(&resource(&namespace, &consumer_group), &name)?;
        let offsets =
            QueueOffsetsRequest { namespace: namespace.clone(), topic: topic.clone(), ..Default::default() };
        let progress = GetConsumerProgressRequest { namespace, consumer_group, topic, ..Default::default() };
        let gathered = self.gather(cx, Vec::from_iter(self.known_broker_groups()), &offsets).await?;
        if !gathered.gaps.is_empty() {
            return Err(retry_later(format!(
                "a reset needs every broker group. {}",
                gathered.gaps.join(" ")
            )));
        }
        let mut copies = Vec::new();
        for (broker_group, offsets) in gathered.found {
            let time =
                time_in(&broker_group)?.min(offsets.last_store_times.iter().max().map_or(0, |last| last + 1));
            let consumers = progress.clone().execute(self, cx, &broker_group).await?.consumer_groups;
            let mut searches = Vec::new();
            for lag in
                consumers.into_iter().flat_map(|consumer| consumer.topics).flat_map(|topic| topic.queues)
            {
                let queue =
                    Queue { topic: name.clone(), id: lag.queue, broker_group: Some(broker_group.clone()) };
                let request = SearchOffsetRequest { queue, store_time_ms: Some(time), end: false };
                let search = async move {
                    let target = self.broker.search_offset(cx, request).await?;
                    Result::<_>::Ok(QueueMove::new(&lag, target))
                };
                searches.push(search.boxed());
            }
            let queues = stream::iter(searches).buffered(CONCURRENT_SEARCHES).try_collect::<Vec<_>>().boxed();
            let copy = offsets.topic.unwrap_or_default();
            copies.push(CopyReset {
                broker_group,
                identity: (copy.id, copy.incarnation),
                time,
                queues: queues.await?,
            });
        }
        Ok(copies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewind_that_keeps_the_consumer_offset_raises_an_advance() {
        let advances = |broker_offset, lag| {
            QueueMove::new(&QueueLag { broker_offset, lag, ..Default::default() }, 100).advances()
        };
        assert_eq!(advances(100, 1), [100, 1]);
        assert_eq!(advances(150, 51), [100, 1], "new messages");
        assert_eq!(advances(100, 100), [100, 100], "a rewind");
    }

    #[test]
    fn messages_acknowledged_beyond_the_consumer_offset_are_repeated_and_not_skipped() {
        let effect = |lag, target| {
            let progress = QueueLag { consumer_offset: 10, broker_offset: 100, lag, ..Default::default() };
            let queue = QueueMove::new(&progress, target);
            (queue.repeated(), queue.skipped(), queue.is_estimate())
        };
        assert_eq!(effect(1, 0), (99, 0, false));
        assert_eq!(effect(1, 10), (89, 0, false));
        assert_eq!(effect(1, 60), (40, 1, true));
        assert_eq!(effect(1, 100), (0, 1, false));
        for lag in [90, 0] {
            assert_eq!(effect(lag, 0), (10, 0, false));
            assert_eq!(effect(lag, 60), (0, 50, false));
        }
    }
}
