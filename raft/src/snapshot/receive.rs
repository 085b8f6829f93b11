//! A snapshot is fetched, then installed while nothing of the group runs here.
//!
//! What always holds: OK is answered only when every byte up to S is durable here and the group runs on it. The leader's
//! vote is durable before anything is replaced. Between the stop and the start nothing has the group's files open.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use mq_protocol::cluster as wire;
use mq_protocol::cluster::install_snapshot_event::End;
use mq_store::snapshot::Staging;
use mq_store::{EntryId, GroupFiles, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::fetch::{FetchError, Sender, fetch};
use super::progress::Progress;
use crate::config::NodeId;
use crate::context::{Owner, Running};
use crate::network::convert;
use crate::types::{Vote, entry_id};

/// The leader is told this often that it goes on.
const PACE: Duration = Duration::from_secs(1);
/// The leader's heartbeat brings its vote before its snapshot; if not, it tries again.
const VOTE_PATIENCE: Duration = Duration::from_secs(2);
/// A log line says this often how far it is.
const TOLD: Duration = Duration::from_secs(10);

/// How a call of the leader ended.
enum Received {
    Installed(Vote),
    HigherVote(Vote),
}

type Events = Pin<Box<dyn Stream<Item = Result<wire::InstallSnapshotEvent, Status>> + Send>>;

/// The events of one call: progress, then the end. Dropping them ends the fetch, never an install that has begun.
pub(crate) fn events(owner: Arc<dyn Owner>, from: NodeId, request: wire::InstallSnapshotRequest) -> Events {
    let cx = owner.context();
    let progress = cx.transfers.begin(true, from);
    let (header, group) = (cx.endpoint.local.header(from), cx.config.group.clone());
    let work = Box::pin(receive(owner, from, request, progress.clone()));
    let told = Arc::new(Mutex::new(Instant::now()));
    Box::pin(futures::stream::unfold(Some(work), move |work| {
        let (progress, header, told, group) = (progress.clone(), header.clone(), told.clone(), group.clone());
        async move {
            let mut work = work?;
            let end = tokio::select! {
                end = &mut work => end,
                () = tokio::time::sleep(PACE) => {
                    let (bytes, of) = progress.bytes();
                    if told.lock().elapsed() >= TOLD {
                        *told.lock() = Instant::now();
                        tracing::info!(group, from, bytes, of, "a snapshot is on its way here");
                    }
                    let event = wire::InstallSnapshotEvent { header: Some(header), bytes, of, end: None };
                    return Some((Ok(event), Some(work)));
                }
            };
            let end = end.map(|end| {
                let end = match end {
                    Received::Installed(vote) => End::Installed(convert::vote_to_wire(&vote)),
                    Received::HigherVote(vote) => End::HigherVote(convert::vote_to_wire(&vote)),
                };
                let (bytes, of) = progress.bytes();
                wire::InstallSnapshotEvent { header: Some(header), bytes, of, end: Some(end) }
            });
            Some((end, None))
        }
    }))
}

fn unavailable(why: impl std::fmt::Display) -> Status {
    Status::unavailable(why.to_string())
}

async fn receive(
    owner: Arc<dyn Owner>,
    from: NodeId,
    request: wire::InstallSnapshotRequest,
    progress: Arc<Progress>,
) -> Result<Received, Status> {
    let cx = owner.context();
    let wire::InstallSnapshotRequest { header: _, vote, last, offer, raft_address } = request;
    let malformed = |error: crate::membership::codec::Malformed| Status::invalid_argument(error.to_string());
    let leader = convert::vote_from_wire(vote).map_err(malformed)?;
    let last = last.ok_or_else(|| Status::invalid_argument("a snapshot without a last entry"))?;
    let last = entry_id(&convert::log_id_from_wire(&last));
    let running = cx.running().ok_or_else(|| unavailable("the group does not run here"))?;
    if let Some(higher) = heard(&running, leader).await? {
        return Ok(Received::HigherVote(higher));
    }
    if applied(&running).is_some_and(|applied| applied.index >= last.index) {
        return Ok(Received::Installed(leader));
    }
    let Ok(mut no_room_until) = cx.installing.try_lock() else {
        return Err(unavailable("another snapshot is on its way to this member"));
    };
    if no_room_until.is_some_and(|until| until > Instant::now()) {
        return Err(Status::resource_exhausted("a snapshot found no room here a moment ago"));
    }
    let peer = cx.endpoint.peers.get(&raft_address).map_err(Status::invalid_argument)?;
    let sender = Sender { id: from, peer, offer };
    let same = move |found: EntryId| match found == last {
        true => Ok(()),
        false => Err(format!("the snapshot at {found} was sent, the one at {last} was announced")),
    };
    let staging = match fetch(cx, &sender, &running.log, &progress, same).await {
        Ok(staging) => staging,
        Err(FetchError::Peer(why)) => return Err(unavailable(why)),
        Err(FetchError::Room(why)) => {
            tracing::error!(group = %cx.config.group, "no room for a snapshot: {why}");
            // Each try would fill the disk again.
            *no_room_until = Some(Instant::now() + cx.config.timers.transfer_silence * 2);
            return Err(Status::resource_exhausted(why));
        }
        Err(FetchError::Here(error)) => {
            cx.fatal.raise_store(&error);
            return Err(unavailable(error));
        }
    };
    install(&owner, running, staging, leader).await
}

fn applied(running: &Running) -> Option<EntryId> {
    running.raft.metrics().borrow_watched().last_applied.as_ref().map(entry_id)
}

/// Waits until this member has saved the leader's vote; a later one, if it has that.
async fn heard(running: &Running, leader: Vote) -> Result<Option<Vote>, Status> {
    let deadline = Instant::now() + VOTE_PATIENCE;
    loop {
        let vote = running.raft.metrics().borrow_watched().vote;
        if vote == leader {
            return Ok(None);
        }
        if vote > leader {
            return Ok(Some(vote));
        }
        if Instant::now() >= deadline {
            return Err(unavailable(format!("vote {leader} of the sender was not heard here, {vote} was")));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// What became of a staged snapshot while the group stood still.
enum Change {
    Installed,
    /// The log came here meanwhile.
    Caught,
    /// A later leader was heard of meanwhile.
    Outvoted(Vote),
    /// The leader's vote was not saved.
    Unsaved,
    Refused(StoreError),
}

async fn install(
    owner: &Arc<dyn Owner>,
    running: Arc<Running>,
    staging: Staging,
    leader: Vote,
) -> Result<Received, Status> {
    let (raft, log) = (running.raft.clone(), running.log.clone());
    drop(running);
    let change = Arc::new(Mutex::new(None));
    let noted = change.clone();
    let replace = move |files: &GroupFiles| {
        let snapshot = staging.manifest().snapshot;
        let applied = raft.metrics().borrow_watched().last_applied;
        let vote = files.vote().as_ref().and_then(crate::log::vote::from_record);
        let outcome = match (applied, vote) {
            (Some(applied), _) if applied.index >= snapshot.index.0 => Change::Caught,
            (_, Some(vote)) if vote > leader => Change::Outvoted(vote),
            // Seen, and not saved when Raft stopped: not for this leader.
            (_, vote) if vote != Some(leader) => Change::Unsaved,
            _ => match staging.install(&log, files.vote()) {
                Ok(()) => Change::Installed,
                // Nothing was changed: the group goes on with what it has.
                Err(error) if files.meta().is_some_and(|meta| meta.intent.is_none()) && not_final(&error) => {
                    Change::Refused(error)
                }
                Err(error) => return Err(error),
            },
        };
        *noted.lock() = Some(outcome);
        Ok(())
    };
    // Not ended by the caller's going away: nothing is left half.
    let restarted = owner.context().runtime.spawn(owner.clone().restart(Box::new(replace))).await;
    restarted.map_err(unavailable)?.map_err(unavailable)?;
    let outcome = change.lock().take();
    match outcome {
        Some(Change::Installed | Change::Caught) => Ok(Received::Installed(leader)),
        Some(Change::Outvoted(vote)) => Ok(Received::HigherVote(vote)),
        Some(Change::Refused(error)) => Err(unavailable(error)),
        Some(Change::Unsaved) => Err(unavailable("the sender's vote was not saved here in time")),
        None => Err(unavailable("the group was not restarted")),
    }
}

/// A file that was counted on is gone, or there is no room for the last ones.
fn not_final(error: &StoreError) -> bool {
    match error {
        StoreError::Io { .. } => error.is_not_found() || error.is_no_space(),
        StoreError::Divergence { .. } => false,
        _ => true,
    }
}
