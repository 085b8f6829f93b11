//! Schedules the retry or the dead letter of a message that a remoting consumer failed to process.

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::{QueueRef, SendBackCommand};
use mq_protocol::command;
use mq_protocol::message::Record;
use mq_protocol::message::properties::{Properties, PropertiesBuilder, name};
use mq_protocol::message::tag::tag_hash;
use mq_protocol::names::{self, DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_store::{QueueId, QueueOffset, Term};

use super::consume::read::{self, StoredMessage};
use super::{BrokerGroup, Lookup, TopicCheck, encode_command};
use crate::config::delay_levels;
use crate::model::{BrokerError, Error, resource};
use crate::state::{StateView, Topic};

/// The delay level of the first retry. Each further one uses the next level.
const FIRST_RETRY_LEVEL: u64 = 3;
/// Below feature level 11, a repeated request is recognized only while the first is scheduled. A dead letter therefore waits
/// for about one election.
const DEAD_LETTER_DELAY_MS: u64 = 1_000;

/// A consumer's request to get a message again later.
pub(crate) struct SendBack<'a> {
    pub group: &'a str,
    /// The public offset of the message or pointer that the consumer was given.
    pub physical_offset: u64,
    /// The origin of a message that has no id of its own.
    pub fallback_id: &'a str,
    /// 0 chooses the level by the number of retries. A negative level asks for a dead letter.
    pub delay_level: i64,
    /// Overrides the group's limit.
    pub retries_max: Option<u32>,
    /// The message id and the retry count of the consumer's copy, if the request stands for one.
    pub copy: Option<(&'a str, u32)>,
    pub authorize: TopicCheck<'a>,
}

/// The message that a consumer was given.
struct Delivered {
    topic: Arc<Topic>,
    position: (QueueId, QueueOffset),
    stored: StoredMessage,
}

impl Delivered {
    /// Returns `None` unless a queue has a message at this public offset. Blocks on disk.
    fn read(view: &StateView, public_offset: u64) -> Result<Option<Self>, BrokerError> {
        let Some(position @ (queue, QueueOffset(offset))) = read::locate_public(view, public_offset)? else {
            return Ok(None);
        };
        let found = view.topic_by_id(queue.topic_id).zip(read::read_at(view, queue, offset)?);
        Ok(found.map(|(topic, (_, stored))| Self { topic, position, stored }))
    }
}

impl BrokerGroup {
    /// Durably schedules the message for the group's retry topic or, past the limit, for its dead-letter topic.
    pub(crate) async fn send_back(
        &self,
        request: &SendBack<'_>,
        term: Term,
        deadline: Instant,
    ) -> Result<(), Error> {
        names::group(request.group)?;
        self.has_subscription_group(&resource("", request.group), deadline).await?;
        let unknown = || BrokerError::UnknownGroup { group: request.group.to_owned() };
        let group = self.subscription_group("", request.group).ok_or_else(unknown)?;
        let Delivered { topic: source, position: (queue, QueueOffset(source_position)), stored } =
            self.read_delivered(request.physical_offset, deadline).await?;
        (request.authorize)(&source)?;
        let record = Record::parse(&stored.record).map_err(BrokerError::malformed_record)?;
        let properties = stored.properties()?;
        let properties = Properties::parse(&properties).map_err(BrokerError::malformed_record)?;
        if request.copy.is_some_and(|(id, _)| properties.get(name::UNIQ_KEY) != Some(id)) {
            return Err(BrokerError::SourceGone.into());
        }
        let retries = stored.failed_attempts(&record);
        let retries_max = request.retries_max.unwrap_or(group.max_attempts.saturating_sub(1));
        let level = match u64::try_from(request.delay_level) {
            _ if retries >= retries_max => None,
            Ok(0) => Some(FIRST_RETRY_LEVEL + u64::from(retries)),
            level => level.ok(),
        };
        let delay_ms = level.map(|level| delay_levels::delay_ms(&self.settings().delay_levels, level));
        let name =
            format!("{}{}", if delay_ms.is_some() { RETRY_PREFIX } else { DEAD_LETTER_PREFIX }, group.name);
        let lookup = Lookup { namespace: "", name: &name, create: true, term, deadline };
        let topic = self.require_topic_with(lookup, 1, None).await?;
        let now = self.raft.now().max(self.raft.due_time()).max(self.open()?.view.due_time());
        let command = SendBackCommand {
            source_offset: stored.physical_offset.0,
            queue: Some(QueueRef { topic_id: topic.id, incarnation: topic.incarnation, queue: 0 }),
            target_offset: stored.target.0,
            target_size: stored.record.len() as u32,
            tag_hash: tag_hash(properties.get(name::TAGS)),
            // An orderly consumer retries by itself.
            attempt: retries.saturating_add(1).max(request.copy.map_or(0, |(_, count)| count)),
            overlay: overlay(&properties, record.topic, request.fallback_id, level)?.into(),
            due_time: now.saturating_add(delay_ms.unwrap_or(DEAD_LETTER_DELAY_MS)),
            group_id: group.id,
            group_incarnation: group.incarnation,
            source_queue: Some(QueueRef {
                topic_id: queue.topic_id,
                incarnation: queue.incarnation,
                queue: queue.queue,
            }),
            source_position,
        };
        self.propose_one(encode_command(command::SEND_BACK, &command), &name, term, deadline).await?;
        Ok(())
    }

    async fn read_delivered(&self, offset: u64, deadline: Instant) -> Result<Delivered, BrokerError> {
        let probe = async || {
            let view = self.open()?.view.clone();
            let reading = tokio::task::spawn_blocking(move || Delivered::read(&view, offset));
            let timed_out = |_| BrokerError::ReadTimeout { operation: "send-back" };
            tokio::time::timeout_at(deadline.into(), reading).await.map_err(timed_out)??
        };
        if let Some(stored) = probe().await? {
            return Ok(stored);
        }
        // A follower can serve a message before the leader has dispatched it.
        self.read_barrier(deadline).await?;
        let missing = || BrokerError::Invalid { detail: format!("there is no message at offset {offset}") };
        probe().await?.ok_or_else(missing)
    }
}

/// Encodes the properties that name the message's origin and its delay level, which a dead letter lacks. A message that
/// fails again keeps its first origin.
fn overlay(
    properties: &Properties<'_>,
    topic: &str,
    fallback_id: &str,
    level: Option<u64>,
) -> Result<Vec<u8>, BrokerError> {
    let bounded = |key| properties.get(key).filter(|value| value.len() <= names::DERIVED_TOPIC_LIMIT);
    let topic = bounded(name::RETRY_TOPIC).unwrap_or(topic);
    let id = bounded(name::ORIGIN_MESSAGE_ID).or(bounded(name::UNIQ_KEY)).unwrap_or(fallback_id);
    let (is_dead, level) = (level.is_none(), level.unwrap_or(0).to_string());
    let retry = [
        (name::RETRY_TOPIC, topic),
        (name::ORIGIN_MESSAGE_ID, id),
        (name::DELAY_LEVEL, level.as_str()),
        ("WAIT", "false"),
    ];
    let dead_letter = [(name::DLQ_ORIGIN_TOPIC, topic), (name::DLQ_ORIGIN_MESSAGE_ID, id)];
    let mut overlay = PropertiesBuilder::new();
    for (key, value) in retry.into_iter().chain(dead_letter.into_iter().filter(|_| is_dead)) {
        overlay.push(key, value).map_err(BrokerError::malformed_record)?;
    }
    Ok(overlay.finish())
}
