//! One group's end of the network: what its clients and its handlers share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use mq_protocol::cluster::RaftHeader;
use mq_store::StateStore;
use mq_store::commit_log::CommitLog;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tonic::Status;

use super::faults::Faults;
use super::local::{Local, Uuid};
use super::peers::Peers;
use super::presence::Presence;
use super::unfit::Unfit;
use crate::bootstrap::Formation;
use crate::capacity::{NoRoom, Room};
use crate::clock::GroupClock;
use crate::config::NodeId;
use crate::context::Owner;
use crate::election::vote_guard::VoteGuard;
use crate::log::corruption::Damage;
use crate::read::TermCheck;
use crate::snapshot::offers::Offers;
use crate::types::{LogId, Raft, log_id};

pub(crate) struct Endpoint {
    pub local: Arc<Local>,
    pub clock: GroupClock,
    pub faults: Arc<Faults>,
    pub peers: Arc<Peers>,
    pub formation: Arc<Formation>,
    pub presence: Arc<Presence>,
    pub damage: Arc<Damage>,
    pub vote_guard: VoteGuard,
    pub term_check: TermCheck,
    /// Members that said so of themselves.
    pub unfit: Unfit,
    pub append_stall: Duration,
    pub append_window: usize,
    pub follower_bytes: u64,
    /// Bytes sent to each member and not acknowledged.
    pub in_flight: Mutex<BTreeMap<NodeId, Arc<AtomicU64>>>,
    /// Snapshots that are shipped now.
    pub offers: Offers,
    owner: OnceLock<Weak<dyn Owner>>,
    raft: RwLock<Option<Served>>,
    /// Room on this node, where somebody watches it.
    pub room: OnceLock<Arc<dyn Room>>,
    /// The oldest write has hung for so long that others shall lead.
    disk_hangs: AtomicBool,
    closing: watch::Sender<bool>,
}

/// What a running group is asked for.
struct Served {
    raft: Raft,
    log: CommitLog,
    checkpoints: Option<Arc<StateStore>>,
}

/// What an endpoint is made of.
pub(crate) struct Parts {
    pub local: Arc<Local>,
    pub clock: GroupClock,
    pub faults: Arc<Faults>,
    pub peers: Arc<Peers>,
    pub formation: Arc<Formation>,
    pub append_stall: Duration,
    pub append_window: usize,
    pub follower_bytes: u64,
    pub offers: Offers,
}

impl Endpoint {
    pub(crate) fn new(parts: Parts) -> Self {
        let Parts {
            local,
            clock,
            faults,
            peers,
            formation,
            append_stall,
            append_window,
            follower_bytes,
            offers,
        } = parts;
        Self {
            local,
            clock,
            faults,
            peers,
            formation,
            presence: Arc::default(),
            damage: Arc::default(),
            vote_guard: VoteGuard::default(),
            term_check: TermCheck::default(),
            unfit: Unfit::default(),
            append_stall,
            append_window,
            follower_bytes,
            in_flight: Mutex::default(),
            offers,
            owner: OnceLock::new(),
            room: OnceLock::new(),
            raft: RwLock::new(None),
            disk_hangs: AtomicBool::new(false),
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
        *self.raft.write() = Some(Served { raft, log, checkpoints });
    }

    /// Raft stops and will be started again: calls are answered as before the group was formed.
    pub(crate) fn take_raft(&self) {
        *self.raft.write() = None;
        self.offers.clear();
    }

    pub(crate) fn raft(&self) -> Option<Raft> {
        self.raft.read().as_ref().map(|served| served.raft.clone())
    }

    /// The log, while the group runs here.
    pub(crate) fn log(&self) -> Option<CommitLog> {
        self.raft.read().as_ref().map(|served| served.log.clone())
    }

    /// The checkpoints of the state, while the group runs here.
    pub(crate) fn checkpoints(&self) -> Option<Arc<StateStore>> {
        self.raft.read().as_ref()?.checkpoints.clone()
    }

    /// Last entry in the log here.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.raft.read().as_ref().and_then(|served| served.log.last()).map(log_id)
    }

    /// Raft, or how a caller is told that it does not run yet.
    pub(crate) fn running(&self) -> Result<Raft, Status> {
        self.raft()
            .ok_or_else(|| Status::unavailable(format!("group {} is not formed here yet", self.local.group)))
    }

    /// Sends a request to `member` and verifies the identity in the header of the response.
    pub(crate) async fn request<T>(
        &self,
        member: NodeId,
        timeout: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
        header: impl FnOnce(&T) -> Option<&RaftHeader>,
    ) -> Result<T, String> {
        let call = async {
            self.faults.pass(member).await;
            call.await.map_err(|status| status.message().to_owned())
        };
        let response = tokio::time::timeout(timeout, call).await;
        let response = response.map_err(|_| format!("no response within {timeout:?}"))??.into_inner();
        self.local.check_answer(header(&response), member, Uuid::Equal).map_err(|error| error.to_string())?;
        Ok(response)
    }

    /// The account of bytes sent to a member and not acknowledged. One for each member there ever was in this process.
    pub(crate) fn in_flight_to(&self, target: NodeId) -> Arc<AtomicU64> {
        self.in_flight.lock().entry(target).or_default().clone()
    }

    /// What is on it.
    pub(crate) fn in_flight_bytes(&self, target: NodeId) -> u64 {
        self.in_flight.lock().get(&target).map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Whether entries may be appended here.
    pub(crate) fn check_room(&self) -> Result<(), Status> {
        let short = |NoRoom { what, value, limit }: NoRoom| {
            Status::unavailable(format!("no room: {what} is {value}, the limit is {limit}"))
        };
        self.room.get().map_or(Ok(()), |room| room.append()).map_err(short)
    }

    /// Whether the log here has no corrupt range and no lost tail. Only then may this node campaign.
    pub(crate) fn log_is_intact(&self) -> bool {
        !self.damage.present() && !self.vote_guard.is_active()
    }

    /// Whether leadership should not be handed to this node: its log is damaged, or it could propose nothing.
    pub(crate) fn is_unfit(&self) -> bool {
        !self.log_is_intact() || self.room.get().is_some_and(|room| room.propose().is_err())
    }

    /// What the watch over the disk has found.
    pub(crate) fn set_disk_hangs(&self, hangs: bool) {
        self.disk_hangs.store(hangs, Ordering::Relaxed);
    }

    /// Whether the disk is not slow, but hangs.
    pub(crate) fn disk_hangs(&self) -> bool {
        self.disk_hangs.load(Ordering::Relaxed)
    }

    /// Ends all streams of this group.
    pub(crate) fn close(&self) {
        self.closing.send_replace(true);
        self.take_raft();
    }

    /// True when the group left the network: nothing may leave any more.
    pub(crate) fn is_closed(&self) -> bool {
        *self.closing.borrow()
    }

    /// Returns when the group closes.
    pub(crate) async fn closed(&self) {
        // An error means that the endpoint itself is gone.
        self.closing.subscribe().wait_for(|closing| *closing).await.ok();
    }
}
