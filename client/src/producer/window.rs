//! The sliding window of a producer's sequence numbers in one broker group. Sequences are contiguous, and at
//! most 1,024 lie between the lowest outstanding one (the floor) and the next.
//!
//! ```text
//!  settled ... settled | floor: outstanding | settled | outstanding | next
//!                      |<------------- at most 1,024 -------------->|
//! ```
//!
//! The broker keeps results only from the floor up, so a sequence that may be retried must pin the floor.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::Cause;

/// Number of sequences, starting at the floor, whose results the broker keeps.
pub(crate) const WINDOW: u64 = 1_024;

#[derive(Debug)]
pub(crate) struct Window {
    state: Mutex<State>,
    moved: Notify,
    /// The latest "busy" rejection. Its batch keeps its sequences, and can therefore block the queues of other topics.
    pub(crate) last_busy: Mutex<Option<(Instant, Arc<Cause>)>>,
}

#[derive(Debug)]
struct State {
    floor: u64,
    /// Whether each sequence, starting at the floor, is settled.
    settled: VecDeque<bool>,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            state: Mutex::new(State { floor: 1, settled: VecDeque::new() }),
            moved: Notify::new(),
            last_busy: Mutex::default(),
        }
    }
}

impl Window {
    /// Allocates `needed` to `wanted` sequences, waiting if the window is too full. Returns the first and the count.
    pub(crate) async fn take(&self, needed: usize, wanted: usize) -> (u64, usize) {
        loop {
            let moved = self.moved.notified();
            if let Some(claim) = self.try_take(needed, wanted) {
                return claim;
            }
            moved.await;
        }
    }

    pub(crate) fn try_take(&self, needed: usize, wanted: usize) -> Option<(u64, usize)> {
        let mut state = self.state.lock();
        let used = state.settled.len();
        let count = wanted.min((WINDOW as usize).saturating_sub(used));
        if count < needed {
            return None;
        }
        let first = state.floor + used as u64;
        state.settled.extend(std::iter::repeat_n(false, count));
        Some((first, count))
    }

    /// Marks `count` sequences as final: they will not be sent again. The floor never stops between them.
    pub(crate) fn settle(&self, first: u64, count: usize) {
        let mut state = self.state.lock();
        let Some(index) = first.checked_sub(state.floor).and_then(|index| usize::try_from(index).ok()) else {
            return;
        };
        state.settled.iter_mut().skip(index).take(count).for_each(|settled| *settled = true);
        let before = state.floor;
        while state.settled.front() == Some(&true) {
            state.settled.pop_front();
            state.floor += 1;
        }
        let moved = state.floor != before;
        drop(state);
        if moved {
            self.moved.notify_waiters();
        }
    }

    pub(crate) async fn wait_for_floor_above(&self, sequence: u64) {
        loop {
            let moved = self.moved.notified();
            if self.floor() > sequence {
                return;
            }
            moved.await;
        }
    }

    /// Returns the lowest outstanding sequence, or the next one if none is outstanding.
    pub(crate) fn floor(&self) -> u64 {
        self.state.lock().floor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sequences_are_dense_and_the_floor_is_the_lowest_outstanding() {
        let window = Window::default();
        assert_eq!(window.take(1, 3).await, (1, 3));
        assert_eq!(window.take(1, 2).await, (4, 2));
        window.settle(2, 1);
        assert_eq!(window.floor(), 1);
        window.settle(1, 1);
        assert_eq!(window.floor(), 3);
        window.settle(4, 1);
        window.settle(5, 1);
        assert_eq!(window.floor(), 3);
        window.settle(3, 1);
        assert_eq!(window.floor(), 6);
        assert_eq!(window.take(1, 1).await, (6, 1));
    }

    #[tokio::test]
    async fn no_sequence_is_1024_or_more_above_the_floor() {
        let window = Window::default();
        assert_eq!(window.take(1, 1_000).await, (1, 1_000));
        assert_eq!(window.take(1, 1_000).await, (1_001, 24));
        assert_eq!(window.try_take(1, 1), None);
        window.settle(2, 1);
        assert_eq!(window.try_take(1, 1), None, "1 is still outstanding");
        window.settle(1, 1);
        assert_eq!(window.try_take(1, 10), Some((1_025, 2)));
    }

    #[tokio::test]
    async fn settling_wakes_waiters_on_a_full_window() {
        let window = Window::default();
        assert_eq!(window.take(1, 1_024).await, (1, 1_024));
        let waiting = window.take(1, 1);
        tokio::pin!(waiting);
        assert!(futures::poll!(&mut waiting).is_pending());
        window.settle(1, 1);
        assert_eq!(waiting.await, (1_025, 1));
    }

    #[test]
    fn batch_gets_all_its_sequences_or_none() {
        let window = Window::default();
        assert_eq!(window.try_take(1, 1_020), Some((1, 1_020)));
        assert_eq!(window.try_take(10, 10), None);
        window.settle(1, 6);
        assert_eq!(window.try_take(10, 20), Some((1_021, 10)));
    }

    #[test]
    fn settling_twice_or_out_of_range_changes_nothing() {
        let window = Window::default();
        assert_eq!(window.try_take(1, 2), Some((1, 2)));
        window.settle(9, 1);
        window.settle(1, 1);
        window.settle(1, 1);
        assert_eq!(window.floor(), 2);
    }
}
