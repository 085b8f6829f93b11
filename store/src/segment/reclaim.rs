//! Frees the blocks of a deleted segment in steps.
//!
//! A file system that discards freed blocks, or journals their release, keeps the disk busy for as long as that takes. For a
//! whole segment, the syncs of every log on the disk would wait for hundreds of milliseconds.

use std::time::{Duration, Instant};

use crate::fs::File;

const STEP_BYTES: u64 = 4 << 20;
/// After a step, the disk is left to others for this many times its duration.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Shrinks a file that has no name, until `hurry` returns true. Closing the file frees the rest, also after an error.
pub(super) fn shrink(file: &dyn File, hurry: impl Fn() -> bool) {
    let mut len = file.len().unwrap_or(0);
    while len > STEP_BYTES && !hurry() {
        len -= STEP_BYTES;
        let started = Instant::now();
        if file.set_len(len).is_err() {
            return;
        }
        std::thread::sleep((PAUSE_FACTOR * started.elapsed()).min(PAUSE_MAX));
    }
}
