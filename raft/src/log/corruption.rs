//! Damage of the log that a read finds while the group runs (D11): another member leads, this one does not stand for
//! election, and the range is fetched from a member that has it, proven by the chain, while everything else goes on.
//!
//! What always holds: while a range is noted in `raft/meta` and somebody else could have it, this node starts no election.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};

/// What all parts of a group share of it.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// Ranges are noted, and another member may have them.
    pub(super) present: AtomicBool,
    pub(super) told: Notify,
    pub(super) repaired: Notify,
    /// Set while no member supplies a corrupt range.
    blocked: watch::Sender<Option<String>>,
}

impl Damage {
    /// A read has found and noted a range.
    pub(crate) fn tell(&self) {
        self.present.store(true, Ordering::Release);
        self.told.notify_one();
    }

    /// Makes [`mend`], the only task that enables and disables elections, decide again.
    pub(crate) fn recheck(&self) {
        self.told.notify_one();
    }

    /// This node must not lead now.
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

    /// Returns once a repair has to wait for another member.
    pub(crate) async fn until_blocked(&self) {
        self.blocked.subscribe().wait_for(Option::is_some).await.ok();
    }

    /// Waits for a repair of anything, at most so long. False: there is nothing that is going to be repaired.
    pub(crate) async fn wait_repaired(&self, at_most: Duration) -> bool {
        let repaired = self.repaired.notified();
        if !self.present() {
            return false;
        }
        tokio::time::timeout(at_most, repaired).await.ok();
        true
    }
}
