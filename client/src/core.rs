//! State shared by all handles of a client, and the RPCs used for cluster discovery.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::{cluster, headers, v2};
use mq_runtime::addresses::Addresses;

use crate::access::Access;
use crate::broker_group::{Leader, LeaderProbe, Member};
use crate::connection::Pool;
use crate::error::Cause;
use crate::identity::Identity;
use crate::interceptor::Interceptors;
use crate::leader_request::MessagingClient;
use crate::raw::Channel;
use crate::response::{code, denial, list_header, status_of};
use crate::route::{RouteResponse, Routes};

/// Maximum size of a response: a message body, its properties and headroom.
pub(crate) const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long to wait for one address before also trying the next.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

/// Expands `Client::method` to a closure that invokes that gRPC method with a channel and a request.
macro_rules! method {
    ($client:ident::$method:ident) => {
        |channel, request| async move {
            $client::new(channel)
                .max_decoding_message_size($crate::core::RESPONSE_BYTES_MAX)
                .$method(request)
                .await
        }
    };
}
pub(crate) use method;

/// The future of a gRPC method that responds with a `T`.
pub(crate) trait RpcFuture<T>: Future<Output = Result<tonic::Response<T>, tonic::Status>> {}
impl<T, F: Future<Output = Result<tonic::Response<T>, tonic::Status>>> RpcFuture<T> for F {}

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) identity: Identity,
    pub(crate) pool: Pool,
    /// Updated at runtime as name servers are added or replaced.
    name_servers: Addresses,
    pub(crate) brokers: Vec<String>,
    pub(crate) routes: Routes,
    pub(crate) access: Access,
    pub(crate) interceptors: Interceptors,
    /// Index of the address that responded most recently.
    preferred: AtomicUsize,
}

impl Core {
    pub(crate) fn new(
        identity: Identity,
        pool: Pool,
        name_servers: Vec<String>,
        brokers: Vec<String>,
        interceptors: Interceptors,
    ) -> Self {
        Self {
            identity,
            pool,
            name_servers: Addresses::new(name_servers),
            brokers,
            routes: Routes::default(),
            access: Access::default(),
            interceptors,
            preferred: AtomicUsize::new(0),
        }
    }

    pub(crate) fn name_servers(&self) -> Arc<Vec<String>> {
        self.name_servers.all()
    }

    /// Adopts the name server addresses reported by a name server.
    pub(crate) fn update_name_servers(&self, addresses: &[String]) {
        self.name_servers.learn(addresses);
    }

    pub(crate) fn messaging(&self, channel: Channel) -> MessagingClient {
        MessagingClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Sends `body` with the standard headers to one address, without retrying.
    pub(crate) async fn unary<Q, T, R: RpcFuture<T>>(
        &self,
        address: &str,
        timeout: Duration,
        body: Q,
        method: impl FnOnce(Channel, tonic::Request<Q>) -> R,
    ) -> Result<T, RpcError> {
        let request = self.identity.request(body, timeout);
        self.rpc(address, timeout, |channel| method(channel, request)).await
    }

    /// Runs one RPC against one address. The error tells whether the request may have been sent.
    pub(crate) async fn rpc<T, R: RpcFuture<T>>(
        &self,
        address: &str,
        timeout: Duration,
        rpc: impl FnOnce(Channel) -> R,
    ) -> Result<T, RpcError> {
        let started = tokio::time::Instant::now();
        let lease = match tokio::time::timeout(timeout, self.pool.lease(address)).await {
            Ok(lease) => lease.map_err(RpcError::NotSent)?,
            Err(_) => return Err(RpcError::NotSent(Cause::Deadline { after: timeout })),
        };
        match tokio::time::timeout_at(started + timeout, rpc(lease.channel.clone())).await {
            Ok(Ok(response)) => {
                lease.responded();
                Ok(response.into_inner())
            }
            Ok(Err(status)) if let Some(cause) = denial(&status) => Err(RpcError::Denied(cause)),
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => Err(RpcError::Unimplemented),
            Ok(Err(status)) => {
                lease.discard();
                Err(RpcError::NoResponse(lease.failure(&status)))
            }
            Err(_) => {
                lease.discard();
                Err(RpcError::NoResponse(Cause::Deadline { after: timeout }))
            }
        }
    }

    /// Tries the addresses in turn, hedging when one is slow, and returns the first success or denial.
    pub(crate) async fn first_success<'a, T, F, R>(
        &self,
        addresses: &'a [String],
        rpc: F,
    ) -> Result<T, RpcError>
    where
        F: Fn(&'a str) -> R,
        R: Future<Output = Result<T, RpcError>>,
    {
        let start = self.preferred.load(Ordering::Relaxed);
        let mut order = (0..addresses.len()).map(|i| (start + i) % addresses.len());
        let mut running = FuturesUnordered::new();
        let mut last_error = RpcError::NotSent(Cause::Closed);
        let start_request = |index: usize| {
            let rpc = rpc(&addresses[index]);
            async move { (index, rpc.await) }
        };
        if let Some(index) = order.next() {
            running.push(start_request(index));
        }
        while !running.is_empty() {
            let next = tokio::select! {
                response = running.next() => match response {
                    Some((index, Ok(response))) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Some((_, Err(error @ RpcError::Denied(_)))) => return Err(error),
                    Some((_, Err(error))) => { last_error = last_error.most_informative(error); order.next() }
                    None => None,
                },
                () = tokio::time::sleep(HEDGE_DELAY), if order.len() > 0 => order.next(),
            };
            if let Some(index) = next {
                running.push(start_request(index));
            }
        }
        Err(last_error)
    }

    /// Asks one broker for the leader and members of a broker group.
    pub(crate) async fn group_status(
        &self,
        api_address: &str,
        group: &str,
        timeout: Duration,
    ) -> Result<LeaderProbe, RpcError> {
        let request = cluster::GetStatusRequest { group: group.to_owned() };
        let response =
            self.unary(api_address, timeout, request, method!(BrokerAdminClient::get_status)).await?;
        Ok(response.groups.iter().find(|status| status.group == group).map(probe).unwrap_or_default())
    }

    /// Lists the broker groups known to the name servers, falling back to the configured brokers.
    pub(crate) async fn cluster(&self, timeout: Duration) -> Vec<(String, LeaderProbe)> {
        let name_servers = self.name_servers();
        if !name_servers.is_empty() {
            let response = self
                .first_success(&name_servers, |address| self.groups_from_name_server(address, timeout))
                .await;
            if let Ok(groups) = response {
                return groups;
            }
        }
        let responses = self.brokers.iter().map(|address| self.groups_from_broker(address, timeout));
        futures::future::join_all(responses).await.into_iter().flatten().flatten().collect()
    }

    async fn groups_from_name_server(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Vec<(String, LeaderProbe)>, RpcError> {
        let request = cluster::GetClusterRequest {};
        let response = self.unary(address, timeout, request, method!(RegistryClient::get_cluster)).await?;
        self.update_name_servers(&response.name_servers);
        let groups = response.groups.into_iter();
        Ok(groups
            .map(|group| {
                let leader = leader_of(group.leader_id, group.term, &group.members);
                let members = group.members.iter().filter_map(Member::from_status).collect();
                (group.broker_group, LeaderProbe { leader, from_leader: false, members })
            })
            .collect())
    }

    async fn groups_from_broker(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Vec<(String, LeaderProbe)>, RpcError> {
        let request = cluster::GetStatusRequest::default();
        let response = self.unary(address, timeout, request, method!(BrokerAdminClient::get_status)).await?;
        Ok(response.groups.iter().map(|group| (group.group.clone(), probe(group))).collect())
    }

    /// Asks one node for the queues of a topic. The inner error is a definitive rejection.
    pub(crate) async fn query_route(
        &self,
        address: &str,
        topic: &v2::Resource,
        timeout: Duration,
    ) -> Result<Result<RouteResponse, Cause>, RpcError> {
        let request =
            v2::QueryRouteRequest { topic: Some(topic.clone()), endpoints: Some(endpoints(address)) };
        let query = |channel, request| async move {
            let (metadata, response, _) = self.messaging(channel).query_route(request).await?.into_parts();
            Ok(tonic::Response::new((metadata, response)))
        };
        let (metadata, response) = match self.unary(address, timeout, request, query).await {
            Err(RpcError::Denied(cause)) => return Ok(Err(cause)),
            response => response?,
        };
        if self.brokers.iter().any(|broker| broker == address) {
            self.access.learn_group_ids(&metadata);
        }
        let (status, message) = status_of(response.status.as_ref());
        match status {
            code::OK => Ok(Ok(RouteResponse {
                queues: response.message_queues,
                placement: list_header(&metadata, headers::PLACEMENT).map(str::to_owned).collect(),
            })),
            // A server-side error: another node may succeed.
            50_000.. | ..=19_999 => {
                Err(RpcError::NoResponse(Cause::Status { code: status, message, reason: None }))
            }
            status => Ok(Err(Cause::Status { code: status, message, reason: None })),
        }
    }

    /// Returns the leader of a broker group according to the route served by one of its members.
    pub(crate) async fn leader_by_route(
        &self,
        address: &str,
        group: &str,
        topic: v2::Resource,
        timeout: Duration,
    ) -> Option<String> {
        let queues = self.query_route(address, &topic, timeout).await.ok()?.ok()?.queues;
        queues
            .iter()
            .filter_map(|queue| queue.broker.as_ref())
            .find(|broker| broker.name == group)
            .and_then(address_of)
    }
}

/// Why an RPC to one address failed.
#[derive(Debug, Clone)]
pub(crate) enum RpcError {
    /// The request was not sent.
    NotSent(Cause),
    /// The node does not implement the method.
    Unimplemented,
    /// The node rejected the credentials or denied the permission. Nothing was applied.
    Denied(Cause),
    /// The request was sent, but no usable response arrived.
    NoResponse(Cause),
}

impl RpcError {
    pub(crate) fn cause(self, address: &str) -> Cause {
        match self {
            Self::NotSent(cause) | Self::Denied(cause) | Self::NoResponse(cause) => cause,
            Self::Unimplemented => Cause::Transport {
                address: address.to_owned(),
                reason: "method not available on this port; admin requests go to a name server (9876) or a broker's API port (10911), and `mqbroker dev` has no name server".into(),
            },
        }
    }

    /// Returns the newer error, unless that would replace a missing response with a connect failure.
    fn most_informative(self, other: Self) -> Self {
        match (&self, &other) {
            (Self::NoResponse(_), Self::NotSent(_)) => self,
            _ => other,
        }
    }
}

fn probe(status: &cluster::GroupStatus) -> LeaderProbe {
    LeaderProbe {
        leader: leader_of(status.leader_id, status.term, &status.members),
        from_leader: status.leader_id != 0 && status.leader_id == status.node_id && status.state == "leader",
        members: status.members.iter().filter_map(Member::from_status).collect(),
    }
}

fn leader_of(id: u64, term: u64, members: &[cluster::MemberStatus]) -> Option<Leader> {
    let member = members.iter().find(|member| id != 0 && member.node_id == id)?;
    Some(Leader { address: Member::from_status(member)?.client_address, term })
}

pub(crate) fn address_of(broker: &v2::Broker) -> Option<String> {
    let address = broker.endpoints.as_ref()?.addresses.first()?;
    let host = if address.host.contains(':') { format!("[{}]", address.host) } else { address.host.clone() };
    let text = format!("{host}:{}", address.port);
    crate::connection::check_address(&text).ok().map(|()| text)
}

fn endpoints(address: &str) -> v2::Endpoints {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    let host = host.trim_matches(['[', ']']);
    let scheme = match host.parse::<std::net::IpAddr>() {
        Ok(std::net::IpAddr::V4(_)) => v2::AddressScheme::IPv4,
        Ok(std::net::IpAddr::V6(_)) => v2::AddressScheme::IPv6,
        Err(_) => v2::AddressScheme::DomainName,
    };
    let address = v2::Address { host: host.to_owned(), port: port.parse().unwrap_or(0) };
    v2::Endpoints { scheme: scheme.into(), addresses: vec![address] }
}
