//! Bounds the memory of receive and pull responses that clients have not read yet.
//!
//! Above the limit, responses past their deadline are dropped, and if that is not enough no new receive or pull is
//! admitted. Requests that were already waiting still add their responses; at twice the limit the oldest are dropped.
//! Dropping a response closes its connection, which buffers a part of it. Its messages are redelivered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream};
use mq_node::listener::Connection;
use parking_lot::Mutex;
use tonic::Status;

use crate::model::{BrokerError, RequestContext};

/// How long a client without a deadline has to read a response.
const DEFAULT_READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The unread responses of the process.
pub(super) struct PendingResponses {
    limit: u64,
    responses: Mutex<Responses>,
}

#[derive(Default)]
struct Responses {
    bytes: u64,
    next_id: u64,
    by_age: BTreeMap<u64, Pending>,
}

struct Pending {
    bytes: u64,
    deadline: Instant,
    connection: Connection,
    /// The only strong reference to the items.
    _items: Arc<dyn Send + Sync>,
}

impl Pending {
    /// Drops the response and returns the bytes freed.
    fn evict(self) -> u64 {
        self.connection.close();
        self.bytes
    }
}

/// Removes a response when its stream is dropped.
struct Guard(Arc<PendingResponses>, u64);

impl Drop for Guard {
    fn drop(&mut self) {
        let mut responses = self.0.responses.lock();
        responses.bytes -= responses.by_age.remove(&self.1).map_or(0, |pending| pending.bytes);
    }
}

impl PendingResponses {
    pub(super) fn new(limit_bytes: u64) -> Self {
        Self { limit: limit_bytes, responses: Mutex::default() }
    }

    /// Rejects a new receive or pull while the limit is exceeded.
    pub(super) fn admit(&self) -> Result<(), BrokerError> {
        let (mut responses, limit) = (self.responses.lock(), self.limit);
        if responses.bytes > limit {
            let now = Instant::now();
            let expired = responses.by_age.extract_if(.., |_, pending| pending.deadline <= now);
            responses.bytes -= expired.map(|(_, pending)| pending.evict()).sum::<u64>();
        }
        match responses.bytes {
            value if value > limit => {
                Err(BrokerError::Busy { what: "bytes of unread responses", value, limit })
            }
            _ => Ok(()),
        }
    }

    /// Returns a stream of the items, which count against the limit until it is dropped.
    pub(super) fn stream<T: prost::Message + 'static>(
        self: &Arc<Self>,
        items: Vec<T>,
        cx: &RequestContext,
    ) -> BoxStream<'static, Result<T, Status>> {
        let (count, bytes) = (items.len(), items.iter().map(|item| item.encoded_len() as u64).sum());
        let deadline = if cx.explicit_deadline { cx.deadline } else { Instant::now() + DEFAULT_READ_TIMEOUT };
        let items = Arc::new(Mutex::new(items.into_iter()));
        let remaining = Arc::downgrade(&items);
        let guard =
            self.insert(Pending { bytes, deadline, connection: cx.client.connection.clone(), _items: items });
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
        responses.bytes += pending.bytes;
        while responses.bytes > 2 * self.limit
            && let Some((_, oldest)) = responses.by_age.pop_first()
        {
            responses.bytes -= oldest.evict();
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
    use crate::model::ClientInfo;

    #[tokio::test]
    async fn unread_responses_are_bounded_and_expire() {
        let pending = Arc::new(PendingResponses::new(100));
        let closed = Arc::default();
        let respond = |seconds| {
            let client = ClientInfo { connection: Connection::new(&closed), ..ClientInfo::default() };
            pending.stream(
                vec!["x".repeat(28); 2],
                &RequestContext::new(client, Some(Duration::from_secs(seconds))),
            )
        };
        let (expired, oldest) = (respond(0), respond(60));
        assert!(pending.admit().is_ok());
        assert!(expired.try_collect::<Vec<_>>().await.is_err(), "dropped after its deadline");
        assert!(closed.notified().now_or_never().is_some(), "its connection is closed");
        let later = [respond(60), respond(60), respond(60)];
        assert!(matches!(pending.admit(), Err(BrokerError::Busy { value: 180, limit: 100, .. })));
        assert!(oldest.try_collect::<Vec<_>>().await.is_err(), "evicted at twice the limit");
        for response in later {
            assert_eq!(response.try_collect::<Vec<_>>().await.expect("complete").len(), 2);
        }
        assert_eq!(pending.responses.lock().bytes, 0);
    }
}
