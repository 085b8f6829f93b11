//! Handing over leadership: only to a member that has the whole log, and only as a whole.
//!
//! openraft's transfer is sticky: the old leader refuses writes until some other node wins. So it waits for a target
//! that answers and is nearly current, then refuses new proposals until that one has the rest, and only then tells it.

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

const LOOK_AGAIN: Duration = Duration::from_millis(2);
/// Proposals are refused at most so long for a target that does not get the rest of the log.
const CLOSED_MAX: Duration = Duration::from_millis(1_500);

/// While one lives, nothing new is proposed.
struct Closed(Arc<AtomicUsize>);

impl Closed {
    fn close(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count.clone())
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Hands over to `target`, or to the best member, and waits until another one leads.
pub(crate) async fn transfer_leadership(
    cx: &Context,
    target: Option<NodeId>,
    deadline: Instant,
) -> Result<(), TransferError> {
    let Some(running) = cx.running() else { return Err(TransferError::NotLeader { leader: None }) };
    let raft = &running.raft;
    let mut leadership = cx.leadership.subscribe();
    let before = leadership.borrow().clone();
    if !before.me {
        return Err(TransferError::NotLeader { leader: before.leader });
    }
    if target == Some(cx.endpoint.local.me()) {
        let leads = crate::proposer::has_quorum(raft, cx.config.timers.election_max);
        return if leads { Ok(()) } else { Err(TransferError::NotLeader { leader: None }) };
    }
    chosen_by(deadline, || choose(raft, cx, target, cx.config.limits.apply_lag)).await?;
    let _closed = Closed::close(&cx.proposal_blocks);
    let chosen = chosen_by(deadline.min(Instant::now() + CLOSED_MAX), || choose(raft, cx, target, 0)).await?;
    raft.trigger().transfer_leader(chosen).await.map_err(|_| TransferError::Stopped)?;
    let moved = leadership.wait_for(|now| now.term > before.term && now.leader.is_some());
    match tokio::time::timeout_at(deadline, moved).await {
        Ok(Ok(now)) if now.me => Err(TransferError::NoTarget("this node was elected again".to_owned())),
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(TransferError::Stopped),
        Err(_) => Err(TransferError::Deadline),
    }
}

/// Looks until there is a target.
async fn chosen_by(
    deadline: Instant,
    choose: impl Fn() -> Result<NodeId, TransferError>,
) -> Result<NodeId, TransferError> {
    loop {
        match choose() {
            Err(TransferError::NoTarget(_)) if Instant::now() + LOOK_AGAIN <= deadline => {
                tokio::time::sleep(LOOK_AGAIN).await
            }
            chosen => return chosen,
        }
    }
}

/// A voter that answers, lacks at most `lag` entries and is fit to lead; data members before witnesses, then who answered last.
fn choose(raft: &Raft, cx: &Context, target: Option<NodeId>, lag: u64) -> Result<NodeId, TransferError> {
    let metrics = raft.metrics().borrow_watched().clone();
    let Some(replication) = &metrics.replication else {
        return Err(TransferError::NotLeader { leader: None });
    };
    let membership = metrics.membership_config.membership();
    let (endpoint, last) = (&cx.endpoint, metrics.last_log_index.unwrap_or(0));
    let silence = |id: &NodeId| Some(metrics.heartbeat.as_ref()?.get(id)?.as_ref()?.elapsed());
    let current = membership
        .voter_ids()
        .filter(|id| *id != endpoint.local.me() && !endpoint.unfit.is(*id))
        .filter(|id| target.is_none_or(|target| target == *id))
        .filter(|id| {
            let matched = replication.get(id).and_then(|matched| matched.as_ref());
            matched.is_some_and(|matched| last.saturating_sub(matched.index) <= lag)
        })
        .filter(|id| silence(id).is_some_and(|silence| silence < cx.config.timers.election_max));
    let role = |id: &NodeId| membership.get_node(id).map_or(Role::Learner, |node| node.role);
    current.min_by_key(|id| (role(id) != Role::Data, silence(id))).ok_or_else(|| {
        let whom = target.map_or_else(|| "any other voter".to_owned(), |id| format!("node {id}"));
        TransferError::NoTarget(format!(
            "{whom} has not matched entry {last}, does not answer, or is not fit to lead"
        ))
    })
}
