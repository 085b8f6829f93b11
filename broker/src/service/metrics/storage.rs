//! Gauges of what this member stores, and the sync latency of its log.

use std::fmt;
use std::time::{Duration, Instant};

use mq_store::LogIndex;
use mq_store::commit_log::{CommitLog, SyncTimes};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::Registry;
use rustc_hash::FxHashMap;

use super::series::Series;
use super::{BrokerGroupLabel, NodeLabel, define_metrics, signed};
use crate::group::Groups;
use crate::service::admin::{AdminService, Storage};

/// Finding the oldest message reads from every queue that has one.
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);
/// Shorter while no message is stored, so that the first one shows soon.
const MEASURE_INTERVAL_EMPTY: Duration = Duration::from_secs(5);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

define_metrics! {
    pub(super) struct StorageMetrics {}
    fn register_store {
        used: Series<NodeLabel> = "rocketmq_storage_size_bytes", "Used space of the data directory's file system",
        flush_behind: Series<NodeLabel> = "rocketmq_storage_flush_behind_bytes",
            "Log bytes not yet flushed to disk",
        dispatch_behind: Series<NodeLabel> = "rocketmq_storage_dispatch_behind_bytes",
            "Log bytes not yet applied and dispatched to queues",
        reserve_time: Series<NodeLabel> = "rocketmq_storage_message_reserve_time_milliseconds",
            "Age of the oldest stored message",
    }
    fn register_raftmq {
        sync_times: Series<BrokerGroupLabel, SyncHistogram> = "raftmq_log_sync_duration_seconds",
            "Time to write and sync one batch of the CommitLog",
        kept: Series<BrokerGroupLabel> = "raftmq_kept_bytes",
            "Size of the kept files, which hold the needed messages of deleted segments",
        refuse_percent: Gauge = "raftmq_disk_refuse_percent", "Disk usage in percent from which sends are rejected",
    }
}

/// The last measurement of each broker group, with its time.
pub(super) type Measurements = FxHashMap<String, (Instant, Storage)>;

impl StorageMetrics {
    /// Samples the gauges that need no I/O.
    pub(super) fn refresh(&self, groups: &Groups) {
        let (mut unflushed, mut undispatched, mut sync_times) = (Vec::new(), Vec::new(), Vec::new());
        let mut kept = Vec::new();
        for group in groups.iter() {
            self.refuse_percent.set(signed(group.disk.refuse_percent()));
            let Ok(open) = group.open() else { continue };
            let (log, node) = (&open.view.shared().log, NodeLabel { node_id: group.name.clone() });
            unflushed.push((node.clone(), log.unflushed_bytes()));
            undispatched.push((node, bytes_after(log, open.view.applied().index)));
            kept.push((BrokerGroupLabel { group: group.name.clone() }, open.view.kept_bytes()));
            sync_times
                .push((BrokerGroupLabel { group: group.name.clone() }, SyncHistogram(log.sync_times())));
        }
        self.kept.set_all(kept);
        self.flush_behind.set_all(unflushed);
        self.dispatch_behind.set_all(undispatched);
        self.sync_times.replace(sync_times);
    }

    /// Samples the gauges that need I/O, repeating the measurements that are due.
    pub(super) async fn sample(&self, admin: &AdminService, node_id: &str, measured: &mut Measurements) {
        for group in admin.broker.cluster.groups.iter() {
            let is_recent = |(at, storage): &(Instant, Storage)| {
                at.elapsed() < storage.oldest_ms.map_or(MEASURE_INTERVAL_EMPTY, |_| MEASURE_INTERVAL)
            };
            if group.open().is_err() || measured.get(&group.name).is_some_and(is_recent) {
                continue;
            }
            let storage = admin.storage(group, Instant::now() + MEASURE_TIMEOUT).await;
            group.raft.record_task(
                mq_node::health::Task::auxiliary("measure its storage"),
                None,
                storage.as_ref().err(),
            );
            match storage {
                Ok(storage) => drop(measured.insert(group.name.clone(), (Instant::now(), storage))),
                Err(_) => {
                    measured.entry(group.name.clone()).and_modify(|(at, _)| *at = Instant::now());
                }
            }
        }
        self.reserve_time.set_all(measured.iter().map(|(group, (_, storage))| {
            let now = admin.broker.cluster.groups.named(group).map_or(0, |group| group.raft.now());
            (NodeLabel { node_id: group.clone() }, now.saturating_sub(storage.oldest_ms.unwrap_or(now)))
        }));
        // The groups share the file system, so the process has one series.
        self.used.set_all(measured.values().max_by_key(|(at, _)| *at).map(|(_, storage)| {
            (NodeLabel { node_id: node_id.to_owned() }, storage.disk_bytes.saturating_sub(storage.free_bytes))
        }));
    }
}

fn bytes_after(log: &CommitLog, index: LogIndex) -> u64 {
    log.offset_near(LogIndex(index.0 + 1)).map_or(0, |next| log.end().0.saturating_sub(next.0))
}

#[derive(Clone, Debug, Default)]
struct SyncHistogram(SyncTimes);

impl TypedMetric for SyncHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for SyncHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let seconds = |bound: Option<Duration>| bound.map_or(f64::INFINITY, |bound| bound.as_secs_f64());
        let buckets: Vec<_> = self.0.buckets().map(|(bound, count)| (seconds(bound), count)).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.0.total().as_secs_f64(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}
