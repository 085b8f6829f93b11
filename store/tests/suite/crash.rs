//! Any mix of append, roll, truncate, purge and vote, then kills, reopens and power cuts, also inside of recovery:
//! no acknowledged entry is lost, votes never regress, and truncated entries never reappear.

use crate::support::history::History;
use crate::support::{Seed, seeds};

#[test]
fn nothing_acknowledged_is_lost_and_nothing_truncated_comes_back() {
    for seed in seeds(1_000) {
        let _seed = Seed(seed, "--test suite crash::");
        if let Err(error) = History::new(seed, false).run() {
            panic!("{error}");
        }
    }
}

#[test]
fn the_bug_of_reporting_before_the_sync_is_found() {
    let found = (0..300).find(|seed| History::new(*seed, true).run().is_err());
    assert!(
        found.is_some(),
        "300 histories with the bug in, and none lost anything: the test proves nothing"
    );
}
