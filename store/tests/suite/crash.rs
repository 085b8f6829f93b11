//! Random operations followed by kills and power loss, also during recovery: no acknowledged entry is lost,
//! votes never regress, and truncated entries never reappear.

use crate::support::history::History;
use crate::support::{SeedGuard, seeds};

#[test]
fn acknowledged_operations_survive_crashes() {
    for seed in seeds(1_000) {
        let _seed = SeedGuard(seed, "--test suite crash::");
        if let Err(error) = History::new(seed, false).run() {
            panic!("{error}");
        }
    }
}

#[test]
fn acknowledging_before_sync_is_detected() {
    let found = (0..300).find(|seed| History::new(*seed, true).run().is_err());
    assert!(found.is_some(), "the injected bug was not detected in 300 histories");
}
