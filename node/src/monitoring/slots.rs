//! Limits the connections of an HTTP port. A new connection replaces the one that has been idle longest, so that a
//! probe never waits for another client.

use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

const CONNECTIONS_MAX: usize = 64;

pub(super) struct Slots {
    free: Arc<Semaphore>,
    taken: Vec<Weak<Slot>>,
}

/// Held by a connection until it is closed.
pub(super) struct Slot {
    close: CancellationToken,
    activity: Mutex<Activity>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// The least is closed first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    IdleSince(Instant),
    BusySince(Instant),
}

impl Default for Slots {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(CONNECTIONS_MAX)), taken: Vec::new() }
    }
}

impl Slots {
    /// Returns a slot for a connection that ends when `close` is cancelled.
    pub(super) async fn take(&mut self, close: CancellationToken) -> Arc<Slot> {
        self.taken.retain(|slot| slot.strong_count() > 0);
        if self.free.available_permits() == 0
            && let Some(oldest) =
                self.taken.iter().filter_map(Weak::upgrade).min_by_key(|slot| *slot.activity.lock())
        {
            oldest.close.cancel();
        }
        let permit = Arc::clone(&self.free).acquire_owned().await.ok();
        let activity = Mutex::new(Activity::IdleSince(Instant::now()));
        let slot = Arc::new(Slot { close, activity, _permit: permit });
        self.taken.push(Arc::downgrade(&slot));
        slot
    }
}

impl Slot {
    pub(super) async fn busy_with<F: Future>(self: Arc<Self>, request: F) -> F::Output {
        *self.activity.lock() = Activity::BusySince(Instant::now());
        let response = request.await;
        *self.activity.lock() = Activity::IdleSince(Instant::now());
        response
    }
}
