//! Selects the messages for a receive: due retries in offset order, then new messages. In a PRIORITY topic
//! this holds within each priority.
//!
//! A selection only reserves. The state machine decides what is delivered, using the lease time of the frame. A
//! selection stays valid as long as this node leads in the term in which it was made.

mod progress;
mod scan;

use std::sync::Arc;

use mq_protocol::MessageType;
use mq_protocol::cluster::{GroupedOffset, Redelivery};
use mq_store::{QueueId, Term, Unit};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use self::scan::{QueueScan, Scan};
use super::ResolvedSubscription;
use super::filter::Filter;
use super::offset::queue_id;
use super::read::ReadError;
use super::reservation::{BlockingGuard, PendingRelease, Reservation, SharedReservations};
use super::skipped::SkippedRetries;
use crate::state::StateView;
use crate::state::keys::{GroupRef, SubscriptionKey};

/// Size of the reservation map at which idle entries are evicted.
const MAX_IDLE_ENTRIES: usize = 4_096;

/// Selections are coordinated per subscription.
pub(super) type SelectorKey = SubscriptionKey;

#[derive(Clone, Copy, Debug)]
pub(super) struct SelectRequest<'a> {
    pub resolved: &'a ResolvedSubscription,
    /// Restricts the selection to one queue.
    pub queue: Option<u32>,
    pub filter: &'a Filter,
    pub batch: usize,
    /// Record bytes after which no further message is added.
    pub max_bytes: u64,
    /// The receive comes from a push consumer.
    pub auto_renew: bool,
    pub client_id: &'a str,
    /// Identifies a retry of the same receive in an ordered group.
    pub attempt_id: &'a str,
    pub term: Term,
    pub lease_time: u64,
    /// Allows a `deliver` command without messages, to move the cursor past skipped offsets.
    pub may_skip: bool,
    /// Allows disk reads. Otherwise a cache miss fails with [`ReadError::WouldBlock`].
    pub may_block: bool,
    /// Reserves nothing and only sets [`Selection::available`].
    pub peek: bool,
}

impl SelectRequest<'_> {
    fn by_priority(&self) -> bool {
        self.resolved.topic.message_type == MessageType::Priority as u32
    }
}

/// A selected message.
#[derive(Debug)]
pub(super) struct Candidate {
    pub offset: u64,
    pub unit: Unit,
    /// `None` for a first delivery.
    pub redelivery: Option<Redelivery>,
    /// The message waited for its message group.
    pub resumed: bool,
    /// The message group of a new message, if the state machine is to track it.
    pub message_group: Option<u64>,
}

#[derive(Debug)]
pub(super) struct QueueSelection {
    pub queue: QueueId,
    /// The cursor moves from `from` to `to`. The range is empty if no new offsets were selected.
    pub from: u64,
    pub to: u64,
    pub candidates: Vec<Candidate>,
    /// New offsets that have to wait for their message group.
    pub deferred: Vec<GroupedOffset>,
    /// Waiting offsets that the filter skips.
    pub discarded: Vec<u64>,
    /// Message groups of in-flight deliveries that the state machine does not know yet.
    pub identified: Vec<GroupedOffset>,
    pub reservation: Reservation,
}

impl QueueSelection {
    fn new(queue: QueueId) -> Self {
        Self {
            queue,
            from: 0,
            to: 0,
            candidates: Vec::new(),
            deferred: Vec::new(),
            discarded: Vec::new(),
            identified: Vec::new(),
            reservation: Reservation::default(),
        }
    }

    fn is_empty(&self) -> bool {
        self.reservation.chain_end.is_none() && self.reservation.held.is_empty()
    }
}

#[derive(Debug, Default)]
pub(super) struct Selection {
    pub queues: Vec<QueueSelection>,
    /// A peek found messages to deliver, skip or defer.
    pub available: bool,
    /// Offsets were skipped that no `deliver` command covers yet.
    pub skipped: bool,
    /// An in-flight limit held messages back.
    pub limited: bool,
    /// Lease time at which the next retry becomes due, or a due retry has been skipped for too long.
    pub next_due: Option<u64>,
}

impl Selection {
    fn wake_at(&mut self, lease_time: Option<u64>) {
        self.next_due = [self.next_due, lease_time].into_iter().flatten().min();
    }
}

/// Selects messages and owns the reservations of one broker group.
#[derive(Debug)]
pub(super) struct Selector {
    view: StateView,
    topics: Mutex<FxHashMap<SelectorKey, Arc<SharedReservations>>>,
    pub skipped: SkippedRetries,
}

impl Selector {
    pub(super) fn new(view: StateView, skipped: SkippedRetries) -> Self {
        Self { view, topics: Mutex::default(), skipped }
    }

    pub(super) fn reservations(&self, key: SelectorKey) -> Arc<SharedReservations> {
        let mut topics = self.topics.lock();
        // The map doubles its capacity if too few are idle.
        if topics.len() >= MAX_IDLE_ENTRIES.max(topics.capacity()) && !topics.contains_key(&key) {
            topics.retain(|_, shared| Arc::strong_count(shared) > 1 || !shared.is_idle());
            let in_use = topics.len();
            topics.reserve(in_use);
        }
        Arc::clone(topics.entry(key).or_default())
    }

    /// Selects and reserves messages.
    pub(super) fn select(&self, request: SelectRequest<'_>) -> Result<Selection, ReadError> {
        let topic = &request.resolved.topic;
        if let Some(queue) = request.queue {
            queue_id(topic, queue)?;
        }
        let shared = self.reservations(request.resolved.key());
        let _blocking = request.may_block.then(|| BlockingGuard::new(&shared.blocking));
        let mut reservations = shared.lock(request.may_block).ok_or(ReadError::WouldBlock)?;
        let count = topic.queues;
        reservations.enter_term(request.term, count);
        // In a PRIORITY topic the queue number is the priority, highest first. Other topics use round robin.
        let (first, by_priority) = (reservations.next_queue, request.by_priority());
        let order = (0..count).map(|step| match by_priority {
            true => count - 1 - step,
            false => first.wrapping_add(step) % count,
        });
        let order = order.filter(|queue| request.queue.is_none_or(|only| only == *queue));
        let (mut scan, mut queues) = Scan::new(self, request, order, &reservations.queues);
        if queues.iter().any(QueueScan::has_duplicates) {
            // The client missed the response: deliver the same messages again, and no others.
            queues.iter_mut().try_for_each(|queue| scan.duplicates(queue))?;
        } else if by_priority {
            for queue in &mut queues {
                scan.retries(queue)?;
                scan.first_deliveries(queue)?;
            }
        } else if reservations.new_first {
            queues.iter_mut().try_for_each(|queue| scan.first_deliveries(queue))?;
            queues.iter_mut().try_for_each(|queue| scan.retries(queue))?;
        } else {
            queues.iter_mut().try_for_each(|queue| scan.retries(queue))?;
            queues.iter_mut().try_for_each(|queue| scan.first_deliveries(queue))?;
        }
        if request.peek {
            let available = queues.iter().any(|queue| !queue.selected.is_empty());
            return Ok(Selection { available, ..scan.selection });
        }
        // A message that needs a response of its own gets the next one, so that others cannot starve it.
        reservations.new_first = scan.left_out.is_some() && !reservations.new_first;
        if request.queue.is_none() {
            let left_out = scan.left_out.filter(|_| reservations.new_first);
            reservations.next_queue = left_out.unwrap_or(first.wrapping_add(1) % count.max(1));
        }
        let selected = queues.into_iter().map(|queue| queue.selected).filter(|selected| !selected.is_empty());
        let selected: Vec<_> = selected.collect();
        for selection in &selected {
            reservations.queues[selection.queue.queue as usize].reserve(&selection.reservation);
        }
        Ok(Selection { queues: selected, ..scan.selection })
    }

    /// Releases the reservation of one queue. `cursor_moved` is true if the state machine accepted its new offsets.
    pub(super) fn release(
        &self,
        group: GroupRef,
        term: Term,
        selection: &QueueSelection,
        cursor_moved: bool,
    ) {
        let QueueId { topic_id, incarnation, queue } = selection.queue;
        let shared = self.topics.lock().get(&SelectorKey { group, topic_id, incarnation }).cloned();
        if let Some(shared) = shared {
            let reservation = selection.reservation.clone();
            shared.pending.lock().push(PendingRelease { term, queue, reservation, cursor_moved });
        }
        // Wake receives that found these offsets reserved. For delivered messages, the state machine does that.
        if selection.reservation.frees_messages(cursor_moved) {
            self.view.shared().arrivals.notify(topic_id);
        }
    }
}
