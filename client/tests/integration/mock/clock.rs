//! Simulated time, for tests whose result depends on the client's timers.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

/// The time that passes whenever the runtime polls its sockets. A request takes a few ticks.
const TICK: Duration = Duration::from_micros(500);
/// Keeps delays in the kernel, such as a delayed TCP acknowledgement, short in simulated time.
const SPEED_MAX: u32 = 10;

thread_local! {
    static TICKER: RefCell<Option<JoinHandle<()>>> = const { RefCell::new(None) };
}

/// Makes tokio's clock advance only while this thread runs. Mocks that start afterwards share the thread, so a stall
/// expires no timeout. The test must not wait for another thread or process.
pub fn simulate_time() {
    tokio::time::pause();
    // Left to itself, a paused clock jumps to the next timeout while a response is still in a socket.
    let ticker = mq_runtime::tasks::spawn("clock", async {
        let (real, simulated) = (Instant::now(), tokio::time::Instant::now());
        loop {
            tokio::time::advance(TICK).await;
            if simulated.elapsed() > SPEED_MAX * real.elapsed() {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    });
    TICKER.set(Some(ticker));
}

pub(super) fn is_simulated() -> bool {
    TICKER.with_borrow(|ticker| ticker.as_ref().is_some_and(|ticker| !ticker.is_finished()))
}
