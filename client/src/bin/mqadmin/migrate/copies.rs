//! Copies messages from RocketMQ's queues to RaftMQ, each once.
//!
//! The offset of each queue is stored after every batch. A copy names its original, so that a batch that was interrupted
//! can be completed although two messages may have the same id. A lease keeps two commands from copying at once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use mq_client::admin::AdminError;
use mq_client::admin::cluster::CONCURRENT_REQUESTS;
use mq_protocol::FormatError;
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::redrive_result::Outcome;
use mq_protocol::cluster::{FindMessagesRequest, RedriveDeadLettersRequest};
use mq_protocol::message::Record;
use mq_protocol::message::properties::{Properties, PropertiesBuilder, find, name as property};
use mq_protocol::message::tag::java_hash;
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_protocol::placement::writable_queues;
use mq_protocol::plan::Scope;
use mq_remoting::{Frame, request};
use mq_runtime::clock::SystemClock;

use super::context::{Context, View};
use super::pending::ROLLS;
use super::remote::concurrently;
use super::rocketmq::Master;
use super::store::{repeatable, revision};
use crate::error::{CliError, CliResult};
use crate::output;

/// Key-value namespace: `broker/topic/queue` maps to the first offset that has not been copied.
pub(super) const PROGRESS: &str = "MIGRATION_DEAD_LETTERS";
/// The key in [`PROGRESS`] with the time until which a command may be copying.
const LEASE_KEY: &str = "lease";
/// The property of a copy that names its original.
const ORIGINAL: &str = "MIGRATED_FROM";
/// The property of a copy with `identity@topic/rolls`. RocketMQ stores a pending message again in each topic that it passes,
/// and whenever it rolls a far timer.
const CONTENT: &str = "MIGRATED_CONTENT";
/// The properties that would delay a copy or describe RocketMQ's storage, besides those of timers.
const DROPPED: [&str; 6] =
    [property::DELAY_LEVEL, property::TRAN_MSG, "REAL_TOPIC", "REAL_QID", "CLUSTER", "__CRC32#"];
/// How long a command copies before it renews its lease.
const LEASE_PERIOD: Duration = Duration::from_secs(5);
/// The largest page of a lookup.
const LOOKUP_MAX: u32 = 64;

/// What a message becomes on RaftMQ.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role<'a> {
    /// A message of its topic.
    Message,
    Retry {
        group: &'a str,
    },
    DeadLetter {
        group: &'a str,
    },
    /// Stored in the retry topic if the group pulls that. Otherwise it is stored as a dead letter and redriven.
    PopRetry {
        group: &'a str,
        is_pulled: bool,
    },
}

pub(super) struct Target<'a> {
    pub role: Role<'a>,
    /// The application's topic, or an empty string if the record does not tell.
    pub topic: String,
    pub due: Option<u64>,
}

/// A queue on RocketMQ.
pub(super) struct Queue<'a> {
    pub master: &'a Master,
    pub topic: &'a str,
    pub number: u32,
    /// Not copied yet.
    pub offsets: Range<u64>,
    key: String,
    /// The value and the revision of `key`.
    recorded: (u64, u64),
}

/// The value and the revision of each key in [`PROGRESS`].
pub(super) struct Progress {
    entries: BTreeMap<String, (u64, u64)>,
    read_at: u64,
}

/// Writes a key that still has the `expected` revision, and returns its new one.
async fn put(cx: &Context<'_>, key: &str, value: u64, expected: u64) -> CliResult<u64> {
    revision(key, cx.admin.put_kv(PROGRESS, key, value.to_string(), Some(expected)).await)
}

/// Makes the next copy examine every message again.
pub(super) async fn rewind(cx: &Context<'_>) -> CliResult {
    let entries = Progress::read(cx).await?.entries;
    let advanced = entries.iter().filter(|(key, (offset, _))| *key != LEASE_KEY && *offset > 0);
    concurrently(advanced.map(|(key, (_, expected))| put(cx, key, 0, *expected))).await.map(drop)
}

impl Progress {
    pub(super) async fn read(cx: &Context<'_>) -> CliResult<Self> {
        let (read_at, entries) =
            (SystemClock::wall_now_ms(), cx.admin.list_kv(PROGRESS).await?.entries.into_iter());
        let entries = entries
            .map(|entry| (entry.key, (serde_json::from_slice(&entry.value).unwrap_or(0), entry.revision)));
        Ok(Self { entries: entries.collect(), read_at })
    }

    /// Returns a queue with the offsets from `first` on that have not been copied.
    pub(super) async fn queue<'a>(
        &self,
        master: &'a Master,
        (topic, number): (&'a str, u32),
        first: u64,
    ) -> CliResult<Queue<'a>> {
        let key = format!("{}/{topic}/{number}", master.name);
        let recorded = self.entries.get(&key).copied().unwrap_or_default();
        let mut offsets = master.stored(topic, number, recorded.0.max(first)).await?;
        if offsets.end < recorded.0 {
            // The topic was deleted and created again, or the broker has lost its newest messages.
            offsets = master.stored(topic, number, first).await?;
        }
        Ok(Queue { master, topic, number, offsets, key, recorded })
    }

    /// Copies for at most `periods` times [`LEASE_PERIOD`], unless another command has the lease, and advances the offsets of
    /// `queues`. It leaves out the messages for which `target` returns `None`.
    pub(super) async fn copy<'a>(
        &mut self,
        cx: &Context<'_>,
        view: &View,
        (queues, periods): (&mut [Queue<'a>], usize),
        target: impl Fn(&Queue<'a>, &Record<'_>) -> Option<Target<'a>>,
    ) -> CliResult {
        let (leased_until, mut held) = self.entries.get(LEASE_KEY).copied().unwrap_or_default();
        // The offsets are final only if they were read after the lease had ended.
        if self.read_at < leased_until || queues.iter().all(Queue::is_done) {
            return Ok(());
        }
        for _ in 0..periods {
            // The lease outlasts the last send. After an error it is left to expire, because that send may still take effect.
            let (deadline, duration) =
                (Instant::now() + LEASE_PERIOD, LEASE_PERIOD + cx.options.message_timeout());
            held = put(cx, LEASE_KEY, SystemClock::wall_now_ms() + duration.as_millis() as u64, held).await?;
            let copies = queues.iter_mut().filter(|queue| !queue.is_done()).map(async |queue| {
                let noun =
                    if queue.topic.starts_with(DEAD_LETTER_PREFIX) { "dead letters" } else { "messages" };
                if let count @ 1.. = queue.copy(cx, view, &target, deadline).await? {
                    cx.step(queue.topic, format!("copied {count} {noun} from {}", queue.master.name));
                }
                Ok(())
            });
            concurrently(copies).await?;
            if queues.iter().all(Queue::is_done) {
                break;
            }
        }
        self.entries.insert(LEASE_KEY.to_owned(), (0, put(cx, LEASE_KEY, 0, held).await?));
        Ok(())
    }
}

impl<'a> Queue<'a> {
    /// Returns whether the stored progress is at the end.
    pub(super) fn is_done(&self) -> bool {
        self.offsets.is_empty() && self.recorded.0 == self.offsets.end
    }

    /// Returns whether the queue has become shorter than the stored progress, as after a crash of its broker.
    pub(super) fn has_shrunk(&self) -> bool {
        self.recorded.0 > self.offsets.end
    }

    /// Returns how many messages it has sent. It begins no send after `deadline`.
    async fn copy(
        &mut self,
        cx: &Context<'_>,
        view: &View,
        target: &impl Fn(&Self, &Record<'_>) -> Option<Target<'a>>,
        deadline: Instant,
    ) -> CliResult<usize> {
        // Dead letters keep their order.
        let width = if self.topic.starts_with(DEAD_LETTER_PREFIX) { 1 } else { CONCURRENT_REQUESTS };
        let mut count = 0;
        while !self.offsets.is_empty() && Instant::now() < deadline {
            let convert = |record: &Record<'_>| {
                let target = self.offsets.contains(&record.queue_offset).then(|| target(self, record))??;
                Some(Outgoing::new(view, self, record, target))
            };
            let (batch, mut next) =
                self.master.pull((self.topic, self.number), self.offsets.start, convert).await?;
            let batch = batch.into_iter().flatten().collect::<CliResult<Vec<_>>>()?;
            let mut rest = &batch[..];
            while let Some(first) = rest.first() {
                // The lookup of a message must see the copies of earlier ones with its id.
                let is_new = |index: &usize| rest[..*index].iter().all(|other| other.id != rest[*index].id);
                let (chunk, after) = rest.split_at((0..rest.len().min(width)).take_while(is_new).count());
                let found = try_join_all(chunk.iter().map(|message| message.find_copy(cx, view))).await?;
                if Instant::now() >= deadline {
                    next = first.offset;
                    break;
                }
                count += found.iter().filter(|copy| copy.is_none()).count();
                let stores =
                    chunk.iter().zip(found).map(|(message, found)| message.store(cx, view, &self.key, found));
                // The remedy in an error skips everything up to that message, so all earlier ones must be stored.
                join_all(stores).await.into_iter().collect::<CliResult>()?;
                rest = after;
            }
            self.offsets.start = next.min(self.offsets.end);
            if !batch.is_empty() {
                self.record(cx).await?;
            }
        }
        self.record(cx).await.map(|()| count)
    }

    async fn record(&mut self, cx: &Context<'_>) -> CliResult {
        let (offset, (known, expected)) = (self.offsets.start, self.recorded);
        if offset != known {
            self.recorded = (offset, put(cx, &self.key, offset, expected).await?);
        }
        Ok(())
    }
}

/// Returns the values of [`ORIGINAL`] and [`CONTENT`].
fn describe(Queue { master, topic, number, .. }: &Queue<'_>, record: &Record<'_>) -> [String; 2] {
    let Record { born_timestamp, reconsume_times, body_crc, queue_offset, .. } = record;
    let (master, rolls) = (&master.name, find(record.properties, ROLLS).unwrap_or("0"));
    let original = match topic.starts_with(DEAD_LETTER_PREFIX) {
        true => format!("{master}/{number}/{queue_offset}"),
        false => format!("{master}/{topic}/{number}/{queue_offset}"),
    };
    [original, format!("{master}/{born_timestamp}/{reconsume_times}/{body_crc}@{topic}/{rolls}")]
}

/// Returns whether two values of [`CONTENT`] are two records of one message, given that they have the same id. Equal
/// records in one topic and roll were sent separately.
fn is_same_message(one: &str, other: &str) -> bool {
    one.rsplit_once('@')
        .zip(other.rsplit_once('@'))
        .is_some_and(|(one, other)| one.0 == other.0 && one.1 != other.1)
}

/// Where a copy is stored.
struct Location {
    broker_group: String,
    topic: String,
    offset: u64,
}

/// A message that is ready to be sent.
struct Outgoing<'a> {
    id: String,
    offset: u64,
    original: String,
    content: String,
    role: Role<'a>,
    broker_group: String,
    topic: String,
    send: Frame,
}

impl<'a> Outgoing<'a> {
    fn new(view: &View, source: &Queue<'_>, record: &Record<'_>, target: Target<'a>) -> CliResult<Self> {
        let invalid =
            |error: FormatError| CliError::failed(format!("invalid message in {}: {error}", source.key));
        let ([original, content], due) = (describe(source, record), target.due.map(|due| due.to_string()));
        let mut properties: BTreeMap<_, _> =
            Properties::parse(record.properties).map_err(invalid)?.iter().collect();
        properties
            .retain(|key, value| !value.is_empty() && !DROPPED.contains(key) && !key.starts_with("TIMER_"));
        // The Go client gives the messages of a batch no id. A pending message must get the same one in each topic.
        let unnamed = match target.role {
            Role::DeadLetter { .. } => {
                format!("{:016X}{:016X}", record.store_timestamp, record.physical_offset)
            }
            _ => format!("{:016X}{:016X}", record.born_timestamp, record.body_crc),
        };
        let id = (*properties.entry(property::UNIQ_KEY).or_insert(&unnamed)).to_owned();
        properties.extend([(ORIGINAL, original.as_str()), (CONTENT, &content)]);
        properties.extend(due.as_deref().map(|due| (property::TIMER_DELIVER_MS, due)));
        if target.role != Role::Message && !target.topic.is_empty() {
            properties.insert(property::RETRY_TOPIC, &target.topic);
        }
        let mut encoded = PropertiesBuilder::new();
        properties.iter().try_for_each(|(key, value)| encoded.push(key, value)).map_err(invalid)?;
        let hash =
            if matches!(target.role, Role::DeadLetter { .. }) { 0 } else { java_hash(&id).unsigned_abs() };
        let (broker_group, queue) = destination(view, &target.topic, hash)?;
        let (topic, queue) = match target.role {
            Role::Message => (target.topic.clone(), queue),
            Role::Retry { group } | Role::PopRetry { group, is_pulled: true } => {
                (format!("{RETRY_PREFIX}{group}"), 0)
            }
            Role::DeadLetter { group } | Role::PopRetry { group, .. } => {
                (format!("{DEAD_LETTER_PREFIX}{group}"), 0)
            }
        };
        let send = Frame::request(request::SEND_MESSAGE)
            .with("producerGroup", "mqadmin-migrate")
            .with("topic", &topic)
            .with("queueId", queue)
            .with("sysFlag", record.system_flag & mq_remoting::compression::FLAGS)
            .with("bornTimestamp", record.born_timestamp)
            .with("flag", record.flag)
            .with("reconsumeTimes", record.reconsume_times)
            // The consumer applies its own limit when this attempt fails.
            .with("maxReconsumeTimes", i32::MAX)
            .with("properties", String::from_utf8_lossy(&encoded.finish()))
            .with_body(record.body.to_vec());
        Ok(Self {
            id,
            offset: record.queue_offset,
            original,
            content,
            role: target.role,
            broker_group,
            topic,
            send,
        })
    }

    /// Looks for an earlier copy. It may be in any broker group, because the topic's copies may have changed since.
    async fn find_copy(&self, cx: &Context<'_>, view: &View) -> CliResult<Option<Location>> {
        // The group may have started or stopped since. A copy in the retry topic can have become a dead letter.
        let topics = match self.role {
            Role::PopRetry { group, .. } => {
                vec![format!("{RETRY_PREFIX}{group}"), format!("{DEAD_LETTER_PREFIX}{group}")]
            }
            _ => vec![self.topic.clone()],
        };
        for topic in topics {
            let lookups = view.new.inventory.groups.keys().map(|group| self.find_in(cx, group, &topic));
            if let Some(copy) = try_join_all(lookups).await?.into_iter().flatten().next() {
                return Ok(Some(copy));
            }
        }
        Ok(None)
    }

    async fn find_in(&self, cx: &Context<'_>, group: &str, topic: &str) -> CliResult<Option<Location>> {
        let request = FindMessagesRequest {
            group: group.to_owned(),
            topic: topic.to_owned(),
            by: Some(By::MessageId(self.id.clone())),
            max: LOOKUP_MAX,
            with_delayed: true,
            ..Default::default()
        };
        let found = match cx.admin.find_messages(request).await {
            Err(AdminError::NotFound(_)) => Vec::new(),
            found => found?.messages,
        };
        // The oldest match is the copy itself. Its retries and dead letters have the same properties.
        let mut records = found.into_iter().rev().filter_map(|found| found.record);
        let copy = records.find(|copy| {
            copy.properties.get(ORIGINAL) == Some(&self.original)
                || copy.properties.get(CONTENT).is_some_and(|other| is_same_message(other, &self.content))
        });
        Ok(copy.map(|copy| Location {
            broker_group: group.to_owned(),
            topic: topic.to_owned(),
            offset: copy.offset,
        }))
    }

    /// Sends the message unless a copy was `found`. `key` is that of its queue.
    async fn store(&self, cx: &Context<'_>, view: &View, key: &str, found: Option<Location>) -> CliResult {
        let Location { broker_group, topic, offset } = match found {
            Some(found) => found,
            None => {
                let next = self.offset + 1;
                let remedy = format!(
                    "to leave this message behind, run `mqadmin kv put -s {PROGRESS} -k '{key}' -v {next}`"
                );
                let sent = cx.broker_group(view, &self.broker_group)?.call(self.send.clone()).await;
                let sent =
                    sent.map_err(|error| if error.may_pass() { error } else { error.with_note(&remedy) })?;
                let offset = sent.number("queueOffset").map_err(CliError::failed)?;
                Location { broker_group: self.broker_group.clone(), topic: self.topic.clone(), offset }
            }
        };
        let (Role::PopRetry { .. }, Some(group)) = (self.role, topic.strip_prefix(DEAD_LETTER_PREFIX)) else {
            return Ok(());
        };
        let request = RedriveDeadLettersRequest {
            group: broker_group,
            consumer_group: group.to_owned(),
            all: true,
            from: offset,
            end: Some(offset + 1),
            ..Default::default()
        };
        let results = cx.admin.redrive_dead_letters(request).await.map_err(repeatable)?.results;
        for result in results.iter().filter(|result| result.outcome() == Outcome::Failed) {
            output::warning(format!(
                "the retry {} of {group} stays a dead letter: {}",
                self.id, result.reason
            ));
        }
        Ok(())
    }
}

/// Returns a broker group and a queue for a message of `topic`. A redrive needs the topic in the dead letter's broker group.
fn destination(view: &View, topic: &str, hash: u32) -> CliResult<(String, u32)> {
    let mut holders = view.copies(topic);
    holders.retain(|(_, copy)| copy.is_writable());
    let (hash, count) = (hash as usize, holders.len().max(1));
    if let Some((group, copy)) = holders.get(hash % count) {
        return Ok((
            (*group).to_owned(),
            (hash / count) as u32 % writable_queues(copy.write_queues, copy.queues).max(1),
        ));
    }
    let group = view.new.inventory.open_to_topics(&Scope::Default).into_iter().next();
    group.map(|group| (group, 0)).ok_or_else(|| CliError::unavailable("no broker group takes sends"))
}

#[cfg(test)]
mod tests {
    use super::is_same_message;

    #[test]
    fn equal_records_are_one_message_only_in_different_topics_or_rolls() {
        let pending = "a/1/0/7@rmq_sys_wheel_timer/0";
        for (other, expected) in [
            ("a/1/0/7@rmq_sys_wheel_timer/1", true),
            ("a/1/0/7@orders/0", true),
            (pending, false),
            ("a/2/0/7@orders/0", false),
            ("b/1/0/7@orders/0", false),
        ] {
            assert_eq!(is_same_message(pending, other), expected, "{other}");
        }
    }
}
