//! Redriving: a pointer appends a dead letter's record to a queue again, for one consumer group.
//!
//! ```text
//! pointer source key    group, incarnation, dead-letter queue key, queue offset u64
//! row of `meta`         key "redriven/", queue key, first offset u64    value end offset u64        big-endian
//! ```
//!
//! The pointer's tag hash names the consumer group (see [`mq_protocol::message::tag`]), and all others skip it.
//!
//! Invariants:
//! - A letter is marked in the step that assigns its pointer's queue offset, so it is redriven once.
//! - The ranges of a queue neither overlap nor touch, and each ends above the queue's minimum offset.

use std::collections::BTreeMap;
use std::ops::Range;

use mq_store::{QueueId, State, WriteBatch};

use super::keys::{IN_FLIGHT_KEY_LEN, KeyReader, META, ProgressKey, REDRIVEN_PREFIX, queue_key};
use super::types::{MachineError, load_prefix};

/// A dead letter to redrive: the consumer group, its dead-letter queue and an offset in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Redrive {
    pub key: ProgressKey,
    pub queue_offset: u64,
}

impl Redrive {
    pub(crate) fn encode(&self) -> [u8; IN_FLIGHT_KEY_LEN] {
        self.key.with_offset(self.queue_offset)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = KeyReader(bytes);
        let (key, queue_offset) = (ProgressKey::decode(&mut reader)?, reader.u64()?);
        reader.rest().is_empty().then_some(Self { key, queue_offset })
    }
}

/// The offsets of the dead letters that have been redriven, as the end of each range by its queue and start.
#[derive(Debug, Default)]
pub(crate) struct Redriven(BTreeMap<(QueueId, u64), u64>);

fn row_key((queue, start): (QueueId, u64)) -> Vec<u8> {
    [REDRIVEN_PREFIX, &queue_key(queue), &start.to_be_bytes()].concat()
}

impl Redriven {
    pub(super) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_prefix(state, META, REDRIVEN_PREFIX, |key, value| {
            let mut key = KeyReader(key);
            loaded.0.insert((key.queue()?, key.u64()?), KeyReader(value).u64()?);
            Some(())
        })?;
        Ok(loaded)
    }

    /// Returns the last range that starts at or before `offset`.
    fn preceding(&self, queue: QueueId, offset: u64) -> Option<Range<u64>> {
        self.0.range((queue, 0)..=(queue, offset)).next_back().map(|((_, start), end)| *start..*end)
    }

    /// Returns the first offset from `offset` on that has not been redriven.
    pub(crate) fn next_pending(&self, queue: QueueId, offset: u64) -> u64 {
        self.preceding(queue, offset).map_or(offset, |range| range.end.max(offset))
    }

    pub(crate) fn contains(&self, queue: QueueId, offset: u64) -> bool {
        self.next_pending(queue, offset) != offset
    }

    /// Counts the offsets that have not been redriven.
    pub(crate) fn pending(&self, queue: QueueId, offsets: Range<u64>) -> u64 {
        let ranges = self.0.range((queue, 0)..(queue, offsets.end));
        let overlaps =
            ranges.map(|((_, start), end)| offsets.end.min(*end).saturating_sub(offsets.start.max(*start)));
        offsets.end.saturating_sub(offsets.start) - overlaps.sum::<u64>()
    }

    /// Marks an offset that is not marked yet.
    pub(super) fn insert(&mut self, queue: QueueId, offset: u64, batch: &mut WriteBatch) {
        let start = self.preceding(queue, offset).filter(|range| range.end == offset);
        let start = start.map_or(offset, |range| range.start);
        let following = self.0.remove(&(queue, offset + 1));
        if following.is_some() {
            batch.delete(META, &row_key((queue, offset + 1)));
        }
        let end = following.unwrap_or(offset + 1);
        self.0.insert((queue, start), end);
        batch.put(META, &row_key((queue, start)), &end.to_be_bytes());
    }

    /// Drops the ranges for whose queue and end `is_gone` holds.
    pub(super) fn forget(&mut self, is_gone: impl Fn(QueueId, u64) -> bool, batch: &mut WriteBatch) {
        self.0.retain(|key, end| {
            let gone = is_gone(key.0, *end);
            if gone {
                batch.delete(META, &row_key(*key));
            }
            !gone
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_offsets_merge_into_one_range() {
        let (queue, other) = (QueueId::new(1, 1, 0), QueueId::new(2, 1, 0));
        let (mut redriven, mut batch) = (Redriven::default(), WriteBatch::new());
        for offset in [5, 3, 9, 4, 2] {
            redriven.insert(queue, offset, &mut batch);
        }
        assert_eq!(redriven.0, BTreeMap::from([((queue, 2), 6), ((queue, 9), 10)]));
        assert_eq!([1, 2, 5, 6, 9].map(|offset| redriven.next_pending(queue, offset)), [1, 6, 6, 6, 10]);
        assert_eq!([0..12, 3..5, 4..9].map(|offsets| redriven.pending(queue, offsets)), [7, 0, 3]);
        assert!(!redriven.contains(other, 3));
        redriven.forget(|_, end| end <= 6, &mut batch);
        assert_eq!(redriven.0.len(), 1);
    }
}
