//! Files and state of one group: the CommitLog, the ConsumeQueues, the key-value state and their checkpoint.
//!
//! This crate handles bytes, offsets, frames and items, and is independent of messages, Raft rules, clocks
//! and tokio. The API is synchronous; methods that block on I/O document it.

mod checkpoint;
pub mod checksum;
pub mod commit_log;
mod compat;
pub mod consume_queue;
mod data_lock;
pub mod digest;
pub mod dump;
pub mod error;
mod flush;
pub mod fs;
mod group_files;
pub mod index;
pub mod item;
#[doc(hidden)]
pub mod kept;
mod log_index;
mod position;
pub mod rollback;
mod search;
pub mod seeded;
mod segment;
pub mod snapshot;
pub mod state;
mod zero_ahead;

pub use checkpoint::{
    Backend, CheckpointPin, CheckpointPolicy, CheckpointRecord, PendingCheckpoint, PinnedFile, QueueRange,
    StateStore,
};
pub use commit_log::{
    AppendEntry, CommitLog, CommitLogConfig, CorruptionCallback, FRAME_HEADER_LEN, FlushCallback,
    FlushedWatermark, FrameKind, FrameRun, ItemRead, LogEntry, PlacedEntry, RecoveryReport, SegmentSummary,
    SegmentWriter,
};
pub use compat::*;
pub use consume_queue::{
    Missing, QueueConfig, QueueId, QueueRun, QueueSource, QueueTable, Unit, running_digest,
};
pub use data_lock::DataLock;
pub use digest::{DigestError, DigestPart, DigestReport, DigestSource, Digests};
pub use error::{Result, StoreError};
pub use fs::{FileSystem, OsFileSystem};
pub use group_files::{CorruptRange, GroupFiles, GroupMeta, Intent, LostTail, VoteRecord};
pub use index::{Index, IndexConfig, IndexEntry, IndexKeys, key_hash};
pub use item::{BodyBuilder, EncodedItem, FrameBody, ItemView, items};
pub use position::{EntryId, LogIndex, LogOffset, QueueOffset, Term};
pub use state::{Change, MemoryState, Rows, State, WriteBatch};
#[doc(hidden)]
pub use {checkpoint::CapturedCheckpoint, state::FrozenState};
