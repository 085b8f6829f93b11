//! Samples the lag of the consumer groups for the charts. A console that nobody uses samples nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::GetConsumerProgressRequest;
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::service::cluster_progress::{Name, Progress, Totals};

use crate::model::{ClientInfo, RequestContext};
use crate::service::AdminService;

const INTERVAL: Duration = Duration::from_secs(2);
/// After this time without a sample, some are missing.
pub(super) const STALE: Duration = Duration::from_secs(6);
/// The age of the oldest sample that is kept.
pub(super) const SPAN: Duration = Duration::from_secs(16 * 60);
/// Sampling continues for this long after the last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Only this many consumer groups, those with the most lag, have a history.
const GROUPS_MAX: usize = 1_000;

#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub time: Instant,
    pub lag: u64,
    /// See [`Totals::arrived`].
    pub arrived: u64,
}

#[derive(Default)]
pub(super) struct History {
    last_request: Mutex<Option<Instant>>,
    samples: Mutex<BTreeMap<Name, VecDeque<Sample>>>,
}

impl History {
    pub(super) fn keep_sampling(&self) {
        *self.last_request.lock() = Some(Instant::now());
    }

    /// Returns the samples of a consumer group, oldest first. The caller checks that the user may see its progress.
    pub(super) fn of(&self, group: &Name) -> Vec<Sample> {
        self.samples.lock().get(group).map_or_else(Vec::new, |samples| samples.iter().copied().collect())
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
                continue;
            }
            let cx = RequestContext::new(ClientInfo::default(), Some(INTERVAL * 2));
            let request = GetConsumerProgressRequest::default();
            let progress = stop.run_until_cancelled(admin.cluster_progress(&cx, &request)).await;
            let progress = progress.and_then(Result::ok);
            // A partial sum would look like a recovery, so it leaves a gap instead.
            self.record(progress.filter(|progress| progress.gaps.is_empty()), Instant::now());
        }
    }

    fn record(&self, progress: Option<Progress>, time: Instant) {
        let mut samples = self.samples.lock();
        if let Some(Progress { groups, .. }) = progress {
            let mut totals: Vec<_> =
                groups.into_iter().map(|(name, queues)| (name, Totals::of(&queues))).collect();
            totals.sort_by_key(|(_, totals)| Reverse(totals.lag));
            let mut earlier = std::mem::take(&mut *samples);
            for (name, Totals { lag, arrived, .. }) in totals.into_iter().take(GROUPS_MAX) {
                let mut series = earlier.remove(&name).unwrap_or_default();
                series.push_back(Sample { time, lag, arrived });
                samples.insert(name, series);
            }
        }
        for series in samples.values_mut() {
            series.retain(|sample| time - sample.time <= SPAN);
        }
    }
}
