//! Read-only memory maps of files that never change.
//!
//! Touching a mapped page that the disk cannot read raises SIGBUS. Every read therefore first asks the kernel to load its
//! pages with `MADV_POPULATE_READ`, which returns an error instead.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use memmap2::{Advice, Mmap};

use super::File;
use crate::StoreError;
use crate::error::Result;

/// Linux allows a process 65,530 mappings by default, and the allocator needs some of them.
const MAPS_MAX: usize = 8_192;

static MAPS: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug)]
pub(super) struct MappedFile {
    map: Mmap,
    path: PathBuf,
}

impl MappedFile {
    /// Returns `None` if the file cannot be mapped safely, as before Linux 5.14, or too many are mapped.
    pub(super) fn new(file: &std::fs::File, path: &Path) -> Option<Self> {
        // SAFETY: the store replaces these files by renaming and never writes to them, and the data directory is locked.
        #[expect(unsafe_code, reason = "mapping a file is unsafe")]
        let map = unsafe { Mmap::map(file) }.ok()?;
        let below_limit = MAPS.fetch_add(1, Ordering::Relaxed) < MAPS_MAX;
        let mapped = Self { map, path: path.to_path_buf() };
        let usable = below_limit
            && mapped.map.advise(Advice::Random).is_ok()
            && mapped.map.advise_range(Advice::PopulateRead, 0, mapped.map.len().min(1)).is_ok();
        usable.then_some(mapped)
    }

    fn read_only(&self, operation: &'static str) -> Result<()> {
        Err(StoreError::io(operation, &self.path, io::ErrorKind::Unsupported.into()))
    }
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        MAPS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl File for MappedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(self.map.len());
        let len = buf.len().min(self.map.len() - start);
        if len > 0 {
            let loaded = self.map.advise_range(Advice::PopulateRead, start, len);
            // The kernel reports an unreadable page as a bad address.
            loaded.map_err(|_| StoreError::io("pread", &self.path, rustix::io::Errno::IO.into()))?;
            buf[..len].copy_from_slice(&self.map[start..start + len]);
        }
        Ok(len)
    }

    fn write_at(&self, _: &[IoSlice<'_>], _: u64) -> Result<()> {
        self.read_only("write")
    }

    fn sync_data(&self) -> Result<()> {
        self.read_only("fdatasync")
    }

    fn sync_all(&self) -> Result<()> {
        self.read_only("fsync")
    }

    fn set_len(&self, _: u64) -> Result<()> {
        self.read_only("ftruncate")
    }

    fn len(&self) -> Result<u64> {
        Ok(self.map.len() as u64)
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use crate::fs::{FileSystem, OpenMode, OsFileSystem};

    #[test]
    fn a_page_that_cannot_be_loaded_is_an_error_and_not_a_signal() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let file = OsFileSystem.open(&path, OpenMode::CreateNew).expect("creates");
        file.write_at(&[IoSlice::new(&vec![7; 200_000])], 0).expect("writes");
        let mapped = OsFileSystem.map(&path).expect("Linux 5.14 or later");
        let mut bytes = [0; 8];
        assert_eq!(mapped.read_at(&mut bytes, 199_995).expect("reads"), 5);
        assert_eq!(bytes, [7, 7, 7, 7, 7, 0, 0, 0]);
        assert_eq!(mapped.read_at(&mut bytes, 300_000).expect("reads"), 0);

        file.set_len(100).expect("truncates");
        assert!(mapped.read_at(&mut bytes, 150_000).is_err_and(|error| error.is_unreadable()));
    }
}
