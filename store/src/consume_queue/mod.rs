//! ConsumeQueues: for each MessageQueue, the CommitLog offsets of its messages in consumption order.
//!
//! ```text
//! <group>/consumequeue/<topic id>-<incarnation>/<queue>/00000000000000000000   300,000 units of 20 bytes
//!                                                       00000000000006000000   name = 20 digits, position of its
//!                                                                              first byte in the queue
//! unit k is at byte (k mod 300,000) * 20 of the file that begins with unit k - (k mod 300,000)
//! ```
//!
//! Invariants:
//! - `min <= published <= appended`. Only the apply thread appends and publishes. Readers see only published
//!   units, which do not change while the process runs.
//! - Bytes after the published units are never read. A restart truncates each queue to the checkpoint
//!   ([`QueueTable::truncate`]) and replays the log.
//! - Units before a checkpoint's next offsets were synced before it was committed, so a shorter queue has
//!   lost data. Missing or corrupt units are rebuilt from the log before they are read (`verify.rs`).
//! - Files of a deleted topic, or below a raised minimum, remain while a retained checkpoint needs them.

mod delete;
mod files;
mod queue;
mod table;
mod truncate;
mod unit;
mod verify;
mod writer;

pub use table::{QueueConfig, QueueTable};
pub use unit::{UNIT_LEN, Unit};
pub use verify::{Missing, QueueRun, QueueSource, running_digest};

use std::fmt;
use std::path::{Path, PathBuf};

use crate::checkpoint::QueueRange;
use files::{FileId, byte_in_file, file_path};

/// Returns the path, relative to the group directory, and valid length of each file covering `ranges`.
pub(crate) fn pinned_files(ranges: &[QueueRange]) -> impl Iterator<Item = (PathBuf, u64)> + '_ {
    ranges.iter().filter(|range| range.min < range.next).flat_map(|range| {
        let (first, last) =
            (FileId::containing(range.id, range.min.0), FileId::containing(range.id, range.next.0 - 1));
        let next = range.next.0;
        (first.number..=last.number).map(move |number| {
            let file = FileId { queue: range.id, number };
            let len = if number < last.number || next.is_multiple_of(UNITS_PER_FILE) {
                FILE_LEN
            } else {
                byte_in_file(next)
            };
            (file_path(Path::new("consumequeue"), file), len)
        })
    })
}

/// Units per file.
pub const UNITS_PER_FILE: u64 = 300_000;

/// Bytes of one full file.
pub const FILE_LEN: u64 = UNITS_PER_FILE * UNIT_LEN as u64;

/// Permanent identifier of a ConsumeQueue. A recreated topic has a new incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueId {
    /// Topic id, assigned once per name.
    pub topic_id: u32,
    /// Counts the creations of the topic.
    pub incarnation: u32,
    /// Number of the queue in the topic.
    pub queue: u32,
}

impl QueueId {
    /// Creates a queue id.
    #[must_use]
    pub fn new(topic_id: u32, incarnation: u32, queue: u32) -> Self {
        Self { topic_id, incarnation, queue }
    }
}

impl fmt::Display for QueueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}/{}", self.topic_id, self.incarnation, self.queue)
    }
}
