//! Receives a snapshot: downloads it, then installs it while the group is stopped.
//!
//! Invariants: success is reported only when every byte up to the snapshot is durable and the group runs on
//! it. The leader's vote is durable before anything is replaced. No file of the group is open between the
//! stop and the start.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use mq_protocol::cluster as wire;
use mq_protocol::cluster::install_snapshot_event::End;
use mq_store::{CommitLog, EntryId, GroupFiles, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::fetch::{FetchError, Sender, fetch};
use super::pin::stored_members;
use super::progress::Progress;
use crate::config::NodeId;
use crate::context::{Owner, Running, SpaceBackoff};
use crate::fatal::is_fatal_sync;
use crate::network::convert;
use crate::network::local::KnownMember;
use crate::types::{Vote, entry_id};
use crate::witness;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Time to wait for a heartbeat to deliver the leader's vote. Afterwards the leader must retry.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

enum Received {
    Installed(Vote),
    HigherVote(Vote),
}

type Events = Pin<Box<dyn Stream<Item = Result<wire::InstallSnapshotEvent, Status>> + Send>>;

/// Returns the response stream: progress events, then the result. Dropping it cancels the download, but never
/// an install.
pub(crate) fn events(owner: Arc<dyn Owner>, from: NodeId, request: wire::InstallSnapshotRequest) -> Events {
    let cx = owner.context();
    let progress = cx.transfers.begin(true, from);
    let (header, group) = (cx.endpoint.local.header(from), cx.config.group.clone());
    let work = Box::pin(receive(owner, from, request, progress.clone()));
    let last_logged = Arc::new(Mutex::new(Instant::now()));
    Box::pin(futures::stream::unfold(Some(work), move |work| {
        let (progress, header, last_logged, group) =
            (progress.clone(), header.clone(), last_logged.clone(), group.clone());
        async move {
            let mut work = work?;
            let end = tokio::select! {
                end = &mut work => end,
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                    let (bytes, of) = progress.bytes();
                    if last_logged.lock().elapsed() >= LOG_INTERVAL {
                        *last_logged.lock() = Instant::now();
                        tracing::info!(group, from, bytes, total = of, "receiving a snapshot");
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

fn unavailable(reason: impl std::fmt::Display) -> Status {
    Status::unavailable(reason.to_string())
}

async fn receive(
    owner: Arc<dyn Owner>,
    from: NodeId,
    request: wire::InstallSnapshotRequest,
    progress: Arc<Progress>,
) -> Result<Received, Status> {
    let cx = owner.context();
    let wire::InstallSnapshotRequest { header: _, vote, last, offer, raft_address, membership } = request;
    let malformed = |error: crate::error::Malformed| Status::invalid_argument(error.to_string());
    let leader = convert::vote_from_wire(vote).map_err(malformed)?;
    let last = last.ok_or_else(|| Status::invalid_argument("a snapshot without a last entry"))?;
    let last = entry_id(&convert::log_id_from_wire(&last));
    let running = cx.running().ok_or_else(|| unavailable("the group is not running on this node"))?;
    if let Some(higher) = await_vote(&running, leader).await? {
        return Ok(Received::HigherVote(higher));
    }
    if applied(&running).is_some_and(|applied| applied.index >= last.index) {
        return Ok(Received::Installed(leader));
    }
    let Ok(mut backoff) = cx.installing.try_lock() else {
        return Err(unavailable("this member is already receiving a snapshot"));
    };
    if cx.endpoint.is_witness {
        return skip_to(&owner, running, (last, membership), leader).await;
    }
    if backoff.is_some_and(|backoff| backoff.until > Instant::now()) {
        return Err(Status::resource_exhausted("a recent snapshot ran out of disk space"));
    }
    let peer = cx.endpoint.peers.get(&raft_address).map_err(Status::invalid_argument)?;
    let sender = Sender { id: from, peer, offer };
    let validate = move |found: EntryId| match found == last {
        true => Ok(()),
        false => Err(format!("the snapshot at {found} was sent, the one at {last} was announced")),
    };
    let staging = match fetch(cx, &sender, &running.log, &progress, validate).await {
        Ok(staging) => staging,
        Err(FetchError::Peer(reason)) => return Err(unavailable(reason)),
        Err(FetchError::NoSpace(reason)) => {
            tracing::error!(group = %cx.config.group, reason, "not enough disk space for a snapshot");
            // Each attempt would fill the disk again, but the first failure may have made the member free its space.
            let silence = cx.config.timers.transfer_silence;
            let pause = backoff.map_or(silence / 6, |last| (last.pause * 2).min(silence * 2));
            *backoff = Some(SpaceBackoff { pause, until: Instant::now() + pause });
            return Err(Status::resource_exhausted(reason));
        }
        Err(FetchError::Local(error)) => {
            cx.fatal.raise_store(&error);
            return Err(unavailable(error));
        }
    };
    *backoff = None;
    // A new member knows no peer yet, and needs one if the installed state turns out to be corrupt.
    if cx.endpoint.local.peers().is_empty() {
        let known = KnownMember { node: format!("node {from}"), raft_address, ..KnownMember::default() };
        cx.endpoint.local.set_members([(from, known)].into());
    }
    let replace = move |files: &GroupFiles, log: &CommitLog| staging.install(log, files.vote());
    install(&owner, running, last, leader, replace).await
}

/// Makes a witness continue after `last`, unless its log has that entry.
async fn skip_to(
    owner: &Arc<dyn Owner>,
    running: Arc<Running>,
    (last, membership): (EntryId, Bytes),
    leader: Vote,
) -> Result<Received, Status> {
    stored_members(&membership).map_err(Status::invalid_argument)?;
    let has_last = move |log: &CommitLog| log.entry_id(last.index) == Some(last);
    if has_last(&running.log) && running.log.watermark().flushed() >= Some(last) {
        return Ok(Received::Installed(leader));
    }
    // A witness that lost entries may have helped to commit them, so it skips only what the data members have.
    let (endpoint, deadline) = (&owner.context().endpoint, Instant::now() + VOTE_TIMEOUT);
    while endpoint.vote_guard.is_active() && endpoint.replicated.load(Ordering::Acquire) < last.index.0 {
        if Instant::now() >= deadline {
            return Err(unavailable(format!("too few data members have entry {last}")));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The entries after it may have been acknowledged. A stopped log is flushed.
    let replace = move |files: &GroupFiles, log: &CommitLog| match has_last(log) {
        true => Ok(()),
        false => witness::reset::skip_to(files, last, &membership),
    };
    install(owner, running, last, leader, replace).await
}

fn applied(running: &Running) -> Option<EntryId> {
    running.raft.metrics().borrow_watched().last_applied.as_ref().map(entry_id)
}

/// Waits until this member has the leader's vote. Returns its own vote if that is higher.
async fn await_vote(running: &Running, leader: Vote) -> Result<Option<Vote>, Status> {
    let deadline = Instant::now() + VOTE_TIMEOUT;
    loop {
        let vote = running.raft.metrics().borrow_watched().vote;
        if vote == leader {
            return Ok(None);
        }
        if vote > leader {
            return Ok(Some(vote));
        }
        if Instant::now() >= deadline {
            return Err(unavailable(format!(
                "the sender's vote {leader} has not arrived; the local vote is {vote}"
            )));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

enum InstallOutcome {
    Installed,
    /// Replication reached the snapshot in the meantime.
    CaughtUp,
    HigherVote(Vote),
    VoteNotSaved,
    Failed(StoreError),
}

async fn install(
    owner: &Arc<dyn Owner>,
    running: Arc<Running>,
    snapshot: EntryId,
    leader: Vote,
    replace: impl FnOnce(&GroupFiles, &CommitLog) -> Result<(), StoreError> + Send + 'static,
) -> Result<Received, Status> {
    let (raft, log) = (running.raft.clone(), running.log.clone());
    drop(running);
    let change = Arc::new(Mutex::new(None));
    let slot = change.clone();
    let while_stopped = move |files: &GroupFiles| {
        let applied = raft.metrics().borrow_watched().last_applied;
        let vote = files.vote().as_ref().and_then(crate::log::vote::from_record);
        let outcome = match (applied, vote) {
            (Some(applied), _) if applied.index >= snapshot.index.0 => InstallOutcome::CaughtUp,
            (_, Some(vote)) if vote > leader => InstallOutcome::HigherVote(vote),
            // Raft stopped before it saved the leader's vote.
            (_, vote) if vote != Some(leader) => InstallOutcome::VoteNotSaved,
            _ => match replace(files, &log) {
                Ok(()) => InstallOutcome::Installed,
                // Nothing was changed, so the group continues with its old files.
                Err(error)
                    if files.meta().is_some_and(|meta| meta.intent.is_none()) && is_recoverable(&error) =>
                {
                    InstallOutcome::Failed(error)
                }
                Err(error) => return Err(error),
            },
        };
        *slot.lock() = Some(outcome);
        Ok(())
    };
    // Spawned, so that a cancelled request cannot leave the install half done.
    let restarted = owner.context().runtime.spawn(owner.clone().restart(Box::new(while_stopped))).await;
    restarted.map_err(unavailable)?.map_err(unavailable)?;
    let outcome = change.lock().take();
    match outcome {
        Some(InstallOutcome::Installed | InstallOutcome::CaughtUp) => Ok(Received::Installed(leader)),
        Some(InstallOutcome::HigherVote(vote)) => Ok(Received::HigherVote(vote)),
        Some(InstallOutcome::Failed(error)) => Err(unavailable(error)),
        Some(InstallOutcome::VoteNotSaved) => {
            Err(unavailable("the sender's vote was not saved here in time"))
        }
        None => Err(unavailable("the group was not restarted")),
    }
}

/// Returns whether the group can continue, as when a reused file has been deleted or the disk is full.
fn is_recoverable(error: &StoreError) -> bool {
    match error {
        StoreError::Io { .. } => !is_fatal_sync(error) && (error.is_not_found() || error.is_no_space()),
        StoreError::Divergence { .. } => false,
        _ => true,
    }
}
