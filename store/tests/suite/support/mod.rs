//! Shared helpers for the log's tests.

pub mod history;
pub mod model;
pub mod stopping_fs;

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mq_store::{
    AppendEntry, CommitLog, CommitLogConfig, EntryId, FileSystem, FlushCallback, FrameKind, GroupFiles,
    LogEntry, LogIndex, PlacedEntry, RecoveryReport, Result, StoreError,
};

pub const GROUP: &str = "/data/group";
pub const CHAIN_START: u32 = 0x00C0_FFEE;

/// Uses small segments, so that a few entries fill one.
pub fn config() -> CommitLogConfig {
    CommitLogConfig {
        segment_size: 4096,
        frame_limit: 2048,
        ring_bytes: 1024,
        write_batch_bytes: 4096,
        zero_ahead_bytes: 0,
        open_segments: 2,
        chain_start: CHAIN_START,
    }
}

pub struct OpenLog {
    pub log: CommitLog,
    pub files: Arc<GroupFiles>,
    pub report: RecoveryReport,
}

pub fn open(fs: Arc<dyn FileSystem>) -> Result<OpenLog> {
    open_with(fs, Path::new(GROUP), config(), None)
}

pub fn open_with(
    fs: Arc<dyn FileSystem>,
    dir: &Path,
    config: CommitLogConfig,
    checkpointed: Option<EntryId>,
) -> Result<OpenLog> {
    let files = Arc::new(GroupFiles::open(fs, dir)?);
    let (log, report) = CommitLog::open(Arc::clone(&files), config, checkpointed)?;
    Ok(OpenLog { log, files, report })
}

/// Returns an entry whose body encodes its id.
pub fn entry(term: u64, index: u64, body_len: usize) -> AppendEntry {
    let body: Vec<u8> = (0..body_len)
        .map(|at| (term.wrapping_mul(31) ^ index.wrapping_mul(7) ^ at as u64) as u8 | 1)
        .collect();
    let mut entry = LogEntry::new(FrameKind::Items, EntryId::new(term, index), Bytes::from(body));
    (entry.count, entry.store_time, entry.lease_time) = (1, 1_000 + index, index);
    AppendEntry { entry, expected_head_crc: None }
}

/// Submits an operation and waits for its callback.
pub fn wait(submit: impl FnOnce(FlushCallback) -> Result<()>) -> Result<()> {
    let (done, notified) = mpsc::channel();
    submit(Box::new(move |result| {
        let _ = done.send(result);
    }))?;
    notified.recv_timeout(mq_timing::DEADLINE).expect("the callback runs")
}

pub fn wait_until(context: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + mq_timing::DEADLINE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out: {context}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub fn append(log: &CommitLog, entries: Vec<AppendEntry>) -> Result<()> {
    wait(|done| log.append(entries, done))
}

pub fn truncate(log: &CommitLog, last: Option<u64>) -> Result<()> {
    wait(|done| {
        log.truncate_after(last.map(LogIndex), done);
        Ok(())
    })
}

/// Reads all entries in small batches.
pub fn read_all(log: &CommitLog) -> Result<Vec<PlacedEntry>> {
    let Some(first) = log.first() else { return Ok(Vec::new()) };
    let end = LogIndex(log.last().ok_or(StoreError::Stopped)?.index.0 + 1);
    let mut all: Vec<PlacedEntry> = Vec::new();
    let mut from = first.index;
    while from < end {
        let entries = log.read(from, end, 700)?;
        from = LogIndex(from.0 + entries.len() as u64);
        all.extend(entries);
    }
    Ok(all)
}

pub fn segment(base: u64) -> PathBuf {
    Path::new(GROUP).join("commitlog").join(format!("{base:020}"))
}

/// Prints the seed if the test panics.
pub struct SeedGuard(pub u64, pub &'static str);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "failed with seed {}; rerun with RAFTMQ_SEED={} cargo test -p mq-store {}",
                self.0, self.0, self.1
            );
        }
    }
}

/// Returns `0..count`, or only the seed in `RAFTMQ_SEED` if set.
pub fn seeds(count: u64) -> Vec<u64> {
    match std::env::var("RAFTMQ_SEED") {
        Ok(seed) => vec![seed.parse().expect("RAFTMQ_SEED is a number")],
        Err(_) => (0..count).collect(),
    }
}
