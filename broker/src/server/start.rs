//! Starts the broker groups of a process, all at the same time: one of them may have to fetch what its disk lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use mq_raft::{Fatal, GroupConfig, MemberConfig, RaftGroup, Role, Transport};
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure as _;
use mq_runtime::shutdown::Shutdown;
use mq_runtime::tasks::OnError;
use mq_store::QueueConfig;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Deps, Parts, StartError};
use crate::config::{Config, GroupSection};
use crate::group::consume::ConsumeService;
use crate::group::disk::GroupRoom;
use crate::group::{BrokerGroup, Open};
use crate::state::{self, StateView};

/// Once a group has started, the others have this long until it is served without them.
const OTHERS_MAX: Duration = Duration::from_secs(2);

type Started = (String, Result<Arc<BrokerGroup>, StartError>);

/// What all starts need.
struct Shared {
    config: Config,
    deps: Deps,
    transport: Arc<Transport>,
    parts: Arc<Parts>,
    /// Groups that have not stopped.
    left: Arc<AtomicUsize>,
}

/// Groups on their way.
pub(super) struct Starting {
    shared: Arc<Shared>,
    running: FuturesUnordered<BoxFuture<'static, Started>>,
}

impl Starting {
    pub(super) fn new(config: &Config, deps: &Deps, transport: &Arc<Transport>, parts: &Arc<Parts>) -> Self {
        let sections = &config.broker.group;
        let shared = Arc::new(Shared {
            config: config.clone(),
            deps: deps.clone(),
            transport: Arc::clone(transport),
            parts: Arc::clone(parts),
            left: Arc::new(AtomicUsize::new(sections.len())),
        });
        let start = |section: &GroupSection| -> BoxFuture<'static, Started> {
            let (shared, section) = (Arc::clone(&shared), section.clone());
            Box::pin(async move { (section.name.clone(), start_group(&shared, &section).await) })
        };
        Self { running: sections.iter().map(start).collect(), shared }
    }

    /// Waits until there is something to serve. Groups that take longer come when they are ready. Damage stops its own
    /// group (D11); it is an error when no other is left, as everything else is.
    pub(super) async fn first(mut self) -> Result<(), StartError> {
        let mut served = false;
        loop {
            let next = self.running.next();
            let ended = match served {
                false => next.await,
                true => match tokio::time::timeout(OTHERS_MAX, next).await {
                    Ok(ended) => ended,
                    Err(_) => break,
                },
            };
            let Some((name, started)) = ended else { return Ok(()) };
            served |= self.shared.take_in(&name, started)?;
        }
        let tasks = self.shared.parts.service.tasks.clone();
        tasks.clone().spawn("start broker groups", OnError::StopProcess, async move {
            let (stopping, shutdown) = (tasks.token(), tasks.shutdown().clone());
            while let Some(Some((name, started))) = stopping.run_until_cancelled(self.running.next()).await {
                if let Err(error) = self.shared.take_in(&name, started) {
                    shutdown.fail(error.exit(), error.to_string());
                }
            }
        });
        Ok(())
    }
}

impl Shared {
    /// One start has ended; true when there is one more group to serve.
    fn take_in(&self, name: &str, started: Result<Arc<BrokerGroup>, StartError>) -> Result<bool, StartError> {
        match started {
            Ok(group) => {
                self.parts.add_group(&group);
                Ok(true)
            }
            Err(error) if error.exit() == Exit::Damage => {
                let left = one_less(&self.left);
                if left == 0 {
                    return Err(error);
                }
                tracing::error!(group = name, "does not start, {left} other groups go on: {error}");
                self.parts.service.cluster.groups.not_started(name, error.to_string());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// How many groups are left when one has stopped.
fn one_less(left: &AtomicUsize) -> usize {
    left.fetch_sub(1, Ordering::AcqRel).saturating_sub(1)
}

async fn start_group(shared: &Shared, section: &GroupSection) -> Result<Arc<BrokerGroup>, StartError> {
    let Shared { config, deps, transport, parts, left } = shared;
    let (disk, tasks) = (&parts.admin.disk, &parts.service.tasks);
    let (view_out, view) = oneshot::channel::<StateView>();
    let opened = Mutex::new((Some(view_out), None::<StateView>));
    let backend = deps.backend;
    let files = QueueConfig { open_files: config.limits.queue_files_max as usize, ..QueueConfig::default() };
    let make_apply: mq_raft::MakeApply = Arc::new(move |deps| {
        let mut opened = opened.lock();
        if let Some(view) = &opened.1 {
            return Ok(Box::new(state::reopen(deps, (backend, files), view)?));
        }
        let (apply, view) = state::open(deps, (backend, files))?;
        opened.1 = Some(view.clone());
        if let Some(view_out) = opened.0.take() {
            // Nobody listens any more when the broker stops before the group is formed.
            let _ = view_out.send(view);
        }
        Ok(Box::new(apply))
    });
    let (left, shutdown) = (Arc::clone(left), tasks.shutdown().clone());
    let stopped_here = Arc::new(AtomicBool::new(false));
    let ended = Arc::clone(&stopped_here);
    let raft_deps = mq_raft::Deps {
        fs: Arc::clone(&deps.fs),
        clock: Arc::clone(&deps.clock),
        random: deps.random.clone(),
        on_fatal: Arc::new(move |event| {
            ended.store(true, Ordering::Release);
            stopped(&event, &left, &shutdown);
        }),
    };
    let raft =
        RaftGroup::start(group_config(config, section), Arc::clone(transport), raft_deps, make_apply).await?;
    let group = Arc::new(BrokerGroup::new(
        section.name.clone(),
        raft,
        config.limits.in_flight_bytes_max,
        Arc::clone(disk),
        stopped_here,
    ));
    let (disk, majority) = (Arc::clone(disk), Arc::clone(&group.disk_of_majority));
    group.raft.set_capacity_check(Arc::new(GroupRoom { disk, majority }));
    let (opened, settings) = (Arc::clone(&group), config.consume.clone());
    let stopping = tasks.token();
    tasks.spawn("open a broker group", OnError::StopProcess, async move {
        if let Some(Ok(view)) = stopping.run_until_cancelled(view).await {
            let consumer = ConsumeService::new(&opened.name, opened.raft.clone(), view.clone(), settings);
            opened.opened(Open { view, consumer });
        }
    });
    Ok(group)
}

/// What the end of one group means for the process (D11): damage stops the group, and the process only when none of
/// its groups is left; anything else stops the process.
fn stopped(event: &Fatal, left: &AtomicUsize, shutdown: &Shutdown) {
    let left = one_less(left);
    let exit = match event {
        Fatal::Disk { .. } | Fatal::Internal { .. } => Exit::Disk,
        Fatal::Identity { .. } => Exit::Identity,
        Fatal::Unsupported { .. } => Exit::Config,
        Fatal::Damage { .. } | Fatal::Divergence { .. } if left == 0 => Exit::Damage,
        Fatal::Damage { .. } | Fatal::Divergence { .. } => {
            tracing::error!(group = event.group(), "stopped, {left} other groups go on: {event}");
            return;
        }
    };
    shutdown.fail(exit, event.to_string());
}

fn group_config(config: &Config, section: &GroupSection) -> GroupConfig {
    let members = section.members.iter().zip(1..).map(|(member, id)| MemberConfig {
        id,
        node: member.node.clone(),
        raft_address: member.raft.clone(),
        api_address: member.api.clone(),
        client_address: member.client.clone(),
        role: Role::Data,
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
