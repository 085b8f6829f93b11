//! Purges the Raft log up to the retention floor, then deletes its segments.
//!
//! Invariants:
//! - Nothing after the oldest retained checkpoint is purged: a restart begins there if the newest one is
//!   corrupt.
//! - A thinned segment stays until every retained checkpoint lists its kept file, because replay writes that file again.
//! - Entries after a snapshot that is being sent are kept, and so is every byte that the transfer reads.
//! - The newest items frame at or before the oldest checkpoint is kept, because it restores the group clock.
//! - The purge point is durable before the log's new start offset, and that before any file is unlinked.

use std::sync::Arc;
use std::time::Duration;

use mq_node::health::Task;
use mq_runtime::ticks;
use mq_store::commit_log::CommitLog;
use mq_store::{LogIndex, StateStore, StoreError};

use super::offers::NO_PINS;
use crate::apply::{Floor, RetentionFloor};
use crate::context::Context;
use crate::types::Raft;
use tokio::time::Instant;

/// Interval for noticing a new checkpoint or a finished transfer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An interrupted transfer can resume within this time.
const STAGING_TTL: Duration = Duration::from_secs(600);

const DELETE_SEGMENTS: Task = Task::essential("delete purged segments");
const DELETE_STAGING: Task = Task::auxiliary("delete an abandoned snapshot");

/// Runs as long as this Raft instance.
pub(crate) async fn follow(
    cx: &Context,
    retention: &RetentionFloor,
    raft: Raft,
    log: CommitLog,
    checkpoints: Arc<StateStore>,
) {
    let mut floors = retention.watch();
    loop {
        let thinned = checkpoints.thinned_floor().map(|(offset, upto)| Floor { upto, offset });
        let floor = floors.borrow_and_update().into_iter().chain(thinned).max_by_key(|floor| floor.offset);
        if let Some(floor) = floor {
            match purge_to_floor(cx, &raft, &log, &checkpoints, floor).await.err() {
                Some(error @ StoreError::Io { .. }) => cx.fatal.raise_store(&error),
                Some(StoreError::Stopped) => {}
                error => cx.endpoint.tasks.record(DELETE_SEGMENTS, None, error),
            }
        }
        tokio::select! {
            changed = floors.changed() => if changed.is_err() { return },
            () = ticks::next(POLL_INTERVAL) => {}
        }
    }
}

/// Releases the files of abandoned transfers, also while [`follow`] waits for a long deletion.
pub(crate) async fn expire_transfers(cx: &Context) {
    let mut idle_since = Instant::now();
    loop {
        expire_staging(cx, &mut idle_since).await;
        cx.endpoint.offers.release_expired();
        ticks::next(POLL_INTERVAL).await;
    }
}

/// Deletes the files of an abandoned transfer, for example after this member caught up from the log.
async fn expire_staging(cx: &Context, idle_since: &mut Instant) {
    let Ok(_guard) = cx.installing.try_lock() else {
        *idle_since = Instant::now();
        return;
    };
    if idle_since.elapsed() < STAGING_TTL {
        return;
    }
    *idle_since = Instant::now();
    let files = cx.files.clone();
    let removed = tokio::task::spawn_blocking(move || mq_store::snapshot::remove_staging(&files)).await;
    let error = removed.unwrap_or(Err(StoreError::Stopped)).err();
    error.iter().for_each(|error| cx.fatal.raise_failed_sync(error));
    cx.endpoint.tasks.record(DELETE_STAGING, None, error);
}

async fn purge_to_floor(
    cx: &Context,
    raft: &Raft,
    log: &CommitLog,
    checkpoints: &StateStore,
    floor: Floor,
) -> Result<(), StoreError> {
    let Some(oldest) = checkpoints.oldest_kept() else { return Ok(()) };
    let pinned = cx.endpoint.offers.pinned_floor().unwrap_or(NO_PINS);
    let upto = floor.upto.min(oldest.index).min(pinned.upto);
    if log.purged().is_none_or(|purged| purged.index < upto) {
        purge(raft, upto).await;
    }
    let (offset, log) = (floor.offset.min(pinned.offset), log.clone());
    // Usually there is nothing to delete; avoid the disk read for the newest items frame.
    if log.droppable_below(offset).is_none() {
        return Ok(());
    }
    let fatal = cx.fatal.clone();
    let dropped = tokio::task::spawn_blocking(move || match log.last_items(Some(oldest.index))? {
        Some(newest) => {
            log.drop_below(offset.min(newest.offset)).inspect_err(|error| fatal.raise_failed_sync(error))
        }
        None => Ok(()),
    });
    dropped.await.unwrap_or(Err(StoreError::Stopped))
}

/// Requests a purge. openraft purges only entries that a known snapshot covers and no replication stream
/// reads, so this may take several rounds. Errors mean that Raft stopped, which is reported elsewhere.
async fn purge(raft: &Raft, upto: LogIndex) {
    use openraft::async_runtime::watch::WatchReceiver;
    let known = raft.metrics().borrow_watched().snapshot.map(|id| id.index);
    if known.is_none_or(|known| known < upto.0) {
        raft.trigger().snapshot().await.ok();
    }
    raft.trigger().purge_log(upto.0).await.ok();
}
