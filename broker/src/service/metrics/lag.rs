//! Consumer lag: the messages that a consumer group has not acknowledged, whether delivered or not.

use mq_runtime::clock::SystemClock;
use prometheus_client::registry::Registry;

use super::refresh::Existing;
use super::series::Series;
use super::{OutLabels, define_metrics};
use crate::group::OpenState;
use crate::group::consume::LagSummary;
use crate::service::admin::AdminService;

define_metrics! {
    pub(super) struct LagMetrics {}
    fn register {
        lag: Series<OutLabels> = "rocketmq_consumer_lag_messages",
            "Messages not yet acknowledged by a consumer group (leader only)",
        lag_latency: Series<OutLabels> = "rocketmq_consumer_lag_latency_milliseconds",
            "Age of the oldest unacknowledged message (leader only)",
        in_flight: Series<OutLabels> = "rocketmq_consumer_inflight_messages",
            "Messages delivered and not acknowledged, including those that wait for a retry (leader only)",
        ready: Series<OutLabels> = "rocketmq_consumer_ready_messages",
            "Messages not yet delivered (leader only)",
        queueing_latency: Series<OutLabels> = "rocketmq_consumer_queueing_latency_milliseconds",
            "Age of the oldest message not yet delivered (leader only)",
    }
}

impl LagMetrics {
    pub(super) fn publish(&self, backlogs: &[(OutLabels, LagSummary)]) {
        let set = |gauges: &Series<OutLabels>, value: &dyn Fn(&LagSummary) -> u64| {
            gauges.set_all(backlogs.iter().map(|(labels, summary)| (labels.clone(), value(summary))));
        };
        let now = SystemClock::wall_now_ms();
        let age = |store_time: Option<u64>| store_time.map_or(0, |time| now.saturating_sub(time));
        set(&self.lag, &|summary| summary.lag);
        set(&self.lag_latency, &|summary| age(summary.oldest_unacknowledged));
        set(&self.in_flight, &|summary| summary.in_flight);
        set(&self.ready, &|summary| summary.lag.saturating_sub(summary.in_flight));
        set(&self.queueing_latency, &|summary| age(summary.oldest_undelivered));
    }

    /// Removes the series of deleted topics and consumer groups, and of broker groups that this node no longer leads.
    pub(super) fn remove_stale(&self, existing: &Existing<'_>) {
        for gauges in [&self.lag, &self.lag_latency, &self.in_flight, &self.ready, &self.queueing_latency] {
            gauges.retain(|OutLabels { node_id, topic, consumer_group, .. }| {
                existing.leads(node_id) && existing.has_subscription(node_id, topic, consumer_group)
            });
        }
    }
}

/// Yields the lag of every consumer group in every topic that it consumes. Each step blocks on disk I/O.
pub(super) fn sample(
    admin: &AdminService,
    broker_group: &str,
    open: &OpenState,
) -> impl Iterator<Item = (OutLabels, LagSummary)> {
    let consumed = admin.consumed_topics(&open.view).into_iter();
    let pairs =
        consumed.flat_map(|(consumer, topics)| topics.into_iter().map(move |topic| (consumer, topic)));
    pairs.filter_map(move |(consumer, topic)| {
        let (consumer, topic) = (open.view.group_by_id(consumer)?, open.view.topic_by_id(topic)?);
        let summary = open.consumer.topic_lag(&consumer, &topic).inspect_err(|error| {
            tracing::debug!(group = broker_group, topic = topic.name, %error, "failed to measure the lag");
        });
        Some((OutLabels::backlog(broker_group, &topic, &consumer), summary.ok()?))
    })
}
