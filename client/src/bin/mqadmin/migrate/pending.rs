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
use mq_remoting::{Frame, delay_levels, request};
use parking_lot::Mutex;
use serde_json::Value;

use super::remote::{Server, concurrently};
use super::rocketmq::{Master, RocketMq};
use crate::error::CliResult;
use crate::printable;

const GET_TIMER_CHECK_POINT: i32 = 60;
const GET_TIMER_METRICS: i32 = 61;
pub(super) const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
pub(super) const TIMER_TOPIC: &str = "rmq_sys_wheel_timer";
/// The property that counts how often the wheel has appended a far timer again.
pub(super) const ROLLS: &str = "TIMER_ROLL_TIMES";
const HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const HALF_GROUP: &str = "CID_RMQ_SYS_TRANS";
const REVIVE_PREFIX: &str = "rmq_sys_REVIVE_LOG_";
const REVIVE_GROUP: &str = "CID_RMQ_SYS_REVIVE_GROUP";
/// With one of these settings, a broker keeps pending messages where no request reaches them.
pub(super) const HIDDEN_STORES: [&str; 3] =
    ["popConsumerKVServiceEnable", "timerRocksDBEnable", "transRocksDBEnable"];
/// The newest messages of a queue that are examined. Older ones count for every topic.
const SCAN_MAX: u64 = 100_000;
const KEYS_BYTES_MAX: usize = 64;
/// Covers the slot of the timer wheel that is being delivered.
const TIMER_MARGIN_MS: u64 = 2_000;

/// The first delay level of a retry.
const RETRY_LEVEL: u32 = 3;
const DEFAULT_RETRIES: u32 = 16;

/// The topic, the id and the time by which a recall names a timer.
pub(super) type TimerKey = (Option<String>, String, Option<u64>);

/// What a pending message will become.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Entry {
    offset: u64,
    /// The application's topic, if the record tells.
    topic: Option<String>,
    /// The consumer group of a retry.
    group: Option<String>,
    pub id: String,
    keys: Option<String>,
    stored: u64,
    /// The retries so far, including this one, or the checks of a half message.
    attempts: u32,
    /// The time of a timer or a delay level.
    pub due: Option<u64>,
    /// Whether it cancels the timer with its id and time.
    pub is_recall: bool,
    /// Whether it stands for a POP delivery.
    pub is_popped: bool,
}

impl Entry {
    pub(super) fn key(&self) -> TimerKey {
        (self.topic.clone(), self.id.clone(), self.due)
    }
}

/// The progress of a timer wheel.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint {
    /// It has taken the messages before this offset.
    enqueued: u64,
    /// It has delivered those before this time.
    delivered: u64,
}

impl Checkpoint {
    pub(super) async fn read(server: &Server) -> CliResult<Self> {
        let body = server.call(Frame::request(GET_TIMER_CHECK_POINT)).await?.body;
        let [delivered, _, enqueued, ..] = body.as_chunks().0 else {
            return Err(server.unavailable("the timer checkpoint is too short"));
        };
        Ok(Self { enqueued: u64::from_be_bytes(*enqueued), delivered: u64::from_be_bytes(*delivered) })
    }

    pub(super) fn has_passed(self, time: u64) -> bool {
        time.saturating_add(TIMER_MARGIN_MS) < self.delivered
    }

    pub(super) fn is_waiting(self, entry: &Entry) -> bool {
        entry.offset >= self.enqueued || entry.due.is_none_or(|due| !self.has_passed(due))
    }
}

/// Returns, for each delay level, the offset up to which its messages have become due.
pub(super) async fn delay_offsets(master: &Master) -> CliResult<Vec<u64>> {
    let progress: Value = master.server.query(Frame::request(request::GET_ALL_DELAY_OFFSET)).await?;
    let levels = 1..=master.delay_levels().split_whitespace().count();
    Ok(levels.map(|level| progress["offsetTable"][level.to_string()].as_u64().unwrap_or(0)).collect())
}

/// Some pending messages of a master.
pub(super) struct Pending {
    /// The application's topic, if it is known.
    pub topic: Option<String>,
    pub remainder: Remainder,
    /// Whether `finish --carry` can copy them from where they are now.
    pub is_copyable: bool,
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
pub(super) fn entry(record: &Record<'_>) -> Option<Entry> {
    let property = |key| find(record.properties, key);
    let is_waiting = [SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC].contains(&record.topic);
    let target = if is_waiting { property("REAL_TOPIC") } else { Some(record.topic) };
    let owner = target.and_then(owner_of);
    let is_popped = target.is_some_and(|topic| topic.starts_with(REVIVE_PREFIX));
    let (topic, group) = if is_popped {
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
    let checks = property("TRANSACTION_CHECK_TIMES").filter(|_| record.topic == HALF_TOPIC);
    Some(Entry {
        offset: record.queue_offset,
        topic,
        group,
        id: recalled.or(property(name::UNIQ_KEY)).filter(|_| !is_popped).unwrap_or("").to_owned(),
        keys: property(name::KEYS).map(|keys| keys[..keys.floor_char_boundary(KEYS_BYTES_MAX)].to_owned()),
        stored: record.store_timestamp,
        attempts: checks
            .and_then(|count| count.parse().ok())
            .unwrap_or(record.reconsume_times.max(0).cast_unsigned()),
        due,
        is_recall: recalled.is_some(),
        is_popped,
    })
}

/// Keeps the timers that the wheel has not delivered and nobody has recalled.
fn waiting_timers(mut entries: Vec<Entry>, checkpoint: Checkpoint) -> Vec<Entry> {
    entries.retain(|entry| checkpoint.is_waiting(entry));
    let recalled: BTreeSet<_> = entries.iter().filter(|entry| entry.is_recall).map(Entry::key).collect();
    entries.retain(|entry| !recalled.contains(&entry.key()));
    entries
}

/// Returns how long a retry can go on after it is due, if every further attempt fails.
fn retry_time_ms(levels: &str, retries: Range<u32>) -> u64 {
    let delay = |retry: u32| delay_levels::delay_ms(levels, u64::from(retry) + u64::from(RETRY_LEVEL));
    // All retries from this one on wait for the last level.
    let last =
        (levels.split_whitespace().count() as u32).clamp(retries.start, retries.end.max(retries.start));
    let rising = (retries.start..last).map(delay).fold(0, u64::saturating_add);
    rising.saturating_add(delay(last).saturating_mul(retries.end.saturating_sub(last).into()))
}

/// The pending messages of one master.
struct Tally<'a> {
    scans: &'a Scans,
    master: &'a Master,
    found: Vec<Pending>,
}

impl Tally<'_> {
    /// Returns the entries from an offset on, and how many older messages were not examined.
    async fn scan(&self, topic: &str, queue: u32, from: u64) -> CliResult<(Vec<Entry>, u64)> {
        let Range { start, end } = self.master.stored(topic, queue, from).await?;
        let first = start.max(end.saturating_sub(SCAN_MAX));
        Ok((self.scans.read(self.master, (topic, queue), first..end).await?, first - start))
    }

    /// Returns the most retries that a group's settings allow. A Java consumer can have a limit of its own.
    fn retries_max(&self, group: &str) -> u32 {
        let set = self.master.groups.get(group).and_then(|settings| settings["retryMaxTimes"].as_u64());
        set.and_then(|count| count.try_into().ok()).unwrap_or(DEFAULT_RETRIES)
    }

    /// Returns when RocketMQ is done with an entry at the latest, unless that depends on a consumer.
    fn end(&self, kind: Kind, entry: &Entry) -> Option<u64> {
        if kind == Kind::Transactions {
            let checks = self.master.number("transactionCheckMax")?.saturating_sub(entry.attempts.into()) + 1;
            return Some(
                entry
                    .stored
                    .saturating_add(checks.saturating_mul(self.master.number("transactionCheckInterval")?)),
            );
        }
        let group = entry.group.as_ref().filter(|_| !entry.is_popped);
        let retries = group.map_or(0..0, |group| entry.attempts..self.retries_max(group));
        Some(entry.due?.saturating_add(retry_time_ms(self.master.delay_levels(), retries)))
    }

    /// Describes the entry that ends last.
    fn example(&self, entry: &Entry, end: Option<u64>) -> String {
        let mut text = if entry.id.is_empty() { String::new() } else { format!(", such as {}", entry.id) };
        text.extend(entry.keys.iter().map(|keys| format!(" with the key {keys}")));
        if let Some(group) = entry.group.as_ref().filter(|_| !entry.is_popped) {
            text +=
                &format!(" at retry {} of {}", entry.attempts, self.retries_max(group).max(entry.attempts));
        }
        text.extend(
            entry.due.filter(|due| Some(*due) != end).map(|due| format!(", due {}", printable::time(due))),
        );
        text.extend(end.map(|end| format!(", until {}", printable::time(end))));
        text
    }

    /// `owner` is the consumer group of the unexamined messages.
    fn add(
        &mut self,
        kind: Kind,
        (entries, unexamined): (Vec<Entry>, u64),
        detail: &str,
        owner: Option<&str>,
    ) {
        let is_copyable = kind.can_be_carried() && (kind != Kind::Retries || owner.is_some());
        let mut counts = BTreeMap::<_, (u64, Option<(Option<u64>, &Entry)>)>::new();
        for entry in &entries {
            let (count, last) = counts.entry((entry.topic.as_deref(), entry.group.as_deref())).or_default();
            let end = self.end(kind, entry);
            *count += 1;
            *last = last.filter(|(known, _)| *known >= end).or(Some((end, entry)));
        }
        if unexamined > 0 {
            counts.entry((None, owner)).or_default().0 += unexamined;
        }
        for ((topic, group), (count, last)) in counts {
            let kind = if group.is_some() { Kind::Retries } else { kind };
            let example = last.map(|(end, entry)| self.example(entry, end)).unwrap_or_default();
            let whose = if topic.is_none() { ", of this or other topics" } else { "" };
            let remainder = Remainder {
                consumer_group: group.map(str::to_owned),
                until: last.and_then(|(end, _)| end),
                ..Remainder::new(kind, format!("{detail}{example}{whose}")).on(&self.master.name).count(count)
            };
            self.found.push(Pending { topic: topic.map(str::to_owned), remainder, is_copyable });
        }
    }

    async fn timers(&mut self, checkpoint: Checkpoint, all_have_moved: bool) -> CliResult {
        let server = &self.master.server;
        let (entries, mut unexamined) = self.scan(TIMER_TOPIC, 0, 0).await?;
        if unexamined > 0 && !all_have_moved {
            // A crash leaves the broker's own counts too low or too high, so in the end the whole wheel must be empty.
            let metrics: Value = server.query(Frame::request(GET_TIMER_METRICS)).await?;
            for (topic, metric) in metrics["timingCount"].as_object().into_iter().flatten() {
                let remainder =
                    Remainder::new(Kind::Timers, "in all, by the broker's count").on(&self.master.name);
                let remainder = remainder.count(metric["count"].as_u64().unwrap_or(0));
                self.found.push(Pending { topic: Some(topic.clone()), remainder, is_copyable: true });
            }
            unexamined = 0;
        } else if unexamined > 0 {
            let runtime = self.master.runtime_info().await?;
            let number = |key| runtime(key).unwrap_or(u64::MAX);
            unexamined =
                unexamined.min(number("timerCongestNum").saturating_add(number("timerOffsetBehind")));
        }
        let (pops, timers) =
            waiting_timers(entries, checkpoint).into_iter().partition(|entry| entry.is_popped);
        self.add(Kind::Timers, (timers, unexamined), "not due", None);
        self.add(Kind::Retries, (pops, 0), "popped and invisible", None);
        Ok(())
    }

    async fn delay_levels(&mut self) -> CliResult {
        let (master, offsets) = (self.master, delay_offsets(self.master).await?);
        for ((queue, delay), from) in (0..).zip(master.delay_levels().split_whitespace()).zip(offsets) {
            let ((mut entries, unexamined), delay_ms) =
                (self.scan(SCHEDULE_TOPIC, queue, from).await?, master.delay_ms(queue + 1));
            entries.iter_mut().for_each(|entry| entry.due = Some(entry.stored.saturating_add(delay_ms)));
            self.add(Kind::Delayed, (entries, unexamined), &format!("with a delay of {delay}"), None);
        }
        Ok(())
    }

    async fn retries(&mut self, old: &RocketMq) -> CliResult {
        let (master, tally) = (self.master, &*self);
        let owned =
            master.queues().filter_map(|(topic, queue)| Some((topic, queue, old.retry_owner(topic)?)));
        let scans = owned.map(async |(topic, queue, owner @ (group, _))| {
            Ok((owner, tally.scan(topic, queue, master.committed(group, topic, queue).unwrap_or(0)).await?))
        });
        for ((group, origin), (mut entries, unexamined)) in concurrently(scans).await? {
            for entry in &mut entries {
                (entry.topic, entry.group) =
                    (origin.map(str::to_owned).or(entry.topic.take()), Some(group.to_owned()));
            }
            self.add(Kind::Retries, (entries, unexamined), "due and not consumed", Some(group));
        }
        Ok(())
    }
}

/// Returns what is pending on a master. `without_copyable` may leave out what `finish --carry` can copy.
pub(super) async fn count(
    scans: &Scans,
    (old, master): (&RocketMq, &Master),
    all_have_moved: bool,
    without_copyable: bool,
) -> CliResult<Vec<Pending>> {
    let mut tally = Tally { scans, master, found: Vec::new() };
    for key in HIDDEN_STORES.into_iter().filter(|key| master.is_enabled(key)) {
        let remainder =
            Remainder::new(Kind::Unknown, format!("{key} hides pending messages")).on(&master.name);
        tally.found.push(Pending { topic: None, remainder, is_copyable: false });
    }
    let halves = tally.scan(HALF_TOPIC, 0, master.committed(HALF_GROUP, HALF_TOPIC, 0).unwrap_or(0)).await?;
    tally.add(Kind::Transactions, halves, "open, or ended since the broker's last check", None);
    if let Some(checkpoint) = master.timer_checkpoint {
        tally.timers(checkpoint, all_have_moved).await?;
    }
    if !without_copyable {
        tally.delay_levels().await?;
    }
    for (topic, queue) in master.queues().filter(|(topic, _)| topic.starts_with(REVIVE_PREFIX)) {
        // This group commits the last offset that it has processed.
        let found = tally
            .scan(topic, queue, master.committed(REVIVE_GROUP, topic, queue).map_or(0, |last| last + 1))
            .await?;
        tally.add(Kind::Retries, found, "popped and not settled by the broker", None);
    }
    if !without_copyable {
        tally.retries(old).await?;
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
            Vec::from_iter(
                waiting_timers(entries, Checkpoint { enqueued: 5, delivered: 10_000 })
                    .iter()
                    .map(|entry| entry.offset)
            ),
            [1, 4, 5]
        );
    }

    #[test]
    fn sixteen_retries_take_four_hours_and_forty_six_minutes() {
        let seconds = |retries| retry_time_ms(delay_levels::DEFAULT, retries) / 1_000;
        assert_eq!([seconds(0..16), seconds(15..16), seconds(16..16)], [17_140, 7_200, 0]);
        assert_eq!(seconds(Range { start: 20, end: 16 }), 0);
        assert_eq!(seconds(20..1_000_020), 7_200_000_000);
    }

    #[test]
    fn a_pop_retry_belongs_to_its_original_topic() {
        for topic in ["%RETRY%a_b_c_d", "%RETRY%a_b+c_d", "c_d"] {
            assert_eq!(origin_of(topic, "a_b"), "c_d");
        }
    }
}
