//! Starts and stops a name server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mq_node::listener::{Bound, Listener, Port};
use mq_node::tls::{Tls, TlsError};
use mq_node::{ChannelPool, Deps, health};
use mq_raft::{
    ApplyDeps, Deps as RaftDeps, Fatal, LeaderInfo, RaftGroup, StartError as RaftStartError, Transport,
    WitnessHost, Witnesses, exit_of_store,
};
use mq_runtime::admin_http::{BindError, Readiness};
use mq_runtime::exit::Exit;
use mq_runtime::open_files::{self, FileLimitError};
use mq_runtime::process::StartFailure;
use mq_runtime::shutdown::Shutdown;
use mq_runtime::tasks::{OnError, Tasks};
use mq_store::state::STATE_FILES;
use mq_store::{DataLock, StoreError};
use prometheus_client::registry::Registry;

use crate::api;
use crate::config::Config;
use crate::config::full::FullConfig;
use crate::contact::Contact;
use crate::disk::{DiskSpace, WitnessSpace};
use crate::liveness::Liveness;
use crate::metrics::NameMetrics;
use crate::name_state::NameState;
use crate::node::Node;
use crate::{acl, background, state_machine, sweep};

const TASKS_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason a name server failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory could not be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The Raft group failed to start.
    #[error(transparent)]
    Raft(#[from] RaftStartError),
    /// The API port could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// An operation on the API socket failed.
    #[error("API socket error: {0}")]
    Socket(#[from] std::io::Error),
    /// The open-file limit is too low.
    #[error(transparent)]
    Files(#[from] FileLimitError),
    /// A TLS certificate, key or CA file could not be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl StartFailure for StartError {
    fn exit(&self) -> Exit {
        match self {
            Self::Store(error) => exit_of_store(error),
            Self::Raft(error) => error.exit(),
            Self::Files(_) | Self::Tls(_) => Exit::Config,
            Self::Bind(_) | Self::Socket(_) => Exit::Failed,
        }
    }
}

/// Returns the connection limit of gRPC and that of remoting: the configured one, reduced to fit the open-file limit.
pub(crate) fn connections(config: &Config) -> Result<u32, FileLimitError> {
    // Descriptors for Raft connections, metrics, probes, the identity file, checkpoints and snapshots in
    // transit.
    const RESERVED: u64 = 576;
    let (allowed, wanted) = (open_files::raise(), config.limits.connections_max);
    let reserved = RESERVED.min(allowed / 3)
        + u64::from(STATE_FILES)
        + config.log.bytes_max / config.log.segment_size
        + Witnesses::FILES * config.broker.group.len() as u64;
    let available = open_files::connections(allowed, reserved, 2 * u64::from(wanted), "log.bytes_max")? / 2;
    let available = u32::try_from(available).unwrap_or(wanted);
    // Few clusters fill both limits, so a reduction is worth a warning only if their sum falls short of one.
    if 2 * available < wanted {
        tracing::warn!(
            allowed,
            reserved,
            available,
            wanted,
            "open-file limit reduces limits.connections_max"
        );
    } else if available < wanted {
        tracing::info!(
            allowed,
            reserved,
            available,
            wanted,
            "open-file limit reduces limits.connections_max"
        );
    }
    Ok(available)
}

/// A running name server.
#[derive(Debug)]
pub struct NameServer {
    node: Arc<Node>,
    transport: Arc<Transport>,
    api: Listener,
    api_address: SocketAddr,
    tasks: Tasks,
    shutdown: Shutdown,
    _lock: DataLock,
}

impl NameServer {
    /// Starts a name server. Its Raft group may still be waiting for other members when this returns. Fatal
    /// errors of the group are reported to `shutdown`.
    ///
    /// # Errors
    /// Fails if a port is in use, or if the data directory is locked, corrupt or belongs to another node.
    pub async fn start(config: &Config, deps: Deps, shutdown: Shutdown) -> Result<Self, StartError> {
        Self::start_from(&config.clone().into(), deps, shutdown).await
    }

    /// Like [`Self::start`], but takes every setting.
    #[doc(hidden)]
    pub async fn start_from(full: &FullConfig, deps: Deps, shutdown: Shutdown) -> Result<Self, StartError> {
        let config = &full.base();
        let connections = connections(config)?;
        let lock = DataLock::acquire(deps.fs.as_ref(), &config.data)?;
        acl::protect_directory(deps.fs.as_ref(), &config.group().dir)?;
        let own = config.name.members.iter().find(|member| member.node == config.node);
        let host = config.advertised_host();
        let tls = Tls::load(&config.tls, &config.node_tls, deps.fs.as_ref(), &config.data, host.as_slice())?;
        let bound = Bound::bind("api_listen", &config.api_listen, Port::Api).await?;
        let transport = Transport::bind_with_tls(&config.raft_listen, tls.nodes().clone()).await?;
        let guard = mq_auth::Guard::with_anonymous(
            &config.cluster,
            &config.auth,
            config.node_tls.mode,
            full.allow_anonymous,
        );
        let (state, metrics) = (NameState::default(), NameMetrics::default());
        let (space, witnesses) =
            (Arc::new(DiskSpace::new(config.limits.free_bytes_min)), Arc::<Witnesses>::default());
        let started = async {
            let host = witness_host(config, raft_deps(&deps, shutdown.clone()), &transport, &space);
            witnesses.start(&config.broker.group, host).await?;
            start_group(config, &deps, &transport, state.clone(), shutdown.clone()).await
        };
        let raft = match started.await {
            Ok(raft) => raft,
            Err(error) => {
                witnesses.shutdown().await;
                transport.stop().await;
                return Err(error.into());
            }
        };
        if let Some(warning) =
            own.and_then(|own| raft.status().address_warning(&own.node, [&own.raft, &own.api, ""]))
        {
            tracing::warn!("{warning}");
        }
        let node = Arc::new(Node {
            cluster: config.cluster.clone(),
            name: config.node.clone(),
            raft,
            witnesses,
            state,
            guard,
            liveness: Liveness::new(config.limits.lost_after_ms),
            contact: Contact::new(config.limits.route_age_ms_max),
            peers: ChannelPool::new(tls.nodes().clone()),
            tls,
            disk: space.clone(),
            clock: deps.clock,
            random: deps.random,
            leader_wait: Duration::from_millis(config.limits.leader_wait_ms),
            watchers: api::watchers(),
            metrics,
        });
        let tasks = Tasks::new(Shutdown::new());
        tasks.spawn("contact", OnError::Log, background::contact(node.clone(), tasks.token()));
        tasks.spawn("expiry", OnError::Log, background::expiry(node.clone(), tasks.token()));
        tasks.spawn("users and rules", OnError::Log, acl::install::run(node.clone(), tasks.token()));
        tasks.spawn("sweep", OnError::Log, sweep::run(node.clone(), tasks.token()));
        tasks.spawn("TLS files", OnError::Log, node.tls.clone().keep_reloading(tasks.token()));
        node.raft.set_capacity_check(space.clone());
        let watch = space.watch(node.raft.clone(), deps.fs, config.data.clone(), tasks.token());
        tasks.spawn("disk", OnError::Log, watch);
        let api_address = bound.address();
        let api = api::serve(bound, &node, config, connections);
        Ok(Self { node, transport, api, api_address, tasks, shutdown, _lock: lock })
    }

    /// Returns the bound address of the API port.
    #[must_use]
    pub fn api_address(&self) -> SocketAddr {
        self.api_address
    }

    /// Returns the server's certificates.
    #[must_use]
    pub fn tls(&self) -> &Tls {
        &self.node.tls
    }

    /// Returns the guard that authorizes requests.
    #[must_use]
    pub fn guard(&self) -> &Arc<mq_auth::Guard> {
        &self.node.guard
    }

    /// Returns the current leader, if this node knows one.
    #[must_use]
    pub fn leader(&self) -> Option<LeaderInfo> {
        self.node.raft.leadership().borrow().leader.clone()
    }

    /// Registers the server's metrics.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.node.metrics.register(registry);
        self.node.guard.register_metrics(registry, false);
        self.node.tls.register_metrics(registry);
        let node = Arc::downgrade(&self.node);
        health::register_metrics(registry, move || {
            let Some(node) = node.upgrade() else { return Vec::new() };
            let members = node.witnesses.all().into_iter().chain([node.raft.clone()]);
            members
                .flat_map(|member| health::of_group(member.status().into_wire()))
                .chain(node.findings())
                .collect()
        });
    }

    /// Returns the `/readyz` check, which passes while this node is in contact with a quorum and can serve
    /// routes.
    #[must_use]
    pub fn readiness(&self) -> Arc<dyn Fn() -> Readiness + Send + Sync> {
        let (node, stopping) = (self.node.clone(), self.shutdown.token());
        Arc::new(move || {
            let status = node.raft.status();
            let waiting_for = match (status.not_ready(), node.check_fresh()) {
                (Some(reason), _) => reason.to_owned(),
                (None, Err(error)) => error.to_string(),
                (None, Ok(())) => health::awaited_certificate(&node.tls).unwrap_or_default(),
            };
            let ready = waiting_for.is_empty() && !stopping.is_cancelled();
            let leader = status.confirmed_leader();
            let reason = serde_json::json!({
                "group": status.group, "state": status.state.as_str(), "leader": leader, "waiting_for": waiting_for,
            });
            Readiness { ready, reason }
        })
    }

    /// Returns the `/restartz` check, which covers the name servers' group and the hosted witnesses.
    pub fn restart_check(
        &self,
    ) -> impl Fn() -> futures::future::BoxFuture<'static, Result<(), String>> + Clone + Send + Sync + 'static
    {
        let node = self.node.clone();
        move || {
            let node = node.clone();
            Box::pin(async move {
                health::check_restart(&node.tls)?;
                RaftGroup::check_restart(vec![node.raft.clone()], &node.witnesses).await
            })
        }
    }

    /// Shuts down gracefully: drains requests, transfers leadership, stops Raft, writes a final checkpoint
    /// and closes the Raft port.
    pub async fn stop(self) {
        mq_raft::RaftGroup::await_drain(vec![self.node.raft.clone()], self.api.stop()).await;
        self.tasks.shutdown().stop();
        self.tasks.wait(TASKS_STOP_TIMEOUT).await;
        tokio::join!(self.node.raft.shutdown(), self.node.witnesses.shutdown());
        self.transport.stop().await;
    }

    /// Simulates a crash: stops without a leadership transfer or a checkpoint.
    #[cfg(feature = "testkit")]
    pub async fn kill(self) {
        tokio::join!(self.node.raft.kill(), self.node.witnesses.kill());
        self.transport.stop().await;
        self.tasks.shutdown().stop();
        self.api.stop().await;
        self.tasks.wait(TASKS_STOP_TIMEOUT).await;
    }
}

async fn start_group(
    config: &Config,
    deps: &Deps,
    transport: &Arc<Transport>,
    state: NameState,
    shutdown: Shutdown,
) -> Result<RaftGroup, RaftStartError> {
    let (backend, log_bytes_max) = (deps.backend, config.log.bytes_max);
    let make_apply = move |apply_deps: ApplyDeps| -> Result<Box<dyn mq_raft::Apply>, mq_raft::ApplyError> {
        Ok(Box::new(state_machine::open(apply_deps, backend, state.clone(), log_bytes_max)?))
    };
    RaftGroup::start(config.group(), transport.clone(), raft_deps(deps, shutdown), Arc::new(make_apply)).await
}

fn witness_host<'a>(
    config: &'a Config,
    deps: RaftDeps,
    transport: &'a Arc<Transport>,
    space: &Arc<DiskSpace>,
) -> WitnessHost<'a> {
    WitnessHost {
        cluster: &config.cluster,
        node: &config.node,
        data: &config.data,
        join: config.join,
        timers: config.timers.timers(),
        transport,
        deps,
        capacity: Arc::new(WitnessSpace(space.clone())),
    }
}

fn raft_deps(deps: &Deps, shutdown: Shutdown) -> RaftDeps {
    let on_fatal = move |fatal: Fatal| shutdown.fail(fatal.exit(), fatal.to_string());
    RaftDeps {
        fs: deps.fs.clone(),
        clock: deps.clock.clone(),
        random: deps.random.clone(),
        on_fatal: Arc::new(on_fatal),
    }
}
