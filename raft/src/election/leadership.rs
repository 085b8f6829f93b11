//! Publishes the current leader, and whether it is ready, from Raft's metrics, and drives the leader's heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mq_runtime::ticks;
use mq_store::Term;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::accepted_loss::LossMarker;
use crate::clock::GroupClock;
use crate::config::NodeId;
use crate::endpoint::Endpoint;
use crate::membership::peers_file;
use crate::network::local::KnownMember;
use crate::proposer::leader_info;
use crate::types::Raft;
use crate::view::Leadership;

/// Signals each change of the vote, the role, the leader or the membership, until Raft stops. openraft's server metrics
/// also change with every request from the leader.
pub(crate) async fn signal_changes(raft: Raft, changes: watch::Sender<()>) {
    let (mut server, mut seen) = (raft.server_metrics(), None);
    loop {
        let now = {
            let now = server.borrow_and_update();
            Some((now.vote, now.state, now.current_leader, *now.membership_config.log_id()))
        };
        if std::mem::replace(&mut seen, now) != now {
            changes.send_replace(());
        }
        if server.changed().await.is_err() {
            return;
        }
    }
}

/// Runs until Raft stops.
pub(crate) async fn follow(
    raft: Raft,
    me: NodeId,
    clock: GroupClock,
    endpoint: std::sync::Arc<Endpoint>,
    leadership: watch::Sender<Leadership>,
    marker: LossMarker,
    mut changes: watch::Receiver<()>,
) {
    let mut data = raft.data_metrics();
    let (mut saved, mut voter_count) = (None, 0);
    let mut served_term = None;
    loop {
        let mut now = current(&raft, me);
        let voters = voters(&raft);
        if std::mem::replace(&mut voter_count, voters.len()) != 2 && voters.len() == 2 {
            let group = &endpoint.local.group;
            tracing::warn!(%group, "{group} has two voters and loses its quorum if either fails; add a third");
        }
        clock.set_voters(voters, me);
        clock.set_leading(now.me);
        if now.ready && served_term != Some(now.term) {
            now.ready = marker.ensure(&raft, &endpoint, now.term).await;
            served_term = now.ready.then_some(now.term);
        }
        let settled = !now.me || now.ready;
        if *leadership.borrow() != now {
            log_change(&endpoint.local.group, &now);
            leadership.send_replace(now);
        }
        update_members(&raft, &endpoint, &mut saved).await;
        let changed = if settled {
            changes.changed().await.is_ok()
        } else {
            // Wait for the first entry of this term, or the marker, to be applied.
            tokio::select! {
                changed = changes.changed() => changed.is_ok(),
                changed = data.changed() => changed.is_ok(),
            }
        };
        if !changed {
            leadership.send_modify(|l| (l.leader, l.me, l.ready) = (None, false, false));
            return;
        }
    }
}

fn log_change(group: &str, leadership: &Leadership) {
    let term = leadership.term.0;
    match &leadership.leader {
        _ if leadership.ready => tracing::info!(%group, term, "serving as the leader"),
        _ if leadership.me => tracing::info!(%group, term, "elected leader; applying the log"),
        Some(leader) => tracing::info!(%group, term, leader = leader.node, "following a leader"),
        None => tracing::info!(%group, term, "waiting for a leader"),
    }
}

pub(crate) fn current(raft: &Raft, me: NodeId) -> Leadership {
    let server = raft.server_metrics().borrow_watched().clone();
    let applied = raft.data_metrics().borrow_watched().last_applied;
    let term = server.vote.leader_id.term;
    let members = server.membership_config.membership();
    let leader = server.current_leader.and_then(|id| leader_info(id, members.get_node(&id)?));
    let is_me = server.state == ServerState::Leader && server.current_leader == Some(me);
    // A leader's first entry is blank. Once it is applied, a quorum has it.
    let ready = is_me && leader.is_some() && applied.is_some_and(|id| id.leader_id.term == term);
    Leadership { term: Term(term), leader, me: is_me, ready }
}

fn voters(raft: &Raft) -> BTreeSet<NodeId> {
    let server = raft.server_metrics().borrow_watched().clone();
    server.membership_config.membership().voter_ids().collect()
}

/// Updates the store ids and addresses that the network layer uses, and the peers file.
async fn update_members(raft: &Raft, endpoint: &Endpoint, saved: &mut Option<BTreeMap<NodeId, KnownMember>>) {
    let server = raft.server_metrics().borrow_watched().clone();
    let members = server.membership_config.membership().clone();
    let known = peers_file::known_members(&members);
    if known.is_empty() || saved.as_ref() == Some(&known) {
        return;
    }
    endpoint.local.set_members(known.clone());
    // A single member has no peer to repair from. But an earlier release must learn of the level before it opens a log
    // whose frames it would take for corruption.
    let is_needed =
        known.len() > 1 || endpoint.local.feature_level() >= mq_protocol::feature_level::LARGE_BODIES;
    if let Some(owner) = endpoint.owner().filter(|_| is_needed) {
        let save = tokio::task::spawn_blocking(move || {
            let cx = owner.context();
            peers_file::save(&cx.files, &members).inspect_err(|error| cx.fatal.raise_failed_sync(error))
        });
        if let Ok(Err(error)) = save.await {
            tracing::warn!(group = %endpoint.local.group, %error, "failed to write the peers file");
        }
    }
    *saved = Some(known);
}

/// Triggers a heartbeat every `interval` while this member leads.
///
/// Unlike openraft's timer, these ticks are aligned across groups, so an idle process wakes once per interval.
pub(crate) async fn send_heartbeats(raft: Raft, interval: Duration, mut changes: watch::Receiver<()>) {
    let server = raft.server_metrics();
    loop {
        let leads = server.borrow_watched().state == ServerState::Leader;
        if leads && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::select! {
            () = ticks::next(interval), if leads => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}
