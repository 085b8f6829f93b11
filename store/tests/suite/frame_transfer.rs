//! Frame transfer between members (runs, summaries, staging and repair), and segment deletion.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mq_store::commit_log::{Covered, SegmentWriter, check_frames, repair, repair_recorded};
use mq_store::fs::{CrashingFs, FileSystem};
use mq_store::snapshot::Install;
use mq_store::{
    CommitLog, CorruptRange, DigestSource, Digests, EntryId, FrameRun, Intent, LogIndex, LogOffset,
    MemoryState, PlacedEntry, StoreError,
};

use crate::support::{
    self, CHAIN_START, GROUP, Open, append, config, entry, open, open_with, read_all, segment, wait,
};

const ENTRIES: u64 = 60;

/// A log of several segments, written in batches of `batch` entries.
fn filled(fs: &CrashingFs, batch: u64) -> Open {
    let open = open(Arc::new(fs.clone())).expect("opens");
    for from in (0..ENTRIES).step_by(batch as usize) {
        let upto = (from + batch).min(ENTRIES);
        append(&open.log, (from..upto).map(|at| entry(1, at, 100 + at as usize)).collect()).expect("appends");
    }
    open
}

fn runs(log: &CommitLog, max_bytes: usize) -> Vec<FrameRun> {
    let mut all: Vec<FrameRun> = Vec::new();
    let mut from = log.physical_start();
    while from < log.end() {
        let run = log.read_frames(from, max_bytes).expect("reads");
        from = run.next;
        all.push(run);
    }
    all
}

fn purge(log: &CommitLog, id: EntryId) {
    wait(|done| {
        log.purge(id, done);
        Ok(())
    })
    .expect("purges");
}

#[test]
fn runs_and_digests_are_equal_on_replicas_that_wrote_in_other_batches() {
    let (one, other) = (filled(&CrashingFs::new(), 1), filled(&CrashingFs::new(), 7));
    let upto = LogIndex(ENTRIES - 1);
    let sums = one.log.segment_summaries(upto).expect("reads");
    assert_eq!(sums, other.log.segment_summaries(upto).expect("reads"));
    let sums: Vec<_> = sums.into_iter().map(|sum| sum.outline).collect();
    assert_eq!(sums, one.log.outline(upto).expect("reads"));
    assert!(sums.len() > 2);
    assert_eq!(sums[0].prev_crc, CHAIN_START);
    for pair in sums.windows(2) {
        assert_eq!((pair[0].chain, pair[0].last.index.0 + 1), (pair[1].prev_crc, pair[1].first.index.0));
    }
    assert_eq!(sums.last().map(|s| (s.end, s.chain)), Some((one.log.end(), one.log.chain_at_end())));
    let part = one.log.segment_summaries(LogIndex(3)).expect("reads");
    assert_eq!((part.len(), part[0].outline.last), (1, EntryId::new(1, 3)));
    for max in [1, 700, 1 << 20] {
        let (mine, theirs) = (runs(&one.log, max), runs(&other.log, max));
        assert_eq!(mine, theirs);
        let (mut chain, mut seen) = (CHAIN_START, Vec::new());
        for run in &mine {
            let frames = check_frames(&run.bytes, run.start, chain).expect("fits");
            chain = frames.last().expect("at least one").head_crc;
            seen.extend(frames);
        }
        assert_eq!(seen, read_all(&one.log).expect("reads"));
    }
    let end = one.log.end();
    assert!(matches!(one.log.read_frames(end, 1), Err(StoreError::Limit { .. })));
}

#[test]
fn any_flipped_bit_of_a_run_is_noticed() {
    let Open { log, .. } = filled(&CrashingFs::new(), 5);
    let run = log.read_frames(LogOffset(0), 400).expect("reads");
    // The node-local field says nothing about the content.
    let local = |at: usize| {
        check_frames(&run.bytes, run.start, CHAIN_START)
            .expect("whole")
            .iter()
            .any(|f| (28..32).contains(&(at - (f.offset.0 as usize).min(at))))
    };
    for at in (0..run.bytes.len()).filter(|at| !local(*at)) {
        let mut bytes = run.bytes.to_vec();
        bytes[at] ^= 4;
        let rejected = check_frames(&Bytes::from(bytes), run.start, CHAIN_START);
        assert!(rejected.is_err(), "byte {at}");
    }
}

#[test]
fn staged_segments_match_the_source_and_resume() {
    let Open { log, .. } = filled(&CrashingFs::new(), 3);
    let target = CrashingFs::new();
    let files = mq_store::GroupFiles::open(Arc::new(target.clone()), Path::new(GROUP)).expect("opens");
    drop(files);
    mq_store::fs::create_dir_durably(&target, &Path::new(GROUP).join("commitlog")).expect("creates");
    let sums = log.outline(LogIndex(ENTRIES - 1)).expect("reads");
    for sum in &sums {
        let path = segment(sum.base.0);
        let mut from = sum.base;
        for cut in [true, false] {
            let mut writer = SegmentWriter::open(&target, &path, sum.base, sum.prev_crc).expect("opens");
            assert_eq!(writer.end(), from);
            while from < sum.end {
                let run = log.read_frames(from, 600).expect("reads");
                writer.write(&run.bytes).expect("writes");
                from = run.next;
                if cut {
                    break;
                }
            }
            writer.sync().expect("syncs");
            if !cut {
                assert_eq!(
                    (writer.end(), writer.chain(), writer.last()),
                    (sum.end, sum.chain, Some(sum.last))
                );
            }
        }
        let mut writer = SegmentWriter::open(&target, &path, sum.base, sum.prev_crc).expect("opens");
        let stray = log.read_frames(LogOffset(0), 600).expect("reads");
        assert!(writer.write(&stray.bytes).is_err(), "frames of another place");
    }
    let again = open(Arc::new(target.kill())).expect("opens");
    assert_eq!(read_all(&again.log).expect("reads"), read_all(&log).expect("reads"));
}

/// Opens with a checkpoint at the last entry, so that bodies are verified only on read.
fn open_covered(fs: &CrashingFs) -> Result<Open, StoreError> {
    open_with(Arc::new(fs.clone()), Path::new(GROUP), config(), Some(EntryId::new(1, ENTRIES - 1)))
}

/// Returns a log with an undetected bit flip in its third entry, and an intact copy.
struct Rotten {
    donor: CommitLog,
    all: Vec<PlacedEntry>,
    fs: CrashingFs,
    open: Open,
}

impl Rotten {
    fn new() -> Self {
        let donor = filled(&CrashingFs::new(), 1).log;
        let fs = CrashingFs::new();
        filled(&fs, 3).log.stop();
        let all = read_all(&donor).expect("reads");
        fs.flip_bit(&segment(0), all[2].offset.0 + 90, 1);
        let open = open_covered(&fs.kill()).expect("opens");
        Self { donor, all, fs, open }
    }
}

fn donor_bytes(log: &CommitLog, range: &CorruptRange) -> Bytes {
    let mut bytes = Vec::new();
    let mut from = range.offset;
    while from < range.end() {
        let run = log.read_frames(from, 1).expect("reads");
        if run.start >= range.end() {
            break;
        }
        bytes.extend_from_slice(&run.bytes);
        from = run.next;
    }
    Bytes::from(bytes)
}

#[test]
fn read_records_and_reports_corruption_and_peer_frames_repair_it() {
    let Rotten { donor, all, fs, open: Open { log, files, .. } } = Rotten::new();
    let notified = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let tell = Arc::clone(&notified);
    log.on_corruption(Box::new(move |range| tell.lock().push(*range)));
    for _ in 0..2 {
        let rejected = log.read(LogIndex(2), LogIndex(3), 1).map(|_| ());
        assert!(
            matches!(rejected, Err(StoreError::Damaged { from, to, .. }) if (from, to) == (all[2].offset, all[3].offset)),
            "{rejected:?}"
        );
    }
    assert!(log.read_frames(all[2].offset, 1).is_err() && log.segment_summaries(LogIndex(5)).is_err());
    let recorded = log.corrupt_ranges();
    assert_eq!((recorded.len(), notified.lock().clone()), (1, recorded.clone()));
    assert_eq!(files.meta().expect("has one").damage, recorded);
    let good = donor_bytes(&donor, &recorded[0]);
    let mut bad = good.to_vec();
    bad[80] ^= 1;
    let wrong = [
        Bytes::from(bad),
        Bytes::new(),
        donor_bytes(&donor, &CorruptRange { offset: LogOffset(0), ..recorded[0] }),
    ];
    for bytes in wrong {
        repair(&files, &recorded[0], &bytes).expect_err("does not fit");
    }
    repair(&files, &recorded[0], &good).expect("fits");
    assert!(log.corrupt_ranges().is_empty());
    assert_eq!(read_all(&log).expect("reads"), all);
    drop((log, files));
    let again = open(Arc::new(fs.kill().power_cut(7))).expect("opens");
    assert_eq!(read_all(&again.log).expect("reads"), all);
}

#[test]
fn digests_complete_after_repair() {
    let Rotten { donor, all: _, fs, open: Open { log, files, .. } } = Rotten::new();
    let digests = Arc::new(Digests::default());
    let state = Arc::new(MemoryState::new(Arc::new(fs.clone()), &[]));
    let source = DigestSource {
        index: LogIndex(5),
        state,
        families: &[],
        log: log.clone(),
        log_range: LogOffset::ALL,
        queues: None,
    };
    digests.take(&[7], source);
    let end = Instant::now() + Duration::from_secs(10);
    while log.corrupt_ranges().is_empty() && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
    let recorded = log.corrupt_ranges();
    assert_eq!((recorded.len(), digests.report(7)), (1, None));
    repair(&files, &recorded[0], &donor_bytes(&donor, &recorded[0])).expect("fits");
    while digests.report(7).is_none() && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
    let report = digests.report(7).expect("computed after the repair");
    assert_eq!((report.index, report.parts.len()), (5, 1));
}

#[test]
fn corruption_that_recovery_finds_is_repaired_before_the_log_opens() {
    let donor = filled(&CrashingFs::new(), 1).log;
    let all = read_all(&donor).expect("reads");
    let rolled = all.iter().position(|e| e.offset.0 >= 4096).expect("it rolled");
    type Break = Box<dyn Fn(&CrashingFs)>;
    let flip = |at: usize, byte: u64| -> Break {
        let offset = all[at].offset.0;
        Box::new(move |fs| fs.flip_bit(&segment(offset / 4096 * 4096), offset % 4096 + byte, 2))
    };
    let cases: Vec<(&str, Break)> = vec![
        ("a body", flip(4, 80)),
        ("a header", flip(4, 20)),
        ("the first frame of all", flip(0, 9)),
        ("the last frame of a segment", flip(rolled - 1, 30)),
        ("the first frame of a segment", flip(rolled, 75)),
        ("a missing segment", Box::new(|fs| fs.remove_file(&segment(4096)).expect("removes"))),
        ("the oldest segment missing", Box::new(|fs| fs.remove_file(&segment(0)).expect("removes"))),
    ];
    for (what, damage) in cases {
        let fs = CrashingFs::new();
        filled(&fs, 1).log.stop();
        damage(&fs);
        let fs = fs.kill();
        let Err(StoreError::Damaged { from, to, chain_before, chain_after, .. }) =
            open(Arc::new(fs.clone())).map(|_| ())
        else {
            panic!("{what}: not noticed");
        };
        let range = CorruptRange { offset: from, len: to.0 - from.0, chain_before, chain_after };
        let files = mq_store::GroupFiles::open(Arc::new(fs.clone()), Path::new(GROUP)).expect("opens");
        repair(&files, &range, &donor_bytes(&donor, &range)).unwrap_or_else(|e| panic!("{what}: {e}"));
        drop(files);
        let again = open(Arc::new(fs.kill().power_cut(3))).unwrap_or_else(|e| panic!("{what}: {e}"));
        assert_eq!(read_all(&again.log).expect("reads"), all, "{what}");
    }
}

#[test]
fn only_purged_segments_are_deleted_and_durably() {
    let fs = CrashingFs::new();
    let Open { log, .. } = filled(&fs, 4);
    let all = read_all(&log).expect("reads");
    log.drop_below(log.end()).expect("nothing is purged");
    assert_eq!((log.physical_start(), log.droppable_below(log.end())), (LogOffset(0), None));
    let purged = all.iter().rposition(|e| e.offset.0 < 9000).expect("far enough");
    purge(&log, all[purged].entry.id());
    assert_eq!(log.droppable_below(LogOffset(4095)), None, "no segment ends below");
    assert_eq!(log.droppable_below(LogOffset(5000)), Some(LogOffset(4096)));
    log.drop_below(LogOffset(5000)).expect("drops");
    assert_eq!(log.droppable_below(LogOffset(5000)), None, "done");
    assert_eq!(log.physical_start(), LogOffset(4096));
    log.drop_below(log.end()).expect("drops");
    assert_eq!(log.physical_start(), LogOffset(8192));
    assert!(!fs.exists(&segment(4096)).expect("looks") && fs.exists(&segment(8192)).expect("looks"));
    let rejected = log.read_item(LogOffset(72 + 16)).map(|_| ());
    assert!(matches!(rejected, Err(StoreError::Limit { .. })), "{rejected:?}");
    assert_eq!(read_all(&log).expect("reads"), all[purged + 1..]);
    append(&log, vec![entry(2, ENTRIES, 50)]).expect("continues");
    log.stop();
    let again = open(Arc::new(fs.kill().power_cut(5))).expect("opens");
    assert_eq!(again.log.physical_start(), LogOffset(8192));
    assert_eq!(read_all(&again.log).expect("reads")[..all.len() - purged - 1], all[purged + 1..]);
    assert_eq!(again.log.last(), Some(EntryId::new(2, ENTRIES)));
    let sums = again.log.segment_summaries(LogIndex(ENTRIES)).expect("reads");
    assert_eq!(sums[0].outline.base, LogOffset(8192));
}

/// Retention purges up to a segment's last entry and deletes up to its end.
#[test]
fn segment_is_deleted_once_fully_purged() {
    let fs = CrashingFs::new();
    let Open { log, .. } = filled(&fs, 4);
    let all = read_all(&log).expect("reads");
    let next = all.iter().position(|e| e.offset.0 == 4096).expect("it rolled");
    purge(&log, all[next - 1].entry.id());
    assert_eq!(log.droppable_below(LogOffset(4096)), None, "what follows could still be truncated");
    log.checkpointed(all[next].entry.id().index);
    log.drop_below(LogOffset(4096)).expect("drops");
    assert_eq!(log.physical_start(), LogOffset(4096));
    log.stop();
    let again = open(Arc::new(fs.kill().power_cut(5))).expect("opens");
    assert_eq!(read_all(&again.log).expect("reads"), all[next..]);
}

#[test]
fn crash_during_deletion_leaves_the_log_intact() {
    for (at, seed) in (0..12).flat_map(|at| (0..4).map(move |seed| (at, seed))) {
        let fs = CrashingFs::new();
        let Open { log, .. } = filled(&fs, 4);
        let all = read_all(&log).expect("reads");
        purge(&log, all[40].entry.id());
        fs.fail(mq_store::fs::Failure::ForEver(at));
        let dropped = log.drop_below(log.end());
        log.stop();
        drop(log);
        let again = open(Arc::new(fs.power_cut(seed))).unwrap_or_else(|e| panic!("call {at}: {e}"));
        assert_eq!(read_all(&again.log).expect("reads"), all[41..], "call {at}");
        if dropped.is_ok() {
            assert!(again.log.physical_start() > LogOffset(0), "call {at}");
        }
    }
}

/// Copies the donor's log and calls `damage` with the last segment's path and the offset of the entry `back`
/// from the end.
fn broken(all: &[PlacedEntry], back: usize, damage: impl Fn(&dyn mq_store::fs::File, u64)) -> CrashingFs {
    let fs = CrashingFs::new();
    filled(&fs, 1).log.stop();
    let fs = fs.kill();
    let at = all[all.len() - 1 - back].offset.0;
    let path = segment(at / 4096 * 4096);
    let file = fs.open(&path, mq_store::fs::OpenMode::ReadWrite).expect("opens");
    damage(file.as_ref(), at % 4096);
    fs
}

/// A partial record is never served: it is truncated, or refetched if a checkpoint covers it. No acknowledged
/// entry is lost.
#[test]
fn partial_record_is_truncated_or_refetched() {
    let donor = filled(&CrashingFs::new(), 1).log;
    let all = read_all(&donor).expect("reads");
    let newest = all.last().expect("has entries");
    let len = 72 + newest.entry.body.len() as u64;
    let fs = broken(&all, 0, |file, at| {
        file.write_at(&[std::io::IoSlice::new(&[0; 16])], at + len - 16).expect("writes");
    });
    let cut = open(Arc::new(fs.fork())).expect("cuts");
    assert_eq!(read_all(&cut.log).expect("reads"), all[..all.len() - 1]);
    let Open { log, files, .. } = open_covered(&fs).expect("bodies are checked when they are read");
    let index = newest.entry.index;
    let rejected = log.read(index, LogIndex(index.0 + 1), 1).map(|_| ());
    assert!(matches!(rejected, Err(StoreError::Damaged { .. })), "{rejected:?}");
    for range in log.corrupt_ranges() {
        repair(&files, &range, &donor_bytes(&donor, &range)).expect("fits");
    }
    assert_eq!(read_all(&log).expect("reads"), all);
}

#[test]
fn short_log_is_repaired_up_to_its_checkpoint() {
    let donor = filled(&CrashingFs::new(), 1).log;
    let all = read_all(&donor).expect("reads");
    let end = (donor.end(), donor.chain_at_end());
    let covered = Some(Covered { last: EntryId::new(1, ENTRIES - 1), end: Some(end) });
    let last = all.last().expect("has entries").offset.0;
    let inside = all.iter().filter(|e| e.offset.0 / 4096 == last / 4096).count();
    for back in 0..inside {
        for byte in [0, 40, 72] {
            let fs = broken(&all, back, |file, at| file.set_len(at + byte).expect("cuts"));
            let open = || {
                let files =
                    mq_store::GroupFiles::open(Arc::new(fs.clone()), Path::new(GROUP)).expect("opens");
                let files = Arc::new(files);
                (Arc::clone(&files), CommitLog::open_covered(files, config(), covered))
            };
            let (files, rejected) = open();
            let Err(StoreError::Damaged { from, to, chain_before, chain_after, .. }) = rejected else {
                panic!("{back} {byte}: {rejected:?}");
            };
            assert_eq!((to, chain_after), end);
            let range = CorruptRange { offset: from, len: to.0 - from.0, chain_before, chain_after };
            repair(&files, &range, &donor_bytes(&donor, &range)).expect("fits");
            let (_, opened) = open();
            assert_eq!(read_all(&opened.expect("opens").0).expect("reads"), all, "{back} {byte}");
        }
    }
}

#[test]
fn a_log_that_has_stopped_drops_nothing_any_more() {
    let fs = CrashingFs::new();
    let Open { log, .. } = filled(&fs, 4);
    let last = log.last().expect("entries");
    purge(&log, last);
    log.stop();
    let rejected = log.drop_below(log.end());
    assert!(matches!(rejected, Err(StoreError::Stopped)), "its files are somebody else's now: {rejected:?}");
    assert!(fs.exists(&segment(0)).expect("looks"));
}

/// A repair in flight when the group stopped must not modify a log installed since.
#[test]
fn a_recorded_range_is_repaired_only_while_it_is_recorded_and_no_install_is_open() {
    let fs = CrashingFs::new();
    let Open { log, files, .. } = filled(&fs, 1);
    let whole = read_all(&log).expect("reads");
    let (from, to) = (&whole[3], &whole[5]);
    let range = CorruptRange {
        offset: from.offset,
        len: to.offset.0 - from.offset.0,
        chain_before: from.prev_crc,
        chain_after: to.prev_crc,
    };
    let bytes = log.read_frames(from.offset, range.len as usize).expect("reads").bytes;
    fs.flip_bit(&segment(0), from.offset.0 + 80, 1);
    let corrupted = || log.read_frames(from.offset, 1).is_err();
    repair_recorded(&files, &range, &bytes).expect("nothing to do");
    assert!(fs_bytes(&fs, from.offset.0 + 80) != whole[3].entry.body[8], "not recorded");
    assert!(corrupted(), "recorded by this read");
    assert_eq!(files.corrupt_ranges().len(), 1);
    let install =
        Install { snapshot: EntryId::new(1, 1), physical_start: LogOffset(0), chain_start: CHAIN_START };
    files.update_meta(|meta| meta.intent = Some(Intent::Install(install))).expect("saved");
    let recorded = files.corrupt_ranges()[0];
    let bytes = bytes.slice(..recorded.len as usize);
    repair_recorded(&files, &recorded, &bytes).expect("nothing to do");
    assert!(corrupted() && files.corrupt_ranges().len() == 1, "the files are being exchanged");
    files.update_meta(|meta| meta.intent = None).expect("saved");
    repair_recorded(&files, &recorded, &bytes).expect("repairs");
    assert!(!corrupted() && files.corrupt_ranges().is_empty());
    log.stop();
}

fn fs_bytes(fs: &CrashingFs, at: u64) -> u8 {
    let mut byte = [0];
    let file = fs.open(&segment(0), mq_store::fs::OpenMode::Read).expect("opens");
    file.read_at(&mut byte, at).expect("reads");
    byte[0]
}

#[test]
fn truncation_clears_corrupt_ranges_it_removes() {
    let fs = CrashingFs::new();
    let Open { log, files, .. } = filled(&fs, 1);
    let whole = read_all(&log).expect("reads");
    let (kept, cut) = (&whole[3], &whole[40]);
    for frame in [kept, cut] {
        let base = frame.offset.0 - frame.offset.0 % config().segment_size;
        fs.flip_bit(&segment(base), frame.offset.0 - base + 80, 1);
        log.read_frames(frame.offset, 1).expect_err("corrupt");
    }
    assert_eq!(files.corrupt_ranges().len(), 2);
    support::truncate(&log, Some(20)).expect("truncates");
    let left: Vec<_> = files.corrupt_ranges().iter().map(|range| range.offset).collect();
    assert_eq!(left, [kept.offset]);
    log.stop();
}
