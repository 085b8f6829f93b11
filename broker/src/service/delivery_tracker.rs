//! Tracks which automatically renewed deliveries reached their consumers.
//!
//! The node that holds the client's connection sees a response written to its end. If the connection is still open half a
//! second later, it confirms the deliveries to the leader. Leaders renew only confirmed deliveries, so one that was lost
//! in transit is redelivered after its first invisible duration although its consumer is alive.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_node::listener::Connection;
use mq_protocol::cluster::ConfirmDeliveriesRequest;
use mq_protocol::token::ReceiptHandle;
use mq_runtime::ticks;
use parking_lot::Mutex;

use super::BrokerService;
use super::routing::Target;

const INTERVAL: Duration = Duration::from_millis(100);
/// How long the connection must stay open after a response. Deliveries settled by then need no confirmation.
const CONFIRM_DELAY: Duration = Duration::from_millis(500);
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of receipt handles in one confirmation.
pub(super) const HANDLES_MAX: usize = 1_024;
/// Maximum number of unconfirmed responses. Beyond it the oldest are dropped, and their messages redelivered.
const PENDING_MAX: usize = 100_000;

/// A response that was written completely.
#[derive(Debug)]
struct Written {
    at: Instant,
    connection: Connection,
    handles: Vec<String>,
}

/// The unconfirmed responses, oldest first.
#[derive(Debug)]
pub(crate) struct DeliveryTracker {
    pending: Mutex<VecDeque<Written>>,
    /// The first invisible duration, after which a confirmation is useless.
    expiry: Duration,
}

impl DeliveryTracker {
    pub(super) fn new(renewed_invisible_ms: u64) -> Self {
        Self { pending: Mutex::default(), expiry: Duration::from_millis(renewed_invisible_ms) }
    }

    /// Records that a front end has written a response with these receipt handles to a connection.
    pub(crate) fn written(&self, handles: Vec<String>, connection: Connection) {
        let mut pending = self.pending.lock();
        if pending.len() >= PENDING_MAX {
            pending.pop_front();
        }
        pending.push_back(Written { at: Instant::now(), connection, handles });
    }

    /// Removes the responses that are old enough, and returns those whose connection is still open.
    fn take_due(&self) -> Vec<Written> {
        let (mut pending, delay) = (self.pending.lock(), CONFIRM_DELAY.min(self.expiry / 4));
        let due = pending.iter().take_while(|written| written.at.elapsed() >= delay).count();
        pending.drain(..due).filter(|written| written.connection.is_open()).collect()
    }
}

/// Receipt handles, each with the time of its response.
type Unconfirmed = Vec<(Instant, ReceiptHandle)>;

impl BrokerService {
    /// Confirms deliveries to their leaders until the server stops.
    pub(crate) async fn confirm_deliveries(self: Arc<Self>) {
        let mut by_group: BTreeMap<String, Unconfirmed> = BTreeMap::new();
        let stopping = self.tasks.token();
        while ticks::until_stopped(INTERVAL, &stopping).await {
            for written in self.deliveries.take_due() {
                for handle in written.handles.iter().filter_map(|text| ReceiptHandle::decode(text).ok()) {
                    by_group.entry(handle.broker_group.clone()).or_default().push((written.at, handle));
                }
            }
            futures::future::join_all(
                by_group.iter_mut().map(|(group, handles)| self.confirm(group, handles)),
            )
            .await;
            by_group.retain(|_, handles| !handles.is_empty());
        }
    }

    /// Confirms and removes as many handles as possible.
    async fn confirm(&self, group: &str, handles: &mut Unconfirmed) {
        handles.retain(|(at, _)| at.elapsed() < self.deliveries.expiry);
        while !handles.is_empty() {
            let batch: Vec<_> = handles.iter().take(HANDLES_MAX).map(|(_, handle)| handle.clone()).collect();
            if tokio::time::timeout(CONFIRM_TIMEOUT, self.confirm_batch(group, &batch)).await != Ok(Some(()))
            {
                tracing::debug!(group, "failed to confirm deliveries");
                break;
            }
            handles.drain(..batch.len());
        }
        handles.truncate(PENDING_MAX);
    }

    async fn confirm_batch(&self, group: &str, handles: &[ReceiptHandle]) -> Option<()> {
        let target = self.cluster.named_target(group).ok()?;
        if let Target::Local(local) = &target
            && local.leads()
        {
            return local.open().ok()?.consumer.confirm(handles, Instant::now() + CONFIRM_TIMEOUT).await.ok();
        }
        let leader = target.leadership().borrow().leader.clone()?;
        let request = ConfirmDeliveriesRequest {
            group: group.to_owned(),
            handles: handles.iter().map(ReceiptHandle::encode).collect(),
        };
        self.cluster.forwarder.try_send(None, &leader.api_address, &request, CONFIRM_TIMEOUT).await.map(drop)
    }
}
