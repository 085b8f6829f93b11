//! Recovery records every loss at the end of the log before it truncates.

use std::path::Path;
use std::sync::Arc;

use mq_store::commit_log::Covered;
use mq_store::fs::{CrashingFs, Failure};
use mq_store::{CommitLog, EntryId, FileSystem, GroupFiles, LostTail, StoreError};

use crate::support::{GROUP, append, config, entry, open, segment, truncate};

/// Creates a synced log whose last batch holds entries 1 to 3, and returns that batch's offsets.
fn written() -> (CrashingFs, std::ops::Range<u64>) {
    let fs = CrashingFs::new();
    let log = open(Arc::new(fs.clone())).expect("opens").log;
    append(&log, vec![entry(1, 0, 40)]).expect("synced");
    let start = log.end().0;
    append(&log, (1..=3).map(|index| entry(1, index, 200)).collect()).expect("synced");
    log.stop();
    (fs.kill(), start..log.end().0)
}

fn recover(fs: &CrashingFs) -> Option<LostTail> {
    open(Arc::new(fs.clone())).expect("recovers").files.meta().expect("meta").lost_tail
}

fn last_batch_lost() -> Option<LostTail> {
    Some(LostTail { upto: EntryId::new(1, 3), synced: Some(EntryId::new(1, 3)) })
}

#[test]
fn a_flipped_bit_anywhere_in_the_last_batch_is_recorded_as_corruption() {
    let (fs, batch) = written();
    for byte in batch {
        let marked = fs.fork();
        marked.flip_bit(&segment(0), byte, 3);
        // After a power cut, or in a directory of an older release, only the bytes themselves are evidence.
        let unmarked = marked.fork();
        unmarked.remove_file(&Path::new(GROUP).join("raft/flushed")).expect("a marker");
        assert_eq!(recover(&marked), last_batch_lost(), "byte {byte}");
        let lost = recover(&unmarked).unwrap_or_else(|| panic!("byte {byte}: not recorded"));
        assert!(lost.upto >= EntryId::new(1, 3) && lost.synced.is_some(), "byte {byte}: {lost:?}");
    }
}

#[test]
fn a_missing_segment_is_recorded_and_a_requested_truncation_is_not() {
    let (fs, _) = written();
    let missing = fs.fork();
    missing.remove_file(&segment(0)).expect("removed");
    assert_eq!(recover(&missing), last_batch_lost());

    truncate(&open(Arc::new(fs.clone())).expect("opens").log, Some(0)).expect("truncated");
    for seed in 0..20 {
        assert_eq!(recover(&fs.fork().power_cut(seed)), None);
    }
}

#[test]
fn loss_record_and_copy_survive_power_loss_during_recovery() {
    let (fs, batch) = written();
    fs.flip_bit(&segment(0), batch.start + 100, 3);
    let copy = Path::new(GROUP).join(format!("raft/corrupt-{:020}", batch.start));
    for operation in 0..200 {
        let crashed = fs.fork();
        crashed.fail(Failure::ForEver(operation));
        let finished = open(Arc::new(crashed.clone())).is_ok();
        for seed in 0..8 {
            let restarted = crashed.fork().power_cut(seed);
            let lost = recover(&restarted)
                .unwrap_or_else(|| panic!("operation {operation}, seed {seed}: not recorded"));
            assert!(
                lost.upto >= EntryId::new(1, 3) && lost.synced.is_some(),
                "operation {operation}, seed {seed}: {lost:?}"
            );
            assert_eq!(restarted.len(&copy).expect("a copy"), batch.end - batch.start);
        }
        if finished {
            return;
        }
    }
    panic!("recovery never finished");
}

#[test]
fn an_unreadable_flush_marker_is_replaced() {
    let (fs, _) = written();
    fs.break_block(&Path::new(GROUP).join("raft/flushed"), 0);
    assert_eq!(recover(&fs), None);
    fs.remove_file(&segment(0)).expect("removed");
    assert_eq!(recover(&fs), last_batch_lost());
}

#[test]
fn a_second_corruption_at_the_same_offset_gets_its_own_copy() {
    let (fs, batch) = written();
    for suffix in ["", "-2"] {
        fs.flip_bit(&segment(0), batch.start + 100, 3);
        append(&open(Arc::new(fs.clone())).expect("recovers").log, vec![entry(2, 1, 200)]).expect("synced");
        let copy = Path::new(GROUP).join(format!("raft/corrupt-{:020}{suffix}", batch.start));
        assert!(fs.exists(&copy).expect("listed"), "{copy:?}");
    }
}

/// After a snapshot is installed, all of its frames are purged.
#[test]
fn purged_frames_that_a_checkpoint_covers_are_not_truncated() {
    let (fs, batch) = written();
    let (log, last) = (open(Arc::new(fs.clone())).expect("opens").log, EntryId::new(1, 3));
    log.purge(last, Box::new(drop));
    log.stop();
    fs.flip_bit(&segment(0), batch.start + 20, 3);
    let files = Arc::new(GroupFiles::open(Arc::new(fs.kill()), Path::new(GROUP)).expect("opens"));
    let covered = Covered { last, end: Some((log.end(), log.chain_at_end())) };
    let error = CommitLog::open_covered(files, config(), Some(covered)).expect_err("needs a repair");
    assert!(matches!(error, StoreError::Damaged { from, .. } if from.0 == batch.start), "{error}");
}
