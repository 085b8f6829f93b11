//! Samples the gauges that need disk reads, or whose cost grows with the number of topics, groups or clients. A scrape only encodes the last sample, so its cost does not depend on the
//! number of queues or of pending messages.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use mq_node::health::Task;
use rustc_hash::FxHashMap;
use tokio_util::sync::CancellationToken;

use super::pending::PendingScans;
use super::storage::Measurements;
use super::usage::GroupUsage;
use super::{is_serving_leader, lag};
use crate::service::BrokerService;
use crate::service::admin::AdminService;
use crate::service::members::Diagnosis;
use crate::state::pace::Pace;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The pause after a sample, as a multiple of its duration. Sampling then takes 2 % of one thread.
const PAUSE_FACTOR: u32 = 49;

/// Samples until `stop` is cancelled.
pub(crate) async fn run(admin: Arc<AdminService>, stop: CancellationToken) {
    let (mut pause, mut scans, mut measured) = (PAUSE_MIN, FxHashMap::default(), Measurements::default());
    while tokio::time::timeout(pause, stop.cancelled()).await.is_err() {
        let sampling = tokio::task::spawn_blocking({
            let (admin, stop) = (Arc::clone(&admin), stop.clone());
            move || {
                let BrokerService { metrics, cluster, clients, .. } = &*admin.broker;
                let pace = Pace::start();
                metrics.refresh_names(&cluster.groups, clients, &pace);
                metrics.quotas.refresh(&cluster.quotas);
                (sample_leaders(&admin, scans, &pace, &stop), pace.worked())
            }
        });
        let worked;
        (scans, worked) = sampling.await.unwrap_or_default();
        pause = (worked * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        let metrics = &admin.broker.metrics;
        metrics.storage.sample(&admin, &metrics.node_id, &mut measured).await;
    }
}

/// Samples the broker groups that this node leads, and returns their scans. Blocks on disk I/O.
fn sample_leaders(
    admin: &AdminService,
    mut previous: FxHashMap<String, (PendingScans, GroupUsage)>,
    pace: &Pace,
    stop: &CancellationToken,
) -> FxHashMap<String, (PendingScans, GroupUsage)> {
    let (mut scans, mut backlogs, mut pending) = (FxHashMap::default(), Vec::new(), Vec::new());
    let mut topics = Vec::new();
    let subscriptions = LazyCell::new(|| lag::subscriptions(admin, pace));
    let diagnosis = Diagnosis::new(&admin.broker);
    for group in admin.broker.cluster.groups.iter().filter(|group| is_serving_leader(group)) {
        let Ok(open) = group.open() else { continue };
        let until_stopped =
            subscriptions.iter().take_while(|_| !stop.is_cancelled()).inspect(|_| pace.step());
        let sample =
            |subscription| lag::sample((&group.name, group.raft.now()), open, &diagnosis, subscription);
        backlogs.push(Vec::from_iter(until_stopped.filter_map(sample)));
        let (mut scan, mut usage) = previous.remove(&group.name).unwrap_or_default();
        let sample = scan.sample(group);
        let term = group.leadership().borrow().term;
        group.raft.record_task(Task::auxiliary("count pending messages"), Some(term), sample.as_ref().err());
        pending.extend(sample.ok());
        let measured = usage.refresh(group, &|| {
            pace.step();
            !stop.is_cancelled()
        });
        group.raft.record_task(Task::auxiliary("measure its topics"), Some(term), measured.as_ref().err());
        topics.extend_from_slice(&usage.samples);
        scans.insert(group.name.clone(), (scan, usage));
        pace.step();
    }
    let metrics = &admin.broker.metrics;
    // PromQL's `increase` misses the first increment of a counter that was not exported as 0.
    for (labels, _) in backlogs.iter().flatten() {
        metrics.dead_letters(labels.clone());
        pace.step();
    }
    if !stop.is_cancelled() {
        metrics.lag.publish(backlogs, metrics.own_groups.max);
        metrics.pending.publish(&pending, |labels| metrics.own_topic(labels));
        metrics.publish_usage(topics);
    }
    scans
}
