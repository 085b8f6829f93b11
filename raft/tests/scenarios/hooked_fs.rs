//! A file system wrapper with hooks that delay or fail syncs and fail writes.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mq_store::fs::{File, FileSystem, HeldLock, OpenMode};
use mq_store::{OsFileSystem, StoreError};

type Result<T> = std::result::Result<T, StoreError>;

pub trait Hook: Send + Sync + std::fmt::Debug + 'static {
    /// Runs before each file sync, with the number of bytes written since the previous one.
    fn before_sync(&self, _bytes: u64) {}

    /// Runs after each file sync. An error fails the sync.
    fn after_sync(&self, _path: &Path) -> Result<()> {
        Ok(())
    }

    /// Runs before each read of a file.
    fn before_read(&self, _bytes: usize) {}

    /// Runs before a directory is created.
    fn before_create_dir(&self, _path: &Path) {}

    /// Runs before each directory sync. An error fails the sync.
    fn before_sync_dir(&self, _path: &Path) -> Result<()> {
        Ok(())
    }

    /// Runs before each write to a file. An error fails the write.
    fn before_write(&self, _path: &Path) -> Result<()> {
        Ok(())
    }
}

#[derive(Clone, Debug)]
pub struct HookedFs {
    hook: Arc<dyn Hook>,
}

impl HookedFs {
    pub fn layer(hook: Arc<dyn Hook>) -> Arc<dyn FileSystem> {
        Arc::new(Self { hook })
    }
}

#[derive(Debug)]
struct HookedFile {
    file: Arc<dyn File>,
    hook: Arc<dyn Hook>,
    unsynced: AtomicU64,
}

impl HookedFile {
    fn sync(&self, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        self.hook.before_sync(self.unsynced.swap(0, Ordering::Relaxed));
        sync()?;
        self.hook.after_sync(self.file.path())
    }
}

impl File for HookedFile {
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()> {
        self.hook.before_write(self.file.path())?;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        self.unsynced.fetch_add(bytes as u64, Ordering::Relaxed);
        self.file.write_at(parts, offset)
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.hook.before_read(buf.len());
        self.file.read_at(buf, offset)
    }
    fn sync_data(&self) -> Result<()> {
        self.sync(|| self.file.sync_data())
    }
    fn sync_all(&self) -> Result<()> {
        self.sync(|| self.file.sync_all())
    }
    fn set_len(&self, len: u64) -> Result<()> {
        self.file.set_len(len)
    }
    fn len(&self) -> Result<u64> {
        self.file.len()
    }
    fn path(&self) -> &Path {
        self.file.path()
    }
}

impl FileSystem for HookedFs {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let (file, hook) = (OsFileSystem.open(path, mode)?, self.hook.clone());
        Ok(Arc::new(HookedFile { file, hook, unsynced: AtomicU64::new(0) }))
    }
    fn create_dir_all(&self, path: &Path) -> Result<()> {
        self.hook.before_create_dir(path);
        OsFileSystem.create_dir_all(path)
    }
    fn read_dir(&self, path: &Path) -> Result<Vec<String>> {
        OsFileSystem.read_dir(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        OsFileSystem.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> Result<()> {
        OsFileSystem.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> Result<()> {
        OsFileSystem.remove_dir_all(path)
    }
    fn hard_link(&self, from: &Path, to: &Path) -> Result<()> {
        OsFileSystem.hard_link(from, to)
    }
    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        OsFileSystem.copy(from, to)
    }
    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.hook.before_sync_dir(path)?;
        OsFileSystem.sync_dir(path)
    }
    fn exists(&self, path: &Path) -> Result<bool> {
        OsFileSystem.exists(path)
    }
    fn len(&self, path: &Path) -> Result<u64> {
        OsFileSystem.len(path)
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn HeldLock>> {
        OsFileSystem.lock(path)
    }
}
