//! Keeps received messages invisible until they are settled.
//!
//! A renewal replaces the receipt handle. A settlement therefore waits for a renewal in progress, and a renewal with an
//! unknown outcome is repeated with the same idempotency key until the valid handle is known.

use std::collections::HashMap;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::ack::{Reply, Settled, Settlement, change_key};
use super::receive::Batch;
use super::{INVISIBLE_MS_MAX, Origin, Shared};
use crate::client::{in_range, millis};
use crate::error::AckError;
use crate::message::MessageView;
use crate::response::code;

/// Renewal ends this long after the receive, so that a stuck application does not hide a message forever.
const HOLD_MAX: Duration = Duration::from_secs(3 * 3_600);
/// How many times per invisible duration the leases are checked.
const CHECKS: u32 = 10;
/// Maximum concurrent renewals, nacks and dead-letter requests per broker group.
const REQUESTS_MAX: usize = 64;

/// A received message, which stays invisible to the rest of the consumer group for as long as this value exists.
///
/// Dropping it unsettled only ends the renewal, so the message is redelivered after its invisible duration. Renewal
/// outdates [`MessageView::receipt_handle`]; settle a delivery only through its own methods.
pub struct Delivery {
    message: MessageView,
    leases: Arc<Leases>,
    /// `None` once it is settled.
    id: Option<u64>,
}

impl Delivery {
    /// Acknowledges the message, so that it is not delivered again. Concurrent acks share requests.
    pub fn ack(self) -> Settled {
        self.settle(Settlement::Ack)
    }

    /// Has the message redelivered after `delay`, or dead-lettered if this was its last attempt.
    pub fn nack(self, delay: Duration) -> Settled {
        self.settle(Settlement::Nack(delay))
    }

    /// Moves the message to the consumer group's dead-letter topic.
    pub fn dead_letter(self) -> Settled {
        self.settle(Settlement::DeadLetter)
    }

    /// Returns whether the message is certainly still invisible to other consumers. That ends if it cannot be renewed.
    #[must_use]
    pub fn is_held(&self) -> bool {
        let table = self.leases.table.lock();
        self.id.and_then(|id| table.leases.get(&id)).is_some_and(|lease| Instant::now() < lease.valid_until)
    }

    pub(super) fn release(self) {
        self.nack(Duration::ZERO);
    }

    fn settle(mut self, settlement: Settlement) -> Settled {
        let (reply, settled) = Reply::new(&self.leases.shared, &self.message, settlement);
        if let Some(id) = self.id.take() {
            self.leases.settle(id, settlement, reply);
        }
        settled
    }
}

/// Omits the leases, which would print the state of the whole client.
impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery").field("message", &self.message).finish_non_exhaustive()
    }
}

impl Deref for Delivery {
    type Target = MessageView;

    fn deref(&self) -> &MessageView {
        &self.message
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.leases.table.lock().leases.remove(&id);
        }
    }
}

/// The unsettled deliveries of a consumer.
#[derive(Debug)]
pub(super) struct Leases {
    pub(super) shared: Arc<Shared>,
    pub(super) invisible: Duration,
    /// Deliveries can be settled on any thread.
    pub(super) runtime: tokio::runtime::Handle,
    table: Mutex<Table>,
    /// Per broker group, so that one that is down does not hold up the renewals of the others.
    requests: Mutex<HashMap<String, Arc<Semaphore>>>,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    leases: HashMap<u64, Lease>,
}

#[derive(Debug)]
struct Lease {
    origin: Arc<Origin>,
    handle: String,
    received: Instant,
    /// The invisible duration ends no earlier than this.
    valid_until: Instant,
    state: State,
}

#[derive(Debug)]
enum State {
    Idle,
    /// Holds the settlement that waits for the new handle, if any.
    Renewing(Option<(Settlement, Reply)>),
    /// The renewal may have been applied.
    Unresolved(Renewal),
    /// The broker rejected a renewal.
    Ended,
}

#[derive(Debug, Clone, Copy)]
struct Renewal {
    key: u64,
    first_sent: Instant,
}

impl Leases {
    pub(super) fn start(shared: Arc<Shared>, invisible: Duration) -> Arc<Self> {
        let runtime = tokio::runtime::Handle::current();
        let leases = Arc::new(Self {
            shared,
            invisible,
            runtime,
            table: Mutex::default(),
            requests: Mutex::default(),
        });
        crate::spawn("renewal-timer", renew_periodically(Arc::downgrade(&leases), invisible / CHECKS));
        leases
    }

    /// Starts to renew the messages of a response.
    pub(super) fn hold(self: &Arc<Self>, origin: &Arc<Origin>, batch: Batch) -> Vec<Delivery> {
        let (received, valid_until) = (batch.requested_at, batch.requested_at + self.invisible);
        let mut table = self.table.lock();
        let hold = |message: MessageView| {
            let (id, origin, handle) =
                (table.next_id, Arc::clone(origin), message.receipt_handle().to_owned());
            table.next_id += 1;
            table.leases.insert(id, Lease { origin, handle, received, valid_until, state: State::Idle });
            Delivery { message, leases: Arc::clone(self), id: Some(id) }
        };
        batch.messages.into_iter().map(hold).collect()
    }

    fn settle(self: &Arc<Self>, id: u64, settlement: Settlement, reply: Reply) {
        let _runtime = self.runtime.enter();
        let mut table = self.table.lock();
        let Some(mut lease) = table.leases.remove(&id) else { return };
        let unresolved = match lease.state {
            State::Idle | State::Ended => {
                drop(table);
                return self.send(lease, settlement, reply);
            }
            State::Renewing(_) => None,
            State::Unresolved(renewal) => Some(self.renew(id, &lease, renewal)),
        };
        lease.state = State::Renewing(Some((settlement, reply)));
        table.leases.insert(id, lease);
        drop(table);
        unresolved.into_iter().for_each(|renewal| crate::spawn("renewal", renewal));
    }

    fn send(self: &Arc<Self>, Lease { origin, handle, .. }: Lease, settlement: Settlement, reply: Reply) {
        let delay = match settlement {
            Settlement::Ack => return self.shared.queue_acks([(origin, handle, reply)]),
            Settlement::Nack(delay) => Some(delay),
            Settlement::DeadLetter => None,
        };
        if let Err(invalid) = in_range("nack delay in ms", delay.map_or(0, millis), 0, INVISIBLE_MS_MAX) {
            return reply.send(Err(invalid.into()));
        }
        let (shared, requests) = (Arc::clone(&self.shared), self.requests(&origin));
        crate::spawn("settle", async move {
            let deadline = shared.deadline();
            let _permit = requests.acquire().await;
            reply.send(match delay {
                Some(delay) => shared.change(&origin, &handle, delay, change_key(), deadline).await.map(drop),
                None => shared.dead_letter(&origin, &handle, deadline).await,
            });
        });
    }

    fn requests(&self, origin: &Origin) -> Arc<Semaphore> {
        let mut requests = self.requests.lock();
        requests.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        let semaphore = requests.entry(origin.broker_group.clone());
        Arc::clone(semaphore.or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_MAX))))
    }

    /// Renews the leases that have less than half of the invisible duration left.
    fn renew_due(self: &Arc<Self>) {
        let (now, mut renewals) = (Instant::now(), Vec::new());
        for (id, lease) in &mut self.table.lock().leases {
            let renewal = match lease.state {
                _ if now >= lease.received + HOLD_MAX => continue,
                State::Idle if now + self.invisible / 2 >= lease.valid_until => {
                    Renewal { key: change_key(), first_sent: now }
                }
                State::Unresolved(renewal) => renewal,
                _ => continue,
            };
            lease.state = State::Renewing(None);
            renewals.push(self.renew(*id, lease, renewal));
        }
        renewals.into_iter().for_each(|renewal| crate::spawn("renewal", renewal));
    }

    fn renew(self: &Arc<Self>, id: u64, lease: &Lease, renewal: Renewal) -> impl Future<Output = ()> + use<> {
        let (leases, origin, handle) = (Arc::clone(self), Arc::clone(&lease.origin), lease.handle.clone());
        async move {
            let (requests, deadline) = (leases.requests(&origin), leases.shared.deadline());
            let _permit = requests.acquire().await;
            let result =
                leases.shared.change(&origin, &handle, leases.invisible, renewal.key, deadline).await;
            leases.renewed(id, renewal, result);
        }
    }

    fn renewed(self: &Arc<Self>, id: u64, renewal: Renewal, result: Result<String, AckError>) {
        let mut table = self.table.lock();
        let Some(lease) = table.leases.get_mut(&id) else { return };
        let state = match result {
            Ok(handle) => {
                (lease.handle, lease.valid_until) = (handle, renewal.first_sent + self.invisible);
                State::Idle
            }
            // With the same key, an earlier attempt cannot be the reason for an invalid handle.
            Err(AckError::Unknown(cause)) if cause.code() != Some(code::INVALID_RECEIPT_HANDLE) => {
                State::Unresolved(renewal)
            }
            Err(error) => {
                tracing::warn!(topic = lease.origin.topic.name, %error, "failed to renew a delivery");
                lease.valid_until = lease.valid_until.min(Instant::now());
                State::Ended
            }
        };
        if let State::Renewing(Some((settlement, reply))) = std::mem::replace(&mut lease.state, state)
            && let Some(lease) = table.leases.remove(&id)
        {
            drop(table);
            self.send(lease, settlement, reply);
        }
    }
}

async fn renew_periodically(leases: Weak<Leases>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(leases) = leases.upgrade() else { return };
        leases.renew_due();
    }
}
