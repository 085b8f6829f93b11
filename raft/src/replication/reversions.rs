//! Keeps a late success from raising the progress of a member that has since lost entries.
//!
//! Heartbeats and entries use different connections. When a heartbeat's conflict shows a reversion, openraft resets the
//! member's progress, but still accepts the success of an earlier probe, commit update or snapshot. The lost entries
//! would then count towards a quorum. Conflicts on the replication stream need no guard, because they end it.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::config::NodeId;

/// Counts the reversions of each member.
#[derive(Default)]
pub(crate) struct Reversions(parking_lot::Mutex<BTreeMap<NodeId, Arc<Mutex<u64>>>>);

impl Reversions {
    fn counter(&self, member: NodeId) -> Arc<Mutex<u64>> {
        self.0.lock().entry(member).or_default().clone()
    }

    /// Ends the member's epoch. This must complete before openraft gets the conflict.
    pub(super) async fn record(&self, member: NodeId) {
        *self.counter(member).lock().await += 1;
    }

    /// Returns the epoch for requests that are about to be sent.
    pub(super) async fn epoch(&self, member: NodeId) -> Epoch {
        let counter = self.counter(member);
        let number = *counter.lock().await;
        Epoch { counter, number }
    }
}

/// The time between two reversions of a member.
#[derive(Clone)]
pub(super) struct Epoch {
    counter: Arc<Mutex<u64>>,
    number: u64,
}

impl Epoch {
    /// Fails if the epoch has ended. Otherwise it does not end before the guard is dropped.
    pub(super) async fn lock(&self) -> Result<OwnedMutexGuard<u64>, &'static str> {
        let guard = self.counter.clone().lock_owned().await;
        if *guard == self.number {
            Ok(guard)
        } else {
            Err("the member has lost entries since the request was sent")
        }
    }
}
