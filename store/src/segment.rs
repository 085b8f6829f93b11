//! The files of a CommitLog: segments of one fixed size, named by the physical offset of their first byte.
//!
//! ```text
//!  commitlog/00000000000000000000    [0, size)
//!  commitlog/00000000001073741824    [size, 2 · size)      for size = 1 GiB; files grow as they are written
//! ```
//!
//! Invariant: a segment's file and directory entry are durable before its first frame is written.

mod lazy_file;
pub(crate) mod reclaim;

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;

use crate::error::Result;
use crate::fs::{File, FileSystem, OpenMode};
use crate::{CommitLogConfig, LogOffset};
use lazy_file::{LazyFile, OpenSegments};

pub(crate) static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// An open segment. Clones share the file.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) base: LogOffset,
    pub(crate) file: Arc<dyn File>,
    /// Reads fail instead of waiting for the disk.
    cached_only: bool,
}

impl Segment {
    pub(crate) const fn new(base: LogOffset, file: Arc<dyn File>) -> Self {
        Self { base, file, cached_only: false }
    }

    /// Reads at a physical offset until `buf` is full or the file ends.
    pub(crate) fn read_at(&self, buf: &mut [u8], offset: LogOffset) -> Result<usize> {
        let at = offset.0 - self.base.0;
        if self.cached_only { self.file.read_cached(buf, at) } else { self.file.read_at(buf, at) }
    }

    /// Reads `len` bytes at a physical offset; fewer if the file ends.
    pub(crate) fn read_vec(&self, offset: LogOffset, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        let read = self.read_at(&mut bytes, offset)?;
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Returns a handle whose reads fail instead of waiting for the disk.
    pub(crate) fn cached(self) -> Self {
        Self { cached_only: true, ..self }
    }

    /// Overwrites `[from, to)` with zeros and syncs.
    pub(crate) fn zero(&self, from: LogOffset, to: LogOffset) -> Result<()> {
        let (mut at, end) = (from.0 - self.base.0, to.0 - self.base.0);
        while at < end {
            let len = (end - at).min(ZEROS.len() as u64);
            self.file.write_at(&[IoSlice::new(&ZEROS[..len as usize])], at)?;
            at += len;
        }
        self.file.sync_data()
    }

    /// Returns the offset after the file's last byte.
    pub(crate) fn end(&self) -> Result<LogOffset> {
        Ok(LogOffset(self.base.0 + self.file.len()?))
    }
}

/// The segments of one log.
#[derive(Debug)]
pub(crate) struct Segments {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    size: u64,
    open_files: Arc<OpenSegments>,
    all: RwLock<BTreeMap<u64, Segment>>,
}

impl Segments {
    /// Opens every segment in `dir` that begins at or after `start`, and deletes the earlier ones.
    pub(crate) fn open(
        fs: Arc<dyn FileSystem>,
        dir: PathBuf,
        config: &CommitLogConfig,
        start: LogOffset,
    ) -> Result<Self> {
        let (size, open_files) = (config.segment_size, OpenSegments::new(config.open_segments));
        let mut all = BTreeMap::new();
        for name in fs.read_dir(&dir)? {
            let Some(base) = base_of(&name).filter(|base| base.0 % size == 0) else {
                tracing::warn!(file = name, dir = %dir.display(), "ignoring file that is not a segment");
                continue;
            };
            if base < start {
                // Finish a deletion that was interrupted by a crash.
                fs.remove_file(&dir.join(&name))?;
                continue;
            }
            let file = fs.open(&dir.join(&name), OpenMode::ReadWrite)?;
            let file = LazyFile::new(&fs, dir.join(&name), file, &open_files);
            all.insert(base.0, Segment::new(base, file));
        }
        Ok(Self { fs, dir, size, open_files, all: RwLock::new(all) })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn starting_at(&self, base: LogOffset) -> Option<Segment> {
        self.all.read().get(&base.0).cloned()
    }

    pub(crate) fn containing(&self, offset: LogOffset) -> Option<Segment> {
        self.starting_at(LogOffset(offset.0 - offset.0 % self.size))
    }

    /// Returns all segments, oldest first.
    pub(crate) fn all(&self) -> Vec<Segment> {
        self.all.read().values().cloned().collect()
    }

    pub(crate) fn path(&self, base: LogOffset) -> PathBuf {
        self.dir.join(format!("{:020}", base.0))
    }

    /// Durably creates the segment that begins at `base`.
    pub(crate) fn create(&self, base: LogOffset) -> Result<Segment> {
        let file = self.fs.open(&self.path(base), OpenMode::CreateNew)?;
        file.sync_all()?;
        self.fs.sync_dir(&self.dir)?;
        let file = LazyFile::new(&self.fs, self.path(base), file, &self.open_files);
        let segment = Segment::new(base, file);
        self.all.write().insert(base.0, segment.clone());
        Ok(segment)
    }

    /// Durably deletes segments starting at or after `from`. Newest first, so that a crash leaves no gap.
    pub(crate) fn remove_from(&self, from: LogOffset) -> Result<()> {
        let bases: Vec<u64> = self.all.read().range(from.0..).map(|(base, _)| *base).collect();
        for base in bases.iter().rev() {
            self.fs.remove_file(&self.path(LogOffset(*base)))?;
            self.all.write().remove(base);
        }
        self.sync_dir()
    }

    /// Durably deletes segments starting before `floor`, oldest first. `reclaim` gets each file that has no reader and
    /// no other hard link. Once `stopping` returns true, the remaining files are left to [`Self::open`].
    pub(crate) fn remove_below(
        &self,
        floor: LogOffset,
        mut reclaim: impl FnMut(&dyn File),
        stopping: impl Fn() -> bool,
    ) -> Result<()> {
        let removed: Vec<_> = self.all.write().extract_if(..floor.0, |_, _| true).collect();
        let removed: Vec<_> =
            removed.into_iter().map(|(_, segment)| (segment.base, Arc::downgrade(&segment.file))).collect();
        for (base, readers) in removed.into_iter().take_while(|_| !stopping()) {
            let file = self.fs.open(&self.path(base), OpenMode::ReadWrite).ok();
            self.fs.remove_file(&self.path(base))?;
            if let Some(file) = file.filter(|file| readers.strong_count() == 0 && file.is_unlinked()) {
                reclaim(&*file);
            }
        }
        self.sync_dir()
    }

    pub(crate) fn sync_dir(&self) -> Result<()> {
        self.fs.sync_dir(&self.dir)
    }
}

fn base_of(name: &str) -> Option<LogOffset> {
    let digits = name.len() == 20 && name.bytes().all(|b| b.is_ascii_digit());
    digits.then(|| name.parse().ok().map(LogOffset)).flatten()
}
