//! Broker metrics. Those that RocketMQ also has keep their names, labels and meaning (`rocketmq_…`); the rest
//! are named `raftmq_…`. Every label value comes from a bounded set: existing topics and groups, tracked
//! clients, or constants.

mod events;
mod health;
mod lag;
mod names;
mod pending;
mod quotas;
mod refresh;
pub(crate) mod sampler;
mod series;
mod storage;
mod traffic;
mod usage;

use std::time::Duration;

use mq_protocol::message::Record;
use mq_protocol::names::resource_key;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use rustc_hash::FxHashMap;

use self::names::OwnNames;
use self::series::Series;
pub(crate) use self::traffic::{Flow, History};
use self::traffic::{Traffic, Volume};
use crate::config::{BrokerConfig, Config};
use crate::group::BrokerGroup;
use crate::model::{Delivery, Message, MessageType, content_type};
use crate::state::{SubscriptionGroup, Topic};

/// Maximum length of a label value supplied by a client.
const LABEL_CHARS_MAX: usize = 32;
/// The label value for a consumer group that no local broker group has.
const UNKNOWN_GROUP: &str = "unknown";

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct InLabels {
    node_id: String,
    topic: String,
    message_type: &'static str,
    is_system: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct OutLabels {
    node_id: String,
    topic: String,
    consumer_group: String,
    is_system: &'static str,
    is_retry: &'static str,
}

impl OutLabels {
    /// Returns the labels of a backlog. Retries stay in their queue, so they have no series of their own.
    fn backlog(broker_group: &str, topic: &Topic, consumer: &SubscriptionGroup) -> Self {
        Self {
            node_id: broker_group.to_owned(),
            topic: resource_key(&topic.namespace, &topic.name),
            consumer_group: resource_key(&consumer.namespace, &consumer.name),
            is_system: "false",
            is_retry: "false",
        }
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct NodeLabel {
    node_id: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct TopicLabels {
    node_id: String,
    topic: String,
}

impl TopicLabels {
    fn new(broker_group: &str, topic: &Topic) -> Self {
        Self { node_id: broker_group.to_owned(), topic: resource_key(&topic.namespace, &topic.name) }
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct InvocationLabels {
    node_id: String,
    invocation_status: &'static str,
    is_system: &'static str,
}

impl InvocationLabels {
    fn new(broker_group: &str, succeeded: bool) -> Self {
        let invocation_status = if succeeded { "success" } else { "failure" };
        Self { node_id: broker_group.to_owned(), invocation_status, is_system: "false" }
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RpcLabels {
    protocol_type: &'static str,
    request_code: &'static str,
    response_code: i32,
    is_long_polling: &'static str,
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Connection {
    consumer_group: String,
    language: String,
    version: String,
    protocol_type: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct BrokerGroupLabel {
    group: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct TransferLabel {
    group: String,
    member: u64,
    direction: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct SubscriptionLabel {
    group: String,
    topic: String,
    consumer_group: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct SkipLabel {
    reason: &'static str,
    #[prometheus(flatten)]
    subscription: SubscriptionLabel,
}

fn size_histogram() -> Histogram {
    Histogram::new([1_024.0, 4_096.0, 524_288.0, 1_048_576.0, 2_097_152.0, 4_194_304.0])
}

fn latency_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.25, 2.0, 18))
}

fn create_histogram() -> Histogram {
    Histogram::new([10.0, 100.0, 1_000.0, 3_000.0, 5_000.0])
}

type GroupGauge = Family<BrokerGroupLabel, Gauge>;
type Histograms<Labels> = Family<Labels, Histogram, fn() -> Histogram>;

/// Defines a struct from plain fields and tables of metrics, with `Default` and one registration method per
/// table. A row is `field: Type [optional histogram constructor] = "name", "help",`.
macro_rules! define_metrics {
    (@new $kind:ty) => { Default::default() };
    (@new $kind:ty, $histogram:ident) => { <$kind>::new_with_constructor($histogram) };
    (
        $(#[$doc:meta])*
        $vis:vis struct $set:ident { $($(#[$field_doc:meta])* $field_vis:vis $field:ident: $type:ty,)* }
        $(fn $register:ident { $($metric:ident: $kind:ty $([$new:ident])? = $name:literal, $help:literal,)* })*
    ) => {
        $(#[$doc])*
        #[derive(Debug)]
        $vis struct $set {
            $($(#[$field_doc])* $field_vis $field: $type,)*
            $($($metric: $kind,)*)*
        }

        impl Default for $set {
            fn default() -> Self {
                Self { $($field: Default::default(),)* $($($metric: define_metrics!(@new $kind $(, $new)?),)*)* }
            }
        }

        impl $set {
            $(pub(super) fn $register(&self, registry: &mut Registry) {
                $(registry.register($name, $help, self.$metric.clone());)*
            })*
        }
    };
}
use define_metrics;

define_metrics! {
    /// All metrics of the broker process.
    pub struct Metrics {
        cluster: String,
        /// The `node_id` label of the metrics that cover the whole process.
        node_id: String,
        pub(crate) health: health::HealthMetrics,
        lag: lag::LagMetrics,
        events: events::EventMetrics,
        pending: pending::PendingMetrics,
        quotas: quotas::QuotaMetrics,
        storage: storage::StorageMetrics,
        usage: usage::UsageMetrics,
        own_topics: OwnNames,
        own_groups: OwnNames,
        last_terms: Mutex<Vec<(String, u64)>>,
        series: Mutex<ActiveSeries>,
        /// By broker group.
        traffic: Mutex<FxHashMap<String, Traffic>>,
    }
    fn register_traffic {
        messages_in: Series<InLabels, Counter> = "rocketmq_messages_in", "Messages stored",
        bytes_in: Series<InLabels, Counter> = "rocketmq_throughput_in", "Message body bytes stored",
        message_size: Series<InLabels, Histogram> [size_histogram] = "rocketmq_message_size", "Body size in bytes",
        messages_out: Series<OutLabels, Counter> = "rocketmq_messages_out", "Messages delivered",
        bytes_out: Series<OutLabels, Counter> = "rocketmq_throughput_out", "Message body bytes delivered",
        topic_creations: Histograms<InvocationLabels> [create_histogram] =
            "rocketmq_topic_create_execution_time_milliseconds", "Time to create or update a topic on request",
        group_creations: Histograms<InvocationLabels> [create_histogram] =
            "rocketmq_consumer_group_create_execution_time_milliseconds",
            "Time to create or update a consumer group on request",
    }
    fn register_node {
        rpc_latency: Histograms<RpcLabels> [latency_histogram] = "rocketmq_rpc_latency",
            "Request latency in milliseconds",
        producer_connections: Series<Connection> = "rocketmq_producer_connections",
            "Recently active producers",
        consumer_connections: Series<Connection> = "rocketmq_consumer_connections",
            "Recently active consumers",
        topics: Gauge = "rocketmq_topic_number", "Number of topics",
        subscription_groups: Gauge = "rocketmq_consumer_group_number", "Number of consumer groups",
    }
    fn register_raftmq {
        duplicates: Family<BrokerGroupLabel, Counter> = "raftmq_repeats", "Duplicate sends not stored again",
        failed_one_way_sends: Counter = "raftmq_failed_one_way_sends",
            "One-way sends that failed, which their producers cannot notice",
        inflate_failures: Counter = "raftmq_inflate_failures",
            "Compressed bodies delivered as stored because they did not inflate",
        in_flight_messages: GroupGauge = "raftmq_in_flight_messages", "Unacknowledged deliveries",
        delayed: GroupGauge = "raftmq_delayed_messages", "Delayed messages that are not yet due",
        half_messages: GroupGauge = "raftmq_half_messages", "Half messages awaiting commit or rollback",
        expired_transactions: GroupGauge = "raftmq_given_up_transactions",
            "Transactions that expired after their last check",
        skipped: Series<SubscriptionLabel> = "raftmq_skipped_messages",
            "Messages purged by retention before the consumer group received them",
        skipped_by_reason: Series<SkipLabel> = "raftmq_consumer_skipped_messages",
            "Messages that a consumer group has passed without acknowledging them, by reason: retention, reset or restore",
        filters: Series<SubscriptionLabel> = "raftmq_contradicting_filters",
            "Distinct filters that the members of a consumer group use for a topic, if more than one",
        term: GroupGauge = "raftmq_term", "Current Raft term",
        term_changes: Family<BrokerGroupLabel, Counter> = "raftmq_term_changes",
            "Raft term changes since the process started",
        leader: GroupGauge = "raftmq_leader", "1 while this member is the leader",
        last_index: GroupGauge = "raftmq_last_index", "Last index in this member's log",
        committed_index: GroupGauge = "raftmq_committed_index", "Last log index known to be committed",
        applied_index: GroupGauge = "raftmq_applied_index", "Last log index applied on this member",
        apply_lag: GroupGauge = "raftmq_apply_lag_entries", "Committed entries not yet applied",
        uncommitted_bytes: GroupGauge = "raftmq_uncommitted_bytes", "Bytes proposed but not yet applied",
        uncommitted_bytes_max: GroupGauge = "raftmq_uncommitted_bytes_max",
            "Limit on bytes proposed but not yet applied",
        snapshot_done: Family<TransferLabel, Gauge> = "raftmq_snapshot_done_bytes",
            "Bytes transferred so far by a running snapshot transfer",
        snapshot_bytes: Family<TransferLabel, Gauge> = "raftmq_snapshot_bytes",
            "Total bytes of a running snapshot transfer; 0 until known",
        feature_level: GroupGauge = "raftmq_feature_level", "Feature level of the group",
        max_feature_level: Gauge = "raftmq_feature_level_max", "Highest feature level this node supports",
        log_bytes: GroupGauge = "raftmq_log_bytes", "Size of the CommitLog in bytes",
        log_floor: GroupGauge = "raftmq_log_floor_bytes",
            "Physical offset below which the CommitLog is purged",
        unflushed_bytes: GroupGauge = "raftmq_unflushed_bytes", "Log bytes not yet flushed to disk",
        index_lag_bytes: GroupGauge = "raftmq_index_lag_bytes", "Applied log bytes not yet indexed by key",
        disk_used: Gauge = "raftmq_disk_used_percent", "Usage of the data directory's file system in percent",
        open_files: Gauge = "raftmq_open_files", "Open file descriptors, including sockets",
        open_files_max: Gauge = "raftmq_open_files_max", "Limit on open file descriptors",
        tasks: Gauge = "raftmq_tasks", "Live tasks on the runtime that serves clients",
    }
}

/// The traffic of each topic and subscription. Several can share their series.
#[derive(Debug, Default)]
struct ActiveSeries {
    incoming: FxHashMap<InLabels, (Counters, Histogram)>,
    outgoing: FxHashMap<OutLabels, Counters>,
}

#[derive(Debug)]
struct Counters {
    /// Of messages and of bytes.
    exported: [Counter; 2],
    since_refresh: Volume,
}

impl Counters {
    fn new<L: Clone + Eq + std::hash::Hash>(labels: &L, families: [&Series<L, Counter>; 2]) -> Self {
        Self {
            exported: families.map(|family| family.get_or_create(labels.clone())),
            since_refresh: Volume::default(),
        }
    }

    fn add(&mut self, volume: Volume) {
        self.exported[0].inc_by(volume.messages);
        self.exported[1].inc_by(volume.bytes);
        self.since_refresh += volume;
    }
}

impl Metrics {
    /// Creates the metrics of a broker.
    pub fn new(config: &Config) -> Self {
        Self::for_broker(&config.to_full())
    }

    pub(crate) fn for_broker(config: &BrokerConfig) -> Self {
        // RocketMQ's `node_id` is the broker name. A process with several broker groups has no single one.
        let node_id = match config.data_groups().collect::<Vec<_>>()[..] {
            [only] => &only.name,
            _ => &config.node,
        };
        let [own_topics, own_groups] = [config.limits.metric_names_max as usize; 2].map(OwnNames::new);
        let (cluster, node_id) = (label_value(&config.cluster), label_value(node_id));
        Self { cluster, node_id, own_topics, own_groups, ..Self::default() }
    }

    /// Adds all metrics to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let common = [("cluster".into(), self.cluster.clone().into()), ("node_type".into(), "broker".into())];
        let rocketmq = registry.sub_registry_with_labels(common.into_iter());
        self.lag.register(rocketmq);
        self.register_traffic(rocketmq);
        self.events.register(rocketmq);
        self.pending.register(rocketmq);
        let medium = [("storage_type".into(), "local".into()), ("storage_medium".into(), "disk".into())];
        let store = rocketmq.sub_registry_with_labels(medium.into_iter());
        self.storage.register_store(store);
        self.events.register_store(store);
        self.pending.register_store(store);
        let node = rocketmq.sub_registry_with_label(("node_id".into(), self.node_id.clone().into()));
        self.register_node(node);
        node.register(
            "rocketmq_rpc_latency_milliseconds",
            "`rocketmq_rpc_latency` under the name that RocketMQ's Prometheus exporter gives it",
            self.rpc_latency.clone(),
        );
        self.register_raftmq(registry);
        self.events.register_raftmq(registry);
        self.quotas.register(registry);
        self.storage.register_raftmq(registry);
        self.usage.register(registry);
        self.health.register(registry);
    }

    /// Records the process's file descriptor limit.
    pub fn open_files_max(&self, files: u64) {
        self.open_files_max.set(signed(files));
    }

    /// Records stored messages, each with whether it was a duplicate.
    pub fn stored<'a>(
        &self,
        group: &str,
        topic: &Topic,
        messages: impl Iterator<Item = (&'a Message, bool)>,
    ) {
        let mut sizes = Vec::new();
        for (message, duplicate) in messages {
            if duplicate {
                self.duplicates.get_or_create(&BrokerGroupLabel { group: group.to_owned() }).inc();
            } else {
                sizes.push((content_type(message), message.body.len() as u64));
            }
        }
        for run in sizes.chunk_by(|one, next| one.0 == next.0) {
            let labels = InLabels {
                node_id: group.to_owned(),
                topic: resource_key(&topic.namespace, &topic.name),
                message_type: message_type_label(run[0].0),
                is_system: "false",
            };
            let mut series = self.series.lock();
            let (counters, sizes) = series.incoming.entry(labels).or_insert_with_key(|labels| {
                let own = InLabels { topic: self.own_topics.label(labels.topic.clone()), ..labels.clone() };
                (
                    Counters::new(&own, [&self.messages_in, &self.bytes_in]),
                    self.message_size.get_or_create(own),
                )
            });
            counters
                .add(Volume { messages: run.len() as u64, bytes: run.iter().map(|(_, bytes)| bytes).sum() });
            #[expect(clippy::cast_precision_loss, reason = "bodies are small")]
            run.iter().for_each(|(_, bytes)| sizes.observe(*bytes as f64));
        }
    }

    /// Records delivered messages.
    pub fn delivered(&self, broker_group: &str, topic: &Topic, group: &str, deliveries: &[Delivery]) {
        let is_retry = |delivery: &Delivery| delivery.attempt > 1;
        let size = |delivery: &Delivery| {
            Record::parse(&delivery.record).map_or(0, |record| record.body.len() as u64)
        };
        for run in deliveries.chunk_by(|one, next| is_retry(one) == is_retry(next)) {
            let labels = OutLabels {
                node_id: broker_group.to_owned(),
                topic: resource_key(&topic.namespace, &topic.name),
                consumer_group: group.to_owned(),
                is_system: "false",
                is_retry: if is_retry(&run[0]) { "true" } else { "false" },
            };
            let volume = Volume { messages: run.len() as u64, bytes: run.iter().map(size).sum() };
            let new = |labels: &OutLabels| {
                Counters::new(&self.own_subscription(labels.clone()), [&self.messages_out, &self.bytes_out])
            };
            self.series.lock().outgoing.entry(labels).or_insert_with_key(new).add(volume);
        }
    }

    fn own_topic(&self, labels: TopicLabels) -> TopicLabels {
        TopicLabels { topic: self.own_topics.label(labels.topic), ..labels }
    }

    fn own_subscription(&self, labels: OutLabels) -> OutLabels {
        let (topic, consumer_group) =
            (self.own_topics.label(labels.topic), self.own_groups.label(labels.consumer_group));
        OutLabels { topic, consumer_group, ..labels }
    }

    pub(crate) fn one_way_send_failed(&self) {
        self.failed_one_way_sends.inc();
    }

    /// Records a request to create or update a topic.
    pub(crate) fn topic_put(&self, broker_group: &str, succeeded: bool, time: Duration) {
        let labels = InvocationLabels::new(broker_group, succeeded);
        self.topic_creations.get_or_create(&labels).observe(time.as_secs_f64() * 1_000.0);
    }

    /// Records a request to create or update a consumer group.
    pub(crate) fn consumer_group_put(&self, broker_group: &str, succeeded: bool, time: Duration) {
        let labels = InvocationLabels::new(broker_group, succeeded);
        self.group_creations.get_or_create(&labels).observe(time.as_secs_f64() * 1_000.0);
    }

    /// Records a compressed body that did not inflate.
    pub fn inflate_failed(&self) {
        self.inflate_failures.inc();
    }

    /// Returns the history of a flow on this node as of the last refresh, or `None` if it has had no message.
    pub(crate) fn history(&self, broker_group: &str, flow: &Flow) -> Option<History> {
        self.traffic.lock().get(broker_group)?.flows.get(flow).cloned()
    }

    /// Returns the numbers of messages stored and delivered up to the last two midnights (UTC), the earlier one first.
    pub(crate) fn totals_at_midnight(&self, broker_group: &str) -> [(u64, u64); 2] {
        self.traffic.lock().get(broker_group).map(|traffic| traffic.midnights).unwrap_or_default()
    }

    /// Records a completed request. `code` is 0 if it failed without a protocol status.
    pub fn rpc(&self, rpc: &'static str, code: i32, long_polling: bool, latency: Duration) {
        let labels = RpcLabels {
            protocol_type: "gRPC",
            request_code: rpc,
            response_code: code,
            is_long_polling: if long_polling { "true" } else { "false" },
            result: if code == 0 { "process_request_failed" } else { "success" },
        };
        self.rpc_latency.get_or_create(&labels).observe(latency.as_secs_f64() * 1_000.0);
    }

    /// Records a remoting request. `code` is `None` if it got no response.
    pub(crate) fn remoting_rpc(
        &self,
        rpc: &'static str,
        code: Option<i32>,
        long_polling: bool,
        latency: Duration,
    ) {
        let labels = RpcLabels {
            protocol_type: "remoting",
            request_code: rpc,
            response_code: code.unwrap_or(-1),
            is_long_polling: if long_polling { "true" } else { "false" },
            result: if code.is_some() { "success" } else { "process_request_failed" },
        };
        self.rpc_latency.get_or_create(&labels).observe(latency.as_secs_f64() * 1_000.0);
    }
}

/// Returns whether this node exports the gauges of the group's replicated state. Only the leader does, so that a sum over
/// all brokers counts each message once.
fn is_serving_leader(group: &BrokerGroup) -> bool {
    group.leads() && group.raft.status().not_ready().is_none()
}

fn message_type_label(message_type: MessageType) -> &'static str {
    match message_type {
        MessageType::Unspecified => "unspecified",
        MessageType::Normal => "normal",
        MessageType::Fifo => "fifo",
        MessageType::Delay => "delay",
        MessageType::Transaction => "transaction",
        MessageType::Lite => "lite",
        MessageType::Priority => "priority",
    }
}

/// Replaces the characters that would end a label value: the encoder writes values verbatim.
fn label_value(text: &str) -> String {
    text.replace(['"', '\\', '\n'], "_")
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
