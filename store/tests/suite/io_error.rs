//! Fails each file operation in turn. The error is reported, nothing is retried, and acknowledged entries
//! survive.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_store::fs::{CrashingFs, Event, Failure, RecordingFs};
use mq_store::{EntryId, LogIndex, VoteRecord};

use crate::support::model::{Issued, Model, Op};
use crate::support::{self, entry, open};

/// A bit of everything: rolls, votes, a truncation over a roll, an overwrite, a purge.
fn script() -> Vec<Op> {
    let vote = |term| Op::Vote(VoteRecord { term, node: 2, committed: true });
    let some =
        |term, from: u64, count, len| Op::Append((from..from + count).map(|i| entry(term, i, len)).collect());
    vec![
        vote(1),
        some(1, 0, 3, 100),
        some(1, 3, 6, 900),
        vote(2),
        Op::Truncate(Some(2)),
        some(2, 3, 2, 20),
        some(2, 5, 4, 1500),
        Op::Purge(EntryId::new(1, 1)),
        vote(3),
        some(2, 9, 1, 10),
    ]
}

#[test]
fn every_io_error_is_reported_and_loses_nothing_acknowledged() {
    let calls = {
        let fs = CrashingFs::new();
        fs.fail(Failure::Once(u64::MAX));
        run(&fs, None).expect("nothing fails");
        fs.calls()
    };
    assert!(calls > 40, "{calls} calls are too few for this script");
    for failure in (0..calls).flat_map(|call| [Failure::Once(call), Failure::LostSync(call)]) {
        let fs = CrashingFs::new();
        fs.fail(failure);
        let (certain, pending) =
            run(&fs, Some(failure)).unwrap_or_else(|error| panic!("{failure:?}: {error}"));
        for seed in 0..6 {
            let what = format!("{failure:?}, seed {seed}");
            let after = fs.fork().kill();
            let after = if seed == 0 { after } else { after.power_cut(seed) };
            let found = content(&after, &what);
            let outcomes = certain.outcomes(&pending);
            assert!(
                outcomes.contains(&found),
                "{what}: found {}\nconfirmed {}",
                found.short(),
                certain.short()
            );
            // Recovered entries count as flushed from here on.
            assert_eq!(
                content(&after.power_cut(seed), &what).short(),
                found.short(),
                "{what}: power cut after it"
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
    for failure in (0..reads).flat_map(|call| [Failure::Read(call), Failure::ReadForEver(call)]) {
        let disk = fs.fork();
        disk.fail(failure);
        let opened = open(Arc::new(disk.clone()));
        rejected += u32::from(opened.is_err());
        if let Err(error) = &opened {
            assert!(
                !matches!(error, mq_store::StoreError::Corrupt { .. }),
                "{failure:?}: taken for corruption: {error}"
            );
        }
        drop(opened);
        for seed in 0..3 {
            let what = format!("{failure:?}, seed {seed}");
            assert_eq!(content(&disk.fork().power_cut(seed), &what).short(), expected.short(), "{what}");
        }
    }
    assert!(u64::from(rejected) > reads / 2, "{rejected} of {} starts were rejected", 2 * reads);
}

#[test]
fn read_error_at_runtime_is_reported_without_loss() {
    let (mut notified, mut cases) = (0, 0);
    for call in 0..400 {
        let fs = CrashingFs::new();
        let opened = open(Arc::new(fs.clone())).expect("opens");
        fs.fail(Failure::Read(call));
        let mut issued = Issued::default();
        for op in script() {
            issued.issue(&opened.log, op);
            while !issued.settled() {
                std::thread::yield_now();
            }
            notified += u32::from(support::read_all(&opened.log).is_err());
            // Raft ends with the first call that fails.
            if issued.failed() {
                break;
            }
        }
        opened.log.stop();
        let over = fs.reads() <= call;
        drop(opened);
        let (acknowledged, pending) = issued.outcome().unwrap_or_else(|error| panic!("read {call}: {error}"));
        let mut certain = Model::default();
        acknowledged.iter().for_each(|op| certain.apply(op));
        let found = content(&fs.power_cut(call), &format!("read {call}"));
        assert!(certain.outcomes(&pending).contains(&found), "read {call}: {}", found.short());
        if over {
            break;
        }
        cases += 1;
    }
    assert!(notified > 20 && cases > 40, "{notified} failed reads told in {cases} cases");
}

#[test]
fn stalled_disk_delays_acknowledgments() {
    let fs = CrashingFs::new();
    let (opened, issued) = stalled(&fs);
    let mark = opened.log.watermark();
    std::thread::sleep(Duration::from_millis(100));
    let meanwhile = (issued.notified(), mark.flushed());
    // Release before asserting: the log cannot stop while its writer is blocked.
    fs.release();
    assert_eq!(meanwhile, (1, Some(EntryId::new(1, 0))), "only what came before the stall");
    until("all calls are told", || issued.settled());
    until("all is flushed", || mark.flushed() == Some(EntryId::new(1, 3)));
    let after = fs.power_cut(1);
    opened.log.stop();
    let (acknowledged, pending) = issued.outcome().expect("told in order");
    assert_eq!((acknowledged.len(), pending.len()), (4, 0));
    assert_eq!(content(&after, "after the stall").entries.len(), 4);
}

#[test]
fn power_loss_during_a_stall_loses_nothing_acknowledged() {
    for seed in 0..20 {
        let fs = CrashingFs::new();
        let (opened, issued) = stalled(&fs);
        let after = fs.power_cut(seed);
        until("all calls are told", || issued.settled());
        opened.log.stop();
        let (acknowledged, pending) = issued.outcome().expect("told in order");
        assert_eq!((acknowledged.len(), pending.len()), (1, 3), "seed {seed}");
        let mut certain = Model::default();
        certain.apply(&acknowledged[0]);
        let found = content(&after, &format!("seed {seed}"));
        assert!(certain.outcomes(&pending).contains(&found), "seed {seed}: {}", found.short());
    }
}

/// A log with one acknowledged entry, and three more after a sync that hangs.
fn stalled(fs: &CrashingFs) -> (support::Open, Issued) {
    let opened = open(Arc::new(fs.clone())).expect("opens");
    let mut issued = Issued::default();
    issued.issue(&opened.log, Op::Append(vec![entry(1, 0, 100)]));
    until("the first entry is acknowledged", || issued.settled());
    fs.stall();
    for index in 1..=3 {
        issued.issue(&opened.log, Op::Append(vec![entry(1, index, 150)]));
    }
    until("a sync hangs", || fs.stalled_syncs() > 0);
    (opened, issued)
}

fn until(what: &str, holds: impl Fn() -> bool) {
    let end = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < end, "waited 30 s until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn content(fs: &CrashingFs, what: &str) -> Model {
    let open = open(Arc::new(fs.clone())).unwrap_or_else(|e| panic!("{what}: {e}"));
    Model::of(&open.log, &open.files).expect("reads")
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
    let mut issued = Issued::default();
    for op in script() {
        issued.issue(&log, op);
        while !issued.settled() {
            std::thread::yield_now();
        }
    }
    let mark = log.watermark();
    log.stop();
    let failed = log.failed().is_some();
    let (acknowledged, pending) = issued.outcome()?;
    tried_again(&journal.events())?;
    if failed {
        if fails.is_none() {
            return Err("it failed without a reason".into());
        }
        if mark.wait(LogIndex(1_000)).is_ok() {
            return Err("a waiter was told of entries that never came".into());
        }
    } else if !pending.is_empty() {
        return Err("calls failed, the log did not".into());
    }
    let mut certain = Model::default();
    for op in &acknowledged {
        certain.apply(op);
    }
    Ok((certain, pending))
}

/// After a failed log operation the writer does no more I/O; likewise the sealer after a failed sparse index
/// write.
fn tried_again(events: &[Event]) -> Result<(), String> {
    let of_index = |op: &mq_store::fs::Op| format!("{op:?}").contains("sparse");
    for (at, event) in events.iter().enumerate() {
        let Event::End(number, false) = event else { continue };
        let failed = events.iter().find_map(|event| match event {
            Event::Begin(begun, op) if begun == number => Some(op),
            _ => None,
        });
        let index = failed.is_some_and(of_index);
        let later = events[at..].iter().find_map(|event| match event {
            Event::Begin(_, op) if of_index(op) == index => Some(op),
            _ => None,
        });
        if let Some(later) = later {
            return Err(format!("{later:?} after the failed {failed:?}"));
        }
    }
    Ok(())
}
