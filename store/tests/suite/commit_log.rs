//! The CommitLog through its interface, on real files.

use std::sync::Arc;

use bytes::Bytes;
use mq_store::{
    BodyBuilder, CommitLog, CommitLogConfig, DataLock, EncodedItem, EntryId, FrameKind, GroupMeta, LogEntry,
    LogIndex, LogOffset, OsFileSystem, StoreError, VoteRecord, items,
};

use crate::support::{OpenLog, append, config, entry, open_with, read_all, truncate, wait};

fn reopen(dir: &tempfile::TempDir) -> OpenLog {
    open_with(Arc::new(OsFileSystem), dir.path(), config(), None).expect("the log opens")
}

fn new_log() -> (tempfile::TempDir, OpenLog) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let open = reopen(&dir);
    (dir, open)
}

fn fill(log: &CommitLog, term: u64, indexes: std::ops::Range<u64>) {
    for index in indexes {
        append(log, vec![entry(term, index, 100 + index as usize * 13)]).expect("appends");
    }
}

#[test]
fn entries_keep_their_offsets_across_restart() {
    let (dir, OpenLog { log, .. }) = new_log();
    fill(&log, 1, 0..30);
    let before = read_all(&log).expect("reads");
    assert_eq!(before.len(), 30);
    for pair in before.windows(2) {
        assert_eq!(pair[1].prev_crc, pair[0].head_crc);
    }
    let last_byte = |e: &mq_store::PlacedEntry| e.offset.0 + 71 + e.entry.body.len() as u64;
    assert!(before.iter().all(|e| e.offset.0 / 4096 == last_byte(e) / 4096), "no frame spans segments");
    assert!(log.end().0 > 2 * 4096, "a second segment");
    let (end, chain) = (log.end(), log.chain_at_end());
    drop(log);
    let reopened = reopen(&dir);
    assert_eq!(read_all(&reopened.log).expect("reads"), before);
    assert_eq!((reopened.log.end(), reopened.log.chain_at_end()), (end, chain));
    assert_eq!(reopened.report.last, Some(EntryId::new(1, 29)));
    assert_eq!(reopened.log.watermark().flushed(), Some(EntryId::new(1, 29)));
    fill(&reopened.log, 2, 30..33);
    assert_eq!(reopened.log.last(), Some(EntryId::new(2, 32)));
}

#[test]
fn offsets_do_not_depend_on_batching() {
    let (_a, one) = new_log();
    let (_b, many) = new_log();
    fill(&one.log, 1, 0..30);
    let all = (0..30).map(|i| entry(1, i, 100 + i as usize * 13)).collect();
    append(&many.log, all).expect("appends");
    assert_eq!(read_all(&one.log).expect("reads"), read_all(&many.log).expect("reads"));
}

#[test]
fn diverged_follower_appends_nothing() {
    let (_dir, OpenLog { log, .. }) = new_log();
    fill(&log, 1, 0..2);
    let (end, chain) = (log.end(), log.chain_at_end());
    let mut wrong = entry(1, 3, 10);
    wrong.expected_head_crc = Some(7);
    let rejected =
        log.append(vec![entry(1, 2, 10), wrong], Box::new(|_| panic!("callback ran for a rejected append")));
    assert!(
        matches!(rejected, Err(StoreError::Divergence { index: LogIndex(3), expected: 7, .. })),
        "{rejected:?}"
    );
    assert_eq!((log.end(), log.chain_at_end(), log.last()), (end, chain, Some(EntryId::new(1, 1))));
    let placed = {
        let (_other_dir, other) = new_log();
        fill(&other.log, 1, 0..2);
        append(&other.log, vec![entry(1, 2, 10)]).expect("appends");
        other.log.read(LogIndex(2), LogIndex(3), 1).expect("reads").remove(0)
    };
    let mut right = entry(1, 2, 10);
    right.expected_head_crc = Some(placed.head_crc);
    append(&log, vec![right]).expect("the same log has the same chain");
}

#[test]
fn nonconsecutive_or_oversized_entries_are_rejected() {
    let (_dir, OpenLog { log, .. }) = new_log();
    fill(&log, 1, 0..3);
    let gap = log.append(vec![entry(1, 4, 1)], Box::new(|_| ()));
    assert!(matches!(gap, Err(StoreError::NotNext { expected: LogIndex(3), found: LogIndex(4) })), "{gap:?}");
    let large = log.append(vec![entry(1, 3, 2048 - 72 + 1)], Box::new(|_| ()));
    assert!(matches!(large, Err(StoreError::Limit { value: 2056, limit: 2048, .. })), "{large:?}");
    append(&log, vec![entry(1, 3, 2048 - 72)]).expect("exactly the limit");
    let above = log.read(LogIndex(4), LogIndex(5), 1);
    assert!(matches!(above, Err(StoreError::Missing { end: LogIndex(4), .. })), "{above:?}");
}

#[test]
fn truncation_is_durable() {
    for keep in [None, Some(0), Some(4), Some(12), Some(18), Some(19), Some(50)] {
        let (dir, OpenLog { log, .. }) = new_log();
        fill(&log, 3, 0..20);
        let before = read_all(&log).expect("reads");
        truncate(&log, keep).expect("truncates");
        let kept = keep.map_or(0, |k| (k as usize + 1).min(20));
        assert_eq!(log.watermark().flushed(), before[..kept].last().map(|e| e.entry.id()));
        assert_eq!(read_all(&log).expect("reads"), before[..kept]);
        drop(log);
        let reopened = reopen(&dir);
        assert_eq!(read_all(&reopened.log).expect("reads"), before[..kept], "after keeping {keep:?}");
        // Append a shorter entry with a lower term than the truncated ones.
        append(&reopened.log, vec![entry(2, kept as u64, 3)]).expect("appends");
        drop(reopened);
        let last = reopen(&dir);
        assert_eq!(last.log.last(), Some(EntryId::new(2, kept as u64)));
        assert_eq!(last.report.frames, kept as u64 + 1);
    }
}

#[test]
fn truncating_queued_entries_preserves_order() {
    let (dir, OpenLog { log, .. }) = new_log();
    let (sender, order) = std::sync::mpsc::channel();
    let callback = |context: &'static str| {
        let sender = sender.clone();
        Box::new(move |result: Result<(), StoreError>| {
            result.expect("succeeds");
            sender.send(context).expect("the receiver is alive");
        })
    };
    log.append((0..20).map(|i| entry(5, i, 300)).collect(), callback("append")).expect("appends");
    log.truncate_after(Some(LogIndex(6)), callback("truncate"));
    assert!(log.watermark().flushed().is_none_or(|f| f.index.0 <= 6));
    log.append(vec![entry(4, 7, 10), entry(4, 8, 10)], callback("append again")).expect("appends");
    log.save_vote(VoteRecord { term: 6, node: 1, committed: false }, callback("vote"));
    log.watermark().wait(LogIndex(8)).expect("is flushed");
    drop(log);
    drop(sender);
    assert_eq!(order.iter().collect::<Vec<_>>(), ["append", "truncate", "append again", "vote"]);
    let reopened = reopen(&dir);
    assert_eq!(reopened.log.last(), Some(EntryId::new(4, 8)));
    assert_eq!(reopened.log.entry_id(LogIndex(6)), Some(EntryId::new(5, 6)));
    assert_eq!(reopened.files.vote(), Some(VoteRecord { term: 6, node: 1, committed: false }));
}

#[test]
fn a_truncation_below_the_checkpoint_is_rejected() {
    let (dir, OpenLog { log, .. }) = new_log();
    fill(&log, 1, 0..10);
    drop(log);
    let open =
        open_with(Arc::new(OsFileSystem), dir.path(), config(), Some(EntryId::new(1, 6))).expect("opens");
    let rejected = truncate(&open.log, Some(5));
    assert!(matches!(rejected, Err(StoreError::Limit { .. })), "{rejected:?}");
    assert_eq!(open.log.last(), Some(EntryId::new(1, 9)));
    truncate(&open.log, Some(6)).expect("checkpointed entries are kept");
}

#[test]
fn purged_entries_stay_readable_only_by_offset() {
    let (dir, OpenLog { log, .. }) = new_log();
    let mut body = BodyBuilder::new();
    body.push(&EncodedItem::new(1, 0, 1, &[b"kept"]));
    append(&log, vec![items_entry(1, 0, body)]).expect("appends");
    fill(&log, 1, 1..10);
    let purge = |log: &CommitLog, id| {
        wait(|done| {
            log.purge(id, done);
            Ok(())
        })
        .expect("purges");
    };
    purge(&log, EntryId::new(1, 4));
    assert_eq!((log.first(), log.purged()), (Some(EntryId::new(1, 5)), Some(EntryId::new(1, 4))));
    assert!(matches!(
        log.read(LogIndex(4), LogIndex(9), 1),
        Err(StoreError::Missing { first: LogIndex(5), .. })
    ));
    drop(log);
    let OpenLog { log, .. } = reopen(&dir);
    assert_eq!((log.first(), log.purged()), (Some(EntryId::new(1, 5)), Some(EntryId::new(1, 4))));
    assert_eq!(&log.read_item(LogOffset(72 + 16)).expect("reads").body[..], b"kept");
    truncate(&log, None).expect("purged entries are kept");
    assert_eq!((log.first(), log.last()), (None, None));
    // After a purge past the end, the log continues at the current offset.
    let end = log.end();
    purge(&log, EntryId::new(2, 20));
    assert_eq!((log.last(), log.watermark().flushed()), (None, Some(EntryId::new(2, 20))));
    append(&log, vec![entry(2, 21, 40), entry(2, 22, 40)]).expect("appends");
    drop(log);
    let OpenLog { log, .. } = reopen(&dir);
    assert_eq!((log.first(), log.last()), (Some(EntryId::new(2, 21)), Some(EntryId::new(2, 22))));
    assert_eq!(log.read(LogIndex(21), LogIndex(22), 1).expect("reads")[0].offset, end);
    truncate(&log, Some(20)).expect("truncates");
    assert_eq!((log.last(), log.end()), (None, end));
}

#[test]
fn a_log_may_begin_at_any_index() {
    let (dir, OpenLog { log, .. }) = new_log();
    fill(&log, 1, 2..5);
    drop(log);
    let reopened = reopen(&dir);
    assert_eq!(
        (reopened.log.first(), reopened.log.last()),
        (Some(EntryId::new(1, 2)), Some(EntryId::new(1, 4)))
    );
}

fn items_entry(term: u64, index: u64, body: BodyBuilder) -> mq_store::AppendEntry {
    let frame = body.finish();
    let mut entry = LogEntry::new(FrameKind::Items, EntryId::new(term, index), frame.body);
    assert_eq!(entry.body_crc, frame.crc);
    (entry.count, entry.store_time, entry.lease_time) = (frame.count, 77, 88);
    mq_store::AppendEntry { entry, expected_head_crc: None }
}

#[test]
fn an_item_is_found_by_its_offset_hot_and_cold() {
    let (dir, OpenLog { log, .. }) = new_log();
    let bodies: Vec<Vec<u8>> = (0..4u8).map(|i| vec![i + 1; 100 * usize::from(i) + 1]).collect();
    let mut body = BodyBuilder::new();
    for (kind, bytes) in bodies.iter().enumerate() {
        body.push(&EncodedItem::new(kind as u8, 9, 3, &[bytes]));
    }
    append(&log, vec![entry(1, 0, 50), items_entry(1, 1, body)]).expect("appends");
    let placed = log.read(LogIndex(1), LogIndex(2), 1).expect("reads").remove(0);
    let views: Vec<_> = items(&placed.entry.body).collect::<Result<_, _>>().expect("intact");
    let check = |log: &CommitLog, hot: bool| {
        for (view, bytes) in views.iter().zip(&bodies) {
            let at = LogOffset(placed.offset.0 + u64::from(view.position) + 16);
            let item = log.read_item(at).expect("reads");
            assert_eq!((&item.body[..], item.kind, item.flags, item.version), (&bytes[..], view.kind, 9, 3));
            assert_eq!((item.frame_offset, item.term.0, item.index.0), (placed.offset, 1, 1));
            assert_eq!((item.store_time, item.lease_time), (77, 88));
            // After eviction from the ring, it may still be in the page cache.
            let from_memory = log.read_item_hot(at);
            assert!(from_memory.is_some() || !hot);
            assert!(from_memory.is_none_or(|found| found == item));
        }
    };
    check(&log, true);
    fill(&log, 1, 2..12);
    check(&log, false);
    let end = log.end();
    assert!(matches!(log.read_item(end), Err(StoreError::Limit { .. })));
    assert_eq!(log.read_item_hot(end), None);
    let inside = LogOffset(placed.offset.0 + u64::from(views[3].position) + 24);
    assert_eq!(log.read_item_hot(inside), None);
    assert!(matches!(log.read_item(inside), Err(StoreError::Corrupt { .. })), "no item begins there");
    drop(log);
    check(&reopen(&dir).log, false);
}

#[test]
fn mismatched_configuration_is_rejected() {
    let (dir, OpenLog { log, .. }) = new_log();
    fill(&log, 1, 0..3);
    drop(log);
    let configs = [
        CommitLogConfig { segment_size: 8192, ..config() },
        CommitLogConfig { frame_limit: 1024, ..config() },
        CommitLogConfig { chain_start: 1, ..config() },
    ];
    for mismatched in configs {
        let rejected = open_with(Arc::new(OsFileSystem), dir.path(), mismatched, None).map(|_| ());
        assert!(matches!(rejected, Err(StoreError::Identity { .. })), "{rejected:?}");
    }
    let impossible = CommitLogConfig { frame_limit: 8192, ..config() };
    let rejected = open_with(Arc::new(OsFileSystem), dir.path(), impossible, None).map(|_| ());
    assert!(matches!(rejected, Err(StoreError::Limit { .. })), "{rejected:?}");
    assert_eq!(reopen(&dir).log.last(), Some(EntryId::new(1, 2)));
}

#[test]
fn meta_persists_and_data_lock_is_exclusive() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let lock = DataLock::acquire(&OsFileSystem, dir.path()).expect("locks");
    assert!(matches!(DataLock::acquire(&OsFileSystem, dir.path()), Err(StoreError::Locked { .. })));
    drop(lock);
    DataLock::acquire(&OsFileSystem, dir.path()).expect("free again");
    let meta = GroupMeta { group: "g".into(), segment_size: 4096, frame_limit: 2048, ..GroupMeta::default() };
    let files = mq_store::GroupFiles::open(Arc::new(OsFileSystem), dir.path()).expect("opens");
    assert_eq!((files.meta(), files.vote()), (None, None));
    files.save_meta(&meta).expect("saves");
    let long = GroupMeta { members: vec!["m".repeat(5000)], ..meta.clone() };
    assert!(matches!(files.save_meta(&long), Err(StoreError::Limit { .. })));
    drop(files);
    let files = mq_store::GroupFiles::open(Arc::new(OsFileSystem), dir.path()).expect("opens");
    assert_eq!(files.meta(), Some(meta));
}

#[test]
fn stopped_log_rejects_appends_and_wakes_waiters() {
    let (_dir, OpenLog { log, .. }) = new_log();
    fill(&log, 1, 0..2);
    let watermark = log.watermark();
    let waiter = std::thread::spawn(move || watermark.wait(LogIndex(9)));
    log.stop();
    assert!(matches!(waiter.join().expect("ends"), Err(StoreError::Stopped)));
    assert!(matches!(append(&log, vec![entry(1, 2, 1)]), Err(StoreError::Stopped)));
    assert!(matches!(truncate(&log, None), Err(StoreError::Stopped)));
    assert_eq!(read_all(&log).expect("reading continues").len(), 2);
    assert_eq!((log.unflushed_bytes(), log.oldest_unflushed(), log.failed().is_none()), (0, None, true));
}

#[test]
fn blank_entry_survives_restart() {
    let (dir, OpenLog { log, .. }) = new_log();
    let blank = LogEntry::new(FrameKind::Blank, EntryId::new(1, 0), Bytes::new());
    append(&log, vec![mq_store::AppendEntry { entry: blank.clone(), expected_head_crc: None }])
        .expect("appends");
    drop(log);
    let reopened = reopen(&dir);
    assert_eq!(read_all(&reopened.log).expect("reads")[0].entry, blank);
    assert_eq!(reopened.log.end(), LogOffset(72));
}
