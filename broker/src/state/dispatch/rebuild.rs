//! Makes ConsumeQueues again that a restart found missing, beside the traffic.

use std::thread::JoinHandle;

use mq_store::consume_queue::Missing;
use mq_store::{QueueTable, StoreError};

/// The thread that rebuilds; ends with this value.
#[derive(Debug)]
pub(crate) struct Rebuild {
    queues: QueueTable,
    thread: Option<JoinHandle<()>>,
}

impl Rebuild {
    /// Starts it, if something is missing.
    pub(crate) fn start(queues: &QueueTable, missing: Missing) -> Result<Self, StoreError> {
        let mut started = Self { queues: queues.clone(), thread: None };
        if missing.is_empty() {
            return Ok(started);
        }
        let queues = queues.clone();
        let run = move || {
            // Not the end of the node: whoever reads these queues is told, and tries again.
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
    /// Whoever opens the folder next must not meet a thread that still writes in it.
    fn drop(&mut self) {
        self.queues.close();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}
