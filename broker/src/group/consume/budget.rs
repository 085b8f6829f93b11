//! How much one pick may take, and read.

use mq_store::Unit;

/// Records that one pick reads, and bytes of them, where only the record says what is wanted.
const LOOK_RECORDS: u64 = super::picker::SKIP_AT_ONCE;
const LOOK_BYTES: u64 = 8 << 20;

/// Message groups that a pick has a message of, in one queue.
pub(super) type MessageGroups = rustc_hash::FxHashSet<String>;

/// What one answer may still take.
#[derive(Debug)]
pub(super) struct Budget {
    pub(super) batch: usize,
    pub(super) bytes: u64,
    /// Messages that the broker group may still have in flight.
    pub(super) total: u64,
    pub(super) look: Look,
}

/// Records that may still be read, and their bytes.
#[derive(Debug)]
pub(super) struct Look {
    pub(super) records: u64,
    pub(super) bytes: u64,
}

impl Look {
    pub(super) const FULL: Self = Self { records: LOOK_RECORDS, bytes: LOOK_BYTES };
}

impl Budget {
    pub(super) fn is_used_up(&self) -> bool {
        self.batch == 0 || self.bytes == 0
    }

    /// No further record may be read.
    pub(super) fn has_looked_enough(&self) -> bool {
        self.look.records == 0 || self.look.bytes == 0
    }

    pub(super) fn look(&mut self, unit: &Unit) {
        self.look.records = self.look.records.saturating_sub(1);
        self.look.bytes = self.look.bytes.saturating_sub(u64::from(unit.size));
    }

    pub(super) fn take(&mut self, unit: &Unit) {
        self.batch = self.batch.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(unit.size));
    }
}
