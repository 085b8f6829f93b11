//! Startup errors and exit paths of a server process.

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Duration;

use crate::admin_http::BindError;
use crate::config_file::ConfigError;
use crate::exit::Exit;
use crate::shutdown::Signals;
use crate::telemetry::TelemetryError;

/// Rust's exit code for a panic on the main thread.
const PANIC_EXIT_CODE: u8 = 101;

/// A server-specific startup error.
pub trait StartFailure: Error {
    /// Returns the exit code for this error.
    fn exit(&self) -> Exit;
}

/// The reason a process failed to start.
#[derive(Debug, thiserror::Error)]
pub enum NotStarted<E: StartFailure> {
    /// The settings are unreadable or invalid.
    #[error("{0}")]
    Settings(#[from] Box<ConfigError>),
    /// Logging could not be set up.
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
    /// A listen address could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The server failed to start.
    #[error("{0}")]
    Start(E),
    /// An operating system call failed.
    #[error("{what}: {source}")]
    System {
        /// The operation that failed.
        what: &'static str,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl<E: StartFailure> From<ConfigError> for NotStarted<E> {
    fn from(error: ConfigError) -> Self {
        Self::Settings(Box::new(error))
    }
}

impl<E: StartFailure> NotStarted<E> {
    /// Returns the exit code for this error.
    pub fn exit(&self) -> Exit {
        match self {
            Self::Settings(_) | Self::Telemetry(_) => Exit::Config,
            Self::Start(error) => error.exit(),
            // A busy port or a missing address may pass, so a supervisor should try again.
            Self::Bind(_) | Self::System { .. } => Exit::Failed,
        }
    }
}

/// Runs a server's `main`, prints any startup error to stderr, and exits the process.
pub fn run_and_exit<E: StartFailure>(main: impl FnOnce() -> Result<Exit, NotStarted<E>>) -> ! {
    let exit = catch_unwind(AssertUnwindSafe(|| run_main(main)));
    exit_without_handlers(exit.map_or(PANIC_EXIT_CODE, Exit::code))
}

#[doc(hidden)]
#[deprecated(note = "use `run_and_exit`; returning from `main` can abort while RocksDB threads are running")]
pub fn run<E: StartFailure>(main: impl FnOnce() -> Result<Exit, NotStarted<E>>) -> ExitCode {
    run_main(main).into()
}

fn run_main<E: StartFailure>(main: impl FnOnce() -> Result<Exit, NotStarted<E>>) -> Exit {
    // The allocator requests huge pages, half of which would stay unused in a process this small.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        eprintln!("warning: failed to disable transparent huge pages: {error}");
    }
    main().unwrap_or_else(|error| {
        crate::telemetry::report_error(&error.to_string());
        error.exit()
    })
}

/// Calls `_exit(2)`. Exit handlers would destroy RocksDB's static objects while other threads still use them, which
/// aborts the process. No output is lost: servers write whole lines, and those are not buffered.
fn exit_without_handlers(code: u8) -> ! {
    signal_hook::low_level::exit(code.into())
}

/// Exits after a disk failure without running destructors; a restart recovers from the log. The process can
/// linger until hung I/O returns, so its sockets are shut down first.
pub fn exit_immediately(exit: Exit) -> ! {
    crate::sockets::shutdown_all();
    exit_without_handlers(exit.code())
}

#[doc(hidden)]
#[deprecated(note = "use `exit_immediately`")]
pub fn leave_hanging_disk(exit: Exit) -> ! {
    exit_immediately(exit)
}

/// Runs `stop` until it completes, `timeout` elapses or another signal arrives. Exiting early loses no data.
pub async fn stop_within(timeout: Duration, signals: &mut Signals, stop: impl Future<Output = ()>) {
    tokio::select! {
        result = tokio::time::timeout(timeout, stop) => {
            if result.is_err() {
                tracing::warn!(?timeout, "graceful shutdown timed out; exiting");
            }
        }
        signal = signals.next() => tracing::warn!(signal, "received a signal during shutdown; exiting"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("wiped")]
    struct Wiped;

    impl StartFailure for Wiped {
        fn exit(&self) -> Exit {
            Exit::Identity
        }
    }

    /// Simulates RocksDB's static destructors: `exit(3)` also runs the calling thread's thread-local destructors.
    struct AbortOnDrop;

    impl Drop for AbortOnDrop {
        fn drop(&mut self) {
            std::process::abort();
        }
    }

    #[test]
    fn exit_runs_no_exit_handlers() {
        const CASE: &str = "MQ_TEST_EXIT";
        thread_local!(static HANDLER: AbortOnDrop = const { AbortOnDrop });
        if let Ok(case) = std::env::var(CASE) {
            HANDLER.with(|_| ());
            match case.as_str() {
                "stopped" => run_and_exit::<Wiped>(|| Ok(Exit::Damage)),
                "not started" => run_and_exit(|| Err(NotStarted::Start(Wiped))),
                "panic" => run_and_exit::<Wiped>(|| panic!("a bug")),
                _ => exit_immediately(Exit::Disk),
            }
        }
        for (case, code) in [("disk", 70), ("stopped", 71), ("not started", 72), ("panic", 101)] {
            let mut child = std::process::Command::new(std::env::current_exe().expect("the test binary"));
            child.args(["--exact", "process::tests::exit_runs_no_exit_handlers"]).env(CASE, case);
            let output = child.output().expect("spawns");
            assert_eq!(output.status.code(), Some(code), "{case}: {output:?}");
        }
    }

    #[test]
    fn errors_map_to_exit_codes() {
        assert_eq!(NotStarted::Start(Wiped).exit(), Exit::Identity);
        let source = std::io::Error::other("x");
        assert_eq!(NotStarted::<Wiped>::System { what: "test", source }.exit(), Exit::Failed);
        assert_eq!(NotStarted::Start(Wiped).to_string(), "wiped");
    }
}
