//! Named tasks with an owner. All tasks are spawned through this module.

use std::any::Any;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::exit::Exit;
use crate::shutdown::Shutdown;

/// How to handle a task's error or panic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnError {
    /// Shut the process down.
    StopProcess,
    /// Log a warning and continue.
    Log,
}

/// The return type of a task.
pub trait Outcome: Send + 'static {
    /// Returns the error message if the task failed.
    fn error(self) -> Option<String>;
}

impl Outcome for () {
    fn error(self) -> Option<String> {
        None
    }
}

impl<E: Display + Send + 'static> Outcome for Result<(), E> {
    fn error(self) -> Option<String> {
        self.err().map(|error| format!("{error:#}"))
    }
}

/// A set of tasks that share a shutdown signal and can be awaited together. Clones share the set.
#[derive(Debug, Clone)]
pub struct Tasks {
    tracker: TaskTracker,
    shutdown: Shutdown,
}

impl Tasks {
    /// Creates an empty set.
    #[must_use]
    pub fn new(shutdown: Shutdown) -> Self {
        Self { tracker: TaskTracker::new(), shutdown }
    }

    /// Returns a token that is cancelled when the tasks should stop.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.shutdown.token()
    }

    /// Returns the shutdown handle that a failing task triggers.
    #[must_use]
    pub fn shutdown(&self) -> &Shutdown {
        &self.shutdown
    }

    /// Spawns a task on the current runtime.
    pub fn spawn<F>(&self, name: &'static str, on_error: OnError, task: F) -> JoinHandle<()>
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        self.spawn_on(&Handle::current(), name, on_error, task)
    }

    /// Spawns a task on the given runtime.
    pub fn spawn_on<F>(
        &self,
        runtime: &Handle,
        name: &'static str,
        on_error: OnError,
        task: F,
    ) -> JoinHandle<()>
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        let shutdown = self.shutdown.clone();
        let supervised = async move {
            let Some(problem) = run(task).await else { return };
            match on_error {
                OnError::StopProcess => shutdown.fail(Exit::Failed, format!("task `{name}`: {problem}")),
                OnError::Log => tracing::warn!("task `{name}`: {problem}"),
            }
        };
        runtime.spawn(self.tracker.track_future(supervised))
    }

    /// Waits for all tasks to finish. Returns false on timeout.
    pub async fn wait(&self, timeout: Duration) -> bool {
        self.tracker.close();
        tokio::time::timeout(timeout, self.tracker.wait()).await.is_ok()
    }

    /// Returns the number of running tasks.
    #[must_use]
    pub fn running(&self) -> usize {
        self.tracker.len()
    }
}

/// Spawns a task that is not tied to a shutdown; its owner stops it by closing its input or through the
/// handle. A panic is logged.
#[expect(clippy::disallowed_methods, reason = "this is where tasks are started")]
pub fn spawn<F>(name: &'static str, task: F) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    tokio::spawn(async move {
        if let Some(problem) = run(task).await {
            tracing::error!("task `{name}`: {problem}");
        }
    })
}

/// Runs a task and returns its error or panic message, if any.
async fn run<F>(task: F) -> Option<String>
where
    F: Future<Output: Outcome> + Send,
{
    match (CatchPanic { task: Box::pin(task) }).await {
        Ok(outcome) => outcome.error(),
        Err(panic) => Some(format!("panicked: {}", panic_text(&*panic))),
    }
}

struct CatchPanic<'a, T> {
    task: Pin<Box<dyn Future<Output = T> + Send + 'a>>,
}

impl<T> Future for CatchPanic<'_, T> {
    type Output = Result<T, Box<dyn Any + Send>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // Unwind safety does not matter: a future that panicked is never polled again.
        match std::panic::catch_unwind(AssertUnwindSafe(|| self.task.as_mut().poll(context))) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use mq_timing::DEADLINE;

    use super::*;

    #[tokio::test]
    async fn error_in_a_critical_task_stops_the_process() {
        let tasks = Tasks::new(Shutdown::new());
        tasks.spawn("writer", OnError::StopProcess, async { Err::<(), _>("disk is gone") });
        assert!(tasks.wait(DEADLINE).await);
        let failure = tasks.shutdown().failure().expect("a failure");
        assert_eq!((failure.exit, &*failure.reason), (Exit::Failed, "task `writer`: disk is gone"));
        assert!(tasks.token().is_cancelled());
    }

    #[tokio::test]
    async fn panic_in_a_critical_task_stops_the_process() {
        let tasks = Tasks::new(Shutdown::new());
        tasks.spawn("writer", OnError::StopProcess, async {
            tokio::task::yield_now().await;
            assert!(std::hint::black_box(false), "wrong {}", "turn");
        });
        assert!(tasks.wait(DEADLINE).await);
        let reason = tasks.shutdown().failure().expect("a failure").reason;
        assert_eq!(reason, "task `writer`: panicked: wrong turn");
    }

    #[tokio::test]
    async fn other_task_failures_are_only_logged() {
        let tasks = Tasks::new(Shutdown::new());
        tasks.spawn("report", OnError::Log, async { Err::<(), _>("no listener") });
        tasks.spawn("report", OnError::Log, async { assert!(std::hint::black_box(false), "once") });
        tasks.spawn("report", OnError::StopProcess, async {});
        assert!(tasks.wait(DEADLINE).await);
        assert_eq!((tasks.shutdown().failure(), tasks.running()), (None, 0));
        assert!(!tasks.token().is_cancelled());
    }

    #[tokio::test]
    async fn wait_times_out_while_a_task_runs() {
        let tasks = Tasks::new(Shutdown::new());
        let token = tasks.token();
        tasks.spawn("server", OnError::Log, async move { token.cancelled().await });
        assert!(!tasks.wait(Duration::from_millis(20)).await);
        assert_eq!(tasks.running(), 1);
        tasks.shutdown().stop();
        assert!(tasks.wait(DEADLINE).await);
    }

    #[tokio::test]
    async fn panic_in_a_detached_task_is_caught() {
        spawn("detached", async { assert!(std::hint::black_box(false), "expected panic") })
            .await
            .expect("the panic does not reach the handle");
    }
}
