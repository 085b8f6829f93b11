//! Reaches every broker group and broker of the cluster, including those that share no group with this node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::{
    AdminResult, ListSubscriptionGroupsRequest, ListTopicsRequest, ListTopicsResponse, PlaceTopicRequest,
    PutSubscriptionGroupRequest, PutTopicRequest,
};
use mq_protocol::internal::topic_retention;
use mq_protocol::names;
use mq_protocol::plan::{
    self, Contents, Inventory, Name, Request, Scope, Step, TopicSpec, plan_consumer_group, plan_topic,
};

use super::topics::{check_name, settings_command};
use super::{AdminService, GroupRequest as _};
use crate::cluster::forward::Operation;
use crate::model::{
    BrokerError, ClientInfo, Error, ErrorCode, Outcome, RequestContext, Resource, Result, resource,
};
use crate::service::placement::retry_later;
use crate::service::routing::Target;
use crate::service::{lookup_time, validate};

/// How long the name servers, or a broker that is asked about itself, may take.
const NODE_TIMEOUT: Duration = Duration::from_millis(900);

/// Returns how long one round of requests to other nodes may take. It leaves most of the time for the commit.
pub(super) fn survey_timeout(deadline: Instant) -> Duration {
    NODE_TIMEOUT.min(lookup_time(deadline))
}

/// Returns the context of this node's own request in such a round.
fn survey_context(deadline: Instant) -> RequestContext {
    RequestContext::new(ClientInfo::default(), Some(survey_timeout(deadline)))
}

/// The topics that an inventory has.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Reading {
    /// One, with the offsets of its queues.
    One,
    /// All without offsets. That is enough to place a new topic, but makes an existing one look empty.
    Settings,
    All,
}

pub(super) fn require_listed(cluster: &Inventory) -> Result<()> {
    match cluster.is_partial {
        true => Err(retry_later("nothing was changed, because the name servers do not respond".into())),
        false => Ok(()),
    }
}

/// Fails if a change needs any of these unreachable broker groups.
pub(super) fn require_results<'a>(missing: impl IntoIterator<Item = &'a String>) -> Result<()> {
    match Vec::from_iter(missing.into_iter().map(String::as_str)).join(", ").as_str() {
        "" => Ok(()),
        missing => {
            Err(retry_later(format!("nothing was changed, because there is no result from {missing}")))
        }
    }
}

/// Describes the failure of a plan that has taken effect up to the steps in `rest`. `noun` is the command of `mqadmin`.
fn interrupted(noun: &str, rest: &[Step], error: &Error) -> Error {
    let groups = Vec::from_iter(rest.iter().map(|step| &*step.broker_group)).join(",");
    let text = match rest.iter().any(|step| step.creates) {
        true => format!(
            "failed to create the {noun} in {groups}: {error}; finish with `mqadmin {noun} create --broker-group {groups}`"
        ),
        false => {
            format!("failed to change the {noun} in {groups}: {error}; repeat the request to complete it")
        }
    };
    Error::new(error.code, text)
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

    /// Creates or updates a topic in the broker groups that the planner chooses, and returns the planner's warnings.
    pub(crate) async fn change_topic(
        &self,
        cx: &RequestContext,
        topic: &PutTopicRequest,
    ) -> Result<Vec<String>> {
        check_name(topic)?;
        settings_command(topic)?;
        let send = |group: String, request: PlaceTopicRequest| async move {
            let sets_retention = request.topic.as_ref().is_some_and(|sent| sent.retention_s() > 0);
            let result = match self
                .in_broker_group(cx, &group, &request, self.place_topic(cx, &request))
                .await
            {
                // The first release has no `PlaceTopic`, and stores no placement.
                Err(error) if error.code == ErrorCode::NotImplemented && request.write_queues.is_none() => {
                    let topic = request.topic.unwrap_or_default();
                    self.in_broker_group(cx, &group, &topic, self.put_topic(cx, &topic)).await
                }
                result => result,
            };
            if sets_retention && result.is_ok() {
                let name = resource(&topic.namespace, &topic.name);
                let listed =
                    Box::pin(self.list_topics_in(&group, Some(&name), false, cx.respond_by())).await?;
                topic_retention::confirm(&group, topic, &listed.topics)
                    .map_err(|detail| BrokerError::Unsupported { detail })?;
            }
            result
        };
        self.apply_topic(&topic.clone().into(), &Scope::Default, send, cx.respond_by()).await
    }

    /// Like [`Self::change_topic`], for a consumer group.
    pub(crate) async fn change_consumer_group(
        &self,
        cx: &RequestContext,
        settings: &PutSubscriptionGroupRequest,
    ) -> Result<Vec<String>> {
        let cluster =
            self.consumer_group_inventory(cx, &(settings.namespace.clone(), settings.name.clone())).await?;
        let plan = plan_consumer_group(&cluster, &settings.clone().into(), &Scope::Default)?;
        for (done, step) in plan.steps.iter().enumerate() {
            let Request::ConsumerGroup(request) = &step.request else { continue };
            if let Err(error) = request.clone().execute(self, cx, &step.broker_group).await {
                return Err(if done == 0 {
                    error
                } else {
                    interrupted("group", &plan.steps[done..], &error)
                });
            }
        }
        Ok(plan.warnings)
    }

    /// Reads a consumer group from the leaders. Fails unless all respond, because routes do not tell which have it.
    pub(super) async fn consumer_group_inventory(
        &self,
        cx: &RequestContext,
        name: &Name,
    ) -> Result<Inventory> {
        validate::group(&resource(&name.0, &name.1))?;
        let mut cluster = self.survey(None, false, cx.respond_by()).await;
        require_listed(&cluster)?;
        require_results(cluster.unreachable.keys())?;
        let list = ListSubscriptionGroupsRequest {
            namespace: name.0.clone(),
            name: name.1.clone(),
            ..Default::default()
        };
        for (group, contents) in &mut cluster.groups {
            for copy in list.clone().execute(self, cx, group).await?.groups {
                contents.consumer_groups.insert((copy.namespace.clone(), copy.name.clone()), copy);
            }
        }
        Ok(cluster)
    }

    /// Plans a change of a topic and passes each request to `send`. Plans again if another caller places it first.
    pub(super) async fn apply_topic<F: Future<Output = Result<AdminResult>>>(
        &self,
        spec: &TopicSpec,
        scope: &Scope,
        send: impl Fn(String, PlaceTopicRequest) -> F,
        deadline: Instant,
    ) -> Result<Vec<String>> {
        let reading = match (scope.names(), spec.topic.create_only) {
            ([], true) => Reading::Settings,
            ([], false) => Reading::All,
            _ => Reading::One,
        };
        let (topic, mut attempts) = (resource(&spec.topic.namespace, &spec.topic.name), 0);
        'planning: loop {
            attempts += 1;
            let cluster = self.inventory(&topic, reading, deadline).await;
            if scope.names().is_empty() {
                require_listed(&cluster)?;
            }
            let plan = plan_topic(&cluster, spec, scope)?;
            require_results(&plan.missing)?;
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
                    Err(error) => return Err(interrupted("topic", &plan.steps[done..], &error)),
                }
            }
            return Ok(plan.warnings);
        }
    }

    /// Reads what a change of a topic needs from the leaders. The routes may miss a recent change.
    pub(super) async fn inventory(&self, topic: &Resource, reading: Reading, deadline: Instant) -> Inventory {
        let (cluster, only) = (&self.broker.cluster, (reading == Reading::One).then_some(topic));
        let mut inventory = self.survey(only, reading != Reading::Settings, deadline).await;
        let has_routes = !inventory.unreachable.is_empty()
            && cluster.sync_copies(topic, Instant::now() + survey_timeout(deadline)).await;
        for (group, known) in &mut inventory.unreachable {
            let has_topic = cluster.copies(topic).iter().any(|copy| copy.broker_group == *group);
            known.extend(
                (has_topic || has_routes).then(|| ((topic.namespace.clone(), topic.name.clone()), has_topic)),
            );
        }
        inventory
    }

    /// Lists one topic, or all, in every broker group.
    async fn survey(&self, only: Option<&Resource>, with_queues: bool, deadline: Instant) -> Inventory {
        let (groups, is_listed) = self.broker.cluster.broker_group_names(survey_timeout(deadline)).await;
        let read = |group| self.contents(group, only, with_queues, deadline);
        let results = join_all(groups.iter().map(String::as_str).map(read)).await;
        let (mut found, mut unreachable) = (Vec::new(), BTreeMap::new());
        for (group, result) in groups.into_iter().zip(results) {
            match result {
                Ok(contents) => found.push((group, contents)),
                Err(_) => drop(unreachable.insert(group, BTreeMap::new())),
            }
        }
        Inventory { unreachable, is_partial: !is_listed, ..Inventory::new(found) }
    }

    async fn contents(
        &self,
        group: &str,
        only: Option<&Resource>,
        with_queues: bool,
        deadline: Instant,
    ) -> Result<Contents> {
        let listing = self.list_topics_in(group, only, with_queues, deadline).await?;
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
        let list =
            ListTopicsRequest { group: group.to_owned(), with_queues, namespace, name, with_usage: false };
        self.in_broker_group(&cx, group, &list, self.list_topics(&cx, &list)).await
    }
}
