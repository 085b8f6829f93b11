//! Caches the routes of other broker groups, fetched from the name servers.
//!
//! The cache is refreshed in the background and kept during a name server outage, so running clients are
//! unaffected. It serves routes of this process's own groups only while the local member is lagging or
//! stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    AdminResult, BrokerGroupInfo, ChangeAclResponse, ChangeKvResponse, GetAclTableResponse,
    GetClusterRequest, GetClusterResponse, GetKvResponse, GetTopicRouteRequest, GetTopicRouteResponse,
    ListKvResponse, ListTopicRoutesRequest, ListTopicRoutesResponse, ListUsersResponse, MemberStatus,
    ReportResponse, TopicInfo, TopicRoute, TopicRouteGroup,
};
use mq_raft::{LeaderInfo, Leadership};
use mq_runtime::addresses::Addresses;
use mq_store::Term;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::cluster::forward::Forwarder;
use crate::group::outage::Outage;
use crate::model::{ErrorCode, Resource};

const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The refresh interval while no name server responds.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a refresh triggered by a failed request to a remote leader; it limits their rate.
const MIN_REFRESH_DELAY: Duration = Duration::from_millis(200);
/// The time that one name server has to respond before the next is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);
/// In a race, the head start of each name server over the next.
const RACE_STAGGER: Duration = Duration::from_millis(250);
/// In a race, the pause between two attempts at one name server.
const RACE_BACKOFF: Duration = Duration::from_millis(500);
/// The timeout for looking up one topic, across all name servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The same while the name servers are known to be unreachable.
const OUTAGE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
const PAGE_SIZE: u32 = 1_000;
/// The timeout for one page of routes.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum cached topics; the rest are looked up on the name servers.
const TOPICS_MAX: usize = 200_000;
const TIMED_OUT: &str = "timed out";

/// A response from a name server.
pub trait RegistryResponse {
    /// Returns the response status.
    fn result(&self) -> Option<&AdminResult>;

    /// Returns the addresses of all name servers, if the response lists them.
    fn name_servers(&self) -> &[String] {
        &[]
    }

    /// Returns whether the name server has lost contact with its quorum; another one may not have.
    fn has_no_quorum(&self) -> bool {
        self.result().is_some_and(|result| result.code == ErrorCode::HaNotAvailable as i32)
    }
}

macro_rules! impl_registry_response {
    ($($response:ty $(, $name_servers:ident)?;)*) => {$(
        impl RegistryResponse for $response {
            fn result(&self) -> Option<&AdminResult> {
                self.result.as_ref()
            }

            $(fn name_servers(&self) -> &[String] {
                &self.$name_servers
            })?
        }
    )*};
}

impl_registry_response! {
    ReportResponse, name_servers;
    GetClusterResponse, name_servers;
    GetTopicRouteResponse;
    ListTopicRoutesResponse;
    ChangeAclResponse;
    GetAclTableResponse;
    ListUsersResponse;
    ChangeKvResponse;
    GetKvResponse;
    ListKvResponse;
}

/// A name server client that fails over in order, starting with the server that responded last. The
/// configured addresses are seeds: responses list all name servers, so they can be added and replaced at
/// runtime.
#[derive(Debug)]
pub struct NameServers {
    addresses: Addresses,
    preferred: Mutex<usize>,
    forward: Arc<Forwarder>,
}

impl NameServers {
    /// Creates a client. With no `addresses`, it sends no requests.
    pub fn new(addresses: Vec<String>, forward: Arc<Forwarder>) -> Self {
        Self { addresses: Addresses::new(addresses), preferred: Mutex::new(0), forward }
    }

    /// Returns whether no name server is configured.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Tries each name server until one responds or `deadline` passes. A server without a quorum counts as
    /// failed, because its empty response must not replace cached data.
    pub async fn request<T, F>(
        &self,
        deadline: Instant,
        send: impl Fn(RegistryClient<Channel>) -> F,
    ) -> Option<T>
    where
        T: RegistryResponse,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.try_request(deadline, |channel| send(registry(channel))).await.ok()
    }

    /// Fetches the cluster's broker groups. The error lists the failure at each address.
    pub(crate) async fn get_cluster(&self, timeout: Duration) -> Result<GetClusterResponse, String> {
        let send = |channel| async move { registry(channel).get_cluster(GetClusterRequest {}).await };
        self.try_request(Instant::now() + timeout, send).await
    }

    /// Like [`Self::request`], for any service. The error lists the failure at each address.
    pub(super) async fn try_request<T, F>(
        &self,
        deadline: Instant,
        send: impl Fn(Channel) -> F,
    ) -> Result<T, String>
    where
        T: RegistryResponse,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let addresses = self.addresses.all();
        let mut errors = Vec::new();
        for index in self.order(addresses.len()) {
            let attempt_deadline = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
            let attempt = self.attempt(index, &addresses[index], &send, require_quorum);
            match tokio::time::timeout_at(attempt_deadline.into(), attempt).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => errors.push((&addresses[index], error)),
                Err(_) => errors.push((&addresses[index], TIMED_OUT.to_owned())),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(list_errors(errors))
    }

    /// Sends a request that is safe to duplicate, and returns the first response that a retry would not change.
    /// Attempts overlap instead of timing out, so a hung server costs little and a large response has time to arrive.
    /// The error lists the last failure at each address.
    pub(super) async fn race<T, F>(&self, deadline: Instant, send: impl Fn(Channel) -> F) -> Result<T, String>
    where
        T: RegistryResponse,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let addresses = self.addresses.all();
        let attempt = |index: usize, delay| {
            let (address, send) = (&addresses[index], &send);
            async move {
                tokio::time::sleep(delay).await;
                (index, self.attempt(index, address, send, unless_transient).await)
            }
        };
        let mut attempts: FuturesUnordered<_> = self
            .order(addresses.len())
            .zip(0..)
            .map(|(index, step)| attempt(index, RACE_STAGGER * step))
            .collect();
        let mut errors = vec![TIMED_OUT.to_owned(); addresses.len()];
        while let Ok(Some((index, outcome))) = tokio::time::timeout_at(deadline.into(), attempts.next()).await
        {
            match outcome {
                Ok(response) => return Ok(response),
                Err(error) => errors[index] = error,
            }
            attempts.push(attempt(index, RACE_BACKOFF));
        }
        Err(list_errors(addresses.iter().zip(errors)))
    }

    /// Returns the indexes of `count` addresses, starting with the server that responded last.
    fn order(&self, count: usize) -> impl Iterator<Item = usize> + use<> {
        let first = *self.preferred.lock();
        (0..count).map(move |step| (first + step) % count)
    }

    /// Sends a request to one name server. If `accept` passes the response, the next request starts with that server.
    async fn attempt<T, F>(
        &self,
        index: usize,
        address: &str,
        send: &impl Fn(Channel) -> F,
        accept: fn(Result<T, tonic::Status>) -> Result<T, String>,
    ) -> Result<T, String>
    where
        T: RegistryResponse,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let channel = self.forward.channel(address).map_err(|_| "invalid address".to_owned())?;
        let response = accept(send(channel).await.map(tonic::Response::into_inner))?;
        *self.preferred.lock() = index;
        self.addresses.learn(response.name_servers());
        Ok(response)
    }
}

fn require_quorum<T: RegistryResponse>(outcome: Result<T, tonic::Status>) -> Result<T, String> {
    match outcome {
        Ok(response) if response.has_no_quorum() => Err("no quorum".to_owned()),
        Ok(response) => Ok(response),
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            Err("not a name server's API port".to_owned())
        }
        Err(status) => Err(mq_node::failure_text(&status)),
    }
}

fn unless_transient<T: RegistryResponse>(outcome: Result<T, tonic::Status>) -> Result<T, String> {
    let response = outcome.map_err(|status| mq_node::failure_text(&status))?;
    match response.result() {
        Some(result) if result.code >= 50_000 || result.code == ErrorCode::TooManyRequests as i32 => {
            Err(result.message.clone())
        }
        _ => Ok(response),
    }
}

fn list_errors<'a>(errors: impl IntoIterator<Item = (&'a String, String)>) -> String {
    Vec::from_iter(errors.into_iter().map(|(address, error)| format!("{address} ({error})"))).join(", ")
}

fn registry(channel: Channel) -> RegistryClient<Channel> {
    RegistryClient::new(channel).max_decoding_message_size(crate::cluster::forward::MESSAGE_BYTES_MAX)
}

/// Returns whether a broker group has a running, caught-up member in this process.
pub type IsLocal = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// A broker group that the name servers list.
#[derive(Default)]
struct RegisteredGroup {
    members: Vec<MemberStatus>,
    /// The leader according to the name servers.
    registered: Leadership,
    /// The same, unless a probe has found another leader since.
    leadership: watch::Sender<Leadership>,
}

/// The cached routes and leaders of other broker groups.
pub struct Routes {
    servers: Arc<NameServers>,
    is_local: IsLocal,
    /// Includes local groups, because `is_local` can change without a route change.
    topics: Mutex<FxHashMap<(String, String), Vec<TopicRouteGroup>>>,
    /// The name servers' routes index up to which `topics` is complete; 0 if it is not. Locked before `topics`.
    synced_index: Mutex<u64>,
    /// The UUID of the name servers' Raft group, which changes when they are recovered or rebuilt.
    source: Mutex<String>,
    filled: AtomicBool,
    /// Includes local groups too.
    leaders: Mutex<FxHashMap<String, RegisteredGroup>>,
    refresh_requested: Notify,
    outage: Outage,
    /// Cancelled when the first refresh has ended, successfully or not.
    first_refresh: CancellationToken,
}

impl std::fmt::Debug for Routes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Routes").field("servers", &self.servers).finish_non_exhaustive()
    }
}

impl Routes {
    /// Creates an empty cache. Groups for which `is_local` holds are excluded from lookups.
    pub fn new(servers: Arc<NameServers>, is_local: IsLocal) -> Self {
        Self {
            servers,
            is_local,
            topics: Mutex::new(FxHashMap::default()),
            synced_index: Mutex::new(0),
            source: Mutex::default(),
            filled: AtomicBool::new(false),
            leaders: Mutex::new(FxHashMap::default()),
            refresh_requested: Notify::new(),
            outage: Outage::default(),
            first_refresh: CancellationToken::new(),
        }
    }

    /// Returns the cached routes of a topic on other groups.
    pub fn cached(&self, topic: &Resource) -> Vec<TopicRouteGroup> {
        let key = (topic.namespace.clone(), topic.name.clone());
        let groups = self.topics.lock().get(&key).cloned();
        self.remote_only(groups.unwrap_or_default())
    }

    /// Returns whether the cache holds the routes of a remote broker group.
    pub fn has_routes_for(&self, group: &str) -> bool {
        let synced_index = *self.synced_index.lock();
        synced_index > 0 && self.leaders.lock().contains_key(group)
    }

    /// Returns whether name servers are configured, in which case a cache miss is not conclusive.
    pub fn has_name_servers(&self) -> bool {
        !self.servers.is_empty()
    }

    /// Returns the reason why no name server is reachable; `None` if one is, or none is configured.
    pub fn name_server_error(&self) -> Option<String> {
        self.outage.reason()
    }

    /// Returns the addresses of the name servers, or none during an outage.
    pub(crate) fn reachable_name_servers(&self) -> Vec<String> {
        let is_reachable = self.first_refresh.is_cancelled() && self.outage.reason().is_none();
        if is_reachable { self.servers.addresses.all().to_vec() } else { Vec::new() }
    }

    /// Adds another broker's name servers, until one responds with the current list. Ignores a list without a known address,
    /// which may be that of another cluster.
    pub(super) fn adopt_name_servers(&self, addresses: &[String]) {
        let known = self.servers.addresses.all();
        if addresses.iter().any(|address| known.contains(address)) {
            let new = addresses.iter().filter(|address| !known.contains(address));
            self.servers.addresses.learn(&Vec::from_iter(new.chain(known.iter()).cloned()));
        }
    }

    /// Waits for the first refresh, which has a timeout. Until then every topic appears to be local only.
    pub async fn wait_for_first_refresh(&self) {
        if self.has_name_servers() {
            self.first_refresh.cancelled().await;
        }
    }

    /// Returns whether the cache has been filled since this process started, so that it lacks only recent changes.
    pub(crate) fn is_filled(&self) -> bool {
        self.filled.load(Ordering::Acquire)
    }

    /// Fetches and caches the routes of a topic on other groups.
    #[deprecated(note = "hides name server outages; use `BrokerService` to query routes")]
    pub async fn look_up(&self, topic: &Resource, deadline: Instant) -> Vec<TopicRouteGroup> {
        self.try_look_up(topic, deadline).await.unwrap_or_default()
    }

    /// Fetches and caches the routes of a topic on other groups. Returns `None` if no name server responds.
    pub(crate) async fn try_look_up(
        &self,
        topic: &Resource,
        deadline: Instant,
    ) -> Option<Vec<TopicRouteGroup>> {
        let timeout = if self.outage.reason().is_some() { OUTAGE_LOOKUP_TIMEOUT } else { LOOKUP_TIMEOUT };
        let deadline = deadline.min(Instant::now() + timeout);
        let request = GetTopicRouteRequest {
            namespace: topic.namespace.clone(),
            name: topic.name.clone(),
            linearizable: false,
        };
        let send = |mut client: RegistryClient<Channel>| {
            let request = request.clone();
            async move { client.get_topic_route(request).await }
        };
        let GetTopicRouteResponse { result, stamp, route } = self.servers.request(deadline, send).await?;
        let unknown = result.is_some_and(|result| result.code == ErrorCode::TopicNotFound as i32);
        let groups = route.map(|route| route.groups).or_else(|| unknown.then(Vec::new))?;
        let remote = self.remote_only(groups.clone());
        if remote.iter().any(|group| self.leadership(&group.broker_group).is_none())
            && let Ok(cluster) =
                self.servers.get_cluster(deadline.saturating_duration_since(Instant::now())).await
        {
            self.update_leaders(&cluster.groups);
        }
        if !remote.is_empty() {
            self.refresh_soon();
        }
        let synced_index = self.synced_index.lock();
        // No refresh would correct the response of a name server that is behind the cache.
        if stamp.unwrap_or_default().index < *synced_index {
            return Some(self.cached(topic));
        }
        let topic = TopicInfo { namespace: request.namespace, name: request.name, ..TopicInfo::default() };
        self.apply_routes(vec![TopicRoute { topic: Some(topic), groups }], true);
        Some(remote)
    }

    /// Subscribes to the leadership of another broker group. Returns `None` if the group is unknown.
    pub fn leadership(&self, group: &str) -> Option<watch::Receiver<Leadership>> {
        self.leaders.lock().get(group).map(|known| known.leadership.subscribe())
    }

    /// Returns the name and the leader's API address of each other broker group that has a leader.
    pub fn leaders(&self) -> Vec<(String, String)> {
        let address = |known: &RegisteredGroup| Some(known.leadership.borrow().leader.clone()?.api_address);
        self.leaders
            .lock()
            .iter()
            .filter(|(name, _)| !(self.is_local)(name))
            .filter_map(|(name, known)| Some((name.clone(), address(known)?)))
            .collect()
    }

    /// Returns the names of all registered broker groups.
    pub(crate) fn broker_groups(&self) -> Vec<String> {
        self.leaders.lock().keys().cloned().collect()
    }

    /// Returns the registered data members of a broker group.
    pub(super) fn members(&self, group: &str) -> Vec<MemberStatus> {
        self.leaders.lock().get(group).map(|known| known.members.clone()).unwrap_or_default()
    }

    /// Records a member that says that it leads, until the name servers report a change.
    pub(super) fn found_leader(&self, group: &str, member: &MemberStatus, term: Term) {
        let leaders = self.leaders.lock();
        let Some(known) = leaders.get(group) else { return };
        known.leadership.send_if_modified(|current| {
            // A deposed leader claims its old term until it hears of the new one.
            let changed = term >= current.term
                && current.leader.as_ref().is_none_or(|leader| leader.api_address != member.api_address);
            if changed {
                *current = remote_leadership(term, Some(member));
            }
            current.term = current.term.max(term);
            changed
        });
    }

    /// Requests an early refresh, after a request to another group has failed.
    pub fn refresh_soon(&self) {
        self.refresh_requested.notify_one();
    }

    /// Refreshes the cache until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        if self.servers.is_empty() {
            return;
        }
        loop {
            let delay = match self.refresh().await {
                Ok(()) => {
                    if self.outage.clear() {
                        tracing::info!("name servers are reachable again");
                    }
                    REFRESH_INTERVAL
                }
                Err(reason) => {
                    if self.outage.fail(&reason) {
                        tracing::warn!(reason, "name servers are unreachable");
                    }
                    RETRY_INTERVAL
                }
            };
            self.first_refresh.cancel();
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(delay) => {}
                () = self.refresh_requested.notified() => tokio::time::sleep(MIN_REFRESH_DELAY).await,
            }
        }
    }

    async fn refresh(&self) -> Result<(), String> {
        let cluster = self.servers.get_cluster(LIST_TIMEOUT).await?;
        self.update_leaders(&cluster.groups);
        if std::mem::replace(&mut *self.source.lock(), cluster.group_uuid.clone()) != cluster.group_uuid {
            *self.synced_index.lock() = 0;
        }
        if cluster.groups.len() <= 1
            || cluster.groups.iter().all(|group| (self.is_local)(&group.broker_group))
        {
            // With only local groups, or a single group, there is no routing choice and nothing to cache.
            *self.synced_index.lock() = 0;
            self.topics.lock().clear();
            self.filled.store(true, Ordering::Release);
            return Ok(());
        }
        self.refresh_topics().await;
        Ok(())
    }

    /// Fetches the routes that changed since the last refresh, page by page. A change between two pages has a
    /// higher index than the first page, so the next refresh picks it up.
    async fn refresh_topics(&self) {
        let changed_after = *self.synced_index.lock();
        let mut start_after = String::new();
        let mut routes = Vec::new();
        let mut first: Option<(u64, bool)> = None;
        loop {
            let send = |mut client: RegistryClient<Channel>| {
                let start_after = start_after.clone();
                let request = ListTopicRoutesRequest { start_after, limit: PAGE_SIZE, changed_after };
                async move { client.list_topic_routes(request).await }
            };
            let deadline = Instant::now() + LIST_TIMEOUT;
            let Some(page) = self.servers.request(deadline, send).await else { return };
            let (_, partial) = *first.get_or_insert((page.routes_index, page.partial));
            if partial != page.partial {
                // Another name server responded, or all routes changed meanwhile. Do a full refresh next
                // time.
                *self.synced_index.lock() = 0;
                return;
            }
            let last = page.routes.last().and_then(|route| route.topic.as_ref());
            start_after = last.map(|last| format!("{}%{}", last.namespace, last.name)).unwrap_or_default();
            routes.extend(page.routes);
            if !page.more || start_after.is_empty() || routes.len() >= TOPICS_MAX {
                break;
            }
        }
        let Some((index, partial)) = first else { return };
        let mut synced_index = self.synced_index.lock();
        self.apply_routes(routes, partial);
        *synced_index = if partial { changed_after.max(index) } else { index };
        self.filled.store(true, Ordering::Release);
    }

    fn apply_routes(&self, routes: Vec<TopicRoute>, partial: bool) {
        let mut topics = self.topics.lock();
        if !partial {
            topics.clear();
        }
        for TopicRoute { topic, groups } in routes {
            let Some(topic) = topic else { continue };
            let key = (topic.namespace, topic.name);
            if groups.is_empty() {
                topics.remove(&key);
            } else if topics.len() < TOPICS_MAX || topics.contains_key(&key) {
                topics.insert(key, groups);
            } else {
                let event = format_args!("each request for topics beyond {TOPICS_MAX} asks the name servers");
                mq_node::health::Limit::CachedRoutes.reached(event);
            }
        }
    }

    fn remote_only(&self, groups: Vec<TopicRouteGroup>) -> Vec<TopicRouteGroup> {
        groups.into_iter().filter(|group| !(self.is_local)(&group.broker_group)).collect()
    }

    fn update_leaders(&self, groups: &[BrokerGroupInfo]) {
        let mut leaders = self.leaders.lock();
        leaders.retain(|name, _| groups.iter().any(|group| group.broker_group == *name));
        for group in groups {
            let member = group.members.iter().find(|member| member.node_id == group.leader_id);
            let registered = remote_leadership(Term(group.term), member);
            let known = leaders.entry(group.broker_group.clone()).or_default();
            known.members = group.data_members().cloned().collect();
            if known.registered != registered {
                known.registered = registered.clone();
                known.leadership.send_replace(registered);
            }
        }
    }
}

fn remote_leadership(term: Term, leader: Option<&MemberStatus>) -> Leadership {
    let leader = leader.map(|member| LeaderInfo {
        id: member.node_id,
        node: member.node.clone(),
        api_address: member.api_address.clone(),
        client_address: member.client_address.clone(),
    });
    Leadership { term, leader, me: false, ready: false }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    fn response_with(code: ErrorCode) -> GetClusterResponse {
        let result = Some(AdminResult { code: code as i32, ..AdminResult::default() });
        GetClusterResponse { result, ..GetClusterResponse::default() }
    }

    /// Queries two name servers, the first without a quorum. No request leaves the process.
    async fn request(second: ErrorCode) -> (Option<GetClusterResponse>, usize) {
        let addresses = vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
        let servers = NameServers::new(addresses, Arc::new(Forwarder::new("n1".to_owned(), Duration::ZERO)));
        let attempts = AtomicUsize::new(0);
        let send = |_| {
            let first = attempts.fetch_add(1, Ordering::Relaxed) == 0;
            async move {
                Ok(tonic::Response::new(response_with(if first {
                    ErrorCode::HaNotAvailable
                } else {
                    second
                })))
            }
        };
        let response = servers.request(Instant::now() + Duration::from_secs(5), send).await;
        (response, attempts.load(Ordering::Relaxed))
    }

    #[tokio::test]
    async fn fails_over_to_discovered_name_servers() {
        let addresses = vec!["127.0.0.1:1".to_owned()];
        let servers = NameServers::new(addresses, Arc::new(Forwarder::new("n1".to_owned(), Duration::ZERO)));
        let named = |names: &[&str]| GetClusterResponse {
            name_servers: names.iter().map(|name| (*name).to_owned()).collect(),
            ..response_with(ErrorCode::Ok)
        };
        let first = named(&["127.0.0.1:1", "127.0.0.1:2"]);
        let respond = |response: GetClusterResponse| {
            move |_| std::future::ready(Ok(tonic::Response::new(response.clone())))
        };
        let deadline = Instant::now() + Duration::from_secs(5);
        assert_eq!(servers.request(deadline, respond(first.clone())).await, Some(first));
        let attempts = AtomicUsize::new(0);
        let second_responds = |_| {
            let down = attempts.fetch_add(1, Ordering::Relaxed) == 0;
            let response =
                if down { Err(tonic::Status::unavailable("gone")) } else { Ok(named(&["127.0.0.1:2"])) };
            std::future::ready(response.map(tonic::Response::new))
        };
        assert!(servers.request(deadline, second_responds).await.is_some(), "the discovered server responds");
        let known = servers.addresses.all();
        assert_eq!(*known, ["127.0.0.1:1", "127.0.0.1:2"]);
    }

    #[test]
    fn adopts_only_name_servers_of_the_same_cluster() {
        let list = |ports: &[u16]| Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}")));
        let servers = NameServers::new(list(&[1]), Arc::new(Forwarder::new("b1".to_owned(), Duration::ZERO)));
        let routes = Routes::new(Arc::new(servers), Box::new(|_| false));
        routes.adopt_name_servers(&list(&[2, 3]));
        assert_eq!(*routes.servers.addresses.all(), list(&[1]));
        routes.adopt_name_servers(&list(&[1, 4]));
        routes.adopt_name_servers(&list(&[1, 5]));
        routes.adopt_name_servers(&list(&[1]));
        assert_eq!(*routes.servers.addresses.all(), list(&[1, 5, 4]), "an outdated list removes nothing");
    }

    #[test]
    fn partial_updates_merge_and_full_updates_replace() {
        let servers = NameServers::new(Vec::new(), Arc::new(Forwarder::new("n1".to_owned(), Duration::ZERO)));
        let routes = Routes::new(Arc::new(servers), Box::new(|name| name == "own"));
        let route = |name: &str, groups: &[&str]| TopicRoute {
            topic: Some(TopicInfo { name: name.into(), ..Default::default() }),
            groups: groups
                .iter()
                .map(|group| TopicRouteGroup { broker_group: (*group).into(), ..Default::default() })
                .collect(),
        };
        let known = |name: &str| {
            let topic = Resource { name: name.into(), ..Resource::default() };
            routes.cached(&topic).len()
        };
        routes.apply_routes(
            vec![route("a", &["x", "own"]), route("b", &["x"]), route("mine", &["own"])],
            false,
        );
        assert_eq!([known("a"), known("b"), known("mine")], [1, 1, 0]);
        routes.apply_routes(vec![route("b", &[]), route("c", &["x", "y"])], true);
        assert_eq!([known("a"), known("b"), known("c")], [1, 0, 2]);
        routes.apply_routes(vec![route("c", &["x"])], false);
        assert_eq!([known("a"), known("c")], [0, 1], "a full update replaces the cache");
    }

    #[tokio::test]
    async fn skips_name_servers_without_quorum() {
        let (response, attempts) = request(ErrorCode::Ok).await;
        assert_eq!((response, attempts), (Some(response_with(ErrorCode::Ok)), 2));
        assert_eq!(request(ErrorCode::HaNotAvailable).await, (None, 2));
    }
}
