//! Restarts a group in place, keeping its handle valid. A snapshot cannot be installed while Raft is running.
//!
//! Invariant: between stopping the old log writer and opening the new log, no log file is open for writing.
//! Any failure stops the group.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mq_store::{GroupFiles, StoreError};

use super::start::start_raft;
use super::stop::{close_state, stop_raft};
use super::{Inner, RaftGroup, STOP_TIMEOUT};
use crate::bootstrap::Start;
use crate::context::{Context, FileChange, Owner};
use crate::error::StartError;

/// Time for the log writer to drain its queue. Exceeding it counts as a hung disk, which ends the process.
const WRITER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for readers of the state to finish.
const STATE_TIMEOUT: Duration = Duration::from_secs(60);

impl RaftGroup {
    /// Stops Raft, the state and the log, runs `change` on the files, and starts them again. Meanwhile
    /// requests are handled as on a follower. The restart completes even if the returned future is dropped.
    ///
    /// # Errors
    /// The group is stopping or not formed, or the restart failed and stopped it.
    pub async fn restart_in_place(
        &self,
        change: impl FnOnce(&GroupFiles) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), StartError> {
        let inner = self.inner.clone();
        // Not a task of the group: shutdown waits for it instead of aborting it.
        let restarted = self.inner.transport.handle().spawn(restart(inner, change));
        restarted.await.map_err(|e| StartError::Raft(e.to_string()))?
    }
}

impl Owner for Inner {
    fn context(&self) -> &Context {
        &self.cx
    }

    fn restart(self: Arc<Self>, change: FileChange) -> BoxFuture<'static, Result<(), StartError>> {
        Box::pin(restart(self, change))
    }
}

async fn restart(
    inner: Arc<Inner>,
    change: impl FnOnce(&GroupFiles) -> Result<(), StoreError> + Send + 'static,
) -> Result<(), StartError> {
    let _lifecycle = inner.lifecycle.lock().await;
    if inner.cx.stopped() {
        return Err(StartError::Store(StoreError::Stopped));
    }
    stop(&inner).await?;
    let files = inner.cx.files.clone();
    let changed = tokio::task::spawn_blocking(move || change(&files)).await;
    let changed = changed.map_err(|e| StartError::Raft(e.to_string())).and_then(|done| Ok(done?));
    let started = match changed {
        Ok(()) => start_raft(&inner, Start::Join).await,
        Err(error) => Err(error),
    };
    if let Err(error) = &started {
        inner.cx.raise(error);
    }
    started
}

async fn stop(inner: &Inner) -> Result<(), StartError> {
    let Some(running) = inner.cx.take_running() else {
        return Err(StartError::Raft(format!("group {} is not formed", inner.cx.config.group)));
    };
    let state_store = inner.cx.endpoint.checkpoints();
    inner.cx.endpoint.take_raft();
    inner.running_tasks.lock().abort_all();
    inner.cx.leadership.send_modify(|l| (l.leader, l.me, l.ready) = (None, false, false));
    if !stop_raft(&running.raft).await {
        let error = StartError::Raft(format!("raft did not stop within {STOP_TIMEOUT:?}"));
        inner.cx.raise(&error);
        return Err(error);
    }
    if let Err(error) = running.apply.lock().await.stop(false).await {
        inner.cx.fatal.raise_apply(&error);
        return Err(StartError::Apply(error));
    }
    let log = running.log.clone();
    let stopped = tokio::task::spawn_blocking(move || log.stop());
    if tokio::time::timeout(WRITER_TIMEOUT, stopped).await.is_err() {
        let text = format!("the log writer did not stop within {WRITER_TIMEOUT:?}");
        let source = std::io::Error::new(std::io::ErrorKind::TimedOut, text);
        let error = StoreError::io("fdatasync", &inner.cx.config.dir, source);
        inner.cx.fatal.raise_store(&error);
        return Err(error.into());
    }
    if let Some(error) = running.log.failed() {
        inner.cx.fatal.raise_store(&error);
        return Err(error.into());
    }
    drop(running);
    if tokio::time::timeout(STATE_TIMEOUT, close_state(state_store)).await.is_err() {
        let error = StartError::Raft(format!("the state is still in use after {STATE_TIMEOUT:?}"));
        inner.cx.raise(&error);
        return Err(error);
    }
    Ok(())
}
