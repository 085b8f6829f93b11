//! Fails each file operation in turn. The error is reported, nothing is retried, and acknowledged entries
//! survive.

use std::sync::Arc;
use std::time::Duration;

use mq_store::fs::{CrashingFs, Event, Failure, RecordingFs};
use mq_store::{EntryId, LogIndex, VoteRecord};

use crate::support::model::{Model, Op, Submitted};
use crate::support::{self, entry, open, wait_until};

/// Returns operations that cover segment rolls, votes, a truncation across segments, an overwrite and a
/// purge.
fn script() -> Vec<Op> {
    let vote = |term| Op::Vote(VoteRecord { term, node: 2, committed: true });
    let append =
        |term, from: u64, count, len| Op::Append((from..from + count).map(|i| entry(term, i, len)).collect());
    vec![
        vote(1),
        append(1, 0, 3, 100),
        append(1, 3, 6, 900),
        vote(2),
        Op::Truncate(Some(2)),
        append(2, 3, 2, 20),
        append(2, 5, 4, 1500),
        Op::Purge(EntryId::new(1, 1)),
        vote(3),
        append(2, 9, 1, 10),
    ]
}

#[test]
fn every_io_error_is_reported_and_loses_nothing_acknowledged() {
    let operations = {
        let fs = CrashingFs::new();
        fs.fail(Failure::Once(u64::MAX));
        run(&fs, None).expect("nothing fails");
        fs.calls()
    };
    assert!(operations > 40, "only {operations} operations");
    for failure in
        (0..operations).flat_map(|operation| [Failure::Once(operation), Failure::LostSync(operation)])
    {
        let fs = CrashingFs::new();
        fs.fail(failure);
        let (durable, pending) =
            run(&fs, Some(failure)).unwrap_or_else(|error| panic!("{failure:?}: {error}"));
        for seed in 0..6 {
            let context = format!("{failure:?}, seed {seed}");
            let after = fs.fork().kill();
            let after = if seed == 0 { after } else { after.power_cut(seed) };
            let found = content(&after, &context);
            let outcomes = durable.outcomes(&pending);
            assert!(
                outcomes.contains(&found),
                "{context}: found {}\nacknowledged {}",
                found.summary(),
                durable.summary()
            );
            // Recovered entries count as flushed from here on.
            assert_eq!(
                content(&after.power_cut(seed), &context).summary(),
                found.summary(),
                "{context}: power cut after it"
            );
        }
    }
}

#[test]
fn read_error_fails_startup_without_loss() {
    let fs = CrashingFs::new();
    let (expected, _) = run(&fs, None).expect("nothing fails");
    let fs = fs.kill();
    let reads = {
        let fs = fs.fork();
        fs.fail(Failure::Read(u64::MAX));
        content(&fs, "nothing fails");
        fs.reads()
    };
    assert!(reads > 20, "{reads} reads are too few");
    let mut rejected = 0;
    for failure in
        (0..reads).flat_map(|operation| [Failure::Read(operation), Failure::ReadForEver(operation)])
    {
        let disk = fs.fork();
        disk.fail(failure);
        let opened = open(Arc::new(disk.clone()));
        rejected += u32::from(opened.is_err());
        if let Err(error) = &opened {
            assert!(
                !matches!(error, mq_store::StoreError::Corrupt { .. }),
                "{failure:?}: mistaken for corruption: {error}"
            );
        }
        drop(opened);
        for seed in 0..3 {
            let context = format!("{failure:?}, seed {seed}");
            assert_eq!(
                content(&disk.fork().power_cut(seed), &context).summary(),
                expected.summary(),
                "{context}"
            );
        }
    }
    assert!(u64::from(rejected) > reads / 2, "{rejected} of {} starts were rejected", 2 * reads);
}

#[test]
fn read_error_at_runtime_is_reported_without_loss() {
    let (mut failed_reads, mut cases) = (0, 0);
    for operation in 0..400 {
        let fs = CrashingFs::new();
        let opened = open(Arc::new(fs.clone())).expect("opens");
        fs.fail(Failure::Read(operation));
        let mut submitted = Submitted::default();
        for op in script() {
            submitted.submit(&opened.log, op);
            while !submitted.settled() {
                std::thread::yield_now();
            }
            failed_reads += u32::from(support::read_all(&opened.log).is_err());
            // Raft stops at the first failed operation.
            if submitted.failed() {
                break;
            }
        }
        opened.log.stop();
        let exhausted = fs.reads() <= operation;
        drop(opened);
        let (acknowledged, pending) =
            submitted.outcome().unwrap_or_else(|error| panic!("read {operation}: {error}"));
        let mut durable = Model::default();
        acknowledged.iter().for_each(|op| durable.apply(op));
        let found = content(&fs.power_cut(operation), &format!("read {operation}"));
        assert!(durable.outcomes(&pending).contains(&found), "read {operation}: {}", found.summary());
        if exhausted {
            break;
        }
        cases += 1;
    }
    assert!(failed_reads > 20 && cases > 40, "{failed_reads} failed reads reported in {cases} cases");
}

#[test]
fn stalled_disk_delays_acknowledgments() {
    let fs = CrashingFs::new();
    let (opened, submitted) = stalled(&fs);
    let watermark = opened.log.watermark();
    std::thread::sleep(Duration::from_millis(100));
    let during_stall = (submitted.notified(), watermark.flushed());
    // Release before asserting: the log cannot stop while its writer is blocked.
    fs.release();
    assert_eq!(during_stall, (1, Some(EntryId::new(1, 0))), "only the append before the stall completes");
    wait_until("all operations complete", || submitted.settled());
    wait_until("all entries are flushed", || watermark.flushed() == Some(EntryId::new(1, 3)));
    let after = fs.power_cut(1);
    opened.log.stop();
    let (acknowledged, pending) = submitted.outcome().expect("completed in order");
    assert_eq!((acknowledged.len(), pending.len()), (4, 0));
    assert_eq!(content(&after, "after the stall").entries.len(), 4);
}

#[test]
fn power_loss_during_a_stall_loses_nothing_acknowledged() {
    for seed in 0..20 {
        let fs = CrashingFs::new();
        let (opened, submitted) = stalled(&fs);
        let after = fs.power_cut(seed);
        wait_until("all operations complete", || submitted.settled());
        opened.log.stop();
        let (acknowledged, pending) = submitted.outcome().expect("completed in order");
        assert_eq!((acknowledged.len(), pending.len()), (1, 3), "seed {seed}");
        let mut durable = Model::default();
        durable.apply(&acknowledged[0]);
        let found = content(&after, &format!("seed {seed}"));
        assert!(durable.outcomes(&pending).contains(&found), "seed {seed}: {}", found.summary());
    }
}

/// Returns a log with one acknowledged entry and three more behind a stalled sync.
fn stalled(fs: &CrashingFs) -> (support::OpenLog, Submitted) {
    let opened = open(Arc::new(fs.clone())).expect("opens");
    let mut submitted = Submitted::default();
    submitted.submit(&opened.log, Op::Append(vec![entry(1, 0, 100)]));
    wait_until("the first entry is acknowledged", || submitted.settled());
    fs.stall();
    for index in 1..=3 {
        submitted.submit(&opened.log, Op::Append(vec![entry(1, index, 150)]));
    }
    wait_until("a sync hangs", || fs.stalled_syncs() > 0);
    (opened, submitted)
}

fn content(fs: &CrashingFs, context: &str) -> Model {
    let open = open(Arc::new(fs.clone())).unwrap_or_else(|e| panic!("{context}: {e}"));
    Model::from_log(&open.log, &open.files).expect("reads")
}

/// Runs the script and returns the acknowledged and unacknowledged operations.
fn run(fs: &CrashingFs, fails: Option<Failure>) -> Result<(Model, Vec<Op>), String> {
    let recording = RecordingFs::new(Arc::new(fs.clone()));
    let journal = recording.journal();
    let opened = match open(Arc::new(recording)) {
        Ok(opened) => opened,
        Err(error) if fails.is_some() && error.to_string().contains("injected failure") => {
            return Ok((Model::default(), Vec::new()));
        }
        Err(error) => return Err(error.to_string()),
    };
    let log = opened.log;
    let mut submitted = Submitted::default();
    for op in script() {
        submitted.submit(&log, op);
        while !submitted.settled() {
            std::thread::yield_now();
        }
    }
    let watermark = log.watermark();
    log.stop();
    let failed = log.failed().is_some();
    let (acknowledged, pending) = submitted.outcome()?;
    check_no_retry(&journal.events())?;
    if failed {
        if fails.is_none() {
            return Err("the log failed without an injected error".into());
        }
        if watermark.wait(LogIndex(1_000)).is_ok() {
            return Err("a wait succeeded for entries that were never appended".into());
        }
    } else if !pending.is_empty() {
        return Err("operations failed but the log did not".into());
    }
    let mut durable = Model::default();
    for op in &acknowledged {
        durable.apply(op);
    }
    Ok((durable, pending))
}

/// After a failed log operation the writer does no more I/O; likewise the sealer after a failed sync.
fn check_no_retry(events: &[Event]) -> Result<(), String> {
    let is_sparse_index = |op: &mq_store::fs::Op| format!("{op:?}").contains("sparse");
    for (at, event) in events.iter().enumerate() {
        let Event::End(number, false) = event else { continue };
        let failed = events.iter().find_map(|event| match event {
            Event::Begin(begun, op) if begun == number => Some(op),
            _ => None,
        });
        let index = failed.is_some_and(is_sparse_index);
        if index && !matches!(failed, Some(mq_store::fs::Op::Sync(_) | mq_store::fs::Op::SyncDir(_))) {
            continue;
        }
        let later = events[at..].iter().find_map(|event| match event {
            Event::Begin(_, op) if is_sparse_index(op) == index => Some(op),
            _ => None,
        });
        if let Some(later) = later {
            return Err(format!("{later:?} after the failed {failed:?}"));
        }
    }
    Ok(())
}
