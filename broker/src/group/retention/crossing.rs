//! Measures the pinned bytes that cross the end of each segment, which a purge up to there would have to copy.

use mq_store::{LogOffset, StoreError};

use super::relocate::for_each_record;
use crate::state::{RecordPin, SealedSegment, StateView};

/// Walks over the oldest segments, and reads each pin once. Blocks on disk I/O.
pub(super) struct Sweep<'a> {
    view: &'a StateView,
    segments: &'a [SealedSegment],
    next: usize,
    /// The bytes whose last holder is in each segment, and then those held from beyond.
    ending: Vec<u128>,
    live: u128,
}

impl<'a> Sweep<'a> {
    pub(super) fn new(view: &'a StateView, segments: &'a [SealedSegment]) -> Self {
        Self { view, segments, next: 0, ending: vec![0; segments.len() + 1], live: 0 }
    }

    /// Adds the next segment, and returns the bytes that cross its end. `weigh` gets the pins of a record in the order of their
    /// holders, and returns the last holder that counts, with the record's cost.
    pub(super) fn advance(
        &mut self,
        mut weigh: impl FnMut(&[RecordPin]) -> Result<Option<(LogOffset, u64)>, StoreError>,
    ) -> Result<u64, StoreError> {
        let segment = self.segments[self.next];
        for_each_record(self.view, segment.base..segment.end, |pins| {
            if let Some((holder, bytes)) = weigh(pins)? {
                self.ending[self.segments.partition_point(|segment| segment.end <= holder)] +=
                    u128::from(bytes);
                self.live += u128::from(bytes);
            }
            Ok(true)
        })?;
        self.live -= self.ending[self.next];
        self.next += 1;
        Ok(saturate(self.live))
    }

    /// Returns the bytes so far that cross the end of the last segment too.
    pub(super) fn held_from_beyond(&self) -> u64 {
        saturate(self.ending[self.segments.len()])
    }
}

fn saturate(bytes: u128) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Returns the bytes that cross the end of each of the oldest segments.
pub(super) fn bytes(view: &StateView, segments: &[SealedSegment]) -> Result<Vec<u64>, StoreError> {
    let mut sweep = Sweep::new(view, segments);
    let weigh = |pins: &[RecordPin]| Ok(pins.last().map(|pin| (pin.holder(), u64::from(pin.size))));
    segments.iter().map(|_| sweep.advance(weigh)).collect()
}
