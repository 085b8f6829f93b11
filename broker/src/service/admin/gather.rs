//! Sends one request to several broker groups and collects the responses.

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use mq_protocol::cluster;

use super::AdminService;
use crate::model::{Error, ErrorCode, RequestContext, Result};

/// A request to one broker group, of which this node need not be a member.
pub(crate) trait GroupRequest: Clone {
    type Response: Send;

    fn execute<'a>(
        self,
        admin: &'a AdminService,
        cx: &'a RequestContext,
        group: &'a str,
    ) -> BoxFuture<'a, Result<Self::Response>>;
}

macro_rules! requests {
    ($($method:ident($request:ident) -> $response:ident;)+) => {$(
        impl GroupRequest for cluster::$request {
            type Response = cluster::$response;

            fn execute<'a>(
                mut self,
                admin: &'a AdminService,
                cx: &'a RequestContext,
                group: &'a str,
            ) -> BoxFuture<'a, Result<Self::Response>> {
                self.group = group.to_owned();
                async move { admin.in_broker_group(cx, group, &self, admin.$method(cx, &self)).await }.boxed()
            }
        }
    )+};
}

requests! {
    list_topics(ListTopicsRequest) -> ListTopicsResponse;
    delete_topic(DeleteTopicRequest) -> AdminResult;
    list_subscription_groups(ListSubscriptionGroupsRequest) -> ListSubscriptionGroupsResponse;
    put_subscription_group(PutSubscriptionGroupRequest) -> AdminResult;
    delete_subscription_group(DeleteSubscriptionGroupRequest) -> AdminResult;
    reset_offset(ResetOffsetRequest) -> ResetOffsetResponse;
    queue_offsets(QueueOffsetsRequest) -> QueueOffsetsResponse;
    read_queue(ReadQueueRequest) -> ReadQueueResponse;
    find_messages(FindMessagesRequest) -> FindMessagesResponse;
    read_topic(ReadTopicRequest) -> ReadTopicResponse;
    explain_message(ExplainMessageRequest) -> ExplainMessageResponse;
    list_dead_letters(ListDeadLettersRequest) -> ListDeadLettersResponse;
    redrive_dead_letters(RedriveDeadLettersRequest) -> RedriveDeadLettersResponse;
}

/// The responses of several broker groups.
pub(crate) struct Gathered<T> {
    pub found: Vec<(String, T)>,
    /// One sentence for each broker group that did not respond.
    pub gaps: Vec<String>,
}

impl AdminService {
    /// Sends a request to each of `groups`. A broker group that lacks the topic or consumer group is
    /// left out. Fails if none has a result.
    pub(crate) async fn gather<R: GroupRequest>(
        &self,
        cx: &RequestContext,
        groups: Vec<String>,
        request: &R,
    ) -> Result<Gathered<R::Response>> {
        let calls: Vec<_> = groups.iter().map(|group| request.clone().execute(self, cx, group)).collect();
        let results = join_all(calls).await;
        let (mut found, mut gaps, mut failure, mut absence) = (Vec::new(), Vec::new(), None, None);
        for (group, result) in groups.into_iter().zip(results) {
            match result {
                Ok(response) => found.push((group, response)),
                Err(error)
                    if matches!(error.code, ErrorCode::TopicNotFound | ErrorCode::ConsumerGroupNotFound) =>
                {
                    absence = Some(error);
                }
                Err(error) => {
                    let reason = Self::reason_for_no_result(&error);
                    gaps.push(format!("No result from {group}: {reason}."));
                    failure = Some(Error::new(error.code, format!("no result from {group}: {reason}")));
                }
            }
        }
        match failure.or(absence) {
            Some(error) if found.is_empty() => Err(error),
            _ => Ok(Gathered { found, gaps }),
        }
    }
}
