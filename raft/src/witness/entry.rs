//! How a witness stores an entry.
//!
//! ```text
//!  body · body_crc u32 · head_crc u32        little-endian
//! ```
//!
//! The chain value covers a frame's offset, and a witness has smaller segments than the data members. So it keeps their
//! value after the body: it compares that with the leader's, and a data member verifies what the witness forwards. A
//! blank entry that a witness created has no such value and an empty body.

use bytes::{Buf, BufMut, BytesMut};
use mq_store::{AppendEntry, PlacedEntry};

use crate::error::Malformed;
use crate::types::{Entry, Location};

pub(super) const TRAILER_LEN: usize = 8;

/// Moves the expected chain value into the body.
pub(crate) fn wrap(AppendEntry { mut entry, expected_head_crc }: AppendEntry) -> AppendEntry {
    if let Some(head_crc) = expected_head_crc {
        let mut body = BytesMut::with_capacity(entry.body.len() + TRAILER_LEN);
        body.put_slice(&entry.body);
        body.put_u32_le(entry.body_crc);
        body.put_u32_le(head_crc);
        entry.body_crc = crc32c::crc32c_append(entry.body_crc, &body[entry.body.len()..]);
        entry.body = body.freeze();
    }
    AppendEntry { entry, expected_head_crc: None }
}

/// Reverses [`wrap`].
pub(crate) fn unwrap(placed: PlacedEntry) -> Result<Entry, Malformed> {
    let PlacedEntry { mut entry, offset, .. } = placed;
    let Some(len) = entry.body.len().checked_sub(TRAILER_LEN) else {
        return Entry::from_log_entry(entry, Location::New);
    };
    let mut trailer = entry.body.split_off(len);
    entry.body_crc = trailer.get_u32_le();
    Entry::from_log_entry(entry, Location::Local { offset, head_crc: trailer.get_u32_le() })
}

/// Returns the data members' chain value of a stored entry.
pub(crate) fn head_crc(placed: &PlacedEntry) -> Option<u32> {
    placed.entry.body.last_chunk().copied().map(u32::from_le_bytes)
}
