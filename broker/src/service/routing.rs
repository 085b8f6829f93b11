//! Finds the broker group that serves a request, and the routes of a topic.

pub(super) mod local;

use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt as _;
use mq_protocol::topic_type::takes_fifo;
use mq_raft::Leadership;
use mq_store::Term;
use tokio::sync::watch;

use super::{BrokerService, ClusterView, placement, serve, validate};
use crate::cluster::forward::Operation;
use crate::group::{BrokerGroup, Lookup};
use crate::model::{
    BrokerError, ErrorCode, Forwarding, InvalidRequest, MessageType, RequestContext, Resource, Result, Route,
    RouteRequest,
};
use crate::state::WRITE;

/// The broker group that serves a request.
#[derive(Debug)]
pub(super) enum Target {
    /// This process has a member of the group.
    Local(Arc<BrokerGroup>),
    /// Only the group's leader is known, from the name servers.
    Remote(watch::Receiver<Leadership>),
}

impl Target {
    pub(super) fn leadership(&self) -> watch::Receiver<Leadership> {
        match self {
            Self::Local(group) => group.leadership(),
            Self::Remote(leadership) => leadership.clone(),
        }
    }
}

const NO_LEADER: BrokerError = BrokerError::NotLeader { leader: None };

impl ClusterView {
    /// Returns the named broker group, else one that has the topic, else one that can tell whether it exists.
    pub(super) async fn topic_target(
        &self,
        cx: &RequestContext,
        topic: &Resource,
        broker_group: Option<&str>,
    ) -> Result<Target> {
        if let Some(name) = broker_group {
            // There is no fallback: offsets and sequence numbers mean nothing in another group.
            return self.named_target(name);
        }
        let is_up = |name: &str| !self.availability.is_down(name);
        let local = self.groups.with_topic(&topic.namespace, &topic.name);
        if let Some(group) = local.filter(|group| is_up(&group.name)) {
            return Ok(Target::Local(Arc::clone(group)));
        }
        let mut copies = self.copies(topic);
        let mut registered = None;
        if copies.is_empty() {
            registered = Box::pin(self.routes.try_look_up(topic, cx.respond_by())).await;
            copies = self.with_local_copies(topic, registered.clone().unwrap_or_default());
        }
        if let Some(copy) = copies.iter().find(|copy| is_up(&copy.broker_group)).or(copies.first()) {
            return self.named_target(&copy.broker_group);
        }
        if registered.is_none() && self.may_miss_topics() {
            return Err(NO_LEADER.into());
        }
        let fallback = self.groups.fallback().into_iter().chain(self.groups.serving());
        let fallback = fallback.min_by_key(|group| !is_up(&group.name));
        Ok(Target::Local(Arc::clone(fallback.ok_or(NO_LEADER)?)))
    }

    /// Returns whether a topic may exist in a broker group that neither local state nor the route cache covers.
    fn may_miss_topics(&self) -> bool {
        let unknown = |name: &str| !self.routes.has_routes_for(name);
        let mut out_of_service =
            self.groups.iter().filter(|group| group.has_stopped() || self.availability.is_down(&group.name));
        (self.routes.has_name_servers() && !self.routes.is_filled())
            || self.groups.absent().any(|(name, _)| unknown(name))
            || out_of_service.any(|group| unknown(&group.name))
    }

    pub(super) fn named_target(&self, name: &str) -> Result<Target> {
        if let Some(group) = self.groups.serving_named(name) {
            return Ok(Target::Local(Arc::clone(group)));
        }
        if let Some(leadership) = self.routes.leadership(name) {
            return Ok(Target::Remote(leadership));
        }
        if !self.groups.is_configured(name) && !self.routes.has_name_servers() {
            return Err(InvalidRequest::UnknownBrokerGroup(name.to_owned()).into());
        }
        // The group is starting or has stopped here, or the route cache does not have it yet.
        self.routes.refresh_soon();
        Err(NO_LEADER.into())
    }

    /// Executes a request on the target's leader: through `local` if that is this node, otherwise by forwarding it.
    pub(super) async fn on_leader<'a, R: Operation, F: Future<Output = Result<R::Response>>>(
        &self,
        cx: &RequestContext,
        target: &'a Target,
        request: &R,
        local: impl Fn(&'a BrokerGroup, Term) -> F,
    ) -> Result<R::Response> {
        // An `async` block would hold the attempt twice.
        let local = |term| match target {
            Target::Local(group) => local(group, term).left_future(),
            Target::Remote(_) => std::future::ready(Err(NO_LEADER.into())).right_future(),
        };
        let on_failure = || {
            if matches!(target, Target::Remote(_)) {
                self.routes.refresh_soon();
            }
        };
        self.forwarder.on_leader(cx, target.leadership(), request, local, on_failure).await
    }
}

pub(super) fn lookup(name: &Resource, create: bool, term: Term, deadline: Instant) -> Lookup<'_> {
    Lookup { namespace: &name.namespace, name: &name.name, create, term, deadline }
}

impl BrokerService {
    /// Returns the routes of a topic. Their order is stable, because clients hash message groups over it.
    pub async fn route(&self, cx: &RequestContext, request: RouteRequest) -> Result<Vec<Route>> {
        serve::<RouteRequest>(cx, async {
            validate::topic(&request.topic)?;
            self.find_routes(cx, &request).await
        })
        .await
    }

    /// Consults local state and the route cache, then the name servers and the leaders of the local broker groups.
    pub(super) async fn find_routes(
        &self,
        cx: &RequestContext,
        request: &RouteRequest,
    ) -> Result<Vec<Route>> {
        let (cluster, topic) = (&self.cluster, &request.topic);
        let known = self.known_routes(topic);
        if !known.is_empty() {
            return Ok(known);
        }
        let response = cluster.routes.try_look_up(topic, cx.respond_by()).boxed().shared();
        let registered = || {
            response.clone().map(|remote| {
                let copies = cluster.with_local_copies(topic, remote?);
                (!copies.is_empty()).then(|| self.for_clients(copies))
            })
        };
        let mut may_create = cluster.groups.serving().any(|group| group.settings().creates_topics());
        if may_create {
            // A topic that another broker group has must not be created here.
            if let Some(routes) = registered().await {
                return Ok(routes);
            }
            let any_down = cluster.groups.iter().any(|group| cluster.availability.is_down(&group.name));
            may_create = !any_down || response.clone().await.is_some();
        }
        // Neither source waits for the other, since either may be unreachable.
        let from_leaders = tokio::select! {
            Some(routes) = registered() => return Ok(routes),
            result = self.ask_leaders(cx, request, may_create) => result,
        };
        let Err(error) = from_leaders else { return from_leaders };
        if let Some(routes) = registered().await {
            return Ok(routes);
        }
        // The node that forwarded a query asks only about the groups that this one leads.
        let conclusive =
            cx.forwarded_by().is_some() || response.await.is_some() || !cluster.may_miss_topics();
        Err(if error.code == ErrorCode::TopicNotFound && !conclusive { NO_LEADER.into() } else { error })
    }

    /// Asks the leaders of the local broker groups that are not down. The last one that creates topics may create the topic.
    async fn ask_leaders(
        &self,
        cx: &RequestContext,
        request: &RouteRequest,
        may_create: bool,
    ) -> Result<Vec<Route>> {
        let (ClusterView { groups, availability, .. }, topic) = (&*self.cluster, &request.topic);
        let asked: Vec<_> = groups
            .serving()
            .filter(|group| cx.forwarding == Forwarding::Allowed || group.leads())
            .filter(|group| !availability.is_down(&group.name))
            .collect();
        let mut targets = Vec::new();
        for group in asked {
            let creates = Box::pin(self.creates_topics(group, cx.respond_by())).await;
            targets.push((Target::Local(Arc::clone(group)), creates));
        }
        targets.sort_by_key(|(_, creates)| *creates);
        let mut failure = targets.is_empty().then(|| NO_LEADER.into());
        for (index, (target, creates)) in targets.iter().enumerate() {
            let create = may_create && *creates && index + 1 == targets.len() && failure.is_none();
            let result = self.cluster.on_leader(cx, target, request, |group, term| async move {
                group.require_topic(lookup(topic, create, term, cx.respond_by())).await?;
                Ok(self.known_routes(topic))
            });
            match result.await {
                Ok(routes) => return Ok(routes),
                Err(error) if error.code == ErrorCode::TopicNotFound => {}
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| BrokerError::UnknownTopic { topic: topic.name.clone() }.into()))
    }

    /// Returns the routes from local state and the route cache.
    pub(super) fn known_routes(&self, topic: &Resource) -> Vec<Route> {
        self.for_clients(self.cluster.copies(topic))
    }

    /// Completes copies to routes. Any node serves any request, so a local group without a leader keeps its last
    /// leader's address, and a lost group gets this node's.
    fn for_clients(&self, mut routes: Vec<Route>) -> Vec<Route> {
        let placement = placement::effective(&routes);
        for route in &mut routes {
            if let Some(group) =
                self.cluster.groups.named(&route.broker_group).filter(|_| route.leader.is_empty())
            {
                let leads = group.leadership().borrow().me;
                let leader = group.leader_client_address().filter(|_| !leads);
                route.leader = leader.unwrap_or_else(|| self.client_address.clone());
                route.followers = group.other_client_addresses(&route.leader);
            }
            if takes_fifo(route.topic_type) && route.placement.is_empty() {
                route.placement.clone_from(&placement);
            }
            // Clients that do not read the placement spread message groups over the writable copies.
            if route.topic_type == MessageType::Fifo as u32 && !route.placement.contains(&route.broker_group)
            {
                route.permission &= !WRITE;
            }
        }
        if routes.iter().any(|route| !route.leader.is_empty()) {
            routes.retain(|route| !route.leader.is_empty() || takes_fifo(route.topic_type));
        }
        for route in routes.iter_mut().filter(|route| route.leader.is_empty()) {
            route.leader.clone_from(&self.client_address);
        }
        routes
    }
}
