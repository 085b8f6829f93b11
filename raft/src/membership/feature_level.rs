//! The group's feature level.
//!
//! The level is recorded in the membership. It therefore exists from the first log entry, travels with checkpoints and
//! snapshots, and cannot change concurrently with the addition of a member.

use mq_protocol::feature_level::BASE;
use mq_store::commit_log::FrameKind;
use mq_store::item::EncodedItem;
use openraft::async_runtime::watch::WatchReceiver;

use crate::apply::{Apply, CommittedFrame, RequiredLevel};
use crate::error::{ApplyError, ProposeError};
use crate::membership::codec;
use crate::snapshot::pin::stored_members;
use crate::types::{Members, Raft};

/// Returns the level that a membership records.
pub(crate) fn from_members(members: &Members) -> u32 {
    members.nodes().map(|(_, node)| node.feature_level).fold(BASE, u32::max)
}

/// Returns the level of the newest membership that this node knows to be committed.
pub(crate) fn committed(raft: &Raft) -> u32 {
    from_members(raft.metrics().borrow_watched().committed_membership_config.membership())
}

/// Fails if a node that supports levels up to `supported` cannot run at `level`.
pub(crate) fn check_supported(level: u32, supported: u32) -> Result<(), ApplyError> {
    if level > supported { Err(ApplyError::FeatureLevel { level, supported }) } else { Ok(()) }
}

/// Rejects commands that the group's level does not allow.
pub(crate) fn check_proposal(
    raft: &Raft,
    required_level: RequiredLevel,
    items: &[EncodedItem],
) -> Result<(), ProposeError> {
    for item in items {
        let (kind, version) = (item.kind(), item.version());
        let required = required_level(kind, version).ok_or(ProposeError::UnknownCommand { kind, version })?;
        if required > BASE {
            let level = committed(raft);
            if required > level {
                return Err(ProposeError::FeatureLevel { required, level });
            }
        }
    }
    Ok(())
}

/// The level at the position up to which the log is applied.
pub(crate) struct AppliedLevel {
    level: u32,
    supported: u32,
}

impl AppliedLevel {
    /// Reads the level of a checkpoint or an installed snapshot.
    pub(crate) fn load(state: &dyn Apply, supported: u32) -> Result<Self, ApplyError> {
        let level = match state.membership()? {
            Some(stored) => from_members(stored_members(&stored).map_err(ApplyError::Other)?.membership()),
            None => BASE,
        };
        check_supported(level, supported)?;
        Ok(Self { level, supported })
    }

    /// Sets each frame's level. Fails at a membership whose level this node does not support.
    pub(crate) fn assign(&mut self, frames: &mut [CommittedFrame]) -> Result<(), ApplyError> {
        for frame in frames {
            if frame.kind == FrameKind::Membership {
                let members =
                    codec::decode(&frame.body).map_err(|error| ApplyError::Other(error.to_string()))?;
                self.level = from_members(&members);
                check_supported(self.level, self.supported)?;
            }
            frame.feature_level = self.level;
        }
        Ok(())
    }
}
