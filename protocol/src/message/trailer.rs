//! The trailer that follows the record in a message item.
//!
//! ```text
//!  0  topic id 4 | incarnation 4
//!  8  depending on the item's flags, how duplicates are detected:
//!       FLAG_NATIVE          producer id 8 | epoch 4 | floor 8 | sequence 8
//!       FLAG_SEND_KEY        send key 16
//!     and when the message becomes visible:
//!       FLAG_DELAY           due time 8
//!       FLAG_TRANSACTION     delay before the first check 8
//! ```
//! Little-endian; times in milliseconds. The flags determine the length. At most one flag of each pair is
//! set.

use bytes::Buf;

use crate::FormatError;
use crate::decode::{expect_end, truncated};

/// Item flag: an idempotent send from a native producer.
pub const FLAG_NATIVE: u8 = 1;
/// Item flag: the send is identified by a send key.
pub const FLAG_SEND_KEY: u8 = 2;
/// Item flag: the message becomes visible by a pointer when it is due.
pub const FLAG_DELAY: u8 = 4;
/// Item flag: the message becomes visible by a pointer when its transaction is committed.
pub const FLAG_TRANSACTION: u8 = 8;

/// Topic of a message and identity of its send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trailer {
    /// Id of the topic.
    pub topic_id: u32,
    /// Incarnation of the topic.
    pub incarnation: u32,
    /// How duplicates of the send are detected.
    pub origin: Origin,
    /// When the message becomes visible.
    pub release: Release,
}

/// When a message becomes visible to consumers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Release {
    /// When it is stored.
    #[default]
    AtOnce,
    /// When the group's due time reaches this time, Unix ms.
    Due(u64),
    /// When its transaction is committed.
    Commit {
        /// Minimum delay between storing the message and the first transaction check.
        check_after_ms: u64,
    },
}

/// How duplicates of a send are detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Not at all.
    Anonymous,
    /// By a native producer's sequence number.
    Native(NativeSend),
    /// By a hash of its identity and content ([`super::send_key`]).
    SendKey([u8; 16]),
}

/// Producer identity and sequence number of an idempotent send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NativeSend {
    /// Random, not 0.
    pub producer_id: u64,
    /// A higher epoch fences lower ones.
    pub epoch: u32,
    /// Lowest sequence that is still outstanding.
    pub floor: u64,
    /// Sequence number of this send within its broker group.
    pub sequence: u64,
}

impl Trailer {
    /// Returns the item flags that describe this trailer.
    #[must_use]
    pub fn flags(&self) -> u8 {
        let origin = match self.origin {
            Origin::Anonymous => 0,
            Origin::Native(_) => FLAG_NATIVE,
            Origin::SendKey(_) => FLAG_SEND_KEY,
        };
        let release = match self.release {
            Release::AtOnce => 0,
            Release::Due(_) => FLAG_DELAY,
            Release::Commit { .. } => FLAG_TRANSACTION,
        };
        origin | release
    }

    /// Encodes the trailer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(44);
        out.extend_from_slice(&self.topic_id.to_le_bytes());
        out.extend_from_slice(&self.incarnation.to_le_bytes());
        match self.origin {
            Origin::Anonymous => {}
            Origin::Native(NativeSend { producer_id, epoch, floor, sequence }) => {
                out.extend_from_slice(&producer_id.to_le_bytes());
                out.extend_from_slice(&epoch.to_le_bytes());
                out.extend_from_slice(&floor.to_le_bytes());
                out.extend_from_slice(&sequence.to_le_bytes());
            }
            Origin::SendKey(key) => out.extend_from_slice(&key),
        }
        match self.release {
            Release::AtOnce => {}
            Release::Due(time) | Release::Commit { check_after_ms: time } => {
                out.extend_from_slice(&time.to_le_bytes());
            }
        }
        out
    }

    /// Parses a trailer, given its item's flags.
    pub fn parse(mut buf: &[u8], flags: u8) -> Result<Self, FormatError> {
        let eof = truncated("trailer");
        let topic_id = buf.try_get_u32_le().map_err(eof)?;
        let incarnation = buf.try_get_u32_le().map_err(eof)?;
        let invalid_flags = || FormatError::Value {
            what: "message item flags",
            found: u64::from(flags),
            expected: "one of 0, 1, 2 plus one of 0, 4, 8",
        };
        let origin = match flags & (FLAG_NATIVE | FLAG_SEND_KEY) {
            0 => Origin::Anonymous,
            FLAG_NATIVE => Origin::Native(NativeSend {
                producer_id: buf.try_get_u64_le().map_err(eof)?,
                epoch: buf.try_get_u32_le().map_err(eof)?,
                floor: buf.try_get_u64_le().map_err(eof)?,
                sequence: buf.try_get_u64_le().map_err(eof)?,
            }),
            FLAG_SEND_KEY => Origin::SendKey(buf.try_get_u128_le().map_err(eof)?.to_le_bytes()),
            _ => return Err(invalid_flags()),
        };
        let release = match flags & !(FLAG_NATIVE | FLAG_SEND_KEY) {
            0 => Release::AtOnce,
            FLAG_DELAY => Release::Due(buf.try_get_u64_le().map_err(eof)?),
            FLAG_TRANSACTION => Release::Commit { check_after_ms: buf.try_get_u64_le().map_err(eof)? },
            _ => return Err(invalid_flags()),
        };
        expect_end(buf, "trailer")?;
        Ok(Self { topic_id, incarnation, origin, release })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn origin() -> impl Strategy<Value = Origin> {
        prop_oneof![
            Just(Origin::Anonymous),
            any::<(u64, u32, u64, u64)>().prop_map(|(producer_id, epoch, floor, sequence)| {
                Origin::Native(NativeSend { producer_id, epoch, floor, sequence })
            }),
            any::<[u8; 16]>().prop_map(Origin::SendKey),
        ]
    }

    #[test]
    fn encoding_is_stable() {
        let native = NativeSend { producer_id: 0x11, epoch: 0x22, floor: 0x33, sequence: 0x44 };
        let trailer =
            Trailer { topic_id: 7, incarnation: 2, origin: Origin::Native(native), release: Release::AtOnce };
        let expected = [
            &[7, 0, 0, 0, 2, 0, 0, 0][..],
            &[0x11, 0, 0, 0, 0, 0, 0, 0],
            &[0x22, 0, 0, 0],
            &[0x33, 0, 0, 0, 0, 0, 0, 0],
            &[0x44, 0, 0, 0, 0, 0, 0, 0],
        ]
        .concat();
        assert_eq!((trailer.encode(), trailer.flags()), (expected, 1));
        let anonymous = Trailer { origin: Origin::Anonymous, ..trailer };
        assert_eq!((anonymous.encode().len(), anonymous.flags()), (8, 0));
        let keyed = Trailer { origin: Origin::SendKey([9; 16]), ..trailer };
        assert_eq!((keyed.encode().len(), keyed.flags()), (24, 2));
        let delayed = Trailer { release: Release::Due(0x55), ..anonymous };
        let expected = [&[7, 0, 0, 0, 2, 0, 0, 0][..], &[0x55, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!((delayed.encode(), delayed.flags()), (expected.clone(), 4));
        let half = Trailer { release: Release::Commit { check_after_ms: 0x55 }, ..anonymous };
        assert_eq!((half.encode(), half.flags()), (expected, 8));
    }

    fn release() -> impl Strategy<Value = Release> {
        prop_oneof![
            Just(Release::AtOnce),
            any::<u64>().prop_map(Release::Due),
            any::<u64>().prop_map(|check_after_ms| Release::Commit { check_after_ms }),
        ]
    }

    proptest! {
        #[test]
        fn trailer_round_trips(
            topic_id in any::<u32>(), incarnation in any::<u32>(), origin in origin(), release in release(),
        ) {
            let trailer = Trailer { topic_id, incarnation, origin, release };
            let mut bytes = trailer.encode();
            prop_assert_eq!(Trailer::parse(&bytes, trailer.flags()), Ok(trailer));
            bytes.push(0);
            prop_assert!(Trailer::parse(&bytes, trailer.flags()).is_err(), "trailing byte");
            bytes.truncate(bytes.len() - 2);
            prop_assert!(Trailer::parse(&bytes, trailer.flags()).is_err(), "truncated");
        }

        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..60), flags in any::<u8>()) {
            let _ = Trailer::parse(&bytes, flags);
        }
    }
}
