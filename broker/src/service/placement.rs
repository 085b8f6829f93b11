//! Finds the copies of a topic and the broker group that each message group belongs to.
//!
//! Invariant: the owner of a message group depends only on the topic's placement, never on which copies are reachable
//! or writable. The node that receives a send may guess from stale routes, because the leader checks the result.
//!
//! A topic without a stored placement is spread over all of its copies.

use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::{FuturesOrdered, StreamExt as _};
use mq_protocol::cluster::{
    ListTopicsRequest, ListTopicsResponse, QueueOffsetsRequest, QueueOffsetsResponse, TopicInfo,
    TopicRouteGroup,
};
use mq_protocol::message::properties::name;
use mq_protocol::placement::rank;
use mq_protocol::topic_type::takes_fifo;
use mq_store::Term;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::{ClusterView, lookup_time};
use crate::cluster::registration::listed_topic;
use crate::group::BrokerGroup;
use crate::model::{
    BrokerError, ClientInfo, Error, ErrorCode, Message, Outcome, RequestContext, Resource, Result, Route,
    SendRequest, property,
};
use crate::state::Topic;

/// How long a local follower may take to catch up with its leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
const DELETION_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
const RETENTION_LOOKUP_TIMEOUT: Duration = Duration::from_millis(900);
const CONFIRMED_MAX: usize = 100_000;

/// The broker groups of the topics without a placement whose copies were all found once, by broker group, id and
/// incarnation. An entry holds for one term, because another leader may have moved message groups since.
pub(super) type ConfirmedTopics = Mutex<FxHashMap<(String, u32, u32), (Term, Vec<String>)>>;

pub(super) fn message_group(message: &Message) -> Option<&str> {
    // A remoting producer chooses the broker group and the queue itself.
    property(message, name::SHARDING_KEY).filter(|_| message.remoting.is_none())
}

fn highest<'a>(mut names: impl ExactSizeIterator<Item = &'a String>, key: &str) -> Option<&'a str> {
    let name = if names.len() == 1 { names.next() } else { names.max_by_key(|name| rank(name, key)) };
    name.map(String::as_str)
}

/// Returns the broker groups over which the topic's message groups are spread.
pub(super) fn effective(copies: &[Route]) -> Vec<String> {
    mq_protocol::placement::effective(copies.iter().map(|copy| (&*copy.broker_group, &*copy.placement)))
}

/// Returns the broker group of a message group. Copies disagree while their placement is being replaced; one that
/// claims the message group then wins, since no other would accept it.
pub(super) fn owner<'a>(copies: &'a [Route], message_group: &str) -> Option<&'a str> {
    let Some(placement) = copies.iter().map(|copy| &copy.placement[..]).find(|stored| !stored.is_empty())
    else {
        return highest(copies.iter().map(|copy| &copy.broker_group), message_group);
    };
    let owner = |placement: &'a [String]| highest(placement.iter(), message_group);
    if copies.iter().all(|copy| copy.placement == placement) {
        return owner(placement);
    }
    let claim = |copy: &'a Route| owner(&copy.placement).filter(|owner| *owner == copy.broker_group);
    copies.iter().find_map(claim).or_else(|| owner(placement))
}

/// Returns a retryable error for a send that was not stored. Clients refresh their routes on its code.
pub(super) fn retry_later(message: String) -> Error {
    Error { outcome: Outcome::NotApplied, ..Error::new(ErrorCode::HaNotAvailable, message) }
}

impl ClusterView {
    /// Returns the copies of a topic from local state and the route cache, ordered by broker group. They include those
    /// in groups that are down. Only a remote copy that is not lost has a leader address.
    pub(super) fn copies(&self, topic: &Resource) -> Vec<Route> {
        self.with_local_copies(topic, self.routes.cached(topic))
    }

    pub(super) fn with_local_copies(&self, topic: &Resource, remote: Vec<TopicRouteGroup>) -> Vec<Route> {
        // A group that has stopped here counts by its last state until the route cache has it.
        let local = self
            .groups
            .iter()
            .filter(|group| !group.has_stopped() || !self.routes.has_routes_for(&group.name));
        let local = local.filter_map(|group| {
            let known = group.topic(&topic.namespace, &topic.name)?;
            Some(Route {
                broker_group: group.name.clone(),
                queues: group.open().ok()?.view.routed_queues(&known),
                permission: known.permission & group.permission(),
                topic_type: known.message_type,
                write_queues: known.write_queues,
                placement: known.placement.clone(),
                ..Route::default()
            })
        });
        let remote = remote.into_iter().map(|group| Route {
            broker_group: group.broker_group,
            leader: if group.lost { String::new() } else { group.leader_client_address },
            followers: Vec::new(),
            queues: group.queues,
            permission: group.permission,
            topic_type: group.message_type,
            write_queues: group.write_queues,
            placement: group.placement,
        });
        let mut copies: Vec<_> = local.chain(remote).collect();
        // The sort is stable, so local state takes precedence over the cache.
        copies.sort_by(|a, b| a.broker_group.cmp(&b.broker_group));
        copies.dedup_by(|a, b| a.broker_group == b.broker_group);
        copies
    }

    /// Brings local followers and the cached routes of a topic up to date. Returns false if [`Self::copies`] may still
    /// miss a whole broker group.
    pub(super) async fn sync_copies(&self, topic: &Resource, deadline: Instant) -> bool {
        let catch_up_by = deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
        let local: Vec<_> = self
            .groups
            .iter()
            .filter(|group| !group.is_retired())
            .map(|group| self.catch_up(group, topic, catch_up_by))
            .collect();
        let (local, remote) = tokio::join!(join_all(local), self.routes.try_look_up(topic, deadline));
        if self.routes.has_name_servers() {
            return remote.is_some() || self.routes.is_filled();
        }
        !local.contains(&false) && self.groups.absent().next().is_none()
    }

    /// Returns whether the local state of `group` tells if it has the topic.
    async fn catch_up(&self, group: &BrokerGroup, topic: &Resource, deadline: Instant) -> bool {
        group.leads()
            || (!self.availability.is_down(&group.name) && group.read_barrier(deadline).await.is_ok())
            || self.groups.is_caught_up(&group.name)
            || group.topic(&topic.namespace, &topic.name).is_some()
    }

    /// On the leader of `group`, rejects a send that contains a message group of another broker group.
    pub(super) async fn check_message_groups(
        &self,
        group: &str,
        topic: &Topic,
        request: &SendRequest,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        if !takes_fifo(topic.message_type) || request.messages.iter().all(|one| message_group(one).is_none())
        {
            return Ok(());
        }
        let mut placement = &topic.placement;
        let derived;
        if placement.is_empty() {
            derived = Box::pin(self.derive_placement(group, topic, &request.topic, term, deadline)).await?;
            placement = &derived;
        }
        for key in request.messages.iter().filter_map(message_group) {
            if let Some(owner) = highest(placement.iter(), key).filter(|owner| *owner != group) {
                self.routes.refresh_soon();
                return Err(retry_later(format!(
                    "message group {key:?} of topic {:?} belongs to broker group {owner:?}, not {group:?}",
                    topic.name
                )));
            }
        }
        Ok(())
    }

    /// Returns the broker groups that have a topic without a stored placement.
    async fn derive_placement(
        &self,
        group: &str,
        topic: &Topic,
        name: &Resource,
        term: Term,
        deadline: Instant,
    ) -> Result<Vec<String>> {
        let key = (group.to_owned(), topic.id, topic.incarnation);
        let confirmed =
            self.confirmed.lock().get(&key).filter(|(of, _)| *of == term).map(|(_, groups)| groups.clone());
        if confirmed.is_none() && !self.sync_copies(name, deadline).await {
            return Err(retry_later(format!(
                "FIFO topic {:?} has no stored placement, and this broker cannot find out yet which broker groups \
                 have it",
                topic.name
            )));
        }
        let mut placement = effective(&self.copies(name));
        // The routes also lack a broker group that was forgotten or is registering again, and it keeps its message groups.
        for known in confirmed.iter().flatten() {
            if !placement.contains(known) && !self.confirms_deletion(known, name, deadline).await {
                placement.push(known.clone());
            }
        }
        placement.sort();
        if confirmed.as_ref() != Some(&placement) {
            let mut all = self.confirmed.lock();
            if all.len() >= CONFIRMED_MAX {
                all.clear();
            }
            all.insert(key, (term, placement.clone()));
        }
        Ok(placement)
    }

    /// Returns the retention that a new copy in `own` takes from an existing one. Routes do not carry it, so this asks
    /// the leaders of the copies, and finds nothing unless one responds.
    pub(super) async fn retention_elsewhere(
        &self,
        own: &str,
        topic: &Resource,
        deadline: Instant,
    ) -> Option<u64> {
        let mut others = self.copies(topic);
        others.retain(|copy| copy.broker_group != own && !self.availability.is_down(&copy.broker_group));
        others.sort_by_key(|copy| (takes_fifo(copy.topic_type), copy.permission));
        let requests = others.into_iter().rev().map(|copy| self.copy_in(copy.broker_group, topic, deadline));
        let mut responses = FuturesOrdered::from_iter(requests);
        while let Some(response) = responses.next().await {
            if let Some(copy) = response {
                return copy.own_retention_s();
            }
        }
        None
    }

    /// Reads a topic from the leader of a broker group.
    async fn copy_in(&self, group: String, topic: &Resource, deadline: Instant) -> Option<TopicInfo> {
        let target = self.named_target(&group).ok()?;
        let timeout = RETENTION_LOOKUP_TIMEOUT.min(lookup_time(deadline));
        let cx = RequestContext::new(ClientInfo::default(), Some(timeout));
        let Resource { namespace, name } = topic.clone();
        let request = ListTopicsRequest { group, namespace, name, ..Default::default() };
        let deadline = cx.respond_by();
        let response = self.on_leader(&cx, &target, &request, |broker, _| async move {
            broker.read_barrier(deadline).await?;
            let view = &broker.open()?.view;
            let copy = view.topic(&topic.namespace, &topic.name).map(|known| listed_topic(view, &known));
            Ok(ListTopicsResponse { topics: Vec::from_iter(copy), ..Default::default() })
        });
        let listed = response.await.ok()?.topics;
        listed.into_iter().find(|copy| copy.namespace == topic.namespace && copy.name == topic.name)
    }

    /// Returns whether the leader of `group` responds that it does not have the topic.
    async fn confirms_deletion(&self, group: &str, topic: &Resource, deadline: Instant) -> bool {
        let Ok(target) = self.named_target(group) else { return false };
        if target.leadership().borrow().leader.is_none() || self.availability.is_down(group) {
            return false;
        }
        let timeout = DELETION_CHECK_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let cx = RequestContext::new(ClientInfo::default(), Some(timeout));
        let Resource { namespace, name } = topic.clone();
        let request = QueueOffsetsRequest { group: group.to_owned(), namespace, topic: name, local: false };
        let deadline = cx.respond_by();
        let response = self.on_leader(&cx, &target, &request, |broker, _| async move {
            broker.read_barrier(deadline).await?;
            let unknown = || BrokerError::UnknownTopic { topic: topic.name.clone() };
            broker.topic(&topic.namespace, &topic.name).ok_or_else(unknown)?;
            Ok(QueueOffsetsResponse::default())
        });
        response.await.is_err_and(|error| error.code == ErrorCode::TopicNotFound)
    }
}
