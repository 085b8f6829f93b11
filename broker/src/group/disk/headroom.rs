//! Bytes that are kept on the disk for the moment when it is full: a file that gives its blocks back, so that acks,
//! deletions and checkpoints go on, and space can come back.

use std::fs::File as OsFile;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_store::StoreError;
use mq_store::fs::{File, FileSystem, HeldLock, OpenMode};
use parking_lot::Mutex;

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// A write that failed for want of space is tried again if something was given back this short a time ago.
const JUST_GIVEN: Duration = Duration::from_secs(5);

/// The file `<data>/headroom`. It holds nothing; what counts is that its blocks are taken.
#[derive(Debug)]
pub struct Headroom {
    path: PathBuf,
    bytes: u64,
    given: Mutex<Given>,
}

#[derive(Debug)]
struct Given {
    held: bool,
    at: Option<Instant>,
}

impl Headroom {
    /// Of so many bytes; what an earlier run left there is held already.
    pub fn new(data: &Path, bytes: u64) -> Self {
        let path = data.join("headroom");
        let held = bytes > 0 && std::fs::metadata(&path).is_ok_and(|found| found.len() == bytes);
        Self { path, bytes, given: Mutex::new(Given { held, at: None }) }
    }

    /// How much is kept when all of it is there.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the disk's blocks are taken.
    pub fn is_held(&self) -> bool {
        self.given.lock().held
    }

    /// Takes the blocks.
    ///
    /// # Errors
    /// The file system cannot give them; what it gave of them is given back.
    pub fn take(&self) -> std::io::Result<()> {
        let mut given = self.given.lock();
        if given.held || self.bytes == 0 {
            return Ok(());
        }
        let file = OsFile::options().create(true).write(true).truncate(true).open(&self.path)?;
        match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, self.bytes) {
            Ok(()) => {
                given.held = true;
                Ok(())
            }
            Err(error) => {
                file.set_len(0)?;
                Err(error.into())
            }
        }
    }

    /// Gives the blocks back. True when somebody may write into them now.
    pub fn give(&self) -> bool {
        let mut given = self.given.lock();
        if !given.held {
            return given.at.is_some_and(|at| at.elapsed() < JUST_GIVEN);
        }
        let cut = OsFile::options().write(true).open(&self.path).and_then(|file| file.set_len(0));
        given.held = false;
        match cut {
            Ok(()) => {
                given.at = Some(Instant::now());
                let bytes = self.bytes;
                tracing::error!(bytes, "disk full: the headroom is given back");
                true
            }
            Err(error) => {
                tracing::error!(path = %self.path.display(), %error, "the headroom cannot be given back");
                false
            }
        }
    }
}

/// The file layer above a headroom: what finds no space is tried once more after the headroom was given back. Not so zeros,
/// which are written ahead of need, and not so syncs: a failed sync is final.
#[derive(Debug)]
pub struct HeadroomFs {
    inner: Arc<dyn FileSystem>,
    headroom: Arc<Headroom>,
}

impl HeadroomFs {
    /// Above `inner`.
    pub fn new(inner: Arc<dyn FileSystem>, headroom: Arc<Headroom>) -> Self {
        Self { inner, headroom }
    }
}

fn again<T>(headroom: &Headroom, call: impl Fn() -> Result<T>) -> Result<T> {
    match call() {
        Err(error) if error.is_no_space() && headroom.give() => call(),
        done => done,
    }
}

impl FileSystem for HeadroomFs {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let inner = again(&self.headroom, || self.inner.open(path, mode))?;
        Ok(Arc::new(HeadroomFile { inner, headroom: Arc::clone(&self.headroom) }))
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        again(&self.headroom, || self.inner.create_dir_all(path))
    }

    fn read_dir(&self, path: &Path) -> Result<Vec<String>> {
        self.inner.read_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        again(&self.headroom, || self.inner.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.inner.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> Result<()> {
        self.inner.remove_dir_all(path)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<()> {
        again(&self.headroom, || self.inner.hard_link(from, to))
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        again(&self.headroom, || self.inner.copy(from, to))
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.inner.sync_dir(path)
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
            // The same bytes at the same place: whatever part of them was written is written again.
            Err(error) if error.is_no_space() && !only_zeros(parts) && self.headroom.give() => {
                self.inner.write_at(parts, offset)
            }
            done => done,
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
        again(&self.headroom, || self.inner.set_len(len))
    }

    fn len(&self) -> Result<u64> {
        self.inner.len()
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

    /// A file that finds no space for its next writes.
    #[derive(Debug)]
    struct Full {
        refusals: AtomicUsize,
        inner: Arc<dyn File>,
    }

    impl File for Full {
        fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()> {
            let left = self.refusals.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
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

    fn file(folder: &Path, refusals: usize, headroom: &Arc<Headroom>) -> HeadroomFile {
        let inner = OsFileSystem.open(&folder.join("log"), OpenMode::Create).expect("creates");
        let inner = Arc::new(Full { refusals: refusals.into(), inner });
        HeadroomFile { inner, headroom: Arc::clone(headroom) }
    }

    #[test]
    fn blocks_are_taken_given_back_and_found_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let headroom = Headroom::new(folder.path(), 1 << 20);
        assert!(!headroom.is_held() && !headroom.give(), "nothing to give");
        headroom.take().expect("room for 1 MiB");
        let blocks = || std::fs::metadata(folder.path().join("headroom")).expect("there").blocks() * 512;
        assert!(blocks() >= 1 << 20, "{} bytes are really taken", blocks());
        assert!(Headroom::new(folder.path(), 1 << 20).is_held(), "a restart finds them");
        assert!(!Headroom::new(folder.path(), 2 << 20).is_held(), "of another size");
        assert!(headroom.give() && headroom.give(), "who comes a moment later may write as well");
        assert!(!headroom.is_held() && blocks() == 0);
        headroom.take().expect("again");
        assert!(headroom.is_held());
        let none = Headroom::new(folder.path(), 0);
        none.take().expect("nothing to do");
        assert!(!none.is_held() && !none.give());
    }

    #[test]
    fn a_write_without_space_gets_the_headroom_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let headroom = Arc::new(Headroom::new(folder.path(), 1 << 20));
        let parts = [IoSlice::new(b"frame")];
        assert!(file(folder.path(), 1, &headroom).write_at(&parts, 0).is_err(), "nothing is held");
        headroom.take().expect("room for 1 MiB");
        let zeros = [IoSlice::new(&[0; 9])];
        assert!(file(folder.path(), 1, &headroom).write_at(&zeros, 0).is_err() && headroom.is_held());
        let twice = file(folder.path(), 2, &headroom);
        let failed = twice.write_at(&parts, 0).expect_err("still no space");
        assert!(failed.is_no_space() && !headroom.is_held(), "{failed}");
        headroom.take().expect("room for 1 MiB");
        let once = file(folder.path(), 1, &headroom);
        once.write_at(&parts, 0).expect("in the headroom");
        let mut found = [0; 5];
        assert_eq!((once.read_at(&mut found, 0).expect("reads"), &found), (5, b"frame"));
    }
}
