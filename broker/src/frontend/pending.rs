//! Bounds the memory of receive and pull responses that clients have not read yet.
//!
//! A consumer group may have as many bytes as remain free. Beyond that, responses past their deadline are dropped, and
//! if that is not enough its new receives and pulls are rejected, or above the limit those of all groups.
//! Requests that were already waiting still add their responses; at twice the limit the oldest are dropped.
//! Dropping a response closes its connection, which buffers a part of it. Its messages are redelivered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream};
use mq_node::listener::Connection;
use parking_lot::Mutex;
use tonic::Status;

use crate::model::{BrokerError, Holder, RequestContext, Resource, Share, Shares};

/// How long a client without a deadline has to read a response.
const DEFAULT_READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The unread responses of the process.
pub(super) struct PendingResponses {
    bytes: Arc<Shares>,
    responses: Mutex<Responses>,
}

#[derive(Default)]
struct Responses {
    next_id: u64,
    by_age: BTreeMap<u64, Pending>,
}

struct Pending {
    _share: Share,
    deadline: Instant,
    connection: Connection,
    /// The only strong reference to the items.
    _items: Arc<dyn Send + Sync>,
}

impl Pending {
    fn evict(self) {
        self.connection.close();
    }
}

/// Removes a response when its stream is dropped.
struct Guard(Arc<PendingResponses>, u64);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.responses.lock().by_age.remove(&self.1);
    }
}

/// Reports that a consumer group gets no further messages while `bytes` are unread, and returns the error.
pub(super) fn unread_error(group: &str, bytes: u64) -> BrokerError {
    let group = mq_protocol::names::quote(group);
    mq_node::health::Limit::UnreadBytes
        .reached(format_args!("rejected consumer group {group} at {bytes} bytes"));
    BrokerError::Busy { what: "consumers have not read too many bytes of responses", value: bytes, limit: 0 }
}

impl PendingResponses {
    pub(super) fn new(limit_bytes: u64) -> Self {
        Self { bytes: Shares::new(limit_bytes), responses: Mutex::default() }
    }

    /// Decides whether a consumer group may start a receive or pull. Returns the holder of its response.
    pub(super) fn admit(&self, group: &Resource) -> Result<Holder, BrokerError> {
        let holder = Holder::of_group(group);
        let excess =
            || self.bytes.excess(holder).or(Some(self.bytes.total()).filter(|all| *all > self.bytes.limit));
        if excess().is_some() {
            let now = Instant::now();
            self.responses
                .lock()
                .by_age
                .extract_if(.., |_, pending| pending.deadline <= now)
                .for_each(|(_, pending)| pending.evict());
        }
        excess().map_or(Ok(holder), |bytes| Err(unread_error(&group.name, bytes)))
    }

    /// Returns a stream of the items, which count against the limit until it is dropped.
    pub(super) fn stream<T: prost::Message + 'static>(
        self: &Arc<Self>,
        items: Vec<T>,
        cx: &RequestContext,
        holder: Holder,
    ) -> BoxStream<'static, Result<T, Status>> {
        let (count, bytes) = (items.len(), items.iter().map(|item| item.encoded_len() as u64).sum());
        let deadline = if cx.explicit_deadline { cx.deadline } else { Instant::now() + DEFAULT_READ_TIMEOUT };
        let items = Arc::new(Mutex::new(items.into_iter()));
        let remaining = Arc::downgrade(&items);
        let _share = self.bytes.take(holder, bytes);
        let guard = self.insert(Pending {
            _share,
            deadline,
            connection: cx.client.connection.clone(),
            _items: items,
        });
        Box::pin(stream::iter((0..count).map(move |_| {
            let _guard = &guard;
            let next = remaining.upgrade().and_then(|remaining| remaining.lock().next());
            next.ok_or_else(|| {
                Status::resource_exhausted("response not read in time: limits.unread_bytes_max is reached")
            })
        })))
    }

    fn insert(self: &Arc<Self>, pending: Pending) -> Guard {
        let mut responses = self.responses.lock();
        while self.bytes.total() > 2 * self.bytes.limit
            && let Some((_, oldest)) = responses.by_age.pop_first()
        {
            oldest.evict();
        }
        let id = responses.next_id;
        responses.next_id += 1;
        responses.by_age.insert(id, pending);
        Guard(Arc::clone(self), id)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, TryStreamExt as _};

    use super::*;
    use crate::model::{ClientInfo, resource};

    #[tokio::test]
    async fn unread_responses_are_bounded_and_expire() {
        let pending = Arc::new(PendingResponses::new(100));
        let (closed, [stuck, other]) = (Arc::default(), ["stuck", "other"].map(|name| resource("", name)));
        let respond = |seconds| {
            let client = ClientInfo { connection: Connection::new(&closed), ..ClientInfo::default() };
            pending.stream(
                vec!["x".repeat(28); 2],
                &RequestContext::new(client, Some(Duration::from_secs(seconds))),
                Holder::of_group(&stuck),
            )
        };
        let (expired, oldest) = (respond(0), respond(60));
        assert!(pending.admit(&other).is_ok() && pending.admit(&stuck).is_err(), "it has more than is free");
        assert!(expired.try_collect::<Vec<_>>().await.is_err(), "dropped after its deadline");
        assert!(closed.notified().now_or_never().is_some(), "its connection is closed");
        let later = [respond(60), respond(60), respond(60)];
        assert!(matches!(pending.admit(&other), Err(BrokerError::Busy { value: 180, .. })));
        assert!(oldest.try_collect::<Vec<_>>().await.is_err(), "evicted at twice the limit");
        for response in later {
            assert_eq!(response.try_collect::<Vec<_>>().await.expect("complete").len(), 2);
        }
        assert_eq!(pending.bytes.total(), 0);
    }
}
