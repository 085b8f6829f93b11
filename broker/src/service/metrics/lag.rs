//! Consumer lag: the messages that a consumer group has not acknowledged, whether delivered or not.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use rustc_hash::FxHashSet;

use super::names::OTHER;
use super::{OutLabels, signed};
use crate::group::OpenState;
use crate::group::consume::LagSummary;
use crate::service::admin::AdminService;
use crate::service::consumer_group::future_copy;
use crate::service::members::Diagnosis;
use crate::state::pace::Pace;
use crate::state::{SubscriptionGroup, Topic};

/// The name and the help of each gauge, and how two of its values combine.
type Gauge = (&'static str, &'static str, fn(u64, u64) -> u64);

const GAUGES: [Gauge; 5] = [
    (
        "rocketmq_consumer_lag_messages",
        "Messages not yet acknowledged by a consumer group (leader only)",
        u64::saturating_add,
    ),
    (
        "rocketmq_consumer_lag_latency_milliseconds",
        "Age of the oldest unacknowledged message (leader only)",
        u64::max,
    ),
    (
        "rocketmq_consumer_inflight_messages",
        "Messages delivered and not acknowledged, including those that wait for a retry (leader only)",
        u64::saturating_add,
    ),
    ("rocketmq_consumer_ready_messages", "Messages not yet delivered (leader only)", u64::saturating_add),
    (
        "rocketmq_consumer_queueing_latency_milliseconds",
        "Age of the oldest message not yet delivered (leader only)",
        u64::max,
    ),
];

/// A subscription and its value of each gauge.
pub(super) type Row = (OutLabels, [u64; GAUGES.len()]);

/// The rows of each broker group. A scrape holds no lock while it encodes them.
#[derive(Clone, Debug, Default)]
pub(super) struct LagMetrics(Arc<Mutex<Vec<Arc<[Row]>>>>);

/// One of [`GAUGES`].
#[derive(Debug)]
struct Column(LagMetrics, usize);

impl EncodeMetric for Column {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let groups = self.0.0.lock().clone();
        groups.iter().flat_map(|rows| rows.iter()).try_for_each(|(labels, values)| {
            ConstGauge::new(signed(values[self.1])).encode(encoder.encode_family(labels)?)
        })
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }

    fn is_empty(&self) -> bool {
        self.0.0.lock().is_empty()
    }
}

impl LagMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        for (index, (name, help, _)) in GAUGES.into_iter().enumerate() {
            registry.register(name, help, Column(self.clone(), index));
        }
    }

    /// Replaces the rows of all broker groups. Those beyond the `max` with the most lag are combined in one.
    pub(super) fn publish(&self, groups: Vec<Vec<Row>>, max: usize) {
        let limit = |mut rows: Vec<Row>| {
            if rows.len() > max {
                rows.sort_by_key(|(_, values)| Reverse(values[0]));
                let combine = |(labels, sum): Row, (_, values): Row| {
                    (labels, std::array::from_fn(|index| GAUGES[index].2(sum[index], values[index])))
                };
                let other = rows.drain(max..).reduce(combine).map(|(labels, values)| {
                    (
                        OutLabels { topic: OTHER.to_owned(), consumer_group: OTHER.to_owned(), ..labels },
                        values,
                    )
                });
                rows.extend(other);
            }
            Arc::from(rows)
        };
        let groups = groups.into_iter().filter(|rows| !rows.is_empty()).map(limit).collect();
        let _old = std::mem::replace(&mut *self.0.lock(), groups);
    }

    /// Removes the rows of the broker groups that this node no longer leads.
    pub(super) fn retain_led(&self, leads: impl Fn(&str) -> bool) {
        self.0.lock().retain(|rows| rows.first().is_some_and(|(labels, _)| leads(&labels.node_id)));
    }
}

/// A consumer group and a topic that it consumes, as some broker group has them.
pub(super) type Subscription = (Arc<SubscriptionGroup>, Arc<Topic>);

/// Returns the subscriptions in all broker groups of this node, each once. A consumer group has a lag in every copy of its
/// topic, also in one that it has not received from yet.
pub(super) fn subscriptions(admin: &AdminService, pace: &Pace) -> Vec<Subscription> {
    let (mut all, mut seen) = (Vec::new(), FxHashSet::default());
    for OpenState { view, .. } in admin.broker.cluster.groups.iter().filter_map(|group| group.open().ok()) {
        for consumer in view.groups() {
            for topic in AdminService::consumed_topics(view, &consumer).into_values() {
                let names = [&*consumer.namespace, &consumer.name, &topic.namespace, &topic.name];
                all.extend(seen.insert(names.join("\0")).then(|| (Arc::clone(&consumer), topic)));
            }
            pace.step();
        }
    }
    all
}

/// Returns the lag of a subscription in a broker group that has its topic, at that group's time. Blocks on disk I/O.
pub(super) fn sample(
    (broker_group, now): (&str, u64),
    open: &OpenState,
    diagnosis: &Diagnosis<'_>,
    (consumer, topic): &Subscription,
) -> Option<Row> {
    let topic = open.view.topic(&topic.namespace, &topic.name)?;
    let consumer =
        open.view.group(&consumer.namespace, &consumer.name).unwrap_or_else(|| future_copy(consumer));
    let labels = OutLabels::backlog(broker_group, &topic, &consumer);
    if diagnosis.has_dropped(&open.view, &consumer, &topic) {
        return Some((labels, Default::default()));
    }
    let summary = open.consumer.topic_lag(&consumer, &topic).inspect_err(|error| {
        tracing::debug!(group = broker_group, topic = topic.name, %error, "failed to measure the lag");
    });
    let LagSummary { lag, in_flight, oldest_unacknowledged, oldest_undelivered } = summary.ok()?;
    let age = |store_time: Option<u64>| store_time.map_or(0, |time| now.saturating_sub(time));
    Some((
        labels,
        [lag, age(oldest_unacknowledged), in_flight, lag.saturating_sub(in_flight), age(oldest_undelivered)],
    ))
}
