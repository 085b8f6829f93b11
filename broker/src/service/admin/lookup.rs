//! Messages by key, by id, and by place in the log: what the index finds, compared with what is asked for.
//!
//! What always holds: everything that was applied before the call is looked at; a message is shown only if its queue has
//! it, and once.

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{FindMessagesRequest, FindMessagesResponse, FoundMessage};
use mq_protocol::command;
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::{MessageItem, Place, Record};
use mq_store::{ItemRead, LogOffset, QueueId, QueueOffset, StoreError, key_hash};

use super::queues::record;
use super::{AdminService, ok};
use crate::group::BrokerGroup;
use crate::group::consume::read::read_one;
use crate::model::BrokerError;
use crate::model::{Error, InvalidRequest, RequestContext, Result};
use crate::state::{Shared, Topic};

/// Messages of an answer when the call names no number, and at most.
const MAX: usize = 32;
const MAX_MAX: usize = 64;
/// Bytes of records in one answer, unless the first one alone is longer.
const BYTES_MAX: usize = 3 << 20;
/// Longest key or id.
const KEY_MAX: usize = 16 << 10;

impl AdminService {
    /// Finds messages by key, message id or physical offset.
    pub async fn find_messages(
        &self,
        cx: &RequestContext,
        request: &FindMessagesRequest,
    ) -> Result<FindMessagesResponse> {
        let read = |group: Arc<BrokerGroup>, deadline| async move { find(&group, request, deadline).await };
        self.read(cx, &request.group, request.local, request, read).await
    }
}

/// What this member has of the messages that are asked for.
async fn find(
    group: &BrokerGroup,
    request: &FindMessagesRequest,
    deadline: Instant,
) -> Result<FindMessagesResponse, Error> {
    let view = group.open()?.view.clone();
    let applied_index = view.applied().index.0;
    let shared = view.shared();
    let look = Look::of(&shared, request)?;
    let reading = tokio::task::spawn_blocking(move || look.run(&shared, deadline)).await;
    let found = reading.map_err(BrokerError::from)?;
    let Found { messages, more, .. } = found.map_err(|error| match error {
        BrokerError::Storage(StoreError::NotIndexed { from, to, .. }) => {
            let value = to.0.saturating_sub(from.0);
            BrokerError::Busy { what: "bytes of the log that are not in the index yet", value, limit: 0 }
        }
        other => other,
    })?;
    let node_id = group.raft.node_id();
    Ok(FindMessagesResponse { result: Some(ok(false)), node_id, applied_index, messages, more })
}

/// What is looked for.
struct Look {
    by: By,
    topic: Option<Arc<Topic>>,
    begin_ms: u64,
    end_ms: u64,
    max: usize,
}

#[derive(Default)]
struct Found {
    messages: Vec<FoundMessage>,
    bytes: usize,
    more: bool,
}

impl Look {
    fn of(shared: &Shared, request: &FindMessagesRequest) -> Result<Self, Error> {
        let bad = |problem: String| Error::from(InvalidRequest::BadRequest(problem));
        let by =
            request.by.clone().ok_or_else(|| bad("neither key, message id nor log offset".to_owned()))?;
        let max = match request.max as usize {
            0 => MAX,
            max if max <= MAX_MAX => max,
            max => return Err(bad(format!("max {max}; the limit is {MAX_MAX}"))),
        };
        let topic = match &by {
            By::LogOffset(_) => None,
            By::Key(key) | By::MessageId(key) => {
                if key.is_empty() || key.len() > KEY_MAX {
                    return Err(bad(format!("a key of {} bytes; allowed are 1 to {KEY_MAX}", key.len())));
                }
                let topic = shared.catalog.read().topic(&request.namespace, &request.topic);
                let unknown = || BrokerError::UnknownTopic { topic: request.topic.clone() };
                Some(topic.ok_or_else(unknown)?)
            }
        };
        let end_ms = if request.end_ms == 0 { u64::MAX } else { request.end_ms };
        Ok(Self { by, topic, begin_ms: request.begin_ms, end_ms, max })
    }

    fn run(&self, shared: &Shared, deadline: Instant) -> Result<Found, BrokerError> {
        let mut found = Found::default();
        match (&self.by, &self.topic) {
            (By::LogOffset(offset), _) => {
                let offset = LogOffset(*offset);
                if offset < shared.index.applied()
                    && let Some(item) = shared.log.item_at(offset)?
                {
                    self.look_at(shared, offset, &item, &mut found)?;
                }
            }
            (By::Key(key) | By::MessageId(key), Some(topic)) => {
                let second = |ms: u64| u32::try_from(ms / 1_000).unwrap_or(u32::MAX);
                let seconds = (second(self.begin_ms), second(self.end_ms));
                let mut failed = None;
                let mut visit = |offset| {
                    let item = match shared.log.read_item(offset) {
                        // Given up meanwhile.
                        Err(_) if offset < shared.log.physical_start() => return Ok(true),
                        item => item?,
                    };
                    let more = self.look_at(shared, offset, &item, &mut found);
                    let late = Instant::now() > deadline;
                    if late {
                        failed = Some(BrokerError::Unknown {
                            reason: "the deadline passed while messages were compared",
                        });
                    }
                    Ok(!late
                        && more.unwrap_or_else(|error| {
                            failed = Some(error);
                            false
                        }))
                };
                shared.index.find(key_hash(topic.id, key), seconds, deadline, &mut visit)?;
                if let Some(error) = failed {
                    return Err(error);
                }
            }
            (By::Key(_) | By::MessageId(_), None) => {}
        }
        Ok(found)
    }

    /// Takes the message if it is one that is looked for; says whether to go on.
    fn look_at(
        &self,
        shared: &Shared,
        offset: LogOffset,
        item: &ItemRead,
        found: &mut Found,
    ) -> Result<bool, BrokerError> {
        let damaged = |error: &dyn std::fmt::Display| BrokerError::Internal {
            detail: format!("stored record: {error}"),
        };
        let queue = match item.kind {
            command::MESSAGE => {
                let message = MessageItem::parse(&item.body, item.flags).map_err(|error| damaged(&error))?;
                let record = Record::parse(&message.record).map_err(|error| damaged(&error))?;
                QueueId::new(message.trailer.topic_id, message.trailer.incarnation, record.queue_id)
            }
            command::PLACE => {
                let pointer = Place::parse(&item.body).map_err(|error| damaged(&error))?;
                QueueId::new(pointer.topic_id, pointer.incarnation, pointer.queue)
            }
            _ => return Ok(true),
        };
        let Some(stored) = read_one(&shared.records, offset)? else { return Ok(true) };
        let encoded = stored.properties()?;
        let properties = Properties::parse(&encoded).map_err(|error| damaged(&error))?;
        let QueueId { topic_id, incarnation, .. } = queue;
        let topic = match &self.topic {
            Some(topic) => Some(Arc::clone(topic)),
            None => shared.catalog.read().topic_by_id(topic_id),
        };
        let topic = topic.filter(|topic| (topic.id, topic.incarnation) == (topic_id, incarnation));
        let wanted = match &self.by {
            By::LogOffset(_) => true,
            By::Key(key) => properties.keys().contains(key),
            By::MessageId(id) => properties.get(name::UNIQ_KEY) == Some(id.as_str()),
        };
        let in_time = (self.begin_ms..=self.end_ms).contains(&item.store_time);
        let Some(topic) = topic.filter(|_| wanted && in_time) else { return Ok(true) };
        let Some(QueueOffset(position)) = shared.queues.find(queue, offset)? else { return Ok(true) };
        if found.messages.len() >= self.max
            || (found.bytes > 0 && found.bytes + stored.record.len() > BYTES_MAX)
        {
            found.more = true;
            return Ok(false);
        }
        found.bytes += stored.record.len();
        found.messages.push(FoundMessage {
            namespace: topic.namespace.clone(),
            topic: topic.name.clone(),
            queue: queue.queue,
            record: Some(record(&stored, offset, position, false)?),
        });
        Ok(true)
    }
}
