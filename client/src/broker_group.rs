//! The client's cached view of a broker group: its members and its leader.
//!
//! The view may be stale, and only decides which node is tried first. A node that is not the leader proposes
//! nothing and responds with code 50002 and an `x-mq-leader` hint.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mq_protocol::headers::LeaderHint;
use mq_protocol::{cluster, v2};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::core::Core;
use crate::latency::Latency;
use crate::outage::Outage;

/// How long topics do not share requests after one was rejected.
const MIXING_PAUSE: Duration = Duration::from_secs(1);
/// How long other nodes' hints that point to an unreachable leader are ignored.
const SUSPECT_DURATION: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum members cached per group. The list comes from servers, so it must be bounded.
const MEMBERS_MAX: usize = 32;

/// A leader's client address and its term (0 if unknown).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) address: String,
    pub(crate) term: u64,
}

impl Leader {
    /// Parses the `x-mq-leader` header.
    pub(crate) fn parse(header: &str) -> Option<Self> {
        let hint: LeaderHint = header.parse().ok()?;
        crate::connection::check_address(&hint.address).ok()?;
        Some(Self { address: hint.address, term: hint.term })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) client_address: String,
    /// Empty if only the client port is known.
    pub(crate) api_address: String,
}

impl Member {
    pub(crate) fn from_status(status: &cluster::MemberStatus) -> Option<Self> {
        crate::connection::check_address(&status.client_address).ok()?;
        Some(Self { client_address: status.client_address.clone(), api_address: status.api_address.clone() })
    }
}

#[derive(Debug)]
pub(crate) struct BrokerGroup {
    pub(crate) name: String,
    pub(crate) outage: Outage,
    pub(crate) latency: Latency,
    /// Whether the last response to a send allowed several topics in one request.
    accepts_mixed: AtomicBool,
    mixing_paused: Mutex<Option<Instant>>,
    state: Mutex<State>,
    /// Incremented on every leader change.
    changed: watch::Sender<u64>,
    /// End of the last probe round. Locked during a round, so that all waiters share it.
    round: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct State {
    members: Vec<Member>,
    leader: Option<Leader>,
    suspect: Option<(Leader, tokio::time::Instant)>,
    /// Any topic of the group, for probing members by route query on their client port.
    topic: Option<v2::Resource>,
}

/// One node's view of the group.
#[derive(Debug, Default)]
pub(crate) struct LeaderProbe {
    pub(crate) leader: Option<Leader>,
    /// Whether the responding node is itself the leader.
    pub(crate) from_leader: bool,
    pub(crate) members: Vec<Member>,
}

impl BrokerGroup {
    pub(crate) fn accepts_mixed(&self) -> bool {
        self.accepts_mixed.load(Ordering::Relaxed)
            && self.mixing_paused.lock().is_none_or(|since| since.elapsed() >= MIXING_PAUSE)
    }

    /// Keeps topics apart for a while, so that each backs off, and one that is denied affects no other.
    pub(crate) fn pause_mixing(&self) {
        *self.mixing_paused.lock() = Some(Instant::now());
    }

    pub(crate) fn set_accepts_mixed(&self, accepts: bool) {
        self.accepts_mixed.store(accepts, Ordering::Relaxed);
    }

    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            accepts_mixed: AtomicBool::new(false),
            mixing_paused: Mutex::default(),
            outage: Outage::default(),
            latency: Latency::default(),
            state: Mutex::default(),
            changed: watch::Sender::new(0),
            round: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn leader(&self) -> Option<Leader> {
        self.state.lock().leader.clone()
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        self.state.lock().members.clone()
    }

    pub(crate) fn set_members(&self, members: Vec<Member>) {
        if !members.is_empty() {
            self.state.lock().members = members.into_iter().take(MEMBERS_MAX).collect();
        }
    }

    pub(crate) fn set_topic(&self, topic: v2::Resource) {
        self.state.lock().topic = Some(topic);
    }

    /// Records a leader, unless a newer term is known or the node is suspected. A report `from_leader`
    /// overrides the suspicion. Returns whether the leader was accepted.
    pub(crate) fn update_leader(&self, leader: &Leader, from_leader: bool) -> bool {
        let mut state = self.state.lock();
        if !from_leader && state.is_suspect(leader) {
            return false;
        }
        if let Some(known) = &state.leader {
            let older = leader.term != 0 && leader.term < known.term;
            if older && known.address != leader.address {
                return false;
            }
            if known.address == leader.address {
                let term = known.term.max(leader.term);
                state.leader = Some(Leader { term, ..leader.clone() });
                return true;
            }
        }
        state.leader = Some(leader.clone());
        drop(state);
        self.changed.send_modify(|count| *count += 1);
        true
    }

    /// Forgets the leader if it is `address`, and temporarily ignores hints that point to it.
    pub(crate) fn suspect(&self, address: &str) {
        let mut state = self.state.lock();
        if state.leader.as_ref().is_some_and(|leader| leader.address == address)
            && let Some(leader) = state.leader.take()
        {
            state.suspect = Some((leader, tokio::time::Instant::now()));
        }
    }

    /// Resolves once a node other than `address` is known to be the leader.
    pub(crate) async fn leader_changed_from(&self, address: &str) {
        let mut changes = self.changed.subscribe();
        loop {
            if self.leader().is_some_and(|leader| leader.address != address) {
                return;
            }
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Probes all members, one round at a time. Returns whether a leader is known afterwards.
    pub(crate) async fn find_leader(&self, core: &Core) -> bool {
        let requested_at = Instant::now();
        let mut last_round = self.round.lock().await;
        if last_round.is_none_or(|ended| ended < requested_at) {
            self.probe_members(core).await;
            *last_round = Some(Instant::now());
        }
        self.leader().is_some()
    }

    async fn probe_members(&self, core: &Core) {
        let (members, topic) = {
            let state = self.state.lock();
            (state.members.clone(), state.topic.clone())
        };
        let quorum = members.len() / 2 + 1;
        let mut responses: futures::stream::FuturesUnordered<_> =
            members.iter().map(|member| self.probe_member(core, member, topic.clone())).collect();
        let mut votes: Vec<(Leader, usize)> = Vec::new();
        while let Some(response) = futures::StreamExt::next(&mut responses).await {
            let Some(probe) = response else { continue };
            self.set_members(probe.members);
            let Some(leader) = probe.leader else { continue };
            if probe.from_leader && self.update_leader(&leader, true) {
                return;
            }
            let count = count_vote(&mut votes, leader.clone());
            if count >= quorum && self.update_leader(&leader, false) {
                return;
            }
        }
        // No node claims leadership and no quorum agrees on one: try the hint with the highest term.
        if let Some((leader, _)) = votes.into_iter().max_by_key(|(leader, _)| leader.term) {
            self.update_leader(&leader, false);
        }
    }

    async fn probe_member(
        &self,
        core: &Core,
        member: &Member,
        topic: Option<v2::Resource>,
    ) -> Option<LeaderProbe> {
        if !member.api_address.is_empty()
            && let Ok(probe) = core.group_status(&member.api_address, &self.name, PROBE_TIMEOUT).await
        {
            return Some(probe);
        }
        let leader = core.leader_by_route(&member.client_address, &self.name, topic?, PROBE_TIMEOUT).await?;
        Some(LeaderProbe { leader: Some(Leader { address: leader, term: 0 }), ..LeaderProbe::default() })
    }
}

impl State {
    fn is_suspect(&self, leader: &Leader) -> bool {
        self.suspect.as_ref().is_some_and(|(suspect, since)| {
            suspect.address == leader.address
                && leader.term <= suspect.term
                && since.elapsed() < SUSPECT_DURATION
        })
    }
}

fn count_vote(votes: &mut Vec<(Leader, usize)>, leader: Leader) -> usize {
    if let Some((_, count)) = votes.iter_mut().find(|(known, _)| *known == leader) {
        *count += 1;
        return *count;
    }
    votes.push((leader, 1));
    1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(port: u16, term: u64) -> Leader {
        Leader { address: format!("127.0.0.1:{port}"), term }
    }

    #[test]
    fn leader_header_is_parsed_and_validated() {
        assert_eq!(Leader::parse("2,7,127.0.0.1:8081"), Some(leader(8081, 7)));
        assert_eq!(Leader::parse("2, 7, 127.0.0.1:8081"), Some(leader(8081, 7)));
        for bad in ["", "2", "2,7", "2,7,", "2,7,nowhere", "x,7,a:1", "2,x,a:1"] {
            assert_eq!(Leader::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn an_older_term_never_replaces_a_newer_one() {
        let group = BrokerGroup::new("broker-a");
        assert!(group.update_leader(&leader(1, 5), false));
        assert!(!group.update_leader(&leader(2, 4), false));
        assert_eq!(group.leader(), Some(leader(1, 5)));
        assert!(group.update_leader(&leader(2, 6), false));
        assert_eq!(group.leader(), Some(leader(2, 6)));
    }

    #[test]
    fn suspect_is_trusted_again_after_a_newer_term_or_its_own_response() {
        let group = BrokerGroup::new("broker-a");
        group.update_leader(&leader(1, 5), false);
        group.suspect("127.0.0.1:1");
        assert!(!group.update_leader(&leader(1, 5), false));
        assert_eq!(group.leader(), None);
        assert!(group.update_leader(&leader(1, 5), true));
        group.suspect("127.0.0.1:1");
        assert!(group.update_leader(&leader(1, 6), false));
    }

    #[tokio::test]
    async fn leader_change_wakes_waiters() {
        let group = BrokerGroup::new("broker-a");
        group.update_leader(&leader(1, 5), false);
        let wait = group.leader_changed_from("127.0.0.1:1");
        tokio::pin!(wait);
        assert!(futures::poll!(&mut wait).is_pending());
        group.update_leader(&leader(1, 6), false);
        assert!(futures::poll!(&mut wait).is_pending());
        group.update_leader(&leader(2, 7), false);
        assert!(futures::poll!(&mut wait).is_ready());
    }
}
