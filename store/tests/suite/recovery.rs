//! Recovery truncates a torn tail, but never modifies a corrupt log.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use mq_store::fs::{CrashingFs, File, FileSystem, OpenMode};
use mq_store::{CommitLogConfig, EntryId, Intent, LogOffset, PlacedEntry, StoreError};

use crate::support::{
    self, GROUP, OpenLog, append, config, entry, open, open_with, read_all, segment, truncate,
};

/// A body length that needs no padding, so that every byte of the log is verified.
const BODY: usize = 104;
const FRAME: u64 = 72 + BODY as u64;

/// Writes and syncs batches of three entries.
fn written(batches: u64) -> (CrashingFs, Vec<PlacedEntry>) {
    let fs = CrashingFs::new();
    let OpenLog { log, .. } = open(Arc::new(fs.clone())).expect("opens");
    for batch in 0..batches {
        append(&log, (0..3).map(|at| entry(1, batch * 3 + at, BODY)).collect()).expect("appends");
    }
    let all = read_all(&log).expect("reads");
    log.stop();
    (fs.kill(), all)
}

fn file(fs: &CrashingFs, path: &Path) -> Arc<dyn File> {
    fs.open(path, OpenMode::ReadWrite).expect("the file exists")
}

fn bytes(fs: &CrashingFs, path: &Path) -> Vec<u8> {
    let file = file(fs, path);
    let mut bytes = vec![0; file.len().expect("has a length") as usize];
    file.read_at(&mut bytes, 0).expect("reads");
    bytes
}

fn zero(fs: &CrashingFs, path: &Path, from: u64, to: u64) {
    let zeros = vec![0; (to - from) as usize];
    file(fs, path).write_at(&[IoSlice::new(&zeros)], from).expect("writes");
}

fn reopen(fs: &CrashingFs) -> Result<OpenLog, StoreError> {
    open(Arc::new(fs.clone()))
}

/// Asserts that the log recovers the first `kept` entries, accepts an append and reopens.
fn assert_recovers(fs: &CrashingFs, all: &[PlacedEntry], kept: usize, context: &str) {
    let OpenLog { log, report, .. } = reopen(fs).unwrap_or_else(|e| panic!("{context}: {e}"));
    assert_eq!(read_all(&log).expect("reads"), all[..kept], "{context}");
    assert_eq!(report.frames, kept as u64, "{context}");
    append(&log, vec![entry(9, kept as u64, 5)]).expect("continues");
    log.stop();
    let restarted = fs.kill().power_cut(1);
    let OpenLog { log, report, .. } = reopen(&restarted).unwrap_or_else(|e| panic!("{context}, again: {e}"));
    assert_eq!(log.last(), Some(EntryId::new(9, kept as u64)), "{context}");
    assert_eq!(report.torn_bytes, 0, "{context}: the torn tail was zeroed the first time");
}

fn assert_corrupt(fs: &CrashingFs, context: &str) {
    let rejected = reopen(fs).map(|open| open.log.last());
    assert!(
        matches!(rejected, Err(StoreError::Corrupt { .. } | StoreError::Damaged { .. })),
        "{context}: {rejected:?}"
    );
}

#[test]
fn torn_last_batch_recovers_its_complete_frames() {
    let (fs, all) = written(3);
    let path = segment(0);
    let start = all[6].offset.0;
    let end = start + 3 * FRAME;
    for at in start..end {
        let intact = 6 + ((at - start) / FRAME) as usize;
        let short = fs.fork();
        file(&short, &path).set_len(at).expect("truncate");
        assert_recovers(&short, &all, intact, &format!("file truncated to {at} bytes"));
        let zeroed = fs.fork();
        zero(&zeroed, &path, at, end);
        assert_recovers(&zeroed, &all, intact, &format!("zeros from {at}"));
    }
}

#[test]
fn lost_sector_truncates_the_rest_of_the_last_batch() {
    let (fs, all) = written(3);
    let start = all[6].offset.0;
    for sector in start / 512 + 1..=(start + 3 * FRAME - 1) / 512 {
        let lost = fs.fork();
        zero(&lost, &segment(0), sector * 512, (sector + 1) * 512);
        let intact = 6 + ((sector * 512 - start) / FRAME) as usize;
        assert_recovers(&lost, &all, intact, &format!("sector {sector} lost"));
    }
}

#[test]
fn a_flipped_bit_before_the_last_batch_is_corruption_and_nothing_is_touched() {
    let (fs, all) = written(3);
    let path = segment(0);
    for bit in 0..all[6].offset.0 * 8 {
        let flipped = fs.fork();
        flipped.flip_bit(&path, bit / 8, (bit % 8) as u8);
        let before = bytes(&flipped, &path);
        assert_corrupt(&flipped, &format!("bit {bit}"));
        assert_eq!(bytes(&flipped.kill(), &path), before, "bit {bit}: the file was changed");
    }
}

#[test]
fn corruption_names_file_offset_expected_and_found() {
    let (fs, all) = written(3);
    fs.flip_bit(&segment(0), all[2].offset.0 + 80, 3);
    match reopen(&fs).map(|_| ()) {
        Err(StoreError::Damaged { path, from, to, chain_before, chain_after, expected, found }) => {
            assert_eq!((path, from, to), (segment(0), all[2].offset, all[3].offset));
            assert_eq!((chain_before, chain_after), (all[1].head_crc, all[2].head_crc));
            assert!(expected.contains(&format!("body_crc {:08x}", all[2].entry.body_crc)), "{expected}");
            assert!(found.contains("a later batch at"), "{found}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_flipped_bit_in_the_last_batch_is_a_torn_tail_unless_a_checkpoint_covers_it() {
    let (fs, all) = written(3);
    for (at, intact) in [(6, 6), (7, 7), (8, 8)] {
        for byte in [2, 30, 100] {
            let flipped = fs.fork();
            flipped.flip_bit(&segment(0), all[at].offset.0 + byte, 1);
            let covered = flipped.fork();
            assert_recovers(&flipped, &all, intact, &format!("byte {byte} of entry {at}"));
            if byte < 72 {
                let id = Some(all[at].entry.id());
                let rejected = open_with(Arc::new(covered), Path::new(GROUP), config(), id).map(|_| ());
                assert!(matches!(rejected, Err(StoreError::Corrupt { .. })), "{rejected:?}");
            }
        }
    }
}

#[test]
fn a_later_segment_makes_any_failure_before_it_corruption() {
    let (fs, all) = written(12);
    let rolled = all.iter().position(|e| e.offset.0 >= 4096).expect("a second segment");
    let last_of_first = rolled - 1;
    let flipped = fs.fork();
    flipped.flip_bit(&segment(0), all[last_of_first].offset.0 + 90, 0);
    assert_corrupt(&flipped, "last frame of the first segment");
    let missing = fs.fork();
    missing.remove_file(&segment(0)).expect("removes");
    assert_corrupt(&missing, "the oldest segment is missing");
    let hole = written(24).0;
    hole.remove_file(&segment(4096)).expect("removes");
    assert_corrupt(&hole, "a segment in the middle is missing");
}

#[test]
fn segments_without_a_valid_first_frame_are_deleted() {
    let (fs, all) = written(3);
    let empty = fs.fork();
    empty.open(&segment(4096), OpenMode::CreateNew).expect("creates");
    assert_recovers(&empty, &all, 9, "an empty next segment");
    // The next segment's first batch lost its first frame. It was never acknowledged, so it is removed.
    let (fs, all) = written(12);
    let rolled = all.iter().position(|e| e.offset.0 >= 4096).expect("a second segment");
    let batch_end = rolled.next_multiple_of(3);
    let torn = fs.fork();
    let path = segment(4096);
    file(&torn, &path).set_len((batch_end - rolled) as u64 * FRAME).expect("truncate");
    zero(&torn, &path, 0, 72);
    let OpenLog { log, .. } = reopen(&torn).expect("opens");
    assert_eq!(log.last(), Some(all[rolled - 1].entry.id()));
    assert!(!torn.exists(&path).expect("stat"));
    // A later batch shows that it was acknowledged.
    let corrupted = fs.fork();
    zero(&corrupted, &path, 0, 8);
    assert_corrupt(&corrupted, "first frame of a segment with later batches");
}

#[test]
fn a_log_that_ends_below_its_checkpoint_is_corruption() {
    let (fs, all) = written(2);
    let above = Some(EntryId::new(1, 6));
    let rejected = open_with(Arc::new(fs.clone()), Path::new(GROUP), config(), above).map(|_| ());
    assert!(matches!(rejected, Err(StoreError::Corrupt { .. })), "{rejected:?}");
    let at = Some(all[5].entry.id());
    open_with(Arc::new(fs.clone()), Path::new(GROUP), config(), at).expect("opens");
    fs.remove_file(&segment(0)).expect("removes");
    let rejected = open_with(Arc::new(fs), Path::new(GROUP), config(), at).map(|_| ());
    assert!(matches!(rejected, Err(StoreError::Corrupt { .. })), "{rejected:?}");
}

#[test]
fn bodies_below_the_checkpoint_are_checked_when_they_are_read() {
    let (fs, all) = written(3);
    fs.flip_bit(&segment(0), all[1].offset.0 + 90, 0);
    let at = Some(all[8].entry.id());
    let OpenLog { log, .. } = open_with(Arc::new(fs), Path::new(GROUP), config(), at).expect("opens");
    let index = |at: usize| all[at].entry.index;
    assert_eq!(log.read(index(0), index(1), 1).expect("reads"), all[..1]);
    let rejected = log.read(index(1), index(2), 1);
    assert!(matches!(rejected, Err(StoreError::Damaged { .. })), "{rejected:?}");
}

#[test]
fn interrupted_truncation_is_finished_and_stale_intent_is_cleared() {
    let (fs, all) = written(12);
    let (cut, first) = (all[4].offset, all[4].offset);
    let intent =
        |head_crc| Some(Intent::Truncate { cut, first, old_end: LogOffset(12 * 3 * FRAME), head_crc });
    for (head_crc, kept) in [(all[4].head_crc, 4), (all[4].head_crc ^ 1, 36)] {
        let fs = fs.fork();
        let files = mq_store::GroupFiles::open(Arc::new(fs.clone()), Path::new(GROUP)).expect("opens");
        files.update_meta(|meta| meta.intent = intent(head_crc)).expect("saves");
        drop(files);
        let OpenLog { log, files, report } = reopen(&fs).expect("opens");
        assert!(report.finished_truncation);
        assert_eq!(files.meta().and_then(|m| m.intent), None);
        assert_eq!(read_all(&log).expect("reads"), all[..kept]);
    }
}

#[test]
fn foreign_file_is_ignored() {
    let (fs, all) = written(2);
    let foreign = Path::new(GROUP).join("commitlog").join("notes.txt");
    fs.open(&foreign, OpenMode::CreateNew).expect("creates");
    assert_recovers(&fs, &all, 6, "a foreign file in the directory");
    assert!(fs.kill().exists(&foreign).expect("stat"));
}

#[test]
fn recovery_reads_a_large_log_through_its_window() {
    let fs = CrashingFs::new();
    let large = CommitLogConfig {
        segment_size: 4 << 20,
        frame_limit: 1 << 20,
        write_batch_bytes: 8 << 20,
        ..CommitLogConfig { chain_start: support::CHAIN_START, ..CommitLogConfig::default() }
    };
    let open = |fs: &CrashingFs, checkpoint| {
        open_with(Arc::new(fs.clone()), Path::new(GROUP), large.clone(), checkpoint).expect("opens")
    };
    let OpenLog { log, .. } = open(&fs, None);
    let sizes = [10, 300_000, 900_000, 0, 262_144 - 72, 500_000, 7, 1_000_000, 100];
    let entries = sizes.iter().enumerate().map(|(at, len)| entry(1, at as u64, *len)).collect();
    append(&log, entries).expect("appends");
    append(&log, (9..2000).map(|at| entry(1, at, 1000)).collect()).expect("appends");
    truncate(&log, Some(1900)).expect("truncates");
    let before = read_all(&log).expect("reads");
    log.stop();
    for checkpoint in [None, Some(EntryId::new(1, 1500))] {
        let fs = fs.fork();
        let reopened = open(&fs, checkpoint);
        assert_eq!(reopened.report.frames, 1901);
        assert!(read_all(&reopened.log).expect("reads") == before);
    }
}
