//! Rebuilds, in the background, the ConsumeQueues found missing at startup.

use std::thread::JoinHandle;

use mq_store::consume_queue::Missing;
use mq_store::{QueueTable, StoreError};

/// Handle of the rebuild thread, which stops on drop.
#[derive(Debug)]
pub(crate) struct Rebuild {
    queues: QueueTable,
    thread: Option<JoinHandle<()>>,
}

impl Rebuild {
    /// Starts the thread if anything is missing.
    pub(crate) fn start(queues: &QueueTable, missing: Missing) -> Result<Self, StoreError> {
        let mut started = Self { queues: queues.clone(), thread: None };
        if missing.is_empty() {
            return Ok(started);
        }
        let queues = queues.clone();
        let run = move || {
            // Not fatal: readers of these queues get an error and retry.
            if let Err(error) = queues.rebuild(&missing) {
                tracing::error!(%error, "ConsumeQueues could not be rebuilt; they are not readable here");
            }
        };
        let thread = std::thread::Builder::new().name("rebuild".to_owned()).spawn(run);
        let thread =
            thread.map_err(|error| StoreError::io("start thread for", "consumequeue".as_ref(), error))?;
        started.thread = Some(thread);
        Ok(started)
    }
}

impl Drop for Rebuild {
    /// Joins the thread so that it cannot write after the directory is reopened.
    fn drop(&mut self) {
        self.queues.close();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}
