//! Reaches every broker group and broker of the cluster, including those that share no group with this node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::{
    AdminResult, ListSubscriptionGroupsRequest, ListTopicsRequest, ListTopicsResponse, PlaceTopicRequest,
    PutTopicRequest,
};
use mq_protocol::names;
use mq_protocol::plan::{self, Contents, Inventory, Request, Scope, TopicSpec, plan_topic};

use super::AdminService;
use super::topics::settings_command;
use crate::cluster::forward::Operation;
use crate::model::{
    BrokerError, ClientInfo, Error, ErrorCode, Outcome, RequestContext, Resource, Result, resource,
};
use crate::service::placement::retry_later;
use crate::service::routing::Target;
use crate::service::validate;

/// How long the name servers, or a broker that is asked about itself, may take.
const NODE_TIMEOUT: Duration = Duration::from_millis(900);

/// Returns how long one round of requests to other nodes may take. It leaves most of the time for the commit.
pub(super) fn survey_timeout(deadline: Instant) -> Duration {
    NODE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 3)
}

/// Returns the context of this node's own request in such a round.
fn survey_context(deadline: Instant) -> RequestContext {
    RequestContext::new(ClientInfo::default(), Some(survey_timeout(deadline)))
}

impl AdminService {
    /// Returns the names of all broker groups, from the settings and the route cache.
    pub(crate) fn known_broker_groups(&self) -> BTreeSet<String> {
        let configured = self.broker.config.data_groups().map(|group| group.name.clone());
        configured.chain(self.broker.cluster.routes.broker_groups()).collect()
    }

    /// Awaits `local` if this node has a member of the broker group, and otherwise sends `request` to its leader.
    pub(crate) async fn in_broker_group<R: Operation>(
        &self,
        cx: &RequestContext,
        group: &str,
        request: &R,
        local: impl Future<Output = Result<R::Response>>,
    ) -> Result<R::Response> {
        match self.broker.cluster.named_target(group)? {
            Target::Local(_) => local.await,
            Target::Remote(leadership) => {
                let never = |_| std::future::ready(Err(BrokerError::NotLeader { leader: None }.into()));
                let refresh = || self.broker.cluster.routes.refresh_soon();
                self.broker.cluster.forwarder.on_leader(cx, leadership, request, never, refresh).await
            }
        }
    }

    /// Describes the failure of a broker group. The error's own text would suggest that another node might do better.
    pub(crate) fn reason_for_no_result(error: &Error) -> &str {
        if error.outcome == Outcome::NoLeader { "it has no working leader" } else { &error.message }
    }

    /// Sends `request` to all other brokers and gateways. Returns the address and the response, if any, of each.
    pub(crate) async fn ask_other_brokers<R: Operation>(
        &self,
        cx: &RequestContext,
        request: &R,
    ) -> Vec<(String, Option<R::Response>)> {
        let cluster = &self.broker.cluster;
        let statuses: Vec<_> = cluster.groups.iter().map(|group| group.raft.status().into_wire()).collect();
        let members: Vec<_> = statuses.iter().flat_map(|status| status.data_members()).collect();
        let known = members.iter().map(|member| member.api_address.as_str()).collect();
        let mut addresses = BTreeSet::from_iter(cluster.other_brokers.except(&known).await);
        let peers = members.iter().filter(|member| member.node != self.broker.config.node);
        addresses.extend(peers.map(|member| member.api_address.clone()));
        let ask = |address: String| async move {
            let response = cluster.forwarder.try_send(Some(cx), &address, request, NODE_TIMEOUT).await;
            (address, response)
        };
        join_all(addresses.into_iter().map(ask)).await
    }

    /// Creates a new topic in the broker groups that the planner chooses.
    pub(crate) async fn create_topic(&self, cx: &RequestContext, topic: &PutTopicRequest) -> Result<()> {
        validate::writable_topic(&resource(&topic.namespace, &topic.name))?;
        settings_command(topic)?;
        let send = |group: String, request: PlaceTopicRequest| async move {
            match self.in_broker_group(cx, &group, &request, self.place_topic(cx, &request)).await {
                // The first release has no `PlaceTopic`, and stores no placement.
                Err(error) if error.code == ErrorCode::NotImplemented && request.write_queues.is_none() => {
                    let topic = request.topic.unwrap_or_default();
                    self.in_broker_group(cx, &group, &topic, self.put_topic(cx, &topic)).await
                }
                result => result,
            }
        };
        self.apply_topic(&topic.clone().into(), &Scope::Default, send, cx.respond_by()).await
    }

    /// Plans a change of a topic and passes each request to `send`. Plans again if another caller places it first.
    pub(super) async fn apply_topic<F: Future<Output = Result<AdminResult>>>(
        &self,
        spec: &TopicSpec,
        scope: &Scope,
        send: impl Fn(String, PlaceTopicRequest) -> F,
        deadline: Instant,
    ) -> Result<()> {
        let (topic, mut attempts) = (resource(&spec.topic.namespace, &spec.topic.name), 0);
        'planning: loop {
            attempts += 1;
            let cluster = self.inventory(&topic, scope.names().is_empty(), deadline).await;
            if cluster.is_partial && scope.names().is_empty() {
                return Err(retry_later(
                    "nothing was changed, because the name servers do not respond".into(),
                ));
            }
            let plan = plan_topic(&cluster, spec, scope)?;
            if !plan.missing.is_empty() {
                let missing = plan.missing.join(", ");
                return Err(retry_later(format!(
                    "nothing was changed, because there is no result from {missing}"
                )));
            }
            for (done, step) in plan.steps.iter().enumerate() {
                let Request::Topic(request) = &step.request else { continue };
                match send(step.broker_group.clone(), request.clone()).await {
                    Ok(_) => {}
                    Err(error)
                        if error.code == ErrorCode::BadRequest
                            && step.places()
                            && attempts < plan::ATTEMPTS =>
                    {
                        continue 'planning;
                    }
                    Err(error) if done == 0 || spec.is_one_of_many => return Err(error),
                    Err(error) => {
                        let rest: Vec<_> =
                            plan.steps[done..].iter().map(|step| &*step.broker_group).collect();
                        let (groups, code) = (rest.join(","), error.code);
                        let text =
                            format!("{error}; finish with `mqadmin topic create --broker-group {groups}`");
                        return Err(Error::new(
                            code,
                            format!("failed to create the topic in {groups}: {text}"),
                        ));
                    }
                }
            }
            return Ok(());
        }
    }

    /// Reads a topic, and with `whole` all others, from the leaders. The routes may miss a recent change.
    async fn inventory(&self, topic: &Resource, whole: bool, deadline: Instant) -> Inventory {
        let cluster = &self.broker.cluster;
        let (groups, is_listed) = cluster.broker_group_names(survey_timeout(deadline)).await;
        let read = |group| self.contents(group, Some(topic).filter(|_| !whole), deadline);
        let results = join_all(groups.iter().map(String::as_str).map(read)).await;
        let has_routes = results.iter().any(Result::is_err)
            && cluster.sync_copies(topic, Instant::now() + survey_timeout(deadline)).await;
        let (mut found, mut unreachable) = (Vec::new(), BTreeMap::new());
        for (group, result) in groups.into_iter().zip(results) {
            if let Ok(contents) = result {
                found.push((group, contents));
                continue;
            }
            let has_topic = cluster.copies(topic).iter().any(|copy| copy.broker_group == group);
            let known =
                (has_topic || has_routes).then(|| ((topic.namespace.clone(), topic.name.clone()), has_topic));
            unreachable.insert(group, BTreeMap::from_iter(known));
        }
        Inventory { unreachable, is_partial: !is_listed, ..Inventory::new(found) }
    }

    async fn contents(&self, group: &str, only: Option<&Resource>, deadline: Instant) -> Result<Contents> {
        // Only a new topic is planned among all others, and their messages do not matter for that.
        let listing = self.list_topics_in(group, only, only.is_some(), deadline).await?;
        let mut markers = Vec::new();
        if listing.topics.is_empty() && only.is_none() {
            let (cx, name) = (survey_context(deadline), names::retired_marker(group));
            let list = ListSubscriptionGroupsRequest { group: group.to_owned(), name, ..Default::default() };
            markers = self
                .in_broker_group(&cx, group, &list, self.list_subscription_groups(&cx, &list))
                .await?
                .groups;
        }
        Ok(Contents::listed(group, listing, markers))
    }

    pub(super) async fn list_topics_in(
        &self,
        group: &str,
        only: Option<&Resource>,
        with_queues: bool,
        deadline: Instant,
    ) -> Result<ListTopicsResponse> {
        let (cx, Resource { namespace, name }) =
            (survey_context(deadline), only.cloned().unwrap_or_default());
        let list = ListTopicsRequest { group: group.to_owned(), with_queues, namespace, name };
        self.in_broker_group(&cx, group, &list, self.list_topics(&cx, &list)).await
    }
}
