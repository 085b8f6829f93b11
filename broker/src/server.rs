//! Starts and stops a broker process. One function starts it bottom up, one stops it top to bottom; every task in
//! between belongs to the [`Broker`].

mod start;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use mq_node::Deps;
use mq_protocol::cluster::broker_admin_server::BrokerAdminServer;
use mq_protocol::v2::messaging_service_server::MessagingServiceServer;
use mq_raft::{Transport, exit_of_store};
use mq_runtime::admin_http::BindError;
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure;
use mq_runtime::shutdown::Shutdown;
use mq_runtime::tasks::{OnError, Tasks};
use mq_store::{DataLock, StoreError};
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tonic::service::Routes as GrpcRoutes;

use crate::api::admin::AdminApi;
use crate::api::grpc::context::Port;
use crate::api::grpc::handed_over::HandedOver;
use crate::api::grpc::unread::Unread;
use crate::api::grpc::{AutoCreate, MessagingApi};
use crate::api::listener::{self, Bound, Listener};
use crate::clients::Clients;
use crate::config::{Config, ConfigError};
use crate::disk::DiskRoom;
use crate::disk::headroom::{Headroom, HeadroomFs};
use crate::disk::members::MembersRoom;
use crate::forward::{Forward, MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use crate::group::{BrokerGroup, Groups};
use crate::metrics::Metrics;
use crate::open_files::Connections;
use crate::produce;
use crate::produce::other_brokers::OtherBrokers;
use crate::ready::{Readiness, readiness};
use crate::registration;
use crate::retention::Retention;
use crate::routes::{NameServers, Routes};
use crate::tls::{Security, TlsError};
use start::Starting;

const REFRESH_METRICS_EVERY: Duration = Duration::from_secs(1);
/// Heartbeats that may be on their way to leaders.
const COPIES_MAX: usize = 2_048;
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
    groups: Arc<Groups>,
    metrics: Arc<Metrics>,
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
        let parts = Arc::new(Parts::new(&config, &deps, (disk, tasks.clone())));
        let starting = Starting::new(&config, &deps, &transport, &parts);
        if let Err(error) = starting.first().await {
            // What runs already lets its files and ports go.
            tasks.shutdown().stop();
            futures::future::join_all(parts.messaging.groups.iter().map(|group| group.raft.shutdown())).await;
            transport.stop().await;
            return Err(error);
        }
        parts.run_background();
        parts.messaging.metrics.open_files_max(connections.files);
        let listeners = parts.serve(&config, &deps, (client, security, api), connections);
        Ok(Self {
            client_address: taken.client,
            api_address: taken.api,
            groups: Arc::clone(&parts.messaging.groups),
            metrics: Arc::clone(&parts.messaging.metrics),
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
        &self.groups
    }

    /// Makes the figures visible.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }

    /// A closure that answers `/readyz`.
    pub fn readiness(&self) -> impl Fn() -> Readiness + Send + Sync + Clone + 'static {
        let (groups, stopping) = (Arc::clone(&self.groups), self.tasks.token());
        move || readiness(&groups, stopping.is_cancelled())
    }

    /// Stops top to bottom: refuses new calls, ends polls and streams, lets open calls end, hands over leadership,
    /// stops Raft, writes the last checkpoint, closes the log, lets the data folder go.
    pub async fn stop(self) {
        self.tasks.shutdown().stop();
        let [client, api] = &self.listeners;
        tokio::join!(client.stop(), api.stop());
        futures::future::join_all(self.groups.iter().map(|group| group.raft.shutdown())).await;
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
        futures::future::join_all(self.groups.iter().map(|group| group.raft.kill())).await;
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

/// What serves calls, before it is put on ports.
struct Parts {
    cluster: String,
    messaging: MessagingApi,
    servers: Arc<NameServers>,
    disk: Arc<DiskRoom>,
    members: Arc<MembersRoom>,
    retention: Arc<Retention>,
}

impl Parts {
    fn new(config: &Config, deps: &Deps, (disk, tasks): (Arc<DiskRoom>, Tasks)) -> Self {
        let limits = &config.limits;
        let leader_wait = Duration::from_millis(limits.leader_wait_ms_max);
        let forward = Arc::new(Forward::new(config.node.clone(), leader_wait));
        let servers = Arc::new(NameServers::new(config.name.members.clone(), Arc::clone(&forward)));
        let groups = config.broker.group.iter().map(|group| group.name.clone());
        let groups = Arc::new(Groups::expecting(groups));
        let client_address = own_client_address(config);
        let messaging = MessagingApi {
            groups: Arc::clone(&groups),
            forward,
            routes: Arc::new(Routes::new(
                Arc::clone(&servers),
                Box::new(move |name| groups.is_current(name)),
            )),
            clients: Arc::new(Clients::new(limits.clients_max as usize)),
            metrics: Arc::new(Metrics::new(config)),
            limits: Arc::new(limits.clone()),
            auto: AutoCreate { topics: config.auto_create_topics, groups: config.auto_create_groups },
            store_host: store_host(&client_address),
            client_address: client_address.into(),
            clock: Arc::clone(&deps.clock),
            copies: Arc::new(Semaphore::new(COPIES_MAX)),
            waiting: Arc::new(Semaphore::new(limits.waiting_receives_max as usize)),
            unread: Arc::new(Unread::new(limits.unread_bytes_max)),
            handed_over: Arc::new(HandedOver::new(config.consume.renewed_invisible_ms)),
            streams: Arc::new(Semaphore::new(limits.clients_max as usize)),
            producers: Arc::default(),
            stopping: tasks.token(),
            tasks,
        };
        let members = Arc::new(MembersRoom::default());
        let retention = Retention::new(config.retention.clone(), config.disk.clone(), Arc::clone(&members));
        let cluster = config.cluster.clone();
        Self { cluster, messaging, servers, disk, members, retention: Arc::new(retention) }
    }

    /// A broker group has started: calls find it, and what is done for each group begins.
    fn attend(&self, group: &Arc<BrokerGroup>) {
        let MessagingApi { groups, clients, tasks, stopping, .. } = &self.messaging;
        groups.started(Arc::clone(group));
        let (cluster, servers) = (self.cluster.clone(), Arc::clone(&self.servers));
        let run = registration::run(cluster, Arc::clone(group), servers, stopping.clone());
        tasks.spawn("registration", OnError::StopProcess, run);
        let run = Arc::clone(&self.retention).run(Arc::clone(group), stopping.clone());
        tasks.spawn("retention", OnError::StopProcess, run);
        let run = produce::delay::run(Arc::clone(group), stopping.clone());
        tasks.spawn("delayed messages", OnError::StopProcess, run);
        let run = crate::consume::upkeep::run(Arc::clone(group), Arc::clone(clients), stopping.clone());
        tasks.spawn("upkeep of deliveries", OnError::StopProcess, run);
        let checks = produce::transaction::Checks {
            group: Arc::clone(group),
            streams: Arc::clone(&self.messaging.producers),
            forward: Arc::clone(&self.messaging.forward),
            others: Arc::new(OtherBrokers::new(Arc::clone(&self.servers))),
            interval_ms: self.messaging.limits.transaction_check_interval_ms,
            checks_max: self.messaging.limits.transaction_checks_max,
            age_ms_max: self.messaging.limits.transaction_age_ms_max,
        };
        tasks.spawn("checks of transactions", OnError::StopProcess, checks.run(stopping.clone()));
    }

    fn run_background(&self) {
        let MessagingApi { groups, routes, clients, metrics, tasks, stopping, .. } = &self.messaging;
        let room = Arc::clone(&self.members);
        let room = room.watch(Arc::clone(groups), Arc::clone(&self.messaging.forward), stopping.clone());
        tasks.spawn("room on other disks", OnError::StopProcess, room);
        tasks.spawn("routes", OnError::StopProcess, Arc::clone(routes).run(stopping.clone()));
        let confirming = self.messaging.clone().confirm_deliveries();
        tasks.spawn("confirmations of deliveries", OnError::StopProcess, confirming);
        let (groups, clients, metrics) = (Arc::clone(groups), Arc::clone(clients), Arc::clone(metrics));
        let (routes, stop) = (Arc::clone(routes), stopping.clone());
        tasks.spawn("metrics", OnError::StopProcess, async move {
            while tokio::time::timeout(REFRESH_METRICS_EVERY, stop.cancelled()).await.is_err() {
                metrics.refresh(&groups, &clients);
                metrics.health.refresh(&groups, &routes);
            }
        });
    }

    fn serve(
        &self,
        config: &Config,
        deps: &Deps,
        (client, security, api): (Bound, Security, Bound),
        connections: Connections,
    ) -> [Listener; 2] {
        let messaging = || {
            MessagingServiceServer::new(self.messaging.clone())
                .max_decoding_message_size(REQUEST_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
        };
        // Plain data of numbers and names: there is nothing in it that TOML cannot say.
        let settings = toml::to_string(config).unwrap_or_else(|error| format!("# {error}\n"));
        let admin = BrokerAdminServer::new(AdminApi {
            cluster: config.cluster.as_str().into(),
            groups: Arc::clone(&self.messaging.groups),
            forward: Arc::clone(&self.messaging.forward),
            random: deps.random.clone(),
            disk: Arc::clone(&self.disk),
            settings: settings.into(),
            retention: Arc::clone(&self.retention),
            producers: Arc::clone(&self.messaging.producers),
            routes: Arc::clone(&self.messaging.routes),
            clients: Arc::clone(&self.messaging.clients),
        })
        // The check of a transaction holds its whole message.
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let groups = Arc::clone(&self.messaging.groups);
        let members = mq_raft::member_admin(Arc::new(move |name: &str| {
            let found = if name.is_empty() { groups.only() } else { groups.named(name) };
            found.map(|group| group.raft.clone())
        }));
        let for_nodes = GrpcRoutes::new(messaging()).add_service(admin).add_service(members);
        [
            listener::serve(client, GrpcRoutes::new(messaging()), connections.client, security),
            listener::serve(api, for_nodes, connections.api, Security::off()),
        ]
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
