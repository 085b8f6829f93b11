//! The administrative requests that a node serves.

use std::time::{Duration, Instant};

use mq_raft::{MemberError, RaftGroup};
use tokio::time::sleep;

use crate::node::{self, Node};
use crate::random::{millis, one_in};

#[derive(Clone, Copy, Debug)]
pub enum Request {
    Transfer(Option<u64>),
    AcceptDataLoss,
    Shutdown,
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(2)
}

pub async fn serve_until_shutdown(node: &Node, group: &RaftGroup) {
    loop {
        sleep(millis([400])).await;
        let request = node.process.lock().request.take();
        match request {
            Some(Request::Transfer(target)) => drop(group.transfer_leadership(target, deadline()).await),
            Some(Request::AcceptDataLoss) => drop(group.accept_data_loss().await),
            Some(Request::Shutdown) => return group.shutdown().await,
            None => {}
        }
    }
}

/// While this node leads, adds and promotes the new nodes, and then removes the retired ones.
pub async fn reconcile_members(group: &RaftGroup) {
    while group.leadership().wait_for(|view| view.ready).await.is_ok() {
        sleep(millis([10, 1_000])).await;
        if let Err(error) = change_members(group).await {
            tracing::info!(%error, "failed to change the membership");
        }
    }
}

async fn change_members(group: &RaftGroup) -> Result<(), MemberError> {
    let (members, mut nodes) = (group.members(), node::all());
    // A wiped voter never catches up, so it can block the removal of a running one.
    nodes.sort_by_key(|node| {
        let record = node.record.lock();
        (record.retired, !record.wiped)
    });
    for node in nodes {
        let (id, retired) = {
            let record = node.record.lock();
            (record.id, record.retired)
        };
        let (is_voter, own) =
            (members.iter().find(|member| member.id == id).map(|member| member.voter), node.member());
        return match (retired, is_voter) {
            (false, Some(true)) | (true, None) => continue,
            (false, None) => group.add_learner(&own.node, &own.raft_address, deadline()).await.map(drop),
            (false, Some(false)) => group.promote(id, deadline()).await.map(drop),
            (true, _) if id == group.node_id() => {
                group.transfer_leadership(None, deadline()).await.map_err(|_| MemberError::Leads { id })
            }
            (true, Some(true)) if one_in(2) => group.demote(id, deadline()).await.map(drop),
            (true, Some(_)) => group.remove(id, deadline()).await.map(drop),
        };
    }
    Ok(())
}
