//! Starts the broker groups concurrently, because one may be slow while it repairs its log from peers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use mq_raft::{Fatal, GroupConfig, MemberConfig, RaftGroup, Transport, WitnessHost};
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure as _;
use mq_runtime::shutdown::Shutdown;
use mq_runtime::tasks::OnError;
use mq_store::QueueConfig;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Deps, Services, StartError, addresses};
use crate::config::{BrokerConfig, GroupSection};
use crate::group::consume::ConsumeService;
use crate::group::disk::{GroupCapacity, WitnessCapacity};
use crate::group::{BrokerGroup, OpenState};
use crate::state::{self, StateView};

/// Once a group has started, how long to wait for the next one before serving without the rest.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);

type StartResult = Result<Arc<BrokerGroup>, StartError>;

struct StartContext {
    config: BrokerConfig,
    deps: Deps,
    transport: Arc<Transport>,
    services: Arc<Services>,
    /// Number of groups that have not stopped.
    remaining: Arc<AtomicUsize>,
}

/// Starts all groups and returns once at least one can serve. Slow groups finish in the background.
/// Corruption stops only the affected group, unless it is the last one. Any other error is fatal.
pub(super) async fn start_groups(
    config: &BrokerConfig,
    deps: &Deps,
    transport: &Arc<Transport>,
    services: &Arc<Services>,
) -> Result<(), StartError> {
    start_witnesses(config, deps, transport, services).await?;
    let context = Arc::new(StartContext {
        config: config.clone(),
        deps: deps.clone(),
        transport: Arc::clone(transport),
        services: Arc::clone(services),
        remaining: Arc::new(AtomicUsize::new(config.data_groups().count())),
    });
    let mut starting = FuturesUnordered::new();
    for section in config.data_groups().cloned() {
        let context = Arc::clone(&context);
        starting.push(async move { (section.name.clone(), start_group(&context, &section).await) }.boxed());
    }
    let mut serving = false;
    loop {
        let next = match serving {
            false => Ok(starting.next().await),
            true => tokio::time::timeout(STRAGGLER_TIMEOUT, starting.next()).await,
        };
        match next {
            Ok(Some((name, result))) => serving |= context.register(&name, result)?,
            Ok(None) => return Ok(()),
            Err(_) => break,
        }
    }
    let tasks = &services.service.tasks;
    let (stopping, shutdown) = (tasks.token(), tasks.shutdown().clone());
    tasks.spawn("start broker groups", OnError::StopProcess, async move {
        while let Some(Some((name, result))) = stopping.run_until_cancelled(starting.next()).await {
            if let Err(error) = context.register(&name, result) {
                shutdown.fail(error.exit(), error.to_string());
            }
        }
    });
    Ok(())
}

async fn start_witnesses(
    config: &BrokerConfig,
    deps: &Deps,
    transport: &Arc<Transport>,
    services: &Services,
) -> Result<(), StartError> {
    let shutdown = services.service.tasks.shutdown().clone();
    let host = WitnessHost {
        cluster: &config.cluster,
        node: &config.node,
        data: &config.data,
        join: config.join,
        timers: config.timers.timers(),
        transport,
        deps: raft_deps(deps, move |fatal| shutdown.fail(fatal.exit(), fatal.to_string())),
        capacity: Arc::new(WitnessCapacity(Arc::clone(&services.admin.disk))),
    };
    Ok(services.admin.witnesses.start(&config.witnessed_groups(), host).await?)
}

fn raft_deps(deps: &Deps, on_fatal: impl Fn(Fatal) + Send + Sync + 'static) -> mq_raft::Deps {
    let (fs, clock) = (Arc::clone(&deps.fs), Arc::clone(&deps.clock));
    mq_raft::Deps { fs, clock, random: deps.random.clone(), on_fatal: Arc::new(on_fatal) }
}

impl StartContext {
    /// Records the result of starting a group. Returns whether the group can serve.
    fn register(&self, name: &str, result: StartResult) -> Result<bool, StartError> {
        match result {
            Ok(group) => {
                self.services.add_group(&group);
                Ok(true)
            }
            Err(error) if error.exit() == Exit::Damage => {
                let remaining = decrement(&self.remaining);
                if remaining == 0 {
                    return Err(error);
                }
                tracing::error!(group = name, remaining, %error, "group failed to start; others continue");
                self.services.cluster.groups.set_start_error(name, error.to_string());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// Counts one group as stopped and returns how many remain.
fn decrement(remaining: &AtomicUsize) -> usize {
    remaining.fetch_sub(1, Ordering::AcqRel).saturating_sub(1)
}

async fn start_group(context: &StartContext, section: &GroupSection) -> StartResult {
    let StartContext { config, deps, transport, services, remaining } = context;
    let (disk, tasks) = (&services.admin.disk, &services.service.tasks);
    let (view_tx, view_rx) = oneshot::channel::<StateView>();
    let opened = Mutex::new((Some(view_tx), None::<StateView>));
    let backend = deps.backend;
    let files = QueueConfig { open_files: config.limits.queue_files_max as usize, ..QueueConfig::default() };
    let make_apply: mq_raft::MakeApply = Arc::new(move |deps| {
        let (view_tx, existing) = &mut *opened.lock();
        if let Some(view) = existing {
            return Ok(Box::new(state::reopen(deps, (backend, files), view)?));
        }
        let (apply, view) = state::open(deps, (backend, files))?;
        *existing = Some(view.clone());
        if let Some(view_tx) = view_tx.take() {
            // The receiver is gone if the broker stopped before the group formed.
            let _ = view_tx.send(view);
        }
        Ok(Box::new(apply))
    });
    let (remaining, shutdown) = (Arc::clone(remaining), tasks.shutdown().clone());
    let stopped = Arc::new(AtomicBool::new(false));
    let stop_flag = Arc::clone(&stopped);
    let raft_deps = raft_deps(deps, move |event| {
        stop_flag.store(true, Ordering::Release);
        on_fatal(&event, &remaining, &shutdown);
    });
    let raft_config = group_config(config, section);
    let own = raft_config.members.iter().find(|member| member.node == config.node).cloned();
    let raft = RaftGroup::start(raft_config, Arc::clone(transport), raft_deps, make_apply).await?;
    let group = Arc::new(BrokerGroup::new(section.name.clone(), raft, config, Arc::clone(disk), stopped));
    let (disk, quorum) = (Arc::clone(disk), Arc::clone(&group.quorum_capacity));
    group.raft.set_capacity_check(Arc::new(GroupCapacity { disk, quorum }));
    if let Some(own) = own {
        let forwarder = Arc::clone(&services.cluster.forwarder);
        let run = addresses::run(Arc::clone(&group), own, forwarder, tasks.token());
        tasks.spawn("member addresses", OnError::StopProcess, run);
    }
    let (member, settings) = (Arc::clone(&group), config.consume.clone());
    let stopping = tasks.token();
    tasks.spawn("open a broker group", OnError::StopProcess, async move {
        if let Some(Ok(view)) = stopping.run_until_cancelled(view_rx).await {
            let consumer = ConsumeService::new(&member.name, member.raft.clone(), view.clone(), settings);
            member.set_open(OpenState { view, consumer });
        }
    });
    Ok(group)
}

/// Handles a group's fatal error. Corruption stops the process only if no group remains; other errors always
/// do.
fn on_fatal(event: &Fatal, remaining: &AtomicUsize, shutdown: &Shutdown) {
    let remaining = decrement(remaining);
    let exit = match event {
        Fatal::Disk { .. } | Fatal::Internal { .. } => Exit::Disk,
        Fatal::Identity { .. } => Exit::Identity,
        Fatal::Unsupported { .. } => Exit::Config,
        Fatal::Damage { .. } | Fatal::Divergence { .. } if remaining == 0 => Exit::Damage,
        Fatal::Damage { .. } | Fatal::Divergence { .. } => {
            tracing::error!(group = event.group(), remaining, %event, "group stopped; others continue");
            return;
        }
    };
    shutdown.fail(exit, event.to_string());
}

pub(crate) fn group_config(config: &BrokerConfig, section: &GroupSection) -> GroupConfig {
    let members = section.member_configs().into_iter().zip(&section.members).map(|(listed, member)| {
        MemberConfig { client_address: addresses::client_address(config, member), ..listed }
    });
    let limits = mq_raft::Limits {
        uncommitted_bytes: usize::try_from(config.limits.in_flight_bytes_max).unwrap_or(usize::MAX),
        snapshot_bytes_per_second: config.log.snapshot_bytes_per_second,
        unflushed_bytes: config.limits.unflushed_bytes_max,
        apply_lag: config.limits.apply_lag_max,
        follower_bytes: config.limits.follower_bytes_max,
        open_segments: config.limits.segment_files_max as usize,
        ..mq_raft::Limits::default()
    };
    GroupConfig {
        cluster: config.cluster.clone(),
        group: section.name.clone(),
        node_name: config.node.clone(),
        members: members.collect(),
        join: config.join,
        dir: config.data.join(&section.name),
        segment_size: config.log.segment_size,
        frame_limit: config.log.frame_limit,
        timers: config.timers.timers(),
        limits,
    }
}
