//! Checks that the log's tests catch the seeded bugs. They run serially because a bug affects the whole
//! process.

#[expect(dead_code, reason = "these tests use only some of the helpers")]
#[path = "suite/support/mod.rs"]
mod support;

use std::path::Path;
use std::sync::Arc;

use mq_store::fs::{CrashingFs, Failure};
use mq_store::item::{BodyBuilder, EncodedItem};
use mq_store::seeded::{self, Bug};
use mq_store::{AppendEntry, EntryId, FrameKind, LogEntry, LogIndex, LogOffset};
use parking_lot::Mutex;
use support::history::History;
use support::{append, entry, open, segment, truncate};

static SERIAL: Mutex<()> = Mutex::new(());

/// Returns the first seed whose history violates an invariant under the bug, and the violation.
fn find_violation(bug: Bug, seeds: u64) -> Option<String> {
    let _guard = SERIAL.lock();
    seeded::choose(bug);
    seeded::set_following(true);
    (0..seeds).find_map(|seed| History::new(seed, false).run().err())
}

fn assert_detected(bug: Bug) {
    assert!(find_violation(bug, 1_000).is_some(), "1,000 histories with {bug:?} violated no invariant");
}

#[test]
fn early_follower_ack_is_detected() {
    assert_detected(Bug::FollowerReportsEarly);
}

#[test]
fn unsynced_log_is_lost() {
    assert_detected(Bug::NobodySyncs);
}

#[test]
fn unsynced_vote_is_lost() {
    assert_detected(Bug::VoteNotSynced);
}

/// Appends ten single-frame batches, truncates all but the first, appends `new` frames of another term and
/// cuts the power. Returns the recovered end of the log, or the open error.
fn truncate_then_lose_power(bug: Bug, new: u64) -> Result<Option<EntryId>, String> {
    let _guard = SERIAL.lock();
    seeded::choose(bug);
    let fs = CrashingFs::new();
    let opened = open(Arc::new(fs.clone())).expect("opens");
    for index in 0..10 {
        append(&opened.log, vec![entry(1, index, 100)]).expect("appended");
    }
    truncate(&opened.log, Some(0)).expect("truncate");
    for index in 1..=new {
        append(&opened.log, vec![entry(2, index, 100)]).expect("appended");
    }
    opened.log.stop();
    let after = open(Arc::new(fs.power_cut(1))).map_err(|error| error.to_string())?;
    Ok(after.log.last())
}

/// The bug makes truncated entries reappear. If the next leader has appended frames, the chain does not
/// continue into the stale tail, so the log reports corruption instead of serving it.
#[test]
fn in_memory_truncation_resurrects_entries() {
    assert_detected(Bug::TruncationInMemory);
    let correct = |new| truncate_then_lose_power(Bug::ConfirmBeforeCommit, new);
    let buggy = |new| truncate_then_lose_power(Bug::TruncationInMemory, new);
    assert_eq!(correct(0), Ok(Some(EntryId::new(1, 0))), "without the bug the entries stay truncated");
    assert_eq!(buggy(0), Ok(Some(EntryId::new(1, 9))), "truncated entries reappear");
    for new in 1..8 {
        assert_eq!(correct(new), Ok(Some(EntryId::new(2, new))));
        let rejected = buggy(new).expect_err("the stale tail breaks the chain");
        assert!(rejected.contains("a later batch"), "{rejected}");
    }
    assert_eq!(buggy(9), Ok(Some(EntryId::new(2, 9))), "the stale tail is overwritten");
}

#[test]
fn bugs_in_other_layers_do_not_affect_the_log() {
    assert_eq!(find_violation(Bug::ConfirmBeforeCommit, 200), None);
    assert_eq!(find_violation(Bug::WipedNodeReturns, 200), None);
}

/// Appends one entry whose sync fails as on Linux: the next sync succeeds without writing the data.
fn append_with_a_lost_sync(bug: Bug) -> (bool, Option<EntryId>) {
    let _guard = SERIAL.lock();
    seeded::choose(bug);
    let fs = CrashingFs::new();
    let first = open(Arc::new(fs.clone())).expect("opens");
    append(&first.log, vec![entry(1, 0, 100)]).expect("the segment exists now");
    // The write, then the sync.
    fs.fail(Failure::LostSync(1));
    let acknowledged = append(&first.log, vec![entry(1, 1, 100)]).is_ok();
    first.log.stop();
    let after = open(Arc::new(fs.power_cut(1))).expect("opens");
    (acknowledged, after.log.last())
}

#[test]
fn retried_sync_acknowledges_lost_entries() {
    let kept = Some(EntryId::new(1, 0));
    assert_eq!(
        append_with_a_lost_sync(Bug::ConfirmBeforeCommit),
        (false, kept),
        "without the bug the append fails"
    );
    assert_eq!(append_with_a_lost_sync(Bug::FailedSyncRetried), (true, kept), "acknowledged but lost");
}

/// Flips a bit of an item's body on the disk and reads the item.
fn read_after_bit_flip(bug: Bug) -> Option<Vec<u8>> {
    let _guard = SERIAL.lock();
    seeded::choose(bug);
    let fs = CrashingFs::new();
    let opened = open(Arc::new(fs.clone())).expect("opens");
    let mut builder = BodyBuilder::new();
    builder.push(&EncodedItem::new(1, 0, 1, &[&[7; 100]]));
    let body = builder.finish().body;
    let mut first = LogEntry::new(FrameKind::Items, EntryId::new(1, 0), body);
    first.count = 1;
    append(&opened.log, vec![AppendEntry { entry: first, expected_head_crc: None }]).expect("appended");
    // Evict it from the 1 KiB ring.
    for index in 1..4 {
        append(&opened.log, vec![entry(1, index, 900)]).expect("appended");
    }
    let offset = opened.log.read(LogIndex(0), LogIndex(1), 1).expect("read")[0].offset;
    let body = LogOffset(offset.0 + mq_store::FRAME_HEADER_LEN as u64 + 16);
    assert_eq!(opened.log.read_item(body).expect("intact").body[..], [7; 100]);
    fs.flip_bit(Path::new(&segment(0)), body.0 + 50, 0);
    opened.log.read_item(body).ok().map(|item| item.body.to_vec())
}

#[test]
fn unverified_item_is_returned_corrupt() {
    assert_eq!(read_after_bit_flip(Bug::ConfirmBeforeCommit), None, "without the bug: rejected");
    let corrupt = read_after_bit_flip(Bug::ChecksumNotVerified).expect("returned unverified");
    assert_ne!(corrupt, [7; 100]);
}
