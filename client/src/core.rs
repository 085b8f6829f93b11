//! What every part of a client shares: connections, identity, addresses, routes.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::{cluster, v2};
use mq_runtime::addresses::Addresses;
use tonic::transport::Channel;

use crate::connection::Pool;
use crate::error::Cause;
use crate::broker_group::{Leader, Member, LeaderProbe};
use crate::identity::Identity;
use crate::response::{code, status_of};
use crate::leader_request::{MessagingClient, status_text};
use crate::route::Routes;

/// Longest message that is accepted from a server: a body, its properties and room to spare.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The next address is asked after this long without an answer from the one before.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) identity: Identity,
    pub(crate) pool: Pool,
    /// They may be added and replaced while a client runs.
    name_servers: Addresses,
    pub(crate) brokers: Vec<String>,
    pub(crate) routes: Routes,
    /// Which address answered last.
    preferred: AtomicUsize,
}

impl Core {
    pub(crate) fn new(
        identity: Identity,
        pool: Pool,
        name_servers: Vec<String>,
        brokers: Vec<String>,
    ) -> Self {
        Self {
            identity,
            pool,
            name_servers: Addresses::new(name_servers),
            brokers,
            routes: Routes::default(),
            preferred: AtomicUsize::new(0),
        }
    }

    /// Where name servers are.
    pub(crate) fn name_servers(&self) -> Arc<Vec<String>> {
        self.name_servers.all()
    }

    /// Takes over what a name server says of all of them.
    pub(crate) fn update_name_servers(&self, addresses: &[String]) {
        self.name_servers.learn(addresses);
    }

    pub(crate) fn messaging(&self, channel: Channel) -> MessagingClient {
        MessagingClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// A call to one address. An error says whether the request can have left.
    pub(crate) async fn rpc<T, F, R>(
        &self,
        address: &str,
        timeout: Duration,
        rpc: F,
    ) -> Result<T, RpcError>
    where
        F: FnOnce(Channel) -> R,
        R: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let started = tokio::time::Instant::now();
        let lease = match tokio::time::timeout(timeout, self.pool.lease(address)).await {
            Ok(lease) => lease.map_err(RpcError::NotSent)?,
            Err(_) => return Err(RpcError::NotSent(Cause::Deadline { after: timeout })),
        };
        match tokio::time::timeout_at(started + timeout, rpc(lease.channel.clone())).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => Err(RpcError::Unimplemented),
            Ok(Err(status)) => {
                lease.discard();
                Err(RpcError::NoResponse(Cause::Transport {
                    address: address.to_owned(),
                    reason: status_text(&status),
                }))
            }
            Err(_) => {
                lease.discard();
                Err(RpcError::NoResponse(Cause::Deadline { after: timeout }))
            }
        }
    }

    /// Asks addresses one after the other, the next one early when an answer is slow; the first answer counts.
    pub(crate) async fn first_success<'a, T, F, R>(&self, addresses: &'a [String], rpc: F) -> Result<T, RpcError>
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

    /// What one broker says about a broker group.
    pub(crate) async fn group_status(
        &self,
        api_address: &str,
        group: &str,
        timeout: Duration,
    ) -> Result<LeaderProbe, RpcError> {
        let request = cluster::GetStatusRequest { group: group.to_owned() };
        let request = self.identity.request(request, timeout);
        let status = self
            .rpc(api_address, timeout, |channel| async move {
                BrokerAdminClient::new(channel).get_status(request).await
            })
            .await?;
        let found = status.groups.iter().find(|status| status.group == group);
        Ok(found.map_or(LeaderProbe { leader: None, from_leader: false, members: Vec::new() }, probe))
    }

    /// All broker groups that the cluster's name servers, or the brokers given, know of.
    pub(crate) async fn cluster(&self, timeout: Duration) -> Vec<(String, LeaderProbe)> {
        let name_servers = self.name_servers();
        if !name_servers.is_empty() {
            let response = self.first_success(&name_servers, |address| self.groups_from_name_server(address, timeout)).await;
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
        let request = self.identity.request(cluster::GetClusterRequest {}, timeout);
        let response = self
            .rpc(address, timeout, |channel| async move {
                RegistryClient::new(channel).get_cluster(request).await
            })
            .await?;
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

    async fn groups_from_broker(&self, address: &str, timeout: Duration) -> Result<Vec<(String, LeaderProbe)>, RpcError> {
        let request = self.identity.request(cluster::GetStatusRequest { group: String::new() }, timeout);
        let response = self
            .rpc(address, timeout, |channel| async move {
                BrokerAdminClient::new(channel).get_status(request).await
            })
            .await?;
        Ok(response.groups.iter().map(|group| (group.group.clone(), probe(group))).collect())
    }

    /// Queues of a topic by one node, or the node's refusal.
    pub(crate) async fn query_route(
        &self,
        address: &str,
        topic: &v2::Resource,
        timeout: Duration,
    ) -> Result<Result<Vec<v2::MessageQueue>, Cause>, RpcError> {
        let request =
            v2::QueryRouteRequest { topic: Some(topic.clone()), endpoints: Some(endpoints(address)) };
        let request = self.identity.request(request, timeout);
        let response =
            self.rpc(address, timeout, |channel| async move {
                self.messaging(channel).query_route(request).await
            })
            .await?;
        let (status, message) = status_of(response.status.as_ref());
        match status {
            code::OK => Ok(Ok(response.message_queues)),
            // The node itself cannot tell now: another one may.
            50_000.. | ..=19_999 => {
                Err(RpcError::NoResponse(Cause::Status { code: status, message, reason: None }))
            }
            status => Ok(Err(Cause::Status { code: status, message, reason: None })),
        }
    }

    /// Who leads a broker group by a route answer of one of its nodes.
    pub(crate) async fn leader_by_route(
        &self,
        address: &str,
        group: &str,
        topic: v2::Resource,
        timeout: Duration,
    ) -> Option<String> {
        let queues = self.query_route(address, &topic, timeout).await.ok()?.ok()?;
        queues
            .iter()
            .filter_map(|queue| queue.broker.as_ref())
            .find(|broker| broker.name == group)
            .and_then(address_of)
    }
}

/// Why a call to one address gave nothing.
#[derive(Debug, Clone)]
pub(crate) enum RpcError {
    /// Nothing left this client.
    NotSent(Cause),
    /// The node does not offer this call.
    Unimplemented,
    /// The request left, and no answer came.
    NoResponse(Cause),
}

impl RpcError {
    pub(crate) fn cause(self, address: &str) -> Cause {
        match self {
            Self::NotSent(cause) | Self::NoResponse(cause) => cause,
            Self::Unimplemented => Cause::Transport {
                address: address.to_owned(),
                reason: "it does not offer this call; administration is at a name server's 9876 and a broker's 10911".into(),
            },
        }
    }

    /// The one of two errors that says more: an unanswered call over an unopened connection.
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
    crate::address::check_address(&text).ok().map(|()| text)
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
