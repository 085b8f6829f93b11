//! Samples consumer groups and topics for the charts and rates. A console that nobody uses samples nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::{GetConsumerProgressRequest, ListTopicsRequest};
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::service::cluster_progress::{Name, Totals};

use crate::model::{ClientInfo, RequestContext};
use crate::service::AdminService;

const INTERVAL: Duration = Duration::from_secs(2);
/// After this time without a sample, some are missing.
pub(super) const STALE: Duration = Duration::from_secs(6);
/// The age of the oldest sample that is kept.
pub(super) const SPAN: Duration = Duration::from_secs(16 * 60);
/// Sampling continues for this long after the last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// A rate is the mean over this time.
const RATE_SPAN: Duration = Duration::from_secs(11);
/// Only this many consumer groups and topics, those with the most lag or messages, keep more samples than a rate needs.
const CHARTS_MAX: usize = 1_000;

type Samples = Mutex<BTreeMap<Name, VecDeque<Sample>>>;

#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub time: Instant,
    pub lag: u64,
    /// See [`Totals::arrived`].
    pub arrived: u64,
}

impl Sample {
    pub(super) fn consumed(&self) -> u64 {
        self.arrived.saturating_sub(self.lag)
    }
}

/// Returns the recent increase of a counter per 10 s, which is its rate in tenths.
pub(super) fn rate(samples: &[Sample], counter: fn(&Sample) -> u64) -> Option<u64> {
    let last = samples.last().filter(|last| last.time.elapsed() < STALE)?;
    let recent = &samples[samples.partition_point(|sample| last.time - sample.time > RATE_SPAN)..];
    let [first, .., _] = recent else { return None };
    // A reset of the offsets can lower the counter.
    let increase: u64 =
        recent.windows(2).map(|pair| counter(&pair[1]).saturating_sub(counter(&pair[0]))).sum();
    Some((10.0 * increase as f64 / (last.time - first.time).as_secs_f64()).round() as u64)
}

#[derive(Default)]
pub(super) struct History {
    last_request: Mutex<Option<Instant>>,
    samples: Samples,
    topics: Samples,
}

impl History {
    pub(super) fn keep_sampling(&self) {
        *self.last_request.lock() = Some(Instant::now());
    }

    /// Returns the samples of a consumer group, oldest first. The caller checks that the user may see its progress.
    pub(super) fn of(&self, group: &Name) -> Vec<Sample> {
        self.samples.lock().get(group).map_or_else(Vec::new, |samples| samples.iter().copied().collect())
    }

    /// Like [`Self::of`], for a topic.
    pub(super) fn of_topic(&self, topic: &Name) -> Vec<Sample> {
        self.topics.lock().get(topic).map_or_else(Vec::new, |samples| samples.iter().copied().collect())
    }

    /// Returns the consumer groups with their latest lag, highest first.
    pub(super) fn latest(&self) -> Vec<(Name, u64)> {
        let samples = self.samples.lock();
        let latest = samples.iter().filter_map(|(group, samples)| Some((group.clone(), samples.back()?.lag)));
        let mut latest: Vec<_> = latest.collect();
        latest.sort_by_key(|(_, lag)| Reverse(*lag));
        latest
    }

    /// Returns the lag of all consumer groups, unless there is no recent sample.
    pub(super) fn total(&self) -> Option<u64> {
        let samples = self.samples.lock();
        let latest = samples.values().filter_map(VecDeque::back);
        latest
            .map(|sample| (sample.time.elapsed() < STALE).then_some(sample.lag))
            .reduce(|a, b| Some(a? + b?))?
    }

    pub(super) async fn run(self: Arc<Self>, admin: Arc<AdminService>, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            if self.last_request.lock().is_none_or(|time| time.elapsed() > IDLE_TIMEOUT) {
                self.samples.lock().clear();
                self.topics.lock().clear();
                continue;
            }
            let cx = RequestContext::new(ClientInfo::default(), Some(INTERVAL * 2));
            let groups = async { record(&self.samples, consumer_groups(&admin, &cx).await) };
            let topics = async { record(&self.topics, topics(&admin, &cx).await) };
            stop.run_until_cancelled(futures::future::join(groups, topics)).await;
        }
    }
}

/// Returns nothing unless all broker groups respond: a partial sum would look like a recovery.
async fn consumer_groups(admin: &AdminService, cx: &RequestContext) -> Option<Vec<(Name, Totals)>> {
    let progress = admin.cluster_progress(cx, &GetConsumerProgressRequest::default()).await.ok()?;
    let totals = progress.groups.into_iter().map(|(name, queues)| (name, Totals::of(&queues)));
    progress.gaps.is_empty().then(|| totals.collect())
}

async fn topics(admin: &AdminService, cx: &RequestContext) -> Option<Vec<(Name, Totals)>> {
    let request = ListTopicsRequest { with_queues: true, ..Default::default() };
    let gathered = admin.gather(cx, Vec::from_iter(admin.known_broker_groups()), &request).await.ok()?;
    let mut totals = BTreeMap::<_, Totals>::new();
    for copy in gathered.found.into_iter().flat_map(|(_, response)| response.topics) {
        let arrived: u64 = copy.queue_info.iter().map(|queue| queue.max_offset).sum();
        totals.entry((copy.namespace, copy.name)).or_default().arrived += arrived;
    }
    gathered.gaps.is_empty().then(|| Vec::from_iter(totals))
}

fn record(samples: &Samples, totals: Option<Vec<(Name, Totals)>>) {
    let (mut samples, time) = (samples.lock(), Instant::now());
    if let Some(mut totals) = totals {
        totals.sort_by_key(|(_, totals)| Reverse((totals.lag, totals.arrived)));
        let mut earlier = std::mem::take(&mut *samples);
        for (rank, (name, Totals { lag, arrived, .. })) in totals.into_iter().enumerate() {
            let mut series = earlier.remove(&name).unwrap_or_default();
            series.push_back(Sample { time, lag, arrived });
            if rank >= CHARTS_MAX {
                series.retain(|sample| time - sample.time <= RATE_SPAN);
                series.shrink_to_fit();
            }
            samples.insert(name, series);
        }
    }
    for series in samples.values_mut() {
        series.retain(|sample| time - sample.time <= SPAN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_recent_samples_and_ignores_a_decrease() {
        let start = Instant::now() + SPAN;
        let samples = [(0, 0), (20, 900), (24, 920), (26, 0), (30, 5)].map(|(s, arrived)| Sample {
            time: start + Duration::from_secs(s),
            lag: 0,
            arrived,
        });
        assert_eq!(rate(&samples, Sample::consumed), Some(25));
        assert_eq!(rate(&samples[..2], Sample::consumed), None);
    }
}
