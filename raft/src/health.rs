//! Whether this member is in contact with a quorum, and which peers it cannot reach.
//!
//! Every member probes its peers. The leader's response reports when a quorum and the prober last acknowledged it, so a
//! follower of a leader without a quorum is not healthy either. Probes bypass Raft's core and the disk: they do not
//! affect elections, and a slow disk does not delay them.

mod restart;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mq_protocol::cluster as wire;
use mq_runtime::ticks;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;

use crate::config::NodeId;
use crate::context::{Context, Peer};
use crate::endpoint::probe;
use crate::view::GroupStatusView;

const TICK: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const MIN_TIMEOUT: Duration = Duration::from_secs(3);

/// A member's contact with the quorum of its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quorum {
    /// The member has just started and has had no contact yet.
    #[default]
    Pending,
    /// It recently led a quorum or followed a leader that did. An ordinary election does not interrupt this.
    Reached,
    /// No contact for longer than an election takes.
    Lost,
    /// The leader's membership does not contain this node.
    Removed,
}

impl Quorum {
    /// Returns why the member cannot serve, or `None` if it can.
    #[must_use]
    pub fn problem(self) -> Option<&'static str> {
        match self {
            Self::Reached => None,
            Self::Pending => Some("no contact with a leader yet"),
            Self::Lost => {
                Some("no quorum: a majority of the voters is down, unreachable or without a leader")
            }
            Self::Removed => Some("this node was removed from the group"),
        }
    }
}

/// Results of the probes.
#[derive(Default)]
pub(crate) struct Health {
    quorum: Quorum,
    /// When this member first had a log; the timeout runs from here until the first contact.
    formed: Option<Instant>,
    contact: Option<Instant>,
    removed: bool,
    peers: BTreeMap<NodeId, PeerState>,
}

struct PeerState {
    responded: Instant,
    failing: bool,
    probing: bool,
    unreachable: Option<String>,
}

/// Returns a timeout longer than replacing a silent leader takes: its lease, an election timeout and one
/// split vote.
fn timeout(cx: &Context) -> Duration {
    MIN_TIMEOUT.max(cx.config.timers.election_max * 3)
}

/// Returns the health report for `peer`, which may be this node.
pub(crate) fn report(cx: &Context, peer: NodeId) -> wire::PeerHealth {
    let mut report = wire::PeerHealth { stopped: cx.stopped(), ..wire::PeerHealth::default() };
    let Some(running) = cx.running() else { return report };
    if peer != cx.endpoint.local.me() {
        report.voter = Some(restart::voter_health(cx, &running.raft));
    }
    let metrics = running.raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state != ServerState::Leader {
        return report;
    }
    let members = metrics.membership_config.membership();
    let quorum_age = match members.voter_ids().count() {
        1 => Some(Duration::ZERO),
        _ => metrics.last_quorum_acked.map(|at| at.elapsed()),
    };
    let Some(quorum_age) = quorum_age.filter(|age| *age < timeout(cx)) else { return report };
    let peer_age = if peer == metrics.id {
        Some(Duration::ZERO)
    } else {
        metrics.heartbeat.as_ref().and_then(|acks| *acks.get(&peer)?).map(|at| at.elapsed())
    };
    report.not_a_member = members.get_node(&peer).is_none();
    report.contact_age_ms = peer_age.and_then(|age| age.max(quorum_age).as_millis().try_into().ok());
    report
}

/// Adds the probe results to the status of a running member.
pub(crate) fn annotate(cx: &Context, health: &Mutex<Health>, view: &mut GroupStatusView) {
    let mut health = health.lock();
    health.update_quorum(cx);
    view.quorum = health.quorum;
    view.unreachable =
        health.peers.iter().filter_map(|(id, peer)| Some((*id, peer.unreachable.clone()?))).collect();
    // Raft remembers the last leader until there is another one.
    view.leader.take_if(|leader| view.unreachable.contains_key(&leader.id));
}

/// Probes the peers until the group stops.
pub(crate) async fn monitor(cx: &Context, health: &Mutex<Health>) {
    let mut probes = FuturesUnordered::new();
    let mut tick = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
    while !cx.stopped() {
        tokio::select! {
            () = &mut tick => {
                tick.set(ticks::next(TICK));
                // After a snapshot install, every entry may be purged.
                if cx.log().and_then(|log| log.last().or(log.purged())).is_none() {
                    continue;
                }
                let due = health.lock().start_probes(cx);
                probes.extend(due.into_iter().map(|peer| async move {
                    (probe(&cx.endpoint, peer.id, &peer.raft_address).await, peer)
                }));
            }
            Some((response, peer)) = probes.next() => health.lock().finish_probe(cx, &peer, response),
        }
        health.lock().update_quorum(cx);
    }
}

impl Health {
    /// Returns the peers to probe now: all of them on every tick while contact is overdue, to detect recovery
    /// promptly.
    fn start_probes(&mut self, cx: &Context) -> Vec<Peer> {
        let now = Instant::now();
        self.formed.get_or_insert(now);
        let overdue = !self.removed && self.contact.is_none_or(|at| at.elapsed() > PROBE_INTERVAL * 2);
        let known = cx.endpoint.local.peers();
        self.peers.retain(|id, _| known.contains_key(id));
        let mut due = Vec::new();
        for (id, known) in known {
            let new = PeerState { responded: now, failing: false, probing: false, unreachable: None };
            let state = self.peers.entry(id).or_insert(new);
            if !state.probing && (overdue || state.responded.elapsed() >= PROBE_INTERVAL) {
                state.probing = true;
                due.push(Peer { id, node: known.node, raft_address: known.raft_address });
            }
        }
        due
    }

    fn finish_probe(&mut self, cx: &Context, peer: &Peer, response: Result<wire::ProbeResponse, String>) {
        let Some(state) = self.peers.get_mut(&peer.id) else { return };
        state.probing = false;
        let group = &cx.config.group;
        let report = response.and_then(|response| match response.health {
            Some(report) if report.stopped => Err("the group has stopped there".to_owned()),
            report => Ok(report),
        });
        match report {
            Err(reason) => {
                // One failure is not enough: this process may have been the one that was frozen.
                if state.failing && state.responded.elapsed() >= timeout(cx) {
                    if state.unreachable.is_none() {
                        tracing::warn!(%group, peer = peer.node, address = peer.raft_address, reason, "peer is unreachable");
                    }
                    state.unreachable = Some(reason);
                }
                state.failing = true;
            }
            Ok(report) => {
                (state.responded, state.failing) = (Instant::now(), false);
                cx.endpoint.presence.mark_reached(peer.id);
                if state.unreachable.take().is_some() {
                    tracing::info!(%group, peer = peer.node, "peer is reachable again");
                }
                // The first release sends no report. If such a peer leads, reaching it counts as contact.
                let leads = cx.leadership.borrow().leader.as_ref().is_some_and(|leader| leader.id == peer.id);
                let assumed =
                    wire::PeerHealth { contact_age_ms: leads.then_some(0), ..wire::PeerHealth::default() };
                self.observe(report.unwrap_or(assumed));
            }
        }
    }

    fn observe(&mut self, report: wire::PeerHealth) {
        if report.not_a_member {
            self.removed = true;
        } else if let Some(age) = report.contact_age_ms {
            self.removed = false;
            self.contact = self.contact.max(Instant::now().checked_sub(Duration::from_millis(age)));
        }
    }

    /// Re-evaluates the contact with the quorum and logs a change.
    fn update_quorum(&mut self, cx: &Context) {
        if cx.stopped() {
            return;
        }
        self.observe(report(cx, cx.endpoint.local.me()));
        let timeout = timeout(cx);
        // Recovery needs a clearly fresh contact, so that one at the limit cannot flap.
        let limit = if self.quorum == Quorum::Lost { timeout / 2 } else { timeout };
        let quorum = match self.contact.or(self.formed) {
            _ if self.removed => Quorum::Removed,
            Some(at) if at.elapsed() >= limit => Quorum::Lost,
            _ if self.contact.is_some() => Quorum::Reached,
            _ => Quorum::Pending,
        };
        let before = std::mem::replace(&mut self.quorum, quorum);
        let group = &cx.config.group;
        match quorum.problem() {
            _ if quorum == before => {}
            Some(problem) => tracing::warn!(%group, "{problem}"),
            None if before == Quorum::Pending => {}
            None => tracing::info!(%group, "quorum restored"),
        }
    }
}
