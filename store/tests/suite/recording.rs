//! Checks, from a journal of file operations, that every acknowledgment follows the sync that makes it
//! durable.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use mq_store::fs::{CrashingFs, Event, FileSystem, Journal, Op, RecordingFs};
use mq_store::{CommitLog, FlushCallback, LogIndex, VoteRecord};

use crate::support::{self, GROUP, OpenLog, append, entry, open, segment, truncate};

/// A completed operation with its start and end positions in the journal.
#[derive(Debug)]
struct Operation {
    op: Op,
    begin: usize,
    end: usize,
}

struct Trace {
    operations: Vec<Operation>,
    events: Vec<Event>,
}

impl Trace {
    fn new(journal: &Journal) -> Self {
        let events = journal.events();
        let operations = events
            .iter()
            .enumerate()
            .filter_map(|(begin, event)| {
                let Event::Begin(number, op) = event else { return None };
                let end = events.iter().position(|e| *e == Event::End(*number, true))?;
                Some(Operation { op: op.clone(), begin, end })
            })
            .collect();
        Self { operations, events }
    }

    fn mark(&self, context: &str) -> usize {
        let at = self.events.iter().position(|e| *e == Event::Mark(context.into()));
        at.unwrap_or_else(|| panic!("no mark {context}"))
    }

    /// Returns whether an `op` lies entirely between the two journal positions.
    fn between(&self, op: &Op, from: usize, to: usize) -> bool {
        self.operations.iter().any(|c| c.op == *op && c.begin > from && c.end < to)
    }

    /// Returns the last write into `path` that covers `[offset, offset + len)` and ended before `to`.
    fn write(&self, path: &Path, offset: u64, len: u64, to: usize) -> Option<&Operation> {
        self.operations.iter().rev().find(|c| {
            let Op::Write { path: written, offset: at, len: count } = &c.op else { return false };
            c.end < to && written == path && *at <= offset && offset + len <= at + count
        })
    }

    /// Checks the order: write, then a sync that starts after the write ends, then the acknowledgment.
    fn durable(&self, path: &Path, offset: u64, len: u64, acknowledged: usize) -> Result<(), String> {
        let context = format!("{} [{offset}, +{len})", path.display());
        let write = self
            .write(path, offset, len, acknowledged)
            .ok_or(format!("{context}: acknowledged before it was written"))?;
        if self.between(&Op::Sync(path.into()), write.end, acknowledged) {
            return Ok(());
        }
        Err(format!("{context}: acknowledged without a sync after the write"))
    }
}

fn recorded() -> (OpenLog, Journal) {
    let fs = RecordingFs::new(Arc::new(CrashingFs::new()));
    let journal = fs.journal();
    (open(Arc::new(fs)).expect("opens"), journal)
}

fn mark_when_done(journal: &Journal, context: String) -> FlushCallback {
    let journal = journal.clone();
    Box::new(move |result| {
        result.expect("nothing fails here");
        journal.mark(context);
    })
}

/// Submits many appends and checks that each was durable when its callback ran.
fn appends(log: &CommitLog, journal: &Journal) -> Result<(), String> {
    for index in 0..60 {
        let entries = vec![entry(1, 2 * index, 200), entry(1, 2 * index + 1, 30)];
        log.append(entries, mark_when_done(journal, format!("append {index}"))).expect("appends");
        if index % 7 == 0 {
            log.watermark().wait(LogIndex(2 * index + 1)).expect("is flushed");
        }
    }
    log.stop();
    let trace = Trace::new(journal);
    for placed in support::read_all(log).expect("reads") {
        let base = placed.offset.0 / 4096 * 4096;
        let at = trace.mark(&format!("append {}", placed.entry.index.0 / 2));
        let len = 72 + placed.entry.body.len() as u64;
        trace.durable(&segment(base), placed.offset.0 - base, len, at)?;
    }
    Ok(())
}

#[test]
fn an_append_is_acknowledged_after_a_sync_that_began_after_its_write() {
    let (OpenLog { log, .. }, journal) = recorded();
    appends(&log, &journal).expect("each is durable when it is acknowledged");
}

#[test]
fn early_acknowledgment_is_detected() {
    let (OpenLog { log, .. }, journal) = recorded();
    log.inject_report_before_sync();
    let found = appends(&log, &journal);
    assert!(found.as_ref().is_err_and(|error| error.contains("acknowledged without a sync")), "{found:?}");
}

#[test]
fn new_and_previous_segment_are_synced_before_the_first_frame() {
    let (OpenLog { log, .. }, journal) = recorded();
    append(&log, (0..40).map(|i| entry(1, i, 300)).collect()).expect("appends");
    log.stop();
    let trace = Trace::new(&journal);
    let directory: PathBuf = Path::new(GROUP).join("commitlog");
    let mut checked = 0;
    for (base, before) in [(0, None), (4096, Some(0)), (8192, Some(4096))] {
        let path = segment(base);
        let is_write = |c: &&Operation, p: &Path| matches!(&c.op, Op::Write { path, .. } if path == p);
        let first = trace.operations.iter().find(|c| is_write(c, &path)).expect("it was written").begin;
        let created =
            trace.operations.iter().find(|c| c.op == Op::Create(path.clone())).expect("it was created").end;
        assert!(trace.between(&Op::Sync(path.clone()), created, first), "file of {base}");
        assert!(trace.between(&Op::SyncDir(directory.clone()), created, first), "directory of {base}");
        if let Some(before) = before {
            let path = segment(before);
            let last =
                trace.operations.iter().rev().find(|c| is_write(c, &path)).expect("it was written").end;
            assert!(trace.between(&Op::Sync(path), last, first), "{before} is synced before {base} begins");
        }
        checked += 1;
    }
    assert_eq!(checked, 3);
}

/// Blocks the writer in the first append's callback until released.
fn block_writer(log: &CommitLog) -> mpsc::Sender<()> {
    let (resume, resumed) = mpsc::channel::<()>();
    let (entered, has_entered) = mpsc::channel();
    let first = Box::new(move |_| {
        entered.send(()).expect("the receiver is alive");
        let _ = resumed.recv();
    });
    log.append(vec![entry(1, 0, 8)], first).expect("appends");
    has_entered.recv().expect("the callback runs");
    resume
}

#[test]
fn queued_appends_are_readable_and_batched() {
    let (OpenLog { log, .. }, journal) = recorded();
    let resume = block_writer(&log);
    journal.mark("held");
    for index in 1..=20 {
        log.append(vec![entry(1, index, 100)], mark_when_done(&journal, format!("{index}")))
            .expect("appends");
    }
    assert_eq!(log.unflushed_bytes(), 20 * 176);
    assert!(log.oldest_unflushed().is_some());
    assert_eq!(log.watermark().flushed().map(|id| id.index), Some(LogIndex(0)));
    // This far exceeds the ring's limit, but unflushed entries are never evicted.
    let all = support::read_all(&log).expect("reads");
    assert_eq!(all.len(), 21);
    journal.mark("resumed");
    resume.send(()).expect("the writer waits");
    log.watermark().wait(LogIndex(20)).expect("is flushed");
    log.stop();
    assert_eq!((log.unflushed_bytes(), log.oldest_unflushed()), (0, None));
    let trace = Trace::new(&journal);
    let (from, to) = (trace.mark("held"), trace.mark("20"));
    let inside: Vec<&Op> =
        trace.operations.iter().filter(|c| c.begin > from && c.end < to).map(|c| &c.op).collect();
    let write = Op::Write { path: segment(0), offset: all[1].offset.0, len: 20 * 176 };
    let marker = Op::Write { path: format!("{}/raft/flushed", support::GROUP).into(), offset: 0, len: 28 };
    assert_eq!(inside, [&write, &Op::Sync(segment(0)), &marker], "one log write and one sync for 20 appends");
    assert_eq!(support::read_all(&log).expect("reads"), all);
}

#[test]
fn no_write_spans_two_segments_or_exceeds_the_batch_limit() {
    let (OpenLog { log, .. }, journal) = recorded();
    append(&log, (0..100).map(|i| entry(1, i, 250)).collect()).expect("appends");
    log.stop();
    for operation in Trace::new(&journal).operations {
        if let Op::Write { path, offset, len } = operation.op
            && path.starts_with(Path::new(GROUP).join("commitlog"))
        {
            assert!(offset + len <= 4096, "{}: [{offset}, +{len})", path.display());
        }
    }
}

#[test]
fn vote_is_acknowledged_after_both_slots_are_synced() {
    let (OpenLog { log, .. }, journal) = recorded();
    for term in 1..4 {
        let vote = VoteRecord { term, node: 1, committed: false };
        log.save_vote(vote, mark_when_done(&journal, format!("vote {term}")));
    }
    append(&log, vec![entry(3, 0, 10)]).expect("appends");
    log.stop();
    let trace = Trace::new(&journal);
    let path = Path::new(GROUP).join("raft").join("vote");
    let writes: Vec<&Operation> = trace
        .operations
        .iter()
        .filter(|c| matches!(&c.op, Op::Write { path: p, len: 4096, .. } if *p == path))
        .collect();
    assert_eq!(writes.len(), 6, "two slots for each of three votes");
    let first_frame = trace
        .operations
        .iter()
        .find(|c| matches!(&c.op, Op::Write { path, .. } if *path == segment(0)))
        .expect("the entry was written");
    for (at, term) in (1..4).enumerate() {
        let (a, b) = (writes[2 * at], writes[2 * at + 1]);
        assert!(
            matches!(a.op, Op::Write { offset: 0, .. }) && matches!(b.op, Op::Write { offset: 4096, .. })
        );
        let mark = trace.mark(&format!("vote {term}"));
        assert!(
            trace.between(&Op::Sync(path.clone()), a.end, mark),
            "vote {term} is acknowledged before slot A is synced"
        );
        assert!(trace.between(&Op::Sync(path.clone()), a.end, b.begin));
        assert!(
            trace.between(&Op::Sync(path.clone()), b.end, mark),
            "vote {term} is reported before slot B is synced"
        );
    }
    assert!(first_frame.begin > trace.mark("vote 3"), "an entry of a term comes after its vote");
}

#[test]
fn truncation_is_acknowledged_after_every_step_is_durable() {
    let (OpenLog { log, .. }, journal) = recorded();
    append(&log, (0..40).map(|i| entry(1, i, 300)).collect()).expect("appends");
    journal.mark("before");
    truncate(&log, Some(5)).expect("truncates");
    journal.mark("truncated");
    log.stop();
    let trace = Trace::new(&journal);
    let (from, to) = (trace.mark("before"), trace.mark("truncated"));
    let inside: Vec<&Operation> = trace.operations.iter().filter(|c| c.begin > from && c.end < to).collect();
    let meta = Path::new(GROUP).join("raft").join("meta");
    let directory = Path::new(GROUP).join("commitlog");
    let matching =
        |op: fn(&Op) -> bool| inside.iter().filter(move |c| op(&c.op)).copied().collect::<Vec<_>>();
    let removed = matching(|op| matches!(op, Op::Remove(_)));
    assert!(removed.len() >= 3);
    assert!(
        removed.windows(2).all(|pair| match (&pair[0].op, &pair[1].op) {
            (Op::Remove(a), Op::Remove(b)) => a > b,
            _ => false,
        }),
        "the newest segment is deleted first"
    );
    let zeroed: Vec<&&Operation> =
        inside.iter().filter(|c| matches!(&c.op, Op::Write { path, .. } if *path == segment(0))).collect();
    let meta_writes: Vec<&&Operation> =
        inside.iter().filter(|c| matches!(&c.op, Op::Write { path, .. } if *path == meta)).collect();
    assert_eq!((zeroed.len(), meta_writes.len()), (1, 4), "both slots for the intent, both for clearing it");
    let sync = Op::Sync(meta.clone());
    assert!(
        trace.between(&sync, meta_writes[1].end, removed[0].begin),
        "the intent is durable in both slots first"
    );
    let last_removed = removed[removed.len() - 1].end;
    assert!(trace.between(&Op::SyncDir(directory), last_removed, zeroed[0].begin));
    assert!(
        trace.between(&Op::Sync(segment(0)), zeroed[0].end, meta_writes[2].begin),
        "zeros are synced before it is cleared"
    );
    assert!(
        trace.between(&sync, meta_writes[3].end, to),
        "acknowledged after the intent is cleared in both slots"
    );
}

#[test]
fn recovered_entries_are_synced_before_use() {
    let disk = CrashingFs::new();
    let OpenLog { log, .. } = open(Arc::new(disk.clone())).expect("opens");
    append(&log, (0..40).map(|i| entry(1, i, 300)).collect()).expect("appends");
    log.stop();
    let fs = RecordingFs::new(Arc::new(disk.kill()));
    let journal = fs.journal();
    let OpenLog { log, .. } = open(Arc::new(fs.clone())).expect("opens");
    journal.mark("open");
    let trace = Trace::new(&journal);
    let open = trace.mark("open");
    let raft = Path::new(GROUP).join("raft");
    let directory = Path::new(GROUP).join("commitlog");
    let segments = fs.read_dir(&directory).expect("lists");
    assert!(segments.len() > 3);
    for path in segments.iter().map(|name| directory.join(name)).chain([raft.join("vote"), raft.join("meta")])
    {
        assert!(trace.between(&Op::Sync(path.clone()), 0, open), "{}", path.display());
    }
    for dir in [directory, raft, Path::new(GROUP).to_path_buf(), Path::new("/data").to_path_buf()] {
        assert!(
            trace.operations.iter().any(|c| c.op == Op::SyncDir(dir.clone()) && c.end < open),
            "{}",
            dir.display()
        );
    }
    drop(log);
}
