//! The idempotent producer. Sequence numbers ensure that a retried message is stored only once.
//!
//! ```text
//!  send ──> validate ──> route ──> BatchQueue (per topic and broker group)
//!                                      │ a request slot is free: take up to 256 messages or 256 KiB
//!                                      v
//!                        Window (per broker group): assign sequences
//!                                      v
//!                        LeaderRequest ──> result per message, or retry with the same sequences
//! ```
//!
//! There is no linger timer: an idle producer sends immediately, and a busy one batches while it waits.
//! Ordered messages use a queue with one request slot, so each batch waits for the previous one.
//! The unordered messages of several topics share one queue per broker group.

mod batch_queue;
mod checks;
mod delay;
mod dispatch;
mod request;
mod sender;
mod submit;
mod transaction;
mod window;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mq_protocol::internal::BODY_BYTES_LIMIT_MAX;
use mq_protocol::{names, v2};
use mq_runtime::random;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::broker_group::BrokerGroup;
use crate::client::{Client, in_range, timeout_in_range};
use crate::core::Core;
use crate::error::{Cause, ConfigError, RequestError, SendError};
use crate::message::{BODY_BYTES_MAX, Message, MessageQueue, Release};
use batch_queue::BatchQueue;
pub use delay::{DelayedReceipt, InvalidRecallHandle, RecallHandle};
use dispatch::Affinities;
pub use transaction::{Resolution, Transaction, TransactionProducer, TransactionProducerBuilder};
use window::Window;

/// Maximum number of messages in a batch.
pub const BATCH_MESSAGES_MAX: usize = batch_queue::REQUEST_MESSAGES_MAX;
/// Maximum bytes of queued and in-flight messages per producer.
const BUFFER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Number of batch queues or order locks at which idle ones are evicted.
const BATCH_QUEUES_MAX: usize = 10_000;

/// The location of an acknowledged message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendReceipt {
    /// The topic.
    pub topic: String,
    /// The broker group that stores the message.
    pub broker_group: String,
    /// The queue that the producer selected from the topic's route. `None` for a message with a priority. Until the route
    /// reflects a change of the topic's write queues, the broker may have stored the message in another one.
    pub queue: Option<u32>,
    /// The queue offset.
    pub offset: u64,
    /// The message id.
    pub message_id: String,
    /// How many times the message was sent. Greater than 1 after a retry, for example during a failover.
    pub attempts: u32,
}

/// Sends messages. Cheap to clone: all clones share one producer id and its sequences.
#[derive(Debug, Clone)]
pub struct Producer {
    shared: Arc<Shared>,
}

/// Builder for a [`Producer`].
#[derive(Debug, Clone)]
pub struct ProducerBuilder {
    client: Client,
    id: Option<u64>,
    epoch: u32,
    timeout: Duration,
    requests_in_flight: usize,
    preserve_order: bool,
    compression: bool,
    body_bytes_max: usize,
    slow_threshold: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    core: Arc<Core>,
    id: u64,
    epoch: u32,
    timeout: Duration,
    requests_in_flight: usize,
    preserve_order: bool,
    compression: bool,
    body_bytes_max: usize,
    slow_threshold: Option<Duration>,
    /// Replaces the client's id. Brokers address transaction checks to a client id, so each checker needs its own.
    client_id: Option<String>,
    /// The topics whose transaction checks the producer responds to.
    checked_topics: Vec<v2::Resource>,
    buffer_permits: Arc<Semaphore>,
    /// One per topic. An ordered send holds it until it is queued, so waiting for buffer space or a route
    /// cannot reorder messages.
    order_locks: Mutex<HashMap<(String, String), Arc<OrderLock>>>,
    queues: Mutex<HashMap<BatchQueueKey, Arc<BatchQueue>>>,
    windows: Mutex<HashMap<String, Arc<Window>>>,
    affinities: Mutex<Affinities>,
    /// The topic of the first unordered message, and whether a later one had another.
    first_topic: OnceLock<v2::Resource>,
    several_topics: AtomicBool,
}

/// Fair: granted in request order.
type OrderLock = tokio::sync::Mutex<()>;

#[derive(Debug, PartialEq, Eq, Hash)]
struct BatchQueueKey {
    topic: v2::Resource,
    broker_group: String,
    ordered: bool,
}

impl ProducerBuilder {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            id: None,
            epoch: 0,
            timeout: Duration::from_secs(10),
            requests_in_flight: 4,
            preserve_order: false,
            compression: true,
            body_bytes_max: BODY_BYTES_MAX,
            slow_threshold: Some(Duration::from_millis(250)),
        }
    }

    /// Reuses the id of an earlier producer. Requires a higher [`epoch`](Self::epoch) than that producer had.
    #[must_use]
    pub fn id(mut self, id: u64) -> Self {
        self.id = Some(id);
        self
    }

    /// Sets the epoch, 0 by default. Producers with the same id and a lower epoch are fenced.
    #[must_use]
    pub fn epoch(mut self, epoch: u32) -> Self {
        self.epoch = epoch;
        self
    }

    /// Sets the timeout of a send, including retries. Defaults to 10 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the maximum number of concurrent requests per topic and broker group. Defaults to 4; FIFO
    /// messages always use 1. Unordered messages of several topics share their requests, and this limit.
    #[must_use]
    pub fn requests_in_flight(mut self, count: usize) -> Self {
        self.requests_in_flight = count;
        self
    }

    /// Stores the messages of each queue in the order in which their sends were first polled, even without a message
    /// group. This limits a topic to one request in flight per broker group, and messages without a message group go to
    /// one broker group at a time. Off by default.
    #[must_use]
    pub fn preserve_order(mut self, enabled: bool) -> Self {
        self.preserve_order = enabled;
        self
    }

    /// Compresses bodies above 4 KiB with gzip, if a sample looks compressible and the body shrinks by an eighth.
    /// Consumers get the original body. On by default.
    ///
    /// ```
    /// # let client = mq_client::Client::builder().brokers(["127.0.0.1:8081"]).build()?;
    /// let producer = client.producer().compression(false).build()?;
    /// # Ok::<(), mq_client::ConfigError>(())
    /// ```
    #[must_use]
    pub fn compression(mut self, enabled: bool) -> Self {
        self.compression = enabled;
        self
    }

    /// Sets the size of the largest body before compression, at most 8 MiB. Defaults to [`BODY_BYTES_MAX`]. Brokers
    /// reject a body above their own `limits.body_bytes_max`.
    #[must_use]
    pub fn body_bytes_max(mut self, bytes: usize) -> Self {
        self.body_bytes_max = bytes;
        self
    }

    /// Avoids a broker group whose last two requests took longer than `threshold` and four times as long as those of the
    /// topic's fastest group. It gets one message per second until one is fast. Messages with a message group or a
    /// selected queue are not affected. Defaults to 250 ms; `None` turns it off.
    ///
    /// ```
    /// # let client = mq_client::Client::builder().brokers(["127.0.0.1:8081"]).build()?;
    /// let producer = client.producer().slow_threshold(std::time::Duration::from_millis(50)).build()?;
    /// # Ok::<(), mq_client::ConfigError>(())
    /// ```
    #[must_use]
    pub fn slow_threshold(mut self, threshold: impl Into<Option<Duration>>) -> Self {
        self.slow_threshold = threshold.into();
        self
    }

    /// Validates the settings and builds the producer.
    pub fn build(self) -> Result<Producer, ConfigError> {
        self.build_with(None, Vec::new())
    }

    fn build_with(
        self,
        client_id: Option<String>,
        checked_topics: Vec<v2::Resource>,
    ) -> Result<Producer, ConfigError> {
        self.slow_threshold.iter().try_for_each(|limit| timeout_in_range("slow threshold in ms", *limit))?;
        timeout_in_range("send timeout in ms", self.timeout)?;
        in_range("requests in flight", self.requests_in_flight as u64, 1, 64)?;
        in_range("maximum body size in bytes", self.body_bytes_max as u64, 1, BODY_BYTES_LIMIT_MAX as u64)?;
        let id = self.id.unwrap_or_else(|| random::u64().max(1));
        in_range("producer id", id, 1, u64::MAX)?;
        Ok(Producer {
            shared: Arc::new(Shared {
                core: self.client.core,
                id,
                epoch: self.epoch,
                timeout: self.timeout,
                requests_in_flight: self.requests_in_flight,
                preserve_order: self.preserve_order,
                compression: self.compression,
                body_bytes_max: self.body_bytes_max,
                slow_threshold: self.slow_threshold,
                client_id,
                checked_topics,
                buffer_permits: Arc::new(Semaphore::new(BUFFER_BYTES_MAX)),
                order_locks: Mutex::default(),
                queues: Mutex::default(),
                windows: Mutex::default(),
                affinities: Mutex::default(),
                first_topic: OnceLock::new(),
                several_topics: AtomicBool::new(false),
            }),
        })
    }
}

impl Producer {
    /// Returns the producer id that brokers use to deduplicate retries.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.shared.id
    }

    /// Sends a message and waits for the result, at most for the producer's timeout.
    ///
    /// `Ok` means that the message is on disk on a quorum of its broker group and its offset is final.
    /// Dropping the future does not cancel a send that is already queued, so its outcome is then unknown.
    pub async fn send(&self, message: Message) -> Result<SendReceipt, SendError> {
        self.send_within(message, self.shared.timeout).await
    }

    /// Like [`send`](Self::send), but with its own timeout of 1 ms to 24 h.
    pub async fn send_within(&self, message: Message, timeout: Duration) -> Result<SendReceipt, SendError> {
        Ok(self.shared.send(message, Vec::new(), Release::AtOnce, timeout).await?.receipt)
    }

    /// Stores all of the messages or none, and returns their receipts in order.
    ///
    /// The messages are stored in one log entry, at consecutive offsets of one queue, so they must agree in topic, message
    /// group, priority and queue. A batch has at most [`BATCH_MESSAGES_MAX`] messages, and their bodies total at most
    /// [`BODY_BYTES_MAX`]. An error applies to the whole batch and has the id of its first message.
    /// Consumers receive and acknowledge the messages individually. An empty batch succeeds without a request.
    ///
    /// Concurrent sends already share requests, so a batch is needed only for its atomicity.
    ///
    /// ```no_run
    /// # async fn example(producer: mq_client::Producer) -> Result<(), mq_client::SendError> {
    /// use mq_client::Message;
    ///
    /// let receipts = producer.send_batch(["debit", "credit"].map(|body| Message::new("ledger", body))).await?;
    /// assert_eq!(receipts[1].offset, receipts[0].offset + 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send_batch(
        &self,
        messages: impl IntoIterator<Item = Message>,
    ) -> Result<Vec<SendReceipt>, SendError> {
        let mut rest: Vec<_> = messages.into_iter().collect();
        if rest.is_empty() {
            return Ok(Vec::new());
        }
        let first = rest.remove(0);
        let mut stored = self.shared.send(first, rest, Release::AtOnce, self.shared.timeout).await?;
        stored.rest.insert(0, stored.receipt);
        Ok(stored.rest)
    }

    /// Returns the writable queues of a topic in sorted order, for [`Message::queue`]. The route is cached, so calling
    /// this for every message costs no request.
    ///
    /// The list changes with the topic's queues and broker groups, but not with their leaders.
    ///
    /// ```no_run
    /// # async fn example(producer: mq_client::Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// use mq_client::Message;
    ///
    /// let (queues, customer) = (producer.queues("orders").await?, 4711);
    /// producer.send(Message::new("orders", "paid").queue(&queues[customer % queues.len()])).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn queues(&self, topic: &str) -> Result<Vec<MessageQueue>, RequestError> {
        self.queues_in("", topic).await
    }

    /// Like [`queues`](Self::queues), for a topic in a namespace. Fails instead of returning an empty list.
    pub async fn queues_in(&self, namespace: &str, topic: &str) -> Result<Vec<MessageQueue>, RequestError> {
        let route = self.shared.route(&resource(namespace, topic)?).await?;
        let mut queues = Vec::new();
        for known in &route.groups {
            queues.extend(known.writable.iter().filter_map(|id| u32::try_from(*id).ok()).map(|id| {
                MessageQueue {
                    namespace: namespace.to_owned(),
                    topic: topic.to_owned(),
                    broker_group: known.group.name.clone(),
                    id,
                }
            }));
        }
        if queues.is_empty() {
            let reason = "the topic has no writable queue".to_owned();
            return Err(RequestError::Refused(Cause::NoRoute { topic: topic.to_owned(), reason }));
        }
        queues.sort_unstable();
        Ok(queues)
    }
}

/// Validates the name of a topic.
fn resource(namespace: &str, topic: &str) -> Result<v2::Resource, ConfigError> {
    names::namespace(namespace)?;
    names::topic(topic)?;
    Ok(v2::Resource { resource_namespace: namespace.to_owned(), name: topic.to_owned() })
}

impl Shared {
    fn batch_queue(
        self: &Arc<Self>,
        topic: &v2::Resource,
        group: &Arc<BrokerGroup>,
        ordered: bool,
    ) -> Arc<BatchQueue> {
        let key = BatchQueueKey { topic: topic.clone(), broker_group: group.name.clone(), ordered };
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&key) {
            return Arc::clone(queue);
        }
        if queues.len() >= BATCH_QUEUES_MAX {
            // An idle queue knows whether a message from a busy queue of its topic may still move to it.
            let busy: HashSet<_> =
                queues.values().filter(|queue| !queue.is_idle()).map(|queue| queue.topic.clone()).collect();
            queues.retain(|key, _| busy.contains(&key.topic));
        }
        let queue = Arc::new(BatchQueue::new(
            self,
            topic.clone(),
            Arc::clone(group),
            self.window(&group.name),
            ordered,
        ));
        queues.insert(key, Arc::clone(&queue));
        queue
    }

    fn order_lock(&self, message: &Message) -> Arc<OrderLock> {
        let mut order_locks = self.order_locks.lock();
        if order_locks.len() >= BATCH_QUEUES_MAX {
            order_locks.retain(|_, order_lock| Arc::strong_count(order_lock) > 1);
        }
        Arc::clone(order_locks.entry((message.namespace.clone(), message.topic.clone())).or_default())
    }

    fn window(&self, group: &str) -> Arc<Window> {
        Arc::clone(self.windows.lock().entry(group.to_owned()).or_default())
    }
}
