//! The format of messages in the log.
//!
//! ```text
//! body of a message item = record ++ trailer
//!   record   RocketMQ's layout, big-endian                          record.rs, properties.rs
//!   trailer  topic id, incarnation, identity of the send; little-endian  trailer.rs
//! body of a pointer item                                            pointer.rs
//! body of a relocation item                                         relocation.rs
//! ```
//! The record starts with its total size, which locates the trailer. The item's flags determine the trailer's
//! fields.

pub mod digest;
pub mod id;
pub mod pointer;
pub mod properties;
pub mod record;
pub mod relocation;
pub mod send_key;
pub mod tag;
pub mod trailer;

use bytes::Bytes;

pub use pointer::MessagePointer;
pub use record::{Record, RecordBuilder, fill_positions};
pub use relocation::Relocation;
pub use trailer::{NativeSend, Origin, Release, Trailer};
#[doc(hidden)]
#[expect(deprecated, reason = "re-exports the former names")]
pub use {pointer as place, pointer::Place, relocation as rescue, relocation::Rescue};

use crate::FormatError;

/// Default maximum body size. Brokers enforce their configured limit.
pub const BODY_LIMIT: usize = 4 * 1024 * 1024;

/// A parsed message item. Shares the item's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageItem {
    /// The record, without the trailer.
    pub record: Bytes,
    /// The trailer that follows the record.
    pub trailer: Trailer,
}

impl MessageItem {
    /// Parses the body of a [`crate::command::MESSAGE`] item. Validates the trailer and only the record's
    /// size and magic; [`Record::parse`] validates the rest.
    pub fn parse(body: &Bytes, flags: u8) -> Result<Self, FormatError> {
        let size = record::total_size(body)?;
        let trailer = Trailer::parse(&body[size..], flags)?;
        Ok(Self { record: body.slice(..size), trailer })
    }
}
