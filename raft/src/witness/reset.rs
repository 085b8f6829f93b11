//! Replaces a witness's log: with a later starting point from the leader, or with nothing after corruption.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use mq_store::snapshot::{Install, install, remove_staging};
use mq_store::{
    AppendEntry, CommitLog, CommitLogConfig, EntryId, FrameKind, GroupFiles, GroupMeta, LogEntry, LogOffset,
    LostTail, StoreError, WriteBatch,
};

use super::state::{checkpoint, open_store};
use crate::context::Context;
use crate::election::lost_tail::leader_log_end;
use crate::error::{ApplyError, StartError};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const DIRS: [&str; 2] = ["commitlog", "state"];

/// Atomically makes a stopped witness continue after the committed entry `last`, with the stored `membership`.
pub(crate) fn skip_to(files: &GroupFiles, last: EntryId, membership: &[u8]) -> Result<(), StoreError> {
    remove_staging(files)?;
    let (fs, staging) = (files.fs(), files.dir().join("staging"));
    mq_store::fs::create_dir_durably(&**fs, &staging)?;
    let meta = files.meta().unwrap_or_default();
    let config =
        CommitLogConfig { write_batch_bytes: meta.frame_limit as usize, ..CommitLogConfig::for_group(&meta) };
    let chain_start = config.chain_start;
    let (log, _) = CommitLog::open(Arc::new(GroupFiles::open(fs.clone(), &staging)?), config, None)?;
    // Recovery expects the checkpoint's entry in the log. This placeholder is purged, so it is never replicated.
    let entry = LogEntry::new(FrameKind::Blank, last, Bytes::new());
    let (done, flushed) = sync_channel(1);
    log.append(
        vec![AppendEntry { entry, expected_head_crc: None }],
        Box::new(move |result| drop(done.send(result))),
    )?;
    flushed.recv().unwrap_or(Err(StoreError::Stopped))?;
    let store = open_store(fs.clone(), &staging)?;
    let mut batch = WriteBatch::new();
    batch.set_membership(membership);
    batch.set_applied(last);
    store.state().write(&batch)?;
    checkpoint(&store, &log, files.vote())?;
    log.stop();
    for name in DIRS {
        fs.rename(&staging.join(name), &files.dir().join(format!("{name}.new")))?;
    }
    fs.sync_dir(&staging)?;
    fs.sync_dir(files.dir())?;
    install(files, Install { snapshot: last, physical_start: LogOffset(0), chain_start })?;
    remove_staging(files)
}

/// Returns whether `error` reports corruption of the log or the state, as opposed to the vote or the identity.
pub(crate) fn is_corruption(cx: &Context, error: &StartError) -> bool {
    let (StartError::Store(error) | StartError::Apply(ApplyError::Store(error))) = error else {
        return false;
    };
    match error {
        StoreError::Damaged { .. } | StoreError::StateDamaged { .. } => true,
        StoreError::Corrupt { path, .. } => path.starts_with(cx.config.dir.join("commitlog")),
        _ => false,
    }
}

/// Discards the corrupt log of a witness that is not running. It keeps its vote, and votes as if it had the leader's
/// log until it has caught up.
///
/// Waits for a leader first: until one confirms that it has every committed entry, this log may be the only copy.
pub(crate) async fn discard(cx: &Context, corruption: &str) -> Result<(), StartError> {
    let (group, status) = (&cx.config.group, &cx.endpoint.corruption);
    // Only a heartbeat from now on shows that a leader is running.
    status.take_unknown_leader_term();
    let upto = loop {
        if cx.stopped() {
            return Err(StoreError::Stopped.into());
        }
        if let Some(last) = leader_log_end(cx).await {
            break last;
        }
        let term = cx.files.vote().map_or(0, |vote| vote.term);
        if status.take_unknown_leader_term() >= Some(term) {
            // That leader cannot be asked for its last entry, so this is an upper bound of the local log.
            break EntryId::new(term + 1, 0);
        }
        let reason = "a leader among the data members: the log of this witness is corrupt";
        if status.set_waiting_for(Some(reason)) {
            tracing::warn!(%group, corruption, "waiting for {reason}");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    tracing::warn!(%group, corruption, "discarding the corrupt log of this witness");
    let files = cx.files.clone();
    let cleared = cx.runtime.spawn_blocking(move || clear(&files, upto)).await;
    cleared.unwrap_or(Err(StoreError::Stopped))?;
    status.set_waiting_for(None);
    Ok(())
}

/// After a crash in between, the next start finds corruption again or a prefix of the log.
fn clear(files: &GroupFiles, upto: EntryId) -> Result<(), StoreError> {
    files.update_meta(|meta| meta.lost_tail = Some(LostTail { upto, synced: Some(upto) }))?;
    let (fs, [log, state]) = (files.fs(), DIRS.map(|name| files.dir().join(name)));
    if fs.exists(&state)? {
        fs.remove_dir_all(&state)?;
        fs.sync_dir(files.dir())?;
    }
    // Without the directory itself, the member would count as wiped.
    for name in fs.read_dir(&log)?.iter().rev() {
        fs.remove_file(&log.join(name))?;
    }
    fs.sync_dir(&log)?;
    files.update_meta(|meta| {
        meta.chain_start = CommitLogConfig::for_group(meta).chain_start;
        let GroupMeta { purged, physical_start, intent, damage, .. } = meta;
        (*purged, *physical_start, *intent, *damage) = (None, LogOffset(0), None, Vec::new());
    })
}
