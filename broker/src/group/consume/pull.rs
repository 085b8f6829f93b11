//! Handles pulls: reads a queue from an offset that the client manages, leaving nothing in flight.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mq_raft::Leadership;
use mq_store::{QueueId, QueueOffset, Term, Unit};
use tokio::sync::futures::OwnedNotified;
use tokio::sync::watch;

use super::offset::{QueueName, queue_id};
use super::position::{Reader, Request, nearest_offset};
use super::read;
use super::{BATCH_LIMIT, ConsumeService, Filter, MAX_RESPONSE_BYTES, READ_TIMEOUT, Subscription};
use crate::group::rate::{Grant, Limiter};
use crate::model::{BrokerError, ClientInfo, Delivery, PullResponse};

/// Maximum consume queue units per scan.
const MAX_SCAN_UNITS: usize = 1_024;
/// Maximum scans of a search that delays a response.
const MAX_SEARCH_SCANS: u32 = 256;

/// A pull request.
#[derive(Clone, Debug)]
pub struct Pull {
    /// Namespace of the topic.
    pub namespace: String,
    /// Namespace of the group.
    pub group_namespace: String,
    /// Consumer group name.
    pub group: String,
    /// Topic name.
    pub topic: String,
    /// Queue number.
    pub queue: u32,
    /// First queue offset to read.
    pub offset: u64,
    /// Messages that do not match are skipped.
    pub filter: Filter,
    /// Maximum messages, capped at 1,024.
    pub batch: usize,
    /// End of the long poll.
    pub poll_until: Instant,
    /// Deadline for the response.
    pub deadline: Instant,
}

/// A read of one queue, independent of who may make it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueRead<'a> {
    pub offset: u64,
    pub filter: &'a Filter,
    /// Id of the consumer group, which also gets the dead letters that were redriven for it.
    pub reader: Option<u32>,
    /// Maximum messages, capped at 1,024.
    pub batch: usize,
    /// Maximum record bytes, unless the first record alone is larger.
    pub max_bytes: u64,
    /// Whether to return instead of waiting if the queue held only skipped messages, so that they can be committed.
    pub report_skipped: bool,
    /// Whether to return instead of waiting for messages, because the caller has a [`QueueWatch`].
    pub is_watched: bool,
    pub quota: Option<&'a Limiter>,
    pub poll_until: Instant,
    pub deadline: Instant,
}

/// Notices whatever would end the wait of a pull.
pub(crate) struct QueueWatch {
    pub term: Term,
    pub queue: QueueId,
    /// The queue's minimum offset.
    pub min: u64,
    /// The revision of all consumer groups' members.
    pub members: u64,
    notified: OwnedNotified,
    leadership: watch::Receiver<Leadership>,
}

impl ConsumeService {
    /// Starts to watch a queue, if this node leads and the queue ends at `offset`.
    pub(crate) fn watch_end(&self, name: QueueName<'_>, offset: u64) -> Option<QueueWatch> {
        let mut leadership = self.leadership.clone();
        leadership.mark_unchanged();
        let (term, queue) = (self.leader_term().ok()?, self.queue_id(name).ok()?);
        let notified = self.view.shared().arrivals.queue_notifier(queue).notified_owned();
        let (min, end) = self.view.queue_range(queue);
        let members = self.view.shared().members.read().revision();
        (offset == end).then_some(QueueWatch { term, queue, min, members, notified, leadership })
    }

    /// Waits for a change of the queue, its topic or the leadership. Counts as a pull in progress.
    pub(crate) async fn changed(&self, mut watch: QueueWatch) {
        let _in_progress = self.begin_poll();
        tokio::select! {
            () = watch.notified => {}
            _ = watch.leadership.changed() => {}
        }
    }

    /// Reads messages, waiting until `poll_until` if there are none.
    pub async fn pull(&self, request: Pull) -> Result<PullResponse, BrokerError> {
        self.pull_as(request, None, None).await
    }

    /// Like [`Self::pull`], for a client and within its consumer group's quota.
    pub(crate) async fn pull_as(
        &self,
        request: Pull,
        client: Option<&ClientInfo>,
        quota: Option<&Limiter>,
    ) -> Result<PullResponse, BrokerError> {
        let Pull { namespace, group_namespace, group, topic, filter, .. } = &request;
        let Pull { offset, batch, poll_until, deadline, .. } = request;
        let max_bytes = MAX_RESPONSE_BYTES;
        let reader = self.view.group(group_namespace, group).map(|group| group.id);
        let read = QueueRead {
            offset,
            filter,
            reader,
            batch,
            max_bytes,
            report_skipped: false,
            is_watched: false,
            quota,
            poll_until,
            deadline,
        };
        let authorize = || {
            self.leader_term()?;
            let resolved =
                self.resolve_readable(Subscription { namespace, group_namespace, group, topic })?;
            // Pulling is broadcast consumption: every consumer gets every message.
            if !resolved.group.broadcast_enabled {
                return Err(BrokerError::NoBroadcast { group: resolved.group.name.clone() });
            }
            queue_id(&resolved.topic, request.queue).map(Some)
        };
        authorize()?;
        let key =
            self.progress_key(Subscription { namespace, group_namespace, group, topic }, request.queue)?;
        let reader = if client.is_none_or(ClientInfo::is_native) { Reader::Rust } else { Reader::Grpc };
        let position = Request::new(group, key, reader, offset);
        let position = &client.map_or(position, |client| position.with_client(client));
        if let Some(next_offset) = self.admit_pull(position, deadline).await? {
            return Ok(PullResponse { messages: Vec::new(), next_offset, out_of_range: true });
        }
        let mut response = self.read_queue(read, authorize).await?;
        self.finish_pull(position, &mut response, deadline).await?;
        Ok(response)
    }

    /// Reads from the applied state of any member, waiting for messages if there are none.
    ///
    /// `authorize` runs before each scan and after each change of the leadership or the topic. It returns the queue, or
    /// `None` to end the poll. Whatever precedes the wait is boxed, because most polls only wait.
    pub(crate) async fn read_queue(
        &self,
        read: QueueRead<'_>,
        authorize: impl Fn() -> Result<Option<QueueId>, BrokerError>,
    ) -> Result<PullResponse, BrokerError> {
        let _in_progress = self.begin_poll();
        let empty =
            |next_offset, out_of_range| PullResponse { messages: Vec::new(), next_offset, out_of_range };
        let mut leadership = self.leadership.clone();
        let (mut offset, mut caught_up, mut waited, mut grant) = (read.offset, false, false, None);
        loop {
            leadership.mark_unchanged();
            let topics_index = self.view.topics_index();
            let Some(id) = authorize()? else { return Ok(empty(read.offset, false)) };
            let notifier = self.view.shared().arrivals.queue_notifier(id);
            // Register before scanning, so that a message that arrives in between is not missed.
            let notified = notifier.notified();
            if self.view.topics_index() != topics_index {
                continue;
            }
            let (min, end) = self.view.queue_range(id);
            if !(min..=end).contains(&offset) {
                if std::mem::replace(&mut caught_up, true) {
                    let reused = if offset > end {
                        Box::pin(self.first_reused(id, read.deadline)).await?
                    } else {
                        None
                    };
                    return Ok(empty(nearest_offset(offset, (min, end), reused), true));
                }
                // A follower or a deposed leader may lack messages that the client has already seen.
                Box::pin(self.read_barrier(read.deadline)).await?;
                continue;
            }
            if let Some(quota) = read.quota.filter(|_| offset < end && grant.is_none()) {
                let wanted = read.batch.min((end - offset) as usize).max(1);
                grant = Some(Box::pin(self.acquire(quota, wanted, read.poll_until)).await);
                continue;
            }
            let (messages, next_offset) =
                Box::pin(self.read_once(&read, id, offset..end, grant.take())).await?;
            if !messages.is_empty() || Instant::now() >= read.poll_until {
                return Ok(PullResponse { messages, next_offset, out_of_range: false });
            }
            if next_offset > offset {
                offset = next_offset;
                // Scans of cached data never wait.
                tokio::task::coop::consume_budget().await;
                continue;
            }
            if read.is_watched || read.report_skipped && offset > read.offset && !waited {
                return Ok(empty(offset, false));
            }
            waited = true;
            tokio::select! {
                () = notified => {}
                () = tokio::time::sleep_until(read.poll_until.into()) => {}
                // The next iteration handles a leadership change. An error means that the Raft group has
                // stopped.
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return Ok(empty(offset, false));
                    }
                }
            }
        }
    }

    /// Scans a bounded part of a range for a message that a read selects. Returns where it has stopped, and whether that is one.
    pub(super) async fn skip_to_match(
        &self,
        read: QueueRead<'_>,
        id: QueueId,
        Range { start, end }: Range<u64>,
    ) -> Result<(u64, bool), BrokerError> {
        let read = QueueRead { batch: if read.filter.needs_record() { read.batch } else { 1 }, ..read };
        let mut offset = start.max(self.view.queue_range(id).0);
        for _ in 0..MAX_SEARCH_SCANS {
            if offset >= end {
                break;
            }
            let scanned =
                tokio::time::timeout_at(read.deadline.into(), self.scan(&read, id, offset..end)).await;
            let (messages, next) = scanned.map_err(|_| READ_TIMEOUT)??;
            if let Some(first) = messages.first() {
                return Ok((first.queue_offset, true));
            }
            offset = next;
        }
        Ok((offset, false))
    }

    /// Scans within the request's deadline and its quota.
    async fn read_once(
        &self,
        read: &QueueRead<'_>,
        id: QueueId,
        Range { start, end }: Range<u64>,
        grant: Option<Grant<'_>>,
    ) -> Result<(Vec<Delivery>, u64), BrokerError> {
        self.scans.fetch_add(1, Ordering::Relaxed);
        let end = self.pull_end(read.reader, (id, end), (read.poll_until, read.deadline)).await?;
        if start >= end || grant.as_ref().is_some_and(|grant| grant.count == 0) {
            return Ok((Vec::new(), start));
        }
        let read = QueueRead { batch: grant.as_ref().map_or(read.batch, |grant| grant.count), ..*read };
        let scanned = tokio::time::timeout_at(read.deadline.into(), self.scan(&read, id, start..end)).await;
        let (messages, next_offset) = scanned.map_err(|_| READ_TIMEOUT)??;
        grant.into_iter().for_each(|grant| grant.used(messages.len()));
        Ok((messages, next_offset))
    }

    /// Scans once, from the start of a range. Returns the matching messages and the next offset.
    async fn scan(
        &self,
        request: &QueueRead<'_>,
        id: QueueId,
        Range { start: from, end }: Range<u64>,
    ) -> Result<(Vec<Delivery>, u64), BrokerError> {
        let batch = request.batch.clamp(1, BATCH_LIMIT);
        let units =
            self.units(id, from, if request.filter.is_all() { batch } else { MAX_SCAN_UNITS }).await?;
        let mut next = from;
        let (mut matches, mut bytes) = (Vec::new(), 0);
        for (offset, unit) in (from..end).zip(&units) {
            let candidate = request.filter.may_match(unit.tag_hash, request.reader);
            let too_large =
                candidate && !matches.is_empty() && bytes + u64::from(unit.size) > request.max_bytes;
            if matches.len() == batch || too_large {
                break;
            }
            next = offset + 1;
            if candidate {
                matches.push((offset, unit.offset));
                bytes += u64::from(unit.size);
            }
        }
        let entries = matches.iter().map(|(_, physical_offset)| (id, *physical_offset)).collect();
        let records = read::read_entries(&self.view, entries).await?;
        let mut messages = Vec::with_capacity(records.len());
        for ((offset, _), stored) in matches.into_iter().zip(records) {
            let Some(stored) = stored else { continue };
            if request.filter.matches(&stored.properties()?) {
                messages.push(stored.delivery(id.queue, offset, 1));
            }
        }
        Ok((messages, next))
    }

    async fn units(&self, id: QueueId, from: u64, max: usize) -> Result<Vec<Unit>, BrokerError> {
        let shared = self.view.shared();
        if let Some(units) = shared.queues.read_hot(id, QueueOffset(from), max) {
            return Ok(units);
        }
        let reading = tokio::task::spawn_blocking(move || shared.queues.read(id, QueueOffset(from), max));
        read::empty_if_purged(reading.await?)
    }
}
