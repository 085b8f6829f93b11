//! Tracks log corruption that reads find at run time.
//!
//! The member transfers leadership and keeps following while the range is repaired from a peer. Invariant: it
//! starts no election while `raft/meta` records a corrupt range that another member could supply.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
pub(crate) struct Corruption {
    /// Corrupt ranges are recorded, and another member may have intact copies.
    pub(super) present: AtomicBool,
    pub(super) reported: Notify,
    pub(super) repaired: Notify,
    /// Set while no member supplies a corrupt range.
    blocked: watch::Sender<Option<String>>,
    unknown_leader_term: Mutex<Option<u64>>,
}

impl Corruption {
    /// Signals that a read found and recorded a corrupt range.
    pub(crate) fn report(&self) {
        self.present.store(true, Ordering::Release);
        self.reported.notify_one();
    }

    /// Wakes the repair task, which alone enables and disables elections.
    pub(crate) fn recheck(&self) {
        self.reported.notify_one();
    }

    /// Returns whether corruption prevents this node from leading.
    pub(crate) fn present(&self) -> bool {
        self.present.load(Ordering::Acquire)
    }

    /// Describes the repair that this member waits for.
    pub(crate) fn waiting_for(&self) -> Option<String> {
        self.blocked.borrow().clone()
    }

    /// Sets the result of [`Self::waiting_for`]; returns whether it changed.
    pub(crate) fn set_waiting_for(&self, reason: Option<&str>) -> bool {
        self.blocked.send_replace(reason.map(str::to_owned)).as_deref() != reason
    }

    /// Records a heartbeat of a leader that is not among the known members, which a new member has yet to learn.
    pub(crate) fn record_unknown_leader(&self, term: u64) {
        *self.unknown_leader_term.lock() = Some(term);
    }

    /// Returns the term of such a heartbeat since the last call.
    pub(crate) fn take_unknown_leader_term(&self) -> Option<u64> {
        self.unknown_leader_term.lock().take()
    }

    /// Returns once a repair has to wait for another member.
    pub(crate) async fn until_blocked(&self) {
        self.blocked.subscribe().wait_for(Option::is_some).await.ok();
    }

    /// Waits up to `timeout` for any repair. Returns false if none is pending.
    pub(crate) async fn wait_repaired(&self, timeout: Duration) -> bool {
        let repaired = self.repaired.notified();
        if !self.present() {
            return false;
        }
        tokio::time::timeout(timeout, repaired).await.ok();
        true
    }
}
