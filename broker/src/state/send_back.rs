//! Messages that a remoting consumer sent back. They wait in the schedule of delayed messages.
//!
//! ```text
//! id      bit 63 set | physical offset of the item that the consumer was given 63 bits, destination topic id u32
//! value   target 32 bytes (see `pointers`), pin holder u64, attempt u32, overlay        big-endian
//! ```
//!
//! No log index has bit 63 set, so the ids differ from those of delayed messages. A repeated request has the same id.

use super::keys::KeyReader;
use super::pointers::{PointerTarget, TARGET_LEN};
use super::schedule::Entry;
use super::types::ItemId;

/// Marks the id and the pin holder of a send-back.
pub(super) const MARK: u64 = 1 << 63;

/// The value of a scheduled send-back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SentBack<'a> {
    pub target: PointerTarget,
    pub holder: u64,
    pub attempt: u32,
    pub overlay: &'a [u8],
}

pub(crate) fn id(source_offset: u64, topic_id: u32) -> ItemId {
    ItemId { index: MARK | source_offset, item: topic_id }
}

impl<'a> SentBack<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        [&self.target.encode()[..], &self.holder.to_be_bytes(), &self.attempt.to_be_bytes(), self.overlay]
            .concat()
    }

    /// Decodes an entry of the schedule, or returns `None` if it is a delayed message.
    pub(crate) fn from_entry(entry: &'a Entry) -> Option<Self> {
        let mut reader = KeyReader(entry.value.get(TARGET_LEN..).filter(|_| entry.id.index & MARK != 0)?);
        let (holder, attempt) = (reader.u64()?, reader.u32()?);
        Some(Self { target: PointerTarget::decode(&entry.value)?, holder, attempt, overlay: reader.rest() })
    }
}
