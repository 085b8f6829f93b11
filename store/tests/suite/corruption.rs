//! After any bit flip or file truncation, the log either opens having lost at most a torn tail, or fails with
//! an error that names the file. Reads never return wrong data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_store::fs::{CrashingFs, OpenMode};
use mq_store::{EntryId, FileSystem, LogIndex, StoreError, VoteRecord};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::support::model::Model;
use crate::support::{
    GROUP, OpenLog, SeedGuard, append, config, entry, open, open_with, seeds, truncate, wait,
};

/// A populated log and its entries.
struct Fixture {
    fs: CrashingFs,
    expected: Model,
    /// Entries before the last write batch.
    safe: usize,
}

/// Builds a log with segment rolls, votes and truncations. Each append is its own write batch.
fn populate(rng: &mut StdRng) -> Fixture {
    let fs = CrashingFs::new();
    let OpenLog { log, files, .. } = open(Arc::new(fs.clone())).expect("opens empty");
    let mut safe = 0;
    for round in 1..5_u64 {
        wait(|done| {
            log.save_vote(VoteRecord { term: round, node: 1, committed: true }, done);
            Ok(())
        })
        .expect("votes");
        for _ in 0..rng.random_range(2..6) {
            let next = log.last().map_or(0, |last| last.index.0 + 1);
            let term = log.last().map_or(1, |last| last.term.0.max(round));
            safe = usize::try_from(next).expect("fits in usize");
            let len = rng.random_range(1..1_500);
            append(&log, (0..rng.random_range(1..4)).map(|at| entry(term, next + at, len)).collect())
                .expect("appends");
        }
        if round < 4 && rng.random() {
            let last = log.last().expect("not empty").index.0;
            truncate(&log, Some(rng.random_range(last / 2..=last))).expect("truncates");
        }
    }
    let expected = Model::from_log(&log, &files).expect("reads");
    log.stop();
    Fixture { fs: fs.kill(), expected, safe }
}

/// Collects every file under `dir` with its length.
fn files(fs: &dyn FileSystem, dir: &Path, found: &mut Vec<(PathBuf, u64)>) {
    for name in fs.read_dir(dir).expect("a directory") {
        let path = dir.join(name);
        match fs.len(&path) {
            Ok(len) => found.push((path, len)),
            Err(_) => files(fs, &path, found),
        }
    }
}

fn all_files(fs: &CrashingFs) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    files(fs, Path::new(GROUP), &mut found);
    found.retain(|(_, len)| *len > 0);
    found
}

fn checkpoint(fixture: &Fixture, rng: &mut StdRng) -> Option<EntryId> {
    rng.random_bool(0.5).then(|| fixture.expected.entries[rng.random_range(0..fixture.safe)].0)
}

fn assert_names_file(error: &StoreError) {
    assert!(error.to_string().contains(GROUP), "no file is named: {error}");
}

/// Asserts that every read is correct or fails, and returns the number of entries.
fn compare(open: &OpenLog, fixture: &Fixture, context: &str) -> usize {
    let last = open.log.last().map_or(0, |last| last.index.0 + 1);
    for index in 0..last {
        match open.log.read(LogIndex(index), LogIndex(index + 1), 1) {
            Ok(read) => {
                let (id, body) = &fixture.expected.entries[usize::try_from(index).expect("fits in usize")];
                assert_eq!(
                    (&read[0].entry.id(), &read[0].entry.body),
                    (id, body),
                    "{context}: entry {index}"
                );
            }
            Err(error) => assert_names_file(&error),
        }
    }
    assert_eq!(open.files.vote(), fixture.expected.vote, "{context}: the vote");
    usize::try_from(last).expect("fits in usize")
}

#[test]
fn bit_flip_is_rejected_or_loses_at_most_the_last_batch() {
    let (mut rejected, mut opened) = (0, 0);
    for seed in seeds(60) {
        let _seed = SeedGuard(seed, "--test suite corruption::");
        let mut rng = StdRng::seed_from_u64(seed);
        let fixture = populate(&mut rng);
        let all = all_files(&fixture.fs);
        for _ in 0..50 {
            let (path, len) = &all[rng.random_range(0..all.len())];
            let (byte, bit) = (rng.random_range(0..*len), rng.random_range(0..8));
            let context = format!("bit {bit} of byte {byte} of {}", path.display());
            let fs = fixture.fs.fork();
            fs.flip_bit(path, byte, bit);
            let checkpointed = checkpoint(&fixture, &mut rng);
            match open_with(Arc::new(fs), Path::new(GROUP), config(), checkpointed) {
                Ok(open) => {
                    let count = compare(&open, &fixture, &context);
                    assert!(
                        count >= fixture.safe,
                        "{context}: {count} entries left, {} were synced before the last batch",
                        fixture.safe
                    );
                    opened += 1;
                }
                Err(error) => {
                    assert_names_file(&error);
                    rejected += 1;
                }
            }
        }
    }
    assert!(
        seeds(60).len() == 1 || (rejected > 200 && opened > 200),
        "{rejected} rejected, {opened} opened: both outcomes must be common"
    );
}

/// A truncated file yields a prefix of the log that still reaches the checkpoint, or an error.
#[test]
fn truncated_file_is_rejected_or_yields_a_prefix() {
    let mut rejected = 0;
    for seed in seeds(60) {
        let _seed = SeedGuard(seed, "--test suite corruption::");
        let mut rng = StdRng::seed_from_u64(seed);
        let fixture = populate(&mut rng);
        let mut all = all_files(&fixture.fs);
        all.retain(|(path, _)| path.starts_with(Path::new(GROUP).join("commitlog")));
        for _ in 0..30 {
            let (path, len) = &all[rng.random_range(0..all.len())];
            let new_len = rng.random_range(0..*len);
            let context = format!("{} truncated to {new_len} bytes", path.display());
            let fs = fixture.fs.fork();
            fs.open(path, OpenMode::ReadWrite).and_then(|file| file.set_len(new_len)).expect("truncate");
            let checkpointed = checkpoint(&fixture, &mut rng);
            match open_with(Arc::new(fs), Path::new(GROUP), config(), checkpointed) {
                Ok(open) => {
                    let count = compare(&open, &fixture, &context) as u64;
                    let covered = checkpointed.map_or(0, |c| c.index.0 + 1);
                    assert!(count >= covered, "{context}: {count} entries left of {covered} in a checkpoint");
                }
                Err(error) => {
                    assert_names_file(&error);
                    rejected += 1;
                }
            }
        }
    }
    assert!(seeds(60).len() == 1 || rejected > 100, "only {rejected} rejected");
}
