//! Relocation items: copies of pinned records whose segment is about to be purged.
//!
//! ```text
//!  0  name 8          CommitLog offset of the body of the item that stored it first: what pointers and units call it
//!  8  from 8          where it lay until now: the name, or an earlier item of this kind
//! 16  store time 8    of the frame that stored it first
//! 24  flags 1         of the item that stored it first
//! 25  zero 7
//! 32  body of the item that stored it first
//! ```
//! Little-endian. `from` is never below `name`.

use bytes::Bytes;

use crate::FormatError;
use crate::reader::Reader;

/// Bytes before the message item's body.
pub const HEAD_LEN: usize = 32;

/// A parsed relocation item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rescue {
    /// CommitLog offset of the body of the first item.
    pub name: u64,
    /// Offset of the body of the item that held it until now.
    pub from: u64,
    /// Store time of the first item's frame.
    pub store_time: u64,
    /// Flags of the first item.
    pub flags: u8,
    /// Body of the first item.
    pub body: Bytes,
}

impl Rescue {
    /// Encodes the header that precedes the body.
    #[must_use]
    pub fn head(&self) -> [u8; HEAD_LEN] {
        let mut head = [0; HEAD_LEN];
        for (place, number) in [self.name, self.from, self.store_time].into_iter().enumerate() {
            head[place * 8..][..8].copy_from_slice(&number.to_le_bytes());
        }
        head[24] = self.flags;
        head
    }

    /// Parses the body of a [`crate::command::RESCUE`] item, without validating the message in it.
    pub fn parse(item: &Bytes) -> Result<Self, FormatError> {
        let mut reader = Reader::new(item);
        let name = reader.u64_le("name of a rescued record")?;
        let from = reader.u64_le("place of a rescued record")?;
        let store_time = reader.u64_le("store time of a rescued record")?;
        let flags = reader.u8("flags of a rescued record")?;
        let zero = reader.array::<7>("reserved bytes of a rescued record")?;
        if let Some(found) = zero.into_iter().find(|byte| *byte != 0) {
            let what = "reserved byte of a rescued record";
            return Err(FormatError::Value { what, found: u64::from(found), expected: "0" });
        }
        if from < name {
            let what = "place of a rescued record";
            return Err(FormatError::Value { what, found: from, expected: "its name or more" });
        }
        Ok(Self { name, from, store_time, flags, body: item.slice(HEAD_LEN..) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bytes_never_change() {
        let rescue =
            Rescue { name: 1, from: 2, store_time: 3, flags: 4, body: Bytes::from_static(b"record") };
        let mut expected = vec![0; HEAD_LEN];
        (expected[0], expected[8], expected[16], expected[24]) = (1, 2, 3, 4);
        assert_eq!(rescue.head().as_slice(), expected);
        let all = Bytes::from([&rescue.head()[..], b"record"].concat());
        assert_eq!(Rescue::parse(&all), Ok(rescue));
        let mut wrong = all.to_vec();
        wrong[30] = 1;
        assert!(Rescue::parse(&Bytes::from(wrong)).is_err(), "reserved");
        let mut before = all.to_vec();
        before[8] = 0;
        assert!(Rescue::parse(&Bytes::from(before)).is_err(), "no record moves down");
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = Rescue::parse(&Bytes::from(bytes));
        }
    }
}
