//! Holds back the messages after a handover, and tracks the subscriptions whose consumers wait for one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use mq_protocol::cluster::handover_command::Action;
use mq_protocol::cluster::{Handover, HandoverCommand, UpdateHandover};
use mq_protocol::command;
use mq_protocol::names::resource_key;
use mq_store::{QueueId, Term};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::ConsumeService;
use super::ack::encode_item;
use crate::model::BrokerError;
use crate::state::keys::{ProgressKey, SubscriptionKey};
use crate::state::{SubscriptionGroup, Topic};

/// How long a subscription counts as waiting after its last poll has ended.
const WAITER_TTL: Duration = Duration::from_secs(60);
/// A wait without progress for this long fails a health check.
const STALL: Duration = Duration::from_secs(10);
/// The longest pause between the polls of a running consumer.
const POLL_GAP: Duration = Duration::from_secs(5);

/// What the last check of a predecessor found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Unsettled(u64),
    NoResponse,
}

#[derive(Debug)]
struct Waiter {
    until: Instant,
    /// The end of the last poll at the gate. A reset adds a waiter without one.
    polled_until: Option<Instant>,
    /// With the number of its handover.
    finding: Option<(u64, Finding)>,
    /// The first and the last check that had this finding.
    unchanged: Range<Instant>,
}

impl Waiter {
    /// Returns for how long the checks have found no progress, if that is at least [`STALL`] and a consumer still polls.
    fn stall(&self, now: Instant) -> Option<Duration> {
        self.polled_until.filter(|until| now < *until + POLL_GAP)?;
        Some(self.unchanged.end - self.unchanged.start).filter(|stall| *stall >= STALL)
    }
}

/// Leader state, with at most one entry per subscription.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    all: Mutex<BTreeMap<SubscriptionKey, Waiter>>,
    pub added: Notify,
}

impl Waiters {
    fn add(&self, key: SubscriptionKey, polled_until: Option<Instant>) {
        let (mut all, now) = (self.all.lock(), Instant::now());
        let until = polled_until.unwrap_or(now) + WAITER_TTL;
        let waiter = all.entry(key).or_insert_with(|| {
            self.added.notify_one();
            Waiter { until, polled_until, finding: None, unchanged: now..now }
        });
        (waiter.until, waiter.polled_until) =
            (waiter.until.max(until), waiter.polled_until.max(polled_until));
    }

    pub(crate) fn record(&self, key: SubscriptionKey, number: u64, finding: Finding) {
        if let Some(waiter) = self.all.lock().get_mut(&key) {
            let (now, finding) = (Instant::now(), Some((number, finding)));
            let since = if waiter.finding == finding { waiter.unchanged.start } else { now };
            (waiter.finding, waiter.unchanged) = (finding, since..now);
        }
    }
}

impl ConsumeService {
    /// Returns the subscriptions that still wait, and forgets the others.
    pub(crate) fn waiting_subscriptions(&self) -> Vec<SubscriptionKey> {
        let (mut all, now) = (self.waiters.all.lock(), Instant::now());
        all.retain(|key, waiter| now < waiter.until && self.view.first_gated(key.queue(0)).is_some());
        all.keys().copied().collect()
    }

    /// Has the leader check the predecessors if a gate is closed, for a poll or else after a reset.
    pub(crate) fn wait_at_gate(&self, key: SubscriptionKey, poll_until: Option<Instant>) {
        if self.view.first_gated(key.queue(0)).is_some() {
            self.waiters.add(key, poll_until);
        }
    }

    /// Returns the offset before which a pull stops, given the queue's `end`. Gates apply to orderly consumers, which
    /// lock their queues and need no ordered consumer group.
    pub(super) async fn pull_end(
        &self,
        reader: Option<u32>,
        (queue, end): (QueueId, u64),
        (poll_until, deadline): (Instant, Instant),
    ) -> Result<u64, BrokerError> {
        let Some(group) = reader.and_then(|id| self.view.group_by_id(id)) else { return Ok(end) };
        let key = ProgressKey { group: group.key(), queue };
        let Some(first) = self.view.first_gated(key) else { return Ok(end) };
        let now = self.raft.lease_now();
        if self.find(deadline, move |view| Ok(view.lock_holder(&key, now)?)).await?.is_none() {
            return Ok(end);
        }
        self.waiters.add(key.subscription(), Some(poll_until));
        Ok(first.min(end))
    }

    /// Applies updates to the handovers of a subscription. One that apply rejects is outdated, and is ignored.
    pub(crate) async fn update_handovers(
        &self,
        key: SubscriptionKey,
        updates: impl IntoIterator<Item = UpdateHandover>,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let item = |update| {
            let update = UpdateHandover {
                group_id: key.group.id,
                group_incarnation: key.group.incarnation,
                topic_id: key.topic_id,
                topic_incarnation: key.incarnation,
                ..update
            };
            encode_item(command::HANDOVER, &HandoverCommand { action: Some(Action::Update(update)) })
        };
        let items: Vec<_> = updates.into_iter().map(item).collect();
        if items.is_empty() {
            return Ok(());
        }
        // A full disk is cleaned only if its consumers advance.
        self.raft.propose_ignoring_capacity(term, items, deadline).await?;
        // Apply wakes only the receives.
        let arrivals = &self.view.shared().arrivals;
        for queue in 0..self.view.topic_by_id(key.topic_id).map_or(0, |topic| topic.queues) {
            arrivals.queue_notifier(key.queue(queue).queue).notify_waiters();
        }
        Ok(())
    }

    /// Returns the topics in which a gate holds back messages from a group's consumers, each with the cause and the remedy.
    pub(crate) fn handover_waits(&self, group: &SubscriptionGroup) -> Vec<(String, String)> {
        let range = SubscriptionKey::of_group(group.key());
        let waiting: Vec<_> = self.waiters.all.lock().range(range).map(|(key, _)| *key).collect();
        let describe = |key| {
            let (_, topic) = self.view.resolve(key)?;
            let (queue, offset) = self.held_message(key, &topic)?;
            Some((topic.name.clone(), self.handover_wait((group, &topic), queue, offset)?))
        };
        waiting.into_iter().filter_map(describe).collect()
    }

    /// Describes the subscription that has been stalled longest.
    pub(crate) fn handover_stall(&self) -> Option<String> {
        self.leader_term().ok()?;
        let (all, now) = (self.waiters.all.lock(), Instant::now());
        let mut stalled: Vec<_> =
            all.iter().filter_map(|(key, waiter)| Some((waiter.stall(now)?, *key))).collect();
        drop(all);
        stalled.sort_unstable();
        let mut waits = stalled.into_iter().rev().filter_map(|(stall, key)| {
            let (group, topic) = self.view.resolve(key)?;
            Some((stall, self.held_message(key, &topic)?, group, topic))
        });
        let (stall, (queue, offset), group, topic) = waits.next()?;
        let reason = self.handover_wait((&group, &topic), queue, offset)?;
        let others = match waits.count() {
            0 => String::new(),
            count => format!(" Other subscriptions that wait: {count}; see `mqadmin consumerProgress`."),
        };
        Some(format!(
            "consumer group {} has made no progress in topic {} for {} s. {reason}{others}",
            resource_key(&group.namespace, &group.name),
            resource_key(&topic.namespace, &topic.name),
            stall.as_secs()
        ))
    }

    /// Returns the queue and the offset of a message that a gate holds back from a subscription.
    fn held_message(&self, key: SubscriptionKey, topic: &Topic) -> Option<(u32, u64)> {
        (0..topic.queues).find_map(|queue| {
            let (_, end) = self.view.queue_range(key.queue(queue).queue);
            self.view.first_gated(key.queue(queue)).filter(|first| *first < end).map(|first| (queue, first))
        })
    }

    /// Returns the cause and the remedy if a gate holds back the message at `offset`.
    pub(crate) fn handover_wait(
        &self,
        (group, topic): (&SubscriptionGroup, &Topic),
        queue: u32,
        offset: u64,
    ) -> Option<String> {
        let key = SubscriptionKey::new(group, topic);
        self.view.first_gated(key.queue(queue)).filter(|first| *first <= offset)?;
        let (Handover { number, predecessor, .. }, gate) = self.view.closed_gate(key)?;
        let waiter = self.waiters.all.lock().get(&key).map(|waiter| (waiter.polled_until, waiter.finding));
        let (polled_until, finding) = waiter.unwrap_or_default();
        if polled_until.is_none() && !group.ordered {
            return None;
        }
        let held_ms = gate.held_until.saturating_sub(self.raft.lease_now());
        let finding = finding.filter(|(of, _)| *of == number).map(|(_, finding)| finding);
        // Names can contain `|` or start with `-`, but have no quotes.
        let namespace = match topic.namespace.as_str() {
            "" => String::new(),
            namespace => format!(" --namespace='{namespace}'"),
        };
        let consume = format!(
            "Let its consumers read that copy too, or skip those messages with `mqadmin resetOffsetByTime -s now \
             --group='{}' --topic='{}'{namespace}",
            group.name, topic.name
        );
        let cause = match finding {
            Some(Finding::NoResponse) => format!(
                "{predecessor} does not respond. Start it, or give up its messages with `mqadmin broker-group retire \
                 {predecessor} --accept-data-loss`."
            ),
            _ if held_ms > 0 => format!(
                "the group's offset reset has not reached {predecessor}. Reset it there too, or the group continues in \
                 {} s.",
                held_ms.div_ceil(1_000)
            ),
            Some(Finding::Unsettled(count @ 1..)) => format!(
                "the group has yet to consume up to {count} earlier messages in {predecessor}. {consume} --brokerName \
                 {predecessor}`."
            ),
            _ => format!(
                "the group must first consume the earlier messages in {predecessor}. {consume} --brokerName {predecessor}`."
            ),
        };
        Some(format!(
            "Message groups of {} have moved to {}, which holds back their newer messages: {cause}",
            topic.name, self.name
        ))
    }
}
