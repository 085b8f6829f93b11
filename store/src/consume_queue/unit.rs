//! One unit of a ConsumeQueue, in RocketMQ's layout.
//!
//! ```text
//! 0        8      12              20
//! +--------+------+---------------+
//! | offset | size | tag hash      |   big-endian
//! +--------+------+---------------+
//! ```
//!
//! * `offset`: physical offset of the item's body. The 16-byte header before it marks it as a record or a
//!   pointer.
//! * `size`: the record's own total size, without item header, trailer and padding; for a pointer that of its target.
//! * `tag hash`: Java's `String.hashCode` of the tag, 0 without one.
//!
//! Invariant: a unit depends only on the log up to its entry, so queue files are identical on all replicas.

use crate::LogOffset;
use bytes::Buf;

/// Bytes of one unit.
pub const UNIT_LEN: usize = 20;

/// A ConsumeQueue entry: a message's physical offset, size and tag hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Unit {
    /// CommitLog offset of the item's body.
    pub offset: LogOffset,
    /// Total size of the record in bytes.
    pub size: u32,
    /// Hash of the tag, used as a prefilter.
    pub tag_hash: i64,
}

impl Unit {
    /// Encodes the unit.
    #[must_use]
    pub fn encode(&self) -> [u8; UNIT_LEN] {
        let mut bytes = [0; UNIT_LEN];
        bytes[..8].copy_from_slice(&self.offset.0.to_be_bytes());
        bytes[8..12].copy_from_slice(&self.size.to_be_bytes());
        bytes[12..].copy_from_slice(&self.tag_hash.to_be_bytes());
        bytes
    }

    /// Decodes a unit.
    #[must_use]
    pub fn decode(bytes: &[u8; UNIT_LEN]) -> Self {
        let mut buf = &bytes[..];
        Self { offset: LogOffset(buf.get_u64()), size: buf.get_u32(), tag_hash: buf.get_i64() }
    }
}

/// Decodes consecutive units, ignoring a trailing partial one.
pub(crate) fn decode_run(bytes: &[u8]) -> impl Iterator<Item = Unit> + '_ {
    bytes.as_chunks::<UNIT_LEN>().0.iter().map(Unit::decode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_has_rocketmq_layout() {
        let unit = Unit { offset: LogOffset(0x0102_0304_0506_0708), size: 0x0a0b_0c0d, tag_hash: -2 };
        let bytes = unit.encode();
        assert_eq!(
            bytes,
            [1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12, 13, 255, 255, 255, 255, 255, 255, 255, 254],
            "offset, size, tag hash, each big-endian"
        );
        assert_eq!(Unit::decode(&bytes), unit);
    }

    #[test]
    fn run_ignores_a_partial_unit() {
        let unit = Unit { offset: LogOffset(7), size: 9, tag_hash: 11 };
        let mut bytes = unit.encode().to_vec();
        bytes.extend_from_slice(&[1; UNIT_LEN - 1]);
        assert_eq!(decode_run(&bytes).collect::<Vec<_>>(), vec![unit]);
    }
}
