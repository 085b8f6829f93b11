//! Figures of a broker. Names and labels that RocketMQ has keep their meaning (`rocketmq_…`); what a replicated log
//! adds is named `raftmq_…`. Every label value comes from a bounded set: topics and groups that exist, clients that
//! are remembered, fixed words.

mod health;
mod lag;
mod refresh;

use std::time::Duration;

use mq_protocol::message::Record;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use rustc_hash::FxHashSet;

use crate::config::Config;
use crate::model::{Delivery, Message, MessageType, content_type};
use crate::state::Topic;

/// Longest label value that a client can bring.
const LABEL_CHARS_MAX: usize = 32;
/// What stands for a group that a client names and no broker group of this node has.
const UNKNOWN_GROUP: &str = "unknown";

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct In {
    node_id: String,
    topic: String,
    message_type: &'static str,
    is_system: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Out {
    node_id: String,
    topic: String,
    consumer_group: String,
    is_system: &'static str,
    is_retry: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Rpc {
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
struct MemberLabel {
    group: String,
    member: u64,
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

fn size_histogram() -> Histogram {
    Histogram::new([1_024.0, 4_096.0, 524_288.0, 1_048_576.0, 2_097_152.0, 4_194_304.0])
}

fn latency_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.25, 2.0, 18))
}

/// All figures of the process.
#[derive(Debug)]
pub struct Metrics {
    cluster: String,
    /// `node_id` of the metrics that cover the whole process.
    node_id: String,
    pub(crate) health: health::HealthMetrics,
    consumer_lag: Family<Out, Gauge>,
    lag_series: Mutex<Vec<Out>>,
    messages_in: Family<In, Counter>,
    bytes_in: Family<In, Counter>,
    message_size: Family<In, Histogram, fn() -> Histogram>,
    messages_out: Family<Out, Counter>,
    bytes_out: Family<Out, Counter>,
    rpc_latency: Family<Rpc, Histogram, fn() -> Histogram>,
    producer_connections: Family<Connection, Gauge>,
    consumer_connections: Family<Connection, Gauge>,
    topics: Gauge,
    subscription_groups: Gauge,
    repeats: Family<BrokerGroupLabel, Counter>,
    in_flight_messages: Family<BrokerGroupLabel, Gauge>,
    index_lag_bytes: Family<BrokerGroupLabel, Gauge>,
    delayed: Family<BrokerGroupLabel, Gauge>,
    halves: Family<BrokerGroupLabel, Gauge>,
    given_up: Family<BrokerGroupLabel, Gauge>,
    uncommitted_bytes: Family<BrokerGroupLabel, Gauge>,
    unflushed_bytes: Family<BrokerGroupLabel, Gauge>,
    apply_lag: Family<BrokerGroupLabel, Gauge>,
    member_in_flight: Family<MemberLabel, Gauge>,
    snapshot_done: Family<TransferLabel, Gauge>,
    snapshot_bytes: Family<TransferLabel, Gauge>,
    open_files: Gauge,
    open_files_max: Gauge,
    tasks: Gauge,
    uncommitted_bytes_max: Family<BrokerGroupLabel, Gauge>,
    term: Family<BrokerGroupLabel, Gauge>,
    feature_level: Family<BrokerGroupLabel, Gauge>,
    max_feature_level: Gauge,
    leader: Family<BrokerGroupLabel, Gauge>,
    last_index: Family<BrokerGroupLabel, Gauge>,
    committed_index: Family<BrokerGroupLabel, Gauge>,
    applied_index: Family<BrokerGroupLabel, Gauge>,
    log_bytes: Family<BrokerGroupLabel, Gauge>,
    log_floor: Family<BrokerGroupLabel, Gauge>,
    skipped: Family<SubscriptionLabel, Gauge>,
    filters: Family<SubscriptionLabel, Gauge>,
    disk_used: Gauge,
    member_lag: Family<MemberLabel, Gauge>,
    leader_changes: Family<BrokerGroupLabel, Counter>,
    last_terms: Mutex<Vec<(String, u64)>>,
    used: Mutex<Used>,
}

/// Label sets in use, so that those of deleted topics can be dropped.
#[derive(Debug, Default)]
struct Used {
    ins: FxHashSet<In>,
    outs: FxHashSet<Out>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            cluster: String::new(),
            node_id: String::new(),
            health: health::HealthMetrics::default(),
            consumer_lag: Family::default(),
            lag_series: Mutex::default(),
            messages_in: Family::default(),
            bytes_in: Family::default(),
            message_size: Family::new_with_constructor(size_histogram),
            messages_out: Family::default(),
            bytes_out: Family::default(),
            rpc_latency: Family::new_with_constructor(latency_histogram),
            producer_connections: Family::default(),
            consumer_connections: Family::default(),
            topics: Gauge::default(),
            subscription_groups: Gauge::default(),
            repeats: Family::default(),
            in_flight_messages: Family::default(),
            index_lag_bytes: Family::default(),
            delayed: Family::default(),
            halves: Family::default(),
            given_up: Family::default(),
            uncommitted_bytes: Family::default(),
            unflushed_bytes: Family::default(),
            apply_lag: Family::default(),
            member_in_flight: Family::default(),
            snapshot_done: Family::default(),
            snapshot_bytes: Family::default(),
            open_files: Gauge::default(),
            open_files_max: Gauge::default(),
            tasks: Gauge::default(),
            uncommitted_bytes_max: Family::default(),
            term: Family::default(),
            feature_level: Family::default(),
            max_feature_level: Gauge::default(),
            leader: Family::default(),
            last_index: Family::default(),
            committed_index: Family::default(),
            applied_index: Family::default(),
            log_bytes: Family::default(),
            log_floor: Family::default(),
            skipped: Family::default(),
            filters: Family::default(),
            disk_used: Gauge::default(),
            member_lag: Family::default(),
            leader_changes: Family::default(),
            last_terms: Mutex::default(),
            used: Mutex::default(),
        }
    }
}

impl Metrics {
    /// The metrics of the broker with these settings.
    pub fn new(config: &Config) -> Self {
        // RocketMQ's `node_id` is the broker name. A process with several broker groups has no single one.
        let node_id = match config.broker.group.as_slice() {
            [only] => &only.name,
            _ => &config.node,
        };
        Self { cluster: label_value(&config.cluster), node_id: label_value(node_id), ..Self::default() }
    }

    /// Makes the figures visible.
    pub fn register(&self, registry: &mut Registry) {
        self.register_rocketmq(registry);
        self.register_groups(registry);
        self.register_waiting(registry);
        self.health.register(registry);
    }

    /// The metrics that RocketMQ has too, with its common labels.
    fn register_rocketmq(&self, registry: &mut Registry) {
        let common = [("cluster".into(), self.cluster.clone().into()), ("node_type".into(), "broker".into())];
        let registry = registry.sub_registry_with_labels(common.into_iter());
        registry.register(
            "rocketmq_consumer_lag_messages",
            "Messages not yet acknowledged by a consumer group (leader only)",
            self.consumer_lag.clone(),
        );
        registry.register("rocketmq_messages_in", "Messages stored", self.messages_in.clone());
        registry.register("rocketmq_throughput_in", "Bytes of bodies stored", self.bytes_in.clone());
        registry.register("rocketmq_message_size", "Body size in bytes", self.message_size.clone());
        registry.register("rocketmq_messages_out", "Messages delivered", self.messages_out.clone());
        registry.register("rocketmq_throughput_out", "Bytes of bodies delivered", self.bytes_out.clone());
        let registry = registry.sub_registry_with_label(("node_id".into(), self.node_id.clone().into()));
        registry.register("rocketmq_rpc_latency", "Time of a call in ms", self.rpc_latency.clone());
        registry.register(
            "rocketmq_producer_connections",
            "Producers seen lately",
            self.producer_connections.clone(),
        );
        registry.register(
            "rocketmq_consumer_connections",
            "Consumers seen lately",
            self.consumer_connections.clone(),
        );
        registry.register("rocketmq_topic_number", "Topics", self.topics.clone());
        registry.register(
            "rocketmq_consumer_group_number",
            "Subscription groups",
            self.subscription_groups.clone(),
        );
    }

    /// Figures of what waits to be shown.
    fn register_waiting(&self, registry: &mut Registry) {
        for (name, help, figure) in [
            ("raftmq_delayed_messages", "Messages that wait for their delivery time", &self.delayed),
            ("raftmq_half_messages", "Messages that wait for the end of their transaction", &self.halves),
            ("raftmq_given_up_transactions", "Transactions given up after the last check", &self.given_up),
        ] {
            registry.register(name, help, figure.clone());
        }
    }

    /// Figures of what the broker groups take in and hold.
    fn register_groups(&self, registry: &mut Registry) {
        registry.register(
            "raftmq_repeats",
            "Sends answered with the place of an earlier one",
            self.repeats.clone(),
        );
        registry.register(
            "raftmq_in_flight_messages",
            "Deliveries not settled",
            self.in_flight_messages.clone(),
        );
        registry.register(
            "raftmq_index_lag_bytes",
            "Bytes of log applied and not yet found by key",
            self.index_lag_bytes.clone(),
        );
        registry.register(
            "raftmq_uncommitted_bytes",
            "Bytes proposed, not applied",
            self.uncommitted_bytes.clone(),
        );
        registry.register(
            "raftmq_unflushed_bytes",
            "Bytes of the log that the disk does not have yet",
            self.unflushed_bytes.clone(),
        );
        registry.register(
            "raftmq_apply_lag_entries",
            "Committed entries that wait for apply",
            self.apply_lag.clone(),
        );
        registry.register(
            "raftmq_member_in_flight_bytes",
            "Bytes sent to a member and not acknowledged (leader only)",
            self.member_in_flight.clone(),
        );
        registry.register("raftmq_open_files", "Files and sockets of the process", self.open_files.clone());
        registry.register("raftmq_tasks", "Tasks of the process's client work", self.tasks.clone());
        registry.register(
            "raftmq_open_files_max",
            "Files and sockets that the process may have open",
            self.open_files_max.clone(),
        );
        registry.register(
            "raftmq_uncommitted_bytes_max",
            "Bytes that may be proposed and not applied now: what the group gets through in about a second",
            self.uncommitted_bytes_max.clone(),
        );
        registry.register(
            "raftmq_snapshot_done_bytes",
            "Bytes that a snapshot on its way has brought",
            self.snapshot_done.clone(),
        );
        registry.register(
            "raftmq_snapshot_bytes",
            "Bytes that a snapshot on its way has to bring; 0 until that is known",
            self.snapshot_bytes.clone(),
        );
        self.register_logs(registry);
    }

    /// Figures of what is in the logs, and of who has it.
    fn register_logs(&self, registry: &mut Registry) {
        registry.register("raftmq_feature_level", "Feature level of the group", self.feature_level.clone());
        registry.register(
            "raftmq_feature_level_max",
            "Highest feature level this node supports",
            self.max_feature_level.clone(),
        );
        registry.register("raftmq_term", "Newest term seen", self.term.clone());
        registry.register("raftmq_leader", "1 while this member leads", self.leader.clone());
        registry.register("raftmq_last_index", "Last log index here", self.last_index.clone());
        registry.register(
            "raftmq_committed_index",
            "Last committed log index known",
            self.committed_index.clone(),
        );
        registry.register("raftmq_applied_index", "Last applied log index here", self.applied_index.clone());
        registry.register(
            "raftmq_disk_used_percent",
            "Use of the data folder's file system",
            self.disk_used.clone(),
        );
        registry.register("raftmq_log_bytes", "Bytes of the CommitLog", self.log_bytes.clone());
        registry.register(
            "raftmq_log_floor_bytes",
            "Offset below which retention gave up the CommitLog",
            self.log_floor.clone(),
        );
        registry.register(
            "raftmq_skipped_messages",
            "Messages that retention removed before a consumer group had them",
            self.skipped.clone(),
        );
        registry.register(
            "raftmq_contradicting_filters",
            "Different filters with which members of a consumer group subscribe a topic, where there is more than one",
            self.filters.clone(),
        );
        registry.register(
            "raftmq_member_lag_entries",
            "Entries a member lacks (leader only)",
            self.member_lag.clone(),
        );
        registry.register("raftmq_term_changes", "Terms begun since the start", self.leader_changes.clone());
    }

    /// How many files and sockets the process may have open.
    pub fn open_files_max(&self, files: u64) {
        self.open_files_max.set(signed(files));
    }

    /// A message was stored, or answered as a repeat.
    pub fn stored(&self, group: &str, topic: &Topic, message: &Message, repeat: bool) {
        if repeat {
            self.repeats.get_or_create(&BrokerGroupLabel { group: group.to_owned() }).inc();
            return;
        }
        let labels = In {
            node_id: group.to_owned(),
            topic: mq_protocol::names::resource_key(&topic.namespace, &topic.name),
            message_type: message_type_label(content_type(message)),
            is_system: "false",
        };
        let bytes = message.body.len() as u64;
        self.messages_in.get_or_create(&labels).inc();
        self.bytes_in.get_or_create(&labels).inc_by(bytes);
        #[expect(clippy::cast_precision_loss, reason = "bodies are small")]
        self.message_size.get_or_create(&labels).observe(bytes as f64);
        let mut used = self.used.lock();
        if !used.ins.contains(&labels) {
            used.ins.insert(labels);
        }
    }

    /// A message was handed out.
    pub fn delivered(&self, broker_group: &str, topic: &Topic, group: &str, delivery: &Delivery) {
        let labels = Out {
            node_id: broker_group.to_owned(),
            topic: mq_protocol::names::resource_key(&topic.namespace, &topic.name),
            consumer_group: group.to_owned(),
            is_system: "false",
            is_retry: if delivery.attempt > 1 { "true" } else { "false" },
        };
        self.messages_out.get_or_create(&labels).inc();
        self.bytes_out
            .get_or_create(&labels)
            .inc_by(Record::parse(&delivery.record).map_or(0, |record| record.body.len() as u64));
        let mut used = self.used.lock();
        if !used.outs.contains(&labels) {
            used.outs.insert(labels);
        }
    }

    /// A call was answered; code 0 = it failed below the protocol.
    pub fn rpc(&self, rpc: &'static str, code: i32, long_polling: bool, took: Duration) {
        let labels = Rpc {
            protocol_type: "gRPC",
            request_code: rpc,
            response_code: code,
            is_long_polling: if long_polling { "true" } else { "false" },
            result: if code == 0 { "process_request_failed" } else { "success" },
        };
        self.rpc_latency.get_or_create(&labels).observe(took.as_secs_f64() * 1_000.0);
    }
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
