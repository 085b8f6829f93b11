//! The log follows the retention floor: entries leave the Raft log, then their bytes leave the disk.
//!
//! What always holds:
//! - Nothing above the older of the kept checkpoints is purged: when the newest one is damaged, a restart begins there.
//!   With one checkpoint only, that is the older one.
//! - Entries behind the snapshot that a running transfer ships stay, and so does every byte that it still reads.
//! - The newest frame of items at or below the older checkpoint stays: it says how late the group's times are.
//! - The purged mark is durable before the log's new beginning is, and that before a file is unlinked.

use std::sync::Arc;
use std::time::Duration;

use mq_store::commit_log::CommitLog;
use mq_store::{LogIndex, StateStore, StoreError};

use super::offers::NOTHING_SHIPPED;
use crate::apply::{Floor, RetentionFloor};
use crate::context::Context;
use crate::types::Raft;
use tokio::time::Instant;

/// A new checkpoint, or the end of a transfer, is seen within this time.
const PACE: Duration = Duration::from_secs(1);
/// A transfer that was cut off may go on within this time.
const STAGED_FOR: Duration = Duration::from_secs(600);

/// Runs as long as this Raft does.
pub(crate) async fn follow(
    cx: &Context,
    retention: &RetentionFloor,
    raft: Raft,
    log: CommitLog,
    checkpoints: Arc<StateStore>,
) {
    let mut noted = retention.watch();
    let mut quiet_since = Instant::now();
    loop {
        if let Err(error) = forget_staged(cx, &mut quiet_since).await {
            tracing::warn!(group = %cx.config.group, "an old transfer's files are not removed: {error}");
        }
        let floor = *noted.borrow_and_update();
        if let Some(floor) = floor
            && let Err(error) = lower(cx, &raft, &log, &checkpoints, floor).await
        {
            match error {
                StoreError::Io { .. } => cx.fatal.raise_store(&error),
                StoreError::Stopped => {}
                error => tracing::error!(group = %cx.config.group, "the log is not shortened: {error}"),
            }
        }
        tokio::select! {
            changed = noted.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(PACE) => {}
        }
    }
}

/// What a transfer has left that nobody goes on with: this member came by the entries in another way.
async fn forget_staged(cx: &Context, quiet_since: &mut Instant) -> Result<(), StoreError> {
    let Ok(_one) = cx.installing.try_lock() else {
        *quiet_since = Instant::now();
        return Ok(());
    };
    if quiet_since.elapsed() < STAGED_FOR {
        return Ok(());
    }
    *quiet_since = Instant::now();
    let files = cx.files.clone();
    let removed = tokio::task::spawn_blocking(move || mq_store::snapshot::remove_staging(&files)).await;
    removed.unwrap_or(Err(StoreError::Stopped))
}

async fn lower(
    cx: &Context,
    raft: &Raft,
    log: &CommitLog,
    checkpoints: &StateStore,
    floor: Floor,
) -> Result<(), StoreError> {
    let Some(oldest) = checkpoints.oldest_kept() else { return Ok(()) };
    let shipped = cx.endpoint.offers.needed().unwrap_or(NOTHING_SHIPPED);
    let upto = floor.upto.min(oldest.index).min(shipped.upto);
    if log.purged().is_none_or(|purged| purged.index < upto) {
        purge(raft, upto).await;
    }
    let (offset, log) = (floor.offset.min(shipped.offset), log.clone());
    // Most of the time nothing is to be given up; the newest frame of items is read from the disk.
    if log.droppable_below(offset).is_none() {
        return Ok(());
    }
    let dropped = tokio::task::spawn_blocking(move || match log.last_items(Some(oldest.index))? {
        Some(newest) => log.drop_below(offset.min(newest.offset)),
        None => Ok(()),
    });
    dropped.await.unwrap_or(Err(StoreError::Stopped))
}

/// openraft purges what a snapshot covers that it knows of, and on a leader what no replication reads: it may take some
/// rounds. Its end, if that is the error, is told elsewhere.
async fn purge(raft: &Raft, upto: LogIndex) {
    use openraft::async_runtime::watch::WatchReceiver;
    let known = raft.metrics().borrow_watched().snapshot.map(|id| id.index);
    if known.is_none_or(|known| known < upto.0) {
        raft.trigger().snapshot().await.ok();
    }
    raft.trigger().purge_log(upto.0).await.ok();
}
