//! Counters of delayed messages, transactions and dead letters. Each event is counted by the leader that caused it.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::refresh::Existing;
use super::series::Series;
use super::{Metrics, OutLabels, TopicLabels, define_metrics};
use crate::group::events::Event;
use crate::group::{BrokerGroup, OpenState};

const MINUTE: f64 = 60.0;
const HOUR: f64 = 60.0 * MINUTE;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DeadLetterLabels {
    node_id: String,
    topic: String,
    consumer_group: String,
    is_system: &'static str,
}

fn finish_histogram() -> Histogram {
    Histogram::new(
        [5.0, MINUTE, 10.0 * MINUTE, HOUR, 12.0 * HOUR, 24.0 * HOUR].map(|seconds| seconds * 1_000.0),
    )
}

fn delay_histogram() -> Histogram {
    Histogram::new([MINUTE, 10.0 * MINUTE, HOUR, 12.0 * HOUR, 24.0 * HOUR, 72.0 * HOUR])
}

define_metrics! {
    pub(super) struct EventMetrics {}
    fn register {
        dead_letters: Series<DeadLetterLabels, Counter> = "rocketmq_send_to_dlq_messages",
            "Messages moved to the consumer group's dead-letter topic, by their original topic",
        commits: Series<TopicLabels, Counter> = "rocketmq_commit_messages",
            "Transactions committed by producers",
        rollbacks: Series<TopicLabels, Counter> = "rocketmq_rollback_messages",
            "Transactions rolled back by producers",
        finish_latency: Series<TopicLabels, Histogram> [finish_histogram] =
            "rocketmq_finish_message_latency_milliseconds", "Time from storing a half message to its commit",
    }
    fn register_raftmq {
        busy: Series<TopicLabels, Counter> = "raftmq_busy_sends",
            "Send requests rejected because too many were waiting for the log",
    }
    fn register_store {
        delayed: Series<TopicLabels, Counter> = "rocketmq_timer_enqueue", "Delayed messages scheduled",
        released: Series<TopicLabels, Counter> = "rocketmq_timer_dequeue", "Delayed messages made visible",
        delays: Series<TopicLabels, Histogram> [delay_histogram] = "rocketmq_delay_message_latency_seconds",
            "Delays that producers requested",
    }
}

impl Metrics {
    /// Counts a broker group's events since the last call.
    pub(super) fn collect_events(&self, group: &BrokerGroup, open: &OpenState) {
        let dead_letters = open.consumer.take_dead_lettered().into_iter();
        let dead_letters = dead_letters
            .map(|((consumer_group, topic), count)| (Event::DeadLetter { topic, consumer_group }, count));
        for (event, count) in group.events.take().into_iter().chain(dead_letters) {
            self.count_event(&group.name, open, event, count);
        }
    }

    /// Returns `None` if the event's topic or consumer group has been deleted.
    fn count_event(&self, broker_group: &str, open: &OpenState, event: Event, count: u64) -> Option<()> {
        let labels =
            |topic| Some(self.own_topic(TopicLabels::new(broker_group, &*open.view.topic_by_id(topic)?)));
        let events = &self.events;
        #[expect(clippy::cast_precision_loss, reason = "durations are small")]
        let observe =
            |histogram: Histogram, value: u64| (0..count).for_each(|_| histogram.observe(value as f64));
        let counter = match event {
            Event::Delayed { topic, delay_s } => {
                observe(events.delays.get_or_create(labels(topic)?), delay_s);
                events.delayed.get_or_create(labels(topic)?)
            }
            Event::Released { topic } => events.released.get_or_create(labels(topic)?),
            Event::Committed { topic, age_ms } => {
                observe(events.finish_latency.get_or_create(labels(topic)?), age_ms);
                events.commits.get_or_create(labels(topic)?)
            }
            Event::RolledBack { topic } => events.rollbacks.get_or_create(labels(topic)?),
            Event::Busy { topic } => events.busy.get_or_create(labels(topic)?),
            Event::DeadLetter { topic, consumer_group } => {
                let (topic, consumer) =
                    (open.view.topic_by_id(topic)?, open.view.group_by_id(consumer_group)?);
                self.dead_letters(OutLabels::backlog(broker_group, &topic, &consumer))
            }
        };
        counter.inc_by(count);
        Some(())
    }

    /// Returns the dead-letter counter of a subscription, creating it if necessary.
    pub(super) fn dead_letters(&self, subscription: OutLabels) -> Counter {
        let OutLabels { node_id, topic, consumer_group, is_system, .. } = self.own_subscription(subscription);
        self.events.dead_letters.get_or_create(DeadLetterLabels { node_id, topic, consumer_group, is_system })
    }
}

impl EventMetrics {
    pub(super) fn remove_deleted(&self, existing: &Existing<'_>) {
        self.dead_letters.retain(|labels| {
            existing.has_subscription(&labels.node_id, &labels.topic, &labels.consumer_group)
        });
        let keep = |labels: &TopicLabels| existing.has_topic(&labels.node_id, &labels.topic);
        for counters in [&self.commits, &self.rollbacks, &self.delayed, &self.released, &self.busy] {
            counters.retain(keep);
        }
        for histograms in [&self.finish_latency, &self.delays] {
            histograms.retain(keep);
        }
    }
}
