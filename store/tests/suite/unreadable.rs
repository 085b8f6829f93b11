//! Unreadable blocks (EIO) are treated as repairable corruption, never as a torn tail, and never yield wrong
//! data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mq_store::commit_log::repair;
use mq_store::fs::{CrashingFs, Failure, OpenMode};
use mq_store::{
    CommitLog, CommitLogConfig, CorruptRange, FileSystem, LogIndex, LogOffset, PlacedEntry, StoreError,
};

use crate::support::{self, GROUP, OpenLog, append, config, entry, open_with};

const BLOCK: u64 = 4 << 10;
const ENTRIES: u64 = 48;

fn settings() -> CommitLogConfig {
    let (segment_size, frame_limit) = (64 << 10, 16 << 10);
    CommitLogConfig { segment_size, frame_limit, write_batch_bytes: 16 << 10, ..config() }
}

fn open(fs: &CrashingFs) -> mq_store::Result<OpenLog> {
    open_with(Arc::new(fs.clone()), Path::new(GROUP), settings(), None)
}

/// Creates a log of several segments with one write batch per entry.
fn populate() -> (CrashingFs, Vec<PlacedEntry>) {
    let fs = CrashingFs::new();
    let OpenLog { log, .. } = open(&fs).expect("opens empty");
    for index in 0..ENTRIES {
        append(&log, vec![entry(1, index, 1_000 + 97 * index as usize % 5_000)]).expect("appends");
    }
    let entries = read_all(&log).expect("reads");
    log.stop();
    (fs.kill(), entries)
}

fn read_all(log: &CommitLog) -> mq_store::Result<Vec<PlacedEntry>> {
    (0..ENTRIES).map(|index| Ok(log.read(LogIndex(index), LogIndex(index + 1), 1)?.remove(0))).collect()
}

/// Returns the file, file offset and log offset of every block.
fn blocks(fs: &CrashingFs) -> Vec<(PathBuf, u64, LogOffset)> {
    let dir = Path::new(GROUP).join("commitlog");
    let mut found = Vec::new();
    for name in fs.read_dir(&dir).expect("a directory") {
        let base: u64 = name.parse().expect("a segment");
        let len = fs.len(&dir.join(&name)).expect("a file");
        found.extend(
            (0..len.div_ceil(BLOCK))
                .map(|block| (dir.join(&name), block * BLOCK, LogOffset(base + block * BLOCK))),
        );
    }
    found
}

fn frames(log: &CommitLog, range: &CorruptRange) -> Bytes {
    let (mut next, end) = (range.offset, range.end());
    let mut bytes = BytesMut::new();
    while next < end {
        let Ok(run) = log.read_frames(next, (end.0 - next.0) as usize) else { break };
        if run.start >= end {
            break;
        }
        bytes.extend_from_slice(&run.bytes);
        next = run.next;
    }
    bytes.freeze()
}

fn corrupt_range(error: &StoreError) -> Option<CorruptRange> {
    let StoreError::Damaged { from, to, chain_before, chain_after, .. } = error else { return None };
    let (chain_before, chain_after) = (*chain_before, *chain_after);
    Some(CorruptRange { offset: *from, len: to.0 - from.0, chain_before, chain_after })
}

#[test]
fn unreadable_block_at_startup_is_repaired_or_rejected_without_truncation() {
    let (disk, entries) = populate();
    let OpenLog { log: donor, .. } = open(&disk.fork()).expect("opens");
    let (mut repaired, mut rejected) = (0, 0);
    for (path, byte, at) in blocks(&disk) {
        let context = format!("{} at {byte}", path.display());
        let fs = disk.fork();
        fs.break_block(&path, byte);
        match open(&fs) {
            // The block is past the segment's last frame.
            Ok(opened) => assert_eq!(read_all(&opened.log).expect("readable"), entries, "{context}"),
            Err(error) => match corrupt_range(&error) {
                Some(range) => {
                    let files = mq_store::GroupFiles::open(Arc::new(fs.clone()), Path::new(GROUP));
                    let files = files.expect("opens");
                    repair(&files, &range, &frames(&donor, &range))
                        .unwrap_or_else(|e| panic!("{context}: {e}"));
                    let opened = open(&fs).unwrap_or_else(|e| panic!("{context}: {e}"));
                    assert_eq!(read_all(&opened.log).expect("readable"), entries, "{context}");
                    repaired += 1;
                }
                None => {
                    assert!(error.is_unreadable(), "{context}: {error}");
                    let last = entries.last().expect("entries");
                    assert!(at.0 + BLOCK > last.offset.0, "{context}: only the last frame is unrepairable");
                    rejected += 1;
                }
            },
        }
        fs.repair_blocks();
        let opened = open(&fs).unwrap_or_else(|e| panic!("{context}, readable again: {e}"));
        assert_eq!(read_all(&opened.log).expect("readable"), entries, "{context}, readable again");
    }
    assert!(repaired > 20 && rejected > 0, "{repaired} blocks repaired, {rejected} rejected");
}

#[test]
fn unreadable_block_at_runtime_is_recorded_once_and_repaired() {
    let (disk, entries) = populate();
    let OpenLog { log: donor, .. } = open(&disk.fork()).expect("opens");
    let end = donor.end();
    let mut recorded = 0;
    for (path, byte, at) in blocks(&disk) {
        // The last block belongs to the writer.
        if at.0 + BLOCK >= end.0 {
            continue;
        }
        let context = format!("{} at {byte}", path.display());
        let fs = disk.fork();
        let OpenLog { log, files, .. } = open(&fs).expect("opens");
        fs.break_block(&path, byte);
        for (index, expected) in (0..).zip(&entries) {
            let read = || log.read(LogIndex(index), LogIndex(index + 1), 1);
            match read() {
                Ok(found) => assert_eq!(&found[0], expected, "{context}: entry {index}"),
                Err(error) => {
                    assert!(corrupt_range(&error).is_some(), "{context}: entry {index}: {error}");
                    // A recorded range is not rescanned. The sealer thread may also read.
                    let reads = (0..5).map(|_| {
                        fs.fail(Failure::Read(u64::MAX));
                        assert!(
                            corrupt_range(&read().expect_err("still unreadable")).is_some(),
                            "{context}: entry {index}"
                        );
                        fs.reads()
                    });
                    let fewest = reads.min().expect("five");
                    assert!(fewest <= 2, "{context}: entry {index}: {fewest} reads");
                }
            }
        }
        for range in files.corrupt_ranges() {
            recorded += 1;
            repair(&files, &range, &frames(&donor, &range)).unwrap_or_else(|e| panic!("{context}: {e}"));
        }
        assert_eq!(read_all(&log).unwrap_or_else(|e| panic!("{context}: {e}")), entries, "{context}");
        log.stop();
    }
    assert!(recorded > 20, "{recorded} ranges recorded");
}

#[test]
fn unreadable_or_garbage_last_segment_is_rejected_and_kept() {
    let disk = CrashingFs::new();
    let OpenLog { log, .. } = support::open(Arc::new(disk.clone())).expect("opens empty");
    // Two entries fill a segment.
    for index in 0..4 {
        append(&log, vec![entry(1, index, 1_900)]).expect("appends");
    }
    log.stop();
    let (disk, newest) = (disk.kill(), support::segment(4096));
    let (unreadable, garbage) = (disk.fork(), disk.fork());
    unreadable.break_block(&newest, 0);
    let file = garbage.open(&newest, OpenMode::Create).expect("exists");
    file.write_at(&[std::io::IoSlice::new(&[0xA5; 4096])], 0).expect("written");
    for fs in [unreadable, garbage] {
        let rejected = support::open(Arc::new(fs.clone())).err().expect("two acknowledged entries are gone");
        assert!(rejected.to_string().contains("00000000000000004096"), "{rejected}");
        assert!(fs.exists(&newest).expect("stat"));
    }
}
