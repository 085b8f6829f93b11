//! Assigns messages to broker groups, and moves those that a broker group will not store.
//!
//! Invariants:
//! - A message that may have been stored never moves, because only its broker group can detect a duplicate.
//! - A message group moves only when its placement changes, and a message for a selected queue never does.
//! - All unfinished messages of a message group are in one batch queue, in send order.
//! - With `preserve_order`, so are a topic's movable messages without a message group, called its run. The run moves as a
//!   whole, so it finds no later message where it arrives. Any message that would find one fails instead.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mq_protocol::v2;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Shared;
use super::batch_queue::{ALL_TOPICS, BatchQueue, PendingSend};
use crate::broker_group::BrokerGroup;
use crate::error::{Cause, NotStored};
use crate::message::MessageQueue;
use crate::route::{ROUTE_TTL, Route};

/// A broker group is slow only if it takes this many times as long as the topic's fastest one, so that load which slows
/// all of them does not concentrate on one.
const SLOW_RATIO: u32 = 4;

/// The broker group that has the unfinished messages of a message group or run. Each of them holds a reference.
pub(super) type Affinity = Mutex<Arc<BrokerGroup>>;

/// A topic and a message group, or `None` for the topic's run.
type AffinityKey = (v2::Resource, Option<String>);

/// Locked while ordered messages are queued or moved.
#[derive(Debug, Default)]
pub(super) struct Affinities {
    by_message_group: HashMap<AffinityKey, Weak<Affinity>>,
    /// The size at which unused entries are removed.
    prune_at: usize,
    /// The position of the latest ordered message.
    position: u64,
}

impl Affinities {
    fn get(&self, key: &AffinityKey) -> Option<Arc<Affinity>> {
        self.by_message_group.get(key)?.upgrade()
    }

    fn insert(&mut self, key: AffinityKey, group: &Arc<BrokerGroup>) -> Arc<Affinity> {
        if self.by_message_group.len() >= self.prune_at {
            self.by_message_group.retain(|_, affinity| affinity.strong_count() > 0);
            self.prune_at = 2 * self.by_message_group.len() + 1_024;
        }
        let affinity = Arc::new(Mutex::new(Arc::clone(group)));
        self.by_message_group.insert(key, Arc::downgrade(&affinity));
        affinity
    }
}

impl Shared {
    /// Queues a new message for a broker group of `route`.
    pub(super) fn dispatch(
        self: &Arc<Self>,
        topic: &v2::Resource,
        route: &Route,
        mut pending: PendingSend,
    ) -> Result<(), NotStored> {
        let no_queue = || {
            self.core.routes.forget(topic);
            let reason = "the topic has no writable queue".to_owned();
            NotStored::Refused(Cause::NoRoute { topic: topic.name.clone(), reason })
        };
        let message_group = pending.message_group().map(str::to_owned);
        let choose = || {
            let chosen = match &message_group {
                Some(name) => route.placed(name).map(|group| (group, route.queue_of(&group.name, name))),
                None => self.next_responsive(route),
            };
            chosen.ok_or_else(no_queue)
        };
        if message_group.is_none() {
            route.groups.iter().for_each(|known| self.core.watch_for_recovery(&known.group, topic));
            if !self.preserve_order {
                let (group, queue) = choose()?;
                pending.set_queue(queue);
                let is_mixed = self.has_several_topics(topic) && group.accepts_mixed();
                self.batch_queue(if is_mixed { &ALL_TOPICS } else { topic }, group, false).push(pending);
                return Ok(());
            }
        }
        let mut affinities = self.affinities.lock();
        let key = (topic.clone(), message_group.clone());
        let (affinity, queue) = match affinities.get(&key) {
            Some(affinity) => {
                let group = Arc::clone(&affinity.lock());
                let queue = match &message_group {
                    Some(name) => route.queue_of(&group.name, name),
                    // Without a queue, a copy that has become writable again would spread a batch over its queues.
                    None => route.next_queue(&group.name).max(0),
                };
                (affinity, queue)
            }
            None => {
                let (group, queue) = choose()?;
                (affinities.insert(key, group), queue)
            }
        };
        let group = Arc::clone(&affinity.lock());
        affinities.position += 1;
        pending.position = affinities.position;
        pending.rotates = message_group.is_none() && route.writable_after(&group.name).next().is_some();
        pending.affinity = Some(affinity);
        pending.set_queue(queue);
        self.batch_queue(topic, &group, true).push(pending);
        Ok(())
    }

    /// Records the topic of an unordered message, and returns whether there has been another.
    fn has_several_topics(&self, topic: &v2::Resource) -> bool {
        if self.first_topic.get_or_init(|| topic.clone()) != topic {
            self.several_topics.store(true, Ordering::Relaxed);
        }
        self.several_topics.load(Ordering::Relaxed)
    }

    /// Queues a new message for the queue that its caller selected.
    pub(super) fn dispatch_to(
        self: &Arc<Self>,
        topic: &v2::Resource,
        route: &Route,
        queue: &MessageQueue,
        mut pending: PendingSend,
    ) -> Result<(), NotStored> {
        let id = i32::try_from(queue.id).unwrap_or(-1);
        let same_topic = queue.topic == topic.name && queue.namespace == topic.resource_namespace;
        let known = route.groups.iter().find(|known| known.group.name == queue.broker_group);
        let Some(known) = known.filter(|known| same_topic && known.writable.contains(&id)) else {
            let reason = format!("{queue} is not one of its writable queues");
            return Err(NotStored::Refused(Cause::NoRoute { topic: topic.name.clone(), reason }));
        };
        let mut affinities = self.affinities.lock();
        affinities.position += 1;
        pending.position = affinities.position;
        pending.pinned = true;
        pending.set_queue(id);
        self.batch_queue(topic, &known.group, true).push(pending);
        Ok(())
    }

    /// Selects a writable queue, preferring broker groups that are neither down nor slow.
    fn next_responsive<'a>(&self, route: &'a Route) -> Option<(&'a Arc<BrokerGroup>, i32)> {
        let limit = self.latency_limit(route);
        let is_slow = |group: &BrokerGroup| group.latency.get() > limit;
        let trial = working(route).find(|group| is_slow(group) && group.latency.claim_trial(Instant::now()));
        if let Some(group) = trial {
            return Some((group, route.next_queue(&group.name)));
        }
        route.next_writable(|group| is_up(group) && !is_slow(group)).or_else(|| route.next_writable(|_| true))
    }

    /// Returns the latency above which a broker group of `route` is slow.
    fn latency_limit(&self, route: &Route) -> Duration {
        let Some(threshold) = self.slow_threshold else { return Duration::MAX };
        let fastest = working(route).map(|group| group.latency.get()).min().unwrap_or_default();
        threshold.max(fastest.saturating_mul(SLOW_RATIO))
    }

    /// Passes the run in `queue` on to the next broker group, to spread the load. Call it only between batches.
    pub(super) fn rotate(self: &Arc<Self>, queue: &BatchQueue) {
        let Some(route) = self.core.cached_route(&queue.topic, ROUTE_TTL) else { return };
        let _affinities = self.affinities.lock();
        let Some(first) = queue.first_of_run() else { return };
        let limit = self.latency_limit(&route);
        let next = route.writable_after(&queue.group.name).find(|group| {
            is_up(group)
                && !self.batch_queue(&queue.topic, group, true).has_message_after(first)
                && (group.latency.get() <= limit || group.latency.claim_trial(Instant::now()))
        });
        let Some(next) = next else { return };
        let destination = |pending: &PendingSend| pending.is_movable().then(|| route.next_queue(&next.name));
        for (pending, queue_id) in queue.extract(destination) {
            self.transfer(queue, pending, next, queue_id);
        }
    }

    /// Moves the messages that belong elsewhere according to `route`: those in a sender's batch, and those that wait behind
    /// them in `queue`.
    pub(super) fn relocate(
        self: &Arc<Self>,
        queue: &BatchQueue,
        batch: &mut VecDeque<(u64, PendingSend)>,
        route: &Route,
    ) {
        let _affinities = self.affinities.lock();
        let misplaced = misplaced_message_groups(queue, batch, route);
        let evacuate = !is_up(&queue.group) && working(route).next().is_some();
        let alternative = |rejected_by: &[String], rejected: bool| {
            let untried =
                |group: &BrokerGroup| group.name != queue.group.name && !rejected_by.contains(&group.name);
            let working = || route.next_writable(|group| untried(group) && is_up(group));
            if rejected {
                working().or_else(|| route.next_writable(untried))
            } else {
                evacuate.then(working).flatten()
            }
        };
        let run_destination = self.preserve_order.then(|| {
            let mut messages = batch.iter().map(|(_, pending)| pending);
            match messages.find(|pending| pending.rejection.is_some() && pending.is_movable()) {
                Some(rejected) => alternative(&rejected.rejected_by, true),
                None => alternative(&[], false),
            }
        });
        let run_destination = run_destination.flatten().map(|(group, _)| group);
        let destination = |pending: &PendingSend| match pending.message_group() {
            _ if pending.maybe_stored || pending.pinned => None,
            Some(name) if misplaced.contains(name) => {
                route.placed(name).map(|group| (group, route.queue_of(&group.name, name)))
            }
            Some(_) => None,
            None if self.preserve_order => {
                run_destination.map(|group| (group, route.next_queue(&group.name)))
            }
            None => alternative(&pending.rejected_by, pending.rejection.is_some()),
        };
        let mut moves = Vec::new();
        for (sequence, pending) in std::mem::take(batch) {
            let Some(destination) = destination(&pending) else {
                batch.push_back((sequence, pending));
                continue;
            };
            queue.window.settle(sequence, pending.count());
            pending.release();
            moves.push((pending, destination));
        }
        if evacuate || run_destination.is_some() || !misplaced.is_empty() {
            moves.extend(queue.extract(destination));
        }
        for (pending, (group, queue_id)) in moves {
            self.transfer(queue, pending, group, queue_id);
        }
    }

    /// Queues a message of `from` for another broker group, or fails it if that would break `preserve_order`.
    fn transfer(
        self: &Arc<Self>,
        from: &BatchQueue,
        mut pending: PendingSend,
        group: &Arc<BrokerGroup>,
        queue_id: i32,
    ) {
        if pending.rejection.take().is_some() && pending.message_group().is_none() {
            pending.rejected_by.push(from.group.name.clone());
        }
        if let Some(affinity) = &pending.affinity {
            *affinity.lock() = Arc::clone(group);
        }
        let to = self.batch_queue(&from.topic, group, from.ordered);
        if self.preserve_order && to.has_message_after(pending.position) {
            let reason = format!(
                "{} does not take the message, and {} already has a later one",
                from.group.name, group.name
            );
            pending.fail(NotStored::Unavailable(Cause::NoRoute { topic: from.topic.name.clone(), reason }));
            return;
        }
        pending.set_queue(queue_id);
        to.push(pending);
    }
}

fn is_up(group: &BrokerGroup) -> bool {
    !group.outage.is_down()
}

/// Returns the broker groups that are writable and up.
fn working(route: &Route) -> impl Iterator<Item = &Arc<BrokerGroup>> {
    route
        .groups
        .iter()
        .filter(|known| !known.writable.is_empty() && is_up(&known.group))
        .map(|known| &known.group)
}

/// Returns the message groups in `batch` that are placed elsewhere and have no message with an unknown outcome.
fn misplaced_message_groups(
    queue: &BatchQueue,
    batch: &VecDeque<(u64, PendingSend)>,
    route: &Route,
) -> HashSet<String> {
    let elsewhere = |name: &&str| route.placed(name).is_some_and(|group| group.name != queue.group.name);
    let names = batch.iter().filter_map(|(_, pending)| pending.message_group());
    let mut misplaced: HashSet<_> = names.filter(elsewhere).map(str::to_owned).collect();
    for (_, pending) in batch.iter().filter(|(_, pending)| pending.maybe_stored) {
        if let Some(name) = pending.message_group() {
            misplaced.remove(name);
        }
    }
    misplaced
}
