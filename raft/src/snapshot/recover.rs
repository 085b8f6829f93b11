//! Replaces a corrupt state with a snapshot from another member before Raft starts.
//!
//! The local log is kept where it matches: frames up to the snapshot are hard-linked, and later entries,
//! which this member has acknowledged, are applied again.

use std::sync::Arc;
use std::time::Duration;

use mq_store::commit_log::CommitLog;
use mq_store::snapshot::Staging;
use mq_store::{EntryId, LogIndex, StoreError};

use super::fetch::{FetchError, Sender, fetch};
use crate::context::{Context, Owner, Peer};
use crate::election::transfer::transfer_leadership;
use crate::error::StartError;
use crate::log::open_log;

/// Number of attempts. The other members may be starting too.
const ROUNDS: u32 = 30;
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Handles a corrupt checkpoint found at run time: transfers leadership and restarts the group, which skips
/// that checkpoint or fetches the state. Otherwise later checkpoints would link the same corrupt file.
pub(crate) fn restart_on_corrupt_checkpoint(owner: &Arc<dyn Owner>, corruption: &StoreError) {
    let cx = owner.context();
    if cx.running().is_none_or(|running| running.raft.voter_ids().count() < 2) {
        // No peer could supply the state, so a restart would fail, whereas messages are still readable now.
        return tracing::error!(group = %cx.config.group, error = %corruption, "cannot send a snapshot");
    }
    tracing::error!(group = %cx.config.group, error = %corruption, "checkpoint is corrupt; restarting the group");
    let owner = owner.clone();
    // Not a task of the group: shutdown waits for a restart instead of aborting it.
    cx.runtime.spawn(async move {
        // If the transfer fails, the others elect a leader. A failed restart stops the group and reports the
        // error.
        transfer_leadership(owner.context(), None, tokio::time::Instant::now() + RETRY_BACKOFF).await.ok();
        owner.restart(Box::new(|_| Ok(()))).await.ok();
    });
}

/// Replaces the corrupt state. Returns `corruption` if no other member supplies a usable snapshot.
pub(crate) async fn recover(owner: Arc<dyn Owner>, corruption: &StoreError) -> Result<(), StartError> {
    let cx = owner.context();
    let others = cx.peers();
    if others.is_empty() {
        tracing::error!(group = %cx.config.group, "the group has no other member that could have the state");
        return Err(StartError::Store(corruption.clone()));
    }
    tracing::warn!(group = %cx.config.group, "fetching the state from another member: {corruption}");
    let task_owner = owner.clone();
    let opened = cx
        .runtime
        .spawn_blocking(move || open_log(&task_owner.context().files, &task_owner.context().config))
        .await;
    let log = opened.map_err(|error| StartError::Raft(error.to_string()))??;
    let recovered = fetch_from_peers(cx, &others, &log).await;
    let stopping = log.clone();
    drop(tokio::task::spawn_blocking(move || stopping.stop()).await);
    match recovered {
        Ok(Some(staging)) => install(cx, staging, log).await,
        Ok(None) => Err(StartError::Store(corruption.clone())),
        Err(error) => Err(StartError::Store(error)),
    }
}

async fn fetch_from_peers(
    cx: &Context,
    others: &[Peer],
    log: &CommitLog,
) -> Result<Option<Staging>, StoreError> {
    let purged = log.purged().map_or(LogIndex(0), |purged| purged.index);
    let validate = move |snapshot: EntryId| match snapshot.index >= purged {
        true => Ok(()),
        false => Err(format!("its snapshot at {snapshot} is older than the local purge point {purged}")),
    };
    for round in 0..ROUNDS {
        let mut failures = Vec::new();
        for member in others {
            let fetched = match cx.endpoint.peers.get(&member.raft_address) {
                Ok(peer) => {
                    let sender = Sender { id: member.id, peer, offer: 0 };
                    fetch(cx, &sender, log, &cx.transfers.begin(true, member.id), validate).await
                }
                Err(reason) => Err(FetchError::Peer(reason)),
            };
            match fetched {
                Ok(staging) => return Ok(Some(staging)),
                Err(FetchError::Local(error)) => return Err(error),
                Err(FetchError::NoSpace(reason)) => {
                    tracing::error!(group = %cx.config.group, reason, "not enough disk space to fetch the state");
                    return Ok(None);
                }
                Err(FetchError::Peer(reason)) => failures.push(format!("{}: {reason}", member.node)),
            }
        }
        tracing::warn!(group = %cx.config.group, round, errors = failures.join("; "), "failed to fetch the state");
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
    Ok(None)
}

async fn install(cx: &Context, staging: Staging, log: CommitLog) -> Result<(), StartError> {
    let vote = cx.files.vote();
    let installed = tokio::task::spawn_blocking(move || staging.install(&log, vote)).await;
    Ok(installed.map_err(|error| StartError::Raft(error.to_string()))??)
}
