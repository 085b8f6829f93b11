//! Counts the messages that a broker group has yet to deliver.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::{ConsumerBacklog, GetBacklogRequest, GetBacklogResponse, TopicBacklog};
use mq_protocol::names::DEAD_LETTER_PREFIX;
use mq_protocol::topic_type;
use mq_store::{QueueId, StoreError};

use super::{AdminService, ok};
use crate::group::{BrokerGroup, OpenState};
use crate::model::{BrokerError, MessageType, RequestContext, Result};
use crate::state::keys::SubscriptionKey;
use crate::state::needs::Need;
use crate::state::pointers::PointerTarget;
use crate::state::schedule::ScheduleView;
use crate::state::{StateView, Topic};

/// Number of delayed messages, and of half messages, that one request examines.
const SCAN_MAX: usize = 20_000;

impl AdminService {
    /// Returns the backlog of every topic. While messages move, it may be too high, but its sum is never too low.
    pub async fn get_backlog(
        &self,
        cx: &RequestContext,
        request: &GetBacklogRequest,
    ) -> Result<GetBacklogResponse> {
        let read = self.read(cx, &request.group, false, request, |group, deadline| async move {
            Ok(GetBacklogResponse { result: Some(ok(false)), topics: backlog(&group, deadline).await? })
        });
        read.await
    }
}

/// The delayed or half messages of a broker group.
#[derive(Debug, Default)]
struct Pending {
    /// By topic id and incarnation.
    examined: BTreeMap<(u32, u32), u64>,
    /// Those beyond [`SCAN_MAX`].
    unexamined: u64,
}

impl Pending {
    /// Blocks on disk I/O.
    fn count(schedule: &ScheduleView) -> Result<Self, StoreError> {
        let (entries, more) = schedule.scan_page(&[], (SCAN_MAX, SCAN_MAX), |_| true)?;
        let unexamined = more.map_or(0, |_| schedule.len().saturating_sub(SCAN_MAX as u64).max(1));
        let mut pending = Self { unexamined, ..Self::default() };
        for PointerTarget { queue, .. } in
            entries.iter().filter_map(|entry| PointerTarget::decode(&entry.value))
        {
            *pending.examined.entry((queue.topic_id, queue.incarnation)).or_default() += 1;
        }
        Ok(pending)
    }

    /// Returns the count of each topic. The unexamined messages count in every topic that has examined ones or is of
    /// their `kind`. Remoting clients use any topic, so without such a topic they count in all.
    fn by_topic(&self, topics: &[Arc<Topic>], kind: MessageType) -> Vec<u64> {
        let examined =
            |topic: &Topic| self.examined.get(&(topic.id, topic.incarnation)).copied().unwrap_or(0);
        let is_likely = |topic: &Arc<Topic>| {
            examined(topic) > 0 || topic_type::accepted(topic.message_type).any(|accepted| accepted == kind)
        };
        let in_all = !topics.iter().any(is_likely);
        let count = |topic: &Arc<Topic>| {
            examined(topic) + if in_all || is_likely(topic) { self.unexamined } else { 0 }
        };
        topics.iter().map(count).collect()
    }
}

async fn backlog(group: &BrokerGroup, deadline: Instant) -> Result<Vec<TopicBacklog>, BrokerError> {
    let OpenState { view, consumer: service, .. } = group.open()?;
    let (timers, halves) = (view.shared().timers.clone(), view.shared().halves.clone());
    let count = move || Ok::<_, StoreError>((Pending::count(&timers)?, Pending::count(&halves)?));
    let (delayed, open) = tokio::task::spawn_blocking(count).await??;
    let mut consumed = consumed(view);
    // A message that has left a schedule, or has become a dead letter, is in its queue after this barrier.
    group.read_barrier(deadline).await?;
    let (topics, shared) = (view.topics(), view.shared());
    let needs = LazyCell::new(|| shared.needs());
    let delayed = delayed.by_topic(&topics, MessageType::Delay);
    let pending = delayed.into_iter().zip(open.by_topic(&topics, MessageType::Transaction));
    let topics = topics.into_iter().zip(pending).map(|(topic, (delayed, open_transactions))| {
        let range = |queue| view.queue_range(QueueId::new(topic.id, topic.incarnation, queue));
        let ranges: Vec<_> = (0..topic.queues).map(range).collect();
        let mut consumers = consumed.remove(&(topic.id, topic.incarnation)).unwrap_or_default();
        // Consumer groups that have started after a dead letter do not release it.
        if topic.name.starts_with(DEAD_LETTER_PREFIX)
            && let Some(&(min, next)) = ranges.first()
            && let Need { offset, group: None } =
                needs.of(&topic, QueueId::new(topic.id, topic.incarnation, 0), min)
            && offset < next
        {
            consumers.clear();
        }
        let consumers = consumers.into_iter().filter_map(|(id, queues)| {
            let unconsumed = (0..).zip(&ranges).map(|(queue, &(min, next))| {
                let (cursor, unsettled) = queues.get(&queue).copied().unwrap_or_default();
                next.saturating_sub(cursor.max(min)) + unsettled
            });
            let consumer = view.group_by_id(id)?;
            let (namespace, name) = (consumer.namespace.clone(), consumer.name.clone());
            let unread_queues = service.unread_queues(&consumer, &topic);
            Some(ConsumerBacklog { namespace, name, messages: unconsumed.sum(), unread_queues })
        });
        TopicBacklog {
            namespace: topic.namespace.clone(),
            name: topic.name.clone(),
            stored: ranges.iter().map(|(min, next)| next.saturating_sub(*min)).sum(),
            delayed,
            open_transactions,
            consumers: consumers.collect(),
        }
    });
    Ok(topics.collect())
}

/// The cursor and the number of unsettled messages below it, by consumer group id and queue.
type Progress = BTreeMap<u32, BTreeMap<u32, (u64, u64)>>;

/// Returns the progress in each topic, by its id and incarnation.
fn consumed(view: &StateView) -> BTreeMap<(u32, u32), Progress> {
    let (shared, mut topics) = (view.shared(), BTreeMap::<_, Progress>::new());
    for (group, topic, _) in view.subscriptions().into_iter().filter(|(.., state)| !state.ended) {
        let (key, deliveries) = (SubscriptionKey::new(&group, &topic), shared.deliveries.lock());
        let queues = (0..topic.queues).map(|queue| (queue, deliveries.position(&key.queue(queue))));
        topics.entry((topic.id, topic.incarnation)).or_default().insert(group.id, queues.collect());
    }
    topics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexamined_messages_count_although_the_examined_ones_belong_to_a_deleted_topic() {
        let topics = [1, 2].map(|id| {
            Arc::new(Topic {
                namespace: String::new(),
                name: id.to_string(),
                id,
                incarnation: 1,
                queues: 1,
                permission: 4,
                message_type: MessageType::Normal as u32,
                write_queues: 0,
                placement: Vec::new(),
            })
        });
        let counts = |examined_topic, unexamined| {
            let pending = Pending { examined: [((examined_topic, 1), 20_000)].into(), unexamined };
            pending.by_topic(&topics, MessageType::Delay)
        };
        assert_eq!(counts(1, 5), [20_005, 0]);
        assert_eq!(counts(3, 5), [5, 5]);
        assert_eq!(counts(3, 0), [0, 0]);
    }
}
