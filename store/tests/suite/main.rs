//! Integration tests of the store, in one binary to save compile time.

mod checkpoint;
mod checkpoint_power_cut;
mod commit_log;
mod consume_queue;
mod crash;
mod damage;
mod digest;
mod exchange;
mod index;
mod io_error;
mod lost_tail;
mod queue_proof;
mod recording;
mod recovery;
mod rollback;
mod sealed;
mod snapshot_install;
mod staging;
mod state;
mod support;
mod unreadable;
mod zero_ahead;
