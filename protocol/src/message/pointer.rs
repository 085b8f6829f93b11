//! Pointer items, which append a record that is already in the log to a queue.
//!
//! ```text
//!  0  topic id 4 | incarnation 4 | queue 4     destination
//! 12  target size 4                            the record's total size; the unit's size
//! 16  target offset 8                          CommitLog offset of the target item's body
//! 24  tag hash 8                               signed; the unit's tag hash
//! 32  source kind 1 | zero 1 | source key length 2
//! 36  attempt 4                                overrides the record's unless 0
//! 40  overlay length 4
//! 44  source key                               state entry to remove; if it is absent, the pointer is rejected
//!     overlay                                  properties that override the record's, in the same encoding
//! ```
//! Little-endian. A target is always a message item, never another pointer.

use bytes::Buf;

use crate::FormatError;
use crate::decode::{expect_end, take, truncated};
use crate::message::record::{PROPERTIES_LIMIT, check_len};

/// Length of a pointer without its source key and overlay.
pub const HEAD_LEN: usize = 44;
/// Maximum length of a source key.
pub const SOURCE_KEY_LIMIT: usize = 1_024;

/// The event that created a pointer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Source {
    /// A delayed message is due.
    Delay = 1,
    /// A transaction was committed.
    Transaction = 2,
    /// A delivery exhausted its attempts, or its client dead-lettered it.
    DeadLetter = 3,
    /// A remoting client sent the message back.
    SendBack = 4,
    /// An administrator redrove a dead letter. Feature level 7.
    Redrive = 5,
}

impl TryFrom<u8> for Source {
    type Error = FormatError;

    fn try_from(value: u8) -> Result<Self, FormatError> {
        match value {
            1 => Ok(Self::Delay),
            2 => Ok(Self::Transaction),
            3 => Ok(Self::DeadLetter),
            4 => Ok(Self::SendBack),
            5 => Ok(Self::Redrive),
            _ => Err(FormatError::Value { what: "pointer source", found: value.into(), expected: "1 to 5" }),
        }
    }
}

/// A parsed pointer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessagePointer<'a> {
    /// Destination topic.
    pub topic_id: u32,
    /// Incarnation of that topic.
    pub incarnation: u32,
    /// Destination queue.
    pub queue: u32,
    /// Total size of the record.
    pub target_size: u32,
    /// CommitLog offset of the body of the message item.
    pub target_offset: u64,
    /// Tag hash for the ConsumeQueue unit.
    pub tag_hash: i64,
    /// The event that created the pointer.
    pub source: Source,
    /// Key of the state entry that applying the pointer removes.
    pub source_key: &'a [u8],
    /// Initial delivery attempt; 0 keeps the record's.
    pub attempt: u32,
    /// Encoded properties that override the record's.
    pub overlay: &'a [u8],
}

#[doc(hidden)]
#[deprecated(note = "use `MessagePointer`")]
pub type Place<'a> = MessagePointer<'a>;

impl<'a> MessagePointer<'a> {
    /// Encodes the item body.
    pub fn encode(&self) -> Result<Vec<u8>, FormatError> {
        check_len("pointer source key", self.source_key.len(), SOURCE_KEY_LIMIT)?;
        check_len("pointer overlay", self.overlay.len(), PROPERTIES_LIMIT)?;
        let mut out = Vec::with_capacity(HEAD_LEN + self.source_key.len() + self.overlay.len());
        out.extend_from_slice(&self.topic_id.to_le_bytes());
        out.extend_from_slice(&self.incarnation.to_le_bytes());
        out.extend_from_slice(&self.queue.to_le_bytes());
        out.extend_from_slice(&self.target_size.to_le_bytes());
        out.extend_from_slice(&self.target_offset.to_le_bytes());
        out.extend_from_slice(&self.tag_hash.to_le_bytes());
        out.extend_from_slice(&[self.source as u8, 0]);
        out.extend_from_slice(&(self.source_key.len() as u16).to_le_bytes());
        out.extend_from_slice(&self.attempt.to_le_bytes());
        out.extend_from_slice(&(self.overlay.len() as u32).to_le_bytes());
        debug_assert_eq!(out.len(), HEAD_LEN, "header length mismatch");
        out.extend_from_slice(self.source_key);
        out.extend_from_slice(self.overlay);
        Ok(out)
    }

    /// Parses the body of a [`crate::command::POINTER`] item.
    pub fn parse(mut buf: &'a [u8]) -> Result<Self, FormatError> {
        let eof = truncated("pointer");
        let topic_id = buf.try_get_u32_le().map_err(eof)?;
        let incarnation = buf.try_get_u32_le().map_err(eof)?;
        let queue = buf.try_get_u32_le().map_err(eof)?;
        let target_size = buf.try_get_u32_le().map_err(eof)?;
        let target_offset = buf.try_get_u64_le().map_err(eof)?;
        let tag_hash = buf.try_get_i64_le().map_err(eof)?;
        let source = Source::try_from(buf.try_get_u8().map_err(eof)?)?;
        let found = buf.try_get_u8().map_err(eof)?.into();
        if found != 0 {
            return Err(FormatError::Value { what: "pointer padding", found, expected: "0" });
        }
        let source_key_len = usize::from(buf.try_get_u16_le().map_err(eof)?);
        let attempt = buf.try_get_u32_le().map_err(eof)?;
        let overlay_len = buf.try_get_u32_le().map_err(eof)? as usize;
        let source_key = take(&mut buf, source_key_len, "pointer source key")?;
        let overlay = take(&mut buf, overlay_len, "pointer overlay")?;
        expect_end(buf, "pointer")?;
        Ok(Self {
            topic_id,
            incarnation,
            queue,
            target_size,
            target_offset,
            tag_hash,
            source,
            source_key,
            attempt,
            overlay,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const POINTER: MessagePointer<'static> = MessagePointer {
        topic_id: 1,
        incarnation: 2,
        queue: 3,
        target_size: 4,
        target_offset: 5,
        tag_hash: -1,
        source: Source::DeadLetter,
        source_key: b"ab",
        attempt: 6,
        overlay: b"k\x01v\x02",
    };

    #[test]
    fn encoding_is_stable() {
        let expected = [
            &[1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 4, 0, 0, 0][..],
            &[5, 0, 0, 0, 0, 0, 0, 0],
            &[0xFF; 8],
            &[3, 0, 2, 0, 6, 0, 0, 0, 4, 0, 0, 0],
            b"ab",
            b"k\x01v\x02",
        ]
        .concat();
        assert_eq!(POINTER.encode().expect("within the limits"), expected);
    }

    #[test]
    fn rejects_oversized_source_key() {
        let key = [0; SOURCE_KEY_LIMIT + 1];
        let error = MessagePointer { source_key: &key, ..POINTER }.encode();
        assert!(matches!(error, Err(FormatError::TooLong { value: 1_025, limit: 1_024, .. })), "{error:?}");
    }

    proptest! {
        #[test]
        fn pointer_round_trips(
            numbers in any::<(u32, u32, u32, u32, u64, i64, u32)>(), source in 1u8..=5,
            source_key in prop::collection::vec(any::<u8>(), 0..80), overlay in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            let (topic_id, incarnation, queue, target_size, target_offset, tag_hash, attempt) = numbers;
            let pointer = MessagePointer {
                topic_id, incarnation, queue, target_size, target_offset, tag_hash,
                source: Source::try_from(source).expect("1 to 5"), source_key: &source_key, attempt, overlay: &overlay,
            };
            let bytes = pointer.encode().expect("within the limits");
            prop_assert_eq!(MessagePointer::parse(&bytes), Ok(pointer));
        }

        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = MessagePointer::parse(&bytes);
        }
    }
}
