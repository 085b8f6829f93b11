//! Copies RocketMQ's dead letters to RaftMQ, each once.
//!
//! The offset of each queue is stored after every batch. A copy names its original, so that a batch that was interrupted
//! can be completed although two dead letters may have the same id.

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

use super::context::{Context, View, name};
use super::pending::origin_of;
use super::rocketmq::{Master, PULL_BATCH};
use super::store::repeatable;
use crate::error::{CliError, CliResult};
use crate::metadata::is_system_group;

/// Key-value namespace: `broker/topic/queue` maps to the first offset that has not been copied.
pub(super) const PROGRESS: &str = "MIGRATION_DEAD_LETTERS";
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

async fn queues<'a>(cx: &Context<'_>, view: &'a View) -> CliResult<Vec<Queue<'a>>> {
    let entries = cx.admin.list_kv(PROGRESS).await?.entries.into_iter();
    let copied: BTreeMap<_, u64> =
        entries.filter_map(|entry| Some((entry.key, serde_json::from_slice(&entry.value).ok()?))).collect();
    let mut found = Vec::new();
    for master in &view.old.masters {
        for (topic, config) in &master.topics {
            let Some(group) = topic.strip_prefix(DEAD_LETTER_PREFIX).filter(|group| !is_system_group(group))
            else {
                continue;
            };
            for number in config.queues() {
                let key = format!("{}/{topic}/{number}", master.name);
                let from = copied.get(&key).copied().unwrap_or(0);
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
                    offsets,
                }));
            }
        }
    }
    Ok(found)
}

pub(super) async fn remaining(cx: &Context<'_>, view: &View) -> CliResult<Vec<Remainder>> {
    let remainder = |Queue { master, group, offsets, .. }| {
        Remainder::new(Kind::DeadLetters, "for `finish` to copy")
            .on(&master.name)
            .of(group)
            .count(offsets.end - offsets.start)
    };
    Ok(queues(cx, view).await?.into_iter().map(remainder).collect())
}

/// Copies dead letters for about [`ROUND_TIME`].
pub(super) async fn copy(cx: &Context<'_>, view: &View) -> CliResult {
    let (queues, start) = (queues(cx, view).await?, Instant::now());
    for queue in queues.iter().take_while(|_| start.elapsed() < ROUND_TIME) {
        queue.prepare(cx, view).await?;
        let mut next = queue.offsets.start;
        while next < queue.offsets.end && start.elapsed() < ROUND_TIME {
            let (letters, after) =
                queue.master.pull((queue.topic, queue.number), next, |record| queue.letter(record)).await?;
            for letter in letters {
                let letter = letter.map_err(|error| {
                    CliError::failed(format!("invalid dead letter in {}: {error}", queue.key))
                })?;
                queue.send(cx, view, letter).await?;
            }
            cx.admin.put_kv(PROGRESS, &queue.key, after.to_string(), None).await.map_err(repeatable)?;
            next = after;
        }
        cx.step(
            queue.topic,
            format!("copied {} dead letters from {}", next - queue.offsets.start, queue.master.name),
        );
    }
    Ok(())
}

impl Queue<'_> {
    async fn prepare(&self, cx: &Context<'_>, view: &View) -> CliResult {
        // Older brokers create these topics write-only.
        if let Some(config) = self.master.topics.get(self.topic).filter(|config| config.perm & READ == 0) {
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

    /// Stores a letter where its topic is, which a redrive needs, unless it is there already.
    async fn send(&self, cx: &Context<'_>, view: &View, letter: Letter) -> CliResult {
        let holders = view
            .copies(&letter.origin)
            .into_iter()
            .filter(|(_, copy)| copy.is_writable())
            .map(|(group, _)| group.to_owned());
        let group = holders.chain(view.new.inventory.open_to_topics(&Scope::Default)).next();
        let group = group.ok_or_else(|| CliError::unavailable("no broker group takes sends"))?;
        // Only the batch after the stored offset can have been interrupted.
        let is_new =
            letter.offset >= self.offsets.start + PULL_BATCH || !self.is_copied(cx, &group, &letter).await?;
        if is_new {
            let sent = cx.broker_group(view, &group)?.call(letter.send).await;
            let (key, next) = (&self.key, letter.offset + 1);
            let remedy = format!(
                "to leave this dead letter behind, run `mqadmin kv put -s {PROGRESS} -k '{key}' -v {next}`"
            );
            sent.map_err(|error| if error.may_pass() { error } else { error.with_note(&remedy) })?;
        }
        Ok(())
    }
}
