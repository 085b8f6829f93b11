//! A rollback discards the corrupt entry and what follows it, and nothing else.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use mq_store::fs::{CrashingFs, Failure, OpenMode};
use mq_store::rollback::{Rollback, RollbackError};
use mq_store::{
    Backend, CheckpointRecord, CommitLogConfig, EntryId, FileSystem, GroupFiles, GroupMeta, PlacedEntry,
    StateStore, WriteBatch,
};

use crate::support::{GROUP, OpenLog, append, entry, open_with, read_all, segment};

const SEGMENT: u64 = 4096;

fn meta() -> GroupMeta {
    GroupMeta { segment_size: SEGMENT, frame_limit: 2048, ..GroupMeta::default() }
}

fn files(fs: &CrashingFs) -> GroupFiles {
    GroupFiles::open(Arc::new(fs.clone()), GROUP.as_ref()).expect("opens")
}

fn open(fs: &CrashingFs) -> (OpenLog, StateStore) {
    let fs = Arc::new(fs.clone());
    let state =
        StateStore::open(fs.clone(), &Path::new(GROUP).join("state"), &[], Backend::Memory).expect("a state");
    let config = CommitLogConfig { zero_ahead_bytes: 0, ..CommitLogConfig::for_group(&meta()) };
    let open = open_with(fs, GROUP.as_ref(), config, state.checkpointed()).expect("a log");
    state.check(&open.log, None).expect("the log continues the state");
    (open, state)
}

/// Writes twelve entries in three segments, with checkpoints at entries 2 and 9.
fn written() -> (CrashingFs, Vec<PlacedEntry>) {
    let fs = CrashingFs::new();
    files(&fs).save_meta(&meta()).expect("saved");
    let (OpenLog { log, .. }, state) = open(&fs);
    for index in 0..12 {
        append(&log, vec![entry(1, index, 900)]).expect("synced");
        if [2, 9].contains(&index) {
            let mut batch = WriteBatch::new();
            batch.set_applied(EntryId::new(1, index));
            state.state().write(&batch).expect("applied");
            let record = CheckpointRecord { vote: None, log_end: log.end(), chain: log.chain_at_end() };
            state.checkpoint(None, record).expect("a checkpoint");
        }
    }
    let entries = read_all(&log).expect("intact");
    log.stop();
    (fs.kill(), entries)
}

/// Returns a copy of `fs` in which the entry's header is corrupt and recovery reads every header.
fn corrupted(fs: &CrashingFs, entry: &PlacedEntry) -> CrashingFs {
    let (fs, offset) = (fs.fork(), entry.offset.0);
    fs.flip_bit(&segment(offset - offset % SEGMENT), offset % SEGMENT + 45, 0);
    let raft = Path::new(GROUP).join("raft");
    fs.remove_dir_all(&raft.join("sparse")).and_then(|()| fs.sync_dir(&raft)).expect("removed");
    fs
}

fn plan(fs: &CrashingFs) -> Result<Rollback, RollbackError> {
    Rollback::plan(Arc::new(fs.clone()), GROUP.as_ref())
}

#[test]
fn the_log_and_the_state_end_before_the_corrupt_entry() {
    let (fs, entries) = written();
    for corrupt in 1..11 {
        let fs = corrupted(&fs, &entries[corrupt]);
        let saved = plan(&fs).expect("possible").apply().expect("applied");
        let fs = fs.power_cut(1);
        let (OpenLog { log, files, .. }, state) = open(&fs);
        assert_eq!(read_all(&log).expect("intact"), entries[..corrupt]);
        let checkpoint = [9, 2].into_iter().find(|index| *index < corrupt as u64);
        assert_eq!(state.checkpointed().map(|id| id.index.0), checkpoint);
        assert_eq!(files.meta().expect("meta").lost_tail, None);
        assert!(fs.exists(&saved.join(format!("{:020}", 2 * SEGMENT))).expect("listed"));
    }
}

#[test]
fn a_last_segment_whose_only_header_is_corrupt_can_be_discarded() {
    let (fs, entries) = written();
    let (OpenLog { log, .. }, _) = open(&fs);
    append(&log, vec![entry(1, 12, 900)]).expect("synced");
    let last = read_all(&log).expect("intact").pop().expect("appended");
    assert_eq!(last.offset.0 % SEGMENT, 0);
    log.stop();
    let fs = corrupted(&fs.kill(), &last);
    plan(&fs).expect("possible").apply().expect("applied");
    assert_eq!(read_all(&open(&fs.power_cut(1)).0.log).expect("intact"), entries);
}

#[test]
fn an_intact_log_or_one_without_an_earlier_state_is_rejected() {
    let (fs, entries) = written();
    assert!(matches!(plan(&fs), Err(RollbackError::NotCorrupt)));
    assert!(matches!(plan(&corrupted(&fs, &entries[0])), Err(RollbackError::NoEarlierState(_))));
    files(&fs).update_meta(|meta| meta.purged = Some(EntryId::new(1, 1))).expect("purged");
    assert!(matches!(plan(&corrupted(&fs, &entries[2])), Err(RollbackError::NoEarlierState(_))));
    plan(&corrupted(&fs, &entries[3])).expect("the older checkpoint precedes it");
}

#[test]
fn rollback_can_be_retried_after_power_loss_at_any_step() {
    let (fs, entries) = written();
    for operation in 0..500 {
        let crashed = corrupted(&fs, &entries[5]);
        crashed.fail(Failure::ForEver(operation));
        let finished = plan(&crashed).is_ok_and(|rollback| rollback.apply().is_ok());
        for seed in 0..4 {
            let restarted = crashed.fork().power_cut(seed);
            match plan(&restarted) {
                Ok(rollback) => drop(rollback.apply().expect("applied")),
                Err(error) => {
                    assert!(matches!(error, RollbackError::NotCorrupt), "operation {operation}: {error}")
                }
            }
            assert_eq!(
                read_all(&open(&restarted).0.log).expect("intact"),
                entries[..5],
                "operation {operation}"
            );
        }
        if finished {
            return;
        }
    }
    panic!("the rollback never finished");
}

#[test]
fn planning_leaves_a_corrupt_last_write_for_recovery() {
    let (fs, entries) = written();
    let fs = corrupted(&fs, &entries[11]);
    assert!(matches!(plan(&fs), Err(RollbackError::NotCorrupt)));
    assert!(open(&fs).0.report.torn_bytes > 0);
}

#[test]
fn transient_read_error_is_not_corruption() {
    let (fs, _) = written();
    // The next segment is allocated before its first entry is written.
    let unused = fs.open(&segment(3 * SEGMENT), OpenMode::CreateNew).expect("created");
    unused.write_at(&[IoSlice::new(&[0; 512])], 0).expect("zeroed");
    fs.fail(Failure::Read(u64::MAX));
    assert!(matches!(plan(&fs), Err(RollbackError::NotCorrupt)));
    for read in 0..fs.reads() {
        fs.fail(Failure::Read(read));
        assert!(plan(&fs).is_err(), "read {read} failed once and an intact log would be truncated");
    }
}
