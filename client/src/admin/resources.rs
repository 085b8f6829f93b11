//! Topics, subscription groups, routes, leadership.

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::{cluster, names};

use super::{READ_TIMEOUT, Admin, AdminError, WRITE_TIMEOUT, check, status_cause, rpc_error};

/// Routes per answer of a name server.
const PAGE: u32 = 1_000;

impl Admin {
    /// Creates a topic or changes what is named of it. True when something changed.
    pub async fn put_topic(&self, request: cluster::PutTopicRequest) -> Result<bool, AdminError> {
        names::topic(&request.name)?;
        let group = request.group.clone();
        self.change(&group, |mut broker, core| {
            let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
            async move { broker.put_topic(request).await }
        })
        .await
    }

    /// Deletes a topic of one broker group.
    pub async fn delete_topic(&self, request: cluster::DeleteTopicRequest) -> Result<bool, AdminError> {
        let group = request.group.clone();
        self.change(&group, |mut broker, core| {
            let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
            async move { broker.delete_topic(request).await }
        })
        .await
    }

    /// Topics of one broker group.
    pub async fn topics(
        &self,
        group: &str,
        with_queues: bool,
    ) -> Result<Vec<cluster::TopicInfo>, AdminError> {
        let request = cluster::ListTopicsRequest { group: group.to_owned(), with_queues };
        let response = self
            .ask_group(group, |mut broker, core| {
                let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
                async move {
                    let response = broker.list_topics(request).await?;
                    Ok(response.map(|response| (response.result.clone(), response)))
                }
            })
            .await?;
        Ok(response.topics)
    }

    /// Creates a subscription group or changes what is named of it. True when something changed.
    pub async fn put_subscription_group(
        &self,
        request: cluster::PutSubscriptionGroupRequest,
    ) -> Result<bool, AdminError> {
        names::group(&request.name)?;
        let group = request.group.clone();
        self.change(&group, |mut broker, core| {
            let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
            async move { broker.put_subscription_group(request).await }
        })
        .await
    }

    /// Deletes a subscription group of one broker group.
    pub async fn delete_subscription_group(
        &self,
        request: cluster::DeleteSubscriptionGroupRequest,
    ) -> Result<bool, AdminError> {
        let group = request.group.clone();
        self.change(&group, |mut broker, core| {
            let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
            async move { broker.delete_subscription_group(request).await }
        })
        .await
    }

    /// Subscription groups of one broker group.
    pub async fn subscription_groups(
        &self,
        group: &str,
    ) -> Result<Vec<cluster::SubscriptionGroupInfo>, AdminError> {
        let request =
            cluster::ListSubscriptionGroupsRequest { group: group.to_owned(), ..Default::default() };
        let response = self
            .ask_group(group, |mut broker, core| {
                let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
                async move {
                    let response = broker.list_subscription_groups(request).await?;
                    Ok(response.map(|response| (response.result.clone(), response)))
                }
            })
            .await?;
        Ok(response.groups)
    }

    /// Gives up the files of a broker group's log that are old enough, whatever the hour.
    pub async fn delete_expired_commit_log(
        &self,
        request: cluster::DeleteExpiredCommitLogRequest,
    ) -> Result<cluster::DeleteExpiredCommitLogResponse, AdminError> {
        let group = request.group.clone();
        self.ask_group(&group, |mut broker, core| {
            let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
            async move {
                let response = broker.delete_expired_commit_log(request).await?;
                Ok(response.map(|response| (response.result.clone(), response)))
            }
        })
        .await
    }

    /// Moves the positions of a subscription group in the queues of a topic.
    pub async fn reset_offset(
        &self,
        request: cluster::ResetOffsetRequest,
    ) -> Result<Vec<cluster::QueueReset>, AdminError> {
        let group = request.group.clone();
        let response = self
            .ask_group(&group, |mut broker, core| {
                let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
                async move {
                    let response = broker.reset_offset(request).await?;
                    Ok(response.map(|response| (response.result.clone(), response)))
                }
            })
            .await?;
        Ok(response.queues)
    }

    /// Transactions of a broker group that were given up, oldest first.
    pub async fn list_given_up(
        &self,
        request: cluster::ListGivenUpRequest,
    ) -> Result<cluster::ListGivenUpResponse, AdminError> {
        let group = request.group.clone();
        self.ask_group(&group, |mut broker, core| {
            let request = core.identity.request(request.clone(), READ_TIMEOUT);
            async move {
                let response = broker.list_given_up(request).await?;
                Ok(response.map(|response| (response.result.clone(), response)))
            }
        })
        .await
    }

    /// The settings of each broker that the cluster knows, as it uses them: (its name or address, TOML or why there is none).
    pub async fn broker_configs(&self) -> Result<Vec<(String, Result<String, AdminError>)>, AdminError> {
        let groups = self.broker_groups().await?;
        let mut addresses: Vec<String> =
            groups.into_iter().flat_map(|group| group.members).map(|member| member.api_address).collect();
        addresses.sort_unstable();
        addresses.dedup();
        let mut all = Vec::with_capacity(addresses.len());
        for address in addresses {
            let request = self.core.identity.request(cluster::GetConfigRequest {}, READ_TIMEOUT);
            let requests = |channel| async move { BrokerAdminClient::new(channel).get_config(request).await };
            match self.core.rpc(&address, READ_TIMEOUT, requests).await {
                Ok(response) => all.push((response.node, Ok(response.toml))),
                Err(error) => {
                    let why = rpc_error(error, &address);
                    all.push((address, Err(why)));
                }
            }
        }
        Ok(all)
    }

    /// Hands leadership of a broker group to a member (0 = any that is current).
    pub async fn transfer_leadership(&self, group: &str, target: u64) -> Result<bool, AdminError> {
        let request = cluster::TransferLeadershipRequest { group: group.to_owned(), target };
        self.change(group, |mut broker, core| {
            let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
            async move { broker.transfer_leadership(request).await }
        })
        .await
    }

    /// The route of a topic as the name servers know it.
    pub async fn topic_route(&self, namespace: &str, name: &str) -> Result<cluster::TopicRoute, AdminError> {
        let request = cluster::GetTopicRouteRequest {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            linearizable: false,
        };
        let response = self
            .ask_name_server(|mut registry, core| {
                let request = core.identity.request(request.clone(), READ_TIMEOUT);
                async move { registry.get_topic_route(request).await }
            })
            .await?;
        check(response.result.as_ref())?;
        response.route.ok_or_else(|| AdminError::Failed(status_cause(0, "answer without a route")))
    }

    /// All topic routes as the name servers know them.
    pub async fn topic_routes(&self) -> Result<Vec<cluster::TopicRoute>, AdminError> {
        let mut routes: Vec<cluster::TopicRoute> = Vec::new();
        loop {
            let last = routes.last().and_then(|route| route.topic.as_ref());
            let start_after =
                last.map_or_else(String::new, |topic| format!("{}%{}", topic.namespace, topic.name));
            let request = cluster::ListTopicRoutesRequest { start_after, limit: PAGE, changed_after: 0 };
            let response = self
                .ask_name_server(|mut registry, core| {
                    let request = core.identity.request(request.clone(), READ_TIMEOUT);
                    async move { registry.list_topic_routes(request).await }
                })
                .await?;
            check(response.result.as_ref())?;
            let more = response.more && !response.routes.is_empty();
            routes.extend(response.routes);
            if !more {
                return Ok(routes);
            }
        }
    }
}
