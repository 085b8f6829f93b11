//! Wakes receives that wait for messages of a topic.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

/// Topics whose entry is kept although nobody waits, at most; beyond, entries without waiters are dropped.
const IDLE_TOPICS: usize = 1_024;

/// One bell per topic that somebody waits for.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    notifiers: Mutex<FxHashMap<u32, Arc<Notify>>>,
}

impl Arrivals {
    /// The bell of a topic. It rings after messages of the topic became visible or due, and after other changes
    /// that a waiting receive has to look at.
    pub(crate) fn notifier(&self, topic_id: u32) -> Arc<Notify> {
        let mut notifiers = self.notifiers.lock();
        if notifiers.len() >= IDLE_TOPICS && !notifiers.contains_key(&topic_id) {
            notifiers.retain(|_, notifier| Arc::strong_count(notifier) > 1);
        }
        Arc::clone(notifiers.entry(topic_id).or_default())
    }

    /// Tells the waiting receives of one topic to look again.
    pub(crate) fn notify(&self, topic_id: u32) {
        if let Some(notifier) = self.notifiers.lock().get(&topic_id) {
            notifier.notify_waiters();
        }
    }

    /// Tells all waiting receives to look again.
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
    fn idle_bells_are_dropped_and_held_ones_kept() {
        let arrivals = Arrivals::default();
        let held = arrivals.notifier(7);
        for topic in 0..3 * IDLE_TOPICS as u32 {
            drop(arrivals.notifier(topic));
        }
        assert!(arrivals.notifiers.lock().len() <= IDLE_TOPICS + 1);
        assert!(Arc::ptr_eq(&held, &arrivals.notifier(7)), "a bell that somebody holds stays the same");
    }
}
