//! Starts and stops a broker process. One function starts it bottom up, one stops it top to bottom; every task in
//! between belongs to the [`Broker`].

mod start;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use mq_node::Deps;
use mq_node::listener::{Bound, Listener, Port};
use mq_raft::{Transport, exit_of_store};
use mq_runtime::admin_http::BindError;
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure;
use mq_runtime::shutdown::Shutdown;
use mq_runtime::tasks::{OnError, Tasks};
use mq_store::{DataLock, StoreError};
use prometheus_client::registry::Registry;

use self::start::Starting;
use crate::cluster::{admin, registration};
use crate::config::{Config, ConfigError};
use crate::frontend;
use crate::group::disk::DiskRoom;
use crate::group::disk::headroom::{Headroom, HeadroomFs};
use crate::group::disk::members::MembersRoom;
use crate::group::ready::{Readiness, readiness};
use crate::group::retention::Retention;
use crate::group::{BrokerGroup, Groups, consume, delay, transaction};
use crate::open_files::Connections;
use crate::service::{AdminService, BrokerService};
use crate::tls::{Security, TlsError};

const REFRESH_METRICS_EVERY: Duration = Duration::from_secs(1);
/// Tasks have this long to end after everything else has.
const TASKS_END_MAX: Duration = Duration::from_secs(2);

/// A broker did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A port.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The data folder.
    #[error(transparent)]
    Data(#[from] StoreError),
    /// A broker group.
    #[error(transparent)]
    Raft(#[from] mq_raft::StartError),
    /// The client port's certificate.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl StartFailure for StartError {
    fn exit(&self) -> Exit {
        match self {
            Self::Config(_) | Self::Bind(_) | Self::Tls(_) => Exit::Config,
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
    transport: Arc<Transport>,
    listeners: [Listener; 2],
    tasks: Tasks,
    _lock: DataLock,
}

impl std::fmt::Debug for Broker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Broker").field("client_address", &self.client_address).finish_non_exhaustive()
    }
}

impl Broker {
    /// Starts everything. Returns as soon as the ports answer; groups form and elect in the background, see
    /// [`Broker::readiness`]. When the broker cannot go on, it says so to `shutdown`.
    pub async fn start(mut config: Config, mut deps: Deps, shutdown: Shutdown) -> Result<Self, StartError> {
        config.validate()?;
        let connections = Connections::within_limits(&config)?;
        deps.fs.create_dir_all(&config.data)?;
        let lock = DataLock::acquire(&*deps.fs, &config.data)?;
        let security = Security::new(&config.tls, &*deps.fs, &config.data, &own_hosts(&config))?;
        let client = Bound::bind("client_listen", &config.client_listen, Port::Client).await?;
        let api = Bound::bind("api_listen", &config.api_listen, Port::Api).await?;
        let transport = Transport::bind(&config.raft_listen).await?;
        let taken = Taken { client: client.address(), api: api.address(), raft: transport.local_addr() };
        taken.fill_in(&mut config);

        let tasks = Tasks::new(shutdown);
        let headroom = Arc::new(Headroom::new(&config.data, config.disk.headroom_bytes));
        deps.fs = Arc::new(HeadroomFs::new(Arc::clone(&deps.fs), Arc::clone(&headroom)));
        let disk = Arc::new(DiskRoom::new(config.disk.refuse_percent, headroom));
        disk.measure(&config.data);
        let watch = Arc::clone(&disk).watch(config.data.clone(), tasks.token());
        tasks.spawn("room on disk", OnError::StopProcess, watch);
        let parts = Arc::new(Parts::new(&config, &deps, disk, tasks.clone()));
        let starting = Starting::new(&config, &deps, &transport, &parts);
        if let Err(error) = starting.first().await {
            // What runs already lets its files and ports go.
            tasks.shutdown().stop();
            futures::future::join_all(parts.service.cluster.groups.iter().map(|group| group.raft.shutdown()))
                .await;
            transport.stop().await;
            return Err(error);
        }
        parts.run_background();
        parts.service.metrics.open_files_max(connections.files);
        let (client_routes, api_routes) = frontend::routes(&parts.admin);
        let listeners = [
            frontend::serve(client, client_routes, connections.client, security),
            frontend::serve(api, api_routes, connections.api, Security::off()),
        ];
        Ok(Self {
            client_address: taken.client,
            api_address: taken.api,
            admin: Arc::clone(&parts.admin),
            transport,
            listeners,
            tasks,
            _lock: lock,
        })
    }

    /// Where clients are served.
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// Where nodes and administrators are served.
    pub fn api_address(&self) -> SocketAddr {
        self.api_address
    }

    /// The broker groups of this process.
    pub fn groups(&self) -> &Arc<Groups> {
        &self.service().cluster.groups
    }

    /// Returns the service that the front ends call for producers and consumers.
    pub fn service(&self) -> &Arc<BrokerService> {
        &self.admin.broker
    }

    /// Returns the service behind the admin API.
    pub fn admin(&self) -> &Arc<AdminService> {
        &self.admin
    }

    /// Makes the figures visible.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.service().metrics.register(registry);
    }

    /// A closure that answers `/readyz`.
    pub fn readiness(&self) -> impl Fn() -> Readiness + Send + Sync + Clone + 'static {
        let (groups, stopping) = (Arc::clone(self.groups()), self.tasks.token());
        move || readiness(&groups, stopping.is_cancelled())
    }

    /// Stops top to bottom: refuses new calls, ends polls and streams, lets open calls end, hands over leadership,
    /// stops Raft, writes the last checkpoint, closes the log, lets the data folder go.
    pub async fn stop(self) {
        self.tasks.shutdown().stop();
        let [client, api] = &self.listeners;
        tokio::join!(client.stop(), api.stop());
        futures::future::join_all(self.groups().iter().map(|group| group.raft.shutdown())).await;
        self.transport.stop().await;
        if !self.tasks.wait(TASKS_END_MAX).await {
            tracing::warn!("tasks did not end in time");
        }
    }

    /// What is held back between this member and the others.
    #[cfg(feature = "testkit")]
    pub fn faults(&self) -> &mq_raft::Faults {
        self.transport.faults()
    }

    /// Stops as a killed process would, as far as that is possible inside one: nothing is handed over, nothing is
    /// written at the end.
    #[cfg(feature = "testkit")]
    pub async fn kill(self) {
        self.tasks.shutdown().stop();
        let [client, api] = &self.listeners;
        client.abort();
        api.abort();
        futures::future::join_all(self.groups().iter().map(|group| group.raft.kill())).await;
        // The ports are free only when the aborted tasks have ended.
        tokio::join!(client.stop(), api.stop(), self.transport.stop());
    }
}

/// The addresses that were really bound, for settings with port 0.
#[derive(Debug, Clone, Copy)]
struct Taken {
    client: SocketAddr,
    api: SocketAddr,
    raft: SocketAddr,
}

impl Taken {
    /// In this node's own member entries port 0 stands for the port that was taken.
    fn fill_in(&self, config: &mut Config) {
        let node = config.node.clone();
        let members = config.broker.group.iter_mut().flat_map(|group| &mut group.members);
        for member in members.filter(|member| member.node == node) {
            for (address, taken) in [
                (&mut member.raft, self.raft),
                (&mut member.api, self.api),
                (&mut member.client, self.client),
            ] {
                if let Some(host) = address.strip_suffix(":0") {
                    *address = format!("{host}:{}", taken.port());
                }
            }
        }
    }
}

/// The services, and the background tasks around them.
struct Parts {
    service: Arc<BrokerService>,
    admin: Arc<AdminService>,
    members: Arc<MembersRoom>,
}

impl Parts {
    fn new(config: &Config, deps: &Deps, disk: Arc<DiskRoom>, tasks: Tasks) -> Self {
        let address = own_client_address(config);
        let service = Arc::new(BrokerService::new(
            config,
            address.clone(),
            store_host(&address),
            Arc::clone(&deps.clock),
            tasks,
        ));
        let members = Arc::new(MembersRoom::default());
        let retention =
            Arc::new(Retention::new(config.retention.clone(), config.disk.clone(), Arc::clone(&members)));
        let admin = Arc::new(AdminService {
            broker: Arc::clone(&service),
            random: deps.random.clone(),
            disk,
            retention,
        });
        Self { service, admin, members }
    }

    /// Makes a started broker group available to requests and spawns its background tasks.
    fn add_group(&self, group: &Arc<BrokerGroup>) {
        let BrokerService { config, cluster, clients, tasks, .. } = &*self.service;
        cluster.groups.started(Arc::clone(group));
        let name_servers = Arc::clone(&cluster.name_servers);
        let run = registration::run(config.cluster.clone(), Arc::clone(group), name_servers, tasks.token());
        tasks.spawn("registration", OnError::StopProcess, run);
        let run = Arc::clone(&self.admin.retention).run(Arc::clone(group), tasks.token());
        tasks.spawn("retention", OnError::StopProcess, run);
        tasks.spawn("delayed messages", OnError::StopProcess, delay::run(Arc::clone(group), tasks.token()));
        let clients = Arc::clone(clients);
        let run = consume::maintenance::run(
            Arc::clone(group),
            move |id, within| clients.seen_within(id, within),
            tasks.token(),
        );
        tasks.spawn("delivery maintenance", OnError::StopProcess, run);
        let checks = transaction::Checks {
            group: Arc::clone(group),
            sender: self.service.clone(),
            interval_ms: config.limits.transaction_check_interval_ms,
            checks_max: config.limits.transaction_checks_max,
            age_ms_max: config.limits.transaction_age_ms_max,
        };
        tasks.spawn("transaction checks", OnError::StopProcess, checks.run(tasks.token()));
    }

    fn run_background(&self) {
        let BrokerService { cluster, tasks, .. } = &*self.service;
        let forwarder = Arc::clone(&cluster.forwarder);
        let status = move |address, timeout| admin::status(Arc::clone(&forwarder), address, timeout);
        let run = Arc::clone(&self.members).watch(Arc::clone(&cluster.groups), status, tasks.token());
        tasks.spawn("member disk usage", OnError::StopProcess, run);
        tasks.spawn("routes", OnError::StopProcess, Arc::clone(&cluster.routes).run(tasks.token()));
        tasks.spawn(
            "delivery confirmations",
            OnError::StopProcess,
            Arc::clone(&self.service).confirm_deliveries(),
        );
        let (service, stop) = (Arc::clone(&self.service), tasks.token());
        tasks.spawn("metrics", OnError::StopProcess, async move {
            let BrokerService { cluster, clients, metrics, .. } = &*service;
            while tokio::time::timeout(REFRESH_METRICS_EVERY, stop.cancelled()).await.is_err() {
                metrics.refresh(&cluster.groups, clients);
                metrics.health.refresh(&cluster.groups, &cluster.routes);
            }
        });
    }
}

/// Where the member lists say that clients reach this node.
fn own_client_address(config: &Config) -> String {
    let members = config.broker.group.iter().flat_map(|group| &group.members);
    let own = members.filter(|member| member.node == config.node).map(|member| &member.client).next();
    let own = own.unwrap_or(&config.client_listen);
    match (&config.advertise, own.rsplit_once(':')) {
        (Some(host), Some((_, port))) => format!("{host}:{port}"),
        _ => own.clone(),
    }
}

/// The hosts under which clients look for this node.
fn own_hosts(config: &Config) -> Vec<String> {
    let members = config.broker.group.iter().flat_map(|group| &group.members);
    let own = members.filter(|member| member.node == config.node).map(|member| member.client.as_str());
    let hosts = own.filter_map(|address| address.rsplit_once(':')).map(|(host, _)| host.to_owned());
    hosts.chain(config.advertise.clone()).collect()
}

/// Records hold an IP address; a name that does not resolve now is shown as unspecified.
fn store_host(address: &str) -> SocketAddr {
    let found: Vec<_> = address.to_socket_addrs().map(Iterator::collect).unwrap_or_default();
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first()).copied();
    first.unwrap_or(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0))
}
