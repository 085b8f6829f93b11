//! Steps common to the `main` functions of both servers.

use std::error::Error;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mq_runtime::clock::{Clock, SystemClock};
use mq_runtime::config_file::Sources;
use mq_runtime::exit::Exit;
use mq_runtime::process::{self, NotStarted, StartFailure};
use mq_runtime::random::Random;
use mq_runtime::shutdown::{Shutdown, Signals};
use mq_runtime::tasks::Tasks;
use mq_runtime::telemetry::{self, LogFormat, TelemetryError};
use mq_store::{Backend, FileSystem, OsFileSystem};
use tokio::signal::unix::{SignalKind, signal};

/// A server's external dependencies, which tests replace.
#[derive(Clone)]
pub struct Deps {
    /// File system for all file access.
    pub fs: Arc<dyn FileSystem>,
    /// Source of wall-clock and monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Source of randomness for ids.
    pub random: Random,
    /// Storage engine of the state machine.
    pub backend: Backend,
}

impl Deps {
    /// Returns the production dependencies: the operating system's and RocksDB.
    pub fn system() -> Self {
        let (fs, clock) = (Arc::new(OsFileSystem), Arc::new(SystemClock::new()));
        Self { fs, clock, random: Random::from_os(), backend: Backend::Rocks }
    }
}

/// Command-line options that supply settings.
#[derive(Debug, clap::Args)]
pub struct ConfigArgs {
    /// Read settings from this TOML file.
    #[arg(short = 'c', long, visible_alias = "configFile", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Override one setting, taking precedence over the file and the environment. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// On an empty data directory, wait to be added to an existing group with `mqadmin addMember` instead of
    /// bootstrapping a new one. Same as `--set join=true`.
    #[arg(long)]
    pub join: bool,
}

impl ConfigArgs {
    /// Returns the sources to load the settings from.
    pub fn into_sources(mut self) -> Sources {
        self.set.extend(self.join.then(|| "join=true".to_owned()));
        Sources::new(self.config, self.set)
    }
}

/// Sets up logging, then logs the warnings that were collected before it was available.
pub fn init_logging(default_filter: &str, warnings: &[String]) -> Result<(), TelemetryError> {
    telemetry::init(default_filter, LogFormat::default())?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Wraps an error about the process's environment variables.
pub fn invalid_environment<E: StartFailure>(error: impl Error + Send + Sync + 'static) -> NotStarted<E> {
    NotStarted::System { what: "invalid environment", source: io::Error::other(error) }
}

/// Runs a command that works on a node's settings and files, and exits the process with its result.
pub fn run_offline(name: &str, command: impl FnOnce() -> Result<(), Box<dyn Error>>) -> ! {
    let result = command().inspect_err(|error| eprintln!("{name}: {error}"));
    process::exit_immediately(if result.is_ok() { Exit::Done } else { Exit::Failed })
}

/// Builds a runtime and runs `server` on it to completion.
pub fn block_on<E: StartFailure>(
    builder: &mut tokio::runtime::Builder,
    server: impl Future<Output = Result<Exit, NotStarted<E>>>,
) -> Result<Exit, NotStarted<E>> {
    let failed = |source| NotStarted::System { what: "failed to start the async runtime", source };
    let runtime = builder.enable_all().build().map_err(failed)?;
    let exit = runtime.block_on(server)?;
    // A blocking read from a hung disk must not delay the exit.
    runtime.shutdown_background();
    Ok(exit)
}

/// Signal handling and the shutdown sequence of a server process.
#[derive(Debug)]
pub struct Lifecycle {
    /// Triggered by a signal, or by the server on a fatal error.
    pub shutdown: Shutdown,
    /// Tasks that keep running until the server has stopped: the metrics and probe endpoints.
    pub tasks: Tasks,
    signals: Signals,
}

impl Lifecycle {
    /// Installs the SIGTERM and SIGINT handlers. Ignores SIGHUP, unless the server logs to a terminal.
    pub fn new<E: StartFailure>() -> Result<Self, NotStarted<E>> {
        let failed = |source| NotStarted::System { what: "failed to install signal handlers", source };
        let signals = Signals::new().map_err(failed)?;
        if !io::stderr().is_terminal() {
            // systemd takes death by SIGHUP for a clean exit. The handler outlives its stream.
            drop(signal(SignalKind::hangup()).map_err(failed)?);
        }
        Ok(Self { shutdown: Shutdown::new(), tasks: Tasks::new(Shutdown::new()), signals })
    }

    /// Waits for a signal or a fatal error.
    pub async fn shutdown_requested(&mut self) {
        self.shutdown.wait(&mut self.signals).await;
    }

    /// Like [`Self::shutdown_requested`], but a signal first runs `prepare` while the server still serves. Another
    /// signal cuts it short.
    pub async fn prepare_shutdown(&mut self, prepare: impl Future<Output = ()>) {
        let signalled = async {
            let name = self.signals.next().await;
            tracing::info!("{name} received, stopping");
            tokio::select! {
                biased;
                () = prepare => {}
                name = self.signals.next() => tracing::info!("{name} received, stopping now"),
            }
        };
        self.shutdown.token().run_until_cancelled(signalled).await;
        self.shutdown.stop();
    }

    /// Waits for a shutdown request, then runs `stop` for at most `timeout`; exiting before it completes loses no
    /// data. After a disk failure, exits the process at once instead.
    pub async fn run(mut self, timeout: Duration, stop: impl Future<Output = ()>) -> Exit {
        self.shutdown_requested().await;
        let exit = self.shutdown.exit();
        if exit == Exit::Disk {
            process::exit_immediately(exit);
        }
        process::stop_within(timeout, &mut self.signals, stop).await;
        self.tasks.shutdown().stop();
        self.tasks.wait(Duration::from_secs(1)).await;
        exit
    }
}
