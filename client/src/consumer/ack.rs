//! Acks, changes of invisible duration and dead-lettering, all of which are safe to retry.
//!
//! Invariant: an entry is reported as rejected only if no earlier attempt may have applied it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mq_protocol::{headers, v2};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{Origin, Shared, duration};
use crate::core::RpcFuture;
use crate::error::{AckError, Cause};
use crate::leader_request::{Attempt, Hop, LeaderRequest, MessagingClient, RetryPolicy};
use crate::message::MessageView;
use crate::response::{ResponseMetadata, StatusClass, cause, code, status_of};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AckKind {
    /// Completes the delivery. A duplicate ack succeeds.
    Ack,
    /// Changes the invisible duration. A retry returns the handle created by the earlier attempt, until the
    /// message is redelivered; then the old handle is reported as invalid.
    Change,
}

/// The result of settling a [`Delivery`](crate::Delivery). It is `Ok` once the change is durable.
///
/// The request proceeds whether or not this future is polled or dropped.
#[derive(Debug)]
pub struct Settled(oneshot::Receiver<Result<(), AckError>>);

impl Future for Settled {
    type Output = Result<(), AckError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|sent| sent.unwrap_or(Err(AckError::Unknown(Cause::Closed))))
    }
}

/// How a consumer ends a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Settlement {
    Ack,
    /// The message becomes visible after this delay.
    Nack(Duration),
    DeadLetter,
}

/// Reports the result of a settlement to its caller, and that of an ack to the interceptors.
#[derive(Debug)]
pub(super) struct Reply {
    caller: oneshot::Sender<Result<(), AckError>>,
    intercepted: Option<Box<(Arc<Shared>, MessageView)>>,
    _pending: TaskTrackerToken,
}

impl Reply {
    pub(super) fn new(
        shared: &Arc<Shared>,
        message: &MessageView,
        settlement: Settlement,
    ) -> (Self, Settled) {
        let (caller, result) = oneshot::channel();
        let intercepted = (settlement == Settlement::Ack && shared.has_interceptors())
            .then(|| Box::new((Arc::clone(shared), message.clone())));
        (Self { caller, intercepted, _pending: shared.settling.token() }, Settled(result))
    }

    pub(super) fn send(self, result: Result<(), AckError>) {
        if let Some((shared, message)) = self.intercepted.as_deref() {
            shared.after_ack(message, result.as_ref().copied());
        }
        let _ = self.caller.send(result);
    }
}

/// Returns an idempotency key for a change of invisible duration.
pub(super) fn change_key() -> u64 {
    mq_runtime::random::u64().max(1)
}

impl Shared {
    /// Acknowledges deliveries in one request and returns a result for each.
    pub(super) async fn ack(
        &self,
        origin: &Origin,
        handles: &[String],
        deadline: Instant,
    ) -> Vec<Result<(), AckError>> {
        let entry =
            |handle: &String| v2::AckMessageEntry { receipt_handle: handle.clone(), ..Default::default() };
        let rpc = |mut client: MessagingClient, hop: Hop| {
            let body = v2::AckMessageRequest {
                group: Some(self.group.clone()),
                topic: Some(origin.topic.clone()),
                entries: handles.iter().map(entry).collect(),
            };
            let request = hop.request(&self.core, body);
            async move { client.ack_message(request).await }
        };
        let codes = |response: &v2::AckMessageResponse| {
            if response.entries.len() != handles.len() {
                return vec![status_of(response.status.as_ref()); handles.len()];
            }
            let entries = response.entries.iter();
            entries.map(|entry| status_of(entry.status.as_ref().or(response.status.as_ref()))).collect()
        };
        match self.settle(AckKind::Ack, origin, deadline, handles.len(), rpc, codes).await {
            Ok((_, outcomes)) => outcomes,
            Err(error) => vec![Err(error); handles.len()],
        }
    }

    /// Sets a message's invisible duration and returns the message with its new receipt handle.
    pub(super) async fn change_invisible(
        &self,
        message: &MessageView,
        invisible: Duration,
    ) -> Result<MessageView, AckError> {
        let (origin, deadline) = (Origin::of(message), self.deadline());
        let handle =
            self.change(&origin, message.receipt_handle(), invisible, change_key(), deadline).await?;
        Ok(message.with_receipt_handle(handle))
    }

    /// Sets an invisible duration and returns the new receipt handle. Requests with the same `key` are applied once.
    pub(super) async fn change(
        &self,
        origin: &Origin,
        handle: &str,
        invisible: Duration,
        key: u64,
        deadline: Instant,
    ) -> Result<String, AckError> {
        let body = v2::ChangeInvisibleDurationRequest {
            group: Some(self.group.clone()),
            topic: Some(origin.topic.clone()),
            receipt_handle: handle.to_owned(),
            invisible_duration: Some(duration(invisible)),
            ..Default::default()
        };
        let rpc = |mut client: MessagingClient, hop: Hop| {
            let mut request = hop.request(&self.core, body.clone());
            crate::identity::put(request.metadata_mut(), headers::CALL_KEY, &key.to_string());
            async move { client.change_invisible_duration(request).await }
        };
        let codes =
            |response: &v2::ChangeInvisibleDurationResponse| vec![status_of(response.status.as_ref())];
        let (response, outcomes) = self.settle(AckKind::Change, origin, deadline, 1, rpc, codes).await?;
        outcomes.into_iter().collect::<Result<(), _>>().map(|()| response.receipt_handle)
    }

    /// Moves a delivered message to the consumer group's dead-letter topic.
    pub(super) async fn dead_letter(
        &self,
        origin: &Origin,
        handle: &str,
        deadline: Instant,
    ) -> Result<(), AckError> {
        let body = v2::ForwardMessageToDeadLetterQueueRequest {
            group: Some(self.group.clone()),
            topic: Some(origin.topic.clone()),
            receipt_handle: handle.to_owned(),
            ..Default::default()
        };
        let rpc = |mut client: MessagingClient, hop: Hop| {
            let request = hop.request(&self.core, body.clone());
            async move { client.forward_message_to_dead_letter_queue(request).await }
        };
        let codes = |response: &v2::ForwardMessageToDeadLetterQueueResponse| {
            vec![status_of(response.status.as_ref())]
        };
        self.settle(AckKind::Ack, origin, deadline, 1, rpc, codes).await?.1.into_iter().collect()
    }

    /// Retries a request until every entry has a final status or the deadline passes.
    async fn settle<T, R: RpcFuture<T>>(
        &self,
        kind: AckKind,
        Origin { topic, broker_group }: &Origin,
        deadline: Instant,
        entry_count: usize,
        rpc: impl Fn(MessagingClient, Hop) -> R,
        codes: impl Fn(&T) -> Vec<(i32, String)>,
    ) -> Result<(T, Vec<Result<(), AckError>>), AckError> {
        let group = &self.core.routes.group(broker_group);
        if group.leader().is_none() && group.members().is_empty() {
            self.core.refresh_route(topic).await;
        }
        let mut leader_request = LeaderRequest::new(&self.core, group, topic);
        let mut maybe_applied = vec![false; entry_count];
        let mut last_error = Cause::NoLeader { broker_group: group.name.clone() };
        while Instant::now() < deadline {
            let response = match leader_request.attempt(deadline, RetryPolicy::WRITE, &rpc).await {
                Attempt::Response(response) => response,
                Attempt::Denied(cause) if maybe_applied.contains(&true) => {
                    return Err(AckError::Unknown(cause));
                }
                Attempt::Denied(cause) => return Err(AckError::Refused(cause)),
                Attempt::NotSent(cause) => {
                    leader_request.before_retry(deadline, &cause).await;
                    last_error = cause;
                    continue;
                }
                Attempt::NoResponse(cause) => {
                    maybe_applied.fill(true);
                    leader_request.before_retry(deadline, &cause).await;
                    last_error = cause;
                    continue;
                }
            };
            let metadata = ResponseMetadata::parse(response.metadata());
            let response = response.into_inner();
            let codes = codes(&response);
            debug_assert_eq!(codes.len(), entry_count, "expected one code per entry");
            let unresolved = codes.iter().find(|(code, _)| !is_final(*code));
            let Some((unresolved_code, text)) = unresolved else {
                let outcomes = codes.iter().zip(maybe_applied).map(|((code, text), maybe_applied)| {
                    outcome(kind, *code, cause(*code, text, &metadata), maybe_applied)
                });
                return Ok((response, outcomes.collect()));
            };
            for ((code, _), maybe_applied) in codes.iter().zip(&mut maybe_applied) {
                *maybe_applied |=
                    matches!(StatusClass::from_code(*code), StatusClass::Ok | StatusClass::Unknown);
            }
            last_error = cause(*unresolved_code, text, &metadata);
            let follow = StatusClass::from_code(*unresolved_code) == StatusClass::NotLeader;
            if !(follow && leader_request.not_leader(metadata.leader.as_ref())) {
                leader_request.backoff(deadline).await;
            }
        }
        Err(AckError::Unknown(last_error))
    }
}

fn is_final(code: i32) -> bool {
    matches!(StatusClass::from_code(code), StatusClass::Ok | StatusClass::Rejected)
}

/// Maps the final code of an entry to its result.
fn outcome(kind: AckKind, code: i32, cause: Cause, maybe_applied: bool) -> Result<(), AckError> {
    match code {
        code::OK => Ok(()),
        code::INVALID_RECEIPT_HANDLE if kind == AckKind::Ack || !maybe_applied => {
            Err(AckError::Expired(cause))
        }
        _ if maybe_applied => Err(AckError::Unknown(cause)),
        _ => Err(AckError::Refused(cause)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_is_definite_only_if_no_earlier_attempt_may_have_applied() {
        let classify = |kind, code, maybe_applied| {
            outcome(kind, code, Cause::Status { code, message: String::new(), reason: None }, maybe_applied)
        };
        for kind in [AckKind::Ack, AckKind::Change] {
            assert!(classify(kind, 20_000, true).is_ok());
            assert!(matches!(classify(kind, 40_013, false), Err(AckError::Expired(_))));
            assert!(matches!(classify(kind, 40_300, false), Err(AckError::Refused(_))));
            assert!(matches!(classify(kind, 40_000, true), Err(AckError::Unknown(_))));
        }
        let changed = classify(AckKind::Change, 40_013, true);
        assert!(
            matches!(changed, Err(AckError::Unknown(_))),
            "an earlier attempt may have replaced the handle"
        );
        let acked = classify(AckKind::Ack, 40_013, true);
        assert!(matches!(acked, Err(AckError::Expired(_))), "a duplicate ack would have succeeded");
    }
}
