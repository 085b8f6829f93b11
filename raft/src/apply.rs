//! The state machine interface that each server implements.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use mq_store::GroupMeta;
use mq_store::commit_log::{CommitLog, FrameKind};
use mq_store::fs::FileSystem;
use mq_store::{EncodedItem, EntryId, GroupFiles, LogIndex, LogOffset, StateStore};
use tokio::sync::watch;

pub use crate::error::ApplyError;

/// A frame that is committed and flushed locally.
#[derive(Clone, Debug)]
pub struct CommittedFrame {
    /// Items, membership or blank.
    pub kind: FrameKind,
    /// Its term and index.
    pub id: EntryId,
    /// Physical offset of its first byte.
    pub offset: LogOffset,
    /// The proposer's store time in ms; 0 for membership and blank.
    pub store_time: u64,
    /// The group's lease time in ms; 0 for membership and blank.
    pub lease_time: u64,
    /// Number of items.
    pub count: u32,
    /// The items, or the encoded membership (see [`encode_membership`]).
    pub body: Bytes,
    /// Its checksum chain value.
    pub head_crc: u32,
    /// The group's feature level at this position in the log.
    pub feature_level: u32,
}

/// Maps a command's kind and version to the feature level that introduced it; `None` for an unknown command.
pub type RequiredLevel = fn(u8, u16) -> Option<u32>;

/// Returns the commands of the entry that marks a restore, forced recovery or accepted data loss, given its index
/// and a random number.
pub(crate) type RecoveryMarker = fn(LogIndex, u64) -> Vec<EncodedItem>;

/// The result of each item of a frame, in order. Only the proposer receives them; other replicas drop them.
pub type FrameResults = Vec<Bytes>;

/// The replicated state machine. Runs on its own thread and may block.
///
/// Deterministic: equal frames give equal state on every replica. No clock, no randomness, no local settings.
pub trait Apply: Send + 'static {
    /// Returns the last entry that the state contains after a restart; later entries are applied again.
    /// Defaults to the value in [`Self::checkpoints`], or `None` without checkpoints.
    ///
    /// # Errors
    /// The state cannot be read.
    fn applied(&self) -> Result<Option<EntryId>, ApplyError> {
        Ok(self.checkpoints().map(|store| store.applied()).transpose()?.flatten())
    }

    /// Returns the stored [`encode_membership`] of the newest applied membership frame, by default from
    /// [`Self::checkpoints`].
    ///
    /// # Errors
    /// The state cannot be read.
    fn membership(&self) -> Result<Option<Bytes>, ApplyError> {
        let stored = self.checkpoints().map(|store| store.membership()).transpose()?.flatten();
        Ok(stored.map(Bytes::from))
    }

    /// Applies frames in log order and pushes one [`FrameResults`] per frame (empty for membership and blank).
    /// Every frame is flushed on this node. An implementation must store `encode_membership(frame)` of each
    /// membership frame together with the applied id.
    ///
    /// # Errors
    /// The state has failed and the group stops. A rejected command is a result, not an error.
    fn apply(&mut self, frames: &[CommittedFrame], results: &mut Vec<FrameResults>)
    -> Result<(), ApplyError>;

    /// Returns the feature level that each command requires. By default, all commands are allowed at any
    /// level.
    fn required_level(&self) -> RequiredLevel {
        |_, _| Some(mq_protocol::feature_level::BASE)
    }

    /// Returns how a recovery is marked in the log, if the state needs that. The commands must be valid at every level.
    #[doc(hidden)]
    fn recovery_marker(&self) -> Option<RecoveryMarker> {
        None
    }

    /// Performs periodic work. Called about once a second.
    ///
    /// # Errors
    /// The state has failed and the group stops.
    fn idle(&mut self) -> Result<(), ApplyError>;

    /// Returns the checkpoint store, which supplies snapshots and bounds log purging. With `None`, the log is
    /// never purged.
    fn checkpoints(&self) -> Option<Arc<StateStore>> {
        None
    }

    /// Persists the state at shutdown. No call follows.
    ///
    /// # Errors
    /// The state cannot be written.
    fn stop(&mut self) -> Result<(), ApplyError>;
}

/// Resources for opening the state.
#[derive(Clone, Debug)]
pub struct ApplyDeps {
    /// The group's log.
    pub log: CommitLog,
    /// Vote and meta of the group; a checkpoint records the vote.
    pub files: Arc<GroupFiles>,
    /// The group's directory.
    pub dir: PathBuf,
    /// Its identity.
    pub meta: GroupMeta,
    /// The file system.
    pub fs: Arc<dyn FileSystem>,
    /// Where the state reports which part of the log it no longer needs.
    pub retention: RetentionFloor,
}

/// The lower bound of the log that the state still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floor {
    /// Entries up to this index may be purged.
    pub upto: LogIndex,
    /// Bytes below this offset may be deleted.
    pub offset: LogOffset,
}

/// The monotonic [`Floor`] set by [`Apply`]. Clones share it, and it survives a restart in place.
///
/// The log is purged within about a second, but never past the oldest retained checkpoint or past data that a
/// snapshot transfer needs.
#[derive(Clone, Debug, Default)]
pub struct RetentionFloor {
    floor: Arc<watch::Sender<Option<Floor>>>,
}

impl RetentionFloor {
    /// Releases entries up to `upto` and bytes below `offset`. Neither bound ever decreases.
    pub fn raise(&self, upto: LogIndex, offset: LogOffset) {
        self.floor.send_if_modified(|floor| {
            let before = floor.unwrap_or(Floor { upto: LogIndex(0), offset: LogOffset(0) });
            let raised = Floor { upto: before.upto.max(upto), offset: before.offset.max(offset) };
            floor.replace(raised) != Some(raised)
        });
    }

    /// Returns the highest floor so far.
    #[must_use]
    pub fn noted(&self) -> Option<Floor> {
        *self.floor.borrow()
    }

    /// Returns the physical offset of the floor, if one is set.
    #[must_use]
    pub fn offset(&self) -> Option<LogOffset> {
        self.noted().map(|floor| floor.offset)
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Floor>> {
        self.floor.subscribe()
    }
}

/// Encodes a membership frame for storage by [`Apply`]: `{term u64, index u64}` little-endian, then the
/// frame's body.
#[must_use]
pub fn encode_membership(frame: &CommittedFrame) -> Bytes {
    store_membership(frame.id, &frame.body)
}

pub(crate) fn store_membership(id: EntryId, body: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(16 + body.len());
    out.extend_from_slice(&id.term.0.to_le_bytes());
    out.extend_from_slice(&id.index.0.to_le_bytes());
    out.extend_from_slice(body);
    out.into()
}

/// Reverses [`encode_membership`].
pub(crate) fn decode_membership(stored: &Bytes) -> Option<(EntryId, Bytes)> {
    let term = u64::from_le_bytes(stored.get(0..8)?.try_into().ok()?);
    let index = u64::from_le_bytes(stored.get(8..16)?.try_into().ok()?);
    Some((EntryId::new(term, index), stored.slice(16..)))
}

/// Opens the state after the log is open, and again after each restart in place, once the previous state is
/// dropped.
pub type MakeApply = Arc<dyn Fn(ApplyDeps) -> Result<Box<dyn Apply>, ApplyError> + Send + Sync>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_never_decreases() {
        let floor = RetentionFloor::default();
        assert_eq!(floor.noted(), None);
        floor.raise(LogIndex(7), LogOffset(100));
        floor.clone().raise(LogIndex(5), LogOffset(200));
        assert_eq!(floor.noted(), Some(Floor { upto: LogIndex(7), offset: LogOffset(200) }));
        let mut watched = floor.watch();
        watched.mark_unchanged();
        floor.raise(LogIndex(6), LogOffset(1));
        assert!(!watched.has_changed().expect("sender is alive"), "nothing was raised");
    }
}
