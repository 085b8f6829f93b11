//! Starts a member: opens the log and the state, then starts the apply thread and Raft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mq_store::{CommitLog, GroupMeta, LogIndex, StateStore, StoreError};
use openraft::errors::{InitializeError, RaftError};
use openraft::{Config, SnapshotPolicy};
use tokio::sync::{oneshot, watch};

use super::Inner;
use crate::apply::{Apply, ApplyDeps};
use crate::bootstrap::{Start, form};
use crate::config::{GroupConfig, LATER_IDS, NodeId};
use crate::context::Running;
use crate::election::accepted_loss::LossMarker;
use crate::election::{fast_failover, leadership, lost_tail};
use crate::error::{ApplyError, IdentityMismatch, StartError};
use crate::log::storage::LogStorage;
use crate::log::{open_log, repair, vote};
use crate::membership::feature_level::{AppliedLevel, check_supported};
use crate::proposer::{Pending, Proposer};
use crate::replication::Network;
use crate::snapshot::{kept, purge, recover};
use crate::state_machine::{ApplyThread, StateMachine};
use crate::types::{Node, Raft};
use crate::witness::{self, state::WitnessState};

/// Bytes of header and padding in a frame.
pub(crate) const FRAME_OVERHEAD: usize = mq_store::FRAME_HEADER_LEN + 8;

/// How long a new Raft core may take to handle its first request.
const CORE_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts Raft for a member that has joined. Returns when it runs, or when it waits for a peer to repair its log; then the
/// start continues in the background.
pub(crate) async fn start_joined(inner: &Arc<Inner>) -> Result<(), StartError> {
    let (sender, mut result) = oneshot::channel();
    let starting = inner.clone();
    // Not a task of the group: a shutdown waits for it, and then stops whatever it has started.
    inner.transport.handle().spawn(async move {
        let _lifecycle = starting.lifecycle.lock().await;
        if let Err(Err(error)) = sender.send(start_raft(&starting, Start::Join).await) {
            starting.cx.raise(&error);
        }
    });
    tokio::select! {
        started = &mut result => started.map_err(raft_error)?,
        () = inner.cx.endpoint.corruption.until_blocked() => {
            result.close();
            result.try_recv().unwrap_or(Ok(()))
        }
    }
}

/// Bootstraps the group if necessary, then starts Raft. Failures are fatal for the group.
pub(crate) async fn form_and_start(inner: Arc<Inner>) {
    let formed = form(&inner.cx.endpoint, &inner.cx.config, &inner.deps.random).await;
    let start = match formed {
        Ok(start) => start,
        Err(mismatch) => return inner.cx.fatal.raise_identity(mismatch),
    };
    let me = inner.cx.endpoint.local.me();
    let waiting = match &start {
        Start::Join if me > LATER_IDS => format!("the leader (to make it member {me})"),
        Start::Join => {
            let first = inner.cx.config.members.first();
            first.map_or_else(String::new, |member| format!("{} (to form the group)", member.node))
        }
        Start::Initialize(..) => String::new(),
    };
    inner.cx.endpoint.bootstrap.set_waiting_for(waiting);
    // A shutdown must wait from here on: aborting this task would leave the Raft core and the log writer running.
    let _lifecycle = inner.lifecycle.lock().await;
    if inner.cx.stopped() {
        return;
    }
    if let Err(error) = start_raft(&inner, start).await {
        inner.cx.raise(&error);
    }
}

/// Opens the log and the state, and returns when Raft is running.
pub(crate) async fn start_raft(inner: &Arc<Inner>, start: Start) -> Result<(), StartError> {
    let Opened { log, storage, apply, machine, marker } = open_repaired(inner).await?;
    let me = inner.cx.endpoint.local.me();
    inner.cx.endpoint.vote_guard.load(inner.cx.files.meta().and_then(|meta| meta.lost_tail));
    let config = Config {
        enable_elect: inner.cx.endpoint.may_campaign(),
        ..raft_config(&inner.cx.config, inner.leader_restore)
    };
    let config = Arc::new(config.validate().map_err(raft_error)?);
    let checkpoints = machine.checkpoints();
    let state = checkpoints.as_ref().map(Arc::downgrade).unwrap_or_default();
    let network = Network { endpoint: inner.cx.endpoint.clone() };
    let new = Raft::new(me, config, network, storage, machine);
    let corruption = inner.cx.endpoint.corruption.clone();
    log.on_corruption(Box::new(move |_| corruption.report()));
    // After a fallback to the older checkpoint, Raft reads entries whose bodies recovery has not checked.
    let raft = tokio::select! {
        biased;
        () = repair::run(&inner.cx, None) => return Err(StoreError::Stopped.into()),
        raft = async { inner.transport.handle().spawn(new).await } => raft.map_err(raft_error)?.map_err(raft_error)?,
    };
    await_first_metrics(&raft).await?;
    inner.cx.endpoint.set_raft(raft.clone(), log.clone(), checkpoints.clone());
    if let Start::Initialize(stores, level) = start {
        let nodes = initial_nodes(&inner.cx.config, &stores, level);
        match raft.initialize(nodes).await {
            // `NotAllowed` means already initialized: the node restarted during bootstrap.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(raft_error(error)),
        }
    }
    let pending = Pending::new(inner.cx.config.limits.clone());
    let meta = inner.cx.endpoint.bootstrap.meta();
    let body_limit = (meta.frame_limit as usize).saturating_sub(FRAME_OVERHEAD);
    let largest_frame = mq_store::CommitLogConfig::for_group(&meta).largest_frame();
    let proposer = Proposer {
        raft: raft.clone(),
        log: log.clone(),
        clock: inner.clock.clone(),
        pending: pending.clone(),
        linger: inner.linger.clone(),
        cpu_bound: inner.cpu_bound.clone(),
        body_limit,
        lease: inner.cx.config.timers.election_max,
        max_delay: inner.cx.config.timers.heartbeat,
    };
    inner.spawn_running(proposer.run());
    spawn_tasks(inner, &raft, &log, me, checkpoints, marker);
    let required_level = apply.required_level;
    inner.cx.set_running(Running {
        raft,
        log,
        pending,
        apply: tokio::sync::Mutex::new(apply),
        body_limit,
        item_limit: (largest_frame as usize).saturating_sub(FRAME_OVERHEAD),
        state,
        required_level,
    });
    Ok(())
}

/// Spawns the background tasks of a Raft instance. Those that borrow the context keep the group alive.
fn spawn_tasks(
    inner: &Arc<Inner>,
    raft: &Raft,
    log: &CommitLog,
    me: NodeId,
    checkpoints: Option<Arc<StateStore>>,
    marker: LossMarker,
) {
    let (clock, endpoint) = (inner.clock.clone(), inner.cx.endpoint.clone());
    let (signal, changes) = watch::channel(());
    inner.spawn_running(leadership::signal_changes(raft.clone(), signal));
    inner.spawn_running(leadership::follow(
        raft.clone(),
        me,
        clock,
        endpoint,
        inner.cx.leadership.clone(),
        marker,
        changes.clone(),
    ));
    if let Some(checkpoints) = checkpoints {
        let (inner, raft, log) = (inner.clone(), raft.clone(), log.clone());
        inner.clone().spawn_running(async move {
            tokio::join!(
                kept::repair(&inner.cx, checkpoints.kept_files().cloned()),
                purge::follow(&inner.cx, &inner.retention, raft, log, checkpoints),
                purge::expire_transfers(&inner.cx)
            );
        });
    }
    inner.spawn_running({
        let (inner, raft) = (inner.clone(), raft.clone());
        async move { repair::run(&inner.cx, Some(raft)).await }
    });
    inner.spawn_running(leadership::send_heartbeats(
        raft.clone(),
        inner.cx.config.timers.heartbeat,
        changes.clone(),
    ));
    inner.spawn_running({
        let (inner, raft, log) = (inner.clone(), raft.clone(), log.clone());
        async move { lost_tail::resolve(&inner.cx, raft, log).await }
    });
    if inner.cx.endpoint.is_witness {
        let owner = inner.clone();
        inner.spawn_running(async move {
            tokio::join!(witness::hand_over(&owner.cx), witness::watch_space(&owner.cx));
        });
    }
    inner.spawn_running(fast_failover::watch(inner.cx.endpoint.clone(), raft.clone()));
    inner.spawn_running(fast_failover::watch_members(inner.cx.endpoint.clone(), raft.clone(), changes));
}

/// Handlers and tasks rely on the metrics, which the core publishes before it handles a request.
async fn await_first_metrics(raft: &Raft) -> Result<(), StartError> {
    let response = tokio::time::timeout(CORE_TIMEOUT, raft.with_raft_state(|_| ())).await;
    response
        .map_err(|_| raft_error(format!("the core did not respond within {CORE_TIMEOUT:?}")))?
        .map_err(raft_error)
}

/// Opens the log and the state, repairing corruption from other members.
async fn open_repaired(inner: &Arc<Inner>) -> Result<Opened, StartError> {
    // Before anything is opened: a newer format could be mistaken for corruption.
    check_supported(inner.cx.endpoint.local.feature_level(), inner.cx.config.limits.max_feature_level)?;
    if inner.cx.endpoint.is_witness {
        return open_witness(inner).await;
    }
    repair::repair_recorded(&inner.cx).await?;
    for _ in 0..repair::REPAIRS_MAX {
        match open_in_background(inner).await {
            Err(
                StartError::Store(corruption @ StoreError::Damaged { .. })
                | StartError::Apply(ApplyError::Store(corruption @ StoreError::Damaged { .. })),
            ) => {
                repair::repair(&inner.cx, &corruption).await?;
            }
            Err(StartError::Apply(ApplyError::Store(corruption @ StoreError::StateDamaged { .. }))) => {
                recover::recover(inner.clone(), &corruption).await?;
            }
            opened => return opened,
        }
    }
    open_in_background(inner).await
}

/// Opens a witness, which discards a corrupt log instead of repairing it.
async fn open_witness(inner: &Arc<Inner>) -> Result<Opened, StartError> {
    let corruption = match inner.cx.files.corrupt_ranges().first() {
        Some(range) => format!("log offsets {} to {} are corrupt", range.offset, range.end()),
        None => match open_in_background(inner).await {
            Err(error) if witness::reset::is_corruption(&inner.cx, &error) => error.to_string(),
            opened => return opened,
        },
    };
    witness::reset::discard(&inner.cx, &corruption).await?;
    open_in_background(inner).await
}

async fn open_in_background(inner: &Arc<Inner>) -> Result<Opened, StartError> {
    let task_inner = inner.clone();
    inner.transport.handle().spawn_blocking(move || open(&task_inner)).await.map_err(raft_error)?
}

struct Opened {
    log: CommitLog,
    storage: LogStorage,
    apply: ApplyThread,
    machine: StateMachine,
    marker: LossMarker,
}

fn open(inner: &Inner) -> Result<Opened, StartError> {
    let files = &inner.cx.files;
    let log = open_log(files, &inner.cx.config)?;
    let (meta, limits) = (files.meta().unwrap_or_default(), &inner.cx.config.limits);
    check_unjoined(inner, &meta, &log)?;
    // Raft reads this entry when it starts, and recovery does not check bodies that a checkpoint covers.
    if let Some(first) = log.first() {
        log.read(first.index, LogIndex(first.index.0 + 1), 1)?;
    }
    let fixed = [
        ("log.segment_size", inner.cx.config.segment_size, meta.segment_size),
        ("log.frame_limit", inner.cx.config.frame_limit.into(), meta.frame_limit.into()),
    ];
    for (key, configured, used) in fixed.into_iter().filter(|(_, set, used)| set != used && !meta.witness) {
        tracing::warn!(group = %inner.cx.config.group, configured, used, "{key} has no effect: it is fixed when a group is created");
    }
    if files.vote().is_none() {
        // From now on, a missing vote file means that the directory was wiped.
        let (done, saved) = oneshot::channel();
        log.save_vote(vote::no_vote(meta.node_id), Box::new(move |result| drop(done.send(result))));
        saved.blocking_recv().unwrap_or(Err(StoreError::Stopped))?;
    }
    let deps = ApplyDeps {
        log: log.clone(),
        dir: inner.cx.config.dir.clone(),
        meta,
        fs: inner.deps.fs.clone(),
        files: files.clone(),
        retention: inner.retention.clone(),
    };
    let state: Box<dyn Apply> = match inner.cx.endpoint.is_witness {
        true => Box::new(WitnessState::open(deps, inner.cx.endpoint.replicated.clone())?),
        false => (inner.make_apply)(deps)?,
    };
    inner.cx.endpoint.accepted_loss.raise_to(files.load_accepted_loss()?);
    let timeout = inner.cx.config.timers.election_max;
    let marker = LossMarker { log: log.clone(), commands: state.recovery_marker(), timeout };
    let group = &inner.cx.config.group;
    let level = AppliedLevel::load(&*state, limits.max_feature_level)?;
    let storage = LogStorage::new(
        log.clone(),
        files.clone(),
        inner.clock.clone(),
        inner.cx.fatal.clone(),
        inner.cx.endpoint.corruption.clone(),
        limits,
    );
    storage.restore_clock()?;
    let (apply, machine) =
        ApplyThread::start(group, state, level, storage.clone(), log.watermark(), inner.cx.fatal.clone())
            .map_err(|e| StartError::Raft(format!("apply thread: {e}")))?;
    Ok(Opened { log, storage, apply, machine, marker })
}

/// Checks that the log is empty if the member has not joined.
fn check_unjoined(inner: &Inner, meta: &GroupMeta, log: &CommitLog) -> Result<(), IdentityMismatch> {
    match log.last() {
        Some(last) if !meta.joined => Err(IdentityMismatch {
            place: inner.cx.config.dir.display().to_string(),
            what: "content",
            expected: "no log before the member joined".to_owned(),
            found: format!("entries up to {last}"),
        }),
        _ => Ok(()),
    }
}

fn initial_nodes(
    config: &GroupConfig,
    stores: &BTreeMap<NodeId, String>,
    feature_level: u32,
) -> BTreeMap<NodeId, Node> {
    let node = |m: &crate::config::MemberConfig| Node {
        node: m.node.clone(),
        raft_address: m.raft_address.clone(),
        api_address: m.api_address.clone(),
        client_address: m.client_address.clone(),
        role: m.role,
        feature_level,
        store_id: stores.get(&m.id).cloned().unwrap_or_default(),
    };
    config.members.iter().map(|m| (m.id, node(m))).collect()
}

fn raft_error(error: impl std::fmt::Display) -> StartError {
    StartError::Raft(error.to_string())
}

fn raft_config(config: &GroupConfig, leader_restore: bool) -> Config {
    let timers = &config.timers;
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: format!("{}/{}", config.cluster, config.group),
        // `leadership::send_heartbeats` is the timer. This interval is the response timeout: the longest that is valid.
        enable_heartbeat: false,
        enable_tick: false,
        heartbeat_interval: ms(timers.election_min).saturating_sub(1),
        election_timeout_min: ms(timers.election_min),
        election_timeout_max: ms(timers.election_max),
        quorum_loss_probe_interval: Some(ms(timers.quorum_loss_probe)),
        backoff: Some(timers.backoff.to_owned()),
        // A snapshot transfer detects stalls itself; its total duration is not limited.
        install_snapshot_timeout: 3_600_000,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // It would start an election even if this member may not campaign, as after the loss of its log tail.
        enable_leader_restore: Some(leader_restore),
        // A member that lost the end of its log gets those entries again; `vote_guard` keeps elections safe meanwhile.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
}
