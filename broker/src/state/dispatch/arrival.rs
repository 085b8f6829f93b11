//! Wakes long polls when a topic has new messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

/// Number of topics above which notifiers without waiters are dropped.
const IDLE_TOPICS: usize = 1_024;

/// One notifier per polled topic.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    notifiers: Mutex<FxHashMap<u32, Arc<Notify>>>,
}

impl Arrivals {
    /// Returns the topic's notifier, which fires when messages become visible or due, and on other changes
    /// that affect a long poll.
    pub(crate) fn notifier(&self, topic_id: u32) -> Arc<Notify> {
        let mut notifiers = self.notifiers.lock();
        if notifiers.len() >= IDLE_TOPICS && !notifiers.contains_key(&topic_id) {
            notifiers.retain(|_, notifier| Arc::strong_count(notifier) > 1);
        }
        Arc::clone(notifiers.entry(topic_id).or_default())
    }

    /// Wakes the long polls of one topic.
    pub(crate) fn notify(&self, topic_id: u32) {
        if let Some(notifier) = self.notifiers.lock().get(&topic_id) {
            notifier.notify_waiters();
        }
    }

    /// Wakes all long polls.
    pub(crate) fn notify_all(&self) {
        self.notifiers.lock().values().for_each(|notifier| notifier.notify_waiters());
    }

    pub(crate) fn wake(&self, topics: &BTreeSet<u32>) {
        if topics.is_empty() {
            return;
        }
        let notifiers = self.notifiers.lock();
        for notifier in topics.iter().filter_map(|topic| notifiers.get(topic)) {
            notifier.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_only_idle_notifiers() {
        let arrivals = Arrivals::default();
        let held = arrivals.notifier(7);
        for topic in 0..3 * IDLE_TOPICS as u32 {
            drop(arrivals.notifier(topic));
        }
        assert!(arrivals.notifiers.lock().len() <= IDLE_TOPICS + 1);
        assert!(Arc::ptr_eq(&held, &arrivals.notifier(7)), "a notifier in use must be kept");
    }
}
