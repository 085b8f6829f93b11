//! The bytes of queue entries, which queues and their runs count from feature level 13.
//!
//! ```text
//! entries u64, record bytes u64, kept bytes u64        big-endian
//! ```

use std::ops::{AddAssign, SubAssign};

use mq_store::kept::ITEM_OVERHEAD;

use super::keys::KeyReader;

/// The most that a message item adds to its record.
const TRAILER_MAX: u64 = 44;

/// The size of some entries of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// The entries that are counted, which excludes those from a lower level.
    pub entries: u64,
    /// The bytes of their records, wherever those are.
    pub records: u64,
    /// The bytes that they need in the kept file of their own segment. Pinned records are not included.
    pub kept: u64,
}

impl Size {
    /// Returns the size of one entry, whose item has a body of `item` bytes.
    pub(super) fn of(record: u32, item: usize) -> Self {
        Self { entries: 1, records: record.into(), kept: item as u64 + ITEM_OVERHEAD }
    }

    /// Returns the bytes that a record needs in a kept file.
    pub(super) fn kept_record(record: u32) -> u64 {
        u64::from(record) + TRAILER_MAX + ITEM_OVERHEAD
    }

    pub(super) fn encode(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        for (field, number) in bytes.chunks_mut(8).zip([self.entries, self.records, self.kept]) {
            field.copy_from_slice(&number.to_be_bytes());
        }
        bytes
    }

    /// Decodes the next fields of a row. One from a lower level ends before them.
    pub(super) fn decode(reader: &mut KeyReader<'_>) -> Option<Self> {
        if reader.0.is_empty() {
            return Some(Self::default());
        }
        Some(Self { entries: reader.u64()?, records: reader.u64()?, kept: reader.u64()? })
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.entries += other.entries;
        self.records += other.records;
        self.kept += other.kept;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Self) {
        self.entries = self.entries.saturating_sub(other.entries);
        self.records = self.records.saturating_sub(other.records);
        self.kept = self.kept.saturating_sub(other.kept);
    }
}
