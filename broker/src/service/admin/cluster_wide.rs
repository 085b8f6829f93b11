//! Reaches every broker group and broker of the cluster, including those that share no group with this node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use mq_protocol::cluster::{ListSubscriptionGroupsRequest, ListTopicsRequest, PutTopicRequest, TopicInfo};
use mq_protocol::names;
use mq_protocol::topic_type::takes_fifo;

use super::AdminService;
use super::topics::settings_command;
use crate::cluster::forward::Operation;
use crate::model::InvalidRequest::BadRequest;
use crate::model::{BrokerError, Error, ErrorCode, Outcome, RequestContext, Result, is_derived, resource};
use crate::service::routing::Target;
use crate::service::validate;
use crate::state::WRITE;

/// How long the name servers, or a broker that is asked about itself, may take.
const NODE_TIMEOUT: Duration = Duration::from_millis(900);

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
        let members = cluster.groups.iter().flat_map(|group| group.raft.status().into_wire().members);
        let members: Vec<_> = members.filter(|member| !member.is_witness()).collect();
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

    /// Creates a new topic where `mqadmin topic create` does: in every broker group that is in service, or if it takes
    /// FIFO messages, in the one with the fewest such topics. Changes nothing unless all broker groups respond.
    pub(crate) async fn create_topic(&self, cx: &RequestContext, topic: &PutTopicRequest) -> Result<()> {
        validate::writable_topic(&resource(&topic.namespace, &topic.name))?;
        settings_command(topic)?;
        let (groups, is_complete) = self.broker.cluster.broker_group_names(NODE_TIMEOUT).await;
        if !is_complete {
            let text = "nothing was changed, because the name servers do not respond";
            return Err(Error::new(ErrorCode::HaNotAvailable, text.to_owned()));
        }
        let survey = |group: String| async move {
            match self.topics_in_service(cx, &group).await {
                Ok(topics) => Ok(topics.map(|topics| (group, topics))),
                Err(error) => {
                    let reason = Self::reason_for_no_result(&error);
                    let text =
                        format!("nothing was changed, because there is no result from {group}: {reason}");
                    Err(Error::new(error.code, text))
                }
            }
        };
        let found: Vec<_> =
            try_join_all(groups.into_iter().map(survey)).await?.into_iter().flatten().collect();
        let put = |group: String| async move {
            let request = PutTopicRequest { group: group.clone(), ..topic.clone() };
            let result = self.in_broker_group(cx, &group, &request, self.put_topic(cx, &request)).await;
            result.err().map(|error| (group, error))
        };
        let failures = join_all(targets(topic, &found)?.into_iter().map(put)).await;
        let (groups, errors): (Vec<_>, Vec<_>) = failures.into_iter().flatten().unzip();
        let Some(error) = errors.first() else { return Ok(()) };
        let groups = groups.join(",");
        let text = format!("{error}; finish with `mqadmin topic create --broker-group {groups}`");
        Err(Error::new(error.code, format!("failed to create the topic in {groups}: {text}")))
    }

    /// Returns the topics of a broker group, or `None` if it is retired.
    async fn topics_in_service(&self, cx: &RequestContext, group: &str) -> Result<Option<Vec<TopicInfo>>> {
        let list = ListTopicsRequest { group: group.to_owned(), with_queues: false };
        let topics = self.in_broker_group(cx, group, &list, self.list_topics(cx, &list)).await?.topics;
        if !topics.is_empty() {
            return Ok(Some(topics));
        }
        let name = names::retired_marker(group);
        let marker = ListSubscriptionGroupsRequest { group: list.group, name, ..Default::default() };
        let found =
            self.in_broker_group(cx, group, &marker, self.list_subscription_groups(cx, &marker)).await?;
        Ok(found.groups.iter().all(|marker| marker.consume_enabled).then_some(topics))
    }
}

/// Chooses the broker groups for a new topic, given the topics that each has.
fn targets(topic: &PutTopicRequest, groups: &[(String, Vec<TopicInfo>)]) -> Result<Vec<String>> {
    let mut existing = groups.iter().flat_map(|(_, topics)| topics);
    if existing.any(|other| other.namespace == topic.namespace && other.name == topic.name) {
        return Err(BrokerError::Exists { name: topic.name.clone() }.into());
    }
    let Some((least_loaded, _)) = groups.iter().min_by_key(|(_, topics)| fifo_load(topics)) else {
        return Err(BadRequest("no broker group is in service".to_owned()).into());
    };
    Ok(match topic.message_type.is_some_and(takes_fifo) {
        true => vec![least_loaded.clone()],
        false => groups.iter().map(|(group, _)| group.clone()).collect(),
    })
}

/// Returns whether a broker group is being drained, and its number of FIFO topics.
fn fifo_load(topics: &[TopicInfo]) -> (bool, usize) {
    let own: Vec<_> = topics.iter().filter(|topic| !is_derived(&topic.name)).collect();
    let is_read_only = !own.is_empty() && own.iter().all(|topic| topic.permission & WRITE == 0);
    (is_read_only, own.iter().filter(|topic| takes_fifo(topic.message_type)).count())
}
