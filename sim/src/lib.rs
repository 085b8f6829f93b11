//! Runs unmodified threaded code deterministically, in simulated time and on a simulated network.
//!
//! A program that links this crate replaces the libc functions for threads, futexes, time, randomness, epoll and TCP.
//! Within [`run`], one thread runs at a time, in an order that depends only on the seed. Other threads get the real
//! functions.

mod kernel;
mod network;
mod process;
mod scenario;
mod syscalls;
mod thread;

use std::time::Duration;

pub use network::LinkQuality;
pub use process::{Host, Process};
pub use scenario::scenario;
pub use syscalls::exit;

/// Runs `main` as the first thread of a simulation, on host 127.0.0.1. When it returns, all other threads stop for good.
///
/// # Panics
/// `main` panics, or this process has already run a simulation: its static variables would influence the second one.
pub fn run<T: Send>(seed: u64, main: impl FnOnce() -> T + Send) -> T {
    // A new thread has not drawn the keys of its hash maps yet.
    let outcome = std::thread::scope(|scope| {
        let first = scope.spawn(|| {
            syscalls::prepare_process();
            thread::enter(kernel::boot(seed));
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(main));
            thread::leave();
            outcome
        });
        first.join().flatten()
    });
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The progress of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The simulated time.
    pub time: Duration,
    /// How often a thread was scheduled.
    pub steps: u64,
    /// A hash of the thread and time of every step, and of every packet.
    pub digest: u64,
}

/// Returns the progress without influencing the simulation.
pub fn progress() -> Progress {
    kernel::with(|kernel| kernel.progress())
}

/// Returns whether the simulator's own code is running, as opposed to the program's.
#[doc(hidden)]
pub fn is_in_simulator() -> bool {
    kernel::is_running()
}

/// Waits for the next step of another thread of this process, and returns before any further step.
pub fn await_step() {
    thread::block(kernel::Wait::Step, None);
}
