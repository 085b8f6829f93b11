//! An in-memory state machine that loses its state on restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mq_store::EntryId;
use mq_store::commit_log::FrameKind;
use mq_store::item::items;
use parking_lot::Mutex;

use crate::apply::{Apply, ApplyError, CommittedFrame, FrameResults, encode_membership};

/// A test's view of the entries that a [`MapState`] has applied.
#[derive(Clone, Debug, Default)]
pub struct AppliedLog {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Debug, Default)]
struct Shared {
    applied: Option<EntryId>,
    membership: Option<Bytes>,
    /// Item bodies by (frame index, item number).
    items: BTreeMap<(u64, u32), Bytes>,
    times: Vec<(u64, u64)>,
    levels: Vec<u32>,
    stopped: bool,
}

impl AppliedLog {
    /// Returns all item bodies in log order.
    #[must_use]
    pub fn items(&self) -> Vec<Bytes> {
        self.shared.lock().items.values().cloned().collect()
    }

    /// Returns (store time, lease time) of each items frame, in log order.
    #[must_use]
    pub fn times(&self) -> Vec<(u64, u64)> {
        self.shared.lock().times.clone()
    }

    /// Returns the feature level of each items frame, in log order.
    #[must_use]
    pub fn levels(&self) -> Vec<u32> {
        self.shared.lock().levels.clone()
    }

    /// Replaces the applied state, as a snapshot install does.
    pub(crate) fn install(&self, applied: Option<EntryId>, membership: Option<Bytes>) {
        *self.shared.lock() = Shared { applied, membership, ..Shared::default() };
    }

    pub(crate) fn extend_items(&self, items: impl IntoIterator<Item = ((u64, u32), Bytes)>) {
        self.shared.lock().items.extend(items);
    }

    /// Returns the number of applied items.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shared.lock().items.len()
    }

    pub(crate) fn set_applied(&self, id: EntryId) {
        self.shared.lock().applied = Some(id);
    }

    /// Returns the id of the last applied frame.
    #[must_use]
    pub fn applied(&self) -> Option<EntryId> {
        self.shared.lock().applied
    }

    /// Returns whether [`Apply::stop`] was called.
    #[must_use]
    pub fn stopped(&self) -> bool {
        self.shared.lock().stopped
    }
}

/// Returns each item's sequence number among all applied items as its result.
#[derive(Debug, Default)]
pub struct MapState {
    log: AppliedLog,
}

impl MapState {
    /// Creates an empty state and its view.
    #[must_use]
    pub fn new() -> (Self, AppliedLog) {
        let log = AppliedLog::default();
        (Self { log: log.clone() }, log)
    }

    /// Creates an empty state that resets and reuses `log`, as after a restart in place.
    #[must_use]
    pub fn forgotten(log: &AppliedLog) -> Self {
        log.install(None, None);
        Self { log: log.clone() }
    }
}

impl Apply for MapState {
    fn applied(&self) -> Result<Option<EntryId>, ApplyError> {
        Ok(self.log.shared.lock().applied)
    }

    fn membership(&self) -> Result<Option<Bytes>, ApplyError> {
        Ok(self.log.shared.lock().membership.clone())
    }

    fn apply(
        &mut self,
        frames: &[CommittedFrame],
        results: &mut Vec<FrameResults>,
    ) -> Result<(), ApplyError> {
        let mut shared = self.log.shared.lock();
        for frame in frames {
            let mut item_results = FrameResults::new();
            match frame.kind {
                FrameKind::Membership => shared.membership = Some(encode_membership(frame)),
                FrameKind::Blank => {}
                FrameKind::Items => {
                    for (number, item) in items(&frame.body).enumerate() {
                        let item = item?;
                        let sequence = shared.items.len() as u64;
                        item_results.push(Bytes::copy_from_slice(&sequence.to_le_bytes()));
                        let number = u32::try_from(number).unwrap_or(u32::MAX);
                        shared.items.insert((frame.id.index.0, number), item.body);
                    }
                    shared.levels.push(frame.feature_level);
                    shared.times.push((frame.store_time, frame.lease_time));
                }
            }
            shared.applied = Some(frame.id);
            results.push(item_results);
        }
        Ok(())
    }

    /// An item of version N requires level N; version 0 is unknown.
    fn required_level(&self) -> crate::RequiredLevel {
        |_, version| (version > 0).then_some(version.into())
    }

    fn idle(&mut self) -> Result<(), ApplyError> {
        Ok(())
    }

    fn stop(&mut self) -> Result<(), ApplyError> {
        self.log.shared.lock().stopped = true;
        Ok(())
    }
}
