//! Shutdown coordination, triggered by a signal or a fatal error.

use std::sync::Arc;

use parking_lot::Mutex;
#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::exit::Exit;

/// A one-shot shutdown request and its cause. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Shutdown {
    token: CancellationToken,
    failure: Arc<Mutex<Option<Failure>>>,
}

/// The fatal error that caused a shutdown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Exit code.
    pub exit: Exit,
    /// Human-readable description.
    pub reason: String,
}

impl Shutdown {
    /// Creates a handle with no shutdown requested.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a token that is cancelled on shutdown.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// Requests a shutdown.
    pub fn stop(&self) {
        self.token.cancel();
    }

    /// Requests a shutdown because of a fatal error. The first failure determines the exit code.
    pub fn fail(&self, exit: Exit, reason: impl Into<String>) {
        let reason = reason.into();
        tracing::error!(code = exit.code(), "stopping: {reason}");
        self.failure.lock().get_or_insert(Failure { exit, reason });
        self.token.cancel();
    }

    /// Returns the first failure, if any.
    #[must_use]
    pub fn failure(&self) -> Option<Failure> {
        self.failure.lock().clone()
    }

    /// Returns the exit code for the process.
    #[must_use]
    pub fn exit(&self) -> Exit {
        self.failure.lock().as_ref().map_or(Exit::Done, |failure| failure.exit)
    }

    /// Waits for a signal, [`Self::stop`] or [`Self::fail`].
    #[cfg(unix)]
    pub async fn wait(&self, signals: &mut Signals) {
        tokio::select! {
            () = self.token.cancelled() => {}
            name = signals.next() => {
                tracing::info!("{name} received, stopping");
                self.stop();
            }
        }
    }
}

/// Handlers for SIGTERM and SIGINT. Once they are installed, these signals no longer terminate the process.
#[cfg(unix)]
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

#[cfg(unix)]
impl Signals {
    /// Installs the handlers.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_decides() {
        let shutdown = Shutdown::new();
        assert_eq!((shutdown.exit(), shutdown.token().is_cancelled()), (Exit::Done, false));
        shutdown.clone().fail(Exit::Disk, "fsync failed");
        shutdown.fail(Exit::Failed, "and then this");
        assert!(shutdown.token().is_cancelled());
        let failure = Failure { exit: Exit::Disk, reason: "fsync failed".to_owned() };
        assert_eq!((shutdown.exit(), shutdown.failure()), (Exit::Disk, Some(failure)));
    }

    #[tokio::test]
    async fn sigterm_ends_the_wait_and_not_the_process() {
        let mut signals = Signals::new().expect("install handlers");
        let shutdown = Shutdown::new();
        let process = rustix::process::getpid();
        rustix::process::kill_process(process, rustix::process::Signal::TERM).expect("own process");
        let waited = tokio::time::timeout(mq_timing::DEADLINE, shutdown.wait(&mut signals)).await;
        waited.expect("the signal ends the wait");
        assert!(shutdown.token().is_cancelled());
        assert_eq!(shutdown.exit(), Exit::Done);
    }

    #[tokio::test]
    async fn failure_ends_the_wait() {
        let mut signals = Signals::new().expect("install handlers");
        let shutdown = Shutdown::new();
        shutdown.fail(Exit::Identity, "directory of another cluster");
        shutdown.wait(&mut signals).await;
        assert_eq!(shutdown.exit().code(), 72);
    }
}
