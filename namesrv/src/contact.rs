//! Tracks this node's last contact with the leader and its quorum.
//!
//! A partitioned node serves routes from its last state for a limited time, then rejects queries so that
//! clients try another server. Only a successful read barrier counts as contact; this node's own view of the
//! leader does not.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

const NEVER: u64 = u64::MAX;

/// The time of the last successful read barrier.
#[derive(Debug)]
pub struct Contact {
    limit_ms: u64,
    last_ms: AtomicU64,
    recorded: Notify,
}

impl Contact {
    /// Creates a tracker whose contact expires after `limit_ms`.
    pub fn new(limit_ms: u64) -> Self {
        Self { limit_ms, last_ms: AtomicU64::new(NEVER), recorded: Notify::new() }
    }

    /// Records a successful barrier that started at `started_ms`.
    pub fn record(&self, started_ms: u64) {
        self.last_ms.store(started_ms, Ordering::Release);
        self.recorded.notify_one();
    }

    /// Waits for a contact that an earlier call has not reported. Supports one caller.
    pub async fn recorded(&self) {
        self.recorded.notified().await;
    }

    /// Returns the milliseconds since the last contact, or `None` if there was none.
    pub fn age_ms(&self, now_ms: u64) -> Option<u64> {
        match self.last_ms.load(Ordering::Acquire) {
            NEVER => None,
            last => Some(now_ms.saturating_sub(last)),
        }
    }

    /// Returns whether the local state is recent enough to serve.
    pub fn is_fresh(&self, now_ms: u64) -> bool {
        self.age_ms(now_ms).is_some_and(|age| age < self.limit_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contact_ages() {
        let contact = Contact::new(100);
        assert!(!contact.is_fresh(0), "no contact yet");
        assert_eq!(contact.age_ms(5), None);
        contact.record(10);
        assert!(contact.is_fresh(109));
        assert!(!contact.is_fresh(110));
    }
}
