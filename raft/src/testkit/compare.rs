//! Compares the logs of replicas frame by frame.

use mq_store::commit_log::{CommitLog, PlacedEntry};
use mq_store::{LogIndex, StoreError};

/// The first frame that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Its index.
    pub index: u64,
    /// Position of the replica in the list.
    pub replica: usize,
    /// That replica's frame.
    pub found: Option<Box<PlacedEntry>>,
    /// The first replica's frame.
    pub expected: Option<Box<PlacedEntry>>,
}

/// Returns the frames up to `upto` if they are identical in all logs, including offsets and chain values.
///
/// # Errors
/// The first difference; a frame that cannot be read counts as missing.
pub fn common_log(logs: &[CommitLog], upto: u64) -> Result<Vec<PlacedEntry>, Difference> {
    let mut frames = Vec::new();
    for index in 0..=upto {
        let mut read = logs.iter().map(|log| frame(log, index).ok().flatten());
        let expected = read.next().flatten();
        for (position, found) in read.enumerate() {
            if found != expected || found.is_none() {
                let (found, expected) = (found.map(Box::new), expected.map(Box::new));
                return Err(Difference { index, replica: position + 1, found, expected });
            }
        }
        frames.extend(expected);
    }
    Ok(frames)
}

fn frame(log: &CommitLog, index: u64) -> Result<Option<PlacedEntry>, StoreError> {
    Ok(log.read(LogIndex(index), LogIndex(index + 1), 1)?.into_iter().next())
}
