//! Pages through the messages of a topic in all broker groups, newest first.
//!
//! A page token holds a log position for each broker group that has more. Following the tokens therefore returns each
//! match once, whatever is sent meanwhile and however many messages share a store time.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::read_topic_request::Start;
use mq_protocol::cluster::{FindMessagesRequest, FoundMessage, QueueRecord, ReadTopicRequest};
use mq_protocol::message::properties::{PropertiesBuilder, for_each_key, name};

use super::{AdminService, GroupRequest as _};
use crate::model::InvalidRequest::BadRequest;
use crate::model::{ErrorCode, RequestContext, Resource, Result};

pub(crate) const PAGE_SIZE: u32 = 32;
/// The number of messages per read if few of them may match.
const SCAN_BATCH: u32 = 1_000;
/// A page starts no further read after this time.
const SCAN_TIME: Duration = Duration::from_secs(1);

/// What a message must match. An empty text matches all.
pub(crate) struct Query {
    pub topic: Resource,
    pub key: String,
    /// A part of the body or of a property's value.
    pub contains: String,
    /// Store times. The end is at least 2, because `FindMessages` takes a latest time of 0 for none.
    pub times: Range<u64>,
}

/// A message and its place.
pub(crate) struct Located {
    pub broker_group: String,
    pub queue: u32,
    pub record: QueueRecord,
}

impl Located {
    pub(crate) fn new(broker_group: &str, found: FoundMessage) -> Self {
        Self {
            broker_group: broker_group.to_owned(),
            queue: found.queue,
            record: found.record.unwrap_or_default(),
        }
    }

    pub(crate) fn property(&self, name: &str) -> &str {
        self.record.properties.get(name).map_or("", String::as_str)
    }

    fn has_key(&self, key: &str) -> bool {
        let (mut encoded, mut found) = (PropertiesBuilder::new(), false);
        for name in [name::KEYS, name::KEY_LENGTHS] {
            if self.record.properties.get(name).is_some_and(|value| encoded.push(name, value).is_err()) {
                return false;
            }
        }
        for_each_key(&encoded.finish(), |own| found |= own == key);
        found
    }
}

#[derive(Default)]
pub(crate) struct Results {
    pub messages: Vec<Located>,
    /// The reasons why the result is incomplete.
    pub gaps: Vec<String>,
    /// Where the next page starts.
    pub next: Option<String>,
    /// The store time that the search had reached when its time was up.
    pub stopped_at: Option<u64>,
}

impl Query {
    pub(crate) fn matches(&self, message: &Located) -> bool {
        let QueueRecord { body, properties, store_time, .. } = &message.record;
        self.times.contains(store_time)
            && (self.key.is_empty() || message.has_key(&self.key))
            && (self.contains.is_empty()
                || properties.values().any(|value| value.contains(&self.contains))
                || String::from_utf8_lossy(body).contains(&self.contains))
    }

    pub(crate) fn read_request(&self) -> ReadTopicRequest {
        let Resource { namespace, name: topic } = self.topic.clone();
        let max = if self.key.is_empty() && self.contains.is_empty() { PAGE_SIZE + 1 } else { SCAN_BATCH };
        let start = (self.times.end != u64::MAX).then_some(Start::StoreTime(self.times.end));
        ReadTopicRequest { namespace, topic, start, backward: true, max, ..Default::default() }
    }
}

/// The messages of one broker group.
#[derive(Default)]
struct Source {
    broker_group: String,
    /// The messages that have not been read lie below this position, and none is newer than this store time.
    unread: Option<(u64, u64)>,
    buffer: VecDeque<Located>,
    is_exhausted: bool,
    has_failed: bool,
}

impl Source {
    fn parse(token: &str) -> Option<Self> {
        let (broker_group, unread) = match token.split('/').collect::<Vec<_>>()[..] {
            [name] => (name, None),
            [name, position, time] => (name, Some((position.parse().ok()?, time.parse().ok()?))),
            _ => return None,
        };
        Some(Self { broker_group: broker_group.to_owned(), unread, ..Self::default() })
    }

    /// Returns its part of the page token, unless it has nothing left.
    fn token(&self) -> Option<String> {
        let buffered = self.buffer.front().map(|next| (next.record.log_offset + 1, next.record.store_time));
        (buffered.is_some() || !self.is_exhausted).then(|| match buffered.or(self.unread) {
            Some((position, time)) => format!("{}/{position}/{time}", self.broker_group),
            None => self.broker_group.clone(),
        })
    }

    fn needs_read(&self) -> bool {
        self.buffer.is_empty() && !self.is_exhausted && !self.has_failed
    }

    async fn fill(&mut self, admin: &AdminService, cx: &RequestContext, query: &Query) -> Result<()> {
        if !self.needs_read() {
            return Ok(());
        }
        let (position, time) = self.unread.unwrap_or((u64::MAX, query.times.end - 1));
        if !query.key.is_empty() {
            let request = FindMessagesRequest {
                namespace: query.topic.namespace.clone(),
                topic: query.topic.name.clone(),
                by: Some(By::Key(query.key.clone())),
                begin_ms: query.times.start,
                end_ms: time,
                max: 2 * PAGE_SIZE,
                ..Default::default()
            };
            let mut found = request.execute(admin, cx, &self.broker_group).await?;
            found
                .messages
                .retain(|one| one.record.as_ref().is_some_and(|record| record.log_offset < position));
            // The index cannot continue within one millisecond, so the rest of a large batch is read from the queues.
            if !found.messages.is_empty() || !found.more {
                self.accept(found.messages, found.more, query);
                return Ok(());
            }
        }
        let mut request = query.read_request();
        request.start = self.unread.map(|_| Start::Position(position)).or(request.start);
        let read = request.execute(admin, cx, &self.broker_group).await?;
        self.unread = Some((read.next, time));
        self.accept(read.messages, read.more, query);
        Ok(())
    }

    fn accept(&mut self, messages: Vec<FoundMessage>, more: bool, query: &Query) {
        self.is_exhausted = !more;
        for message in messages.into_iter().map(|found| Located::new(&self.broker_group, found)) {
            if message.record.store_time < query.times.start {
                self.is_exhausted = true;
                return;
            }
            self.unread = Some((message.record.log_offset, message.record.store_time));
            self.buffer.push_back(message);
        }
    }
}

impl AdminService {
    /// Returns the page that `token` names, or the first one if it is empty.
    pub(crate) async fn browse(&self, cx: &RequestContext, query: &Query, token: &str) -> Result<Results> {
        let (mut sources, mut results) = (self.sources(token)?, Results::default());
        let (give_up, mut reached) = (Instant::now() + SCAN_TIME, 0);
        self.fill(cx, query, &mut sources, &mut results.gaps).await?;
        while results.messages.len() < PAGE_SIZE as usize {
            if sources.iter().any(Source::needs_read) {
                if Instant::now() > give_up {
                    results.stopped_at = Some(reached);
                    break;
                }
                self.fill(cx, query, &mut sources, &mut results.gaps).await?;
                continue;
            }
            let newest = sources
                .iter_mut()
                .max_by_key(|source| source.buffer.front().map(|next| next.record.store_time));
            let Some(message) = newest.and_then(|source| source.buffer.pop_front()) else { break };
            reached = message.record.store_time;
            results.messages.extend(query.matches(&message).then_some(message));
        }
        let has_more = sources.iter().any(|source| !source.has_failed && source.token().is_some());
        results.next = has_more.then(|| Vec::from_iter(sources.iter().filter_map(Source::token)).join(","));
        Ok(results)
    }

    fn sources(&self, token: &str) -> Result<Vec<Source>> {
        let mut known = self.known_broker_groups();
        if token.is_empty() {
            return Ok(known
                .into_iter()
                .map(|broker_group| Source { broker_group, ..Source::default() })
                .collect());
        }
        let parse = |part| Source::parse(part).filter(|source| known.remove(&source.broker_group));
        let sources: Option<_> = token.split(',').map(parse).collect();
        Ok(sources.ok_or_else(|| BadRequest("the page token is not from an earlier page".into()))?)
    }

    /// Reads for the sources that need it, and drops those without the topic. Fails on a denial, or if none works.
    async fn fill(
        &self,
        cx: &RequestContext,
        query: &Query,
        sources: &mut Vec<Source>,
        gaps: &mut Vec<String>,
    ) -> Result<()> {
        let reads = Vec::from_iter(sources.iter_mut().map(|source| source.fill(self, cx, query)));
        let (results, mut failure) = (join_all(reads).await, None);
        for (mut source, result) in std::mem::take(sources).into_iter().zip(results) {
            match result {
                Ok(()) => {}
                Err(error) if error.code == ErrorCode::Forbidden => return Err(error),
                Err(error) if error.code == ErrorCode::TopicNotFound => {
                    failure.get_or_insert(error);
                    continue;
                }
                Err(error) => {
                    let reason = Self::reason_for_no_result(&error);
                    gaps.push(format!("No result from {}: {reason}.", source.broker_group));
                    (source.has_failed, failure) = (true, Some(error));
                }
            }
            sources.push(source);
        }
        failure.filter(|_| sources.iter().all(|source| source.has_failed)).map_or(Ok(()), Err)
    }
}
