//! Measures each topic's queues, and finds out who needs them.

use std::sync::Arc;

use mq_protocol::cluster::TopicUsage;
use mq_protocol::cluster::topic_usage::Holder;
use mq_protocol::names::{DEAD_LETTER_PREFIX, resource_key};
use mq_store::{QueueId, QueueOffset, State, StoreError};

use super::catalog::Topic;
use super::keys::{QUEUES, queue_key};
use super::needs::{Need, Needs};
use super::topics::size_of;
use super::view::{Shared, StateView};

/// The units by which the entries from below feature level 13 are estimated.
const SAMPLE: usize = 64;
const TOPICS_PER_STEP: usize = 16;

/// The entries in the queues of a topic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub bytes: u64,
    pub needed_messages: u64,
    /// Their share of `bytes`.
    pub needed_bytes: u64,
    /// That of the queue with the most needed messages.
    pub need: Option<Need>,
}

impl StateView {
    /// Measures these topics. Blocks on disk I/O.
    pub(crate) fn measure(&self, topics: &[Arc<Topic>]) -> Result<Vec<Usage>, StoreError> {
        self.measure_with(&self.shared().needs(), topics)
    }

    fn measure_with(&self, needs: &Needs<'_>, topics: &[Arc<Topic>]) -> Result<Vec<Usage>, StoreError> {
        let shared = self.shared();
        let measure = |state: &dyn State, topic: &Topic| {
            let (mut usage, mut most) = (Usage::default(), 0);
            for (queue, min, next) in shared.filled_queues(topic) {
                let (bytes, need) =
                    (bytes_of(&shared, state, (queue, min, next))?, needs.of(topic, queue, min));
                let needed = next.saturating_sub(need.offset);
                usage.bytes += bytes;
                usage.needed_messages += needed;
                usage.needed_bytes +=
                    (u128::from(bytes) * u128::from(needed) / u128::from(next - min)) as u64;
                if needed > most {
                    (most, usage.need) = (needed, Some(need));
                }
            }
            Ok(usage)
        };
        shared.with_state(|state| topics.iter().map(|topic| measure(state, topic)).collect())
    }

    /// Like [`Self::measure`], for a response. Calls `should_continue` between topics, and leaves out the rest once that returns false.
    pub(crate) fn usage(
        &self,
        topics: &[Arc<Topic>],
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Vec<TopicUsage>, StoreError> {
        let describe = |(topic, usage): (&Arc<Topic>, Usage)| {
            let group = usage.need.and_then(|need| self.group_by_id(need.group?.id));
            let holder = match (usage.need, &group) {
                (None, _) => Holder::Retention,
                (_, Some(_)) => Holder::ConsumerGroup,
                _ if topic.name.starts_with(DEAD_LETTER_PREFIX) => Holder::DeadLetters,
                _ => Holder::NoSubscriber,
            };
            TopicUsage {
                bytes: usage.bytes,
                needed_messages: usage.needed_messages,
                holder: holder.into(),
                consumer_group: group
                    .map(|group| resource_key(&group.namespace, &group.name))
                    .unwrap_or_default(),
            }
        };
        let shared = self.shared();
        let (needs, mut all) = (shared.needs(), Vec::with_capacity(topics.len()));
        for some in topics.chunks(TOPICS_PER_STEP).take_while(|_| should_continue()) {
            all.extend(some.iter().zip(self.measure_with(&needs, some)?).map(describe));
        }
        Ok(all)
    }
}

fn bytes_of(
    shared: &Shared,
    state: &dyn State,
    (queue, min, next): (QueueId, u64, u64),
) -> Result<u64, StoreError> {
    let size = state.get(QUEUES, &queue_key(queue))?.and_then(|value| size_of(&value)).unwrap_or_default();
    let uncounted = (next - min).saturating_sub(size.entries);
    if uncounted == 0 {
        return Ok(size.records);
    }
    let sample = match shared.queues.read(queue, QueueOffset(min), SAMPLE.min(uncounted as usize)) {
        Err(StoreError::BelowMinimum { .. }) => Vec::new(),
        units => units?,
    };
    let sampled: u64 = sample.iter().map(|unit| u64::from(unit.size)).sum();
    Ok(size.records + (sampled * uncounted).checked_div(sample.len() as u64).unwrap_or(0))
}
