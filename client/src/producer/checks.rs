//! Receives transaction checks on one telemetry stream per broker group, and responds to them.
//!
//! A stream follows its group's leader. Any member relays checks, so a stream at a former leader loses none. A check that
//! is lost with a connection is repeated by the broker.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mq_protocol::token::TransactionId;
use mq_protocol::v2::telemetry_command::Command;
use mq_protocol::{headers, v2};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::Shared;
use super::transaction::{Resolution, Transaction};
use crate::broker_group::BrokerGroup;
use crate::leader_request::{Attempt, LeaderRequest, MessagingClient, RetryPolicy, status_text};
use crate::message::MessageView;
use crate::response::code;

/// Maximum number of checks in progress. Further ones wait in the streams, within their flow-control windows.
const CHECKS_MAX: usize = 32;
/// How often the topics' routes are examined for new broker groups.
const ROUTE_INTERVAL: Duration = Duration::from_secs(1);
/// After this much silence the settings are sent again, to which a broker responds. After as much again it is presumed dead.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const REJECTION_BACKOFF: Duration = Duration::from_secs(1);

/// The application's checker, and how long one call may take.
#[derive(Clone)]
pub(super) struct Checker {
    pub(super) call: Arc<dyn Fn(MessageView) -> BoxFuture<'static, Resolution> + Send + Sync>,
    pub(super) timeout: Duration,
}

/// Stops a task when it is dropped.
#[derive(Debug)]
pub(super) struct TaskGuard(JoinHandle<()>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Checks {
    producer: Arc<Shared>,
    checker: Checker,
    permits: Arc<Semaphore>,
}

/// Starts responding to the checks of the producer's topics.
pub(super) fn start(producer: Arc<Shared>, checker: Checker) -> TaskGuard {
    let checks = Arc::new(Checks { producer, checker, permits: Arc::new(Semaphore::new(CHECKS_MAX)) });
    TaskGuard(mq_runtime::tasks::spawn("transaction-routes", checks.follow_routes()))
}

impl Checks {
    /// Keeps one listener per broker group. That includes read-only copies, which may still have open transactions.
    async fn follow_routes(self: Arc<Self>) {
        let mut listeners = HashMap::new();
        loop {
            let (mut groups, mut complete) = (HashMap::new(), true);
            for topic in &self.producer.checked_topics {
                let Ok(route) = self.producer.route(topic).await else {
                    complete = false;
                    continue;
                };
                for known in &route.groups {
                    groups.insert(known.group.name.clone(), (Arc::clone(&known.group), topic.clone()));
                }
            }
            listeners.retain(|name, _| !complete || groups.contains_key(name));
            for (name, (group, topic)) in groups {
                listeners.entry(name).or_insert_with(|| {
                    TaskGuard(mq_runtime::tasks::spawn(
                        "transaction-checks",
                        Arc::clone(&self).listen(group, topic),
                    ))
                });
            }
            sleep(ROUTE_INTERVAL).await;
        }
    }

    async fn listen(self: Arc<Self>, group: Arc<BrokerGroup>, topic: v2::Resource) {
        let mut leader_request = LeaderRequest::new(&self.producer.core, &group, &topic);
        loop {
            let (outgoing, commands) = mpsc::channel(1);
            let _ = outgoing.try_send(self.settings());
            let mut leader = String::new();
            let rpc = |mut client: MessagingClient, hop| {
                leader = group.leader().map(|leader| leader.address).unwrap_or_default();
                let mut request = self.producer.request(hop, ReceiverStream::new(commands));
                // The timeout is for opening the stream, but a proxy would apply it to the whole stream.
                request.metadata_mut().remove(headers::TIMEOUT);
                async move { client.telemetry(request).await }
            };
            let deadline = Instant::now() + RetryPolicy::WRITE.attempt;
            let reason = match leader_request.attempt(deadline, RetryPolicy::WRITE, rpc).await {
                Attempt::Response(response) => tokio::select! {
                    reason = self.read(response.into_inner(), &outgoing) => reason,
                    () = group.leader_changed_from(&leader) => "the leader changed".to_owned(),
                },
                Attempt::Denied(cause) => {
                    tracing::warn!(%cause, "a broker rejected the stream for transaction checks");
                    sleep(REJECTION_BACKOFF).await;
                    cause.to_string()
                }
                Attempt::NotSent(cause) | Attempt::NoResponse(cause) => cause.to_string(),
            };
            tracing::debug!(broker_group = group.name, reason, "reopening the stream for transaction checks");
            leader_request.backoff(Instant::now() + REJECTION_BACKOFF).await;
        }
    }

    /// Serves a stream until it fails, and returns the reason.
    async fn read(
        self: &Arc<Self>,
        mut incoming: tonic::Streaming<v2::TelemetryCommand>,
        outgoing: &mpsc::Sender<v2::TelemetryCommand>,
    ) -> String {
        let mut awaiting_settings = true;
        loop {
            let command = match timeout(SILENCE_MAX, incoming.message()).await {
                Ok(Ok(Some(command))) => command,
                Ok(Ok(None)) => return "the broker closed the stream".to_owned(),
                Ok(Err(status)) => return status_text(&status),
                Err(_) if awaiting_settings => return "the broker does not respond".to_owned(),
                Err(_) => {
                    awaiting_settings = true;
                    let _ = outgoing.try_send(self.settings());
                    continue;
                }
            };
            awaiting_settings = false;
            if let Some(status) = command.status.filter(|status| status.code != code::OK) {
                tracing::warn!(
                    status.code,
                    status.message,
                    "a broker rejected the stream for transaction checks"
                );
                sleep(REJECTION_BACKOFF).await;
                return status.message;
            }
            if let Some(Command::RecoverOrphanedTransactionCommand(check)) = command.command
                && let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await
            {
                let checks = Arc::clone(self);
                crate::spawn("transaction-check", async move {
                    checks.respond(check).await;
                    drop(permit);
                });
            }
        }
    }

    async fn respond(&self, check: v2::RecoverOrphanedTransactionCommand) {
        // A broker relays the checks of other broker groups too, and only the id tells which.
        let (Some(message), Ok(id)) = (check.message, TransactionId::decode(&check.transaction_id)) else {
            tracing::warn!(check.transaction_id, "ignoring a malformed transaction check");
            return;
        };
        let message = MessageView::new(message, &id.broker_group);
        let transaction = Transaction {
            shared: Arc::clone(&self.producer),
            topic: message.resource().cloned().unwrap_or_default(),
            broker_group: id.broker_group,
            message_id: message.message_id().to_owned(),
            id: check.transaction_id,
        };
        let resolution = match timeout(self.checker.timeout, (self.checker.call)(message)).await {
            Ok(Resolution::Commit) => v2::TransactionResolution::Commit,
            Ok(Resolution::Rollback) => v2::TransactionResolution::Rollback,
            Ok(Resolution::Unknown) => return,
            Err(_) => {
                tracing::warn!(transaction.message_id, timeout = ?self.checker.timeout, "the transaction checker timed out");
                return;
            }
        };
        if let Err(error) = transaction.end(resolution, v2::TransactionSource::SourceServerCheck).await {
            tracing::warn!(transaction.message_id, %error, "failed to respond to a transaction check");
        }
    }

    fn settings(&self) -> v2::TelemetryCommand {
        let publishing =
            v2::Publishing { topics: self.producer.checked_topics.clone(), ..Default::default() };
        let settings = v2::Settings {
            client_type: Some(v2::ClientType::Producer.into()),
            pub_sub: Some(v2::settings::PubSub::Publishing(publishing)),
            ..Default::default()
        };
        v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) }
    }
}
