//! Gauges of delayed messages and half messages. The state counts them only per broker group, so the leader scans their
//! schedules, one page per sample.

use std::time::{Duration, Instant};

use mq_store::StoreError;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::registry::Registry;
use rustc_hash::FxHashMap;

use super::series::Series;
use super::{NodeLabel, TopicLabels, define_metrics};
use crate::group::BrokerGroup;
use crate::model::{BrokerError, MessageType};
use crate::state::StateView;
use crate::state::pointers::PointerTarget;
use crate::state::schedule::{Entry, ScheduleView};
use crate::state::send_back::SentBack;

const PAGE_ENTRIES: usize = 20_000;
/// The pause after a pass is a millisecond per entry up to this limit, so that only small schedules are read every second.
const PASS_PAUSE_MAX: Duration = Duration::from_secs(30);
/// RocketMQ's intervals of the time until delivery.
const TIMER_BOUNDS_S: [u64; 8] = [5, 60, 300, 900, 3_600, 14_400, 28_800, 86_400];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct BoundLabels {
    node_id: String,
    timer_bound_s: u64,
}

define_metrics! {
    pub(super) struct PendingMetrics {}
    fn register {
        halves: Series<TopicLabels> = "rocketmq_half_messages",
            "Half messages awaiting commit or rollback (leader only)",
    }
    fn register_store {
        timers: Series<TopicLabels> = "rocketmq_timing_messages",
            "Delayed messages that are not yet visible (leader only)",
        overdue: Series<NodeLabel> = "rocketmq_timer_dequeue_lag",
            "Delayed messages that are due but not yet visible (leader only)",
        overdue_ms: Series<NodeLabel> = "rocketmq_timer_dequeue_latency_milliseconds",
            "Time for which the first delayed message has been due (leader only)",
        due_within: Series<BoundLabels> = "rocketmq_timer_message_snapshot",
            "Delayed messages that are due between the previous bound and this one (leader only)",
    }
}

#[derive(Debug, Default)]
struct Counts {
    /// By topic id and incarnation.
    topics: FxHashMap<(u32, u32), u64>,
    /// This and `due_within` have a meaning only for delayed messages.
    overdue: u64,
    due_within: [u64; TIMER_BOUNDS_S.len()],
}

impl Counts {
    fn add(&mut self, entry: &Entry, now: u64) {
        // Send-backs share the schedule of delayed messages.
        let target = PointerTarget::decode(&entry.value).filter(|_| SentBack::from_entry(entry).is_none());
        let Some(PointerTarget { queue, .. }) = target else { return };
        *self.topics.entry((queue.topic_id, queue.incarnation)).or_default() += 1;
        if entry.time <= now {
            self.overdue += 1;
        } else if let Some(index) = TIMER_BOUNDS_S.iter().position(|bound| entry.time - now <= bound * 1_000)
        {
            self.due_within[index] += 1;
        }
    }
}

/// Repeated passes over a schedule.
#[derive(Debug, Default)]
struct Scan {
    resume_at: Vec<u8>,
    paused_until: Option<Instant>,
    partial: Counts,
    /// The result of the last complete pass. A topic stays in it, with 0, after its last message has left.
    counts: Counts,
}

impl Scan {
    /// Reads the next page, unless the last pass is recent. Blocks on disk I/O.
    fn advance(&mut self, schedule: &ScheduleView, now: u64) -> Result<(), StoreError> {
        if schedule.len() == 0 {
            self.partial = Counts::default();
        } else if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return Ok(());
        } else {
            let (entries, next) =
                schedule.scan_page(&self.resume_at, (PAGE_ENTRIES, PAGE_ENTRIES), |_| true)?;
            entries.iter().for_each(|entry| self.partial.add(entry, now));
            if let Some(next) = next {
                self.resume_at = next.to_vec();
                return Ok(());
            }
        }
        self.resume_at.clear();
        self.paused_until = Some(Instant::now() + Duration::from_millis(schedule.len()).min(PASS_PAUSE_MAX));
        let previous = std::mem::replace(&mut self.counts, std::mem::take(&mut self.partial));
        for topic in previous.topics.into_keys() {
            self.counts.topics.entry(topic).or_default();
        }
        Ok(())
    }

    /// Returns the count of every existing topic that has had a message or is of type `kind`.
    fn by_topic(
        &mut self,
        broker_group: &str,
        view: &StateView,
        kind: MessageType,
    ) -> Vec<(TopicLabels, u64)> {
        let counts = &mut self.counts.topics;
        counts.retain(|&(id, incarnation), _| {
            view.topic_by_id(id).is_some_and(|topic| topic.incarnation == incarnation)
        });
        let topics = view.topics().into_iter().filter_map(|topic| {
            let count = counts.get(&(topic.id, topic.incarnation)).copied();
            let count = count.or((topic.message_type == kind as u32).then_some(0))?;
            Some((TopicLabels::new(broker_group, &topic), count))
        });
        topics.collect()
    }
}

/// The scans of one broker group.
#[derive(Debug, Default)]
pub(super) struct PendingScans {
    timers: Scan,
    halves: Scan,
}

/// The pending messages of one broker group.
pub(super) struct Pending {
    node_id: String,
    timers: Vec<(TopicLabels, u64)>,
    halves: Vec<(TopicLabels, u64)>,
    overdue: u64,
    overdue_ms: u64,
    due_within: [u64; TIMER_BOUNDS_S.len()],
}

impl PendingScans {
    /// Blocks on disk I/O.
    pub(super) fn sample(&mut self, group: &BrokerGroup) -> Result<Pending, BrokerError> {
        let view = &group.open()?.view;
        let (shared, now) = (view.shared(), group.raft.due_time().max(view.due_time()));
        self.timers.advance(&shared.timers, now)?;
        self.halves.advance(&shared.halves, now)?;
        let first = match shared.timers.len() {
            0 => None,
            _ => shared.timers.scan_page(&[], (1, 1), |_| true)?.0.pop(),
        };
        let overdue_ms = first.map_or(0, |entry| now.saturating_sub(entry.time));
        Ok(Pending {
            node_id: group.name.clone(),
            timers: self.timers.by_topic(&group.name, view, MessageType::Delay),
            halves: self.halves.by_topic(&group.name, view, MessageType::Transaction),
            overdue: if overdue_ms == 0 { 0 } else { self.timers.counts.overdue },
            overdue_ms,
            due_within: self.timers.counts.due_within,
        })
    }
}

impl PendingMetrics {
    pub(super) fn publish(&self, groups: &[Pending], own: impl Fn(TopicLabels) -> TopicLabels) {
        let own = |(labels, count): &(TopicLabels, u64)| (own(labels.clone()), *count);
        let node = |group: &Pending| NodeLabel { node_id: group.node_id.clone() };
        self.timers.set_all(groups.iter().flat_map(|group| group.timers.iter().map(own)));
        self.halves.set_all(groups.iter().flat_map(|group| group.halves.iter().map(own)));
        self.overdue.set_all(groups.iter().map(|group| (node(group), group.overdue)));
        self.overdue_ms.set_all(groups.iter().map(|group| (node(group), group.overdue_ms)));
        self.due_within.set_all(groups.iter().flat_map(|group| {
            let labels = |timer_bound_s| BoundLabels { node_id: group.node_id.clone(), timer_bound_s };
            TIMER_BOUNDS_S.map(labels).into_iter().zip(group.due_within)
        }));
    }

    /// Removes the series of the broker groups that this node no longer leads.
    pub(super) fn retain_led(&self, leads: impl Fn(&str) -> bool) {
        for gauges in [&self.timers, &self.halves] {
            gauges.retain(|labels| leads(&labels.node_id));
        }
        for gauges in [&self.overdue, &self.overdue_ms] {
            gauges.retain(|labels| leads(&labels.node_id));
        }
        self.due_within.retain(|labels| leads(&labels.node_id));
    }
}
