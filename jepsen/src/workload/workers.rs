//! Runs the workers of a load until it is stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinSet;

/// Repeats one step.
pub(super) trait Worker: Send + 'static {
    /// Waits until the next operation is due and runs it.
    fn step(&mut self) -> impl Future<Output = ()> + Send;
}

/// Running workers of one kind.
#[derive(Debug)]
pub(super) struct Workers<W> {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<W>,
}

impl<W> Default for Workers<W> {
    fn default() -> Self {
        Self { stop: Arc::default(), tasks: JoinSet::new() }
    }
}

impl<W: Worker> Workers<W> {
    pub(super) fn start(workers: impl IntoIterator<Item = W>) -> Self {
        let mut running = Self::default();
        for mut worker in workers {
            let stop = Arc::clone(&running.stop);
            running.tasks.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    worker.step().await;
                }
                worker
            });
        }
        running
    }

    /// Lets the workers end after their current step.
    pub(super) fn request_stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Stops the workers after their current step and returns them.
    pub(super) async fn stop(&mut self) -> anyhow::Result<Vec<W>> {
        self.request_stop();
        let mut workers = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            workers.push(ended?);
        }
        Ok(workers)
    }
}
