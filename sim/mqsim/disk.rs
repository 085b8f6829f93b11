//! The timing and the faults of a node's disk.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mq_raft::{CapacityCheck, CapacityExceeded};
use mq_sim::Process;
use mq_store::FileSystem as _;
use mq_store::fs::{CrashingFs, Interceptor, OpenMode};

use crate::node::{DIR, Node};
use crate::random::{below, choose, up_to};

impl Interceptor for Node {
    /// Ends the step, so that anything can happen between two file operations.
    fn before(&self, op: &'static str, path: &Path) {
        if self.handle() != Some(Process::current()) {
            return;
        }
        let is_sync = op.ends_with("sync");
        let stall = self.process.lock().stalled_until.map_or(Duration::ZERO, |until| until - Instant::now());
        std::thread::sleep(if is_sync {
            stall + up_to(self.settings.sync_time)
        } else {
            Duration::from_micros(1)
        });
        if !matches!(op, "open" | "pread" | "stat" | "fstat" | "readdir") {
            let crash_after = self.process.lock().crash_after;
            match crash_after {
                Some((0, end)) => self.end(end),
                Some((left, end)) => self.process.lock().crash_after = Some((left - 1, end)),
                None => {}
            }
        }
        tracing::debug!(target: "disk", "{op} {}", path.display());
    }

    fn failed(&self, op: &'static str, path: &Path) {
        // The sealer stops instead of the process, because sparse indexes are derived data.
        if op.ends_with("sync") && std::thread::current().name() != Some("log-sealer") {
            self.process.lock().failed_sync.get_or_insert((Instant::now(), path.into()));
        }
    }
}

impl CapacityCheck for Node {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        self.append()
    }

    fn append(&self) -> Result<(), CapacityExceeded> {
        let is_full = self.process.lock().full_until.is_some_and(|until| Instant::now() < until);
        CapacityExceeded::unless_free(is_full.into(), 0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Region {
    LastFrame,
    Log,
    Checkpoints,
}

#[derive(Clone)]
pub struct Flip {
    path: PathBuf,
    byte: u64,
    /// After the flip; `None` if the read failed.
    value: Option<u8>,
}

/// Flips a bit of the written data, if there is any.
pub fn corrupt(node: &Node, region: Region) -> Option<()> {
    let fs = node.record.lock().fs.clone();
    let dir = Path::new(DIR).join(if region == Region::Checkpoints { "state" } else { "commitlog" });
    let mut written = files(&fs, dir).into_iter().filter_map(|path| Some((last_written(&fs, &path)?, path)));
    let (byte, path) = match region {
        Region::LastFrame => {
            written.next_back().map(|(last, path)| (last.saturating_sub(below(48)), path))?
        }
        _ => choose(written).map(|(last, path)| (below(last + 1), path))?,
    };
    tracing::info!(node = node.number, path = %path.display(), byte, "flipping a bit");
    fs.flip_bit(&path, byte, below(8) as u8);
    let flip = Flip { value: byte_at(&fs, &path, byte), path, byte };
    let mut record = node.record.lock();
    record.flips.push(flip);
    record.log_corrupted |= region != Region::Checkpoints;
    Some(())
}

/// Counts the disk as intact again if the node has overwritten every flipped bit. A file that is gone proves nothing,
/// because it may have a new name or return after a power cut.
pub fn forget_repaired(node: &Node) {
    let (fs, flips) = {
        let record = node.record.lock();
        (record.fs.clone(), record.flips.clone())
    };
    let is_repaired = |flip: &Flip| {
        byte_at(&fs, &flip.path, flip.byte).zip(flip.value).is_some_and(|(now, flipped)| now != flipped)
    };
    if !flips.is_empty() && flips.iter().all(is_repaired) {
        tracing::info!(node = node.number, "the disk is intact again");
        let mut record = node.record.lock();
        (record.flips, record.log_corrupted) = Default::default();
    }
}

fn byte_at(fs: &CrashingFs, path: &Path, byte: u64) -> Option<u8> {
    let mut value = [0];
    let count = fs.open(path, OpenMode::Read).ok()?.read_at(&mut value, byte).ok()?;
    (count == 1).then_some(value[0])
}

fn files(fs: &CrashingFs, path: PathBuf) -> Vec<PathBuf> {
    match fs.read_dir(&path) {
        Ok(names) => names.into_iter().flat_map(|name| files(fs, path.join(name))).collect(),
        Err(_) => vec![path],
    }
}

fn last_written(fs: &CrashingFs, path: &Path) -> Option<u64> {
    let mut bytes = vec![0; fs.len(path).ok()? as usize];
    fs.open(path, OpenMode::Read).ok()?.read_at(&mut bytes, 0).ok()?;
    bytes.iter().rposition(|byte| *byte != 0).map(|position| position as u64)
}
