//! One group on this node, as its server uses it.

pub(crate) mod admin;
mod admission;
pub(crate) mod restart;
pub(crate) mod start;
mod stop;
mod watchdog;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mq_store::commit_log::CommitLog;
use mq_store::{GroupFiles, StateStore};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::apply::{MakeApply, RequiredLevel, RetentionFloor};
use crate::bootstrap::Formation;
use crate::capacity::Room;
use crate::clock::GroupClock;
use crate::config::{Deps, GroupConfig, MemberConfig, NodeId};
use crate::election::transfer::hand_over;
use crate::error::{StartError, TransferError};
use crate::fatal::FatalCell;
use crate::group::start::{form_and_start, start_joined};
use crate::health::{self, Health};
use crate::membership::peers_file;
use crate::network::endpoint::{Endpoint, Parts};
use crate::network::local::{Known, Local};
use crate::network::transport::Transport;
use crate::proposer::Call;
use crate::snapshot::offers::Offers;
use crate::snapshot::progress::Transfers;
use crate::state_machine::ApplyThread;
use crate::status;
use crate::types::Raft;
use crate::uncommitted::Uncommitted;
use crate::view::{GroupState, GroupStatusView, Leadership};

pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A group that this process takes part in. Clones share it.
#[derive(Clone)]
pub struct RaftGroup {
    pub(crate) inner: Arc<Inner>,
}

impl std::fmt::Debug for RaftGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftGroup")
            .field("group", &self.inner.config.group)
            .field("node_id", &self.node_id())
            .finish_non_exhaustive()
    }
}

pub(crate) struct Inner {
    pub config: GroupConfig,
    pub deps: Deps,
    pub transport: Arc<Transport>,
    pub endpoint: Arc<Endpoint>,
    pub clock: GroupClock,
    pub fatal: FatalCell,
    pub leadership: watch::Sender<Leadership>,
    /// For the regression test that shows why it must stay off.
    pub leader_restore: bool,
    pub retention: RetentionFloor,
    pub files: Arc<GroupFiles>,
    pub make_apply: MakeApply,
    pub(crate) uncommitted: Arc<Uncommitted>,
    pub(crate) closed: Arc<AtomicUsize>,
    stopping: AtomicBool,
    running: RwLock<Option<Arc<Running>>>,
    /// Start, restart in place and end, one at a time.
    pub lifecycle: tokio::sync::Mutex<()>,
    /// One snapshot at a time comes in; none before this time, because there was no room.
    pub installing: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// Snapshots on their way.
    pub transfers: Transfers,
    pub health: Mutex<Health>,
    tasks: Mutex<JoinSet<()>>,
    pub running_tasks: Mutex<JoinSet<()>>,
}

/// Another member and where it is reached.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub id: NodeId,
    pub node: String,
    pub raft_address: String,
}

/// What exists once the group is formed.
pub(crate) struct Running {
    pub raft: Raft,
    pub log: CommitLog,
    pub calls: mpsc::Sender<Call>,
    pub apply: tokio::sync::Mutex<ApplyThread>,
    pub body_limit: usize,
    /// For closing the state at shutdown, when the endpoint may already have dropped it.
    pub state: Weak<StateStore>,
    pub required_level: RequiredLevel,
}

impl Inner {
    pub(crate) fn log(&self) -> Option<CommitLog> {
        self.running().map(|running| running.log.clone())
    }

    pub(crate) fn running(&self) -> Option<Arc<Running>> {
        self.running.read().clone()
    }

    /// Nothing of this Raft is handed out any more.
    pub(crate) fn take_running(&self) -> Option<Arc<Running>> {
        self.running.write().take()
    }

    pub(crate) fn run(&self, running: Running) {
        *self.running.write() = Some(Arc::new(running));
    }

    /// A task of this group, on the Raft runtime, until the group ends.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn_on(task, self.transport.handle());
    }

    /// A task that ends with the Raft that runs now.
    pub(crate) fn spawn_running(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.running_tasks.lock().spawn_on(task, self.transport.handle());
    }

    pub(crate) async fn transfer(
        &self,
        target: Option<NodeId>,
        deadline: tokio::time::Instant,
    ) -> Result<(), TransferError> {
        let Some(running) = self.running() else { return Err(TransferError::NotLeader { leader: None }) };
        hand_over(&running.raft, self, target, deadline).await
    }

    /// The other members, also those that were added later, as far as this node knows them: by the newest membership, or
    /// by the settings before it has one.
    pub(crate) fn peers(&self) -> Vec<Peer> {
        let me = self.endpoint.local.me();
        let known = self.endpoint.local.peers();
        if known.is_empty() {
            let listed = self.config.members.iter().filter(|member| member.id != me);
            let peer = |member: &MemberConfig| Peer {
                id: member.id,
                node: member.node.clone(),
                raft_address: member.raft_address.clone(),
            };
            return listed.map(peer).collect();
        }
        let peer =
            |(id, known): (NodeId, Known)| Peer { id, node: known.node, raft_address: known.raft_address };
        known.into_iter().map(peer).collect()
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stopping.load(Ordering::Acquire) || self.fatal.get().is_some()
    }
}

impl RaftGroup {
    /// Takes part in the group. A group that is formed runs when this returns; else it returns at once in state
    /// *waiting*, and the rest happens behind it. So does a member that waits for an intact copy of a corrupt log range.
    ///
    /// # Errors
    /// Settings that cannot work, a folder of another cluster, group or node, damaged files.
    pub async fn start(
        config: GroupConfig,
        transport: Arc<Transport>,
        deps: Deps,
        make_apply: MakeApply,
    ) -> Result<Self, StartError> {
        Self::start_with(config, transport, deps, make_apply, false).await
    }

    pub(crate) async fn start_with(
        config: GroupConfig,
        transport: Arc<Transport>,
        deps: Deps,
        make_apply: MakeApply,
        leader_restore: bool,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let (opening, fs, random) = (config.clone(), deps.fs.clone(), deps.random.clone());
        let opened = transport.handle().spawn_blocking(move || {
            mq_store::fs::create_dir_durably(&*fs, &opening.dir)?;
            let files = Arc::new(GroupFiles::open(fs, &opening.dir)?);
            let formation = Formation::open(files.clone(), &opening, &random)?;
            let known = peers_file::load(&files);
            Ok::<_, StartError>((files, Arc::new(formation), known))
        });
        let (files, formation, known) = opened.await.map_err(|e| StartError::Raft(e.to_string()))??;
        let meta = formation.meta();
        let clock = GroupClock::new(deps.clock.clone());
        let local = Local::new(
            &config.cluster,
            &config.group,
            meta.node_id,
            &meta.store_id,
            &meta.group_uuid,
            config.limits.max_feature_level,
        );
        let endpoint = Arc::new(Endpoint::new(Parts {
            local: Arc::new(local),
            clock: clock.clone(),
            faults: transport.faults.clone(),
            peers: transport.peers.clone(),
            formation,
            append_stall: config.timers.append_stall(),
            append_window: config.limits.append_window,
            follower_bytes: config.limits.follower_bytes,
            offers: Offers::new(
                deps.random.u64(),
                config.limits.snapshot_bytes_per_second,
                config.timers.offer_unused,
            ),
        }));
        endpoint.local.set_members(known);
        let uncommitted = Uncommitted::new(config.limits.uncommitted_bytes as u64);
        let inner = Arc::new(Inner {
            fatal: FatalCell::new(&config.group, deps.on_fatal.clone()),
            config,
            deps,
            endpoint: endpoint.clone(),
            clock,
            leadership: watch::channel(Leadership::default()).0,
            leader_restore,
            retention: RetentionFloor::default(),
            files,
            make_apply,
            uncommitted,
            closed: Arc::default(),
            stopping: AtomicBool::new(false),
            running: RwLock::new(None),
            lifecycle: tokio::sync::Mutex::default(),
            installing: tokio::sync::Mutex::default(),
            transfers: Transfers::default(),
            health: Mutex::default(),
            tasks: Mutex::default(),
            running_tasks: Mutex::default(),
            transport,
        });
        endpoint.set_owner(&inner);
        inner.transport.register(endpoint)?;
        let group = Self { inner };
        group.begin(meta.joined).await?;
        Ok(group)
    }

    async fn begin(&self, joined: bool) -> Result<(), StartError> {
        self.inner.spawn(stop::end_on_fatal(self.inner.clone()));
        self.inner.spawn(watchdog::watch(self.inner.clone()));
        self.inner.spawn(health::monitor(self.inner.clone()));
        if !joined {
            self.inner.spawn(form_and_start(self.inner.clone()));
            return Ok(());
        }
        let started = start_joined(&self.inner).await;
        if started.is_err() {
            self.inner.tasks.lock().abort_all();
            self.inner.running_tasks.lock().abort_all();
            self.inner.transport.deregister(&self.inner.endpoint);
        }
        started
    }

    /// Asks `room` from now on before anything is proposed or appended here. Once only: a second one changes nothing.
    pub fn watch_room(&self, room: Arc<dyn Room>) {
        self.inner.endpoint.room.set(room).ok();
    }

    /// How far the log may be shortened here. Only what is committed may raise it.
    #[must_use]
    pub fn retention_floor(&self) -> &RetentionFloor {
        &self.inner.retention
    }

    /// Who leads; changes are seen in order, some may be skipped.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// Everything that a status output needs.
    #[must_use]
    pub fn status(&self) -> GroupStatusView {
        let inner = &self.inner;
        let running = inner.running();
        let mut view = match &running {
            Some(running) => {
                let leadership = inner.leadership.borrow().clone();
                status::running(&inner.config, &inner.endpoint, &running.raft, &running.log, &leadership)
            }
            None => status::waiting(&inner.config, &inner.endpoint),
        };
        if running.is_some() && !inner.stopped() {
            health::annotate(inner, &mut view);
        }
        // A follower serves without the corrupt range.
        let follows = view.leader.as_ref().is_some_and(|leader| leader.id != view.node_id);
        if let Some(reason) = inner.endpoint.damage.waiting_for().filter(|_| !follows) {
            view.waiting_for = reason;
        }
        view.uncommitted_bytes = inner.uncommitted.bytes();
        view.transfers = inner.transfers.views();
        view.uncommitted_bytes_max = inner.uncommitted.window();
        view.unflushed_bytes = running.map_or(0, |running| running.log.unflushed_bytes());
        if let Some(fatal) = inner.fatal.get() {
            (view.state, view.stopped_by) = (GroupState::Stopped, fatal.to_string());
        } else if inner.stopping.load(Ordering::Acquire) {
            view.state = GroupState::Stopped;
        }
        view
    }

    /// The group's lease time now: exact on the leader, carried on elsewhere.
    #[must_use]
    pub fn lease_now(&self) -> u64 {
        self.inner.clock.lease_now()
    }

    /// The group's due time now (D17), Unix ms: on the leader the lower median of the voters' wall clocks, carried on by
    /// its monotonic clock; elsewhere the greatest that a leader told. Never falls on a node while it runs. 0 until a
    /// majority's clocks were heard. What is decided by it goes into the log as a command.
    #[must_use]
    pub fn due_time(&self) -> u64 {
        self.inner.clock.due_now()
    }

    /// The group's log, once it is formed.
    #[must_use]
    pub fn log(&self) -> Option<CommitLog> {
        self.inner.log()
    }

    /// This member.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.endpoint.local.me()
    }

    /// The group's UUID; empty while it has none.
    #[must_use]
    pub fn uuid(&self) -> String {
        self.inner.endpoint.local.uuid().to_string()
    }

    /// The group's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.config.group
    }

    /// Hands leadership to `target`, or to the best member, and waits until another one leads. Nothing is proposed
    /// from the moment at which that one is nearly current.
    ///
    /// # Errors
    /// Not the leader, nobody has the whole log, or not in time.
    pub async fn transfer_leadership(
        &self,
        target: Option<NodeId>,
        deadline: Instant,
    ) -> Result<(), TransferError> {
        self.inner.transfer(target, deadline.into()).await
    }
}
