//! Paths of queue files, and an LRU cache of open files.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lru::LruCache;
use parking_lot::Mutex;

use super::{FILE_LEN, QueueId, UNIT_LEN, UNITS_PER_FILE};
use crate::StoreError;
use crate::fs::{File, FileSystem, OpenMode};

/// Identifies a queue file. File 0 starts at queue offset 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct FileId {
    pub queue: QueueId,
    pub number: u64,
}

impl FileId {
    /// Returns the file that holds the unit at `offset`.
    pub fn containing(queue: QueueId, offset: u64) -> Self {
        Self { queue, number: offset / UNITS_PER_FILE }
    }

    /// Returns the queue offset of the file's first unit.
    pub fn first(self) -> u64 {
        self.number * UNITS_PER_FILE
    }
}

/// Returns the byte offset of a unit within its file.
pub(super) fn byte_in_file(offset: u64) -> u64 {
    offset % UNITS_PER_FILE * UNIT_LEN as u64
}

pub(super) fn topic_dir(root: &Path, id: QueueId) -> PathBuf {
    root.join(format!("{}-{}", id.topic_id, id.incarnation))
}

pub(super) fn queue_dir(root: &Path, id: QueueId) -> PathBuf {
    topic_dir(root, id).join(id.queue.to_string())
}

pub(super) fn file_path(root: &Path, id: FileId) -> PathBuf {
    queue_dir(root, id.queue).join(format!("{:020}", id.number * FILE_LEN))
}

/// Parses a topic directory name into topic id and incarnation.
pub(super) fn parse_topic_dir(name: &str) -> Option<(u32, u32)> {
    let (topic, incarnation) = name.split_once('-')?;
    let id = (topic.parse().ok()?, incarnation.parse().ok()?);
    (name == format!("{}-{}", id.0, id.1)).then_some(id)
}

pub(super) fn parse_file(name: &str) -> Option<u64> {
    let start: u64 = name.parse().ok()?;
    (name.len() == 20 && start.is_multiple_of(FILE_LEN)).then_some(start / FILE_LEN)
}

/// A bounded cache of open files.
///
/// Evicting a file with unsynced bytes is safe: they stay in the page cache, and the later sync reopens the
/// file and receives any unreported write-back error.
pub(super) struct OpenFiles {
    fs: Arc<dyn FileSystem>,
    root: PathBuf,
    open: Mutex<LruCache<FileId, Arc<dyn File>>>,
}

impl OpenFiles {
    pub fn new(fs: Arc<dyn FileSystem>, root: PathBuf, limit: usize) -> Self {
        let limit = NonZeroUsize::new(limit.max(2)).expect("at least 2");
        Self { fs, root, open: Mutex::new(LruCache::sparse(limit)) }
    }

    /// Returns the file, opening it if necessary. With `create`, a missing file is created.
    pub fn get(&self, id: FileId, create: bool) -> Result<Arc<dyn File>, StoreError> {
        let mode = if create { OpenMode::Create } else { OpenMode::ReadWrite };
        // Opening is fast, and holding the lock keeps two readers from opening the same file.
        self.open.lock().try_get_or_insert(id, || self.fs.open(&file_path(&self.root, id), mode)).cloned()
    }

    pub fn close(&self, file: FileId) {
        self.open.lock().pop(&file);
    }

    /// Closes all files of a queue.
    pub fn forget(&self, queue: QueueId) {
        self.open.lock().retain(|id, _| id.queue != queue);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_documented_layout() {
        let id = QueueId::new(7, 2, 3);
        let path = file_path(Path::new("q"), FileId::containing(id, 300_000));
        assert_eq!(path, Path::new("q/7-2/3/00000000000006000000"));
        assert_eq!(parse_file("00000000000006000000"), Some(1));
        assert_eq!(parse_file("00000000000006000020"), None, "no file begins there");
        assert_eq!(parse_file("6000000"), None);
        assert_eq!(parse_topic_dir("7-2"), Some((7, 2)));
        assert_eq!(parse_topic_dir("07-2"), None, "one directory has one name");
        assert_eq!(parse_topic_dir("7"), None);
    }
}
