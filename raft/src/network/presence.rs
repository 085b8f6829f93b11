//! Records which peer processes were found dead or responded to a probe, and when.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::NodeId;

#[derive(Debug, Default)]
pub(crate) struct Presence {
    down_at: Mutex<BTreeMap<NodeId, Instant>>,
    reached_at: Mutex<BTreeMap<NodeId, Instant>>,
    changed: watch::Sender<Option<NodeId>>,
}

impl Presence {
    /// Returns whether `member` was found dead within the last `age`.
    pub(crate) fn down_within(&self, member: NodeId, age: Duration) -> bool {
        self.down_at.lock().get(&member).is_some_and(|at| at.elapsed() <= age)
    }

    /// Waits up to `timeout` for [`Self::down_within`] to hold.
    pub(crate) async fn wait_down(&self, member: NodeId, age: Duration, timeout: Duration) -> bool {
        let mut changes = self.changed.subscribe();
        let seen = async {
            while !self.down_within(member, age) {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::time::timeout(timeout, seen).await.is_ok() && self.down_within(member, age)
    }

    /// Subscribes to the member that was most recently found dead.
    pub(crate) fn changes(&self) -> watch::Receiver<Option<NodeId>> {
        self.changed.subscribe()
    }

    pub(crate) fn mark_down(&self, member: NodeId) {
        self.down_at.lock().insert(member, Instant::now());
        self.changed.send_replace(Some(member));
    }

    pub(crate) fn mark_reached(&self, member: NodeId) {
        self.reached_at.lock().insert(member, Instant::now());
    }

    /// Returns the time since `member` last responded to a probe.
    pub(crate) fn reached_age(&self, member: NodeId) -> Option<Duration> {
        self.reached_at.lock().get(&member).map(Instant::elapsed)
    }

    pub(crate) fn mark_up(&self, member: NodeId) {
        self.down_at.lock().remove(&member);
    }
}
