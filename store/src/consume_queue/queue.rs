//! The read side of one queue.

use std::collections::VecDeque;

use parking_lot::{Mutex, RwLock};

use super::QueueId;
use super::unit::Unit;
use super::verify::QueueRun;

#[derive(Default)]
struct Published {
    min: u64,
    max: u64,
    /// The newest published units, ending at `max`.
    tail: VecDeque<Unit>,
}

/// Result of a read from memory.
pub(super) enum CachedRead {
    /// All requested units that are published.
    Units(Vec<Unit>),
    /// The units `from..to` must be read from the files. `rest` follows them.
    Cold { from: u64, to: u64, rest: Vec<Unit> },
    /// The offset is below the queue's minimum.
    Below { min: u64 },
}

/// Published range and cached tail of a queue. The lock is never held during I/O.
pub(super) struct Queue {
    pub id: QueueId,
    /// The newest run as of the restart.
    pub tail: Option<QueueRun>,
    published: RwLock<Published>,
    /// Sorted ranges not verified since the restart.
    unverified: Mutex<Vec<(u64, u64)>>,
}

impl Queue {
    /// Creates a queue whose units `min..max` are on disk.
    pub fn new(id: QueueId, min: u64, max: u64) -> Self {
        let published = RwLock::new(Published { min, max, tail: VecDeque::new() });
        Self { id, tail: None, published, unverified: Mutex::default() }
    }

    /// Creates a queue whose units from `min` to the end of `tail` are on disk and unverified.
    pub fn unverified(tail: QueueRun, min: u64) -> Self {
        let mut queue = Self::new(tail.id, min, tail.next.0);
        queue.tail = Some(tail);
        if min < tail.next.0 {
            queue.unverified.get_mut().push((min, tail.next.0));
        }
        queue
    }

    /// Returns the first unverified offset in `from..to`.
    pub fn first_unverified(&self, from: u64, to: u64) -> Option<u64> {
        let unverified = self.unverified.lock();
        let index = unverified.partition_point(|(_, end)| *end <= from);
        unverified.get(index).map(|(start, _)| from.max(*start)).filter(|at| *at < to)
    }

    /// Marks `from..to` as verified.
    pub fn mark_verified(&self, from: u64, to: u64) {
        let mut unverified = self.unverified.lock();
        *unverified = unverified
            .iter()
            .flat_map(|(start, end)| [(*start, (*end).min(from)), ((*start).max(to), *end)])
            .filter(|(start, end)| start < end)
            .collect();
    }

    /// Returns the minimum and next offset.
    pub fn range(&self) -> (u64, u64) {
        let published = self.published.read();
        (published.min, published.max)
    }

    /// Returns the offset of the oldest cached unit.
    pub fn first_cached(&self) -> u64 {
        let published = self.published.read();
        published.max - published.tail.len() as u64
    }

    /// Reads at most `max` units starting at `from`.
    pub fn read_hot(&self, from: u64, max: usize) -> CachedRead {
        let published = self.published.read();
        if from < published.min {
            return CachedRead::Below { min: published.min };
        }
        let to = published.max.min(from.saturating_add(max as u64));
        if from >= to {
            return CachedRead::Units(Vec::new());
        }
        let tail_start = published.max - published.tail.len() as u64;
        let [start, end] = [from, to].map(|offset| offset.saturating_sub(tail_start) as usize);
        let cached = published.tail.range(start..end).copied().collect();
        if from < tail_start {
            return CachedRead::Cold { from, to: to.min(tail_start), rest: cached };
        }
        CachedRead::Units(cached)
    }

    /// Makes units visible.
    pub fn publish(&self, units: impl Iterator<Item = Unit>) {
        let mut published = self.published.write();
        let before = published.tail.len();
        published.tail.extend(units);
        published.max += (published.tail.len() - before) as u64;
    }

    /// Raises the minimum offset, hiding earlier units.
    pub fn raise(&self, min: u64) {
        let mut published = self.published.write();
        published.min = published.min.max(min.min(published.max));
    }

    /// Evicts the `count` oldest cached units, which must be in the files.
    pub fn evict(&self, count: usize) {
        let mut published = self.published.write();
        let count = count.min(published.tail.len());
        published.tail.drain(..count);
        if published.tail.is_empty() {
            published.tail.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogOffset, QueueOffset};

    #[test]
    fn verifying_a_range_leaves_the_rest_unverified() {
        let id = QueueId::new(1, 1, 0);
        let tail = QueueRun {
            id,
            segment: LogOffset(0),
            first: QueueOffset(70),
            next: QueueOffset(100),
            digest_before: 0,
            digest: 0,
        };
        let queue = Queue::unverified(tail, 10);
        assert_eq!(queue.first_unverified(0, 100), Some(10));
        queue.mark_verified(30, 50);
        assert_eq!(queue.first_unverified(30, 50), None);
        assert_eq!((queue.first_unverified(30, 51), queue.first_unverified(12, 13)), (Some(50), Some(12)));
        queue.mark_verified(0, 40);
        queue.mark_verified(70, 100);
        assert_eq!((queue.first_unverified(0, 200), queue.first_unverified(69, 200)), (Some(50), Some(69)));
        queue.mark_verified(50, 70);
        assert_eq!(queue.first_unverified(0, 200), None);
    }
}
