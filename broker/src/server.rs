//! Starts a broker's layers bottom-up and stops them top-down. The [`Broker`] owns every task.

mod addresses;
mod planned_stop;
mod ports;
mod probes;
mod start;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mq_node::Deps;
use mq_node::listener::{Bound, Listener};
use mq_raft::{Transport, Witnesses, exit_of_store};
use mq_runtime::admin_http::BindError;
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure;
use mq_runtime::shutdown::Shutdown;
use mq_runtime::tasks::{OnError, Tasks};
use mq_runtime::ticks;
use mq_store::{DataLock, StoreError};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use self::ports::{Listeners, Ports};
pub(crate) use self::start::group_config;
use crate::cluster::{acl, admin, name_server_discovery, registration};
use crate::config::{BrokerConfig, Config, ConfigError};
use crate::group::disk::DiskMonitor;
use crate::group::disk::headroom::{Headroom, HeadroomFs};
use crate::group::retention::Retention;
use crate::group::{BrokerGroup, Groups, balance, consume, delay, transaction};
use crate::open_files::Connections;
use crate::service::{AdminService, BrokerService, ClusterView, StoreHost, members, subscriptions};
use crate::tls::{Tls, TlsError};

const METRICS_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// An error that prevents a broker from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A port could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The data directory could not be created, locked or read.
    #[error(transparent)]
    Data(#[from] StoreError),
    /// A broker group failed to start.
    #[error(transparent)]
    Raft(#[from] mq_raft::StartError),
    /// A TLS certificate, key or CA file could not be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl StartFailure for StartError {
    fn exit(&self) -> Exit {
        match self {
            Self::Config(_) | Self::Tls(_) => Exit::Config,
            Self::Bind(_) => Exit::Failed,
            Self::Data(error) => exit_of_store(error),
            Self::Raft(error) => error.exit(),
        }
    }
}

/// A running broker.
pub struct Broker {
    client_address: SocketAddr,
    api_address: SocketAddr,
    admin: Arc<AdminService>,
    cluster: Arc<ClusterView>,
    transport: Arc<Transport>,
    listeners: Listeners,
    /// Cancelled when a planned stop begins.
    leaving: CancellationToken,
    tasks: Tasks,
    _lock: DataLock,
}

impl std::fmt::Debug for Broker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Broker").field("client_address", &self.client_address).finish_non_exhaustive()
    }
}

impl Broker {
    /// Starts the broker and returns once it accepts connections. Groups form and elect leaders in the
    /// background; see [`Broker::readiness`]. Later fatal errors are reported to `shutdown`.
    pub async fn start(config: Config, deps: Deps, shutdown: Shutdown) -> Result<Self, StartError> {
        Self::start_with(config, deps, shutdown, |_| {}).await
    }

    /// Like [`Broker::start`], but passes the certificates to `on_tls` before the groups start, which can take long.
    pub async fn start_with(
        config: Config,
        deps: Deps,
        shutdown: Shutdown,
        on_tls: impl FnOnce(&Tls),
    ) -> Result<Self, StartError> {
        Self::start_from(config.into(), deps, shutdown, on_tls).await
    }

    /// Like [`Broker::start_with`], but takes every setting.
    pub async fn start_from(
        mut config: BrokerConfig,
        mut deps: Deps,
        shutdown: Shutdown,
        on_tls: impl FnOnce(&Tls),
    ) -> Result<Self, StartError> {
        config.validate()?;
        let connections = Connections::within_limits(&config)?;
        connections.resize_caches(&mut config);
        let lock = DataLock::acquire(&*deps.fs, &config.data)?;
        let tls = load_tls(&config, &deps)?;
        on_tls(&tls);
        let ports = Ports::bind(&config).await?;
        let transport = Transport::bind_with_tls(&config.raft_listen, tls.nodes().clone()).await?;
        let bound = BoundAddresses {
            client: ports.client.address(),
            api: ports.api.address(),
            raft: transport.local_addr(),
        };
        bound.replace_zero_ports(&mut config);

        let tasks = Tasks::new(shutdown);
        let headroom = Arc::new(Headroom::new(&config.data, config.disk.headroom_bytes));
        // The copy of the users must not use up the headroom.
        let plain_fs = Arc::clone(&deps.fs);
        deps.fs = Arc::new(HeadroomFs { inner: deps.fs, headroom: Arc::clone(&headroom) });
        let disk = Arc::new(DiskMonitor::on(Arc::clone(&plain_fs), config.disk.refuse_percent, headroom));
        disk.measure(&config.data);
        disk.warn_if_too_small(config.log.segment_size * config.data_groups().count() as u64);
        let run = Arc::clone(&disk).run(config.data.clone(), tasks.token());
        tasks.spawn("disk usage", OnError::StopProcess, run);
        tasks.spawn("TLS files", OnError::StopProcess, tls.clone().keep_reloading(tasks.token()));
        let services = Arc::new(Services::new(&config, &deps, disk, tasks.clone(), tls));
        services.service.metrics.open_files_max(connections.files);
        services.spawn_routing_tasks();
        let (guard, cluster) = (&services.service.guard, &services.cluster);
        acl::sync::start(
            Arc::clone(guard),
            Arc::clone(&cluster.name_servers),
            plain_fs,
            config.data.clone(),
            &tasks,
        )
        .await;
        let (started, leaving) = (CancellationToken::new(), tasks.token().child_token());
        ports.publish(&services.service, cluster, &leaving);
        let listeners = ports.serve(&services.admin, connections, &started);
        if let Err(error) = start::start_groups(&config, &deps, &transport, &services).await {
            // Release the files and ports of the groups that did start.
            tasks.shutdown().stop();
            listeners.all.iter().for_each(Listener::abort);
            join_all(listeners.all.iter().map(Listener::stop)).await;
            join_all(cluster.groups.iter().map(|group| group.raft.shutdown())).await;
            services.admin.witnesses.shutdown().await;
            transport.stop().await;
            return Err(error);
        }
        services.spawn_background_tasks();
        started.cancel();
        Ok(Self {
            client_address: bound.client,
            api_address: bound.api,
            admin: Arc::clone(&services.admin),
            cluster: Arc::clone(cluster),
            transport,
            listeners,
            leaving,
            tasks,
            _lock: lock,
        })
    }

    /// Returns the address of the client port.
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// Returns the address of the API port, which serves other nodes and administrators.
    pub fn api_address(&self) -> SocketAddr {
        self.api_address
    }

    /// Serves the route queries of remoting clients on another port, as a name server would, and the API for `mqadmin -n`.
    pub fn serve_routes(&mut self, port: Bound) {
        self.listeners.all.push((self.listeners.serve_routes)(port));
    }

    /// Returns the broker groups of this process.
    pub fn groups(&self) -> &Arc<Groups> {
        &self.cluster.groups
    }

    /// Returns the witnesses that this process hosts.
    pub fn witnesses(&self) -> &Witnesses {
        &self.admin.witnesses
    }

    /// Returns the service that the front ends call for producers and consumers.
    pub fn service(&self) -> &Arc<BrokerService> {
        &self.admin.broker
    }

    /// Returns the service behind the admin API.
    pub fn admin(&self) -> &Arc<AdminService> {
        &self.admin
    }

    /// Returns the guard that authorizes requests.
    pub fn guard(&self) -> &Arc<mq_auth::Guard> {
        &self.service().guard
    }

    /// Registers the broker's metrics.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.service().metrics.register(registry);
        self.service().guard.register_metrics(registry, true);
        self.service().tls.register_metrics(registry);
        let admin = Arc::downgrade(&self.admin);
        let findings = move || admin.upgrade().map(|admin| admin.all_findings()).unwrap_or_default();
        mq_node::health::register_metrics(registry, findings);
    }

    /// Shuts down gracefully: rejects new requests, ends long polls and streams, drains open requests,
    /// transfers leadership, stops Raft, writes a final checkpoint, closes the log and unlocks the data
    /// directory.
    pub async fn stop(self) {
        self.tasks.shutdown().stop();
        let drain = join_all(self.listeners.all.iter().map(Listener::stop));
        mq_raft::RaftGroup::await_drain(
            self.groups().iter().map(|group| group.raft.clone()).collect(),
            drain,
        )
        .await;
        join_all(self.groups().iter().map(|group| group.raft.shutdown())).await;
        self.admin.witnesses.shutdown().await;
        self.transport.stop().await;
        if !self.tasks.wait(TASK_SHUTDOWN_TIMEOUT).await {
            tracing::warn!(timeout = ?TASK_SHUTDOWN_TIMEOUT, "background tasks did not stop in time");
        }
    }

    /// Returns the fault injector for this node's Raft traffic.
    #[cfg(feature = "testkit")]
    pub fn faults(&self) -> &mq_raft::Faults {
        self.transport.faults()
    }

    /// Simulates a crash within the process: stops without a leadership transfer or final writes.
    #[cfg(feature = "testkit")]
    pub async fn kill(self) {
        self.tasks.shutdown().stop();
        self.listeners.all.iter().for_each(Listener::abort);
        join_all(self.groups().iter().map(|group| group.raft.kill())).await;
        self.admin.witnesses.kill().await;
        // The ports are free only when the aborted tasks have ended.
        tokio::join!(join_all(self.listeners.all.iter().map(Listener::stop)), self.transport.stop());
    }
}

struct BoundAddresses {
    client: SocketAddr,
    api: SocketAddr,
    raft: SocketAddr,
}

impl BoundAddresses {
    /// Replaces port 0 in this node's member entries with the port that was bound.
    fn replace_zero_ports(&self, config: &mut BrokerConfig) {
        let node = config.node.clone();
        let members = config.broker.group.iter_mut().flat_map(|group| &mut group.members);
        for member in members.filter(|member| member.node == node) {
            for (address, bound) in [
                (&mut member.raft, self.raft),
                (&mut member.api, self.api),
                (&mut member.client, self.client),
            ] {
                if let Some(host) = address.strip_suffix(":0") {
                    *address = format!("{host}:{}", bound.port());
                }
            }
        }
    }
}

/// The broker's services and their background tasks.
struct Services {
    service: Arc<BrokerService>,
    admin: Arc<AdminService>,
    cluster: Arc<ClusterView>,
    /// Whether any configured group had a directory before this start.
    has_served: bool,
}

impl Services {
    fn new(config: &BrokerConfig, deps: &Deps, disk: Arc<DiskMonitor>, tasks: Tasks, tls: Tls) -> Self {
        let address = own_client_address(config);
        let (store_host, clock) = (StoreHost::resolve(&address), Arc::clone(&deps.clock));
        store_host.keep_resolving(&address, &tasks);
        let cluster = Arc::new(ClusterView::new(config, &tls));
        let service = Arc::new(BrokerService::new(
            config,
            Arc::clone(&cluster),
            address,
            store_host,
            clock,
            tasks,
            tls,
        ));
        let retention = Arc::new(Retention::new(config, service.clone()));
        let (broker, random) = (Arc::clone(&service), deps.random.clone());
        let mut directories = config.data_groups().map(|group| config.data.join(&group.name));
        let has_served = directories.any(|directory| deps.fs.exists(&directory).unwrap_or(false));
        let admin = Arc::new(AdminService {
            broker,
            random,
            disk,
            retention,
            witnesses: Arc::default(),
            topic_locks: Arc::default(),
        });
        Self { service, admin, cluster, has_served }
    }

    /// Makes a started broker group available to requests and spawns its background tasks.
    fn add_group(&self, group: &Arc<BrokerGroup>) {
        let (BrokerService { config, clients, tasks, .. }, cluster) = (&*self.service, &self.cluster);
        if self.has_served && group.raft.uuid().is_empty() {
            group.set_added();
        }
        cluster.groups.insert(Arc::clone(group));
        let name_servers = Arc::clone(&cluster.name_servers);
        let run = registration::run(config.cluster.clone(), Arc::clone(group), name_servers, tasks.token());
        tasks.spawn("registration", OnError::StopProcess, run);
        let run = Arc::clone(&self.admin.retention).run(Arc::clone(group), tasks.token());
        tasks.spawn("retention", OnError::StopProcess, run);
        tasks.spawn("delayed messages", OnError::StopProcess, delay::run(Arc::clone(group), tasks.token()));
        let run = members::run(Arc::clone(&self.service), Arc::clone(group), tasks.token());
        tasks.spawn("consumer members", OnError::StopProcess, run);
        let run = subscriptions::run(Arc::clone(&self.service), Arc::clone(group), tasks.token());
        tasks.spawn("subscriptions", OnError::StopProcess, run);
        let run = crate::service::handovers::run(Arc::clone(&self.service), Arc::clone(group), tasks.token());
        tasks.spawn("handovers", OnError::StopProcess, run);
        let clients = Arc::clone(clients);
        let seen_within = move |id: &str, within| clients.seen_within(id, within);
        let run = consume::maintenance::run(Arc::clone(group), seen_within, tasks.token());
        tasks.spawn("delivery maintenance", OnError::StopProcess, run);
        let checks =
            transaction::TransactionChecker { group: Arc::clone(group), sender: self.service.clone() };
        tasks.spawn("transaction checks", OnError::StopProcess, checks.run(tasks.token()));
    }

    /// Spawns what forwarding needs before any group has started.
    fn spawn_routing_tasks(&self) {
        let (BrokerService { tasks, .. }, cluster) = (&*self.service, &self.cluster);
        tasks.spawn("routes", OnError::StopProcess, Arc::clone(&cluster.routes).run(tasks.token()));
        let run = Arc::clone(&cluster.quotas).run(Arc::clone(&cluster.name_servers), tasks.token());
        tasks.spawn("quotas", OnError::StopProcess, run);
        let (groups, routes) = (Arc::clone(&cluster.groups), Arc::clone(&cluster.routes));
        let run = name_server_discovery::run(groups, routes, Arc::clone(&cluster.forwarder), tasks.token());
        tasks.spawn("name server discovery", OnError::StopProcess, run);
    }

    fn spawn_background_tasks(&self) {
        let (BrokerService { config, tasks, .. }, cluster) = (&*self.service, &self.cluster);
        let forwarder = Arc::clone(&cluster.forwarder);
        let status = move |address, timeout| admin::status(Arc::clone(&forwarder), address, timeout);
        if config.balance_leaders && config.data_groups().count() > 1 {
            let run =
                balance::run(config.node.clone(), Arc::clone(&cluster.groups), status.clone(), tasks.token());
            tasks.spawn("leader balancing", OnError::StopProcess, run);
        }
        let members = Arc::clone(&self.admin.retention.members);
        let run = members.run(Arc::clone(&cluster.groups), status, tasks.token());
        tasks.spawn("member disk usage", OnError::StopProcess, run);
        let run = Arc::clone(&cluster.availability).run(tasks.token());
        tasks.spawn("broker group availability", OnError::StopProcess, run);
        let run = Arc::clone(&self.service).confirm_deliveries();
        tasks.spawn("delivery confirmations", OnError::StopProcess, run);
        let run = crate::service::metrics::sampler::run(Arc::clone(&self.admin), tasks.token());
        tasks.spawn("backlog metrics", OnError::StopProcess, run);
        let (service, cluster, stop) = (Arc::clone(&self.service), Arc::clone(cluster), tasks.token());
        tasks.spawn("metrics", OnError::StopProcess, async move {
            let metrics = &service.metrics;
            while ticks::until_stopped(METRICS_REFRESH_INTERVAL, &stop).await {
                metrics.refresh_groups(&cluster.groups);
                metrics.health.refresh(&cluster.groups, &cluster.routes);
            }
        });
    }
}

fn load_tls(config: &BrokerConfig, deps: &Deps) -> Result<Tls, TlsError> {
    let hosts = if config.tls.certificate.is_some() { advertised_hosts(config) } else { own_hosts(config) };
    Tls::load(&config.tls, &config.node_tls, &*deps.fs, &config.data, &hosts)
}

/// Returns this node's client addresses in the configured member lists.
fn own_addresses(config: &BrokerConfig) -> impl Iterator<Item = &String> {
    let members = config.data_groups().flat_map(|group| &group.members);
    members.filter(|member| member.node == config.node).map(|member| &member.client)
}

/// Returns the address advertised to clients.
fn own_client_address(config: &BrokerConfig) -> String {
    let own = own_addresses(config).next().unwrap_or(&config.client_listen);
    match (&config.advertise, own.rsplit_once(':')) {
        (Some(host), Some((_, port))) => format!("{host}:{port}"),
        _ => own.clone(),
    }
}

/// Returns the host names for a generated certificate.
fn own_hosts(config: &BrokerConfig) -> Vec<String> {
    let mapped = config.remoting.port.iter().filter_map(|port| port.advertise.as_ref());
    let hosts = own_addresses(config)
        .chain(mapped)
        .filter_map(|address| Some(address.rsplit_once(':')?.0.to_owned()));
    hosts.chain(config.advertise.clone()).collect()
}

/// Returns the hosts that a configured certificate must cover: those in routes, and those that `mqadmin` connects to.
pub(crate) fn advertised_hosts(config: &BrokerConfig) -> Vec<String> {
    let own =
        config.data_groups().flat_map(|group| &group.members).filter(|member| member.node == config.node);
    let own = own.flat_map(|member| [addresses::client_address(config, member), member.api.clone()]);
    let mapped = config.remoting.port.iter().filter_map(|port| port.advertise.clone());
    let hosts = own.chain(mapped).filter_map(|address| Some(address.rsplit_once(':')?.0.to_owned()));
    hosts.chain(config.advertise.clone()).collect()
}
