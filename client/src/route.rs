//! Caches topic routes: the broker groups and queues of each topic.
//!
//! A route older than [`ROUTE_TTL`] is refreshed in the background. Leader changes do not invalidate routes,
//! because [`BrokerGroup`] tracks the leader; moving a topic does.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use mq_protocol::{placement, v2};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::broker_group::{BrokerGroup, Leader, Member};
use crate::core::{Core, RpcError, address_of};
use crate::error::Cause;
use crate::response::code;

/// A route older than this is refreshed when it is used.
const ROUTE_TTL: Duration = Duration::from_secs(30);
/// Timeout of a query to one node.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between rounds over all addresses.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of cached routes. The cache is cleared when it is full.
const TOPICS_MAX: usize = 10_000;
/// Maximum number of cached broker groups.
const GROUPS_MAX: usize = 1_024;

/// The broker groups of one topic, in the order returned by the server.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) groups: Vec<RouteGroup>,
    fetched: Instant,
    /// Round-robin counter.
    cursor: AtomicUsize,
    refreshing: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct RouteGroup {
    pub(crate) group: Arc<BrokerGroup>,
    /// Ids of the writable queues.
    pub(crate) writable: Vec<i32>,
    pub(crate) readable: bool,
}

impl Route {
    fn new(groups: Vec<RouteGroup>) -> Self {
        Self { groups, fetched: Instant::now(), cursor: 0.into(), refreshing: false.into() }
    }

    /// Selects a writable queue, round-robin over the broker groups and then over their queues.
    pub(crate) fn next_writable(&self) -> Option<(&Arc<BrokerGroup>, i32)> {
        let writable: Vec<_> = self.groups.iter().filter(|group| !group.writable.is_empty()).collect();
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed);
        let group = writable.get(cursor.checked_rem(writable.len())?)?;
        let queue = group.writable.get((cursor / writable.len()) % group.writable.len())?;
        Some((&group.group, *queue))
    }

    /// Selects the queue for a message group, using the same hash as the brokers.
    pub(crate) fn queue_for_group(&self, message_group: &str) -> Option<(&Arc<BrokerGroup>, i32)> {
        let writable = self.groups.iter().filter(|group| !group.writable.is_empty());
        let group = writable.max_by_key(|group| placement::rank(&group.group.name, message_group))?;
        let queue = placement::queue_of_message_group(message_group, group.writable.len().try_into().ok()?);
        Some((&group.group, queue.try_into().ok()?))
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

    fn members(&self) -> Vec<String> {
        let groups: Vec<_> = self.groups.lock().values().cloned().collect();
        groups.iter().flat_map(|group| group.members()).map(|member| member.client_address).collect()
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
        if let Some(route) = self.routes.cached(topic) {
            if route.fetched.elapsed() >= ROUTE_TTL && !route.refreshing.swap(true, Ordering::Relaxed) {
                let (core, topic) = (Arc::clone(self), topic.clone());
                crate::spawn("route-refresh", async move { core.refresh_route(&topic).await });
            }
            return Ok(route);
        }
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

    /// Refreshes a route unless a fetch is already running.
    pub(crate) async fn refresh_route(&self, topic: &v2::Resource) {
        if let Ok(_guard) = self.routes.fetch_lock.try_lock() {
            // On failure, the old route stays in use; the next request reports any error.
            let _ = self.fetch(topic).await;
        }
        if let Some(route) = self.routes.cached(topic) {
            route.refreshing.store(false, Ordering::Relaxed);
        }
    }

    /// Queries each address at most once. The outer error is retryable; the inner one is a rejection.
    async fn fetch(&self, topic: &v2::Resource) -> Result<Result<Arc<Route>, Cause>, Cause> {
        let addresses: Vec<String> = self.name_servers().iter().chain(&self.brokers).cloned().collect();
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
            // Brokers know a new topic before the name servers do.
            Err(cause) if cause.code() == Some(code::TOPIC_NOT_FOUND) => {
                let members = self.routes.members();
                match self.first_success(&members, |address| self.require_route(address, topic)).await {
                    Ok(queues) => Ok(queues),
                    Err(_) => Err(cause),
                }
            }
            result => result,
        };
        Ok(result.map(|queues| self.cache_route(topic, &queues)))
    }

    /// Like [`Self::query_route`], but treats a rejection as a reason to try the next node.
    async fn require_route(
        &self,
        address: &str,
        topic: &v2::Resource,
    ) -> Result<Vec<v2::MessageQueue>, RpcError> {
        let result = self.query_route(address, topic, READ_TIMEOUT).await?;
        result.map_err(RpcError::NoResponse)
    }

    fn cache_route(&self, topic: &v2::Resource, queues: &[v2::MessageQueue]) -> Arc<Route> {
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
                groups.push(RouteGroup { group, writable: Vec::new(), readable: false });
            }
            let known = groups.iter_mut().find(|known| known.group.name == broker.name);
            if let Some(known) = known {
                known.readable |= readable;
                if writable {
                    known.writable.push(queue.id);
                }
            }
        }
        let route = Arc::new(Route::new(groups));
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
        // A route carries no term, so it must not override a leader reported by a member.
        if group.leader().is_none() {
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
        };
        Route::new(groups.iter().map(group).collect())
    }

    #[test]
    fn writable_queues_are_selected_round_robin() {
        let route = route(&[("a", &[0, 1]), ("read-only", &[]), ("b", &[0, 1, 2])]);
        let next =
            || route.next_writable().map(|(group, queue)| (group.name.clone(), queue)).expect("writable");
        let picks: Vec<_> = (0..12).map(|_| next()).collect();
        for (name, queues) in [("a", 2), ("b", 3)] {
            let times = |queue| picks.iter().filter(|cursor| **cursor == (name.to_owned(), queue)).count();
            assert!((0..queues).all(|queue| times(queue) == 6 / usize::try_from(queues).expect("small")));
        }
    }

    #[test]
    fn a_route_without_a_writable_queue_has_none() {
        assert!(route(&[("a", &[])]).next_writable().is_none());
        assert!(route(&[]).next_writable().is_none());
    }
}
