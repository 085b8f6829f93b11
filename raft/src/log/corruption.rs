//! Damage of the log that a read finds while the group runs (D11): another member leads, this one does not stand for
//! election, and the range is fetched from a member that has it, proven by the chain, while everything else goes on.
//!
//! What always holds: while a range is noted in `raft/meta` and somebody else could have it, this node starts no election.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::group::Inner;
use crate::log::repair;
use crate::types::Raft;

/// Until a member has what is missing, all are asked again after this time.
const PAUSE: Duration = Duration::from_secs(1);
/// Handing over may take this long; the repair does not wait longer.
const HAND_OVER: Duration = Duration::from_secs(1);

/// What all parts of a group share of it.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// Ranges are noted, and another member may have them.
    present: AtomicBool,
    told: Notify,
    repaired: Notify,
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

/// Runs as long as Raft does, and without one while it is being made. Returns when the own disk fails.
pub(crate) async fn mend(inner: Arc<Inner>, raft: Option<Raft>) {
    let damage = &inner.endpoint.damage;
    let group = &inner.config.group;
    loop {
        let ranges = inner.files.damage().len();
        let alone = inner.peers().is_empty();
        let held_back = ranges > 0 && !alone;
        let before = damage.present.swap(held_back, Ordering::AcqRel);
        if let Some(raft) = &raft {
            raft.runtime_config().elect(inner.endpoint.log_is_intact());
        }
        if !held_back {
            damage.set_waiting_for(None);
            if before {
                damage.repaired.notify_waiters();
            }
            damage.told.notified().await;
            continue;
        }
        if inner.leadership.borrow().me {
            let first_attempt = damage.waiting_for().is_none();
            if first_attempt {
                tracing::warn!(%group, ranges, "the log is damaged here: handing over leadership");
            }
            let until = tokio::time::Instant::now() + HAND_OVER;
            if let Err(error) = inner.transfer(None, until).await
                && first_attempt
            {
                tracing::warn!(%group, "leadership is not handed over: {error}");
            }
        }
        if let Err(error) = repair::repair_noted(&inner).await {
            return crate::group::start::raise(&inner, &error);
        }
        let left = inner.files.damage().len();
        if left < ranges {
            damage.repaired.notify_waiters();
        }
        if left > 0 {
            tokio::time::sleep(PAUSE).await;
        }
    }
}
