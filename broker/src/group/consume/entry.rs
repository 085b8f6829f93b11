//! Reservations as picks and ends of proposals share them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mq_store::Term;
use parking_lot::{Mutex, MutexGuard};

use super::reservation::{GroupTopic, Reserved};

/// Another pick of the same group and topic may take this long in memory; with files, longer.
const HOT_PICK: Duration = Duration::from_millis(2);

/// Reservations of one group in one topic. A pick holds them as long as it reads, from files maybe; so what ends is
/// noted beside, without a wait, and carried out by the next pick.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) reservations: Mutex<GroupTopic>,
    pub(super) ended: Mutex<Vec<Ended>>,
    /// Picks that may wait for files: the others do not wait for them.
    pub(super) cold: AtomicUsize,
    /// Whose turn it is to pick with files.
    pub(super) turn: Arc<Turn>,
}

/// Held by the one pick of a group and topic that may wait for files: those behind it wait without a thread.
pub(super) type Turn = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub(super) struct Ended {
    pub(super) term: Term,
    pub(super) queue: u32,
    pub(super) reserved: Reserved,
    pub(super) chain_moved: bool,
}

impl Entry {
    /// The reservations, without those that ended; none when another pick has them for too long.
    pub(super) fn reservations(&self, may_block: bool) -> Option<MutexGuard<'_, GroupTopic>> {
        let mut reservations = match may_block {
            true => self.reservations.lock(),
            false if self.cold.load(Ordering::Acquire) > 0 => return None,
            false => self.reservations.try_lock_for(HOT_PICK)?,
        };
        self.carry_out(&mut reservations);
        Some(reservations)
    }

    fn carry_out(&self, reservations: &mut GroupTopic) {
        for ended in std::mem::take(&mut *self.ended.lock()) {
            reservations.release(ended.term, ended.queue, &ended.reserved, ended.chain_moved);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.reservations.try_lock().is_some_and(|mut reservations| {
            self.carry_out(&mut reservations);
            reservations.is_idle()
        })
    }
}

/// Counts a pick that may wait for files, for as long as it lasts.
pub(super) struct Cold<'a>(&'a AtomicUsize);

impl<'a> Cold<'a> {
    pub(super) fn begin(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for Cold<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
