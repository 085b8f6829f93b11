//! Spreads a long computation over time, so that it never takes a core from the requests for long.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The work between two pauses.
const SLICE: Duration = Duration::from_micros(500);
const PAUSE: Duration = Duration::from_millis(2);

pub(crate) struct Pace {
    resumed: Cell<Instant>,
    worked: Cell<Duration>,
}

impl Pace {
    pub(crate) fn start() -> Self {
        Self { resumed: Cell::new(Instant::now()), worked: Cell::default() }
    }

    /// Blocks the thread if a pause is due. The caller must hold no lock.
    pub(crate) fn step(&self) {
        self.step_with(|| PAUSE);
    }

    /// Like [`Self::step`], with the length of the pause.
    pub(crate) fn step_with(&self, pause: impl FnOnce() -> Duration) {
        if self.resumed.get().elapsed() >= SLICE {
            self.worked.set(self.worked());
            std::thread::sleep(pause());
            self.resumed.set(Instant::now());
        }
    }

    /// Returns the time since the start, without the pauses.
    pub(crate) fn worked(&self) -> Duration {
        self.worked.get() + self.resumed.get().elapsed()
    }
}
