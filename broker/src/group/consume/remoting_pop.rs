//! What remoting consumers need beyond a gRPC receive: responses that fit in a frame, dead letters that are named by
//! their physical offset, and a return to pulling.

use std::time::Instant;

use mq_protocol::command;
use mq_protocol::message::MessagePointer;
use mq_protocol::message::pointer::Source;
use mq_store::{QueueId, QueueOffset};

use super::short_handle::stamp_of;
use super::{ConsumeService, Receive, Subscription, TakeGuard, read};
use crate::group::rate::Limiter;
use crate::group::send_back::SendBack;
use crate::model::{BrokerError, Delivery, PullResponse, Result};
use crate::state::dead_letters::{DeadLetter, dead_letter_topic};
use crate::state::keys::ProgressKey;
use crate::state::{StateView, SubscriptionGroup};

/// Record bytes after which a response takes no further message. A frame holds 16 MiB.
const STORED_BYTES_MAX: u64 = 4 << 20;
/// The age and the number of the dead letters among which a repeated send-back looks for its own.
const RECENT_LETTERS_MS: u64 = 60_000;
const RECENT_LETTERS_MAX: u64 = 1_024;

/// The result of a remoting pop.
#[derive(Debug, Default)]
pub(crate) struct Popped {
    pub deliveries: Vec<Delivery>,
    /// The stamp of every delivery's [`ShortHandle`](super::ShortHandle). They share one log entry.
    pub stamp: u32,
    /// The messages in the polled queues that were never delivered.
    pub remaining: u64,
}

impl ConsumeService {
    /// Like [`Self::receive_as`].
    pub(crate) async fn receive_remoting(
        &self,
        request: &Receive,
        quota: Option<&Limiter>,
        takes: &TakeGuard,
    ) -> Result<Popped, BrokerError> {
        let deliveries = self.receive_within(request, STORED_BYTES_MAX, quota, takes).await?;
        let stamp = deliveries.first().map_or(Ok(0), |first| stamp_of(&first.receipt_handle))?;
        Ok(Popped { deliveries, stamp, remaining: self.undelivered(request) })
    }

    /// Returns the number of messages in the polled queues that were never delivered.
    pub(crate) fn undelivered(&self, request: &Receive) -> u64 {
        let Receive { namespace, group_namespace, group, topic, queue: only, .. } = request;
        let Ok(resolved) = self.resolve(Subscription { namespace, group_namespace, group, topic }) else {
            return 0;
        };
        let in_queue = |queue| {
            let key = resolved.key().queue(queue);
            let (cursor, _) = self.view.shared().deliveries.lock().position(&key);
            let (min, end) = self.view.queue_range(key.queue);
            end.saturating_sub(cursor.max(min))
        };
        (0..resolved.topic.queues).filter(|queue| only.is_none_or(|only| only == *queue)).map(in_queue).sum()
    }

    /// Serves a send-back with which RocketMQ's proxy dead-letters a popped message. Returns false for any other.
    ///
    /// The delivery ends in the same step, so there is one dead letter whether or not the ack that follows arrives.
    pub(crate) async fn dead_letter_popped(&self, request: &SendBack<'_>, deadline: Instant) -> Result<bool> {
        let is_forward = request.delay_level < 0 && request.retries_max == Some(0);
        let Some(group) = self.view.group("", request.group).filter(|_| is_forward) else { return Ok(false) };
        let public_offset = request.physical_offset;
        let located = self.find(deadline, move |view| read::locate_public(view, public_offset)).await?;
        let Some((queue, QueueOffset(offset))) = located else { return Ok(false) };
        let Some(topic) = self.view.topic_by_id(queue.topic_id) else { return Ok(false) };
        (request.authorize)(&topic)?;
        let names = Subscription {
            namespace: &topic.namespace,
            group_namespace: "",
            group: request.group,
            topic: &topic.name,
        };
        let handle = self.current_handle(&self.resolve(names)?, queue.queue, offset);
        if handle.deliver_index != 0 {
            match self.forward_to_dead_letter_queue(names, &handle.encode(), deadline).await {
                // The delivery has expired, and a consumer that pulls may have read the message since.
                Err(BrokerError::InvalidHandle { .. }) => {}
                result => return Ok(result.map(|()| true)?),
            }
        }
        let (key, since) = (
            ProgressKey { group: group.key(), queue },
            self.raft.due_time().saturating_sub(RECENT_LETTERS_MS),
        );
        Ok(self.find(deadline, move |view| has_dead_letter(view, &group, (key, offset), since)).await?)
    }

    /// Removes from a pull at `offset` the messages that its group has settled by pops. A consumer resumes at the first
    /// unsettled message, which can be far behind the last acknowledged one.
    pub(crate) fn omit_popped(
        &self,
        key: ProgressKey,
        offset: u64,
        is_push: bool,
        response: &mut PullResponse,
    ) {
        let Some(cursor) = self.cursor(key) else { return };
        let has_mode = || {
            let topic = self.view.topic_by_id(key.queue.topic_id);
            topic.is_some_and(|topic| self.view.request_mode(key.group, &topic.name).is_some())
        };
        let omits = offset < cursor.end
            && match is_push {
                // It never seeks, but may have queried its offset before the last acks. Below feature level 11, only
                // the mode shows that there were any.
                true => cursor.popped || cursor.offset < cursor.end || has_mode(),
                false => {
                    (cursor.popped || cursor.offset < cursor.end)
                        && offset >= cursor.position()
                        && !self.is_replaying(key, cursor.end)
                }
            };
        if !omits {
            return;
        }
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        let Some(progress) = deliveries.progress(&key) else { return };
        response.messages.retain(|message| !progress.is_settled(message.queue_offset));
        let next = response.next_offset;
        let in_flight = progress.in_flight.range(next..).next().map(|(offset, _)| *offset);
        let waiting = progress.message_groups.waiting().range(next..).next().map(|(offset, _)| *offset);
        response.next_offset = in_flight.into_iter().chain(waiting).fold(progress.cursor, u64::min).max(next);
    }
}

/// Returns whether a delivery from this queue offset became a dead letter since a store time. Blocks on disk.
fn has_dead_letter(
    view: &StateView,
    group: &SubscriptionGroup,
    source: (ProgressKey, u64),
    since: u64,
) -> Result<bool, BrokerError> {
    let Some(topic) = view.topic(&group.namespace, &dead_letter_topic(group)) else { return Ok(false) };
    let queue = QueueId::new(topic.id, topic.incarnation, 0);
    let (min, end) = view.queue_range(queue);
    for offset in (min.max(end.saturating_sub(RECENT_LETTERS_MAX))..end).rev() {
        let Some(unit) = read::unit_at(view, queue, offset)? else { break };
        let item = view.shared().records.read(unit.offset)?;
        let Some(item) = item.filter(|item| item.store_time >= since) else { break };
        let pointer =
            (item.kind == command::POINTER).then(|| MessagePointer::parse(&item.body).ok()).flatten();
        let letter = pointer
            .filter(|pointer| pointer.source == Source::DeadLetter)
            .and_then(|pointer| DeadLetter::decode(pointer.source_key));
        if letter.is_some_and(|letter| (letter.key, letter.queue_offset) == source) {
            return Ok(true);
        }
    }
    Ok(false)
}
