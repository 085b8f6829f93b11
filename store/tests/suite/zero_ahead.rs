//! Zeroing ahead of the writer does not change the log's behavior.

use std::path::Path;
use std::sync::Arc;

use mq_store::fs::{CrashingFs, Failure};
use mq_store::{CommitLogConfig, FileSystem};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::support::{self, GROUP, OpenLog, SeedGuard, append, entry, open_with, read_all, seeds, truncate};

/// Uses 64 KiB segments, with zeroing from 512 bytes per second.
fn config() -> CommitLogConfig {
    CommitLogConfig { segment_size: 64 << 10, zero_ahead_bytes: 32 << 10, ..support::config() }
}

fn open(fs: &CrashingFs) -> OpenLog {
    let fs: Arc<dyn FileSystem> = Arc::new(fs.clone());
    open_with(fs, Path::new(GROUP), config(), None).expect("opens")
}

/// The acknowledged entries: (term, index, body length).
type Model = Vec<(u64, u64, usize)>;

/// Appends and truncates for `steps` or until a failure, tracking acknowledged entries in the model. Returns
/// how many must survive: fewer than all after a failed truncation, which may have taken effect.
fn run(open: &OpenLog, model: &mut Model, rng: &mut StdRng, term: u64, steps: usize) -> usize {
    for _ in 0..steps {
        if rng.random_ratio(1, 12) && model.len() > 4 {
            let keep = rng.random_range(model.len() / 2..model.len());
            if truncate(&open.log, Some(keep as u64 - 1)).is_err() {
                return keep;
            }
            model.truncate(keep);
            continue;
        }
        let count = rng.random_range(1..5);
        let batch: Model =
            (0..count).map(|at| (term, (model.len() + at) as u64, rng.random_range(1..1_500))).collect();
        if append(&open.log, batch.iter().map(|(t, i, len)| entry(*t, *i, *len)).collect()).is_err() {
            return model.len();
        }
        model.extend(batch);
    }
    model.len()
}

/// Returns the log's entries: the acknowledged ones, possibly followed by unacknowledged ones.
fn check(open: &OpenLog, model: &Model, durable: usize) -> Model {
    let found: Model = read_all(&open.log)
        .expect("reads")
        .iter()
        .map(|e| (e.entry.term.0, e.entry.index.0, e.entry.body.len()))
        .collect();
    for placed in read_all(&open.log).expect("reads") {
        let (term, index) = (placed.entry.term.0, placed.entry.index.0);
        assert_eq!(placed.entry, entry(term, index, placed.entry.body.len()).entry);
    }
    let common = found.iter().zip(model).take_while(|(a, b)| a == b).count();
    assert!(common >= durable, "{common} of {durable} acknowledged entries");
    found
}

#[test]
fn power_loss_loses_no_acknowledged_entry() {
    for seed in seeds(60) {
        let _seed = SeedGuard(seed, "--test suite zero_ahead::");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut fs = CrashingFs::new();
        let mut model = Model::new();
        for term in 1..5 {
            let opened = open(&fs);
            model = check(&opened, &model, model.len());
            let steps = rng.random_range(1..40);
            run(&opened, &mut model, &mut rng, term, steps);
            assert!(opened.log.failed().is_none());
            // The zeroing thread may be at any step.
            fs = if rng.random() { fs.power_cut(rng.random()) } else { fs.kill() };
        }
        check(&open(&fs), &model, model.len());
    }
}

#[test]
fn io_error_loses_no_acknowledged_entry() {
    for seed in seeds(80) {
        let _seed = SeedGuard(seed, "--test suite zero_ahead::");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut fs = CrashingFs::new();
        let opened = open(&fs);
        let mut model = Model::new();
        let at = rng.random_range(0..120);
        fs.fail(match seed % 3 {
            0 => Failure::Once(at),
            1 => Failure::LostSync(at),
            _ => Failure::ForEver(at),
        });
        let durable = run(&opened, &mut model, &mut rng, 1, 60);
        drop(opened);
        fs = if rng.random() { fs.power_cut(rng.random()) } else { fs.kill() };
        check(&open(&fs), &model, durable);
    }
}
