//! Basic types shared by the modules of the state machine.

use mq_protocol::cluster::item_result::Code;
use mq_store::{LogOffset, QueueId, QueueOffset, State, StoreError};

use super::keys::{CURSOR_KEY_LEN, CorruptState, IN_FLIGHT_KEY_LEN, KeyReader, QUEUE_KEY_LEN, queue_key};

/// Passes every row of a family to `load`, which returns `None` if the row is malformed.
pub(super) fn load_family(
    state: &dyn State,
    family: usize,
    load: impl FnMut(&[u8], &[u8]) -> Option<()>,
) -> Result<(), MachineError> {
    load_prefix(state, family, &[], load)
}

/// Like [`load_family`], for the rows whose keys start with `prefix`. `load` gets the rest of the key.
pub(super) fn load_prefix(
    state: &dyn State,
    family: usize,
    prefix: &[u8],
    mut load: impl FnMut(&[u8], &[u8]) -> Option<()>,
) -> Result<(), MachineError> {
    let mut valid = true;
    state.scan(family, prefix, None, &mut |key, value| {
        let Some(key) = key.strip_prefix(prefix) else { return false };
        valid = load(key, value).is_some();
        valid
    })?;
    if valid { Ok(()) } else { Err(CorruptState::new(family).into()) }
}

/// Header of the frame being applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHead {
    pub index: u64,
    pub offset: LogOffset,
    pub store_time: u64,
    pub lease_time: u64,
    /// Selects the rules by which the frame is applied: see [`mq_protocol::feature_level`].
    pub feature_level: u32,
}

impl FrameHead {
    pub(super) fn at(&self) -> LogTime {
        LogTime { index: self.index, lease_time: self.lease_time }
    }
}

/// Index and lease time of the frame that carries a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogTime {
    pub index: u64,
    pub lease_time: u64,
}

/// Identifies a log item by the index of its frame and its number in that frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ItemId {
    pub index: u64,
    pub item: u32,
}

pub(crate) const ITEM_ID_LEN: usize = 12;

impl ItemId {
    pub(crate) fn encode(self) -> [u8; ITEM_ID_LEN] {
        let mut key = [0; ITEM_ID_LEN];
        key[..8].copy_from_slice(&self.index.to_be_bytes());
        key[8..].copy_from_slice(&self.item.to_be_bytes());
        key
    }

    pub(crate) fn decode(reader: &mut KeyReader<'_>) -> Option<Self> {
        Some(Self { index: reader.u64()?, item: reader.u32()? })
    }
}

pub(crate) const LOCATION_LEN: usize = QUEUE_KEY_LEN + 24 + ITEM_ID_LEN;

/// Where a message was stored: everything needed to respond to a duplicate send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredLocation {
    pub queue: QueueId,
    pub queue_offset: QueueOffset,
    pub item_offset: LogOffset,
    pub store_time: u64,
    pub at: ItemId,
}

impl StoredLocation {
    pub(crate) fn encode(&self) -> [u8; LOCATION_LEN] {
        let mut bytes = [0; LOCATION_LEN];
        bytes[..12].copy_from_slice(&queue_key(self.queue));
        bytes[12..20].copy_from_slice(&self.queue_offset.0.to_be_bytes());
        bytes[20..28].copy_from_slice(&self.item_offset.0.to_be_bytes());
        bytes[28..36].copy_from_slice(&self.store_time.to_be_bytes());
        bytes[36..].copy_from_slice(&self.at.encode());
        bytes
    }

    pub(crate) fn decode(reader: &mut KeyReader<'_>) -> Option<Self> {
        Some(Self {
            queue: reader.queue()?,
            queue_offset: QueueOffset(reader.u64()?),
            item_offset: LogOffset(reader.u64()?),
            store_time: reader.u64()?,
            at: ItemId::decode(reader)?,
        })
    }
}

const _: () = assert!(CURSOR_KEY_LEN == 20 && IN_FLIGHT_KEY_LEN == 28 && LOCATION_LEN == 48);

/// Failure to load the state or to apply a frame.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MachineError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    State(#[from] CorruptState),
    /// An unknown or undecodable command. It has changed nothing; `code` is its result at the base level.
    #[error("{detail}")]
    BadCommand { code: Code, detail: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_location_round_trips() {
        let location = StoredLocation {
            queue: QueueId { topic_id: 1, incarnation: 2, queue: 3 },
            queue_offset: QueueOffset(4),
            item_offset: LogOffset(5),
            store_time: 6,
            at: ItemId { index: 7, item: 8 },
        };
        let bytes = location.encode();
        assert_eq!(StoredLocation::decode(&mut KeyReader(&bytes)), Some(location));
        assert_eq!(
            StoredLocation::decode(&mut KeyReader(&bytes[..47])),
            None,
            "a short value is not a location"
        );
    }
}
