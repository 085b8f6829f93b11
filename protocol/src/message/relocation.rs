//! Relocation items: copies of pinned records whose segment is about to be purged.
//!
//! ```text
//!  0  name 8          physical offset of the original item's body, by which pointers and units refer to it
//!  8  from 8          previous location: `name`, or the body of an earlier relocation item
//! 16  store time 8    of the original frame
//! 24  flags 1         of the original item
//! 25  zero 7
//! 32  body of the original item
//! ```
//! Little-endian. `from` is never below `name`.

use bytes::{Buf, Bytes};

use crate::FormatError;
use crate::decode::{take, truncated};

/// Bytes before the message item's body.
pub const HEAD_LEN: usize = 32;

/// A parsed relocation item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocation {
    /// Physical offset of the original item's body: the record's permanent identity.
    pub name: u64,
    /// Physical offset of the item body that held the record before this relocation.
    pub from: u64,
    /// Store time of the original frame.
    pub store_time: u64,
    /// Flags of the original item.
    pub flags: u8,
    /// Body of the original item.
    pub body: Bytes,
}

#[doc(hidden)]
#[deprecated(note = "use `Relocation`")]
pub type Rescue = Relocation;

impl Relocation {
    /// Encodes the header that precedes the body.
    #[must_use]
    pub fn head(&self) -> [u8; HEAD_LEN] {
        let mut head = [0; HEAD_LEN];
        for (i, number) in [self.name, self.from, self.store_time].into_iter().enumerate() {
            head[i * 8..][..8].copy_from_slice(&number.to_le_bytes());
        }
        head[24] = self.flags;
        head
    }

    /// Parses the body of a [`crate::command::RELOCATE`] item, without validating the message in it.
    pub fn parse(item: &Bytes) -> Result<Self, FormatError> {
        let (mut buf, eof) = (&item[..], truncated("relocation header"));
        let name = buf.try_get_u64_le().map_err(eof)?;
        let from = buf.try_get_u64_le().map_err(eof)?;
        let store_time = buf.try_get_u64_le().map_err(eof)?;
        let flags = buf.try_get_u8().map_err(eof)?;
        let what = "relocation padding";
        if let Some(&found) = take(&mut buf, 7, what)?.iter().find(|byte| **byte != 0) {
            return Err(FormatError::Value { what, found: found.into(), expected: "0" });
        }
        if from < name {
            let what = "relocation source offset";
            return Err(FormatError::Value { what, found: from, expected: "at least the original offset" });
        }
        Ok(Self { name, from, store_time, flags, body: item.slice(HEAD_LEN..) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encoding_is_stable() {
        let relocation =
            Relocation { name: 1, from: 2, store_time: 3, flags: 4, body: Bytes::from_static(b"record") };
        let mut expected = vec![0; HEAD_LEN];
        (expected[0], expected[8], expected[16], expected[24]) = (1, 2, 3, 4);
        assert_eq!(relocation.head().as_slice(), expected);
        let all = Bytes::from([&relocation.head()[..], b"record"].concat());
        assert_eq!(Relocation::parse(&all), Ok(relocation));
        let mut wrong = all.to_vec();
        wrong[30] = 1;
        assert!(Relocation::parse(&Bytes::from(wrong)).is_err(), "reserved");
        let mut backwards = all.to_vec();
        backwards[8] = 0;
        assert!(Relocation::parse(&Bytes::from(backwards)).is_err(), "records never move to a lower offset");
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = Relocation::parse(&Bytes::from(bytes));
        }
    }
}
