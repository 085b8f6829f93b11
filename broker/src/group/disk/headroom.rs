//! Reserves disk space in a file that is truncated when the disk fills up, so that acks, deletions and
//! checkpoints can still be written and free more space.

use std::fs::File as OsFile;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_store::StoreError;
use mq_store::fs::{File, FileSystem, HeldLock, OpenMode};
use parking_lot::Mutex;

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// For this long after the headroom is released, writes that fail with `ENOSPC` are retried.
const RETRY_WINDOW: Duration = Duration::from_secs(5);

/// The file `<data>/headroom`. Only its allocated blocks matter, not its content.
#[derive(Debug)]
pub struct Headroom {
    path: PathBuf,
    pub(super) bytes: u64,
    state: Mutex<Reservation>,
}

#[derive(Debug)]
struct Reservation {
    reserved: bool,
    released_at: Option<Instant>,
}

impl Headroom {
    /// Creates a headroom of `bytes`. A file of that size from an earlier run counts as reserved.
    pub fn new(data: &Path, bytes: u64) -> Self {
        let path = data.join("headroom");
        let reserved = bytes > 0 && std::fs::metadata(&path).is_ok_and(|metadata| metadata.len() == bytes);
        Self { path, bytes, state: Mutex::new(Reservation { reserved, released_at: None }) }
    }

    pub(super) fn is_reserved(&self) -> bool {
        self.state.lock().reserved
    }

    /// Allocates the blocks. On failure, frees any that were allocated.
    pub(super) fn reserve(&self) -> std::io::Result<()> {
        let mut state = self.state.lock();
        if state.reserved || self.bytes == 0 {
            return Ok(());
        }
        let file = OsFile::options().create(true).write(true).truncate(true).open(&self.path)?;
        if let Err(error) = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, self.bytes) {
            file.set_len(0)?;
            return Err(error.into());
        }
        state.reserved = true;
        Ok(())
    }

    /// Frees the blocks. Returns whether they were freed now or recently, so a failed write may be retried.
    pub(super) fn release(&self) -> bool {
        let mut state = self.state.lock();
        if !state.reserved {
            return state.released_at.is_some_and(|at| at.elapsed() < RETRY_WINDOW);
        }
        let truncated = OsFile::options().write(true).open(&self.path).and_then(|file| file.set_len(0));
        state.reserved = false;
        if let Err(error) = truncated {
            tracing::error!(path = %self.path.display(), %error, "failed to release disk headroom");
            return false;
        }
        state.released_at = Some(Instant::now());
        tracing::error!(bytes = self.bytes, "disk full: released headroom");
        true
    }
}

/// A file system that, on `ENOSPC`, releases the headroom and retries once. It does not retry writes of
/// zeros, which only preallocate, or syncs, whose failure is final.
#[derive(Debug)]
#[doc(hidden)]
pub struct HeadroomFs {
    pub inner: Arc<dyn FileSystem>,
    pub headroom: Arc<Headroom>,
}

fn retry_on_no_space<T>(headroom: &Headroom, operation: impl Fn() -> Result<T>) -> Result<T> {
    match operation() {
        Err(error) if error.is_no_space() && headroom.release() => operation(),
        result => result,
    }
}

impl FileSystem for HeadroomFs {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let inner = retry_on_no_space(&self.headroom, || self.inner.open(path, mode))?;
        Ok(Arc::new(HeadroomFile { inner, headroom: Arc::clone(&self.headroom) }))
    }

    fn map(&self, path: &Path) -> Option<Arc<dyn File>> {
        self.inner.map(path)
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        retry_on_no_space(&self.headroom, || self.inner.create_dir_all(path))
    }

    fn read_dir(&self, path: &Path) -> Result<Vec<String>> {
        self.inner.read_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        retry_on_no_space(&self.headroom, || self.inner.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.inner.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> Result<()> {
        self.inner.remove_dir_all(path)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<()> {
        retry_on_no_space(&self.headroom, || self.inner.hard_link(from, to))
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        retry_on_no_space(&self.headroom, || self.inner.copy(from, to))
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.inner.sync_dir(path)
    }

    fn bulk_sync(&self, dir: &Path) -> Option<mq_store::fs::BulkSync> {
        self.inner.bulk_sync(dir)
    }

    fn space(&self, path: &Path) -> std::io::Result<mq_store::fs::Space> {
        self.inner.space(path)
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        self.inner.exists(path)
    }

    fn len(&self, path: &Path) -> Result<u64> {
        self.inner.len(path)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn HeldLock>> {
        self.inner.lock(path)
    }
}

#[derive(Debug)]
struct HeadroomFile {
    inner: Arc<dyn File>,
    headroom: Arc<Headroom>,
}

impl File for HeadroomFile {
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()> {
        match self.inner.write_at(parts, offset) {
            // Repeating a positional write is safe even after a partial write.
            Err(error) if error.is_no_space() && !only_zeros(parts) && self.headroom.release() => {
                self.inner.write_at(parts, offset)
            }
            result => result,
        }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.inner.read_at(buf, offset)
    }

    fn read_cached(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.inner.read_cached(buf, offset)
    }

    fn sync_data(&self) -> Result<()> {
        self.inner.sync_data()
    }

    fn sync_all(&self) -> Result<()> {
        self.inner.sync_all()
    }

    fn set_len(&self, len: u64) -> Result<()> {
        retry_on_no_space(&self.headroom, || self.inner.set_len(len))
    }

    fn len(&self) -> Result<u64> {
        self.inner.len()
    }

    fn is_unlinked(&self) -> bool {
        self.inner.is_unlinked()
    }

    fn path(&self) -> &Path {
        self.inner.path()
    }
}

fn only_zeros(parts: &[IoSlice<'_>]) -> bool {
    parts.iter().all(|part| part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::unix::fs::MetadataExt;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use mq_store::OsFileSystem;

    use super::*;

    /// A file whose next `failures` writes fail with `ENOSPC`.
    #[derive(Debug)]
    struct FailingFile {
        failures: AtomicUsize,
        inner: Arc<dyn File>,
    }

    impl File for FailingFile {
        fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()> {
            let left = self.failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
            if left.is_ok() {
                // ENOSPC
                let full = io::Error::from_raw_os_error(28);
                return Err(StoreError::io("pwritev", self.path(), full));
            }
            self.inner.write_at(parts, offset)
        }
        fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
            self.inner.read_at(buf, offset)
        }
        fn sync_data(&self) -> Result<()> {
            self.inner.sync_data()
        }
        fn sync_all(&self) -> Result<()> {
            self.inner.sync_all()
        }
        fn set_len(&self, len: u64) -> Result<()> {
            self.inner.set_len(len)
        }
        fn len(&self) -> Result<u64> {
            self.inner.len()
        }
        fn path(&self) -> &Path {
            self.inner.path()
        }
    }

    fn file(dir: &Path, failures: usize, headroom: &Arc<Headroom>) -> HeadroomFile {
        let inner = OsFileSystem.open(&dir.join("log"), OpenMode::Create).expect("creates");
        let inner = Arc::new(FailingFile { failures: failures.into(), inner });
        HeadroomFile { inner, headroom: Arc::clone(headroom) }
    }

    #[test]
    fn headroom_is_reserved_released_and_found_after_restart() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let headroom = Headroom::new(dir.path(), 1 << 20);
        assert!(!headroom.is_reserved() && !headroom.release(), "nothing to release");
        headroom.reserve().expect("reserve 1 MiB");
        let blocks = || std::fs::metadata(dir.path().join("headroom")).expect("stat").blocks() * 512;
        assert!(blocks() >= 1 << 20, "only {} bytes are allocated", blocks());
        assert!(Headroom::new(dir.path(), 1 << 20).is_reserved(), "the reservation survives a restart");
        assert!(!Headroom::new(dir.path(), 2 << 20).is_reserved(), "the size differs");
        assert!(headroom.release() && headroom.release(), "a second writer may retry too");
        assert!(!headroom.is_reserved() && blocks() == 0);
        headroom.reserve().expect("reserve again");
        assert!(headroom.is_reserved());
        let none = Headroom::new(dir.path(), 0);
        none.reserve().expect("nothing to do");
        assert!(!none.is_reserved() && !none.release());
    }

    #[test]
    fn write_without_space_releases_the_headroom_and_retries_once() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let headroom = Arc::new(Headroom::new(dir.path(), 1 << 20));
        let parts = [IoSlice::new(b"frame")];
        assert!(file(dir.path(), 1, &headroom).write_at(&parts, 0).is_err(), "nothing is reserved");
        headroom.reserve().expect("reserve 1 MiB");
        let zeros = [IoSlice::new(&[0; 9])];
        assert!(file(dir.path(), 1, &headroom).write_at(&zeros, 0).is_err() && headroom.is_reserved());
        let twice = file(dir.path(), 2, &headroom);
        let failed = twice.write_at(&parts, 0).expect_err("still no space");
        assert!(failed.is_no_space() && !headroom.is_reserved(), "{failed}");
        headroom.reserve().expect("reserve 1 MiB");
        let once = file(dir.path(), 1, &headroom);
        once.write_at(&parts, 0).expect("the retry succeeds");
        let mut buffer = [0; 5];
        assert_eq!((once.read_at(&mut buffer, 0).expect("reads"), &buffer), (5, b"frame"));
    }
}
