//! Per-process disks that can lose power, freeze, fail and fill up. Each is an in-memory ext4 image,
//! loop-mounted with a long commit interval.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::tool;

/// `_IOR('X', 125, __u32)`: the ext4 shutdown ioctl.
const SHUTDOWN: rustix::ioctl::Opcode = 0x8004_587d;
/// Shutdown flag that skips the journal flush, so unsynced data is lost.
const NO_LOG_FLUSH: u32 = 2;
/// How long to retry `umount` while killed processes still hold files open.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of an atomic disk write.
pub const SECTOR: usize = 512;

/// A background write that tests whether a disk is frozen.
#[derive(Debug)]
pub struct ProbeWrite {
    thread: std::thread::JoinHandle<()>,
    done: Arc<AtomicBool>,
}

impl ProbeWrite {
    /// Returns whether the write has finished.
    pub fn done(&self) -> bool {
        self.done.load(Ordering::Acquire)
    }

    /// Waits for the write to finish.
    pub fn finish(self) {
        // Only the duration matters, not the result.
        let _ = self.thread.join();
    }
}

/// The contents of every file on a disk, by path relative to the mount point.
pub type DiskContents = BTreeMap<PathBuf, Vec<u8>>;

/// A mounted disk image.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount: PathBuf,
    frozen: AtomicBool,
}

impl Disk {
    /// Creates an image of `mib` MiB without reserved blocks and mounts it at a new directory.
    pub fn create(image: &Path, mount: &Path, mib: u64) -> anyhow::Result<Self> {
        let file = File::create_new(image).with_context(|| image.display().to_string())?;
        file.set_len(mib << 20).context("size of the image")?;
        let name = image.display().to_string();
        tool("mkfs.ext4", &["-q", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0", &name])?;
        std::fs::create_dir_all(mount).with_context(|| mount.display().to_string())?;
        let disk = Self { image: image.to_owned(), mount: mount.to_owned(), frozen: AtomicBool::new(false) };
        disk.mount()?;
        std::fs::remove_dir(mount.join("lost+found")).context("lost+found")?;
        tool("sync", &["--file-system", &mount.display().to_string()])?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn dir(&self) -> &Path {
        &self.mount
    }

    fn mount(&self) -> anyhow::Result<()> {
        // Report sync errors to the process instead of stopping the file system.
        let options = "loop,commit=300,errors=continue";
        let (image, mount) = (self.image.display().to_string(), self.mount.display().to_string());
        tool("mount", &["-t", "ext4", "-o", options, &image, &mount]).map(drop)
    }

    /// Shuts the file system down immediately. Unsynced data is lost and further access fails.
    pub fn shut_down(&self) -> anyhow::Result<()> {
        let dir = File::open(&self.mount).with_context(|| self.mount.display().to_string())?;
        #[expect(unsafe_code, reason = "this ioctl has no safe wrapper")]
        // SAFETY: this opcode reads one u32 through the pointer, which is what Setter passes.
        let result =
            unsafe { rustix::ioctl::ioctl(&dir, rustix::ioctl::Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) };
        result.with_context(|| format!("shutdown of {}", self.mount.display()))
    }

    /// Remounts the disk after [`Self::shut_down`]. No process may have it open.
    pub fn remount(&self) -> anyhow::Result<()> {
        // The last thread of a killed process closes its files a moment after the process is gone.
        let end = Instant::now() + UNMOUNT_TIMEOUT;
        while let Err(problem) = tool("umount", &[&self.mount]) {
            if Instant::now() > end {
                return Err(problem);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.mount()
    }

    /// Blocks all writes until [`Self::thaw`]. A process blocked in a write cannot be killed until then.
    pub fn freeze(&self) -> anyhow::Result<()> {
        tool("fsfreeze", &["--freeze", &self.mount.display().to_string()])?;
        self.frozen.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Unblocks writes if the disk is frozen.
    pub fn thaw(&self) -> anyhow::Result<()> {
        if !self.frozen.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        tool("fsfreeze", &["--unfreeze", &self.mount.display().to_string()]).map(drop)
    }

    /// Creates a ballast file that occupies all free space except `leave_mib` MiB.
    pub fn fill(&self, leave_mib: u64) -> anyhow::Result<()> {
        let status = rustix::fs::statvfs(&self.mount).context("free space")?;
        let free = status.f_bavail * status.f_frsize;
        let take = free.saturating_sub(leave_mib << 20);
        ensure!(take > 0, "only {free} bytes are free on {}", self.mount.display());
        let file = File::create_new(self.ballast()).context("ballast")?;
        // Allocate in steps, because metadata takes an unknown share of the space.
        for offset in (0..take).step_by(1 << 20) {
            let step = (take - offset).min(1 << 20);
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), offset, step) {
                Err(rustix::io::Errno::NOSPC) => break,
                other => other.context("ballast")?,
            }
        }
        Ok(())
    }

    /// Durably deletes all files. No process may have the disk open.
    pub fn wipe(&self) -> anyhow::Result<()> {
        for entry in std::fs::read_dir(&self.mount).with_context(|| self.mount.display().to_string())? {
            let path = entry?.path();
            let removed =
                if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            removed.with_context(|| path.display().to_string())?;
        }
        tool("sync", &["--file-system", &self.mount.display().to_string()]).map(drop)
    }

    /// Deletes the ballast file created by [`Self::fill`], if any.
    pub fn remove_ballast(&self) -> anyhow::Result<()> {
        match std::fs::remove_file(self.ballast()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error).context("ballast"),
            _ => Ok(()),
        }
    }

    /// Returns the disk usage in percent.
    pub fn used_percent(&self) -> anyhow::Result<u64> {
        let status = rustix::fs::statvfs(&self.mount).context("free space")?;
        Ok(100 - status.f_bavail * 100 / status.f_blocks.max(1))
    }

    /// Probes for a frozen disk with a small write, on a separate thread because it may block.
    pub fn begin_write(&self) -> ProbeWrite {
        let (path, done) = (self.mount.join(".probe"), Arc::new(AtomicBool::new(false)));
        let finished = Arc::clone(&done);
        let thread = std::thread::spawn(move || {
            let _ = std::fs::create_dir(&path);
            let _ = std::fs::remove_dir(&path);
            finished.store(true, Ordering::Release);
        });
        ProbeWrite { thread, done }
    }

    fn ballast(&self) -> PathBuf {
        self.mount.join(".ballast")
    }

    /// Reads all files except those that only reserve space.
    pub fn view(&self) -> anyhow::Result<DiskContents> {
        let mut view = DiskContents::new();
        collect(&self.mount, &self.mount, &mut view)?;
        Ok(view)
    }

    /// Simulates torn writes by restoring a random subset of the lost sectors of surviving files. A file that
    /// had grown ends at its last restored sector. Returns the number restored.
    pub fn tear(&self, before: &DiskContents, random: &mut ChaCha8Rng) -> anyhow::Result<usize> {
        let now = self.view()?;
        let mut restored = 0;
        for (path, old) in before {
            let Some(new) = now.get(path) else { continue };
            let lost = (0..old.len()).step_by(SECTOR).filter(|offset| {
                let sector = *offset..(offset + SECTOR).min(old.len());
                new.get(sector.clone()).is_none_or(|kept| *kept != old[sector])
            });
            let chosen: Vec<usize> = lost.filter(|_| random.random_bool(0.5)).collect();
            if chosen.is_empty() {
                continue;
            }
            let file = File::options().write(true).open(self.mount.join(path))?;
            for offset in &chosen {
                file.write_all_at(&old[*offset..(offset + SECTOR).min(old.len())], *offset as u64)?;
            }
            file.sync_all()?;
            restored += chosen.len();
        }
        Ok(restored)
    }
}

/// Like [`lost_bytes`], but only for paths that have `dir` as a component.
pub fn lost_bytes_under(dir: &str, before: &DiskContents, after: &DiskContents) -> u64 {
    let inside = before.iter().filter(|(path, _)| path.iter().any(|name| name == dir));
    inside.map(|(path, old)| lost_bytes_in_file(old, after.get(path))).sum()
}

/// Counts the bytes of `before` that are changed or missing in `after`.
pub fn lost_bytes(before: &DiskContents, after: &DiskContents) -> u64 {
    before.iter().map(|(path, old)| lost_bytes_in_file(old, after.get(path))).sum()
}

/// Counts the bytes of `old` that are changed or missing in `new`, which is `None` for a deleted file.
fn lost_bytes_in_file(old: &[u8], new: Option<&Vec<u8>>) -> u64 {
    const BLOCK: usize = 4096;
    let new = new.map_or(&[][..], Vec::as_slice);
    // Almost all blocks are equal, and comparing a whole segment byte by byte takes seconds in a debug build.
    let changed = old.chunks(BLOCK).zip(new.chunks(BLOCK)).filter(|(old, new)| old != new);
    let differing =
        changed.flat_map(|(old, new)| old.iter().zip(new)).filter(|(old, new)| old != new).count();
    (differing + old.len().saturating_sub(new.len())) as u64
}

fn collect(root: &Path, dir: &Path, view: &mut DiskContents) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() {
            collect(root, &path, view)?;
        } else if path.is_file() && !path.ends_with("headroom") && !path.ends_with(".ballast") {
            // Sparse files may be large, but the image size bounds them.
            let bytes = std::fs::read(&path).with_context(|| path.display().to_string())?;
            view.insert(path.strip_prefix(root).context("below the root")?.to_owned(), bytes);
        }
    }
    Ok(())
}

#[doc(hidden)]
pub use self::{DiskContents as View, ProbeWrite as Write, lost_bytes_under as lost_below};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_bytes_counts_changed_shortened_and_missing_files() {
        let view = |files: &[(&str, &[u8])]| -> DiskContents {
            files.iter().map(|(path, bytes)| (PathBuf::from(path), bytes.to_vec())).collect()
        };
        let before = view(&[("a", b"abcd"), ("b", b"xy"), ("c", b"zzz")]);
        assert_eq!(lost_bytes(&before, &before), 0);
        let after = view(&[("a", b"abXd"), ("b", b"x"), ("new", b"12345")]);
        assert_eq!(lost_bytes(&before, &after), 1 + 1 + 3);
        let before = view(&[("g/log/a", b"abcd"), ("g/log", b"xy"), ("g/state/log2/c", b"zzz")]);
        assert_eq!(lost_bytes_under("log", &before, &DiskContents::new()), 4 + 2);
    }
}
