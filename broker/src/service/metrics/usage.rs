//! Gauges of each topic's bytes, and of what holds them.

use std::time::{Duration, Instant};

use mq_protocol::cluster::TopicUsage;
use mq_protocol::cluster::topic_usage::Holder;
use mq_protocol::names::resource_key;
use mq_store::EntryId;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::registry::Registry;

use super::names::OTHER;
use super::series::Series;
use super::{Metrics, define_metrics};
use crate::group::BrokerGroup;
use crate::model::BrokerError;

/// A measurement reads a row of every queue.
const INTERVAL_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct CopyLabels {
    group: String,
    topic: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct HolderLabels {
    group: String,
    topic: String,
    holder: &'static str,
    /// Empty unless the holder is a consumer group.
    consumer_group: String,
}

define_metrics! {
    pub(super) struct UsageMetrics {}
    fn register {
        bytes: Series<CopyLabels> = "raftmq_topic_bytes", "Size of the messages in a topic's queues (leader only)",
        needed: Series<HolderLabels> = "raftmq_topic_needed_messages",
            "Messages that a full disk does not delete, by holder: consumer_group, dead_letters or no_subscriber (leader only)",
    }
}

/// The usage of one copy of a topic.
#[derive(Clone)]
pub(super) struct Sample {
    group: String,
    topic: String,
    usage: TopicUsage,
}

/// The last measurement of a broker group.
#[derive(Default)]
pub(super) struct GroupUsage {
    /// The state that it describes, and when it was taken.
    taken: Option<(EntryId, Instant)>,
    pub samples: Vec<Sample>,
}

impl GroupUsage {
    /// Measures the topics that have messages, unless the state is unchanged or was just measured. A failure leaves no samples.
    /// Blocks on disk I/O.
    pub(super) fn refresh(
        &mut self,
        group: &BrokerGroup,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), BrokerError> {
        let view = &group.open()?.view;
        let applied = view.applied();
        if self.taken.is_some_and(|(state, at)| state == applied || at.elapsed() < INTERVAL_MIN) {
            return Ok(());
        }
        *self = Self::default();
        let topics = view.topics();
        let measured = topics.iter().zip(view.usage(&topics, should_continue)?);
        let samples = measured.filter(|(_, usage)| usage.bytes > 0 || usage.needed_messages > 0).map(
            |(topic, usage)| Sample {
                group: group.name.clone(),
                topic: resource_key(&topic.namespace, &topic.name),
                usage,
            },
        );
        *self = Self { taken: Some((applied, Instant::now())), samples: samples.collect() };
        Ok(())
    }
}

impl Metrics {
    /// Replaces the series of all topics.
    pub(super) fn publish_usage(&self, samples: Vec<Sample>) {
        let (mut bytes, mut needed) = (Vec::new(), Vec::new());
        for Sample { group, topic, usage } in samples {
            let topic = self.own_topics.label(topic);
            bytes.push((CopyLabels { group: group.clone(), topic: topic.clone() }, usage.bytes));
            let (holder, consumer_group) = match usage.holder() {
                Holder::Retention => continue,
                Holder::ConsumerGroup if topic == OTHER => ("consumer_group", OTHER.to_owned()),
                Holder::ConsumerGroup => {
                    ("consumer_group", self.own_groups.label(usage.consumer_group.clone()))
                }
                Holder::DeadLetters => ("dead_letters", String::new()),
                Holder::NoSubscriber => ("no_subscriber", String::new()),
            };
            needed.push((HolderLabels { group, topic, holder, consumer_group }, usage.needed_messages));
        }
        self.usage.bytes.set_all(bytes);
        self.usage.needed.set_all(needed);
    }
}
