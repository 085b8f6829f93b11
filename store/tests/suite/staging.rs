//! Snapshot transfers are atomic across power loss, and resume without refetching.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use mq_store::fs::{CrashingFs, Failure, FileSystem, OpenMode};
use mq_store::snapshot::{Manifest, Part, PartWriter, Staging, finish_install, shipped_files};
use mq_store::{
    Backend, CheckpointPin, CheckpointRecord, CommitLog, EntryId, GroupFiles, LogIndex, LogOffset, QueueId,
    QueueOffset, QueueTable, StateStore, StoreError, Unit, VoteRecord, WriteBatch,
};

use crate::support::{GROUP, OpenLog, append, config, entry, open_with, wait};

const SOURCE: &str = "/data/source";
const FAMILIES: &[&str] = &["f"];
const QUEUE: QueueId = QueueId { topic_id: 1, incarnation: 1, queue: 0 };
/// The snapshot's last entry.
const SNAPSHOT: u64 = 40;
const SOURCE_ENTRIES: u64 = 60;
const VOTE: VoteRecord = VoteRecord { term: 2, node: 2, committed: true };

fn unit(at: u64) -> Unit {
    Unit { offset: LogOffset(at * 100), size: 100, tag_hash: 0 }
}

/// Creates a group in `dir` with entries of `term`, a checkpoint at entry `applied` and `applied` units.
fn fill(fs: &CrashingFs, dir: &str, term: u64, entries: u64, applied: u64) -> OpenLog {
    let dir = Path::new(dir);
    let opened = open_with(Arc::new(fs.clone()), dir, config(), None).expect("opens");
    append(&opened.log, (0..entries).map(|at| entry(term, at, 104)).collect()).expect("appends");
    wait(|done| {
        opened.log.save_vote(VOTE, done);
        Ok(())
    })
    .expect("saved");
    let (store, queues) = open_state(fs, dir).expect("opens");
    let mut batch = WriteBatch::new();
    batch.put(0, b"key", format!("{dir:?} {applied}").as_bytes());
    batch.set_membership(b"members");
    batch.set_applied(EntryId::new(term, applied));
    for at in 0..applied {
        queues.append(QUEUE, QueueOffset(at), unit(at)).expect("appends");
    }
    queues.publish().expect("published");
    store.state().write(&batch).expect("written");
    let read = opened.log.read(LogIndex(applied), LogIndex(applied + 2), 1 << 20).expect("reads");
    let next = opened.log.read(LogIndex(applied + 1), LogIndex(applied + 2), 1 << 20).expect("reads");
    let (last, next) = (&read[0], &next[0]);
    let fits = next.offset.0 % config().segment_size != 0;
    let len = (mq_store::FRAME_HEADER_LEN + last.entry.body.len()).next_multiple_of(8) as u64;
    let log_end = if fits { next.offset } else { LogOffset(last.offset.0 + len) };
    let record = CheckpointRecord { vote: Some(VOTE), log_end, chain: last.head_crc };
    store.checkpoint(&queues, record).expect("checkpoint");
    opened
}

fn open_state(fs: &CrashingFs, dir: &Path) -> Result<(StateStore, QueueTable), StoreError> {
    let store = StateStore::open(Arc::new(fs.clone()), &dir.join("state"), FAMILIES, Backend::Memory)?;
    let queues = QueueTable::open(Arc::new(fs.clone()), &dir.join("consumequeue"))?;
    Ok((store, queues))
}

/// The member that sends the snapshot.
struct Source {
    log: CommitLog,
    pin: CheckpointPin,
    _state: (StateStore, QueueTable),
}

fn source(fs: &CrashingFs) -> Source {
    let opened = fill(fs, SOURCE, 2, SOURCE_ENTRIES, SNAPSHOT);
    let state = open_state(fs, Path::new(SOURCE)).expect("opens");
    let pin = state.0.pin().expect("a checkpoint");
    Source { log: opened.log, pin, _state: state }
}

fn manifest(fs: &CrashingFs, source: &Source) -> Manifest {
    let mut manifest = Manifest::for_checkpoint(&source.log, &source.pin).expect("outlined");
    manifest.files =
        shipped_files(fs, Path::new(SOURCE), &source.pin).map(|file| file.expect("read")).collect();
    manifest.check(config().segment_size).expect("a valid manifest");
    manifest
}

/// The fetched segments (by base) and files (by path).
type Fetched = Vec<String>;

/// Fetches the missing parts in small chunks, like a receiver.
fn fetch(
    fs: &CrashingFs,
    from: &Source,
    disk: &CrashingFs,
    staging: &Staging,
) -> Result<Fetched, StoreError> {
    let mut fetched = Fetched::new();
    for part in staging.missing() {
        match *part {
            Part::Segment(at) => {
                let outline = staging.manifest().segments[at];
                let mut writer = staging.segment(at)?;
                while writer.end() < outline.end {
                    let max = 600.min((outline.end.0 - writer.end().0) as usize);
                    let run = from.log.read_frames(writer.end(), max).expect("the source is intact");
                    fetched.push(format!("{}", writer.end()));
                    writer.write(&run.bytes)?;
                }
                staging.finish_segment(at, &writer)?;
            }
            Part::File(at) => {
                let shipped = staging.manifest().files[at].clone();
                let mut writer = staging.file(at)?;
                let file = fs.open(&Path::new(SOURCE).join(&shipped.path), OpenMode::Read).expect("exists");
                while writer.at() < shipped.len {
                    let mut bytes = vec![0; 300.min((shipped.len - writer.at()) as usize)];
                    file.read_at(&mut bytes, writer.at()).expect("reads");
                    fetched.push(format!("{} at {}", shipped.path.display(), writer.at()));
                    writer.write(&Bytes::from(bytes))?;
                }
                staging.finish_file(at, &writer)?;
            }
        }
    }
    assert!(disk.calls() > 0);
    Ok(fetched)
}

/// Runs a complete transfer to the group on `disk`.
fn transfer(fs: &CrashingFs, from: &Source, disk: &CrashingFs) -> Result<Fetched, StoreError> {
    let disk_fs: Arc<dyn FileSystem> = Arc::new(disk.clone());
    let files = Arc::new(GroupFiles::open(disk_fs, Path::new(GROUP))?);
    finish_install(&files)?;
    let (log, _) = CommitLog::open(Arc::clone(&files), config(), None)?;
    let staging = Staging::prepare(&files, manifest(fs, from), &log, &AtomicBool::new(false));
    let done = staging.and_then(|staging| {
        let fetched = fetch(fs, from, disk, &staging)?;
        log.stop();
        staging.install(&log, files.vote())?;
        Ok(fetched)
    });
    log.stop();
    done
}

/// Reopens the group, checks that state, log and queues agree, and returns whether the snapshot is installed.
fn opened(disk: &CrashingFs, context: &str) -> (bool, CommitLog) {
    let disk_fs: Arc<dyn FileSystem> = Arc::new(disk.clone());
    let files = Arc::new(GroupFiles::open(disk_fs, Path::new(GROUP)).expect("opens"));
    finish_install(&files).unwrap_or_else(|e| panic!("{context}: {e}"));
    let covered = StateStore::covered_log(disk, &Path::new(GROUP).join("state")).expect("reads");
    let log = CommitLog::open_covered(Arc::clone(&files), config(), covered);
    let (log, _) = log.unwrap_or_else(|e| panic!("{context}: {e}"));
    let (store, queues) = open_state(disk, Path::new(GROUP)).unwrap_or_else(|e| panic!("{context}: {e}"));
    store.check(&log, files.vote()).unwrap_or_else(|e| panic!("{context}: {e}"));
    let applied = store.applied().expect("reads").expect("present").index.0;
    let ends = [(QUEUE, QueueOffset(applied))].into();
    queues.truncate_to_ranges(&ends, &store.queue_ranges()).unwrap_or_else(|e| panic!("{context}: {e}"));
    let units = queues.read(QUEUE, QueueOffset(0), 1 << 20).expect("reads");
    assert_eq!(units, (0..applied).map(unit).collect::<Vec<_>>(), "{context}");
    let name = if applied == SNAPSHOT { SOURCE } else { GROUP };
    let expected = format!("{:?} {applied}", Path::new(name));
    let value = store.state().get(0, b"key").expect("reads");
    assert_eq!(value.as_deref(), Some(expected.as_bytes()), "{context}");
    (applied == SNAPSHOT, log)
}

/// Asserts that the frames up to the snapshot match the source's.
fn assert_same_log(log: &CommitLog, from: &Source) {
    let outline = |log: &CommitLog| log.outline(LogIndex(SNAPSHOT)).expect("has S");
    assert_eq!(outline(log), outline(&from.log));
    log.segment_summaries(LogIndex(SNAPSHOT)).expect("every frame is readable");
}

#[test]
fn transfer_is_atomic_and_resumes_after_a_crash_at_any_step() {
    let fs = CrashingFs::new();
    let from = source(&fs);
    let target = CrashingFs::new();
    fill(&target, GROUP, 1, 10, 5).log.stop();
    let (mut old, mut new, mut first) = (0, 0, 0);
    for at in 0.. {
        let disk = target.fork();
        disk.fail(Failure::ForEver(at));
        let result = transfer(&fs, &from, &disk);
        if at == 0 {
            result.as_ref().expect_err("every operation fails");
        }
        if disk.calls() <= at {
            first = result.expect("no operation failed").len();
            let (shipped, log) = opened(&disk.kill(), "no crash");
            assert!(shipped, "a reported install is durable");
            assert_same_log(&log, &from);
            break;
        }
        for seed in 0..3 {
            let context = format!("operation {at}, seed {seed}");
            let disk = disk.fork().power_cut(seed);
            let (shipped, log) = opened(&disk, &context);
            log.stop();
            if shipped {
                new += 1;
                assert_same_log(&log, &from);
                continue;
            }
            old += 1;
            drop(log);
            transfer(&fs, &from, &disk).unwrap_or_else(|e| panic!("{context}: {e}"));
            let (shipped, log) = opened(&disk.kill(), &context);
            assert!(shipped, "{context}");
            assert_same_log(&log, &from);
            log.stop();
        }
    }
    assert!(old > 0 && new > 0 && first > 10, "{old} old, {new} new, {first} chunks");
}

#[test]
fn fetched_parts_survive_a_kill() {
    let fs = CrashingFs::new();
    let from = source(&fs);
    let disk = CrashingFs::new();
    fill(&disk, GROUP, 1, 10, 5).log.stop();
    let files = Arc::new(GroupFiles::open(Arc::new(disk.clone()), Path::new(GROUP)).expect("opens"));
    let (log, _) = CommitLog::open(Arc::clone(&files), config(), None).expect("opens");
    let staging =
        Staging::prepare(&files, manifest(&fs, &from), &log, &AtomicBool::new(false)).expect("prepared");
    let all = fetch(&fs, &from, &disk, &staging).expect("fetched");
    assert!(all.len() > 10, "{all:?}");
    log.stop();
    drop((staging, log, files));
    let disk = disk.kill();
    let refetched = transfer(&fs, &from, &disk).expect("continues");
    assert_eq!(refetched, Fetched::new(), "nothing is refetched");
    assert!(opened(&disk, "installed").0);
}

#[test]
fn matching_local_log_is_reused_with_its_tail() {
    let fs = CrashingFs::new();
    let from = source(&fs);
    for (term, entries, last, context) in [
        (2, 70, EntryId::new(2, 69), "the same history, longer"),
        (2, 45, EntryId::new(2, 44), "the same history"),
        (1, 70, EntryId::new(2, SNAPSHOT), "another history"),
    ] {
        let disk = CrashingFs::new();
        fill(&disk, GROUP, term, entries, 5).log.stop();
        let fetched = transfer(&fs, &from, &disk).unwrap_or_else(|e| panic!("{context}: {e}"));
        let frames = fetched.iter().filter(|part| part.parse::<u64>().is_ok()).count();
        assert_eq!(frames == 0, term == 2, "{context}: {fetched:?}");
        let (shipped, log) = opened(&disk.kill(), context);
        assert!(shipped, "{context}");
        assert_same_log(&log, &from);
        assert_eq!(log.last().or(log.purged()), Some(last), "{context}");
        assert_eq!(log.purged(), Some(EntryId::new(2, SNAPSHOT)), "{context}");
        append(&log, vec![entry(3, last.index.0 + 1, 5)]).expect("continues");
        log.stop();
    }
}

#[test]
fn checkpointed_history_is_never_replaced() {
    let fs = CrashingFs::new();
    let from = source(&fs);
    let disk = CrashingFs::new();
    fill(&disk, GROUP, 1, 70, 50).log.stop();
    let files = Arc::new(GroupFiles::open(Arc::new(disk.clone()), Path::new(GROUP)).expect("opens"));
    let covered = StateStore::covered_log(&disk, &Path::new(GROUP).join("state")).expect("reads");
    let (log, _) = CommitLog::open_covered(Arc::clone(&files), config(), covered).expect("opens");
    let staging =
        Staging::prepare(&files, manifest(&fs, &from), &log, &AtomicBool::new(false)).expect("prepared");
    fetch(&fs, &from, &disk, &staging).expect("fetched");
    log.stop();
    let rejected = staging.install(&log, files.vote()).expect_err("conflicting committed entries");
    assert!(matches!(rejected, StoreError::Divergence { .. }), "{rejected}");
    assert!(!opened(&disk.kill(), "rejected").0);
}

#[test]
fn invalid_manifest_is_rejected() {
    let fs = CrashingFs::new();
    let good = manifest(&fs, &source(&fs));
    let rejected = |context: &str, change: &dyn Fn(&mut Manifest)| {
        let mut bad = good.clone();
        change(&mut bad);
        bad.check(config().segment_size).expect_err(context);
    };
    for path in ["../x", "/etc/passwd", "raft/vote", "state/cp-1/state", "consumequeue/../raft/vote"] {
        rejected(path, &|bad| bad.files[0].path = path.into());
    }
    let record = format!("state/cp-{SNAPSHOT:020}/record");
    rejected("a vote of another member", &|bad| bad.files[0].path = record.clone().into());
    rejected("a file twice", &|bad| bad.files[1].path = bad.files[0].path.clone());
    rejected("no log", &|bad| bad.segments.clear());
    rejected("a hole", &|bad| {
        bad.segments.remove(1);
    });
    rejected("another end", &|bad| bad.snapshot.index.0 += 1);
    rejected("another chain", &|bad| bad.segments[0].chain ^= 1);
    rejected("a segment elsewhere", &|bad| bad.segments[0].base.0 += 8);
    rejected("a segment that is too long", &|bad| bad.segments[0].end.0 += 1 << 20);
}

/// Its pages stay readable, and the next sync succeeds without writing them.
#[test]
fn a_staged_file_whose_sync_failed_is_not_reused() {
    let (fs, target) = (CrashingFs::new(), CrashingFs::new());
    let from = source(&fs);
    fill(&target, GROUP, 1, 10, 5).log.stop();
    for at in 0.. {
        let disk = target.fork();
        disk.fail(Failure::LostSync(at));
        if transfer(&fs, &from, &disk).is_ok() && disk.calls() <= at {
            break;
        }
        let disk = disk.kill();
        transfer(&fs, &from, &disk).expect("resumes");
        let (installed, log) = opened(&disk.power_cut(at), &format!("operation {at}"));
        assert!(installed);
        assert_same_log(&log, &from);
    }
}
