//! Leadership transfer.
//!
//! openraft's transfer cannot be cancelled: the old leader rejects writes until the next election, which it starts itself
//! if the transfer expires and it may campaign. So the leader waits for a responsive target that is nearly caught up,
//! blocks proposals until the target has the whole log, and only then starts the transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use crate::config::{NodeId, Role};
use crate::context::Context;
use crate::error::TransferError;
use crate::types::Raft;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Longest time that proposals are blocked while the target catches up.
const MAX_BLOCK: Duration = Duration::from_millis(1_500);

/// Blocks new proposals until dropped.
struct ProposalBlock(Arc<AtomicUsize>);

impl ProposalBlock {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count.clone())
    }
}

impl Drop for ProposalBlock {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Transfers leadership to `target`, or to the best data member, and waits until another member leads.
pub(crate) async fn transfer_leadership(
    cx: &Context,
    target: Option<NodeId>,
    deadline: Instant,
) -> Result<(), TransferError> {
    let endpoint = &cx.endpoint;
    if let Some(running) = cx.running().filter(|_| cx.leadership.borrow().me) {
        if target == Some(endpoint.local.me()) {
            let leads = crate::proposer::has_quorum(&running.raft, cx.config.timers.election_max);
            return if leads { Ok(()) } else { Err(TransferError::NotLeader { leader: None }) };
        }
        if let Some(id) = target.filter(|id| endpoint.local.is_witness(*id)) {
            return Err(TransferError::NoTarget(format!(
                "node {id} is a witness, which cannot serve clients"
            )));
        }
    }
    let accepts = |id, role| {
        role == Role::Data
            && target.is_none_or(|target| target == id)
            && !endpoint.ineligible.lock().contains(&id)
    };
    let name = target.map_or_else(|| "any other voter".to_owned(), |id| format!("node {id}"));
    transfer_to(cx, &name, accepts, deadline).await
}

/// Transfers leadership to a witness, which can replicate entries that this member cannot read. Fails unless another
/// data member responds, because the witness would stay the leader.
pub(crate) async fn transfer_through_witness(cx: &Context, deadline: Instant) -> Result<(), TransferError> {
    let Some(running) = cx.running() else { return Err(TransferError::NotLeader { leader: None }) };
    let eligible = |id, role| role == Role::Data && !cx.endpoint.ineligible.lock().contains(&id);
    choose(&running.raft, cx, "any other data member", &eligible, u64::MAX)?;
    transfer_to(cx, "any witness", |_, role| role == Role::Witness, deadline).await
}

/// Transfers leadership to a voter that `accepts` selects and `name` describes.
pub(crate) async fn transfer_to(
    cx: &Context,
    name: &str,
    accepts: impl Fn(NodeId, Role) -> bool,
    deadline: Instant,
) -> Result<(), TransferError> {
    let Some(running) = cx.running() else { return Err(TransferError::NotLeader { leader: None }) };
    let raft = &running.raft;
    let mut leadership = cx.leadership.subscribe();
    let before = leadership.borrow().clone();
    if !before.me {
        return Err(TransferError::NotLeader { leader: before.leader });
    }
    wait_for_target(deadline, || choose(raft, cx, name, &accepts, cx.config.limits.apply_lag)).await?;
    let _block = ProposalBlock::new(&cx.proposal_blocks);
    let caught_up = || choose(raft, cx, name, &accepts, 0);
    let chosen = wait_for_target(deadline.min(Instant::now() + MAX_BLOCK), caught_up).await?;
    raft.trigger().transfer_leader(chosen).await.map_err(|_| TransferError::Stopped)?;
    let new_leader = leadership.wait_for(|now| now.term > before.term && now.leader.is_some());
    match tokio::time::timeout_at(deadline, new_leader).await {
        Ok(Ok(now)) if now.me => Err(TransferError::NoTarget("this node was elected again".to_owned())),
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(TransferError::Stopped),
        Err(_) => Err(TransferError::Deadline),
    }
}

async fn wait_for_target(
    deadline: Instant,
    choose: impl Fn() -> Result<NodeId, TransferError>,
) -> Result<NodeId, TransferError> {
    loop {
        match choose() {
            Err(TransferError::NoTarget(_)) if Instant::now() + POLL_INTERVAL <= deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            chosen => return chosen,
        }
    }
}

/// Picks the accepted voter that lags by at most `lag` entries and responded most recently.
fn choose(
    raft: &Raft,
    cx: &Context,
    name: &str,
    accepts: &impl Fn(NodeId, Role) -> bool,
    lag: u64,
) -> Result<NodeId, TransferError> {
    let metrics = raft.metrics().borrow_watched().clone();
    let Some(replication) = &metrics.replication else {
        return Err(TransferError::NotLeader { leader: None });
    };
    let membership = metrics.membership_config.membership();
    let last = metrics.last_log_index.unwrap_or(0);
    let ack_age = |id: &NodeId| Some(metrics.heartbeat.as_ref()?.get(id)?.as_ref()?.elapsed());
    let candidates = membership
        .voter_ids()
        .filter(|id| *id != cx.endpoint.local.me())
        .filter(|id| membership.get_node(id).is_some_and(|node| accepts(*id, node.role)))
        .filter(|id| {
            let matched = replication.get(id).and_then(|matched| matched.as_ref());
            matched.is_some_and(|matched| last.saturating_sub(matched.index) <= lag)
        })
        .filter(|id| ack_age(id).is_some_and(|ack_age| ack_age < cx.config.timers.election_max));
    candidates.min_by_key(ack_age).ok_or_else(|| {
        TransferError::NoTarget(format!(
            "{name} has not matched entry {last}, is unresponsive, or is not eligible to lead"
        ))
    })
}
