//! Copies RocketMQ's dead letters to RaftMQ, each once.
//!
//! The offset of each queue is stored after every batch. A copy names its original, so that a batch that was interrupted
//! can be completed although two dead letters may have the same id. A lease keeps two commands from copying at once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use mq_client::admin::AdminError;
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{FindMessagesRequest, PutSubscriptionGroupRequest};
use mq_protocol::message::Record;
use mq_protocol::message::properties::{Properties, PropertiesBuilder, name as property};
use mq_protocol::names::DEAD_LETTER_PREFIX;
use mq_protocol::plan::{READ, Scope};
use mq_remoting::migration::{Kind, Remainder};
use mq_remoting::{Frame, request};
use mq_runtime::clock::SystemClock;

use super::context::{Context, View, name};
use super::pending::origin_of;
use super::remote::Server;
use super::rocketmq::Master;
use super::store::revision;
use crate::error::{CliError, CliResult};
use crate::metadata::is_system_group;

/// Key-value namespace: `broker/topic/queue` maps to the first offset that has not been copied.
pub(super) const PROGRESS: &str = "MIGRATION_DEAD_LETTERS";
/// The key in [`PROGRESS`] with the time until which a command may be copying.
const LEASE_KEY: &str = "lease";
/// The property of a copy with the `broker/queue/offset` of its original.
const ORIGINAL: &str = "MIGRATED_FROM";
/// The properties that would delay a copy or describe RocketMQ's storage, besides those of timers.
const DROPPED: [&str; 6] =
    [property::DELAY_LEVEL, property::TRAN_MSG, "REAL_TOPIC", "REAL_QID", "CLUSTER", "__CRC32#"];
/// How long a round copies, so that the command can report its progress and keep its time limit.
const ROUND_TIME: Duration = Duration::from_secs(5);

/// A dead-letter queue on RocketMQ.
struct Queue<'a> {
    master: &'a Master,
    topic: &'a str,
    group: &'a str,
    number: u32,
    key: String,
    /// Of `key`.
    revision: u64,
    /// Not copied yet.
    offsets: Range<u64>,
}

struct Letter {
    id: String,
    offset: u64,
    original: String,
    /// The topic in which it failed.
    origin: String,
    send: Frame,
}

/// The value and the revision of each key in [`PROGRESS`].
type Progress = BTreeMap<String, (u64, u64)>;

async fn progress(cx: &Context<'_>) -> CliResult<Progress> {
    let entries = cx.admin.list_kv(PROGRESS).await?.entries.into_iter();
    Ok(entries
        .map(|entry| (entry.key, (serde_json::from_slice(&entry.value).unwrap_or(0), entry.revision)))
        .collect())
}

/// Writes a key that still has the `expected` revision, and returns its new one.
async fn put(cx: &Context<'_>, key: &str, value: u64, expected: u64) -> CliResult<u64> {
    revision(key, cx.admin.put_kv(PROGRESS, key, value.to_string(), Some(expected)).await)
}

async fn queues<'a>(view: &'a View, progress: &Progress) -> CliResult<Vec<Queue<'a>>> {
    let mut found = Vec::new();
    for master in &view.old.masters {
        for (topic, config) in &master.topics {
            let Some(group) = topic.strip_prefix(DEAD_LETTER_PREFIX).filter(|group| !is_system_group(group))
            else {
                continue;
            };
            for number in config.queues() {
                let key = format!("{}/{topic}/{number}", master.name);
                let (from, revision) = progress.get(&key).copied().unwrap_or_default();
                let mut offsets = master.stored(topic, number, from).await?;
                if offsets.end < from {
                    // The topic was deleted and created again.
                    offsets = master.stored(topic, number, 0).await?;
                }
                found.extend((!offsets.is_empty()).then_some(Queue {
                    master,
                    topic,
                    group,
                    number,
                    key,
                    revision,
                    offsets,
                }));
            }
        }
    }
    Ok(found)
}

pub(super) async fn remaining(cx: &Context<'_>, view: &View) -> CliResult<Vec<Remainder>> {
    let remainder = |Queue { master, group, offsets, .. }| {
        Remainder::new(Kind::DeadLetters, "not copied yet")
            .on(&master.name)
            .of(group)
            .count(offsets.end - offsets.start)
    };
    Ok(queues(view, &progress(cx).await?).await?.into_iter().map(remainder).collect())
}

/// Makes the next copy examine every letter again, because a restore may have lost earlier copies.
pub(super) async fn rewind(cx: &Context<'_>) -> CliResult {
    for (key, (_, expected)) in progress(cx).await?.into_iter().filter(|(key, _)| key != LEASE_KEY) {
        put(cx, &key, 0, expected).await?;
    }
    Ok(())
}

/// Copies dead letters for about [`ROUND_TIME`], unless another command has the lease.
pub(super) async fn copy(cx: &Context<'_>, view: &View) -> CliResult {
    let (began, progress) = (SystemClock::wall_now_ms(), progress(cx).await?);
    let (leased_until, seen) = progress.get(LEASE_KEY).copied().unwrap_or_default();
    // The offsets are final only if they were read after the lease had ended.
    let queues = if began < leased_until { Vec::new() } else { queues(view, &progress).await? };
    if queues.is_empty() {
        return Ok(());
    }
    // The lease outlasts the last send. After an error it is left to expire, because that send may still take effect.
    let (deadline, duration) = (Instant::now() + ROUND_TIME, ROUND_TIME + cx.options.message_timeout());
    let held = put(cx, LEASE_KEY, SystemClock::wall_now_ms() + duration.as_millis() as u64, seen).await?;
    for queue in queues.iter().take_while(|_| Instant::now() < deadline) {
        let count = queue.copy(cx, view, deadline).await?;
        cx.step(queue.topic, format!("copied {count} dead letters from {}", queue.master.name));
    }
    put(cx, LEASE_KEY, 0, held).await.map(drop)
}

impl Queue<'_> {
    /// Returns how many letters it has copied. It begins no send after `deadline`.
    async fn copy(&self, cx: &Context<'_>, view: &View, deadline: Instant) -> CliResult<u64> {
        self.prepare(cx, view).await?;
        let (mut next, mut expected) = (self.offsets.start, self.revision);
        while next < self.offsets.end && Instant::now() < deadline {
            let letters;
            (letters, next) =
                self.master.pull((self.topic, self.number), next, |record| self.letter(record)).await?;
            for letter in letters {
                let letter = letter.map_err(|error| {
                    CliError::failed(format!("invalid dead letter in {}: {error}", self.key))
                })?;
                let group = destination(view, &letter)?;
                if self.is_copied(cx, &group, &letter).await? {
                    continue;
                }
                if Instant::now() >= deadline {
                    next = letter.offset;
                    break;
                }
                self.send(&cx.broker_group(view, &group)?, letter).await?;
            }
            expected = put(cx, &self.key, next, expected).await?;
        }
        Ok(next - self.offsets.start)
    }

    async fn prepare(&self, cx: &Context<'_>, view: &View) -> CliResult {
        // Older brokers create these topics write-only.
        if let Some(config) = self.master.topics.get(self.topic).filter(|config| config.perm & READ == 0) {
            view.old.check_registered(&[self.master]).await?;
            self.master.permit(self.topic, config, config.perm | READ).await?;
        }
        // Dead letters outlive a group that was deleted on RocketMQ.
        if view.new.inventory.consumer_group(&name(self.group)).is_empty() {
            let group = PutSubscriptionGroupRequest { name: self.group.to_owned(), ..Default::default() };
            cx.admin.create_consumer_group(group, &Scope::Default).await?;
        }
        Ok(())
    }

    fn letter(&self, record: &Record<'_>) -> Result<Letter, mq_protocol::FormatError> {
        let original = format!("{}/{}/{}", self.master.name, self.number, record.queue_offset);
        let mut properties: BTreeMap<_, _> = Properties::parse(record.properties)?.iter().collect();
        properties
            .retain(|key, value| !value.is_empty() && !DROPPED.contains(key) && !key.starts_with("TIMER_"));
        // The Go client gives the messages of a batch no id.
        let unnamed = format!("{:016X}{:016X}", record.store_timestamp, record.physical_offset);
        let id = (*properties.entry(property::UNIQ_KEY).or_insert(&unnamed)).to_owned();
        properties.entry(property::RETRY_TOPIC).and_modify(|topic| *topic = origin_of(topic, self.group));
        properties.insert(ORIGINAL, &original);
        let mut encoded = PropertiesBuilder::new();
        properties.iter().try_for_each(|(key, value)| encoded.push(key, value))?;
        let send = Frame::request(request::SEND_MESSAGE)
            .with("producerGroup", "mqadmin-migrate")
            .with("topic", self.topic)
            .with("queueId", 0)
            .with("sysFlag", record.system_flag & mq_remoting::compression::FLAGS)
            .with("bornTimestamp", record.born_timestamp)
            .with("flag", record.flag)
            .with("reconsumeTimes", record.reconsume_times)
            .with("properties", String::from_utf8_lossy(&encoded.finish()))
            .with_body(record.body.to_vec());
        let origin = properties.get(property::RETRY_TOPIC).copied().unwrap_or("").to_owned();
        Ok(Letter { id, offset: record.queue_offset, original, origin, send })
    }

    async fn is_copied(&self, cx: &Context<'_>, group: &str, letter: &Letter) -> CliResult<bool> {
        let (group, topic, by) =
            (group.to_owned(), self.topic.to_owned(), Some(By::MessageId(letter.id.clone())));
        let copies = match cx
            .admin
            .find_messages(FindMessagesRequest { group, topic, by, ..Default::default() })
            .await
        {
            Err(AdminError::NotFound(_)) => Vec::new(),
            found => found?.messages,
        };
        Ok(copies
            .iter()
            .flat_map(|found| &found.record)
            .any(|copy| copy.properties.get(ORIGINAL) == Some(&letter.original)))
    }

    async fn send(&self, broker_group: &Server, letter: Letter) -> CliResult {
        let (key, next) = (&self.key, letter.offset + 1);
        let remedy = format!(
            "to leave this dead letter behind, run `mqadmin kv put -s {PROGRESS} -k '{key}' -v {next}`"
        );
        let sent = broker_group.call(letter.send).await;
        sent.map(drop).map_err(|error| if error.may_pass() { error } else { error.with_note(&remedy) })
    }
}

/// Returns the broker group for a letter. A redrive needs its topic there.
fn destination(view: &View, letter: &Letter) -> CliResult<String> {
    let holders = view
        .copies(&letter.origin)
        .into_iter()
        .filter(|(_, copy)| copy.is_writable())
        .map(|(group, _)| group.to_owned());
    let group = holders.chain(view.new.inventory.open_to_topics(&Scope::Default)).next();
    group.ok_or_else(|| CliError::unavailable("no broker group takes sends"))
}
