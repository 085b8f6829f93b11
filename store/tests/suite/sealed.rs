//! Every sealed segment gets a sparse index, through which its entries can be read.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_store::{CommitLogConfig, LogIndex, OsFileSystem, PlacedEntry};

use crate::support::{self, OpenLog, append, entry, open_with, read_all, truncate, wait_until};

/// Uses segments large enough for several sparse index marks.
fn config() -> CommitLogConfig {
    CommitLogConfig { segment_size: 1 << 20, write_batch_bytes: 1 << 20, ..support::config() }
}

fn open(dir: &Path, checkpointed: Option<mq_store::EntryId>) -> OpenLog {
    open_with(Arc::new(OsFileSystem), dir, config(), checkpointed).expect("opens")
}

/// Appends and returns 3,000 entries of about 1 KiB.
fn filled(dir: &Path) -> Vec<PlacedEntry> {
    let OpenLog { log, .. } = open(dir, None);
    for from in (0..3_000).step_by(500) {
        append(&log, (from..from + 500).map(|i| entry(1, i, 900 + (i % 7) as usize * 30)).collect())
            .expect("appends");
    }
    let all = read_all(&log).expect("reads");
    log.stop();
    all
}

#[test]
fn every_entry_of_sealed_segments_is_read_by_its_index() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let all = filled(dir.path());
    assert_eq!(all.len(), 3_000);
    let OpenLog { log, report, .. } = open(dir.path(), Some(all[2_990].entry.id()));
    assert!(report.skipped >= 2, "{report:?}");
    for (at, expected) in all.iter().enumerate().step_by(13) {
        let from = LogIndex(at as u64);
        for (to, bytes) in [(at + 1, 1), (at + 40, 10_000), (3_000, 100_000)] {
            let read = log.read(from, LogIndex(to as u64), bytes).expect("reads");
            assert!(!read.is_empty() && read.len() <= to - at, "{at}: {}", read.len());
            assert_eq!(read, all[at..at + read.len()], "{at}");
            let size: usize = read.iter().map(|e| e.entry.body.len()).sum();
            assert!(read.len() == 1 || size <= bytes, "{at}: {size} of {bytes}");
        }
        assert_eq!(log.entry_id(from), Some(expected.entry.id()));
    }
}

#[test]
fn truncation_into_a_sealed_segment_keeps_earlier_entries() {
    for keep in [0_u64, 70, 400, 1_100, 1_101, 2_500] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let all = filled(dir.path());
        // Checkpointed entries cannot be truncated, and only they are skipped by recovery.
        let covered = all[2_990].entry.id();
        let OpenLog { log, .. } = open(dir.path(), Some(covered));
        let rejected = truncate(&log, Some(keep)).map_err(|error| error.to_string());
        assert!(rejected.is_err_and(|error| error.contains("checkpoint")));
        drop(log);
        let OpenLog { log, .. } = open(dir.path(), None);
        wait_until("the scanned segments are reduced to sparse indexes", || log.offsets_in_memory() <= 1_500);
        truncate(&log, Some(keep)).expect("truncates");
        append(&log, vec![entry(2, keep + 1, 33)]).expect("appends");
        let kept = read_all(&log).expect("reads");
        assert_eq!(kept[..=keep as usize], all[..=keep as usize]);
        assert_eq!(kept.len() as u64, keep + 2);
        drop(log);
        assert_eq!(read_all(&open(dir.path(), None).log).expect("reads"), kept, "after keeping {keep}");
    }
}

fn open_small(dir: &Path, checkpointed: Option<&PlacedEntry>) -> OpenLog {
    let checkpointed = checkpointed.map(|last| last.entry.id());
    open_with(Arc::new(OsFileSystem), dir, support::config(), checkpointed).expect("opens")
}

fn sparse_index(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("raft/sparse/{:020}.idx", segment * support::config().segment_size))
}

/// Fills small segments with a single append, as on a follower that catches up.
fn append_segments(dir: &Path, count: u64) -> Vec<PlacedEntry> {
    let OpenLog { log, .. } = open_small(dir, None);
    append(&log, (0..2 * count).map(|i| entry(1 + i / 7, i, 1_500)).collect()).expect("appends");
    read_all(&log).expect("reads")
}

/// Restarts with everything checkpointed, and returns the number of scanned segments.
fn scanned_by_restart(dir: &Path, all: &[PlacedEntry]) -> usize {
    let OpenLog { log, report, .. } = open_small(dir, all.last());
    assert_eq!(read_all(&log).expect("reads"), all);
    report.segments - report.skipped
}

#[test]
fn segments_that_end_within_an_append_get_a_sparse_index() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let all = append_segments(dir.path(), 40);
    assert_eq!(scanned_by_restart(dir.path(), &all), 1);
}

#[test]
fn restart_scans_only_the_segments_without_a_sparse_index() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let all = append_segments(dir.path(), 10);
    for segment in [0, 4, 5, 8] {
        std::fs::remove_file(sparse_index(dir.path(), segment)).expect("removes");
    }
    assert_eq!(scanned_by_restart(dir.path(), &all), 5);
}

#[test]
fn one_restart_writes_all_missing_sparse_indexes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let all = append_segments(dir.path(), 150);
    std::fs::remove_dir_all(dir.path().join("raft/sparse")).expect("removes");
    assert_eq!([(); 2].map(|()| scanned_by_restart(dir.path(), &all)), [150, 1]);
}

#[test]
fn failed_sparse_index_does_not_affect_later_segments() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    drop(open_small(dir.path(), None));
    std::fs::create_dir(sparse_index(dir.path(), 2)).expect("creates");
    let all = append_segments(dir.path(), 10);
    assert_eq!(scanned_by_restart(dir.path(), &all), 2);
}

#[test]
fn segment_that_grows_after_a_torn_tail_gets_a_new_sparse_index() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let all = append_segments(dir.path(), 5);
    for segment in [0, 3] {
        std::fs::remove_file(sparse_index(dir.path(), segment)).expect("removes");
    }
    let newest = dir.path().join(format!("commitlog/{:020}", all[8].offset.0));
    let newest = std::fs::File::options().write(true).open(newest).expect("opens");
    newest.write_all_at(&[0; 512], 512).expect("writes");

    let OpenLog { log, report, .. } = open_small(dir.path(), Some(&all[7]));
    assert_eq!(report.skipped, 2);
    assert_eq!(read_all(&log).expect("reads"), all[..8]);
    wait_until("the scanned segment has a sparse index", || sparse_index(dir.path(), 3).exists());
    append(&log, vec![entry(3, 8, 10), entry(3, 9, 1_500)]).expect("appends");
    let all = read_all(&log).expect("reads");
    drop(log);
    assert_eq!(scanned_by_restart(dir.path(), &all), 1);
}
