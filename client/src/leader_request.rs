//! One call to whoever leads a broker group: follows redirects, passes over dead nodes, leaves frozen ones.
//!
//! ```text
//!  leader known? ── no ──> ask the members ── none ──> refresh the route, pause (10 -> 200 ms), again
//!       │ yes                     │ found
//!       v                         v
//!  connect ── failed ──> nothing was sent; ask the members
//!       │
//!  call ── no answer for a while ──> ask the members meanwhile; another leader is known ──> leave (unknown)
//!       │
//!  answer: 50002 ──> nothing was proposed; go where `x-mq-leader` says
//! ```

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_runtime::random;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::connection::error_chain;
use crate::core::Core;
use crate::error::Cause;
use crate::broker_group::{BrokerGroup, Leader};

const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// Redirects followed at once before a pause: two nodes that name each other must not spin.
const IMMEDIATE_RETRIES_MAX: u32 = 4;
/// Pause between two rounds of asking the members while an answer is missing.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Without a leader for this long, the route is asked for again.
const LEADERLESS_ROUTE_REFRESH: Duration = Duration::from_millis(500);

pub(crate) type MessagingClient = MessagingServiceClient<Channel>;

/// How one attempt went.
#[derive(Debug)]
pub(crate) enum Attempt<T> {
    /// The node answered.
    Response(tonic::Response<T>),
    /// Nothing left this client.
    NotSent(Cause),
    /// The request left, and no answer came: it may have been done.
    NoResponse(Cause),
}

/// How patient a kind of call is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryPolicy {
    /// Longest time for one attempt.
    pub(crate) attempt: Duration,
    /// After this long without an answer the members are asked who leads.
    pub(crate) probe_after: Duration,
}

pub(crate) struct LeaderRequest<'a> {
    core: &'a Arc<Core>,
    group: &'a Arc<BrokerGroup>,
    topic: &'a mq_protocol::v2::Resource,
    backoff: Duration,
    immediate_retries: u32,
    without_leader_since: Option<Instant>,
    /// Where the last attempt went.
    address: String,
}

impl<'a> LeaderRequest<'a> {
    pub(crate) fn new(
        core: &'a Arc<Core>,
        group: &'a Arc<BrokerGroup>,
        topic: &'a mq_protocol::v2::Resource,
    ) -> Self {
        Self {
            core,
            group,
            topic,
            backoff: BACKOFF_MIN,
            immediate_retries: 0,
            without_leader_since: None,
            address: String::new(),
        }
    }

    /// Finds the leader and calls it once. `rpc` gets the time that the server has.
    pub(crate) async fn attempt<T, F, R>(
        &mut self,
        deadline: Instant,
        policy: RetryPolicy,
        rpc: F,
    ) -> Attempt<T>
    where
        F: FnOnce(MessagingClient, Duration) -> R,
        R: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let leader = match tokio::time::timeout_at(deadline, self.leader()).await {
            Ok(Some(leader)) => leader,
            Ok(None) | Err(_) => {
                return Attempt::NotSent(Cause::NoLeader { broker_group: self.group.name.clone() });
            }
        };
        self.address.clone_from(&leader.address);
        let lease = match tokio::time::timeout_at(deadline, self.core.pool.lease(&leader.address)).await {
            Ok(Ok(lease)) => lease,
            Ok(Err(cause)) => {
                self.group.suspect(&leader.address);
                return Attempt::NotSent(cause);
            }
            Err(_) => {
                let reason = "no connection before the deadline".to_owned();
                return Attempt::NotSent(Cause::Connect { address: leader.address, reason });
            }
        };
        let started = Instant::now();
        let until = deadline.min(started + policy.attempt);
        let rpc = rpc(self.core.messaging(lease.channel.clone()), until - started);
        tokio::select! {
            response = tokio::time::timeout_at(until, rpc) => match response {
                Ok(Ok(response)) => Attempt::Response(response),
                Ok(Err(status)) => {
                    lease.discard();
                    // A server that says "too late" is there; everything else may be its end.
                    if !matches!(status.code(), tonic::Code::DeadlineExceeded | tonic::Code::Cancelled) {
                        self.group.suspect(&leader.address);
                    }
                    Attempt::NoResponse(Cause::Transport { address: leader.address, reason: status_text(&status) })
                }
                Err(_) => {
                    lease.discard();
                    Attempt::NoResponse(Cause::Deadline { after: started.elapsed() })
                }
            },
            () = self.wait_for_new_leader(&leader.address, policy.probe_after) => {
                lease.discard();
                let reason = "another node leads now".to_owned();
                Attempt::NoResponse(Cause::Transport { address: leader.address, reason })
            }
        }
    }

    /// The node that was asked does not lead: next time ask the one it names.
    /// True when that is worth doing at once.
    pub(crate) fn not_leader(&mut self, hint: Option<&Leader>) -> bool {
        let Some(hint) = hint.filter(|hint| hint.address != self.address) else {
            self.group.suspect(&self.address);
            return false;
        };
        // Its own word that it does not lead counts more than what was known about it.
        self.group.suspect(&self.address);
        self.immediate_retries += 1;
        self.group.update_leader(hint, false) && self.immediate_retries <= IMMEDIATE_RETRIES_MAX
    }

    /// The attempt failed on its way: try again at once, or after a pause when that has been done too often.
    pub(crate) async fn before_retry(&mut self, deadline: Instant, cause: &Cause) {
        self.immediate_retries += 1;
        if matches!(cause, Cause::NoLeader { .. }) || self.immediate_retries > IMMEDIATE_RETRIES_MAX {
            self.backoff(deadline).await;
        }
    }

    /// Waits before the next attempt, longer each time, at most until the deadline.
    pub(crate) async fn backoff(&mut self, deadline: Instant) {
        let jitter = Duration::from_micros(random::u64() % 5_000);
        tokio::time::sleep_until(deadline.min(Instant::now() + self.backoff + jitter)).await;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        self.immediate_retries = 0;
    }

    async fn leader(&mut self) -> Option<Leader> {
        if let Some(leader) = self.group.leader() {
            self.without_leader_since = None;
            return Some(leader);
        }
        if self.group.find_leader(self.core).await {
            self.without_leader_since = None;
            return self.group.leader();
        }
        let since = *self.without_leader_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= LEADERLESS_ROUTE_REFRESH {
            self.without_leader_since = None;
            tokio::select! {
                () = self.core.refresh_route(self.topic) => {}
                () = self.group.leader_changed_from("") => {}
            }
        }
        self.group.leader()
    }

    /// Resolves when, after `policy`, another node is found to lead.
    async fn wait_for_new_leader(&self, address: &str, policy: Duration) {
        let changed = self.group.leader_changed_from(address);
        let probe = async {
            tokio::time::sleep(policy).await;
            loop {
                self.group.find_leader(self.core).await;
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = changed => {}
            () = probe => {}
        }
    }
}

pub(crate) fn status_text(status: &tonic::Status) -> String {
    let detail = std::error::Error::source(status).map(error_chain).unwrap_or_default();
    match (status.message().is_empty(), detail.is_empty()) {
        (false, true) => format!("{:?}: {}", status.code(), status.message()),
        (false, false) => format!("{:?}: {} ({detail})", status.code(), status.message()),
        (true, _) => format!("{:?} {detail}", status.code()),
    }
}
