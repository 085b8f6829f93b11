//! Gauges that are sampled periodically rather than updated on each event.

use std::time::Instant;

use mq_protocol::names::resource_key;
use mq_runtime::clock::SystemClock;
use rustc_hash::{FxHashMap, FxHashSet};

use super::names::OTHER;
use super::{
    BrokerGroupLabel, Connection, Counters, Flow, InLabels, LABEL_CHARS_MAX, Metrics, OutLabels, SkipLabel,
    SubscriptionLabel, TransferLabel, UNKNOWN_GROUP, is_serving_leader, label_value, signed,
};
use crate::group::{BrokerGroup, Groups};
use crate::service::clients::Clients;
use crate::state::pace::Pace;
use crate::state::{SubscriptionGroup, Topic};

/// What may have series.
#[derive(Default)]
pub(super) struct Existing<'a> {
    /// By broker group.
    topics: FxHashMap<&'a str, FxHashSet<String>>,
    /// Of all broker groups, because a consumer group may so far exist only in another one.
    consumer_groups: FxHashSet<String>,
    /// Those of them that have a namespace, without it. The delivery counters omit it.
    short_names: FxHashSet<String>,
}

impl Existing<'_> {
    pub(super) fn has_topic(&self, broker_group: &str, topic: &str) -> bool {
        self.topics.get(broker_group).is_some_and(|topics| topics.contains(topic) || topic == OTHER)
    }

    fn has_group(&self, name: &str) -> bool {
        self.consumer_groups.contains(name) || self.short_names.contains(name) || name == OTHER
    }

    pub(super) fn has_subscription(&self, broker_group: &str, topic: &str, consumer_group: &str) -> bool {
        self.has_topic(broker_group, topic) && self.has_group(consumer_group)
    }
}

impl Metrics {
    /// Samples the gauges that need no disk reads.
    pub fn refresh(&self, groups: &Groups, clients: &Clients) {
        self.refresh_groups(groups);
        self.refresh_names(groups, clients, &Pace::start());
    }

    /// Samples the gauges of the broker groups. Called about once a second.
    pub(crate) fn refresh_groups(&self, groups: &Groups) {
        self.snapshot_done.clear();
        self.snapshot_bytes.clear();
        for group in groups.iter() {
            let label = BrokerGroupLabel { group: group.name.clone() };
            if let Ok(open) = group.open() {
                self.collect_events(group, open);
                self.log_floor.get_or_create(&label).set(signed(open.view.floor().offset.0));
                self.in_flight_messages.get_or_create(&label).set(signed(open.view.in_flight()));
                self.index_lag_bytes.get_or_create(&label).set(signed(open.view.index_lag()));
                let pending = [&self.delayed, &self.half_messages, &self.expired_transactions];
                for (gauge, value) in pending.into_iter().zip(open.view.pending_counts()) {
                    gauge.get_or_create(&label).set(signed(value));
                }
            }
            self.refresh_log(group, &label);
        }
        if let Some(group) = groups.iter().next() {
            self.disk_used.set(signed(group.disk.used_percent()));
        }
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            self.tasks.set(signed(runtime.metrics().num_alive_tasks() as u64));
        }
        let led =
            Vec::from_iter(groups.iter().filter(|group| is_serving_leader(group)).map(|group| &*group.name));
        self.lag.retain_led(|name| led.contains(&name));
        self.pending.retain_led(|name| led.contains(&name));
        self.storage.refresh(groups);
    }

    /// Samples what concerns single topics, consumer groups and clients.
    pub(super) fn refresh_names(&self, groups: &Groups, clients: &Clients, pace: &Pace) {
        let (mut existing, mut group_names) = (Existing::default(), FxHashSet::default());
        let (mut skipped, mut by_reason, mut filters) = (Vec::new(), Vec::new(), Vec::new());
        for (group, open) in groups.iter().filter_map(|group| Some((group, group.open().ok()?))) {
            let topics = open
                .view
                .topics()
                .into_iter()
                .inspect(|_| pace.step())
                .map(|topic| resource_key(&topic.namespace, &topic.name));
            existing.topics.insert(&group.name, topics.collect());
            for known in open.view.groups().into_iter().inspect(|_| pace.step()) {
                existing.short_names.extend((!known.namespace.is_empty()).then(|| known.name.clone()));
                group_names.insert(resource_key(&known.namespace, &known.name));
            }
            for (consumer, topic, counts) in open.view.skip_counts() {
                let subscription = self.subscription(group, &topic, &consumer);
                skipped.extend((counts.retention > 0).then(|| (subscription.clone(), counts.retention)));
                for (reason, count) in counts.by_reason().into_iter().filter(|(_, count)| *count > 0) {
                    by_reason.push((SkipLabel { reason, subscription: subscription.clone() }, count));
                }
            }
            for conflict in open.consumer.filter_conflicts() {
                filters.push((
                    self.subscription(group, &conflict.topic, &conflict.group),
                    conflict.count() as u64,
                ));
            }
        }
        self.skipped.set_all(skipped);
        self.skipped_by_reason.set_all(by_reason);
        self.filters.set_all(filters);
        if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
            self.open_files.set(signed(open.count() as u64));
        }
        self.topics.set(signed(FxHashSet::from_iter(existing.topics.values().flatten()).len() as u64));
        self.subscription_groups.set(signed(group_names.len() as u64));
        self.refresh_clients(clients, &group_names);
        existing.consumer_groups = group_names;
        pace.step();
        self.refresh_traffic(&existing);
        pace.step();
        self.remove_deleted(&existing);
    }

    fn subscription(
        &self,
        group: &BrokerGroup,
        topic: &Topic,
        consumer: &SubscriptionGroup,
    ) -> SubscriptionLabel {
        SubscriptionLabel {
            group: group.name.clone(),
            topic: self.own_topics.label(resource_key(&topic.namespace, &topic.name)),
            consumer_group: self.own_groups.label(resource_key(&consumer.namespace, &consumer.name)),
        }
    }

    fn refresh_log(&self, group: &BrokerGroup, label: &BrokerGroupLabel) {
        let status = group.raft.status();
        let index = |found: Option<mq_store::LogIndex>| found.map_or(0, |index| index.0);
        self.feature_level.get_or_create(label).set(status.feature_level.into());
        self.max_feature_level.set(status.max_feature_level.into());
        self.term.get_or_create(label).set(signed(status.term.0));
        self.leader
            .get_or_create(label)
            .set(i64::from(status.leader_ready && status.quorum == mq_raft::Quorum::Reached));
        self.last_index.get_or_create(label).set(signed(index(status.last)));
        self.committed_index.get_or_create(label).set(signed(index(status.committed)));
        self.applied_index.get_or_create(label).set(signed(index(status.applied)));
        self.uncommitted_bytes.get_or_create(label).set(signed(status.uncommitted_bytes));
        self.uncommitted_bytes_max.get_or_create(label).set(signed(status.uncommitted_bytes_max));
        self.unflushed_bytes.get_or_create(label).set(signed(status.unflushed_bytes));
        let lag = index(status.committed).saturating_sub(index(status.applied));
        self.apply_lag.get_or_create(label).set(signed(lag));
        self.log_bytes.get_or_create(label).set(signed(group.raft.log().map_or(0, |log| log.used_bytes())));
        for transfer in &status.transfers {
            let direction = if transfer.incoming { "in" } else { "out" };
            let label = TransferLabel { group: group.name.clone(), member: transfer.peer, direction };
            self.snapshot_done.get_or_create(&label).set(signed(transfer.done));
            self.snapshot_bytes.get_or_create(&label).set(signed(transfer.of));
        }
        let mut terms = self.last_terms.lock();
        match terms.iter_mut().find(|(name, _)| *name == group.name) {
            Some((_, previous)) => {
                self.term_changes.get_or_create(label).inc_by(status.term.0.saturating_sub(*previous));
                *previous = status.term.0;
            }
            None => terms.push((group.name.clone(), status.term.0)),
        }
    }

    /// Moves the volumes since the last refresh to the histories, and samples those.
    fn refresh_traffic(&self, existing: &Existing<'_>) {
        let mut volumes = Vec::new();
        let mut take = |node_id: &String, counters: &mut Counters, total: Flow, flow: &dyn Fn() -> Flow| {
            let volume = std::mem::take(&mut counters.since_refresh);
            volumes.extend((volume.messages > 0).then(|| (node_id.clone(), [total, flow()], volume)));
        };
        for (labels, (counters, _)) in &mut self.series.lock().incoming {
            take(&labels.node_id, counters, Flow::Stored, &|| Flow::StoredIn { topic: labels.topic.clone() });
        }
        for (OutLabels { node_id, topic, consumer_group, .. }, counters) in &mut self.series.lock().outgoing {
            let flow = || Flow::DeliveredTo { topic: topic.clone(), consumer_group: consumer_group.clone() };
            take(node_id, counters, Flow::Delivered, &flow);
        }
        let mut traffic = self.traffic.lock();
        for (node_id, flows, volume) in volumes {
            let group = traffic.entry(node_id).or_default();
            flows.into_iter().for_each(|flow| group.add(flow, volume));
        }
        let (now, wall_ms) = (Instant::now(), SystemClock::wall_now_ms());
        for (name, group) in traffic.iter_mut() {
            group.flows.retain(|flow, _| match flow {
                Flow::Stored | Flow::Delivered => true,
                Flow::StoredIn { topic } => existing.has_topic(name, topic),
                Flow::DeliveredTo { topic, consumer_group } => {
                    existing.has_subscription(name, topic, consumer_group)
                }
            });
            group.sample(now, wall_ms);
        }
    }

    /// Removes the series of topics and consumer groups that their broker group no longer has.
    fn remove_deleted(&self, existing: &Existing<'_>) {
        let has_topic = |labels: &InLabels| existing.has_topic(&labels.node_id, &labels.topic);
        let has_subscription = |labels: &OutLabels| {
            existing.has_subscription(&labels.node_id, &labels.topic, &labels.consumer_group)
        };
        self.own_topics.retain(|topic| existing.topics.values().any(|topics| topics.contains(topic)));
        self.own_groups.retain(|group| existing.has_group(group));
        self.events.remove_deleted(existing);
        // Held throughout, so that no counter stays in use after its series is gone.
        let mut series = self.series.lock();
        let before = (series.incoming.len(), series.outgoing.len());
        series.incoming.retain(|labels, _| has_topic(labels));
        series.outgoing.retain(|labels, _| has_subscription(labels));
        if before != (series.incoming.len(), series.outgoing.len()) {
            self.message_size.retain(has_topic);
            [&self.messages_in, &self.bytes_in].into_iter().for_each(|counters| counters.retain(has_topic));
            [&self.messages_out, &self.bytes_out]
                .into_iter()
                .for_each(|counters| counters.retain(has_subscription));
        }
    }

    fn refresh_clients(&self, clients: &Clients, groups: &FxHashSet<String>) {
        // Sends need the table's lock, so the labels are made later.
        let mut all = Vec::new();
        clients.visit(|_, client| {
            let texts = [&client.group, &client.language, &client.version].map(String::clone);
            all.push((texts, client.protocol, client.is_consumer()));
        });
        let short = |text: &str| label_value(&text.chars().take(LABEL_CHARS_MAX).collect::<String>());
        let (mut producers, mut consumers) = (Vec::new(), Vec::new());
        for ([group, language, version], protocol_type, is_consumer) in all {
            let labels = Connection {
                // Only existing groups become label values, so that clients cannot create arbitrary series.
                consumer_group: match group {
                    group if group.is_empty() => group,
                    group if groups.contains(&group) => self.own_groups.label(group),
                    _ => UNKNOWN_GROUP.to_owned(),
                },
                // The Node.js client reports its language as "HTTP".
                language: if language == "HTTP" {
                    "node_js".to_owned()
                } else {
                    short(&language).to_lowercase()
                },
                version: short(&version),
                protocol_type,
            };
            if is_consumer { &mut consumers } else { &mut producers }.push((labels, 1));
        }
        self.producer_connections.set_all(producers);
        self.consumer_connections.set_all(consumers);
    }
}
