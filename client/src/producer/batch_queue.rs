//! Queues and batches the messages of one topic, or of all, for one broker group, limiting the requests in flight.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use mq_protocol::v2;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::dispatch::Affinity;
use super::sender::{send_batch, send_mixed};
use super::window::Window;
use super::{SendReceipt, Shared};
use crate::broker_group::BrokerGroup;
use crate::error::{Cause, NotStored, SendError};

/// Maximum messages per request.
pub(super) const REQUEST_MESSAGES_MAX: usize = 256;
/// Maximum bytes per request. A larger send is sent alone.
const REQUEST_BYTES_MAX: usize = 256 * 1024;
/// Bounds the cost of passing waiting messages to the next broker group: a longer backlog stays for more batches.
const ROTATED_PER_BATCH: usize = 4 * REQUEST_MESSAGES_MAX;
/// How long a partial batch waits for the response to the previous request.
const PIPELINE_AFTER: Duration = Duration::from_millis(2);
/// How often a batch yields to the tasks that are still adding messages to it.
const YIELDS_MAX: usize = 4;
/// A rejected batch is retried more often than this, so an older rejection no longer blocks its queue.
const BUSY_AGE_MAX: Duration = Duration::from_secs(1);

/// The topic of the queue that the unordered messages of all topics share.
pub(super) static ALL_TOPICS: v2::Resource =
    v2::Resource { resource_namespace: String::new(), name: String::new() };

/// Resolves the race between the sender task sending a message and its caller timing out.
#[derive(Debug, Clone, Default)]
pub(crate) struct Claim(Arc<ClaimState>);

#[derive(Debug, Default)]
struct ClaimState {
    taken: AtomicBool,
    blocked_by: OnceLock<Arc<Cause>>,
}

impl Claim {
    /// Returns `true` for the first caller only.
    pub(crate) fn take(&self) -> bool {
        !self.0.taken.swap(true, Ordering::AcqRel)
    }

    /// Returns the rejection that blocked the message's queue shortly before its deadline.
    pub(crate) fn blocked_by(&self) -> Option<Cause> {
        self.0.blocked_by.get().map(|cause| Cause::clone(cause))
    }
}

/// The result of an acknowledged send.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) receipt: SendReceipt,
    pub(crate) namespace: String,
    /// The receipts of a batch's other messages.
    pub(crate) rest: Vec<SendReceipt>,
    /// The recall handle of a delayed message, or the id of a transaction.
    pub(crate) token: String,
}

/// A message, or an atomic batch of them, whose caller is waiting for the result. It is sent, retried, moved and failed
/// as a whole, and has one sequence per message.
#[derive(Debug)]
pub(crate) struct PendingSend {
    /// Boxed, because a send moves several times.
    wire: Box<v2::Message>,
    /// The other messages of a batch.
    rest: Vec<v2::Message>,
    /// Whether the caller selected the queue, so that it must not move.
    pub(crate) pinned: bool,
    pub(crate) bytes: usize,
    pub(crate) deadline: Instant,
    pub(crate) attempts: u32,
    /// Set once any attempt ends with an unknown outcome.
    pub(crate) maybe_stored: bool,
    /// Why the current broker group rejected the message, while another one is sought.
    pub(crate) rejection: Option<Cause>,
    /// The broker groups that the message has left after a rejection.
    pub(crate) rejected_by: Vec<String>,
    pub(crate) affinity: Option<Arc<Affinity>>,
    /// Its place in the send order of the producer's ordered messages.
    pub(crate) position: u64,
    /// Whether it belongs to a run for which several broker groups take turns.
    pub(crate) rotates: bool,
    claim: Claim,
    reply: oneshot::Sender<Result<Stored, SendError>>,
    _permit: OwnedSemaphorePermit,
}

impl PendingSend {
    pub(crate) fn new(
        wire: Box<v2::Message>,
        rest: Vec<v2::Message>,
        bytes: usize,
        deadline: Instant,
        claim: Claim,
        reply: oneshot::Sender<Result<Stored, SendError>>,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        Self {
            wire,
            rest,
            pinned: false,
            bytes,
            deadline,
            attempts: 0,
            maybe_stored: false,
            rejection: None,
            rejected_by: Vec::new(),
            affinity: None,
            position: 0,
            rotates: false,
            claim,
            reply,
            _permit: permit,
        }
    }

    pub(crate) fn topic(&self) -> &v2::Resource {
        self.wire.topic.as_ref().unwrap_or(&ALL_TOPICS)
    }

    pub(crate) fn messages(&self) -> impl Iterator<Item = &v2::Message> {
        std::iter::once(&*self.wire).chain(&self.rest)
    }

    pub(crate) fn count(&self) -> usize {
        1 + self.rest.len()
    }

    /// Returns whether any broker group may store it.
    pub(crate) fn is_movable(&self) -> bool {
        !self.pinned && self.message_group().is_none()
    }

    pub(crate) fn message_group(&self) -> Option<&str> {
        self.wire.system_properties.as_ref()?.message_group.as_deref()
    }

    pub(crate) fn set_queue(&mut self, queue_id: i32) {
        for message in std::iter::once(&mut *self.wire).chain(&mut self.rest) {
            let system = message.system_properties.get_or_insert_default();
            // The broker derives the queue from a priority.
            if system.priority.is_none() {
                system.queue_id = queue_id;
            }
        }
    }

    /// Undoes [`Self::take`] for a message that was certainly not stored.
    pub(crate) fn release(&self) {
        self.claim.0.taken.store(false, Ordering::Release);
    }

    /// Claims the message for sending. Returns `false` if its deadline has passed or its caller timed out.
    pub(crate) fn take(&self, now: Instant) -> bool {
        self.deadline > now && self.claim.take()
    }

    /// Completes the send with one entry per message.
    pub(crate) fn complete(mut self, broker_group: &str, entries: &[v2::SendResultEntry]) {
        let receipt = |message: v2::Message, index: usize| {
            let system = message.system_properties.unwrap_or_default();
            SendReceipt {
                topic: message.topic.unwrap_or_default().name,
                broker_group: broker_group.to_owned(),
                queue: system.queue_id.try_into().ok(),
                offset: entries.get(index).map_or(0, |entry| entry.offset.try_into().unwrap_or(0)),
                message_id: system.message_id,
                attempts: self.attempts,
            }
        };
        let token = entries.first().map(|entry| {
            if entry.transaction_id.is_empty() { &entry.recall_handle } else { &entry.transaction_id }
        });
        let namespace = self.wire.topic.as_mut().map(|topic| std::mem::take(&mut topic.resource_namespace));
        let stored = Stored {
            namespace: namespace.unwrap_or_default(),
            receipt: receipt(*self.wire, 0),
            rest: self.rest.into_iter().zip(1..).map(|(message, index)| receipt(message, index)).collect(),
            token: token.cloned().unwrap_or_default(),
        };
        // The caller may have stopped waiting.
        let _ = self.reply.send(Ok(stored));
    }

    /// Fails the send. The error is `Unknown` if any attempt may have stored the message.
    pub(crate) fn fail(self, why: NotStored) {
        let message_id = self.wire.system_properties.unwrap_or_default().message_id;
        let error = if self.maybe_stored {
            let cause = match why {
                NotStored::Refused(cause) | NotStored::Unavailable(cause) => cause,
                NotStored::Invalid(invalid) => {
                    Cause::Status { code: 0, message: invalid.to_string(), reason: None }
                }
            };
            SendError::Unknown { message_id, cause }
        } else {
            SendError::NotStored { why, message_id }
        };
        let _ = self.reply.send(Err(error));
    }
}

#[derive(Debug)]
pub(crate) struct BatchQueue {
    pub(crate) producer: Weak<Shared>,
    pub(crate) topic: v2::Resource,
    pub(crate) group: Arc<BrokerGroup>,
    pub(crate) window: Arc<Window>,
    /// Its messages must be stored in the order in which they were queued.
    pub(crate) ordered: bool,
    in_flight_max: usize,
    state: Mutex<State>,
    /// Tells the filling slot that its batch is full or that another slot is released.
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Bounded by the producer's permits.
    pending: VecDeque<PendingSend>,
    /// Occupied request slots.
    in_flight: usize,
    /// Whether one of them waits for more messages. It takes all that are pushed meanwhile.
    filling: bool,
    /// The highest position that a batch has contained.
    batched: u64,
    /// The number of batches so far.
    turns: u32,
}

impl State {
    /// Returns whether the waiting messages fill a request, assuming that all are as large as the last.
    fn has_full_batch(&self) -> bool {
        let count = self.pending.len();
        count >= REQUEST_MESSAGES_MAX
            || self.pending.back().is_some_and(|last| count * last.bytes >= REQUEST_BYTES_MAX)
    }
}

impl BatchQueue {
    pub(crate) fn new(
        producer: &Arc<Shared>,
        topic: v2::Resource,
        group: Arc<BrokerGroup>,
        window: Arc<Window>,
        ordered: bool,
    ) -> Self {
        let in_flight_max = if ordered { 1 } else { producer.requests_in_flight };
        Self {
            producer: Arc::downgrade(producer),
            topic,
            group,
            window,
            ordered,
            in_flight_max,
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.in_flight == 0 && state.pending.is_empty()
    }

    /// Returns whether a message with a higher position waits here or may have been sent from here.
    pub(crate) fn has_message_after(&self, position: u64) -> bool {
        let state = self.state.lock();
        state.batched > position || state.pending.back().is_some_and(|last| last.position > position)
    }

    /// Returns the position of the first waiting message that is movable.
    pub(crate) fn first_of_run(&self) -> Option<u64> {
        let state = self.state.lock();
        state.pending.iter().find(|pending| pending.is_movable()).map(|first| first.position)
    }

    /// Queues a message and starts a sender task if a request slot is free.
    pub(crate) fn push(self: &Arc<Self>, pending: PendingSend) {
        let mut state = self.state.lock();
        state.pending.push_back(pending);
        if state.filling && state.has_full_batch() {
            self.changed.notify_one();
        }
        self.start_slot(state);
    }

    fn start_slot(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.filling || state.pending.is_empty() || state.in_flight >= self.in_flight_max {
            return;
        }
        (state.in_flight, state.filling) = (state.in_flight + 1, true);
        drop(state);
        let slot = Slot { queue: Arc::clone(self), filling: true };
        crate::spawn("send", async move { slot.run().await });
    }

    /// Waits for more messages, because a request costs the brokers far more than a message. A partial batch waits briefly for
    /// the previous response, and then for the sends of the tasks that the response has woken.
    async fn fill(&self) {
        let (until, mut seen) = (Instant::now() + PIPELINE_AFTER, None);
        let must_wait = || {
            let state = self.state.lock();
            state.in_flight > 1 && !state.has_full_batch()
        };
        while must_wait() && tokio::time::timeout_at(until, self.changed.notified()).await.is_ok() {}
        for _ in 0..YIELDS_MAX {
            let count = {
                let state = self.state.lock();
                (!state.has_full_batch()).then_some(state.pending.len())
            };
            if count.is_none() || std::mem::replace(&mut seen, count) == count {
                return;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Returns unsent messages to the front, preserving their order.
    pub(crate) fn requeue(&self, rest: Vec<PendingSend>) {
        let mut state = self.state.lock();
        for pending in rest.into_iter().rev() {
            state.pending.push_front(pending);
        }
    }

    /// Records the latest "busy" rejection as the cause for the messages that expire soon after it, here or in `batch`.
    pub(crate) fn mark_blocked(&self, batch: &[PendingSend]) {
        let recent = self.window.last_busy.lock().clone().filter(|(at, _)| at.elapsed() < BUSY_AGE_MAX);
        let Some((at, cause)) = recent else { return };
        let state = self.state.lock();
        for pending in
            state.pending.iter().chain(batch).filter(|pending| pending.deadline <= at + BUSY_AGE_MAX)
        {
            pending.claim.0.blocked_by.get_or_init(|| Arc::clone(&cause));
        }
    }

    /// Removes the queued messages for which `select` returns a value, preserving their order.
    pub(crate) fn extract<T>(&self, select: impl Fn(&PendingSend) -> Option<T>) -> Vec<(PendingSend, T)> {
        let mut state = self.state.lock();
        let mut extracted = Vec::new();
        for pending in std::mem::take(&mut state.pending) {
            match select(&pending) {
                Some(value) => extracted.push((pending, value)),
                None => state.pending.push_back(pending),
            }
        }
        extracted
    }

    /// Takes the filling slot's batch. Returns `None` if the queue is empty.
    fn next_request(self: &Arc<Self>) -> Option<Vec<PendingSend>> {
        let mut state = self.state.lock();
        state.filling = false;
        let mut request = Vec::new();
        let (mut count, mut bytes) = (0, 0);
        // The first turns are short, so that a few messages also reach every broker group.
        let turn_max = 4_usize.saturating_pow(state.turns).min(REQUEST_MESSAGES_MAX);
        while let Some(next) = state.pending.front() {
            let count_max = if next.rotates { turn_max } else { REQUEST_MESSAGES_MAX };
            let full = count + next.count() > count_max || bytes + next.bytes > REQUEST_BYTES_MAX;
            if full && !request.is_empty() {
                break;
            }
            let Some(next) = state.pending.pop_front() else { break };
            count += next.count();
            bytes += next.bytes;
            state.batched = state.batched.max(next.position);
            request.push(next);
        }
        if request.is_empty() {
            return None;
        }
        state.turns = state.turns.saturating_add(1);
        self.start_slot(state);
        Some(request)
    }
}

/// An occupied request slot, released on drop.
struct Slot {
    queue: Arc<BatchQueue>,
    filling: bool,
}

impl Slot {
    async fn run(mut self) {
        let mut batches = 0;
        while self.filling {
            self.queue.fill().await;
            self.filling = false;
            let Some(request) = self.queue.next_request() else { break };
            // The producer is dropped only after all callers have stopped waiting.
            if let Some(producer) = self.queue.producer.upgrade() {
                match self.queue.topic == ALL_TOPICS {
                    true => Box::pin(send_mixed(&producer, &self.queue, request)).await,
                    false => send_batch(&producer, &self.queue, request).await,
                }
                batches += 1;
                if producer.preserve_order
                    && self.queue.state.lock().pending.len() <= batches * ROTATED_PER_BATCH
                {
                    batches = 0;
                    producer.rotate(&self.queue);
                }
            }
            self.filling = !std::mem::replace(&mut self.queue.state.lock().filling, true);
        }
        // A message may have arrived while this slot was still occupied.
        let queue = Arc::clone(&self.queue);
        drop(self);
        queue.start_slot(queue.state.lock());
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.in_flight -= 1;
        state.filling &= !self.filling;
        if state.filling {
            self.queue.changed.notify_one();
        }
    }
}
