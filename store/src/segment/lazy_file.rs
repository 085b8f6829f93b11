//! Lazily opened segment files, since a log may have more segments than the process has file descriptors.
//!
//! Invariant: a file with unsynced writes is never closed, so that its sync reports every write-back error.

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::StoreError;
use crate::error::Result;
use crate::fs::{File, FileSystem, OpenMode};

/// A log's open segment files, in second-chance eviction order.
#[derive(Debug)]
pub(crate) struct OpenSegments {
    max_count: usize,
    open: Mutex<VecDeque<Weak<LazyFile>>>,
}

/// A segment file that is reopened on demand.
#[derive(Debug)]
pub(crate) struct LazyFile {
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    open: Arc<OpenSegments>,
    state: Mutex<FileState>,
    this: Weak<Self>,
}

#[derive(Debug, Default)]
struct FileState {
    file: Option<Arc<dyn File>>,
    /// Whether the file was used since the last eviction pass.
    used: bool,
    written: u64,
    synced: u64,
}

impl OpenSegments {
    /// Creates a cache of `max_count` files. Files in use or with unsynced writes may exceed the limit.
    pub(crate) fn new(max_count: usize) -> Arc<Self> {
        Arc::new(Self { max_count: max_count.max(1), open: Mutex::default() })
    }

    /// Registers an opened file and evicts others beyond the limit.
    fn opened(&self, file: Weak<LazyFile>) {
        let mut open = self.open.lock();
        open.push_back(file);
        for _ in 0..2 * open.len() {
            if open.len() <= self.max_count {
                return;
            }
            let Some(oldest) = open.pop_front() else { return };
            let still_open = oldest.upgrade().is_some_and(|file| !file.close());
            if still_open {
                open.push_back(oldest);
            }
        }
    }

    #[cfg(test)]
    fn count(&self) -> usize {
        let open = self.open.lock();
        open.iter().filter_map(Weak::upgrade).filter(|file| file.state.lock().file.is_some()).count()
    }
}

impl LazyFile {
    /// Wraps `file`, an open handle of `path`.
    pub(crate) fn new(
        fs: &Arc<dyn FileSystem>,
        path: PathBuf,
        file: Arc<dyn File>,
        open: &Arc<OpenSegments>,
    ) -> Arc<Self> {
        let state = FileState { file: Some(file), used: true, ..FileState::default() };
        let lazy = Arc::new_cyclic(|this| Self {
            fs: Arc::clone(fs),
            path,
            open: Arc::clone(open),
            state: Mutex::new(state),
            this: this.clone(),
        });
        open.opened(lazy.this.clone());
        lazy
    }

    fn file(&self) -> Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        state.used = true;
        if let Some(file) = &state.file {
            return Ok(Arc::clone(file));
        }
        let file = match self.fs.open(&self.path, OpenMode::ReadWrite) {
            // Deleted concurrently by retention or truncation.
            Err(error) if error.is_not_found() => {
                return Err(StoreError::corrupt(&self.path, 0, "a segment of the log", "no file"));
            }
            opened => opened?,
        };
        state.file = Some(Arc::clone(&file));
        drop(state);
        self.open.opened(self.this.clone());
        Ok(file)
    }

    /// Like [`Self::file`], and marks the file dirty.
    fn file_to_write(&self) -> Result<Arc<dyn File>> {
        self.state.lock().written += 1;
        self.file()
    }

    fn sync(&self, sync: impl FnOnce(&dyn File) -> Result<()>) -> Result<()> {
        let covers = self.state.lock().written;
        sync(&*self.file()?)?;
        self.state.lock().synced = covers;
        Ok(())
    }

    /// Closes the file unless it is dirty or recently used. Returns whether it is closed.
    fn close(&self) -> bool {
        let Some(mut state) = self.state.try_lock() else { return false };
        if std::mem::take(&mut state.used) || state.written != state.synced {
            return false;
        }
        state.file = None;
        true
    }
}

impl File for LazyFile {
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()> {
        self.file_to_write()?.write_at(parts, offset)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.file()?.read_at(buf, offset)
    }

    fn read_cached(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let file = {
            let mut state = self.state.lock();
            state.used = true;
            state.file.clone()
        };
        // Opening it could wait for the disk.
        let closed = || StoreError::io("preadv2", &self.path, ErrorKind::WouldBlock.into());
        file.ok_or_else(closed)?.read_cached(buf, offset)
    }

    fn sync_data(&self) -> Result<()> {
        self.sync(|file| file.sync_data())
    }

    fn sync_all(&self) -> Result<()> {
        self.sync(|file| file.sync_all())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.file_to_write()?.set_len(len)
    }

    fn len(&self) -> Result<u64> {
        self.file()?.len()
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::CrashingFs;

    fn files(max_count: usize, count: usize) -> (Arc<OpenSegments>, Vec<Arc<LazyFile>>) {
        let fs: Arc<dyn FileSystem> = Arc::new(CrashingFs::new());
        let open = OpenSegments::new(max_count);
        let make = |number: usize| {
            let path = PathBuf::from(format!("{number}"));
            let file = fs.open(&path, OpenMode::Create).expect("creates");
            LazyFile::new(&fs, path, file, &open)
        };
        let files = (0..count).map(make).collect();
        (open, files)
    }

    fn write(file: &LazyFile, byte: u8) {
        file.write_at(&[IoSlice::new(&[byte])], 0).expect("writes");
    }

    fn byte(file: &LazyFile) -> u8 {
        let mut byte = [0];
        assert_eq!(file.read_at(&mut byte, 0).expect("reads"), 1);
        byte[0]
    }

    #[test]
    fn evicted_files_are_reopened() {
        let (open, files) = files(3, 20);
        for (number, file) in (0..).zip(&files) {
            write(file, number);
            file.sync_data().expect("syncs");
        }
        assert_eq!(open.count(), 3);
        assert_eq!(files.iter().map(|file| byte(file)).collect::<Vec<_>>(), (0..20).collect::<Vec<_>>());
        assert_eq!(open.count(), 3);
    }

    #[test]
    fn a_file_with_unsynced_bytes_stays_open() {
        let (open, files) = files(2, 8);
        for file in &files[..4] {
            write(file, 7);
        }
        files[5..].iter().for_each(|file| assert_eq!(file.len().expect("stat"), 0));
        assert!(files[..4].iter().all(|file| file.state.lock().file.is_some()), "not closed");
        files[..4].iter().for_each(|file| file.sync_data().expect("syncs"));
        files[4..].iter().chain(&files[4..]).for_each(|file| assert_eq!(file.len().expect("stat"), 0));
        assert_eq!(open.count(), 2);
        assert!(files[..4].iter().all(|file| byte(file) == 7));
    }

    #[test]
    fn deleted_file_is_a_missing_segment_not_an_io_error() {
        let (_open, files) = files(1, 3);
        files.iter().for_each(|file| file.sync_data().expect("syncs"));
        files.iter().for_each(|file| assert!(file.is_empty().expect("stat")));
        files[0].fs.remove_file(Path::new("0")).expect("removes");
        let gone = files[0].read_at(&mut [0], 0).expect_err("closed and gone");
        assert!(matches!(gone, StoreError::Corrupt { .. }), "{gone}");
        assert!(files[0].read_cached(&mut [0], 0).is_err());
    }
}
