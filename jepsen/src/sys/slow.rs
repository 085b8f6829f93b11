//! Throttles the disk write rate of processes with a block I/O cgroup.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

const ROOT: &str = "/sys/fs/cgroup/blkio";
const LIMIT: &str = "blkio.throttle.write_bps_device";

/// A guard that throttles disk writes until dropped.
#[derive(Debug)]
pub struct SlowDisks {
    dir: PathBuf,
    /// Each process and its original cgroup.
    processes: Vec<(i32, PathBuf)>,
}

impl SlowDisks {
    /// Limits the write rate of each process to the file system at its path.
    pub fn set(disks: &[(i32, &Path)], bytes_per_second: u64) -> anyhow::Result<Self> {
        ensure!(Path::new(ROOT).join("cgroup.procs").exists(), "no blkio cgroup at {ROOT}");
        // The pid alone is not unique: it is 1 in every sandbox. A group left by a killed run is reused.
        let namespace = std::fs::metadata("/proc/self/ns/pid").context("/proc/self/ns/pid")?.ino();
        let dir = Path::new(ROOT).join(format!("mqjepsen-{namespace}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        let mut slow = Self { dir, processes: Vec::new() };
        for (pid, disk) in disks {
            let device = std::fs::metadata(disk).with_context(|| disk.display().to_string())?.dev();
            let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
            put(&slow.dir.join(LIMIT), &format!("{major}:{minor} {bytes_per_second}"))?;
            let before = group_of(*pid)?;
            put(&slow.dir.join("cgroup.procs"), &pid.to_string())?;
            slow.processes.push((*pid, before));
        }
        Ok(slow)
    }
}

impl Drop for SlowDisks {
    fn drop(&mut self) {
        for (pid, group) in &self.processes {
            // Fails if the process has exited.
            let _ = put(&group.join("cgroup.procs"), &pid.to_string());
        }
        if let Err(error) = std::fs::remove_dir(&self.dir) {
            eprintln!("{}: {error}", self.dir.display());
        }
    }
}

fn put(file: &Path, text: &str) -> anyhow::Result<()> {
    use std::io::Write;
    let mut open =
        std::fs::OpenOptions::new().write(true).open(file).with_context(|| file.display().to_string())?;
    open.write_all(text.as_bytes()).with_context(|| format!("{text} to {}", file.display()))
}

fn group_of(pid: i32) -> anyhow::Result<PathBuf> {
    let listed = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let below = listed.lines().find_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        controllers.split(',').any(|name| name == "blkio").then_some(path)
    });
    let below = below.with_context(|| format!("process {pid} has no blkio cgroup"))?;
    Ok(Path::new(ROOT).join(below.trim_start_matches('/')))
}
