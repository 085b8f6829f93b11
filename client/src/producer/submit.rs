//! The caller's side of a send: intercept, validate, compress, queue, and wait for the result.

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use mq_protocol::{names, v2};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout_at};

use super::batch_queue::{Claim, PendingSend, Stored};
use super::{BATCH_MESSAGES_MAX, BUFFER_BYTES_MAX, Shared};
use crate::client::{in_range, timeout_in_range};
use crate::compression::{deflate, looks_compressible};
use crate::error::{Cause, InvalidMessage, NotStored, SendError};
use crate::message::{BODY_BYTES_MAX, Message, Release};

/// How long past its deadline a send waits for the sender task, which is late only if the machine is stalled.
const GRACE: Duration = Duration::from_millis(500);
/// A larger send is compressed on a blocking thread, so that it does not hold up other tasks.
const INLINE_COMPRESSION_BYTES_MAX: usize = 64 * 1024;

impl Shared {
    /// Sends `first` and `rest` as one atomic batch.
    pub(super) async fn send(
        self: &Arc<Self>,
        first: Message,
        rest: Vec<Message>,
        release: Release,
        timeout: Duration,
    ) -> Result<Stored, SendError> {
        if self.core.interceptors.is_empty() {
            return self.submit(first, rest, release, timeout).await;
        }
        // Boxed, to keep the future of a plain send small.
        Box::pin(self.send_intercepted(first, rest, release, timeout)).await
    }

    async fn send_intercepted(
        self: &Arc<Self>,
        first: Message,
        rest: Vec<Message>,
        release: Release,
        timeout: Duration,
    ) -> Result<Stored, SendError> {
        let interceptors = || self.core.interceptors.iter();
        let intercept = |message| interceptors().fold(message, |message, next| next.before_send(message));
        let (first, rest): (_, Vec<_>) = (intercept(first), rest.into_iter().map(intercept).collect());
        let result = self.submit(first.clone(), rest.clone(), release, timeout).await;
        for (index, message) in std::iter::once(&first).chain(&rest).enumerate() {
            let result = result.as_ref().map(|stored| match index.checked_sub(1) {
                None => &stored.receipt,
                Some(index) => &stored.rest[index],
            });
            interceptors().for_each(|interceptor| interceptor.after_send(message, result));
        }
        result
    }

    async fn submit(
        self: &Arc<Self>,
        mut first: Message,
        rest: Vec<Message>,
        release: Release,
        timeout: Duration,
    ) -> Result<Stored, SendError> {
        check(&first, &rest, release, self.body_bytes_max)?;
        timeout_in_range("send timeout in ms", timeout).map_err(InvalidMessage::from)?;
        let (deadline, identity) = (Instant::now() + timeout, &self.core.identity);
        let message_id = identity.message_id();
        let not_stored = |why| SendError::NotStored { why, message_id: message_id.clone() };

        let topic = v2::Resource { resource_namespace: first.namespace.clone(), name: first.topic.clone() };
        if matches!(release, Release::OnCommit { .. }) && !self.checked_topics.contains(&topic) {
            // After a restart, no check for this message would reach the producer.
            let reason = "it is not among the topics of this transaction producer".to_owned();
            let topic = names::resource_key(&topic.resource_namespace, &topic.name);
            return Err(not_stored(NotStored::Refused(Cause::NoRoute { topic, reason })));
        }

        let selected = first.queue.take();
        let ordered = self.preserve_order || first.message_group.is_some() || selected.is_some();
        // Bypass Tokio's cooperative budget, so that the first poll always joins the lock's wait queue.
        let order_lock = ordered
            .then(|| timeout_at(deadline, tokio::task::unconstrained(self.order_lock(&first).lock_owned())));
        let order_lock = OptionFuture::from(order_lock).await.transpose();
        let order_lock =
            order_lock.map_err(|_| not_stored(NotStored::Unavailable(Cause::Deadline { after: timeout })))?;

        let mut bytes = first.wire_bytes() + rest.iter().map(Message::wire_bytes).sum::<usize>();
        let permit = self.reserve(bytes, deadline).await.map_err(not_stored)?;

        let route = self.core.route(&topic, deadline).await.map_err(|cause| match cause {
            Cause::Status { .. } => not_stored(NotStored::Refused(cause)),
            cause => not_stored(NotStored::Unavailable(cause)),
        })?;
        let born_ms = identity.now_ms();
        let encode = |message: Message, id| message.into_wire(release, id, &identity.host, born_ms);
        let mut first = Box::new(encode(first, message_id.clone()));
        let mut rest: Vec<_> =
            rest.into_iter().map(|message| encode(message, identity.message_id())).collect();
        if self.compression {
            let inline = bytes <= INLINE_COMPRESSION_BYTES_MAX;
            for message in std::iter::once(&mut *first).chain(&mut rest) {
                if looks_compressible(&message.body) {
                    bytes -= Box::pin(compress(message, inline, deadline)).await;
                }
            }
        }

        let (reply, outcome) = oneshot::channel();
        let claim = Claim::default();
        let pending = PendingSend::new(first, rest, bytes, deadline, claim.clone(), reply, permit);
        match selected {
            Some(queue) => self.dispatch_to(&topic, &route, &queue, pending),
            None => self.dispatch(&topic, &route, pending),
        }
        .map_err(not_stored)?;
        drop(order_lock);
        wait(outcome, claim, deadline, timeout, message_id).await
    }

    /// Reserves space in the send buffer.
    async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<OwnedSemaphorePermit, NotStored> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let cause =
            match timeout_at(deadline, Arc::clone(&self.buffer_permits).acquire_many_owned(permits)).await {
                Ok(Ok(permit)) => return Ok(permit),
                Ok(Err(_)) => Cause::Closed,
                Err(_) => Cause::Overloaded { what: "send buffer", limit: BUFFER_BYTES_MAX },
            };
        Err(NotStored::Unavailable(cause))
    }
}

fn check(
    first: &Message,
    rest: &[Message],
    release: Release,
    body_bytes_max: usize,
) -> Result<(), InvalidMessage> {
    first.check(body_bytes_max)?;
    first.check_combination(release)?;
    if rest.is_empty() {
        return Ok(());
    }
    in_range("number of messages in a batch", rest.len() as u64 + 1, 1, BATCH_MESSAGES_MAX as u64)?;
    rest.iter().try_for_each(|message| message.check(body_bytes_max))?;
    let bytes = first.body.len() + rest.iter().map(|message| message.body.len()).sum::<usize>();
    in_range("total body size of a batch in bytes", bytes as u64, 1, BODY_BYTES_MAX as u64)?;
    let mut destinations: Vec<_> = std::iter::once(first)
        .chain(rest)
        .map(|message| {
            (&message.namespace, &message.topic, &message.message_group, message.priority, &message.queue)
        })
        .collect();
    destinations.sort_unstable();
    destinations.dedup();
    let what = "number of destinations (topic, message group, priority, queue) in a batch";
    Ok(in_range(what, destinations.len() as u64, 1, 1)?)
}

/// Compresses the body if it shrinks before the deadline. Returns the bytes saved.
async fn compress(message: &mut v2::Message, inline: bool, deadline: Instant) -> usize {
    let compressed = if inline {
        deflate(&message.body)
    } else if Instant::now() < deadline {
        let body = message.body.clone();
        let task = tokio::task::spawn_blocking(move || deflate(&body));
        timeout_at(deadline, task).await.ok().and_then(Result::ok).flatten()
    } else {
        None
    };
    let Some(compressed) = compressed else { return 0 };
    let saved = message.body.len() - compressed.len();
    message.body = compressed;
    message.system_properties.get_or_insert_default().set_body_encoding(v2::Encoding::Gzip);
    saved
}

/// Waits for a queued send. At the deadline, `claim` decides whether the message may have been sent.
async fn wait(
    mut outcome: oneshot::Receiver<Result<Stored, SendError>>,
    claim: Claim,
    deadline: Instant,
    timeout: Duration,
    message_id: String,
) -> Result<Stored, SendError> {
    let expired = Cause::Deadline { after: timeout };
    let not_stored = |cause| SendError::NotStored {
        why: NotStored::Unavailable(claim.blocked_by().unwrap_or(cause)),
        message_id: message_id.clone(),
    };
    let cause = match timeout_at(deadline, &mut outcome).await {
        Ok(Ok(outcome)) => return outcome,
        Ok(Err(_)) if Instant::now() < deadline => Cause::Closed,
        // The sender task drops a message that expires in the queue.
        Ok(Err(_)) => expired,
        // The message is still queued and can no longer be sent.
        Err(_) if claim.take() => return Err(not_stored(expired)),
        Err(_) => match tokio::time::timeout(GRACE, outcome).await {
            Ok(Ok(outcome)) => return outcome,
            // The message may meanwhile have moved to the queue of another broker group.
            _ => expired,
        },
    };
    Err(if claim.take() { not_stored(cause) } else { SendError::Unknown { message_id, cause } })
}
