//! One group on this node, as its server uses it.

pub(crate) mod admin;
mod admission;
mod members;
mod restart;
mod start;
mod stop;
mod watchdog;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mq_store::commit_log::CommitLog;
use mq_store::{GroupFiles, LogIndex};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::start::{form_and_start, start_joined};
use crate::apply::{MakeApply, RetentionFloor};
use crate::bootstrap::Formation;
use crate::capacity::Room;
use crate::clock::GroupClock;
use crate::config::{Deps, GroupConfig, NodeId};
use crate::context::Context;
use crate::election::transfer::transfer_leadership;
use crate::error::{ReadError, StartError, TransferError};
use crate::fatal::FatalCell;
use crate::health::{self, Health};
use crate::membership::peers_file;
use crate::network::endpoint::{Endpoint, Parts};
use crate::network::local::Local;
use crate::network::transport::Transport;
use crate::snapshot::offers::Offers;
use crate::snapshot::progress::Transfers;
use crate::uncommitted::Uncommitted;
use crate::view::{GroupState, GroupStatusView, Leadership};
use crate::{read, status};

pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A group that this process takes part in. Clones share it.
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
    /// Enabled only by the regression test that shows why it must stay off.
    leader_restore: bool,
    retention: RetentionFloor,
    make_apply: MakeApply,
    uncommitted: Arc<Uncommitted>,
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
            transfers: Transfers::default(),
        };
        let inner = Arc::new(Inner {
            deps,
            transport,
            cx,
            clock,
            leader_restore,
            retention: RetentionFloor::default(),
            make_apply,
            uncommitted,
            lifecycle: tokio::sync::Mutex::default(),
            health: Mutex::default(),
            tasks: Mutex::default(),
            running_tasks: Mutex::default(),
        });
        endpoint.set_owner(Arc::<Inner>::downgrade(&inner));
        inner.transport.register(endpoint)?;
        let group = Self { inner };
        group.begin(meta.joined).await?;
        Ok(group)
    }

    async fn begin(&self, joined: bool) -> Result<(), StartError> {
        self.inner.spawn(stop::end_on_fatal(self.inner.clone()));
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

    /// Asks `room` from now on before anything is proposed or appended here. Once only: a second one changes nothing.
    pub fn watch_room(&self, room: Arc<dyn Room>) {
        self.inner.cx.endpoint.room.set(room).ok();
    }

    /// How far the log may be shortened here. Only what is committed may raise it.
    #[must_use]
    pub fn retention_floor(&self) -> &RetentionFloor {
        &self.inner.retention
    }

    /// Who leads; changes are seen in order, some may be skipped.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.cx.leadership.subscribe()
    }

    /// Everything that a status output needs.
    #[must_use]
    pub fn status(&self) -> GroupStatusView {
        let inner = &self.inner;
        let running = inner.cx.running();
        let mut view = match &running {
            Some(running) => {
                let leadership = inner.cx.leadership.borrow().clone();
                status::running(
                    &inner.cx.config,
                    &inner.cx.endpoint,
                    &running.raft,
                    &running.log,
                    &leadership,
                )
            }
            None => status::waiting(&inner.cx.config, &inner.cx.endpoint),
        };
        if running.is_some() && !inner.cx.stopped() {
            health::annotate(&inner.cx, &inner.health, &mut view);
        }
        // A follower serves without the corrupt range.
        let follows = view.leader.as_ref().is_some_and(|leader| leader.id != view.node_id);
        if let Some(reason) = inner.cx.endpoint.damage.waiting_for().filter(|_| !follows) {
            view.waiting_for = reason;
        }
        view.uncommitted_bytes = inner.uncommitted.bytes();
        view.transfers = inner.cx.transfers.views();
        view.uncommitted_bytes_max = inner.uncommitted.window();
        view.unflushed_bytes = running.map_or(0, |running| running.log.unflushed_bytes());
        if let Some(fatal) = inner.cx.fatal.get() {
            (view.state, view.stopped_by) = (GroupState::Stopped, fatal.to_string());
        } else if inner.cx.stopping.load(Ordering::Acquire) {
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
        self.inner.cx.log()
    }

    /// This member.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.cx.endpoint.local.me()
    }

    /// The group's UUID; empty while it has none.
    #[must_use]
    pub fn uuid(&self) -> String {
        self.inner.cx.endpoint.local.uuid().to_string()
    }

    /// The group's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.cx.config.group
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
        transfer_leadership(&self.inner.cx, target, deadline.into()).await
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
