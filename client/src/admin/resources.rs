//! Topics, consumer groups, routes, messages and leadership of broker groups.

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::placement_admin_client::PlacementAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, DeleteExpiredCommitLogResponse, DeleteSubscriptionGroupRequest,
    DeleteTopicRequest, FindMessagesRequest, FindMessagesResponse, GetConfigRequest, GetTopicRouteRequest,
    ListGivenUpRequest, ListGivenUpResponse, ListSubscriptionGroupsRequest, ListTopicRoutesRequest,
    ListTopicsRequest, PlaceTopicRequest, PutSubscriptionGroupRequest, PutTopicRequest, QueueOffsetsRequest,
    QueueOffsetsResponse, QueueReset, ReadQueueRequest, ReadQueueResponse, ResetOffsetRequest,
    ResetOffsetResponse, SubscriptionGroupInfo, TopicInfo, TopicRoute, TransferLeadershipRequest,
};
use mq_protocol::names;
use mq_protocol::plan::Name;

use super::request::{AdminResponse, missing_field};
use super::{Admin, AdminError, READ_TIMEOUT, WRITE_TIMEOUT};
use crate::core::method;

/// Routes requested per page.
const PAGE_SIZE: u32 = 1_000;

impl Admin {
    /// Creates a topic, or updates the fields set in `request`. Returns whether anything changed.
    pub async fn put_topic(&self, request: PutTopicRequest) -> Result<bool, AdminError> {
        names::topic(&request.name)?;
        Ok(self.request_group(&request.group, &request, method!(BrokerAdminClient::put_topic)).await?.changed)
    }

    /// Like [`Self::put_topic`], but can also set the topic's write queues and placement.
    pub async fn place_topic(&self, request: PlaceTopicRequest) -> Result<bool, AdminError> {
        let topic = request.topic.as_ref().ok_or_else(|| missing_field("topic"))?;
        names::topic(&topic.name)?;
        Ok(self
            .request_group(&topic.group, &request, method!(PlacementAdminClient::place_topic))
            .await?
            .changed)
    }

    /// Deletes a topic from one broker group. Returns whether anything changed.
    pub async fn delete_topic(&self, request: DeleteTopicRequest) -> Result<bool, AdminError> {
        Ok(self
            .request_group(&request.group, &request, method!(BrokerAdminClient::delete_topic))
            .await?
            .changed)
    }

    /// Lists the topics of one broker group, optionally with the offsets of their queues.
    pub async fn topics(&self, group: &str, with_queues: bool) -> Result<Vec<TopicInfo>, AdminError> {
        Ok(self.list_topics(group, with_queues, Name::default()).await?.topics)
    }

    /// Lists the named topic, or all if the name is empty, with the offsets of their queues and their usage.
    #[doc(hidden)]
    pub async fn topics_with_usage(&self, group: &str, wanted: &Name) -> Result<Vec<TopicInfo>, AdminError> {
        let (namespace, name) = wanted.clone();
        let request = ListTopicsRequest {
            group: group.to_owned(),
            with_queues: true,
            namespace,
            name,
            with_usage: true,
        };
        let mut topics =
            self.request_group(group, &request, method!(BrokerAdminClient::list_topics)).await?.topics;
        topics.retain(|topic| wanted.1.is_empty() || (topic.namespace == wanted.0 && topic.name == wanted.1));
        Ok(topics)
    }

    /// Lists the named topic, or all if the name is empty or the broker predates that filter.
    pub(super) async fn list_topics(
        &self,
        group: &str,
        with_queues: bool,
        (namespace, name): Name,
    ) -> Result<mq_protocol::cluster::ListTopicsResponse, AdminError> {
        let request =
            ListTopicsRequest { group: group.to_owned(), with_queues, namespace, name, with_usage: false };
        self.request_group(group, &request, method!(BrokerAdminClient::list_topics)).await
    }

    /// Creates a consumer group, or updates the fields set in `request`. Returns whether anything changed.
    pub async fn put_subscription_group(
        &self,
        request: PutSubscriptionGroupRequest,
    ) -> Result<bool, AdminError> {
        names::group(&request.name)?;
        Ok(self
            .request_group(&request.group, &request, method!(BrokerAdminClient::put_subscription_group))
            .await?
            .changed)
    }

    /// Deletes a consumer group from one broker group. Returns whether anything changed.
    pub async fn delete_subscription_group(
        &self,
        request: DeleteSubscriptionGroupRequest,
    ) -> Result<bool, AdminError> {
        Ok(self
            .request_group(&request.group, &request, method!(BrokerAdminClient::delete_subscription_group))
            .await?
            .changed)
    }

    /// Lists the consumer groups of one broker group.
    pub async fn subscription_groups(&self, group: &str) -> Result<Vec<SubscriptionGroupInfo>, AdminError> {
        let request = ListSubscriptionGroupsRequest { group: group.to_owned(), ..Default::default() };
        Ok(self
            .request_group(group, &request, method!(BrokerAdminClient::list_subscription_groups))
            .await?
            .groups)
    }

    /// Returns the attributes of one consumer group in a broker group, if it exists there.
    pub async fn subscription_group(
        &self,
        group: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<SubscriptionGroupInfo>, AdminError> {
        let [group, namespace, name] = [group, namespace, name].map(str::to_owned);
        let request = ListSubscriptionGroupsRequest { group, namespace, name };
        let list = method!(BrokerAdminClient::list_subscription_groups);
        let found = self.request_group(&request.group, &request, list).await?.groups;
        // Brokers of the first release return all consumer groups.
        Ok(found.into_iter().find(|info| info.namespace == request.namespace && info.name == request.name))
    }

    /// Purges a broker group's expired CommitLog segments now, instead of at the scheduled hour.
    pub async fn delete_expired_commit_log(
        &self,
        request: DeleteExpiredCommitLogRequest,
    ) -> Result<DeleteExpiredCommitLogResponse, AdminError> {
        self.request_group(&request.group, &request, method!(BrokerAdminClient::delete_expired_commit_log))
            .await
    }

    /// Resets a consumer group's offsets in the queues of a topic.
    pub async fn reset_offset(&self, request: ResetOffsetRequest) -> Result<Vec<QueueReset>, AdminError> {
        Ok(self.reset_offset_detailed(request).await?.queues)
    }

    /// Like [`Self::reset_offset`], but also returns the running consumers that can undo the reset.
    pub async fn reset_offset_detailed(
        &self,
        request: ResetOffsetRequest,
    ) -> Result<ResetOffsetResponse, AdminError> {
        self.request_group(&request.group, &request, method!(BrokerAdminClient::reset_offset)).await
    }

    /// Reads one queue, starting at an offset. The read is linearizable unless `request.local` is set, in which case
    /// it returns the local state of whichever member responds.
    pub async fn read_queue(&self, request: ReadQueueRequest) -> Result<ReadQueueResponse, AdminError> {
        self.request_group(&request.group, &request, method!(BrokerAdminClient::read_queue)).await
    }

    /// Like [`Self::read_queue`], but reads one member's local state, without retrying. Sets `request.local`.
    pub async fn read_queue_at(
        &self,
        api_address: &str,
        request: ReadQueueRequest,
    ) -> Result<ReadQueueResponse, AdminError> {
        let request = ReadQueueRequest { local: true, ..request };
        self.request_node(api_address, WRITE_TIMEOUT, request, method!(BrokerAdminClient::read_queue))
            .await?
            .checked()
    }

    /// Returns the first and next offset of each queue of a topic in one broker group.
    pub async fn queue_offsets(
        &self,
        request: QueueOffsetsRequest,
    ) -> Result<QueueOffsetsResponse, AdminError> {
        self.request_group(&request.group, &request, method!(BrokerAdminClient::queue_offsets)).await
    }

    /// Like [`Self::queue_offsets`], but reads one member's local state, without retrying. Sets `request.local`.
    pub async fn queue_offsets_at(
        &self,
        api_address: &str,
        request: QueueOffsetsRequest,
    ) -> Result<QueueOffsetsResponse, AdminError> {
        let request = QueueOffsetsRequest { local: true, ..request };
        self.request_node(api_address, WRITE_TIMEOUT, request, method!(BrokerAdminClient::queue_offsets))
            .await?
            .checked()
    }

    /// Finds messages in a broker group by key, id or physical offset, newest first.
    pub async fn find_messages(
        &self,
        request: FindMessagesRequest,
    ) -> Result<FindMessagesResponse, AdminError> {
        self.request_group(&request.group, &request, method!(BrokerAdminClient::find_messages)).await
    }

    /// Like [`Self::find_messages`], but reads one member's local state, without retrying. Sets `request.local`.
    pub async fn find_messages_at(
        &self,
        api_address: &str,
        request: FindMessagesRequest,
    ) -> Result<FindMessagesResponse, AdminError> {
        let request = FindMessagesRequest { local: true, ..request };
        self.request_node(api_address, WRITE_TIMEOUT, request, method!(BrokerAdminClient::find_messages))
            .await?
            .checked()
    }

    /// Lists a broker group's transactions that expired without a commit or rollback, oldest first.
    pub async fn list_given_up(
        &self,
        request: ListGivenUpRequest,
    ) -> Result<ListGivenUpResponse, AdminError> {
        let list = |channel, mut request: tonic::Request<_>| async move {
            request.set_timeout(READ_TIMEOUT);
            BrokerAdminClient::new(channel).list_given_up(request).await
        };
        self.request_group(&request.group, &request, list).await
    }

    /// Returns each broker's name and effective configuration as TOML, or its address and the error.
    pub async fn broker_configs(&self) -> Result<Vec<(String, Result<String, AdminError>)>, AdminError> {
        let groups = self.broker_groups().await?;
        let members = groups.iter().flat_map(|group| group.data_members());
        let addresses: std::collections::BTreeSet<_> =
            members.map(|member| member.api_address.clone()).collect();
        let requests = addresses.into_iter().map(|address| async move {
            let get = method!(BrokerAdminClient::get_config);
            match self.request_node(&address, READ_TIMEOUT, GetConfigRequest {}, get).await {
                Ok(response) => (response.node, Ok(response.toml)),
                Err(error) => (address, Err(error)),
            }
        });
        Ok(futures::future::join_all(requests).await)
    }

    /// Transfers leadership of a broker group to `target`, or to any caught-up member if `target` is 0. Returns
    /// whether the leader changed.
    pub async fn transfer_leadership(&self, group: &str, target: u64) -> Result<bool, AdminError> {
        let request = TransferLeadershipRequest { group: group.to_owned(), target };
        Ok(self
            .request_group(group, &request, method!(BrokerAdminClient::transfer_leadership))
            .await?
            .changed)
    }

    /// Returns a topic's route from the name servers.
    pub async fn topic_route(&self, namespace: &str, name: &str) -> Result<TopicRoute, AdminError> {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        let request = GetTopicRouteRequest { namespace, name, linearizable: false };
        let response = self.request_name_server(request, method!(RegistryClient::get_topic_route)).await?;
        response.route.ok_or_else(|| missing_field("route"))
    }

    /// Returns all topic routes from the name servers.
    pub async fn topic_routes(&self) -> Result<Vec<TopicRoute>, AdminError> {
        let mut routes: Vec<TopicRoute> = Vec::new();
        loop {
            let last = routes.last().and_then(|route| route.topic.as_ref());
            let start_after =
                last.map_or_else(String::new, |topic| format!("{}%{}", topic.namespace, topic.name));
            let request = ListTopicRoutesRequest { start_after, limit: PAGE_SIZE, changed_after: 0 };
            let page = self.request_name_server(request, method!(RegistryClient::list_topic_routes)).await?;
            let more = page.more && !page.routes.is_empty();
            routes.extend(page.routes);
            if !more {
                return Ok(routes);
            }
        }
    }
}
