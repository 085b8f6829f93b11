//! Every message that a subscribed group passes is acknowledged, filtered out, dead-lettered or counted as skipped.

mod grpc;
mod java;
mod model;
mod node;
mod reports;
mod sequence;
mod stale_positions;

use std::collections::BTreeSet;

const FIXED_SEEDS: [u64; 3] = [1, 2, 3];
/// Each has found a bug.
const REGRESSION_SEEDS: [u64; 1] = [15_707_484_517_723_861_260];
const FRESH_SEEDS: usize = 20;

#[test]
fn fixed_sequences_keep_the_balance() {
    let reached: BTreeSet<_> = std::thread::scope(|scope| {
        let runs = FIXED_SEEDS.map(|seed| scope.spawn(move || sequence::run(seed)));
        runs.into_iter().flat_map(|run| run.join().expect("a sequence failed")).collect()
    });
    let missing: Vec<_> = sequence::cases().filter(|case| !reached.contains(case)).collect();
    assert!(missing.is_empty(), "no seed reaches {missing:?}");
}

#[test]
#[ignore = "long"]
fn fresh_sequences_keep_the_balance() {
    let seeds = match std::env::var("BALANCE_SEED") {
        Ok(seed) => vec![seed.parse().expect("BALANCE_SEED must be a number")],
        Err(_) => (0..FRESH_SEEDS).map(|_| mq_runtime::random::u64()).chain(REGRESSION_SEEDS).collect(),
    };
    for seed in seeds {
        sequence::run(seed);
    }
}
