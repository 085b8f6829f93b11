//! Gauges that are sampled periodically rather than updated on each event.

use std::time::Instant;

use mq_protocol::names::resource_key;
use mq_runtime::clock::SystemClock;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{
    BrokerGroupLabel, Connection, Flow, LABEL_CHARS_MAX, Metrics, SkipLabel, SubscriptionLabel,
    TransferLabel, UNKNOWN_GROUP, is_serving_leader, label_value, signed,
};
use crate::group::{BrokerGroup, Groups};
use crate::service::clients::Clients;
use crate::state::{SubscriptionGroup, Topic};

/// The label values of one broker group's topics and consumer groups.
#[derive(Default)]
struct Names {
    topics: FxHashSet<String>,
    /// With and without their namespace: the delivery counters omit it.
    consumer_groups: FxHashSet<String>,
    leads: bool,
}

/// What may have series, by broker group.
#[derive(Default)]
pub(super) struct Existing<'a>(FxHashMap<&'a str, Names>);

impl Existing<'_> {
    pub(super) fn leads(&self, broker_group: &str) -> bool {
        self.0.get(broker_group).is_some_and(|names| names.leads)
    }

    pub(super) fn has_topic(&self, broker_group: &str, topic: &str) -> bool {
        self.0.get(broker_group).is_some_and(|names| names.topics.contains(topic))
    }

    /// The consumer group may so far exist only in another broker group.
    pub(super) fn has_subscription(&self, broker_group: &str, topic: &str, consumer_group: &str) -> bool {
        self.has_topic(broker_group, topic)
            && self.0.values().any(|names| names.consumer_groups.contains(consumer_group))
    }
}

impl Metrics {
    /// Samples the gauges. Called about once a second.
    pub fn refresh(&self, groups: &Groups, clients: &Clients) {
        let mut topics = FxHashSet::default();
        let mut existing = Existing::default();
        let mut group_names = FxHashSet::default();
        self.skipped.clear();
        self.skipped_by_reason.clear();
        self.filters.clear();
        self.snapshot_done.clear();
        self.snapshot_bytes.clear();
        for group in groups.iter() {
            let label = BrokerGroupLabel { group: group.name.clone() };
            if let Ok(open) = group.open() {
                let names: &mut Names = existing.0.entry(group.name.as_str()).or_default();
                names.leads = is_serving_leader(group);
                names.topics.extend(open.view.topics().iter().map(|t| resource_key(&t.namespace, &t.name)));
                topics.extend(names.topics.iter().cloned());
                let known = open.view.groups();
                names.consumer_groups.extend(known.iter().map(|g| g.name.clone()));
                let qualified = known.iter().map(|g| resource_key(&g.namespace, &g.name));
                names.consumer_groups.extend(qualified.clone());
                group_names.extend(qualified);
                self.events.collect(group, open);
                self.log_floor.get_or_create(&label).set(signed(open.view.floor().offset.0));
                for (consumer, topic, count) in open.view.skipped() {
                    self.skipped.get_or_create(&subscription(group, &topic, &consumer)).set(signed(count));
                }
                for (consumer, topic, counts) in open.view.skip_counts() {
                    for (reason, count) in counts.by_reason().into_iter().filter(|(_, count)| *count > 0) {
                        let labels =
                            SkipLabel { reason, subscription: subscription(group, &topic, &consumer) };
                        self.skipped_by_reason.get_or_create(&labels).set(signed(count));
                    }
                }
                for conflict in open.consumer.filter_conflicts() {
                    let labels = subscription(group, &conflict.topic, &conflict.group);
                    self.filters.get_or_create(&labels).set(signed(conflict.count() as u64));
                }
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
        if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
            self.open_files.set(signed(open.count() as u64));
        }
        self.topics.set(signed(topics.len() as u64));
        self.subscription_groups.set(signed(group_names.len() as u64));
        self.refresh_traffic(&existing);
        self.remove_deleted(&existing);
        self.storage.refresh(groups);
        self.refresh_clients(clients, &group_names);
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
        let mut traffic = self.traffic.lock();
        let mut series = self.series.lock();
        for (labels, volume) in series.incoming.iter_mut().filter(|(_, volume)| volume.messages > 0) {
            let group = traffic.entry(labels.node_id.clone()).or_default();
            group.add(Flow::StoredIn { topic: labels.topic.clone() }, *volume);
            group.add(Flow::Stored, std::mem::take(volume));
        }
        for (labels, volume) in series.outgoing.iter_mut().filter(|(_, volume)| volume.messages > 0) {
            let group = traffic.entry(labels.node_id.clone()).or_default();
            let (topic, consumer_group) = (labels.topic.clone(), labels.consumer_group.clone());
            group.add(Flow::DeliveredTo { topic, consumer_group }, *volume);
            group.add(Flow::Delivered, std::mem::take(volume));
        }
        drop(series);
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
        self.lag.remove_stale(existing);
        self.pending.remove_stale(existing);
        self.events.remove_deleted(existing);
        let mut series = self.series.lock();
        series.incoming.retain(|labels, _| {
            let keep = existing.has_topic(&labels.node_id, &labels.topic);
            if !keep {
                self.messages_in.remove(labels);
                self.bytes_in.remove(labels);
                self.message_size.remove(labels);
            }
            keep
        });
        series.outgoing.retain(|labels, _| {
            let keep = existing.has_subscription(&labels.node_id, &labels.topic, &labels.consumer_group);
            if !keep {
                self.messages_out.remove(labels);
                self.bytes_out.remove(labels);
            }
            keep
        });
    }

    fn refresh_clients(&self, clients: &Clients, groups: &FxHashSet<String>) {
        self.producer_connections.clear();
        self.consumer_connections.clear();
        let short = |text: &str| label_value(&text.chars().take(LABEL_CHARS_MAX).collect::<String>());
        clients.visit(|_, client| {
            let labels = Connection {
                // Only existing groups become label values, so that clients cannot create arbitrary series.
                consumer_group: match client.group.is_empty() || groups.contains(&client.group) {
                    true => client.group.clone(),
                    false => UNKNOWN_GROUP.to_owned(),
                },
                language: match client.language.as_str() {
                    // The Node.js client reports its language as "HTTP".
                    "HTTP" => "node_js".to_owned(),
                    language => short(language).to_lowercase(),
                },
                version: short(&client.version),
                protocol_type: client.protocol,
            };
            match client.is_consumer() {
                true => self.consumer_connections.get_or_create(&labels).inc(),
                false => self.producer_connections.get_or_create(&labels).inc(),
            };
        });
    }
}

fn subscription(group: &BrokerGroup, topic: &Topic, consumer: &SubscriptionGroup) -> SubscriptionLabel {
    SubscriptionLabel {
        group: group.name.clone(),
        topic: resource_key(&topic.namespace, &topic.name),
        consumer_group: resource_key(&consumer.namespace, &consumer.name),
    }
}
