//! Network fault injection for tests: blocks or delays everything sent to a member.
//!
//! A partitioned link behaves like TCP with packet loss: data arrives once the link heals, and only timeouts
//! reveal the fault.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::NodeId;

/// Faults by receiver.
#[derive(Debug, Default)]
pub struct Faults {
    any: AtomicBool,
    withhold_frames: AtomicBool,
    #[cfg(feature = "testkit")]
    gone: Mutex<LeaderGoneReplay>,
    links: Mutex<BTreeMap<NodeId, Link>>,
    changed: Notify,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    partitioned: bool,
    delay: Duration,
}

impl Faults {
    pub(crate) fn withholds_frames(&self) -> bool {
        self.withhold_frames.load(Ordering::Acquire)
    }

    /// Waits until the injected faults let a message to `to` through.
    pub(crate) async fn wait_for_link(&self, to: NodeId) {
        if !self.any.load(Ordering::Acquire) {
            return;
        }
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let link = self.links.lock().get(&to).copied().unwrap_or_default();
            if !link.partitioned {
                if !link.delay.is_zero() {
                    tokio::time::sleep(link.delay).await;
                }
                return;
            }
            changed.await;
        }
    }
}

/// Positive `LeaderGone` responses that this node has received.
#[cfg(feature = "testkit")]
#[derive(Debug, Default)]
struct LeaderGoneReplay {
    replaying: bool,
    responses: BTreeMap<NodeId, Option<crate::types::LogId>>,
}

#[cfg(feature = "testkit")]
impl Faults {
    /// Replays each member's last positive `LeaderGone` response immediately, for any later request and any
    /// vote.
    pub fn repeat_gone(&self, repeat: bool) {
        self.gone.lock().replaying = repeat;
    }

    pub(crate) fn record_gone_response(&self, member: NodeId, last: Option<crate::types::LogId>) {
        self.gone.lock().responses.insert(member, last);
    }

    pub(crate) fn replayed_gone_response(&self, member: NodeId) -> Option<Option<crate::types::LogId>> {
        let gone = self.gone.lock();
        gone.responses.get(&member).filter(|_| gone.replaying).copied()
    }

    /// Blocks everything sent to `to`.
    pub fn cut(&self, to: NodeId) {
        self.change(to, |link| link.partitioned = true);
    }

    /// Delays everything sent to `to`.
    pub fn delay(&self, to: NodeId, delay: Duration) {
        self.change(to, |link| link.delay = delay);
    }

    /// Sets whether requests for repair frames are rejected.
    pub fn keep_frames(&self, keep: bool) {
        self.withhold_frames.store(keep, Ordering::Release);
    }

    /// Removes all link faults.
    pub fn heal(&self) {
        self.links.lock().clear();
        self.any.store(false, Ordering::Release);
        self.changed.notify_waiters();
    }

    fn change(&self, to: NodeId, change: impl FnOnce(&mut Link)) {
        change(self.links.lock().entry(to).or_default());
        self.any.store(true, Ordering::Release);
        self.changed.notify_waiters();
    }
}
