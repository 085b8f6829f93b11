//! Measures what the origin of a move has yet to deliver.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mq_protocol::cluster::{GetConsumerProgressRequest, ReadQueueRequest, TopicBacklog};
use mq_protocol::internal::FLAG_TRANSACTION_COMMITTED;
use mq_protocol::message::Record;
use mq_protocol::message::properties::find;
use mq_protocol::names::RETRY_PREFIX;
use mq_remoting::migration::{Direction, Kind, Move, Remainder, Stage};
use mq_runtime::clock::SystemClock;
use parking_lot::Mutex;

use super::context::{Context, View};
use super::remote::concurrently;
use super::rocketmq::{Master, RocketMq};
use super::{catalog, pending};
use crate::error::CliResult;

const SHORTEST_DELAY_MS: u64 = 1_000;
/// A consumer that keeps up has committed a message by then. It covers the 10 s in which a slave adopts a permission.
pub(super) const COMMIT_TIME: Duration = Duration::from_secs(20);

/// A topic on its origin.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    pub remaining: Vec<Remainder>,
    /// The sum of the maximum offsets of its queues.
    pub end: u64,
}

/// A broker, a topic and a queue.
type Key = (String, String, u32);

/// Tells direct sends from delayed and committed messages. Those may arrive for days after the producers have moved, and
/// must hold neither an ordered topic nor `--carry`.
#[derive(Default)]
pub(super) struct Sends {
    /// The latest offsets without a direct send.
    indirect: Mutex<BTreeMap<Key, Range<u64>>>,
    /// Two earlier maximum offsets, and the time of the second.
    earlier: Mutex<BTreeMap<Key, ([u64; 2], Instant)>>,
}

impl Sends {
    /// Returns a maximum offset that a queue had at least [`COMMIT_TIME`] ago, or 0.
    fn earlier_end(&self, (broker, topic, queue): (&str, &str, u32), end: u64) -> u64 {
        let mut earlier = self.earlier.lock();
        let (ends, at) =
            earlier.entry((broker.to_owned(), topic.to_owned(), queue)).or_insert(([0, end], Instant::now()));
        if at.elapsed() >= COMMIT_TIME {
            (*ends, *at) = ([ends[1], end], Instant::now());
        }
        ends[0]
    }

    /// Returns the maximum offset that a queue had when it was first seen, or last seen with a new direct send. `read`
    /// returns whether the batch at an offset has one, and the offset after it.
    async fn end(
        &self,
        (broker, topic, queue): (&str, &str, u32),
        end: u64,
        read: impl AsyncFn(u64) -> CliResult<(bool, u64)>,
    ) -> CliResult<u64> {
        let key = (broker.to_owned(), topic.to_owned(), queue);
        let mut indirect = self.indirect.lock().remove(&key).unwrap_or(end..end);
        while indirect.end < end {
            let (has_direct, next) = read(indirect.end).await?;
            indirect = if has_direct { end..end } else { indirect.start..next };
        }
        Ok(self.indirect.lock().entry(key).or_insert(indirect).start)
    }
}

/// Returns whether RocketMQ appended a message to its queue when it was sent. An application that sends a consumed message
/// again keeps its properties, so those alone do not tell.
pub(super) fn is_direct(record: &Record<'_>) -> bool {
    let is_marked = ["REAL_TOPIC", "TIMER_OUT_MS"].iter().any(|key| find(record.properties, key).is_some());
    let has_waited = record.store_timestamp.saturating_sub(record.born_timestamp as u64) >= SHORTEST_DELAY_MS;
    record.system_flag & FLAG_TRANSACTION_COMMITTED == 0 && !(is_marked && has_waited)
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
    // Until the producers have refreshed their routes, every message counts as a direct send.
    let refreshed = SystemClock::wall_now_ms().saturating_sub(view.store.source.route_refresh_ms);
    let counting = |topic: &str| match view.store.topics.get(topic) {
        Some(Move { frozen: Some(_), mark, .. }) => Counting::Frozen { end: mark.map_or(0, |mark| mark.end) },
        Some(state) if state.confirmed_at.is_none_or(|since| since > refreshed) => Counting::All,
        Some(state) if state.held => Counting::Direct,
        Some(state) if state.stage >= Stage::Switched && cx.will_carry(view) => Counting::DirectOrOverdue,
        _ => Counting::All,
    };
    let is_frozen = |topic: &str| matches!(counting(topic), Counting::Frozen { .. });
    let masters = view.old.masters.iter().filter(|_| !forward.is_empty()).map(async |master| {
        let all_are_frozen = forward.iter().all(|topic| is_frozen(topic));
        let pending = &pending::count(&cx.scans, (&view.old, master), all_have_moved, all_are_frozen).await?;
        let parts = forward.iter().map(async |&topic| {
            let mut part = on_master(cx, &view.old, master, topic, counting(topic)).await?;
            let own = pending.iter().filter(|it| may_belong(view, topic, it.topic.as_deref(), &it.remainder));
            part.remaining.extend(
                own.filter(|it| !(it.is_copyable && is_frozen(topic))).map(|it| it.remainder.clone()),
            );
            Ok((topic, part))
        });
        concurrently(parts).await
    });
    let mut parts = try_join_all(masters).await?.concat();
    for group in view.new.inventory.groups.keys().filter(|_| !back.is_empty()) {
        let copies = on_raftmq(cx, group).await?;
        let part = async |&topic| {
            Ok((
                topic,
                in_broker_group(cx, group, &copies, topic, counting(topic) == Counting::Direct).await?,
            ))
        };
        parts.extend(concurrently(back.iter().map(part)).await?);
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
        total.end = if let Counting::Frozen { end } = counting(topic) { end } else { total.end + end };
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

/// Which unconsumed messages of a topic are its backlog. The others count as delayed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counting {
    All,
    /// Those up to the last direct send.
    Direct,
    /// Also those that a group which keeps up would have consumed. A freeze would deliver them again to the other groups.
    DirectOrOverdue,
    /// None, because they are copied. The end of the queues no longer matters, and stays at this value.
    Frozen {
        end: u64,
    },
}

async fn on_master(
    cx: &Context<'_>,
    old: &RocketMq,
    master: &Master,
    topic: &str,
    counting: Counting,
) -> CliResult<Backlog> {
    let (groups, mut lags, mut total) =
        (Vec::from_iter(old.subscribers(topic)), BTreeMap::<_, u64>::new(), 0);
    let config = master.topics.get(topic).filter(|_| !matches!(counting, Counting::Frozen { .. }));
    for queue in config.into_iter().flat_map(|config| config.queues()) {
        let stored = master.stored(topic, queue, master.slowest(&groups, topic, queue)).await?;
        let read = async |offset| {
            let (direct, next) = master.pull((topic, queue), offset, is_direct).await?;
            Ok((direct.contains(&true), next))
        };
        let key = (master.name.as_str(), topic, queue);
        let end =
            if counting == Counting::All { stored.end } else { cx.sends.end(key, stored.end, read).await? };
        let overdue =
            if counting == Counting::DirectOrOverdue { cx.sends.earlier_end(key, stored.end) } else { 0 };
        for &group in &groups {
            let (next, limit) = (
                cx.filters.next_needed(old, master, (topic, queue), group, &stored).await?,
                end.max(overdue),
            );
            *lags.entry((Kind::Backlog, group)).or_default() += limit.saturating_sub(next);
            *lags.entry((Kind::Delayed, group)).or_default() += stored.end.saturating_sub(next.max(limit));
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

/// In a held topic, the messages after the last direct send count as delayed.
async fn in_broker_group(
    cx: &Context<'_>,
    group: &str,
    copies: &BTreeMap<String, TopicBacklog>,
    topic: &str,
    is_held: bool,
) -> CliResult<Backlog> {
    let Some(copy) = copies.get(topic) else { return Ok(Backlog::default()) };
    let mut queues = catalog::offsets(cx, group, topic).await?;
    for (&queue, offsets) in queues.iter_mut().filter(|_| is_held) {
        let read = async |from| {
            let (group, topic) = (group.to_owned(), topic.to_owned());
            let request = ReadQueueRequest { group, topic, queue, from, raw: true, ..Default::default() };
            let page = cx.admin.read_queue(request).await?;
            // A delayed or committed message is a pointer to an earlier record.
            let has_direct = page.records.iter().any(|record| record.record_offset == record.log_offset);
            Ok(page.records.last().map_or((true, from), |last| (has_direct, last.offset + 1)))
        };
        offsets.end = cx.sends.end((group, topic, queue), offsets.end, read).await?;
    }
    let mut found = vec![
        Remainder::new(Kind::Delayed, "not due").count(copy.delayed),
        Remainder::new(Kind::Transactions, "open").count(copy.open_transactions),
    ];
    for consumer in &copy.consumers {
        let mut lag = consumer.messages;
        if is_held && lag > 0 {
            lag = lag.min(unconsumed(cx, (group, topic), &consumer.name, &queues).await?);
        }
        let waiting = copies.get(&format!("{RETRY_PREFIX}{}", consumer.name)).map_or(0, retries);
        let own = [
            Remainder::new(Kind::Backlog, "not consumed").count(lag),
            Remainder::new(Kind::Delayed, "not consumed").count(consumer.messages - lag),
            Remainder::new(Kind::Retries, "of this or other topics").count(waiting),
        ];
        found.extend(own.map(|remainder| remainder.of(&consumer.name)));
    }
    let remaining = found.into_iter().map(|remainder| remainder.on(group)).collect();
    Ok(Backlog { remaining, end: queues.values().map(|offsets| offsets.end).sum() })
}

/// Counts the offsets of `queues` that a consumer group has not passed.
async fn unconsumed(
    cx: &Context<'_>,
    (group, topic): (&str, &str),
    consumer_group: &str,
    queues: &BTreeMap<u32, Range<u64>>,
) -> CliResult<u64> {
    let (group, topic, consumer_group) = (group.to_owned(), topic.to_owned(), consumer_group.to_owned());
    let request = GetConsumerProgressRequest { group, topic, consumer_group, ..Default::default() };
    let consumers = cx.admin.get_consumer_progress(request).await?.consumer_groups.into_iter();
    let lags = consumers.flat_map(|consumer| consumer.topics).flat_map(|topic| topic.queues);
    let consumed = BTreeMap::from_iter(lags.map(|lag| (lag.queue, lag.consumer_offset)));
    let next = |queue| consumed.get(queue).copied().unwrap_or(0);
    Ok(queues.iter().map(|(queue, offsets)| offsets.end.saturating_sub(next(queue).max(offsets.start))).sum())
}
