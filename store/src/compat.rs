//! Deprecated aliases for renamed public items.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::snapshot::Manifest;
use crate::{
    CheckpointPin, CommitLog, CorruptRange, CorruptionCallback, GroupFiles, Missing, QueueId, QueueOffset,
    QueueRange, QueueRun, QueueSource, QueueTable, Result,
};

#[doc(hidden)]
#[deprecated(note = "use `CorruptRange`")]
pub type DamagedRange = CorruptRange;
#[doc(hidden)]
#[deprecated(note = "use `CorruptionCallback`")]
pub type DamageCallback = CorruptionCallback;

impl CommitLog {
    #[doc(hidden)]
    #[deprecated(note = "use `corrupt_ranges`")]
    pub fn damage(&self) -> Vec<CorruptRange> {
        self.corrupt_ranges()
    }
    #[doc(hidden)]
    #[deprecated(note = "use `on_corruption`")]
    pub fn on_damage(&self, callback: CorruptionCallback) {
        self.on_corruption(callback);
    }
    #[doc(hidden)]
    #[deprecated(note = "use `offsets_in_memory`")]
    pub fn places_in_memory(&self) -> usize {
        self.offsets_in_memory()
    }
}

impl GroupFiles {
    #[doc(hidden)]
    #[deprecated(note = "use `corrupt_ranges`")]
    pub fn damage(&self) -> Vec<CorruptRange> {
        self.corrupt_ranges()
    }
}

impl Manifest {
    #[doc(hidden)]
    #[deprecated(note = "use `for_checkpoint`")]
    pub fn of(log: &CommitLog, pin: &CheckpointPin) -> Result<Self> {
        Self::for_checkpoint(log, pin)
    }
}

impl QueueTable {
    #[doc(hidden)]
    #[deprecated(note = "use `truncate`")]
    pub fn cut(&self, next: &BTreeMap<QueueId, QueueOffset>) -> Result<()> {
        self.truncate(next)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `truncate_to_ranges`")]
    pub fn cut_to(&self, next: &BTreeMap<QueueId, QueueOffset>, ranges: &[QueueRange]) -> Result<()> {
        self.truncate_to_ranges(next, ranges)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `truncate_and_verify`")]
    pub fn cut_proven(
        &self,
        tails: &[QueueRun],
        ranges: &[QueueRange],
        source: Arc<dyn QueueSource>,
    ) -> Result<Missing> {
        self.truncate_and_verify(tails, ranges, source)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `verify_all`")]
    pub fn prove_all(&self) -> Result<()> {
        self.verify_all()
    }
}

#[cfg(any(test, feature = "testkit"))]
impl crate::fs::CrashingFs {
    #[doc(hidden)]
    #[deprecated(note = "use `repair_blocks`")]
    pub fn mend_blocks(&self) {
        self.repair_blocks();
    }
}
