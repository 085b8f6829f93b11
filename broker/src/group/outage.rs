//! A failure that is reported once when it has persisted, and once when it ends.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Shorter failures, such as those during an election, are not reported.
const GRACE: Duration = Duration::from_secs(3);

/// The failure state of an operation that is retried indefinitely.
#[derive(Debug, Default)]
pub(crate) struct Outage(Mutex<Option<Failing>>);

#[derive(Debug)]
struct Failing {
    since: Instant,
    reported: Option<String>,
}

impl Outage {
    /// Records a failure. Returns true if the outage begins with it.
    pub(crate) fn fail(&self, reason: &str) -> bool {
        let mut failing = self.0.lock();
        let failing = failing.get_or_insert_with(|| Failing { since: Instant::now(), reported: None });
        failing.since.elapsed() >= GRACE && failing.reported.replace(reason.to_owned()).is_none()
    }

    /// Forgets all failures. Returns true if that ends an outage.
    pub(crate) fn clear(&self) -> bool {
        self.0.lock().take().is_some_and(|failing| failing.reported.is_some())
    }

    /// Returns the latest failure reason during an outage.
    pub(crate) fn reason(&self) -> Option<String> {
        self.0.lock().as_ref()?.reported.clone()
    }
}
