//! Caches topic routes: the broker groups and queues of each topic.
//!
//! A route older than [`ROUTE_TTL`] is refreshed in the background. Leader changes do not invalidate routes,
//! because [`BrokerGroup`] tracks the leader; moving a topic does.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mq_protocol::{placement, v2};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::broker_group::{BrokerGroup, Leader, Member};
use crate::core::{Core, RpcError, address_of};
use crate::error::Cause;
use crate::response::code;

/// A route older than this is refreshed when it is used.
pub(crate) const ROUTE_TTL: Duration = Duration::from_secs(5);
/// Timeout of a query to one node.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between rounds over all addresses.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of cached routes. The cache is cleared when it is full.
const TOPICS_MAX: usize = 10_000;
/// Maximum number of cached broker groups.
const GROUPS_MAX: usize = 1_024;

/// A server's response to a route query.
#[derive(Debug)]
pub(crate) struct RouteResponse {
    pub(crate) queues: Vec<v2::MessageQueue>,
    /// The broker groups over which message groups are spread. Empty means all.
    pub(crate) placement: Vec<String>,
}

/// The broker groups of one topic, in the order returned by the server.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) groups: Vec<RouteGroup>,
    /// When the query started.
    fetched: Instant,
    /// Round-robin counter.
    cursor: AtomicUsize,
    /// When a refresh was last attempted, or `None` while one is running in the background.
    refreshed: Mutex<Option<Instant>>,
}

#[derive(Debug)]
pub(crate) struct RouteGroup {
    pub(crate) group: Arc<BrokerGroup>,
    /// Ids of the writable queues.
    pub(crate) writable: Vec<i32>,
    pub(crate) readable: bool,
    /// Whether message groups are placed here.
    placed: bool,
}

impl Route {
    fn new(groups: Vec<RouteGroup>, fetched: Instant) -> Self {
        Self { groups, fetched, cursor: 0.into(), refreshed: Mutex::new(Some(Instant::now())) }
    }

    /// Selects a writable queue, round-robin over the usable broker groups and then over their queues.
    pub(crate) fn next_writable(
        &self,
        usable: impl Fn(&BrokerGroup) -> bool,
    ) -> Option<(&Arc<BrokerGroup>, i32)> {
        let writable: Vec<_> =
            self.groups.iter().filter(|known| !known.writable.is_empty() && usable(&known.group)).collect();
        if writable.is_empty() {
            return None;
        }
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed);
        let group = writable[cursor % writable.len()];
        let queue = group.writable.get((cursor / writable.len()) % group.writable.len())?;
        Some((&group.group, *queue))
    }

    /// Selects a writable queue of one broker group, or -1 if it has none.
    pub(crate) fn next_queue(&self, broker_group: &str) -> i32 {
        self.next_writable(|group| group.name == broker_group).map_or(-1, |(_, queue)| queue)
    }

    /// Returns the other writable broker groups, starting with the one after `broker_group`.
    pub(crate) fn writable_after(&self, broker_group: &str) -> impl Iterator<Item = &Arc<BrokerGroup>> {
        let index = self.groups.iter().position(|known| known.group.name == broker_group);
        let (before, rest) = self.groups.split_at(index.unwrap_or(self.groups.len()));
        rest.iter().skip(1).chain(before).filter(|known| !known.writable.is_empty()).map(|known| &known.group)
    }

    /// Returns the broker group of a message group, whether or not it is writable or available.
    pub(crate) fn placed(&self, message_group: &str) -> Option<&Arc<BrokerGroup>> {
        let placed = self.groups.iter().filter(|known| known.placed).map(|known| &known.group);
        placed.max_by_key(|group| placement::rank(&group.name, message_group))
    }

    /// Returns the queue that the brokers choose for a message group, or -1 if the route has no writable queue there.
    pub(crate) fn queue_of(&self, broker_group: &str, message_group: &str) -> i32 {
        let known = self.groups.iter().find(|known| known.group.name == broker_group);
        let count =
            known.and_then(|known| u32::try_from(known.writable.len()).ok()).filter(|count| *count > 0);
        count
            .and_then(|count| placement::queue_of_message_group(message_group, count).try_into().ok())
            .unwrap_or(-1)
    }

    pub(crate) fn readable(&self) -> impl Iterator<Item = &Arc<BrokerGroup>> {
        self.groups.iter().filter(|group| group.readable).map(|group| &group.group)
    }
}

type TopicKey = (String, String);

#[derive(Debug, Default)]
pub(crate) struct Routes {
    topics: Mutex<HashMap<TopicKey, Arc<Route>>>,
    groups: Mutex<HashMap<String, Arc<BrokerGroup>>>,
    /// Locked while fetching, so that all waiters share one query.
    fetch_lock: tokio::sync::Mutex<()>,
}

impl Routes {
    fn cached(&self, topic: &v2::Resource) -> Option<Arc<Route>> {
        self.topics.lock().get(&key(topic)).cloned()
    }

    pub(crate) fn forget(&self, topic: &v2::Resource) {
        self.topics.lock().remove(&key(topic));
    }

    pub(crate) fn group(&self, name: &str) -> Arc<BrokerGroup> {
        let mut groups = self.groups.lock();
        if let Some(group) = groups.get(name) {
            return Arc::clone(group);
        }
        if groups.len() >= GROUPS_MAX {
            groups.clear();
        }
        let group = Arc::new(BrokerGroup::new(name));
        groups.insert(name.to_owned(), Arc::clone(&group));
        group
    }

    /// Returns the client address of each known member, with one of its broker groups.
    fn members(&self) -> HashMap<String, String> {
        let groups: Vec<_> = self.groups.lock().values().cloned().collect();
        let mut members = HashMap::new();
        for group in groups {
            members.extend(
                group.members().into_iter().map(|member| (member.client_address, group.name.clone())),
            );
        }
        members
    }
}

fn key(topic: &v2::Resource) -> TopicKey {
    (topic.resource_namespace.clone(), topic.name.clone())
}

impl Core {
    /// Returns a topic's route from the cache, or queries the servers until the deadline.
    pub(crate) async fn route(
        self: &Arc<Self>,
        topic: &v2::Resource,
        deadline: Instant,
    ) -> Result<Arc<Route>, Cause> {
        match self.cached_route(topic, ROUTE_TTL) {
            Some(route) => Ok(route),
            // Boxed, to keep the future of every request small.
            None => Box::pin(self.first_route(topic, deadline)).await,
        }
    }

    async fn first_route(&self, topic: &v2::Resource, deadline: Instant) -> Result<Arc<Route>, Cause> {
        let mut last_error = Cause::Deadline { after: deadline.saturating_duration_since(Instant::now()) };
        while Instant::now() < deadline {
            let fetch = async {
                let _guard = self.routes.fetch_lock.lock().await;
                match self.routes.cached(topic) {
                    Some(route) => Ok(Ok(route)),
                    None => self.fetch(topic).await,
                }
            };
            match tokio::time::timeout_at(deadline, fetch).await {
                Ok(Ok(response)) => return response,
                Ok(Err(cause)) => last_error = cause,
                Err(_) => break,
            }
            tokio::time::sleep_until(deadline.min(Instant::now() + RETRY_INTERVAL)).await;
        }
        Err(Cause::NoRoute { topic: topic.name.clone(), reason: last_error.to_string() })
    }

    /// Returns the cached route, and refreshes it in the background if it is older than `age_max`.
    pub(crate) fn cached_route(
        self: &Arc<Self>,
        topic: &v2::Resource,
        age_max: Duration,
    ) -> Option<Arc<Route>> {
        let route = self.routes.cached(topic)?;
        let due = route.refreshed.lock().take_if(|refreshed| refreshed.elapsed() >= age_max);
        if let Some(refreshed) = due {
            let (core, topic, route) = (Arc::clone(self), topic.clone(), Arc::clone(&route));
            crate::spawn("route-refresh", async move {
                let attempted = core.refresh_route(&topic).await;
                *route.refreshed.lock() = Some(if attempted { Instant::now() } else { refreshed });
            });
        }
        Some(route)
    }

    /// Returns a route that was queried after `since`, or `None` if the query fails.
    pub(crate) async fn route_newer_than(
        &self,
        topic: &v2::Resource,
        since: Instant,
        deadline: Instant,
    ) -> Option<Arc<Route>> {
        let fetch = async {
            let _guard = self.routes.fetch_lock.lock().await;
            match self.routes.cached(topic) {
                Some(route) if route.fetched > since => Some(route),
                _ => self.fetch(topic).await.ok()?.ok(),
            }
        };
        tokio::time::timeout_at(deadline, fetch).await.ok()?
    }

    /// Refreshes a route. Returns `false` without trying if a fetch is already running.
    pub(crate) async fn refresh_route(&self, topic: &v2::Resource) -> bool {
        let Ok(_guard) = self.routes.fetch_lock.try_lock() else { return false };
        // On failure, the old route stays in use; the next request reports any error.
        let _ = self.fetch(topic).await;
        true
    }

    /// Queries each address at most once. The outer error is retryable; the inner one is a rejection.
    async fn fetch(&self, topic: &v2::Resource) -> Result<Result<Arc<Route>, Cause>, Cause> {
        let (started, name_servers) = (Instant::now(), self.name_servers());
        let addresses: Vec<String> = name_servers.iter().chain(&self.brokers).cloned().collect();
        let query = |address| self.query_route(address, topic, READ_TIMEOUT);
        let (queues, cluster) =
            tokio::join!(self.first_success(&addresses, query), self.cluster(READ_TIMEOUT));
        for (name, probe) in cluster {
            let group = self.routes.group(&name);
            group.set_members(probe.members);
            if let Some(leader) = probe.leader {
                group.update_leader(&leader, probe.from_leader);
            }
        }
        let first = addresses.first().map_or("", String::as_str);
        let result = match queues.map_err(|error| error.cause(first))? {
            Err(cause)
                if cause.code() == Some(code::TOPIC_NOT_FOUND)
                    && (self.brokers.len() > 1 || !name_servers.is_empty()) =>
            {
                self.route_from_any_broker(topic).await.map_err(|_| cause)
            }
            // Without credentials no leader can be found, so the cached route would only hide the reason.
            Err(cause) if cause.is_unauthenticated() => {
                self.routes.forget(topic);
                Err(cause)
            }
            result => result,
        };
        Ok(result.map(|response| self.cache_route(topic, &response, started)))
    }

    /// Asks the brokers until one has the topic. They know a new topic before the name servers do, and without name
    /// servers each knows only the topics of its own broker groups.
    async fn route_from_any_broker(&self, topic: &v2::Resource) -> Result<RouteResponse, RpcError> {
        let mut members = if self.name_servers().is_empty() { HashMap::new() } else { self.routes.members() };
        members.retain(|address, _| !self.brokers.contains(address));
        let addresses: Vec<String> = self.brokers.iter().chain(members.keys()).cloned().collect();
        self.first_success(&addresses, |address| self.require_route(address, members.get(address), topic))
            .await
    }

    /// Like [`Self::query_route`], but treats a rejection as a reason to try the next node. `advertised_by` is the broker
    /// group that reported `address`, unless it is a configured one.
    async fn require_route(
        &self,
        address: &str,
        advertised_by: Option<&String>,
        topic: &v2::Resource,
    ) -> Result<RouteResponse, RpcError> {
        if let Some(group) = advertised_by.filter(|_| !self.brokers.is_empty()) {
            let target = self.access.client_port(group, address);
            self.require_reachable(&target).await.map_err(RpcError::NotSent)?;
        }
        let result = self.query_route(address, topic, READ_TIMEOUT).await?;
        result.map_err(RpcError::NoResponse)
    }

    fn cache_route(&self, topic: &v2::Resource, response: &RouteResponse, fetched: Instant) -> Arc<Route> {
        let RouteResponse { queues, placement } = response;
        let mut groups: Vec<RouteGroup> = Vec::new();
        for queue in queues {
            let Some(broker) = &queue.broker else { continue };
            let permission = queue.permission();
            let writable = matches!(permission, v2::Permission::Write | v2::Permission::ReadWrite);
            let readable = matches!(permission, v2::Permission::Read | v2::Permission::ReadWrite);
            if !groups.iter().any(|known| known.group.name == broker.name) {
                let group = self.routes.group(&broker.name);
                group.set_topic(topic.clone());
                self.seed_leader(&group, broker);
                let placed = placement.is_empty() || placement.contains(&broker.name);
                groups.push(RouteGroup { group, writable: Vec::new(), readable: false, placed });
            }
            let known = groups.iter_mut().find(|known| known.group.name == broker.name);
            if let Some(known) = known {
                known.readable |= readable;
                if writable {
                    known.writable.push(queue.id);
                }
            }
        }
        // A broker group that is missing from the route keeps its message groups.
        for name in placement.iter().take(GROUPS_MAX) {
            if !groups.iter().any(|known| known.group.name == *name) {
                let group = self.routes.group(name);
                groups.push(RouteGroup { group, writable: Vec::new(), readable: false, placed: true });
            }
        }
        let route = Arc::new(Route::new(groups, fetched));
        let mut topics = self.routes.topics.lock();
        if topics.len() >= TOPICS_MAX {
            topics.clear();
        }
        topics.insert(key(topic), Arc::clone(&route));
        route
    }

    fn seed_leader(&self, group: &BrokerGroup, broker: &v2::Broker) {
        let Some(address) = address_of(broker) else { return };
        if group.members().is_empty() {
            let mut known: Vec<&String> = self.brokers.iter().collect();
            if !known.contains(&&address) {
                known.push(&address);
            }
            let member =
                |address: &&String| Member { client_address: (*address).clone(), api_address: String::new() };
            group.set_members(known.iter().map(member).collect());
        }
        // A route carries no term, so it must not override a reachable leader reported by a member.
        let unreachable =
            |leader: Leader| self.access.has_failed(&self.access.client_port(&group.name, &leader.address));
        if group.leader().is_none_or(unreachable) {
            group.update_leader(&Leader { address, term: 0 }, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(groups: &[(&str, &[i32])]) -> Route {
        let group = |(name, writable): &(&str, &[i32])| RouteGroup {
            group: Arc::new(BrokerGroup::new(name)),
            writable: writable.to_vec(),
            readable: true,
            placed: true,
        };
        Route::new(groups.iter().map(group).collect(), Instant::now())
    }

    #[test]
    fn writable_queues_are_selected_round_robin() {
        let route = route(&[("a", &[0, 1]), ("read-only", &[]), ("b", &[0, 1, 2])]);
        let next = || {
            route.next_writable(|_| true).map(|(group, queue)| (group.name.clone(), queue)).expect("writable")
        };
        let picks: Vec<_> = (0..12).map(|_| next()).collect();
        for (name, queues) in [("a", 2), ("b", 3)] {
            let times = |queue| picks.iter().filter(|cursor| **cursor == (name.to_owned(), queue)).count();
            assert!((0..queues).all(|queue| times(queue) == 6 / usize::try_from(queues).expect("small")));
        }
    }

    #[test]
    fn a_route_without_a_writable_queue_has_none() {
        assert!(route(&[("a", &[])]).next_writable(|_| true).is_none());
        assert!(route(&[]).next_writable(|_| true).is_none());
    }
}
