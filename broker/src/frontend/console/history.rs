//! Samples consumer groups and topics for the charts and rates. A console that nobody uses samples nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::{
    GetConsumerProgressRequest, ListAllClientsResponse, ListTopicsRequest, ListTopicsResponse,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::cached::{Cached, Reading};
use crate::model::{ClientInfo, RequestContext, Result};
use crate::service::cluster_progress::{Name, Progress, Totals};
use crate::service::{AdminService, Gathered};

const INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// From this many topics or consumer groups on, the interval grows with the cost of a sample.
pub(super) const LARGE: usize = 500;
/// The interval as a multiple of that cost, while a page is open and afterwards.
const VIEWED_FACTOR: u32 = 20;
const IDLE_FACTOR: u32 = 200;
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// The age of the oldest sample that is kept.
pub(super) const SPAN: Duration = Duration::from_secs(16 * 60);
/// Sampling continues for this long after the last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// A rate is the mean over this time, or over the last interval if that is longer.
const RATE_SPAN: Duration = Duration::from_secs(11);
/// Only this many consumer groups and topics, those with the most lag or messages, keep more samples than a rate needs.
const CHARTS_MAX: usize = 1_000;

type Topics = Gathered<ListTopicsResponse>;
type Samples = Mutex<BTreeMap<Name, VecDeque<Sample>>>;

#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub time: Instant,
    /// The time until the next sample is due.
    interval: Duration,
    pub lag: u64,
    /// See [`Totals::arrived`].
    pub arrived: u64,
}

impl Sample {
    /// Returns the time after which a later sample is missing.
    pub(super) fn stale_at(&self) -> Instant {
        self.time + 3 * self.interval
    }

    pub(super) fn consumed(&self) -> u64 {
        self.arrived.saturating_sub(self.lag)
    }
}

/// Returns the position of the first sample that a rate needs.
fn rate_start(samples: &[Sample]) -> usize {
    let Some(last) = samples.last() else { return 0 };
    samples.partition_point(|sample| last.time - sample.time > RATE_SPAN.max(sample.interval * 3 / 2))
}

/// Returns the recent increase of a counter per 10 s, which is its rate in tenths.
pub(super) fn rate(samples: &[Sample], counter: fn(&Sample) -> u64) -> Option<u64> {
    let last = samples.last().filter(|last| Instant::now() < last.stale_at())?;
    let recent = &samples[rate_start(samples)..];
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
    progress: Cached<Progress>,
    topic_list: Cached<Topics>,
    /// The responses of all brokers, and a warning for each that has none.
    pub clients: Cached<(Vec<ListAllClientsResponse>, Vec<String>)>,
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
            .map(|sample| (Instant::now() < sample.stale_at()).then_some(sample.lag))
            .reduce(|a, b| Some(a? + b?))?
    }

    /// Returns the totals of all consumer groups. The caller checks that the user may see them.
    pub(super) async fn progress(&self, admin: &AdminService) -> Result<Arc<Reading<Progress>>> {
        let (cx, request) = (context(), GetConsumerProgressRequest { totals: true, ..Default::default() });
        let is_large = |progress: &Progress| progress.gaps.is_empty() && progress.groups.len() >= LARGE;
        self.progress.get(admin.cluster_progress(&cx, &request), is_large).await
    }

    /// Returns all topics with their queues and usage. The caller checks that the user may see them.
    pub(super) async fn topic_list(&self, admin: &AdminService) -> Result<Arc<Reading<Topics>>> {
        let (cx, request) =
            (context(), ListTopicsRequest { with_queues: true, with_usage: true, ..Default::default() });
        let is_large =
            |all: &Topics| all.gaps.is_empty() && all.found.iter().any(|(_, one)| one.topics.len() >= LARGE);
        self.topic_list
            .get(admin.gather(&cx, Vec::from_iter(admin.known_broker_groups()), &request), is_large)
            .await
    }

    pub(super) async fn run(self: Arc<Self>, admin: Arc<AdminService>, stop: CancellationToken) {
        let sampling = async {
            loop {
                let started = tokio::time::Instant::now();
                let idle = self.last_request.lock().map_or(Duration::MAX, |time| time.elapsed());
                let interval = match idle {
                    idle if idle > IDLE_TIMEOUT => self.clear(),
                    idle => {
                        self.sample(&admin, if idle > INTERVAL_MAX { IDLE_FACTOR } else { VIEWED_FACTOR })
                            .await
                    }
                };
                tokio::time::sleep_until(started + interval).await;
            }
        };
        stop.run_until_cancelled(sampling).await;
    }

    /// Returns the time until the next check.
    fn clear(&self) -> Duration {
        self.samples.lock().clear();
        self.topics.lock().clear();
        self.progress.clear();
        self.topic_list.clear();
        self.clients.clear();
        INTERVAL
    }

    /// Records a sample unless a broker group does not respond: a partial sum would look like a recovery. Returns the
    /// time until the next, which is `factor` times the cost of a large one.
    async fn sample(&self, admin: &AdminService, factor: u32) -> Duration {
        let (progress, topics) = tokio::join!(self.progress(admin), self.topic_list(admin));
        let progress = progress.ok().filter(|progress| progress.value.gaps.is_empty());
        let topics = topics.ok().filter(|topics| topics.value.gaps.is_empty());
        let cost = progress.iter().filter(|progress| progress.value.groups.len() >= LARGE).map(|it| it.cost);
        let large_topics =
            topics.iter().filter(|all| all.value.found.iter().any(|(_, one)| one.topics.len() >= LARGE));
        let cost: Duration = cost.chain(large_topics.map(|it| it.cost)).sum();
        let interval = (cost * factor).clamp(INTERVAL, INTERVAL_MAX);
        record(&self.samples, progress.map(|it| (it.time, group_totals(&it.value))), interval);
        record(&self.topics, topics.map(|it| (it.time, topic_totals(&it.value))), interval);
        interval
    }
}

fn context() -> RequestContext {
    RequestContext::new(ClientInfo::default(), Some(READ_TIMEOUT))
}

fn group_totals(progress: &Progress) -> Vec<(Name, Totals)> {
    progress.groups.iter().map(|(name, queues)| (name.clone(), Totals::of(queues))).collect()
}

fn topic_totals(topics: &Topics) -> Vec<(Name, Totals)> {
    let mut totals = BTreeMap::<_, Totals>::new();
    for copy in topics.found.iter().flat_map(|(_, response)| &response.topics) {
        let arrived: u64 = copy.queue_info.iter().map(|queue| queue.max_offset).sum();
        totals.entry((copy.namespace.clone(), copy.name.clone())).or_default().arrived += arrived;
    }
    Vec::from_iter(totals)
}

fn record(samples: &Samples, totals: Option<(Instant, Vec<(Name, Totals)>)>, interval: Duration) {
    let mut samples = samples.lock();
    if let Some((time, mut totals)) = totals {
        totals.sort_by_key(|(_, totals)| Reverse((totals.lag, totals.arrived)));
        let mut earlier = std::mem::take(&mut *samples);
        for (rank, (name, Totals { lag, arrived, .. })) in totals.into_iter().enumerate() {
            let mut series = earlier.remove(&name).unwrap_or_default();
            series.pop_back_if(|last| last.time >= time);
            series.push_back(Sample { time, interval, lag, arrived });
            if rank >= CHARTS_MAX {
                let first = rate_start(series.make_contiguous());
                series.drain(..first);
                series.shrink_to_fit();
            }
            samples.insert(name, series);
        }
    }
    for series in samples.values_mut() {
        series.retain(|sample| sample.time.elapsed() <= SPAN);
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
            interval: INTERVAL,
            lag: 0,
            arrived,
        });
        assert_eq!(rate(&samples, Sample::consumed), Some(25));
        assert_eq!(rate(&samples[..2], Sample::consumed), None);
    }
}
