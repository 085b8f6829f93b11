//! Progress of long operations, on standard error.
//!
//! A terminal shows one line that is updated in place. Any other standard error gets a plain line every ten seconds. An
//! operation that ends quickly prints nothing.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The delay before the first report and the interval between reports.
const TERMINAL_PACE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(200));
const PLAIN_PACE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(10));
const ERASE_LINE: &str = "\r\x1b[K";
/// A line that wrapped could not be erased, so wrapping is off while it is written.
const WRAP_OFF: &str = "\x1b[?7l";
const WRAP_ON: &str = "\x1b[?7h";

/// Whether the terminal's current line holds a report.
static IS_DRAWN: Mutex<bool> = Mutex::new(false);

/// Reports on an operation until it is dropped, as in `creating topics: 120 of 500 (24%), 7s`.
pub(crate) struct Progress {
    state: Arc<Mutex<State>>,
    /// Dropping the sender stops the thread.
    reporter: Option<(mpsc::SyncSender<()>, JoinHandle<()>)>,
}

#[derive(Default)]
struct State {
    label: String,
    done: u64,
    total: Option<u64>,
    detail: String,
}

impl Progress {
    /// Starts reporting on an operation of unknown size.
    pub(crate) fn start(label: impl Into<String>) -> Self {
        let state = Arc::new(Mutex::new(State { label: label.into(), ..State::default() }));
        let ((stop, stopped), shared) = (mpsc::sync_channel(0), Arc::clone(&state));
        // A thread keeps reporting while the command blocks. If it cannot start, the command runs without reports.
        let thread = thread::Builder::new().name("progress".into()).spawn(move || report(&shared, &stopped));
        Self { state, reporter: thread.ok().map(|thread| (stop, thread)) }
    }

    /// Starts reporting on an operation of `total` items.
    pub(crate) fn with_total(label: impl Into<String>, total: u64) -> Self {
        let progress = Self::start(label);
        progress.state.lock().total = Some(total);
        progress
    }

    /// Counts finished items.
    pub(crate) fn add(&self, items: u64) {
        let mut state = self.state.lock();
        state.done = state.done.saturating_add(items);
    }

    /// Replaces the text that follows the count.
    pub(crate) fn set_detail(&self, detail: impl Into<String>) {
        self.state.lock().detail = detail.into();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.reporter.take() {
            drop(stop);
            let _ = thread.join();
        }
        suspend(|| ());
    }
}

/// Erases the report from the terminal and keeps it away while `print` runs. `print` must not call this function.
pub(crate) fn suspend<T>(print: impl FnOnce() -> T) -> T {
    let mut is_drawn = IS_DRAWN.lock();
    if std::mem::take(&mut *is_drawn) {
        write(ERASE_LINE);
    }
    print()
}

fn report(state: &Mutex<State>, stopped: &mpsc::Receiver<()>) {
    let in_place =
        std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
    let (mut wait, interval) = if in_place { TERMINAL_PACE } else { PLAIN_PACE };
    let started = Instant::now();
    while stopped.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
        wait = interval;
        let text = state.lock().describe(started.elapsed());
        let mut is_drawn = IS_DRAWN.lock();
        *is_drawn = in_place;
        write(&if in_place { format!("{ERASE_LINE}{WRAP_OFF}{text}{WRAP_ON}") } else { text + "\n" });
    }
}

/// A closed standard error must not fail the operation.
fn write(text: &str) {
    let _ = std::io::stderr().write_all(text.as_bytes());
}

impl State {
    fn describe(&self, elapsed: Duration) -> String {
        let Self { label, done, total, detail } = self;
        let count = match *total {
            Some(total @ 1..) => {
                format!("{done} of {total} ({}%)", (u128::from(*done) * 100 / u128::from(total)).min(100))
            }
            _ if *done > 0 => done.to_string(),
            _ => String::new(),
        };
        let elapsed = humantime::format_duration(Duration::from_secs(elapsed.as_secs())).to_string();
        let parts: Vec<_> = [&*count, detail, &elapsed].into_iter().filter(|part| !part.is_empty()).collect();
        format!("{label}: {}", parts.join(", ")).replace(char::is_control, " ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_one_line_of_what_is_known() {
        let describe = |done, total, detail: &str| {
            State { label: "x".into(), done, total, detail: detail.into() }
                .describe(Duration::from_millis(61_900))
        };
        assert_eq!(describe(0, None, ""), "x: 1m 1s");
        assert_eq!(describe(7, None, "a\nb"), "x: 7, a b, 1m 1s");
        assert_eq!(describe(1, Some(3), ""), "x: 1 of 3 (33%), 1m 1s");
        assert_eq!(describe(0, Some(0), ""), "x: 1m 1s");
    }
}
