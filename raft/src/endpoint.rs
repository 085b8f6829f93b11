//! The per-group state that RPC clients and handlers share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use mq_protocol::cluster as wire;
use mq_store::commit_log::CommitLog;
use mq_store::seeded::{self, Bug};
use mq_store::{EntryId, StateStore};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tonic::Status;

use crate::bootstrap::Bootstrap;
use crate::capacity::{CapacityCheck, CapacityExceeded};
use crate::clock::GroupClock;
use crate::config::{GroupConfig, NodeId};
use crate::context::Owner;
use crate::election::accepted_loss::{self, AcceptedLoss};
use crate::election::vote_guard::VoteGuard;
use crate::log::corruption::Corruption;
use crate::network::convert;
use crate::network::faults::Faults;
use crate::network::local::{Local, Uuid};
use crate::network::peers::Peers;
use crate::network::presence::Presence;
use crate::recovery::fence;
use crate::snapshot::offers::Offers;
use crate::types::{LogId, Raft, Vote, VoteRequest, log_id};
use crate::witness;

const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

pub(crate) struct Endpoint {
    pub local: Arc<Local>,
    pub is_witness: bool,
    /// On a witness: the index up to which the leader has released it from keeping entries.
    pub replicated: Arc<AtomicU64>,
    pub clock: GroupClock,
    pub faults: Arc<Faults>,
    pub peers: Arc<Peers>,
    pub bootstrap: Arc<Bootstrap>,
    pub presence: Arc<Presence>,
    pub corruption: Arc<Corruption>,
    pub vote_guard: VoteGuard,
    pub accepted_loss: AcceptedLoss,
    /// Members that reported that they must not lead, and witnesses that are low on space.
    pub ineligible: Mutex<BTreeSet<NodeId>>,
    pub append_stall: Duration,
    pub append_window: usize,
    pub follower_bytes: u64,
    /// Bytes sent to each member and not acknowledged.
    pub in_flight: Mutex<BTreeMap<NodeId, Arc<AtomicU64>>>,
    pub offers: Offers,
    pub tasks: mq_node::health::TaskHealth,
    owner: OnceLock<Weak<dyn Owner>>,
    raft: RwLock<Option<Attached>>,
    pub capacity: OnceLock<Arc<dyn CapacityCheck>>,
    /// Set by the watchdog.
    disk_hung: AtomicBool,
    /// Set once the process is about to stop.
    pub leaving: AtomicBool,
    closing: watch::Sender<bool>,
}

/// The parts of a running group that handlers use.
struct Attached {
    raft: Raft,
    log: CommitLog,
    checkpoints: Option<Arc<StateStore>>,
}

impl Endpoint {
    pub(crate) fn new(
        config: &GroupConfig,
        local: Local,
        clock: GroupClock,
        faults: Arc<Faults>,
        peers: Arc<Peers>,
        bootstrap: Arc<Bootstrap>,
        offers: Offers,
    ) -> Self {
        Self {
            local: Arc::new(local),
            is_witness: config.is_witness(),
            replicated: Arc::default(),
            clock,
            faults,
            peers,
            bootstrap,
            presence: Arc::default(),
            corruption: Arc::default(),
            vote_guard: VoteGuard::default(),
            accepted_loss: AcceptedLoss::default(),
            ineligible: Mutex::default(),
            append_stall: config.timers.append_stall(),
            append_window: config.limits.append_window,
            follower_bytes: config.limits.follower_bytes,
            in_flight: Mutex::default(),
            offers,
            tasks: Default::default(),
            owner: OnceLock::new(),
            capacity: OnceLock::new(),
            leaving: AtomicBool::new(false),
            raft: RwLock::new(None),
            disk_hung: AtomicBool::new(false),
            closing: watch::channel(false).0,
        }
    }

    pub(crate) fn set_owner(&self, owner: Weak<dyn Owner>) {
        self.owner.set(owner).ok();
    }

    /// Returns the group, unless it has been dropped.
    pub(crate) fn owner(&self) -> Option<Arc<dyn Owner>> {
        self.owner.get()?.upgrade()
    }

    pub(crate) fn set_raft(&self, raft: Raft, log: CommitLog, checkpoints: Option<Arc<StateStore>>) {
        *self.raft.write() = Some(Attached { raft, log, checkpoints });
    }

    /// Detaches Raft. Requests are then handled as before the group was formed.
    pub(crate) fn take_raft(&self) {
        *self.raft.write() = None;
        self.offers.clear();
    }

    pub(crate) fn raft(&self) -> Option<Raft> {
        self.raft.read().as_ref().map(|attached| attached.raft.clone())
    }

    pub(crate) fn log(&self) -> Option<CommitLog> {
        self.raft.read().as_ref().map(|attached| attached.log.clone())
    }

    pub(crate) fn checkpoints(&self) -> Option<Arc<StateStore>> {
        self.raft.read().as_ref()?.checkpoints.clone()
    }

    pub(crate) fn kept_files(&self) -> Option<mq_store::kept::KeptFiles> {
        self.checkpoints()?.kept_files().cloned()
    }

    /// Returns the id of the last local entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.raft.read().as_ref().and_then(|attached| attached.log.last()).map(log_id)
    }

    /// Returns the data members' chain value of entry `id`, if it is known without reading the disk.
    pub(crate) fn cached_head_crc(&self, id: EntryId) -> Option<u32> {
        let log = self.log()?;
        match self.is_witness {
            true => witness::entry::head_crc(&log.cached(id.index).filter(|placed| placed.entry.id() == id)?),
            false => log.cached_head_crc(id),
        }
    }

    /// Returns, on the leader, the index up to which a witness may delete entries.
    pub(crate) fn replicated_index(&self) -> Option<u64> {
        witness::replicated_index(&self.raft()?.metrics().borrow_watched())
    }

    /// Returns Raft, or `UNAVAILABLE` if it is not running.
    pub(crate) fn running(&self) -> Result<Raft, Status> {
        self.raft()
            .ok_or_else(|| Status::unavailable(format!("group {} is not formed here yet", self.local.group)))
    }

    /// Sends a request to `member` and verifies the identity in the header of the response.
    pub(crate) async fn request<T: Sync>(
        &self,
        member: NodeId,
        timeout: Duration,
        rpc: impl Future<Output = Result<tonic::Response<T>, Status>>,
        header: impl FnOnce(&T) -> Option<&wire::RaftHeader>,
    ) -> Result<T, String> {
        let rpc = async {
            self.faults.wait_for_link(member).await;
            let response = rpc.await;
            if let Some(rival) = response.as_ref().err().and_then(fence::rival)
                && let Some(owner) = self.owner()
            {
                fence::enforce(owner.context(), rival).await;
            }
            response.map_err(|status| mq_node::failure_text(&status))
        };
        let response = tokio::time::timeout(timeout, rpc).await;
        let response = response.map_err(|_| format!("no response within {timeout:?}"))??.into_inner();
        self.local
            .check_response(header(&response), member, Uuid::Equal)
            .map_err(|error| error.to_string())?;
        Ok(response)
    }

    /// Returns the counter of unacknowledged bytes for a member. Counters are never removed.
    pub(crate) fn in_flight_to(&self, target: NodeId) -> Arc<AtomicU64> {
        self.in_flight.lock().entry(target).or_default().clone()
    }

    pub(crate) fn in_flight_bytes(&self, target: NodeId) -> u64 {
        self.in_flight.lock().get(&target).map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Checks whether there is capacity to append entries.
    pub(crate) fn check_capacity(&self) -> Result<(), Status> {
        let to_status = |cause: CapacityExceeded| Status::unavailable(format!("out of capacity: {cause}"));
        self.capacity.get().map_or(Ok(()), |capacity| capacity.append()).map_err(to_status)
    }

    /// Returns whether the log has no corrupt range and no lost tail. Only then may this node campaign.
    pub(crate) fn log_is_intact(&self) -> bool {
        !self.corruption.present() && !self.vote_guard.is_active()
    }

    pub(crate) fn may_campaign(&self) -> bool {
        let blind = seeded::has(Bug::WitnessVotesBlindly) && self.is_witness;
        self.log_is_intact() && !self.leaving.load(Ordering::Acquire) && !blind
    }

    /// Returns whether this node must not receive leadership, because it may not campaign or could not propose.
    pub(crate) fn is_ineligible(&self) -> bool {
        !self.may_campaign() || self.capacity.get().is_some_and(|capacity| capacity.propose().is_err())
    }

    pub(crate) fn set_disk_hung(&self, hung: bool) {
        self.disk_hung.store(hung, Ordering::Relaxed);
    }

    /// Returns whether the disk is hung rather than merely slow.
    pub(crate) fn disk_hung(&self) -> bool {
        self.disk_hung.load(Ordering::Relaxed)
    }

    /// Ends all streams of this group.
    pub(crate) fn close(&self) {
        self.closing.send_replace(true);
        self.take_raft();
    }

    /// Returns whether the group has left the network and must not send anything.
    pub(crate) fn is_closed(&self) -> bool {
        *self.closing.borrow()
    }

    pub(crate) async fn closed(&self) {
        // An error means that the endpoint itself is gone.
        self.closing.subscribe().wait_for(|closing| *closing).await.ok();
    }
}

/// Probes a member of a formed group and verifies its identity. Has no side effects; every release serves it.
pub(crate) async fn probe(
    endpoint: &Endpoint,
    member: NodeId,
    address: &str,
) -> Result<wire::ProbeResponse, String> {
    let request = wire::ProbeRequest { header: Some(endpoint.local.header(member)), members: Vec::new() };
    let mut control = endpoint.peers.get(address)?.control();
    endpoint.request(member, PROBE_TIMEOUT, control.probe(request), |response| response.header.as_ref()).await
}

/// Reads a member's vote and last log id with a pre-vote request for term 0. Returns `None` on failure or timeout.
pub(crate) async fn probe_vote(
    endpoint: &Endpoint,
    member: NodeId,
    address: &str,
    timeout: Duration,
) -> Option<wire::VoteResponse> {
    let request = VoteRequest::new(Vote::new(0, endpoint.local.me()), None);
    let request = convert::vote_request_to_wire(&request, endpoint.local.header(member));
    let mut control = endpoint.peers.get(address).ok()?.control();
    let rpc = control.request_pre_vote(request);
    let response = endpoint.request(member, timeout, rpc, |response| response.header.as_ref()).await.ok()?;
    // One member's override can end the vote restriction of another.
    accepted_loss::record(endpoint, response.accepted_loss_term).await.ok()?;
    Some(response)
}
