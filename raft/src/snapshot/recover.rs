//! A state that cannot be used is fetched from another member before Raft starts (D7).
//!
//! The own log stays where it is right: its frames up to S are linked, and everything behind S, which this member has
//! confirmed to a leader, is kept and applied again.

use std::sync::Arc;
use std::time::Duration;

use mq_store::commit_log::CommitLog;
use mq_store::snapshot::Staging;
use mq_store::{EntryId, LogIndex, StoreError};

use super::fetch::{FetchError, Sender, fetch};
use crate::error::StartError;
use crate::group::start::open_log;
use crate::group::{Inner, Peer};

/// The others may be starting, too: they are asked again this often, with a pause.
const ROUNDS: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);

/// Damage of a checkpoint that is found while the group runs: another member leads, and the group starts again here, which
/// passes that checkpoint over or fetches the state. Later checkpoints would link the same file.
pub(crate) fn while_running(inner: &Arc<Inner>, damage: &StoreError) {
    if inner.running().is_none_or(|running| running.raft.voter_ids().count() < 2) {
        // Nobody has another state: the group would not come back, and its messages can still be read.
        return tracing::error!(group = %inner.config.group, "no snapshot can be shipped: {damage}");
    }
    tracing::error!(group = %inner.config.group, "the group starts again on this node: {damage}");
    let inner = inner.clone();
    // Not a task of the group: its end waits for a restart.
    inner.transport.handle().clone().spawn(async move {
        // Without a successor the others elect. A restart that fails has stopped the group and said why.
        inner.transfer(None, tokio::time::Instant::now() + PAUSE).await.ok();
        crate::group::restart::restart(inner, |_| Ok(())).await.ok();
    });
}

/// Replaces the damaged state; the damage itself if no member has one that fits. A group of one has nobody to ask.
pub(crate) async fn recover(inner: &Arc<Inner>, damage: &StoreError) -> Result<(), StartError> {
    let others = inner.peers();
    if others.is_empty() {
        tracing::error!(group = %inner.config.group, "the group has no other member that could have the state");
        return Err(StartError::Store(damage.clone()));
    }
    tracing::warn!(group = %inner.config.group, "fetching the state from another member: {damage}");
    let opening = inner.clone();
    let opened = inner.transport.handle().spawn_blocking(move || open_log(&opening)).await;
    let log = opened.map_err(|error| StartError::Raft(error.to_string()))??;
    let recovered = from_members(inner, &others, &log).await;
    let stopping = log.clone();
    drop(tokio::task::spawn_blocking(move || stopping.stop()).await);
    match recovered {
        Ok(Some(staging)) => install(inner, staging, log).await,
        Ok(None) => Err(StartError::Store(damage.clone())),
        Err(error) => Err(StartError::Store(error)),
    }
}

async fn from_members(
    inner: &Arc<Inner>,
    others: &[Peer],
    log: &CommitLog,
) -> Result<Option<Staging>, StoreError> {
    let purged = log.purged().map_or(LogIndex(0), |purged| purged.index);
    let wanted = move |snapshot: EntryId| match snapshot.index >= purged {
        true => Ok(()),
        false => Err(format!("its snapshot at {snapshot} is older than what was purged here, {purged}")),
    };
    for round in 0..ROUNDS {
        let mut tried = Vec::new();
        for member in others {
            let fetched = match inner.endpoint.peers.get(&member.raft_address) {
                Ok(peer) => {
                    let sender = Sender { id: member.id, peer, offer: 0 };
                    fetch(inner, &sender, log, &inner.transfers.begin(true, member.id), wanted).await
                }
                Err(why) => Err(FetchError::Peer(why)),
            };
            match fetched {
                Ok(staging) => return Ok(Some(staging)),
                Err(FetchError::Here(error)) => return Err(error),
                Err(FetchError::Room(why)) => {
                    tracing::error!(group = %inner.config.group, "no room for the state: {why}");
                    return Ok(None);
                }
                Err(FetchError::Peer(why)) => tried.push(format!("{}: {why}", member.node)),
            }
        }
        tracing::warn!(group = %inner.config.group, round, "no state yet: {}", tried.join("; "));
        tokio::time::sleep(PAUSE).await;
    }
    Ok(None)
}

async fn install(inner: &Arc<Inner>, staging: Staging, log: CommitLog) -> Result<(), StartError> {
    let vote = inner.files.vote();
    let installed = tokio::task::spawn_blocking(move || staging.install(&log, vote)).await;
    Ok(installed.map_err(|error| StartError::Raft(error.to_string()))??)
}
