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
use crate::context::{Context, Owner, Peer};
use crate::election::transfer::transfer_leadership;
use crate::error::StartError;
use crate::log::open_log;

/// The others may be starting, too: they are asked again this often, with a pause.
const ROUNDS: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);

/// Damage of a checkpoint that is found while the group runs: another member leads, and the group starts again here, which
/// passes that checkpoint over or fetches the state. Later checkpoints would link the same file.
pub(crate) fn while_running(owner: &Arc<dyn Owner>, damage: &StoreError) {
    let cx = owner.context();
    if cx.running().is_none_or(|running| running.raft.voter_ids().count() < 2) {
        // Nobody has another state: the group would not come back, and its messages can still be read.
        return tracing::error!(group = %cx.config.group, "no snapshot can be shipped: {damage}");
    }
    tracing::error!(group = %cx.config.group, "the group starts again on this node: {damage}");
    let owner = owner.clone();
    // Not a task of the group: its end waits for a restart.
    cx.runtime.spawn(async move {
        // Without a successor the others elect. A restart that fails has stopped the group and said why.
        transfer_leadership(owner.context(), None, tokio::time::Instant::now() + PAUSE).await.ok();
        owner.restart(Box::new(|_| Ok(()))).await.ok();
    });
}

/// Replaces the damaged state; the damage itself if no member has one that fits. A group of one has nobody to ask.
pub(crate) async fn recover(owner: Arc<dyn Owner>, damage: &StoreError) -> Result<(), StartError> {
    let cx = owner.context();
    let others = cx.peers();
    if others.is_empty() {
        tracing::error!(group = %cx.config.group, "the group has no other member that could have the state");
        return Err(StartError::Store(damage.clone()));
    }
    tracing::warn!(group = %cx.config.group, "fetching the state from another member: {damage}");
    let opening = owner.clone();
    let opened = cx.runtime.spawn_blocking(move || open_log(opening.context())).await;
    let log = opened.map_err(|error| StartError::Raft(error.to_string()))??;
    let recovered = from_members(cx, &others, &log).await;
    let stopping = log.clone();
    drop(tokio::task::spawn_blocking(move || stopping.stop()).await);
    match recovered {
        Ok(Some(staging)) => install(cx, staging, log).await,
        Ok(None) => Err(StartError::Store(damage.clone())),
        Err(error) => Err(StartError::Store(error)),
    }
}

async fn from_members(cx: &Context, others: &[Peer], log: &CommitLog) -> Result<Option<Staging>, StoreError> {
    let purged = log.purged().map_or(LogIndex(0), |purged| purged.index);
    let wanted = move |snapshot: EntryId| match snapshot.index >= purged {
        true => Ok(()),
        false => Err(format!("its snapshot at {snapshot} is older than what was purged here, {purged}")),
    };
    for round in 0..ROUNDS {
        let mut tried = Vec::new();
        for member in others {
            let fetched = match cx.endpoint.peers.get(&member.raft_address) {
                Ok(peer) => {
                    let sender = Sender { id: member.id, peer, offer: 0 };
                    fetch(cx, &sender, log, &cx.transfers.begin(true, member.id), wanted).await
                }
                Err(why) => Err(FetchError::Peer(why)),
            };
            match fetched {
                Ok(staging) => return Ok(Some(staging)),
                Err(FetchError::Here(error)) => return Err(error),
                Err(FetchError::Room(why)) => {
                    tracing::error!(group = %cx.config.group, "no room for the state: {why}");
                    return Ok(None);
                }
                Err(FetchError::Peer(why)) => tried.push(format!("{}: {why}", member.node)),
            }
        }
        tracing::warn!(group = %cx.config.group, round, "no state yet: {}", tried.join("; "));
        tokio::time::sleep(PAUSE).await;
    }
    Ok(None)
}

async fn install(cx: &Context, staging: Staging, log: CommitLog) -> Result<(), StartError> {
    let vote = cx.files.vote();
    let installed = tokio::task::spawn_blocking(move || staging.install(&log, vote)).await;
    Ok(installed.map_err(|error| StartError::Raft(error.to_string()))??)
}
