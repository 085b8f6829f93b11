//! Measures what the origin of a move has yet to deliver.

use std::collections::BTreeMap;
use std::ops::Range;

use futures::future::try_join_all;
use mq_protocol::cluster::TopicBacklog;
use mq_protocol::message::Record;
use mq_protocol::message::properties::find;
use mq_protocol::names::RETRY_PREFIX;
use mq_remoting::migration::{Direction, Kind, Move, Remainder};
use parking_lot::Mutex;

use super::context::{Context, View};
use super::rocketmq::{Master, RocketMq};
use super::{catalog, pending};
use crate::error::CliResult;

/// A topic on its origin.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    pub remaining: Vec<Remainder>,
    /// The sum of the maximum offsets of its queues.
    pub end: u64,
}

/// For each master, topic and queue, the latest offsets that hold only delayed and committed messages. Those may arrive for
/// days after the producers have moved, and must not hold an ordered topic.
#[derive(Default)]
pub(super) struct Sends(Mutex<BTreeMap<(String, String, u32), Range<u64>>>);

impl Sends {
    /// Returns the maximum offset that a queue had when it was first seen, or last seen with a new direct send.
    async fn end(&self, master: &Master, (topic, queue): (&str, u32), end: u64) -> CliResult<u64> {
        let is_direct = |record: &Record<'_>| {
            ["REAL_TOPIC", "TIMER_OUT_MS"].iter().all(|key| find(record.properties, key).is_none())
        };
        let key = (master.name.clone(), topic.to_owned(), queue);
        let mut indirect = self.0.lock().remove(&key).unwrap_or(end..end);
        while indirect.end < end {
            let (direct, next) = master.pull((topic, queue), indirect.end, is_direct).await?;
            indirect = if direct.contains(&true) { end..end } else { indirect.start..next };
        }
        Ok(self.0.lock().entry(key).or_insert(indirect).start)
    }
}

/// Returns the backlog of each topic.
pub(super) async fn measure(
    cx: &Context<'_>,
    view: &View,
    topics: &[(&str, &Move)],
) -> CliResult<BTreeMap<String, Backlog>> {
    let leaving = |direction| {
        Vec::from_iter(
            topics.iter().filter(|(_, state)| state.direction == direction).map(|(topic, _)| *topic),
        )
    };
    let (forward, back) = (leaving(Direction::Forward), leaving(Direction::Back));
    let mut found: BTreeMap<_, _> =
        topics.iter().map(|(topic, _)| ((*topic).to_owned(), Backlog::default())).collect();
    let all_have_moved = view
        .store
        .topics
        .iter()
        .all(|(topic, state)| state.has_moved() || view.old.copies(topic).next().is_none());
    let masters = view.old.masters.iter().filter(|_| !forward.is_empty()).map(async |master| {
        let pending = pending::count(&cx.scans, &view.old, master, all_have_moved).await?;
        let mut parts = Vec::new();
        for &topic in &forward {
            let is_held = view.store.topics.get(topic).is_some_and(|state| state.held);
            let mut part = on_master(&view.old, master, topic, is_held.then_some(&cx.sends)).await?;
            let own = pending
                .iter()
                .filter(|(owner, remainder)| may_belong(view, topic, owner.as_deref(), remainder));
            part.remaining.extend(own.map(|(_, remainder)| remainder.clone()));
            parts.push((topic, part));
        }
        CliResult::Ok(parts)
    });
    let mut parts = try_join_all(masters).await?.concat();
    for &topic in &back {
        parts.push((topic, Backlog { remaining: Vec::new(), end: catalog::end(cx, view, topic).await? }));
    }
    for group in view.new.inventory.groups.keys().filter(|_| !back.is_empty()) {
        let copies = on_raftmq(cx, group).await?;
        parts
            .extend(back.iter().map(|&topic| {
                (topic, Backlog { remaining: in_broker_group(group, &copies, topic), end: 0 })
            }));
    }
    for (topic, Backlog { mut remaining, end }) in parts {
        let is_abandoned = |group: &String| {
            view.store.topics.get(topic).is_some_and(|state| state.abandoned.contains(group))
        };
        remaining.retain(|remainder| {
            remainder.messages != Some(0) && !remainder.consumer_group.as_ref().is_some_and(is_abandoned)
        });
        let total = found.entry(topic.to_owned()).or_default();
        total.remaining.extend(remaining);
        total.end += end;
    }
    Ok(found)
}

/// A retry that belongs to no topic of the migration, such as one of a dead letter, counts for its group's topics.
fn may_belong(view: &View, topic: &str, owner: Option<&str>, remainder: &Remainder) -> bool {
    match (owner, &remainder.consumer_group) {
        (Some(owner), group)
            if group.is_none() || owner == topic || view.store.topics.contains_key(owner) =>
        {
            owner == topic
        }
        (_, Some(group)) => view.old.subscribers(topic).contains(group.as_str()),
        _ => true,
    }
}

/// With `sends`, the queues end at their last direct send, and later messages count as delayed.
async fn on_master(
    old: &RocketMq,
    master: &Master,
    topic: &str,
    sends: Option<&Sends>,
) -> CliResult<Backlog> {
    let (groups, mut lags, mut total) = (old.subscribers(topic), BTreeMap::<_, u64>::new(), 0);
    for queue in master.topics.get(topic).into_iter().flat_map(|config| config.queues()) {
        let committed = |group: &str| master.committed(group, topic, queue).unwrap_or(0);
        let slowest = groups.iter().map(|group| committed(group)).min().unwrap_or(u64::MAX);
        let stored = master.stored(topic, queue, slowest).await?;
        let end = match sends {
            Some(sends) => sends.end(master, (topic, queue), stored.end).await?,
            None => stored.end,
        };
        for &group in &groups {
            let next = committed(group).max(stored.start);
            *lags.entry((Kind::Backlog, group)).or_default() += end.saturating_sub(next);
            *lags.entry((Kind::Delayed, group)).or_default() += stored.end.saturating_sub(next.max(end));
        }
        total += end;
    }
    let remainder =
        |((kind, group), lag)| Remainder::new(kind, "not consumed").on(&master.name).of(group).count(lag);
    Ok(Backlog { remaining: lags.into_iter().map(remainder).collect(), end: total })
}

/// Returns the backlog of a broker group by topic.
pub(super) async fn on_raftmq(cx: &Context<'_>, group: &str) -> CliResult<BTreeMap<String, TopicBacklog>> {
    let copies = cx.admin.backlog(group).await?.into_iter().filter(|copy| copy.namespace.is_empty());
    Ok(copies.map(|copy| (copy.name.clone(), copy)).collect())
}

/// Returns how many messages of a retry topic are waiting or not consumed.
pub(super) fn retries(copy: &TopicBacklog) -> u64 {
    copy.delayed + copy.consumers.first().map_or(copy.stored, |owner| owner.messages)
}

fn in_broker_group(group: &str, copies: &BTreeMap<String, TopicBacklog>, topic: &str) -> Vec<Remainder> {
    let Some(copy) = copies.get(topic) else { return Vec::new() };
    let mut found = vec![
        Remainder::new(Kind::Delayed, "not due").count(copy.delayed),
        Remainder::new(Kind::Transactions, "open").count(copy.open_transactions),
    ];
    for consumer in &copy.consumers {
        found.push(Remainder::new(Kind::Backlog, "not consumed").of(&consumer.name).count(consumer.messages));
        let waiting = copies.get(&format!("{RETRY_PREFIX}{}", consumer.name)).map_or(0, retries);
        found
            .push(Remainder::new(Kind::Retries, "of this or other topics").of(&consumer.name).count(waiting));
    }
    found.into_iter().map(|remainder| remainder.on(group)).collect()
}
