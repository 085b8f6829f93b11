//! Binds the broker's listeners and starts serving on them.

use std::net::SocketAddr;
use std::sync::Arc;

use mq_node::listener::{Bound, Listener, Port, Remoting, RemotingHandler};
use mq_remoting::routes::{MemberPort, PublishedPort};
use mq_runtime::tasks::OnError;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{StartError, own_client_address};
use crate::cluster::migration::registration::Registrar;
use crate::cluster::{leader_watch, published};
use crate::config::{BrokerConfig, ConfigError};
use crate::frontend;
use crate::frontend::remoting::{self, RemotingFrontend};
use crate::open_files::Connections;
use crate::service::{AdminService, BrokerService, ClusterView, StoreHost};

/// Clients with `vipChannelEnabled` subtract this from the port in a route.
const VIP_OFFSET: u16 = 2;

/// The sockets of a broker, except Raft's.
pub(super) struct Ports {
    pub client: Bound,
    pub api: Bound,
    groups: Vec<GroupPort>,
}

/// The remoting sockets of one broker group.
struct GroupPort {
    port: remoting::Port,
    shares_api_port: bool,
    sockets: Vec<Bound>,
}

/// The running listeners.
pub(super) struct Listeners {
    pub all: Vec<Listener>,
    /// Serves route queries and the API on a further port, which belongs to no broker group.
    pub serve_routes: Box<dyn Fn(Bound) -> Listener + Send + Sync>,
}

impl Ports {
    pub(super) async fn bind(config: &BrokerConfig) -> Result<Self, StartError> {
        let client = Bound::bind("client_listen", &config.client_listen, Port::Client).await?;
        let api = Bound::bind("api_listen", &config.api_listen, Port::Api).await?;
        let own = own_client_address(config);
        let own_host = own.rsplit_once(':').map_or(own.as_str(), |(host, _)| host);
        let host = if config.is_gateway() { config.gateway_host() } else { own_host };
        let mut groups = Vec::new();
        for section in config.remoting_ports() {
            let (shares_api_port, mut sockets) = (config.is_api_port(&section), Vec::new());
            if !shares_api_port {
                sockets.push(Bound::bind("remoting.port", &section.listen, Port::Client).await?);
            }
            let bound = sockets.first().unwrap_or(&api).address();
            if config.remoting.vip_channel {
                let vip = vip_address(bound)?.to_string();
                sockets.push(Bound::bind("remoting.vip_channel", &vip, Port::Client).await?);
            }
            let address = section.advertise.unwrap_or_else(|| format!("{host}:{}", bound.port()));
            let port = remoting::Port {
                broker_group: section.group,
                store_host: StoreHost::resolve(&address),
                address,
            };
            groups.push(GroupPort { port, shares_api_port, sockets });
        }
        Ok(Self { client, api, groups })
    }

    /// Spawns the tasks that make the remoting ports known and find the leaders behind them.
    pub(super) fn publish(
        &self,
        service: &BrokerService,
        cluster: &ClusterView,
        leaving: &CancellationToken,
    ) {
        let BrokerService { config, tasks, .. } = service;
        if !cluster.routes.has_name_servers() {
            return;
        }
        let (servers, groups) = (|| Arc::clone(&cluster.name_servers), || Arc::clone(&cluster.groups));
        for group in config.data_groups() {
            let own = self.groups.iter().find(|own| own.port.broker_group == group.name);
            let address = own.map(|own| own.port.address.clone());
            let (local, name, configured) = (groups(), group.name.clone(), Arc::new(config.clone()));
            let port = move || {
                let settings =
                    local.named(&name).map_or_else(|| Arc::clone(&configured), |group| group.settings());
                let port =
                    MemberPort { address: address.clone()?, auto_create_topics: settings.creates_topics() };
                Some(PublishedPort {
                    port,
                    auto_create_queues: Some(settings.default_topic_queues),
                    ignore_namespaces: configured.ignore_namespaces,
                })
            };
            let member = (group.name.clone(), config.node.clone());
            let run =
                published::run_member(servers(), groups(), member, port, leaving.clone(), tasks.token());
            tasks.spawn("remoting address", OnError::StopProcess, run);
        }
        let run = Arc::clone(&cluster.migration).run(servers(), tasks.token());
        tasks.spawn("migration state", OnError::StopProcess, run);
        for GroupPort { port, .. } in &self.groups {
            let registrar = Registrar {
                cluster: config.cluster.clone(),
                broker_group: port.broker_group.clone(),
                address: port.address.clone(),
                groups: groups(),
                migration: Arc::clone(&cluster.migration),
                leaving: leaving.clone(),
            };
            tasks.spawn("RocketMQ registration", OnError::StopProcess, registrar.run(tasks.token()));
        }
        if config.is_gateway() {
            let address = format!("{}:{}", config.gateway_host(), self.api.address().port());
            let run = published::run_gateway(servers(), config.node.clone(), address, tasks.token());
            tasks.spawn("gateway address", OnError::StopProcess, run);
        }
        let names = self.groups.iter().map(|own| own.port.broker_group.clone()).collect();
        let (routes, forwarder) = (Arc::clone(&cluster.routes), Arc::clone(&cluster.forwarder));
        let run = leader_watch::run(names, groups(), routes, forwarder, tasks.token());
        tasks.spawn("remote leaders", OnError::StopProcess, run);
    }

    /// Serves remoting clients at once, since they can be forwarded. gRPC requests wait for `started`.
    pub(super) fn serve(
        self,
        admin: &Arc<AdminService>,
        connections: Connections,
        started: &CancellationToken,
    ) -> Listeners {
        let (tls, security) = (&admin.broker.tls, admin.broker.tls.clients());
        let frontend = RemotingFrontend::new(admin);
        let permits = Arc::new(Semaphore::new(connections.client as usize));
        let remoting =
            |handler: RemotingHandler| Remoting::new(security.clone(), Arc::clone(&permits), handler);
        let routes = remoting(frontend.routes_handler());
        let (mut on_api_port, mut all) = (routes.clone(), Vec::new());
        for GroupPort { port, shares_api_port, sockets } in self.groups {
            port.store_host.keep_resolving(&port.address, &admin.broker.tasks);
            let serving = remoting(frontend.handler(port));
            all.extend(sockets.into_iter().map(|socket| socket.serve_remoting(serving.clone())));
            if shares_api_port {
                on_api_port = serving;
            }
        }
        let local = Arc::clone(admin);
        let find_group = move |name: &str| {
            local.witnesses.named(name).or_else(|| Some(local.group(name).ok()?.raft.clone()))
        };
        let (client_routes, api_routes) = frontend::routes(admin, frontend, Arc::new(find_group));
        let (client, api) = (self.client.with_permits(permits), self.api.with_remoting(on_api_port));
        all.push(frontend::serve(
            client,
            client_routes,
            connections.client,
            security.clone(),
            started.clone(),
        ));
        let (security, started) = (tls.api(), started.clone());
        let serve_api = move |port| {
            frontend::serve(port, api_routes.clone(), connections.api, security.clone(), started.clone())
        };
        all.push(serve_api(api));
        Listeners { all, serve_routes: Box::new(move |port| serve_api(port.with_remoting(routes.clone()))) }
    }
}

fn vip_address(bound: SocketAddr) -> Result<SocketAddr, ConfigError> {
    let port = bound.port().checked_sub(VIP_OFFSET).filter(|port| *port > 0).ok_or_else(|| ConfigError {
        key: "remoting.vip_channel".to_owned(),
        problem: format!("there is no port {VIP_OFFSET} below {bound}"),
    })?;
    Ok(SocketAddr::new(bound.ip(), port))
}
