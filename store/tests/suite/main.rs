//! Integration tests of the store, in one binary to save compile time.

mod checkpoint;
mod checkpoint_power_loss;
mod commit_log;
mod consume_queue;
mod corruption;
mod crash;
mod digest;
mod frame_transfer;
mod index;
mod io_error;
mod lost_tail;
mod queue_verify;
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
