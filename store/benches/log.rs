//! Log benchmarks: `cargo bench -p mq-store --bench log -- DIR [MIB]`. DIR is on the file system to measure.
//!
//! 1. Sequential synced appends of 4, 16 and 256 KiB, alternating without and with zeroing ahead. Prints p50
//!    and p99 latency in microseconds, and MiB/s.
//! 2. Sequential reads of 1 KiB items evicted from the tail ring, alternating non-blocking and blocking reads
//!    (excluding the thread handoff that a server needs for the latter). Prints nanoseconds per item.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::error::Error;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use bytes::Bytes;
use mq_store::{
    AppendEntry, BodyBuilder, CommitLog, CommitLogConfig, EncodedItem, EntryId, FrameKind, GroupFiles,
    LogEntry, LogIndex, LogOffset, OsFileSystem,
};

/// Appends `total` bytes in entries of `len` and returns each append's latency in microseconds.
fn append_all(
    dir: &Path,
    zero_ahead_bytes: u64,
    len: usize,
    total: usize,
) -> Result<Vec<u64>, Box<dyn Error>> {
    let files = Arc::new(GroupFiles::open(Arc::new(OsFileSystem), dir)?);
    let config = CommitLogConfig { zero_ahead_bytes, ..CommitLogConfig::default() };
    let (log, _) = CommitLog::open(files, config, None)?;
    let body = Bytes::from(vec![0x5A; len]);
    let (done, completions) = mpsc::channel();
    let mut times = Vec::new();
    for index in 0..(total / len) as u64 {
        let entry = LogEntry::new(FrameKind::Items, EntryId::new(1, index), body.clone());
        let done = done.clone();
        let started = Instant::now();
        let callback = Box::new(move |result| {
            let _ = done.send(result);
        });
        log.append(vec![AppendEntry { entry, expected_head_crc: None }], callback)?;
        completions.recv()??;
        times.push(started.elapsed().as_micros() as u64);
    }
    log.stop();
    Ok(times)
}

/// Appends frames of 64 items of 1 KiB and returns the offsets of the items' bodies.
fn items(log: &CommitLog, frames: u64) -> Result<Vec<LogOffset>, Box<dyn Error>> {
    let (done, completions) = mpsc::channel();
    let mut offsets = Vec::new();
    for index in 0..frames {
        let mut body = BodyBuilder::new();
        for _ in 0..64 {
            body.push(&EncodedItem::new(1, 0, 1, &[&[0x5A; 1024]]));
        }
        let frame = body.finish();
        let mut entry = LogEntry::new(FrameKind::Items, EntryId::new(1, index), frame.body);
        entry.count = frame.count;
        let done = done.clone();
        let callback = Box::new(move |result| {
            let _ = done.send(result);
        });
        log.append(vec![AppendEntry { entry, expected_head_crc: None }], callback)?;
        completions.recv()??;
        let placed = log.read(LogIndex(index), LogIndex(index + 1), usize::MAX / 2)?;
        for item in mq_store::items(&placed[0].entry.body) {
            offsets.push(LogOffset(placed[0].offset.0 + u64::from(item?.position) + 16));
        }
    }
    Ok(offsets)
}

fn read_all(dir: &str) -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir_in(dir)?;
    let files = Arc::new(GroupFiles::open(Arc::new(OsFileSystem), directory.path())?);
    let config = CommitLogConfig { ring_bytes: 1 << 20, ..CommitLogConfig::default() };
    let (log, _) = CommitLog::open(files, config, None)?;
    let mut offsets = items(&log, 600)?;
    offsets.truncate(offsets.len() - 64 * 20);
    println!("1 KiB reads outside the ring | ns/item");
    for _ in 0..2 {
        let started = Instant::now();
        let hot = offsets.iter().filter(|offset| log.read_item_hot(**offset).is_some()).count();
        let each = started.elapsed().as_nanos() as usize / offsets.len();
        println!("non-blocking    ({hot} of {})   | {each}", offsets.len());
        let started = Instant::now();
        for offset in &offsets {
            log.read_item(*offset)?;
        }
        println!(
            "blocking                       | {}",
            started.elapsed().as_nanos() as usize / offsets.len()
        );
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1).filter(|arg| arg != "--bench");
    let dir = args.next().ok_or("usage: log DIR [MIB]")?;
    let total = args.next().map_or(Ok(128), |mib| mib.parse::<usize>())? << 20;
    println!("zero-ahead  | entry KiB | p50 us | p99 us | MiB/s");
    for len in [4 << 10, 16 << 10, 256 << 10] {
        // Write fewer bytes with small entries, so that each case takes a few seconds.
        let total = total.min(len * 8192);
        for (name, ahead) in [("no", 0), ("yes", 4 << 20), ("no", 0), ("yes", 4 << 20)] {
            let directory = tempfile::tempdir_in(&dir)?;
            let mut times = append_all(directory.path(), ahead, len, total)?;
            let all: u64 = times.iter().sum();
            times.sort_unstable();
            let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
            let rate = total as f64 / (1 << 20) as f64 / (all as f64 / 1e6);
            println!("{name:11} | {:9} | {:6} | {:6} | {rate:.0}", len >> 10, at(0.5), at(0.99));
        }
    }
    read_all(&dir)
}
