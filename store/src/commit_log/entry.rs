//! Entry, configuration and result types of the log.

use bytes::Bytes;

use super::frame::FRAME_HEADER_LEN;
use crate::error::StoreError;
use crate::item::padded;
use crate::{EntryId, LogIndex, LogOffset, Term};

/// Type of a frame's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Items: messages and commands.
    Items = 1,
    /// A membership of the Raft group.
    Membership = 2,
    /// No payload: a leader's first entry.
    Blank = 3,
}

impl FrameKind {
    /// Decodes the on-disk value.
    #[must_use]
    pub const fn from_u8(kind: u8) -> Option<Self> {
        match kind {
            1 => Some(Self::Items),
            2 => Some(Self::Membership),
            3 => Some(Self::Blank),
            _ => None,
        }
    }
}

/// A Raft entry without its physical offset. Identical on all replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Type of the body.
    pub kind: FrameKind,
    /// Flags of the frame.
    pub flags: u8,
    /// Term of the proposer.
    pub term: Term,
    /// Raft log index.
    pub index: LogIndex,
    /// The proposer's wall clock, ms since 1970, never below that of the last frame; 0 for blank and membership.
    pub store_time: u64,
    /// The group's lease time, ms; 0 for blank and membership.
    pub lease_time: u64,
    /// Items in the body.
    pub count: u32,
    /// The body without padding.
    pub body: Bytes,
    /// crc32c of `body`, computed by the proposer. Trusted on append, verified on reads from disk.
    pub body_crc: u32,
}

impl LogEntry {
    /// The flag of a frame that starts a segment even if it fits into the previous one.
    #[doc(hidden)]
    pub const STARTS_SEGMENT: u8 = 0x80;

    /// Creates an entry with zero item count and times, computing the body's CRC.
    #[must_use]
    pub fn new(kind: FrameKind, id: EntryId, body: Bytes) -> Self {
        let body_crc = crate::checksum::crc32c(&body);
        Self {
            kind,
            flags: 0,
            term: id.term,
            index: id.index,
            store_time: 0,
            lease_time: 0,
            count: 0,
            body,
            body_crc,
        }
    }

    /// Returns the term and index.
    #[must_use]
    pub const fn id(&self) -> EntryId {
        EntryId { term: self.term, index: self.index }
    }

    /// Returns the bytes of its frame: header, body and padding.
    #[must_use]
    pub fn frame_len(&self) -> u64 {
        padded(FRAME_HEADER_LEN + self.body.len()) as u64
    }
}

/// An entry with its physical offset and chain values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedEntry {
    /// The entry.
    pub entry: LogEntry,
    /// Offset of the frame's first byte.
    pub offset: LogOffset,
    /// head_crc of the frame before.
    pub prev_crc: u32,
    /// Checksum of this frame's header, and so of everything before it.
    pub head_crc: u32,
}

/// An entry to append.
#[derive(Clone, Debug)]
pub struct AppendEntry {
    /// The entry.
    pub entry: LogEntry,
    /// On a follower: the leader's head_crc. A different one here is [`StoreError::Divergence`].
    pub expected_head_crc: Option<u32>,
}

/// An item read by physical offset, verified against its CRC and its frame header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemRead {
    /// Kind of the item.
    pub kind: u8,
    /// Flags of the item.
    pub flags: u8,
    /// Version of the kind's body.
    pub version: u16,
    /// The item's body without padding.
    pub body: Bytes,
    /// Offset of the enclosing frame.
    pub frame_offset: LogOffset,
    /// Term of that frame.
    pub term: Term,
    /// Index of that frame.
    pub index: LogIndex,
    /// Store time of that frame.
    pub store_time: u64,
    /// Lease time of that frame.
    pub lease_time: u64,
}

/// Called once when an operation is durable or has failed, on the writer thread and in submission order.
/// After a failure, pending operations get the error and later ones are rejected on the caller's thread. Must
/// be short and must not call the log's blocking methods.
pub type FlushCallback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Sizes of one log.
#[derive(Clone, Debug)]
pub struct CommitLogConfig {
    /// Bytes of a segment; a constant of the group, multiple of 8, at least the frame limit.
    pub segment_size: u64,
    /// Maximum frame with header and padding, bytes; a constant of the group. Default 8 MiB.
    pub frame_limit: u32,
    /// Bytes of recent entries cached in memory; unflushed entries may exceed it. Default 16 MiB.
    pub ring_bytes: usize,
    /// Maximum write batch, bytes; at most (and by default) 16 MiB, at least the frame limit.
    pub write_batch_bytes: usize,
    /// Maximum bytes zeroed ahead of a busy writer; 0 disables it. Default 4 MiB.
    pub zero_ahead_bytes: u64,
    /// Segments held open; others are opened when they are read. Default 256.
    pub open_segments: usize,
    /// prev_crc of the first frame: crc32c of the UUID that the group was founded with.
    pub chain_start: u32,
}

/// The largest frame limit of a group, which is too low for a message body of the same size.
const FULL_FRAME_LIMIT: u32 = 8 << 20;
/// Room for the headers and properties of such a message.
const OVERSIZE_BYTES: u32 = 128 << 10;

impl CommitLogConfig {
    /// Returns the size of the largest valid frame. The frame limit cannot change, so a log that has the largest one accepts
    /// somewhat longer frames. The log's owner writes them only once all members can read them.
    #[doc(hidden)]
    #[must_use]
    pub fn largest_frame(&self) -> u32 {
        let has_room = self.segment_size >= 2 * u64::from(FULL_FRAME_LIMIT);
        // A witness's limit is a few bytes above that of its group.
        let is_full = (FULL_FRAME_LIMIT..FULL_FRAME_LIMIT + OVERSIZE_BYTES).contains(&self.frame_limit);
        self.frame_limit + if has_room && is_full { OVERSIZE_BYTES } else { 0 }
    }

    /// Returns the defaults with the values that were fixed when the group was created.
    #[must_use]
    pub fn for_group(meta: &crate::GroupMeta) -> Self {
        // A recovery appends to the UUID.
        let founding_uuid = meta.group_uuid.split('.').next().unwrap_or_default();
        Self {
            segment_size: meta.segment_size,
            frame_limit: meta.frame_limit,
            chain_start: crc32c::crc32c(founding_uuid.as_bytes()),
            ..Self::default()
        }
    }
}

impl Default for CommitLogConfig {
    fn default() -> Self {
        Self {
            segment_size: 1 << 30,
            frame_limit: 8 << 20,
            ring_bytes: 16 << 20,
            write_batch_bytes: 16 << 20,
            zero_ahead_bytes: 4 << 20,
            open_segments: 256,
            chain_start: 0,
        }
    }
}

/// The log prefix covered by a checkpoint. It was durable, so recovery must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Covered {
    /// The checkpoint's newest entry.
    pub last: EntryId,
    /// End offset and head_crc of that entry. If known, a shorter log is [`StoreError::Damaged`] and can be
    /// repaired from another member; otherwise it is [`StoreError::Corrupt`].
    pub end: Option<(LogOffset, u32)>,
}

impl From<EntryId> for Covered {
    fn from(last: EntryId) -> Self {
        Self { last, end: None }
    }
}

/// Summary of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Segments of the log.
    pub segments: usize,
    /// Segments not scanned because a checkpoint covers them and their sparse index is valid.
    pub skipped: usize,
    /// Frames accepted.
    pub frames: u64,
    /// End of the log.
    pub end: LogOffset,
    /// Last entry accepted.
    pub last: Option<EntryId>,
    /// Bytes of an unfinished write batch that were zeroed after the end.
    pub torn_bytes: u64,
    /// Whether an interrupted truncation was completed.
    pub finished_truncation: bool,
}
