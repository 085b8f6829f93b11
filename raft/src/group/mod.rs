//! A group's public handle and its lifecycle on this node.

pub(crate) mod admin;
mod admission;
mod members;
mod restart;
mod start;
mod stop;
mod watchdog;
pub(crate) mod witnesses;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mq_store::commit_log::CommitLog;
use mq_store::{GroupFiles, LogIndex, Term};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::start::{form_and_start, start_joined};
use crate::apply::{MakeApply, RetentionFloor};
use crate::bootstrap::Bootstrap;
use crate::capacity::CapacityCheck;
use crate::clock::{ClockReport, GroupClock};
use crate::config::{Deps, GroupConfig, NodeId};
use crate::context::Context;
use crate::election::transfer::transfer_leadership;
use crate::endpoint::Endpoint;
use crate::error::{ReadError, StartError, TransferError};
use crate::fatal::FatalCell;
use crate::health::{self, Health};
use crate::linger::Linger;
use crate::membership::peers_file;
use crate::network::local::Local;
use crate::server::transport::Transport;
use crate::snapshot::offers::Offers;
use crate::snapshot::progress::Transfers;
use crate::view::{GroupState, GroupStatusView, Leadership};
use crate::{read, status};

pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A Raft group that this process is a member of. Clones refer to the same group.
#[derive(Clone)]
pub struct RaftGroup {
    pub(crate) inner: Arc<Inner>,
}

impl std::fmt::Debug for RaftGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftGroup")
            .field("group", &self.inner.cx.config.group)
            .field("node_id", &self.node_id())
            .finish_non_exhaustive()
    }
}

pub(crate) struct Inner {
    deps: Deps,
    transport: Arc<Transport>,
    pub cx: Context,
    clock: GroupClock,
    /// See `raft_config`. Only tests enable it.
    leader_restore: bool,
    retention: RetentionFloor,
    make_apply: MakeApply,
    linger: Arc<Linger>,
    cpu_bound: Arc<AtomicBool>,
    /// Serializes start, restart in place and stop.
    lifecycle: tokio::sync::Mutex<()>,
    health: Mutex<Health>,
    tasks: Mutex<JoinSet<()>>,
    running_tasks: Mutex<JoinSet<()>>,
}

impl Inner {
    /// Spawns a task on the Raft runtime that is aborted when the group stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn_on(task, self.transport.handle());
    }

    /// Spawns a task that is aborted when the current Raft instance stops.
    fn spawn_running(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.running_tasks.lock().spawn_on(task, self.transport.handle());
    }
}

impl RaftGroup {
    /// Starts this member. If the group is formed, it is running when this returns. Otherwise, or if the
    /// member needs an intact copy of a corrupt log range, this returns in the waiting state and startup
    /// continues in the background.
    ///
    /// # Errors
    /// The settings are invalid, the directory belongs to another cluster, group or node, or files are
    /// corrupt.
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
        let (config_copy, fs, random) = (config.clone(), deps.fs.clone(), deps.random.clone());
        let opened = transport.handle().spawn_blocking(move || {
            mq_store::fs::create_dir_durably(&*fs, &config_copy.dir)?;
            let files = Arc::new(GroupFiles::open(fs, &config_copy.dir)?);
            let bootstrap = Bootstrap::open(files.clone(), &config_copy, &random)?;
            let known_members = peers_file::load(&files);
            Ok::<_, StartError>((files, Arc::new(bootstrap), known_members))
        });
        let (files, bootstrap, known_members) =
            opened.await.map_err(|e| StartError::Raft(e.to_string()))??;
        let meta = bootstrap.meta();
        let clock = GroupClock::new(deps.clock.clone());
        let local = Local::new(
            &config.cluster,
            &config.group,
            meta.node_id,
            &meta.store_id,
            &meta.group_uuid,
            config.limits.max_feature_level,
        );
        let (rate, offer_ttl) = (config.limits.snapshot_bytes_per_second, config.timers.offer_unused);
        let offers = Offers::new(deps.random.u64(), rate, offer_ttl);
        let (faults, peers) = (transport.faults.clone(), transport.peers.clone());
        let endpoint =
            Arc::new(Endpoint::new(&config, local, clock.clone(), faults, peers, bootstrap, offers));
        endpoint.local.set_members(known_members);
        let cx = Context {
            fatal: FatalCell::new(&config.group, deps.on_fatal.clone()),
            config,
            fs: deps.fs.clone(),
            runtime: transport.handle().clone(),
            endpoint: endpoint.clone(),
            leadership: watch::channel(Leadership::default()).0,
            files,
            proposal_blocks: Arc::default(),
            stopping: AtomicBool::new(false),
            running: RwLock::new(None),
            installing: tokio::sync::Mutex::default(),
            staging: Arc::default(),
            transfers: Transfers::default(),
        };
        crate::recovery::first_start::check(&cx).await?;
        let inner = Arc::new(Inner {
            linger: Arc::default(),
            cpu_bound: Arc::default(),
            deps,
            transport,
            cx,
            clock,
            leader_restore,
            retention: RetentionFloor::default(),
            make_apply,
            lifecycle: tokio::sync::Mutex::default(),
            health: Mutex::default(),
            tasks: Mutex::default(),
            running_tasks: Mutex::default(),
        });
        endpoint.set_owner(Arc::<Inner>::downgrade(&inner));
        inner.transport.register(endpoint)?;
        let group = Self { inner };
        group.launch(meta.joined).await?;
        Ok(group)
    }

    async fn launch(&self, joined: bool) -> Result<(), StartError> {
        self.inner.spawn(stop::stop_on_fatal(self.inner.clone()));
        self.inner.spawn(watchdog::watch(self.inner.clone(), self.inner.transport.clone()));
        let inner = self.inner.clone();
        self.inner.spawn(async move { health::monitor(&inner.cx, &inner.health).await });
        if !joined {
            self.inner.spawn(form_and_start(self.inner.clone()));
            return Ok(());
        }
        let started = start_joined(&self.inner).await;
        if started.is_err() {
            self.inner.tasks.lock().abort_all();
            self.inner.running_tasks.lock().abort_all();
            self.inner.transport.deregister(&self.inner.cx.endpoint);
        }
        started
    }

    /// Records an attempt of one of this member's background tasks. A task of the leader gives its `term`.
    #[doc(hidden)]
    pub fn record_task(
        &self,
        task: mq_node::health::Task,
        term: Option<mq_store::Term>,
        error: Option<impl std::fmt::Display>,
    ) {
        let _span = error
            .is_some()
            .then(|| tracing::warn_span!("task", group = self.inner.cx.config.group).entered());
        self.inner.cx.endpoint.tasks.record(task, term.map(|term| term.0), error);
    }

    /// Returns this member's background tasks that keep failing.
    #[doc(hidden)]
    #[must_use]
    pub fn task_findings(&self) -> Vec<mq_protocol::health::Finding> {
        let cx = &self.inner.cx;
        let term = Some(cx.leadership.borrow()).filter(|now| now.me).map(|now| now.term.0);
        let findings = cx.endpoint.tasks.findings(term).into_iter();
        findings.map(|found| found.in_group(&cx.config.group)).collect()
    }

    /// Sets the capacity check that precedes every proposal and append. Only the first call has an effect.
    pub fn set_capacity_check(&self, capacity: Arc<dyn CapacityCheck>) {
        self.inner.cx.endpoint.capacity.set(capacity).ok();
    }

    /// Returns the bound up to which the log may be purged. Only committed commands may raise it.
    #[must_use]
    pub fn retention_floor(&self) -> &RetentionFloor {
        &self.inner.retention
    }

    /// Subscribes to leadership changes. They arrive in order, but some may be skipped.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.cx.leadership.subscribe()
    }

    /// Returns the status of this member.
    #[must_use]
    pub fn status(&self) -> GroupStatusView {
        let (inner, cx) = (&self.inner, &self.inner.cx);
        let running = cx.running();
        let mut view = match &running {
            Some(running) => {
                let leadership = cx.leadership.borrow().clone();
                status::running(&cx.config, &cx.endpoint, &running.raft, &running.log, &leadership)
            }
            None => status::waiting(&cx.config, &cx.endpoint),
        };
        if running.is_some() && !inner.cx.stopped() {
            health::annotate(&inner.cx, &inner.health, &mut view);
        }
        // A follower serves without the corrupt range, as long as it has a leader.
        let is_follower = view.confirmed_leader().is_some()
            && view.leader.as_ref().is_some_and(|leader| leader.id != view.node_id);
        if let Some(reason) = inner.cx.endpoint.corruption.waiting_for().filter(|_| !is_follower) {
            view.waiting_for = reason;
        }
        if let Some(reason) =
            crate::witness::waiting_for_space(&cx.endpoint).filter(|_| view.waiting_for.is_empty())
        {
            view.waiting_for = reason;
        }
        view.uncommitted_bytes = running.as_ref().map_or(0, |running| running.pending.bytes());
        view.transfers = inner.cx.transfers.views();
        view.uncommitted_bytes_max = cx.config.limits.uncommitted_bytes as u64;
        view.unflushed_bytes = running.map_or(0, |running| running.log.unflushed_bytes());
        if let Some(fatal) = inner.cx.fatal.get() {
            (view.state, view.stopped_by) = (GroupState::Stopped, fatal.to_string());
        } else if inner.cx.stopping.load(Ordering::Acquire) {
            view.state = GroupState::Stopped;
        }
        view
    }

    /// Returns the group's lease time in ms: a monotonic clock that starts at 0 and continues across leader
    /// changes. It measures durations, such as a message's invisible duration, and is unrelated to Raft leader
    /// leases. It is exact on the leader and extrapolated elsewhere.
    #[must_use]
    pub fn lease_now(&self) -> u64 {
        self.inner.clock.lease_now()
    }

    /// Returns the group's due time in Unix ms: the clock for absolute deadlines, such as delayed delivery and
    /// retention.
    ///
    /// On the leader this is the lower median of the voters' wall clocks, extrapolated with its monotonic
    /// clock; elsewhere it is the highest value received from a leader. Only a correction lowers it on the leader, and
    /// it is 0 until a quorum has reported its clocks. Decisions based on it must go through the log.
    #[must_use]
    pub fn due_time(&self) -> u64 {
        self.inner.clock.due_now()
    }

    /// Returns the time by the voters' clocks in Unix ms. Compare store times with this, not with the node's wall clock.
    #[doc(hidden)]
    #[must_use]
    pub fn now(&self) -> u64 {
        self.inner.clock.now()
    }

    /// Returns [`Self::due_time`] and [`Self::now`] for the cost of one.
    #[doc(hidden)]
    #[must_use]
    pub fn due_and_current_time(&self) -> (u64, u64) {
        self.inner.clock.due_and_current()
    }

    /// Compares the members' clocks. Returns `None` unless this member leads and a quorum has responded.
    #[doc(hidden)]
    #[must_use]
    pub fn clock_report(&self) -> Option<ClockReport> {
        self.inner.clock.report()
    }

    /// Sets due time, and the store time of the next frame in `term`, back to the median of the voters' clocks. The state
    /// machine must allow that. Returns false unless this member leads and those clocks have a majority.
    #[doc(hidden)]
    #[must_use]
    pub fn correct_time(&self, term: Term) -> bool {
        self.inner.clock.correct(term)
    }

    /// Returns the log, once the group is formed.
    #[must_use]
    pub fn log(&self) -> Option<CommitLog> {
        self.inner.cx.log()
    }

    /// Returns this member's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.cx.endpoint.local.me()
    }

    /// Returns the group's UUID, or an empty string before bootstrap.
    #[must_use]
    pub fn uuid(&self) -> String {
        self.inner.cx.endpoint.local.uuid().to_string()
    }

    /// Stops this member for good if a forced recovery has replaced its group by the one with the UUID `successor`.
    pub async fn fence(&self, successor: &str) {
        crate::recovery::fence::enforce(&self.inner.cx, successor).await;
    }

    /// Returns the group's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.cx.config.group
    }

    /// Transfers leadership to `target`, or to the best candidate, and waits until another member leads.
    /// Proposals are rejected once the target has nearly caught up.
    ///
    /// # Errors
    /// This node is not the leader, no target has the whole log, or the deadline passed.
    pub async fn transfer_leadership(
        &self,
        target: Option<NodeId>,
        deadline: Instant,
    ) -> Result<(), TransferError> {
        transfer_leadership(&self.inner.cx, target, deadline.into()).await
    }

    /// Returns whether this member rejects proposals because it is transferring its leadership.
    #[doc(hidden)]
    #[must_use]
    pub fn is_transferring_leadership(&self) -> bool {
        self.inner.cx.proposal_blocks.load(Ordering::Acquire) > 0
    }

    /// Waits until every write acknowledged before this call is applied locally (ReadIndex). A follower
    /// gets the read index from the leader.
    ///
    /// # Errors
    /// There is no leader or no quorum, or the deadline passed.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<LogIndex, ReadError> {
        read::read_barrier(&self.inner.cx, deadline).await
    }
}
