//! The CommitLog: a group's Raft log, which also stores its messages.
//!
//! ```text
//!  append -> offset, chain, ring, index (now readable) -> queue -> writer: pwritev, fdatasync -> callbacks
//! ```
//!
//! Invariants:
//! - A frame's offset depends only on the previous frame's end and its own size, so offsets match on all
//!   replicas. The checksum chain verifies this. Frames are immutable.
//! - Appends, votes, truncations and purges reach the disk in submission order. Their callbacks run in that
//!   order, each after the fdatasync that covers it.
//! - A write batch is at most 16 MiB, never spans segments, and starts after the previous one is synced.
//!   Recovery relies on at most one batch being unsynced.
//! - Unflushed entries are read from the ring only; flushed ones from disk once evicted.
//! - A failed write or sync is fatal: all pending and later operations get that error until the process
//!   restarts.

mod corruption;
mod entry;
mod export;
pub(crate) mod flush_marker;
pub(crate) mod frame;
mod frames;
mod handle;
mod outline;
mod read;
mod recover;
mod retention;
mod ring;
mod scan;
pub(crate) mod sealed;
mod sync_times;
pub(crate) mod tail;
mod visit;
pub(crate) mod watermark;

pub use corruption::{CorruptionCallback, clear_corruption, repair, repair_recorded};
pub use entry::{
    AppendEntry, CommitLogConfig, Covered, FlushCallback, FrameKind, ItemRead, LogEntry, PlacedEntry,
    RecoveryReport,
};
pub use export::read_unopened;
pub use frame::FRAME_HEADER_LEN;
pub use frames::{FrameRun, SegmentSummary, SegmentWriter, check_frames};
pub use handle::CommitLog;
pub(crate) use handle::Shared;
pub use outline::{FrameTimes, SegmentOutline};
pub use read::ReadHint;
pub(crate) use recover::inspect;
pub(crate) use scan::next_frame;
pub use sync_times::SyncTimes;
pub use watermark::FlushedWatermark;

/// Maximum write batch size. Recovery scans this far past a torn frame.
pub(crate) const WRITE_BATCH_MAX: usize = 16 << 20;

#[doc(hidden)]
#[expect(deprecated, reason = "former path")]
pub use crate::compat::DamageCallback;
#[doc(hidden)]
#[deprecated(note = "use `clear_corruption`")]
pub fn forget_damage(files: &crate::GroupFiles, range: &crate::CorruptRange) -> crate::Result<()> {
    clear_corruption(files, range)
}
#[doc(hidden)]
#[deprecated(note = "use `repair_recorded`")]
pub fn repair_noted(
    files: &crate::GroupFiles,
    part: &crate::CorruptRange,
    bytes: &bytes::Bytes,
) -> crate::Result<()> {
    repair_recorded(files, part, bytes)
}
