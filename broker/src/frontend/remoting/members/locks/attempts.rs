//! The lock requests of one connection, which can outlast the client's timeout.
//!
//! After a timeout, Java 4 closes the connection and leaves the queue alone until its next rebalance, 20 s later. So a slow
//! request gets an error in time and continues. The client is then told to rebalance, and its retry gets the late grant.
//!
//! Invariant: a grant is replicated before a client sees it. A late one is not used after an unlock on this connection,
//! and only if the leader confirms it, since the client may have used another connection meanwhile.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use mq_remoting::{Frame, JSON_BODY_BYTES_MAX, Rejection, response};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::frontend::remoting::Result;

/// How long after its request a late grant can be claimed. A lock lasts 60 s, and a client relies on it for 30 s.
const CLAIM_WITHIN: Duration = Duration::from_secs(15);
/// How long after its first slow lock request a rebalance has sent the others.
const REBALANCE: Duration = Duration::from_millis(1_500);
const BYTES_MAX: usize = 4 * JSON_BODY_BYTES_MAX;
/// What a request takes beside its header and body.
const OVERHEAD_BYTES: usize = 2 << 10;

type Response = BoxFuture<'static, Result<Frame>>;

/// A lock request. Its futures do nothing until they are polled.
pub(super) struct Request {
    pub body: Bytes,
    pub header_bytes: usize,
    pub lock: Response,
    /// Asks the leader which of the locks this request still holds.
    pub confirm: Response,
}

enum State {
    Running,
    /// The client has got an error.
    Late,
    /// With the request's confirmation.
    Granted(Response),
    Ended,
}

struct Attempt {
    body: Bytes,
    started: Instant,
    state: Mutex<State>,
    ended: CancellationToken,
    _budget: OwnedSemaphorePermit,
}

pub(crate) struct Attempts {
    list: Mutex<Vec<Arc<Attempt>>>,
    /// One permit per byte, since a late request no longer counts towards the limits of its connection.
    budget: Arc<Semaphore>,
}

impl Default for Attempts {
    fn default() -> Self {
        Self { list: Mutex::default(), budget: Arc::new(Semaphore::new(BYTES_MAX)) }
    }
}

/// The outcome is unknown, which `SYSTEM_BUSY` would deny.
fn pending() -> Result<Frame> {
    Err(Rejection::new(response::SYSTEM_ERROR, "the lock is not replicated yet; retry the request").into())
}

impl Attempts {
    /// Returns the response to a lock request, and the task that produces it, if any. The task calls `on_late` after a
    /// `locking` that has taken longer than `respond_within`.
    pub(super) fn start(
        &self,
        Request { body, header_bytes, lock: locking, confirm }: Request,
        respond_within: Option<Duration>,
        on_late: impl FnOnce() + Send + 'static,
    ) -> (Response, Option<BoxFuture<'static, ()>>) {
        let mut attempts = self.list.lock();
        let mut earlier = None;
        let late = attempts.iter().filter(|attempt| matches!(*attempt.state.lock(), State::Late));
        let first_late = late.map(|attempt| attempt.started).min();
        attempts.retain(|attempt| match &mut *attempt.state.lock() {
            State::Running => true,
            State::Late => {
                if attempt.body == body {
                    earlier.get_or_insert_with(|| ready(pending()).boxed());
                }
                true
            }
            State::Granted(_) if attempt.started.elapsed() >= CLAIM_WITHIN => false,
            // The locks of one rebalance are returned together. After taking some, Java would wait for its heartbeats.
            State::Granted(_)
                if attempt.body == body
                    && first_late.is_some_and(|late| late < attempt.started + REBALANCE) =>
            {
                earlier = Some(ready(pending()).boxed());
                true
            }
            State::Granted(confirm) if attempt.body == body => {
                earlier = Some(std::mem::replace(confirm, ready(pending()).boxed()));
                false
            }
            State::Granted(_) => true,
            State::Ended => false,
        });
        if let Some(response) = earlier {
            return (response, None);
        }
        let bytes = u32::try_from(OVERHEAD_BYTES + header_bytes + body.len()).unwrap_or(u32::MAX);
        let Ok(budget) = Arc::clone(&self.budget).try_acquire_many_owned(bytes) else {
            let text = format!("the pending lock requests of this connection exceed {BYTES_MAX} bytes");
            return (ready(Err(Rejection::new(response::SYSTEM_BUSY, text).into())).boxed(), None);
        };
        let (state, ended) = (Mutex::new(State::Running), CancellationToken::new());
        let attempt = Arc::new(Attempt { body, started: Instant::now(), state, ended, _budget: budget });
        attempts.push(Arc::clone(&attempt));
        // A rebalance locks one queue after another. Without the wait, they share a commit.
        let respond_within =
            respond_within.map_or(Duration::MAX, |wait| first_late.map_or(wait, |_| Duration::ZERO));
        let (respond, response) = oneshot::channel();
        let task = async move {
            let (_ends, mut locking) = (attempt.ended.drop_guard_ref(), pin!(locking));
            if let Ok(result) = timeout(respond_within, &mut locking).await {
                *attempt.state.lock() = State::Ended;
                let _ = respond.send(result);
                return;
            }
            *attempt.state.lock() = State::Late;
            let _ = respond.send(pending());
            let is_granted = locking.await.is_ok_and(|response| super::is_grant(&response));
            *attempt.state.lock() = if is_granted { State::Granted(confirm) } else { State::Ended };
            on_late();
        };
        (response.map(|result| result.unwrap_or_else(|_| pending())).boxed(), Some(task.boxed()))
    }

    /// Discards the late grants when an unlock arrives. The result completes when the earlier lock requests have ended.
    pub(crate) fn before_unlock(&self) -> BoxFuture<'static, ()> {
        let earlier = std::mem::take(&mut *self.list.lock());
        Box::pin(async move {
            for attempt in earlier {
                attempt.ended.cancelled().await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::sync::Semaphore;
    use tokio::time::sleep;

    use super::*;

    const RESPONSE_TIMEOUT: Duration = Duration::from_millis(850);
    const COMMIT: Duration = Duration::from_millis(1_500);

    struct Client {
        attempts: Attempts,
        notices: Arc<Semaphore>,
    }

    impl Client {
        fn new() -> Self {
            Self { attempts: Attempts::default(), notices: Arc::new(Semaphore::new(0)) }
        }

        /// Returns whether the request succeeded. The queue `taken` has another holder.
        async fn lock(&self, queue: &'static str, commit: Duration) -> bool {
            let locking = async move {
                sleep(commit).await;
                let held = Vec::from_iter((queue != "taken").then_some(queue));
                Ok(Frame::ok().with_json(&json!({ "lockOKMQSet": held })))
            };
            let notices = Arc::clone(&self.notices);
            let on_late = move || notices.add_permits(1);
            let (lock, confirm) = (locking.boxed(), ready(Ok(Frame::ok())).boxed());
            let request = Request { body: queue.into(), header_bytes: 0, lock, confirm };
            let (response, task) = self.attempts.start(request, Some(RESPONSE_TIMEOUT), on_late);
            if let Some(task) = task {
                mq_runtime::tasks::spawn("lock queues", task);
            }
            response.await.is_ok()
        }

        async fn notified(&self, count: u32) {
            self.notices.acquire_many(count).await.expect("open").forget();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retries_get_the_late_grants_although_commits_stay_slow() {
        let (client, started) = (Client::new(), Instant::now());
        for queue in ["0", "1", "2", "3", "0"] {
            assert!(!client.lock(queue, COMMIT).await, "{queue} is not replicated");
        }
        assert!(started.elapsed() < Duration::from_secs(1));
        client.notified(1).await;
        assert!(!client.lock("0", COMMIT).await, "the other locks of the rebalance are pending");
        client.notified(3).await;
        for queue in ["0", "1", "2", "3"] {
            assert!(client.lock(queue, COMMIT).await);
        }
        assert!(started.elapsed() < Duration::from_secs(3));
        assert!(!client.lock("0", COMMIT).await, "a renewal needs a commit of its own");
        client.notified(1).await;
        assert!(client.lock("4", RESPONSE_TIMEOUT / 2).await);
        assert_eq!(client.notices.available_permits(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_result_is_not_reused_after_an_unlock_a_denial_or_too_long() {
        let (client, started) = (Client::new(), Instant::now());
        assert!(!client.lock("0", COMMIT).await);
        client.attempts.before_unlock().await;
        assert!(started.elapsed() >= COMMIT, "the unlock must not overtake the lock");
        client.notified(1).await;
        assert!(!client.lock("0", COMMIT).await);
        sleep(CLAIM_WITHIN).await;
        assert!(!client.lock("0", COMMIT).await);
        client.notified(2).await;
        for _ in 0..2 {
            assert!(!client.lock("taken", COMMIT).await);
            client.notified(1).await;
        }
    }
}
