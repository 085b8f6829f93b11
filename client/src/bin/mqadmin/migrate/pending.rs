//! Counts the messages that wait in a master's internal topics: delays, timers, half messages, POP deliveries and retries.
//!
//! A message leaves such a topic only after it has entered the next. Each is therefore read before those that it feeds, and
//! all against consumer offsets that are older still, so no message is missed while it moves.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mq_protocol::internal::owner_of;
use mq_protocol::message::Record;
use mq_protocol::message::properties::{find, name};
use mq_protocol::names::RETRY_PREFIX;
use mq_remoting::migration::{Kind, Remainder};
use mq_remoting::{Frame, request};
use parking_lot::Mutex;
use serde_json::Value;

use super::rocketmq::{Master, RocketMq};
use crate::error::CliResult;
use crate::printable;

const GET_TIMER_CHECK_POINT: i32 = 60;
const GET_TIMER_METRICS: i32 = 61;
const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
const TIMER_TOPIC: &str = "rmq_sys_wheel_timer";
const HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const HALF_GROUP: &str = "CID_RMQ_SYS_TRANS";
const REVIVE_PREFIX: &str = "rmq_sys_REVIVE_LOG_";
const REVIVE_GROUP: &str = "CID_RMQ_SYS_REVIVE_GROUP";
/// With one of these settings, a broker keeps pending messages where no request reaches them.
pub(super) const HIDDEN_STORES: [&str; 3] =
    ["popConsumerKVServiceEnable", "timerRocksDBEnable", "transRocksDBEnable"];
/// The newest messages of a queue that are examined. Older ones count for every topic.
const SCAN_MAX: u64 = 100_000;
/// Covers the slot of the timer wheel that is being delivered.
const TIMER_MARGIN_MS: u64 = 2_000;

/// What a pending message will become.
#[derive(Clone, Debug, Default, PartialEq)]
struct Entry {
    offset: u64,
    /// The application's topic, if the record tells.
    topic: Option<String>,
    /// The consumer group of a retry.
    group: Option<String>,
    id: String,
    /// The time of a timer.
    due: Option<u64>,
    /// Whether it cancels the timer with its id and time.
    is_recall: bool,
}

/// The entries that earlier rounds have read, with their offsets, by server, topic and queue.
#[derive(Default)]
pub(super) struct Scans(Mutex<BTreeMap<(String, String, u32), Scan>>);

#[derive(Default)]
struct Scan {
    offsets: Range<u64>,
    entries: Vec<Entry>,
}

impl Scans {
    /// Forgets everything, because a master that was down may have truncated its log.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    async fn read(
        &self,
        master: &Master,
        (topic, queue): (&str, u32),
        offsets: Range<u64>,
    ) -> CliResult<Vec<Entry>> {
        let key = (master.server.address().to_owned(), topic.to_owned(), queue);
        let is_usable = |scan: &Scan| scan.offsets.start <= offsets.start && scan.offsets.end <= offsets.end;
        let Scan { offsets: known, mut entries } =
            self.0.lock().remove(&key).filter(is_usable).unwrap_or_default();
        entries.retain(|entry| entry.offset >= offsets.start);
        let mut next = known.end.max(offsets.start);
        while next < offsets.end {
            let (batch, after) = master.pull((topic, queue), next, entry).await?;
            entries.extend(batch.into_iter().flatten());
            next = after;
        }
        self.0.lock().insert(key, Scan { offsets: offsets.start..next, entries: entries.clone() });
        Ok(entries)
    }
}

/// Returns the topic behind a group's POP retry topic. Any other is returned as it is.
pub(super) fn origin_of<'a>(topic: &'a str, group: &str) -> &'a str {
    let origin = || topic.strip_prefix(RETRY_PREFIX)?.strip_prefix(group)?.strip_prefix(['_', '+']);
    origin().unwrap_or(topic)
}

/// Returns `None` for the acknowledgment of a POP delivery.
fn entry(record: &Record<'_>) -> Option<Entry> {
    let property = |key| find(record.properties, key);
    let is_waiting = [SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC].contains(&record.topic);
    let target = if is_waiting { property("REAL_TOPIC") } else { Some(record.topic) };
    let owner = target.and_then(owner_of);
    let (topic, group) = if target.is_some_and(|topic| topic.starts_with(REVIVE_PREFIX)) {
        property(name::TAGS).filter(|tag| *tag == "ck")?;
        let checkpoint: Value = serde_json::from_slice(record.body).unwrap_or_default();
        let group = checkpoint["c"].as_str();
        (
            checkpoint["t"].as_str().map(|topic| origin_of(topic, group.unwrap_or("")).to_owned()),
            group.map(str::to_owned),
        )
    } else {
        (
            if owner.is_some() { property(name::RETRY_TOPIC) } else { target }.map(str::to_owned),
            owner.map(str::to_owned),
        )
    };
    let due =
        property("TIMER_OUT_MS").filter(|_| record.topic == TIMER_TOPIC).and_then(|time| time.parse().ok());
    // A recall names `id`, or `topic+id`.
    let recalled = due.and(property("TIMER_DEL_UNIQKEY")).and_then(|key| key.rsplit('+').next());
    let id = recalled.or(due.and(property(name::UNIQ_KEY))).unwrap_or("").to_owned();
    Some(Entry { offset: record.queue_offset, topic, group, id, due, is_recall: recalled.is_some() })
}

/// Keeps the timers that the wheel has not delivered and nobody has recalled. It has taken the messages before offset
/// `enqueued`, and delivered those before the time `delivered`.
fn waiting_timers(mut entries: Vec<Entry>, enqueued: u64, delivered: u64) -> Vec<Entry> {
    entries.retain(|entry| {
        entry.offset >= enqueued
            || entry.due.is_none_or(|due| due.saturating_add(TIMER_MARGIN_MS) >= delivered)
    });
    let key = |entry: &Entry| (entry.topic.clone(), entry.id.clone(), entry.due);
    let recalled: BTreeSet<_> = entries.iter().filter(|entry| entry.is_recall).map(key).collect();
    entries.retain(|entry| !recalled.contains(&key(entry)));
    entries
}

/// The pending messages of one master.
struct Tally<'a> {
    scans: &'a Scans,
    master: &'a Master,
    /// With the topic of each, if it is known.
    found: Vec<(Option<String>, Remainder)>,
}

impl Tally<'_> {
    /// Returns the entries from an offset on, and how many older messages were not examined.
    async fn scan(&self, topic: &str, queue: u32, from: u64) -> CliResult<(Vec<Entry>, u64)> {
        let Range { start, end } = self.master.stored(topic, queue, from).await?;
        // RocketMQ 4 stores half messages before it creates their topic.
        let first = if self.master.topics.contains_key(topic) {
            start.max(end.saturating_sub(SCAN_MAX))
        } else {
            end
        };
        Ok((self.scans.read(self.master, (topic, queue), first..end).await?, first - start))
    }

    fn add(&mut self, kind: Kind, (entries, unexamined): (Vec<Entry>, u64), detail: &str) {
        let mut counts = BTreeMap::<_, (u64, Option<u64>)>::new();
        for Entry { topic, group, due, .. } in entries {
            let (count, last) = counts.entry((topic, group)).or_default();
            (*count, *last) = (*count + 1, due.max(*last));
        }
        if unexamined > 0 {
            counts.entry((None, None)).or_default().0 += unexamined;
        }
        for ((topic, consumer_group), (count, last)) in counts {
            let kind = if consumer_group.is_some() { Kind::Retries } else { kind };
            let until = last.map(|due| format!(", until {}", printable::time(due))).unwrap_or_default();
            let whose = if topic.is_none() { ", of this or other topics" } else { "" };
            let remainder =
                Remainder::new(kind, format!("{detail}{until}{whose}")).on(&self.master.name).count(count);
            self.found.push((topic, Remainder { consumer_group, ..remainder }));
        }
    }

    async fn timers(&mut self, all_have_moved: bool) -> CliResult {
        let server = &self.master.server;
        let checkpoint = server.call(Frame::request(GET_TIMER_CHECK_POINT)).await?.body;
        let [delivered, _, enqueued, ..] = checkpoint.as_chunks().0 else {
            return Err(server.unavailable("the timer checkpoint is too short"));
        };
        let [delivered, enqueued] = [*delivered, *enqueued].map(u64::from_be_bytes);
        let (entries, mut unexamined) = self.scan(TIMER_TOPIC, 0, 0).await?;
        if unexamined > 0 && !all_have_moved {
            // A crash leaves the broker's own counts too low or too high, so in the end the whole wheel must be empty.
            let metrics: Value = server.query(Frame::request(GET_TIMER_METRICS)).await?;
            for (topic, metric) in metrics["timingCount"].as_object().into_iter().flatten() {
                let remainder =
                    Remainder::new(Kind::Timers, "in all, by the broker's count").on(&self.master.name);
                self.found
                    .push((Some(topic.clone()), remainder.count(metric["count"].as_u64().unwrap_or(0))));
            }
            unexamined = 0;
        } else if unexamined > 0 {
            let runtime: Value = server.query(Frame::request(request::GET_BROKER_RUNTIME_INFO)).await?;
            let number =
                |key| runtime["table"][key].as_str().and_then(|text| text.parse().ok()).unwrap_or(u64::MAX);
            unexamined =
                unexamined.min(number("timerCongestNum").saturating_add(number("timerOffsetBehind")));
        }
        let (pops, timers) =
            waiting_timers(entries, enqueued, delivered).into_iter().partition(|entry| entry.group.is_some());
        self.add(Kind::Timers, (timers, unexamined), "not due");
        self.add(Kind::Retries, (pops, 0), "popped and invisible");
        Ok(())
    }

    async fn delay_levels(&mut self) -> CliResult {
        let progress: Value = self.master.server.query(Frame::request(request::GET_ALL_DELAY_OFFSET)).await?;

        for (queue, delay) in (0..).zip(self.master.delay_levels().split_whitespace()) {
            let from = progress["offsetTable"][(queue + 1).to_string()].as_u64().unwrap_or(0);
            let found = self.scan(SCHEDULE_TOPIC, queue, from).await?;
            self.add(Kind::Delayed, found, &format!("with a delay of {delay}"));
        }
        Ok(())
    }

    async fn retries(&mut self, old: &RocketMq, topic: &str, queue: u32) -> CliResult {
        // The name is `%RETRY%group`, or for POP `%RETRY%group_topic`, and both parts can contain the separator.
        let rest = &topic[RETRY_PREFIX.len()..];
        let splits = rest.match_indices(['_', '+']).map(|(at, _)| (&rest[..at], Some(&rest[at + 1..])));
        let mut owners = splits
            .filter(|(group, origin)| origin.is_some_and(|origin| old.subscribers(origin).contains(group)));
        let Some((group, origin)) = old.has_group(rest).then_some((rest, None)).or_else(|| owners.next())
        else {
            return Ok(());
        };
        let (mut entries, unexamined) =
            self.scan(topic, queue, self.master.committed(group, topic, queue).unwrap_or(0)).await?;
        for entry in &mut entries {
            (entry.topic, entry.group) =
                (origin.map(str::to_owned).or(entry.topic.take()), Some(group.to_owned()));
        }
        let known = self.found.len();
        self.add(Kind::Retries, (entries, unexamined), "due and not consumed");
        self.found[known..]
            .iter_mut()
            .for_each(|(_, remainder)| remainder.consumer_group = Some(group.to_owned()));
        Ok(())
    }
}

/// Returns what is pending on a master, with the topic if it is known.
pub(super) async fn count(
    scans: &Scans,
    old: &RocketMq,
    master: &Master,
    all_have_moved: bool,
) -> CliResult<Vec<(Option<String>, Remainder)>> {
    let mut tally = Tally { scans, master, found: Vec::new() };
    for key in HIDDEN_STORES.into_iter().filter(|key| master.is_enabled(key)) {
        let remainder = Remainder::new(Kind::Unknown, format!("{key} hides pending messages"));
        tally.found.push((None, remainder.on(&master.name)));
    }
    let halves = tally.scan(HALF_TOPIC, 0, master.committed(HALF_GROUP, HALF_TOPIC, 0).unwrap_or(0)).await?;
    tally.add(Kind::Transactions, halves, "open, or ended since the broker's last check");
    if master.is_enabled("timerWheelEnable") {
        tally.timers(all_have_moved).await?;
    }
    tally.delay_levels().await?;
    let queues = |prefix| {
        let topics = master.topics.iter().filter(move |(topic, _)| topic.starts_with(prefix));
        topics.flat_map(|(topic, config)| config.queues().map(move |queue| (topic, queue)))
    };
    for (topic, queue) in queues(REVIVE_PREFIX) {
        // This group commits the last offset that it has processed.
        let found = tally
            .scan(topic, queue, master.committed(REVIVE_GROUP, topic, queue).map_or(0, |last| last + 1))
            .await?;
        tally.add(Kind::Retries, found, "popped and not settled by the broker");
    }
    for (topic, queue) in queues(RETRY_PREFIX) {
        tally.retries(old, topic, queue).await?;
    }
    Ok(tally.found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_waits_until_it_is_delivered_or_recalled() {
        let timer = |offset, id: &str, due, is_recall| Entry {
            offset,
            id: id.to_owned(),
            due: Some(due),
            is_recall,
            ..Entry::default()
        };
        let entries = vec![
            timer(0, "delivered", 1_000, false),
            timer(1, "being delivered", 9_000, false),
            timer(2, "recalled", 50_000, false),
            timer(3, "recalled", 50_000, true),
            timer(4, "recalled", 60_000, false),
            timer(5, "overdue, and not in the wheel yet", 1_000, false),
        ];
        assert_eq!(
            Vec::from_iter(waiting_timers(entries, 5, 10_000).iter().map(|entry| entry.offset)),
            [1, 4, 5]
        );
    }

    #[test]
    fn a_pop_retry_belongs_to_its_original_topic() {
        for topic in ["%RETRY%a_b_c_d", "%RETRY%a_b+c_d", "c_d"] {
            assert_eq!(origin_of(topic, "a_b"), "c_d");
        }
    }
}
