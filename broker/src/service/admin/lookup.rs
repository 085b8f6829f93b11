//! Finds messages by key, message id or physical offset, verifying each index hit against the query.
//!
//! Invariants: the search covers everything applied before the request. A message is returned only if it is
//! in its queue or the request includes delayed messages, and at most once.

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{FindMessagesRequest, FindMessagesResponse, FoundMessage};
use mq_protocol::command;
use mq_protocol::message::properties::{self, Properties, name};
use mq_protocol::message::{MessageItem, Record, Release};
use mq_store::{ItemRead, LogOffset, QueueId, QueueOffset, StoreError, key_hash};

use super::queues::queue_records;
use super::{AdminService, ok};
use crate::group::BrokerGroup;
use crate::group::consume::read::{StoredMessage, locate, read_one};
use crate::model::{BrokerError, Delivery, InvalidRequest, RequestContext, Result};
use crate::service::{BrokerService, Leader};
use crate::state::pins::pending_id;
use crate::state::{Shared, Topic};

const DEFAULT_PAGE_SIZE: usize = 32;
const MAX_PAGE_SIZE: usize = 64;
/// Maximum record bytes in a response, unless the first record alone is larger.
const BYTES_MAX: usize = 3 << 20;
const KEY_BYTES_MAX: usize = 16 << 10;

impl AdminService {
    /// Finds messages by key, message id or physical offset.
    pub async fn find_messages(
        &self,
        cx: &RequestContext,
        request: &FindMessagesRequest,
    ) -> Result<FindMessagesResponse> {
        let read = |group: Arc<BrokerGroup>, deadline| async move {
            find(&self.broker, cx, &group, request, deadline).await
        };
        let response = self.read(cx, &request.group, request.local, request, read).await?;
        if matches!(request.by, Some(By::LogOffset(_))) {
            for FoundMessage { namespace, topic, .. } in &response.messages {
                self.broker.authorize_topic(
                    cx,
                    "FindMessages",
                    (namespace, topic),
                    mq_auth::Actions::READ,
                )?;
            }
        }
        Ok(response)
    }

    /// On the leader, finds messages by key or message id, newest first. Reduces `request.max` to its limit.
    pub(crate) async fn search_messages(
        &self,
        Leader { group, deadline, .. }: Leader<'_>,
        mut request: FindMessagesRequest,
    ) -> Result<Vec<Hit>> {
        request.max = request.max.min(MAX_PAGE_SIZE as u32);
        group.read_barrier(deadline).await?;
        Ok(search(group, &request, deadline).await?.hits)
    }

    /// Returns the public offset up to which the key index covers the log.
    pub(crate) fn indexed_offset(&self, leader: Leader<'_>) -> Result<u64> {
        let view = &leader.group.open()?.view;
        Ok(view.epochs().public_offset(view.shared().index.applied()))
    }

    /// On the leader, returns the message at an untrusted public offset. The offset of a delayed or transactional
    /// message, which its send returned, resolves once a pointer has put the message in its queue.
    pub(crate) async fn message_at(
        &self,
        leader @ Leader { group, deadline, .. }: Leader<'_>,
        offset: u64,
    ) -> Result<Option<Hit>> {
        let request = FindMessagesRequest { by: Some(By::LogOffset(offset)), ..Default::default() };
        if let Some(hit) = self.search_messages(leader, request).await?.pop() {
            return Ok(Some(hit));
        }
        let shared = group.open()?.view.shared();
        let Some(offset) = shared.records.epochs.offset(offset) else { return Ok(None) };
        let query = tokio::task::spawn_blocking(move || query_for_record(&shared, offset)).await;
        let Some(query) = query.map_err(BrokerError::from)?.map_err(BrokerError::from)? else {
            return Ok(None);
        };
        Ok(search(group, &query, deadline).await?.hits.into_iter().find(|hit| hit.stored.target == offset))
    }
}

async fn find(
    service: &BrokerService,
    cx: &RequestContext,
    group: &BrokerGroup,
    request: &FindMessagesRequest,
    deadline: Instant,
) -> Result<FindMessagesResponse> {
    let applied_index = group.open()?.view.applied().index.0;
    let Found { hits, more, .. } = search(group, request, deadline).await?;
    hits.iter().try_for_each(|hit| service.authorize_record(cx, &hit.topic.name, &hit.stored.record))?;
    let stored = hits.iter().map(|hit| (hit.stored.clone(), hit.queue_offset)).collect();
    let records = queue_records(service, stored, false).await?;
    let more = more || records.len() < hits.len();
    let message = |(hit, record): (Hit, _)| FoundMessage {
        namespace: hit.topic.namespace.clone(),
        topic: hit.topic.name.clone(),
        queue: hit.queue,
        record: Some(record),
    };
    let messages = hits.into_iter().zip(records).map(message).collect();
    let node_id = group.raft.node_id();
    Ok(FindMessagesResponse { result: Some(ok(false)), node_id, applied_index, messages, more })
}

async fn search(group: &BrokerGroup, request: &FindMessagesRequest, deadline: Instant) -> Result<Found> {
    let shared = group.open()?.view.shared();
    let query = Query::new(&shared, request)?;
    let reading = tokio::task::spawn_blocking(move || query.run(&shared, deadline)).await;
    let found = reading.map_err(BrokerError::from)?;
    Ok(found.map_err(|error| match error {
        BrokerError::Storage(StoreError::NotIndexed { from, to, .. }) => {
            let value = to.0.saturating_sub(from.0);
            BrokerError::Busy { what: "the message index is still being built", value, limit: 0 }
        }
        other => other,
    })?)
}

/// Returns a query for the message id in the record at an untrusted offset. Blocks on disk I/O.
fn query_for_record(shared: &Shared, offset: LogOffset) -> Result<Option<FindMessagesRequest>, StoreError> {
    let item = if offset < shared.index.applied() { shared.records.probe(offset)? } else { None };
    Ok(item.filter(|item| item.kind == command::MESSAGE).and_then(|item| {
        let message = MessageItem::parse(&item.body, item.flags).ok()?;
        let id = properties::find(Record::parse(&message.record).ok()?.properties, name::UNIQ_KEY)?;
        let topic = shared.catalog.read().topic_by_id(message.trailer.topic_id)?;
        Some(FindMessagesRequest {
            namespace: topic.namespace.clone(),
            topic: topic.name.clone(),
            by: Some(By::MessageId(id.to_owned())),
            ..FindMessagesRequest::default()
        })
    }))
}

/// Returns the queue of a delayed message that is not due yet. Blocks on disk I/O.
fn delayed_queue(
    shared: &Shared,
    offset: LogOffset,
    item: &ItemRead,
) -> Result<Option<QueueId>, BrokerError> {
    if item.kind != command::MESSAGE {
        return Ok(None);
    }
    let MessageItem { record, trailer } =
        MessageItem::parse(&item.body, item.flags).map_err(BrokerError::malformed_record)?;
    let queue = Record::parse(&record).map_err(BrokerError::malformed_record)?.queue_id;
    let is_waiting = matches!(trailer.release, Release::Due(_))
        && shared.with_state(|state| pending_id(state, offset))?.is_some();
    Ok(is_waiting.then(|| QueueId::new(trailer.topic_id, trailer.incarnation, queue)))
}

/// A message and its place in a queue.
pub(crate) struct Hit {
    pub topic: Arc<Topic>,
    stored: StoredMessage,
    queue: u32,
    queue_offset: u64,
}

impl Hit {
    pub(crate) fn delivery(&self) -> Delivery {
        self.stored.delivery(self.queue, self.queue_offset, 1)
    }
}

struct Query {
    by: By,
    topic: Option<Arc<Topic>>,
    begin_ms: u64,
    end_ms: u64,
    max: usize,
    with_delayed: bool,
}

#[derive(Default)]
struct Found {
    hits: Vec<Hit>,
    bytes: usize,
    more: bool,
}

impl Query {
    fn new(shared: &Shared, request: &FindMessagesRequest) -> Result<Self> {
        let missing = || InvalidRequest::BadRequest("a key, message id or log offset is required".into());
        let by = request.by.clone().ok_or_else(missing)?;
        let max = InvalidRequest::check_page_size("max", request.max, DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE)?;
        let topic = match &by {
            By::LogOffset(_) => None,
            By::Key(key) | By::MessageId(key) => {
                if key.is_empty() || key.len() > KEY_BYTES_MAX {
                    let message = format!("key must be 1 to {KEY_BYTES_MAX} bytes, got {}", key.len());
                    return Err(InvalidRequest::BadRequest(message).into());
                }
                let topic = shared.catalog.read().topic(&request.namespace, &request.topic);
                let unknown = || BrokerError::UnknownTopic { topic: request.topic.clone() };
                Some(topic.ok_or_else(unknown)?)
            }
        };
        let end_ms = if request.end_ms == 0 { u64::MAX } else { request.end_ms };
        Ok(Self { by, topic, begin_ms: request.begin_ms, end_ms, max, with_delayed: request.with_delayed })
    }

    fn run(&self, shared: &Shared, deadline: Instant) -> Result<Found, BrokerError> {
        let mut found = Found::default();
        match (&self.by, &self.topic) {
            (By::LogOffset(offset), _) => {
                if let Some(offset) = shared.records.epochs.offset(*offset)
                    && offset < shared.index.applied()
                    && let Some(item) = shared.records.probe(offset)?
                {
                    self.collect_match(shared, offset, &item, &mut found)?;
                }
            }
            (By::Key(key) | By::MessageId(key), Some(topic)) => {
                let second = |ms: u64| u32::try_from(ms / 1_000).unwrap_or(u32::MAX);
                // The index has the store times of the frames, which a correction does not lower.
                let end_ms =
                    if shared.records.corrections.reach(self.begin_ms) { u64::MAX } else { self.end_ms };
                let seconds = (second(self.begin_ms), second(end_ms));
                let mut failure = None;
                let mut visit = |offset| {
                    // It may have been purged after the index lookup.
                    let Some(item) = shared.records.read(offset)? else { return Ok(true) };
                    let more = self.collect_match(shared, offset, &item, &mut found);
                    let timed_out = Instant::now() > deadline;
                    if timed_out {
                        failure = Some(BrokerError::Unknown { reason: "the message lookup timed out" });
                    }
                    Ok(!timed_out
                        && more.unwrap_or_else(|error| {
                            failure = Some(error);
                            false
                        }))
                };
                shared.find_key(key_hash(topic.id, key), seconds, deadline, &mut visit)?;
                if let Some(error) = failure {
                    return Err(error);
                }
            }
            (By::Key(_) | By::MessageId(_), None) => {}
        }
        Ok(found)
    }

    /// Adds the item to `found` if it matches. Returns whether to continue the search.
    fn collect_match(
        &self,
        shared: &Shared,
        offset: LogOffset,
        item: &ItemRead,
        found: &mut Found,
    ) -> Result<bool, BrokerError> {
        let place = match locate(shared, offset, item)? {
            None if self.with_delayed => {
                delayed_queue(shared, offset, item)?.map(|queue| (queue, QueueOffset(0)))
            }
            place => place,
        };
        let Some((queue, QueueOffset(queue_offset))) = place else { return Ok(true) };
        let Some(stored) = read_one(&shared.records, offset)? else { return Ok(true) };
        let encoded = stored.properties()?;
        let properties = Properties::parse(&encoded).map_err(BrokerError::malformed_record)?;
        let QueueId { topic_id, incarnation, .. } = queue;
        let topic = match &self.topic {
            Some(topic) => Some(Arc::clone(topic)),
            None => shared.catalog.read().topic_by_id(topic_id),
        };
        let topic = topic.filter(|topic| (topic.id, topic.incarnation) == (topic_id, incarnation));
        let matches = match &self.by {
            By::LogOffset(_) => true,
            By::Key(key) => properties.keys().contains(key),
            By::MessageId(id) => properties.get(name::UNIQ_KEY) == Some(id.as_str()),
        };
        let in_range = (self.begin_ms..=self.end_ms).contains(&stored.store_time);
        let Some(topic) = topic.filter(|_| matches && in_range) else { return Ok(true) };
        if found.hits.len() >= self.max || (found.bytes > 0 && found.bytes + stored.record.len() > BYTES_MAX)
        {
            found.more = true;
            return Ok(false);
        }
        found.bytes += stored.record.len();
        found.hits.push(Hit { topic, stored, queue: queue.queue, queue_offset });
        Ok(true)
    }
}
