//! The newest checkpoint as openraft's snapshot.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use mq_store::{CheckpointPin, StateStore};
use openraft::storage::RaftSnapshotBuilder;
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};

use crate::apply::decode_membership;
use crate::types::{EncodedMembers, StoredMembers, TypeConfig, log_id};

/// A checkpoint that is retained until this is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Pinned(pub Arc<CheckpointPin>);

/// Builds a snapshot by pinning a checkpoint; the state machine creates checkpoints on its own schedule.
#[derive(Debug)]
pub(crate) struct Builder {
    pub checkpoints: Option<Arc<StateStore>>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Pinned;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, Pinned>, io::Error> {
        let none = || io::Error::new(io::ErrorKind::NotFound, "there is no checkpoint of the state yet");
        self.checkpoints.as_deref().map_or(Ok(None), newest)?.ok_or_else(none)
    }
}

/// Pins and returns the newest checkpoint.
pub(crate) fn newest(store: &StateStore) -> Result<Option<SnapshotOf<TypeConfig, Pinned>>, io::Error> {
    let Some(pin) = store.pin() else { return Ok(None) };
    let last_membership = match pin.membership.is_empty() {
        true => StoredMembers::default(),
        false => stored_members(&Bytes::from(pin.membership.clone())).map_err(io::Error::other)?,
    };
    let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: Some(log_id(pin.applied)), last_membership };
    Ok(Some(SnapshotOf::<TypeConfig, Pinned> { meta, snapshot: Pinned(Arc::new(pin)) }))
}

/// Decodes the membership stored in a state.
pub(crate) fn stored_members(stored: &Bytes) -> Result<StoredMembers, String> {
    let malformed = |text: String| format!("stored membership: {text}");
    let (id, body) =
        decode_membership(stored).ok_or_else(|| malformed(format!("{} bytes are too few", stored.len())))?;
    let members = EncodedMembers::decode(body, 0).map_err(|e| malformed(e.to_string()))?.members;
    Ok(StoredMembers::new(Some(log_id(id)), Arc::unwrap_or_clone(members)))
}
