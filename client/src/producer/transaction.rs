//! Transactional messages: prepare, then commit or roll back.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use mq_protocol::names::CLIENT_ID_LIMIT;
use mq_protocol::v2;
use mq_runtime::random;

use super::checks::{self, Checker, TaskGuard};
use super::request::Settlement;
use super::{ProducerBuilder, Shared, resource};
use crate::client::{in_range, millis, timeout_in_range};
use crate::error::{RequestError, SendError};
use crate::leader_request::MessagingClient;
use crate::message::{Message, MessageView, Release};

/// Keeps the producer's settings below the brokers' limit of 64 KiB, whatever the names.
const TOPICS_MAX: u64 = 200;
/// Brokers do not wait longer for the first check.
const CHECK_AFTER_MS_MAX: u64 = 3_600_000;

/// A checker's verdict on a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// Deliver the message.
    Commit,
    /// Discard the message.
    Rollback,
    /// The outcome is not known yet. The broker asks again later.
    Unknown,
}

/// Builder for a [`TransactionProducer`].
#[derive(Clone)]
pub struct TransactionProducerBuilder {
    producer: ProducerBuilder,
    checker: Checker,
    namespace: String,
    topics: Vec<String>,
    check_after: Option<Duration>,
}

/// Sends transactional messages and responds to the brokers' checks. Cheap to clone; the checker runs until the last clone
/// is dropped.
///
/// ```no_run
/// # async fn is_paid(_: &str) -> Option<bool> { None }
/// # async fn charge(_: &str) -> bool { true }
/// # async fn example(client: mq_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use mq_client::{Message, MessageView, Resolution};
///
/// let checker = |message: MessageView| async move {
///     match is_paid(message.property("order").unwrap_or_default()).await {
///         Some(true) => Resolution::Commit,
///         Some(false) => Resolution::Rollback,
///         None => Resolution::Unknown,
///     }
/// };
/// let producer = client.producer().transactional(checker).topic("checkout").start().await?;
///
/// let transaction = producer.prepare(Message::new("checkout", "paid").property("order", "17")).await?;
/// if charge("17").await {
///     transaction.commit().await?;
/// } else {
///     transaction.rollback().await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct TransactionProducer {
    shared: Arc<Shared>,
    check_after: Option<Duration>,
    _checks: Arc<TaskGuard>,
}

/// A message that is stored but invisible. Dropping it leaves the outcome to the checker.
#[derive(Clone)]
#[must_use = "the message stays invisible until it is committed"]
pub struct Transaction {
    pub(super) shared: Arc<Shared>,
    pub(super) topic: v2::Resource,
    pub(super) broker_group: String,
    pub(super) message_id: String,
    pub(super) id: String,
}

impl ProducerBuilder {
    /// Continues with a builder for a producer of TRANSACTION topics.
    ///
    /// Brokers call `checker` for each message that stays without an outcome, including those of other producers of the
    /// topic and of earlier runs, and possibly while its local transaction is still running. Up to 32 calls run at once.
    /// One that panics or [times out](TransactionProducerBuilder::checker_timeout) counts as [`Resolution::Unknown`].
    #[must_use]
    pub fn transactional<F, R>(self, checker: F) -> TransactionProducerBuilder
    where
        F: Fn(MessageView) -> R + Send + Sync + 'static,
        R: Future<Output = Resolution> + Send + 'static,
    {
        TransactionProducerBuilder {
            producer: self,
            checker: Checker {
                call: Arc::new(move |message| checker(message).boxed()),
                timeout: Duration::from_secs(30),
            },
            namespace: String::new(),
            topics: Vec::new(),
            check_after: None,
        }
    }
}

impl TransactionProducerBuilder {
    /// Sets the namespace of the topics.
    #[must_use]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Adds a topic that the producer sends to and responds to checks for. It needs 1 to 200.
    #[must_use]
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topics.push(topic.into());
        self
    }

    /// Sets the time from a prepare to its first check, at most 1 h. Defaults to the brokers' setting, 6 s.
    #[must_use]
    pub fn check_after(mut self, delay: Duration) -> Self {
        self.check_after = Some(delay);
        self
    }

    /// Sets the time after which a call of the checker is cancelled. Defaults to 30 s.
    #[must_use]
    pub fn checker_timeout(mut self, timeout: Duration) -> Self {
        self.checker.timeout = timeout;
        self
    }

    /// Validates the settings, looks up the topics and starts responding to checks.
    pub async fn start(self) -> Result<TransactionProducer, RequestError> {
        in_range("number of transaction topics", self.topics.len() as u64, 1, TOPICS_MAX)?;
        timeout_in_range("checker timeout in ms", self.checker.timeout)?;
        if let Some(delay) = self.check_after {
            in_range("time to the first check in ms", millis(delay), 1, CHECK_AFTER_MS_MAX)?;
        }
        let topics = self.topics.iter().map(|topic| resource(&self.namespace, topic));
        let topics = topics.collect::<Result<_, _>>()?;
        let (prefix, suffix) = (self.producer.client.client_id(), format!("@{:016x}", random::u64()));
        let client_id =
            prefix[..prefix.floor_char_boundary(CLIENT_ID_LIMIT - suffix.len())].to_owned() + &suffix;
        let shared = self.producer.build_with(Some(client_id), topics)?.shared;
        for topic in &shared.checked_topics {
            shared.route(topic).await?;
        }
        let checks = checks::start(Arc::clone(&shared), self.checker);
        Ok(TransactionProducer { shared, check_after: self.check_after, _checks: Arc::new(checks) })
    }
}

impl TransactionProducer {
    /// Stores a message without making it visible. Run the local transaction only after `Ok`. After
    /// [`SendError::Unknown`] the message may exist, in which case the checker is asked about it.
    pub async fn prepare(&self, message: Message) -> Result<Transaction, SendError> {
        let release = Release::OnCommit { check_after: self.check_after };
        let stored = self.shared.send(message, Vec::new(), release, self.shared.timeout).await?;
        Ok(Transaction {
            shared: Arc::clone(&self.shared),
            topic: v2::Resource { resource_namespace: stored.namespace, name: stored.receipt.topic },
            broker_group: stored.receipt.broker_group,
            message_id: stored.receipt.message_id,
            id: stored.token,
        })
    }
}

impl Transaction {
    /// Returns the id of the message, which the checker and consumers see too.
    #[must_use]
    pub fn message_id(&self) -> &str {
        &self.message_id
    }

    /// Returns the broker group that stores the message.
    #[must_use]
    pub fn broker_group(&self) -> &str {
        &self.broker_group
    }

    /// Makes the message visible. The first outcome is final: repeating it succeeds, and after a rollback or expiry the
    /// result is [`RequestError::Refused`] with code 40008.
    pub async fn commit(&self) -> Result<(), RequestError> {
        self.end(v2::TransactionResolution::Commit, v2::TransactionSource::SourceClient).await
    }

    /// Discards the message. After a commit the result is [`RequestError::Refused`] with code 40008.
    pub async fn rollback(&self) -> Result<(), RequestError> {
        self.end(v2::TransactionResolution::Rollback, v2::TransactionSource::SourceClient).await
    }

    pub(super) async fn end(
        &self,
        resolution: v2::TransactionResolution,
        source: v2::TransactionSource,
    ) -> Result<(), RequestError> {
        let rpc = |mut client: MessagingClient, hop| {
            let body = v2::EndTransactionRequest {
                topic: Some(self.topic.clone()),
                message_id: self.message_id.clone(),
                transaction_id: self.id.clone(),
                resolution: resolution.into(),
                source: source.into(),
                trace_context: String::new(),
            };
            let request = self.shared.request(hop, body);
            async move { client.end_transaction(request).await }
        };
        let final_code = v2::Code::InvalidTransactionId;
        let settlement = Settlement { topic: &self.topic, broker_group: &self.broker_group, final_code };
        self.shared.settle(settlement, rpc, |response| response.status.as_ref()).await
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("topic", &self.topic.name)
            .field("broker_group", &self.broker_group)
            .field("message_id", &self.message_id)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for TransactionProducerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionProducerBuilder")
            .field("namespace", &self.namespace)
            .field("topics", &self.topics)
            .field("check_after", &self.check_after)
            .field("checker_timeout", &self.checker.timeout)
            .finish_non_exhaustive()
    }
}
