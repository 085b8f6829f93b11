//! The calls of the service, each with where it is served: at the leader, or by the member that is asked.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::broker_admin_server::BrokerAdmin;
use mq_protocol::cluster::{
    AdminResult, CheckTransactionRequest, CheckTransactionResponse, ConfirmDeliveriesRequest,
    DeleteExpiredCommitLogRequest, DeleteExpiredCommitLogResponse, DeleteSubscriptionGroupRequest,
    DeleteTopicRequest, DigestMarkCommand, DigestPart, FindMessagesRequest, FindMessagesResponse,
    GetConfigRequest, GetConfigResponse, GetStatusRequest, GetStatusResponse, ListClientsRequest,
    ListClientsResponse, ListGivenUpRequest, ListGivenUpResponse, ListSubscriptionGroupsRequest,
    ListSubscriptionGroupsResponse, ListTopicsRequest, ListTopicsResponse, MarkDigestRequest,
    MarkDigestResponse, PutSubscriptionGroupRequest, PutTopicRequest, QueueInfo, QueueOffsetsRequest,
    QueueOffsetsResponse, ReadDigestRequest, ReadDigestResponse, ReadQueueRequest, ReadQueueResponse,
    ResetOffsetRequest, ResetOffsetResponse, SubscriptionGroupCommand, TopicCommand,
    TransferLeadershipRequest, subscription_group_command, topic_command,
};
use mq_protocol::token::ReceiptHandle;
use mq_protocol::{command, v2};
use mq_raft::TransferError;
use mq_store::{DigestError, QueueId};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::commands::{changed, command_of_group, command_of_topic};
use super::{
    AdminApi, Asked, HANDLES_MAX, Leader, clients, done, groups, lookup, own_view, queues, transactions,
};
use crate::model::BrokerError;
use crate::cluster::forward::Answer;
use crate::group::{BrokerGroup, encode_command};
use crate::group::ready::{self, GroupReadiness};
use crate::model::InvalidRequest;
use crate::cluster::registration::topic_info;
use crate::group::retention::policy::Manual;

/// A transfer of leadership may take this long.
const TRANSFER_MAX: Duration = Duration::from_secs(5);
/// Longest wait for the commit of a confirmation of deliveries.
const CONFIRM_MAX: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl BrokerAdmin for AdminApi {
    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        let asked = request.into_inner().group;
        let groups = self.groups.iter().filter(|group| asked.is_empty() || group.name == asked);
        // Only on request: clients discover groups and their members from the full list, and these have no members to report.
        let absent = ready::absent(&self.groups).filter(|absent| absent.group == asked).map(|absent| {
            let GroupReadiness { group, state, waiting_for, leader: _ } = absent;
            mq_protocol::cluster::GroupStatus {
                group,
                state: state.to_owned(),
                waiting_for,
                ..Default::default()
            }
        });
        Ok(Response::new(GetStatusResponse {
            cluster: self.cluster.to_string(),
            node: self.forward.node().to_owned(),
            groups: groups
                .map(|group| mq_protocol::cluster::GroupStatus {
                    uses_name_servers: self.routes.may_learn(),
                    name_server_error: self.routes.name_server_error().unwrap_or_default(),
                    registration_error: group.registration.reason().unwrap_or_default(),
                    ..group.raft.status().into_wire()
                })
                .chain(absent)
                .collect(),
            disk_used_percent: self.disk.used_percent(),
            disk_refuse_percent: self.disk.refuse_percent(),
            disk_closed: self.disk.is_closed(),
        }))
    }

    async fn put_topic(&self, request: Request<PutTopicRequest>) -> Result<Response<AdminResult>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: PutTopicRequest, term, deadline| async move {
            let command = command_of_topic(&request)?;
            self.lives_in_one_broker_group(&group, &request, deadline).await?;
            Ok(changed(&group.put_topic(&command, term, deadline).await?, &command.name))
        };
        let remote = |mut leader: Leader, request| async move { leader.put_topic(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn delete_topic(
        &self,
        request: Request<DeleteTopicRequest>,
    ) -> Result<Response<AdminResult>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: DeleteTopicRequest, term, deadline| async move {
            let command = TopicCommand {
                action: topic_command::Action::Delete as i32,
                namespace: request.namespace,
                name: request.name,
                ..TopicCommand::default()
            };
            Ok(changed(&group.put_topic(&command, term, deadline).await?, &command.name))
        };
        let remote = |mut leader: Leader, request| async move { leader.delete_topic(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn list_topics(
        &self,
        request: Request<ListTopicsRequest>,
    ) -> Result<Response<ListTopicsResponse>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: ListTopicsRequest, _, _| async move {
            let view = &group.open()?.view;
            let mut topics = Vec::new();
            for topic in view.topics() {
                let mut info = topic_info(&topic);
                if request.with_queues {
                    let range = |queue| {
                        let id = QueueId { topic_id: topic.id, incarnation: topic.incarnation, queue };
                        let (min_offset, max_offset) = view.queue_range(id);
                        QueueInfo { queue, min_offset, max_offset }
                    };
                    info.queue_info = (0..topic.queues).map(range).collect();
                }
                topics.push(info);
            }
            Ok(ListTopicsResponse { result: Some(done(false)), topics })
        };
        let remote = |mut leader: Leader, request| async move { leader.list_topics(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn put_subscription_group(
        &self,
        request: Request<PutSubscriptionGroupRequest>,
    ) -> Result<Response<AdminResult>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: PutSubscriptionGroupRequest, term, deadline| async move {
            let command = command_of_group(request)?;
            Ok(changed(&group.put_subscription_group(&command, term, deadline).await?, &command.name))
        };
        let remote =
            |mut leader: Leader, request| async move { leader.put_subscription_group(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn delete_subscription_group(
        &self,
        request: Request<DeleteSubscriptionGroupRequest>,
    ) -> Result<Response<AdminResult>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: DeleteSubscriptionGroupRequest, term, deadline| async move {
            let command = SubscriptionGroupCommand {
                action: subscription_group_command::Action::Delete as i32,
                namespace: request.namespace,
                name: request.name,
                ..SubscriptionGroupCommand::default()
            };
            Ok(changed(&group.put_subscription_group(&command, term, deadline).await?, &command.name))
        };
        let remote =
            |mut leader: Leader, request| async move { leader.delete_subscription_group(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn list_subscription_groups(
        &self,
        request: Request<ListSubscriptionGroupsRequest>,
    ) -> Result<Response<ListSubscriptionGroupsResponse>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: ListSubscriptionGroupsRequest, _, _| async move {
            groups::list(&group, &request)
        };
        let remote =
            |mut leader: Leader, request| async move { leader.list_subscription_groups(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn mark_digest(
        &self,
        request: Request<MarkDigestRequest>,
    ) -> Result<Response<MarkDigestResponse>, Status> {
        let group = request.get_ref().group.clone();
        let mark = self.random.u64();
        let local = |group: Arc<BrokerGroup>, request: MarkDigestRequest, term, deadline| async move {
            let MarkDigestRequest { group: _, log_from, log_to } = request;
            let item = encode_command(command::DIGEST_MARK, &DigestMarkCommand { mark, log_from, log_to });
            let result = group.propose_one(item, "digest mark", term, deadline).await?;
            Ok(MarkDigestResponse { result: Some(done(false)), mark, index: result.index })
        };
        let remote = |mut leader: Leader, request| async move { leader.mark_digest(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn read_digest(
        &self,
        request: Request<ReadDigestRequest>,
    ) -> Result<Response<ReadDigestResponse>, Status> {
        let request = request.into_inner();
        let group = match self.group(&request.group) {
            Ok(group) => group,
            Err(refusal) => return Ok(own_view(Err(refusal.into()))),
        };
        // Asked first: one that is ready in between is found below.
        let computing = group.open().is_ok_and(|open| open.view.shared().digests.is_computing(request.mark));
        let report = group.open().ok().and_then(|open| open.view.digest(request.mark));
        let Some(report) = report else {
            let mark = request.mark;
            let error = group.open().ok().and_then(|open| open.view.shared().digests.error(mark));
            let (code, message) = match error {
                None => (v2::Code::NotFound, format!("mark {mark} is not computed here (yet)")),
                Some(error @ DigestError::Outdated(_)) => (v2::Code::PreconditionFailed, error.to_string()),
                Some(error) => (v2::Code::InternalServerError, format!("cannot compute digests: {error}")),
            };
            let refused = ReadDigestResponse::refused(v2::Status { code: code as i32, message });
            return Ok(Response::new(ReadDigestResponse { computing, ..refused }));
        };
        Ok(Response::new(ReadDigestResponse {
            result: Some(done(false)),
            node_id: group.raft.node_id(),
            index: report.index,
            parts: report.parts.into_iter().map(digest_part).collect(),
            computing: false,
        }))
    }

    async fn get_config(&self, _: Request<GetConfigRequest>) -> Result<Response<GetConfigResponse>, Status> {
        let node = self.forward.node().to_owned();
        Ok(Response::new(GetConfigResponse { node, toml: self.settings.to_string() }))
    }

    async fn delete_expired_commit_log(
        &self,
        request: Request<DeleteExpiredCommitLogRequest>,
    ) -> Result<Response<DeleteExpiredCommitLogResponse>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: DeleteExpiredCommitLogRequest, term, deadline| async move {
            let manual = Manual { any_hour: true, past_members: request.past_members };
            let done_now = self.retention.pass(&group, term, manual, deadline).await?;
            Ok(DeleteExpiredCommitLogResponse {
                result: Some(done(done_now.bound.changed)),
                segments: done_now.segments as u64,
                offset: done_now.bound.offset,
                index: done_now.bound.index,
            })
        };
        let remote =
            |mut leader: Leader, request| async move { leader.delete_expired_commit_log(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<AdminResult>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: TransferLeadershipRequest, _, _| async move {
            let target = Some(request.target).filter(|target| *target != 0);
            match group.raft.transfer_leadership(target, Instant::now() + TRANSFER_MAX).await {
                Ok(()) => Ok(done(true)),
                Err(TransferError::NotLeader { leader }) => Err(BrokerError::NotLeader { leader }.into()),
                Err(TransferError::NoTarget(text)) => Err(InvalidRequest::BadRequest(text).into()),
                Err(TransferError::Deadline) => {
                    Err(BrokerError::Unknown { reason: "no new leader in time" }.into())
                }
                Err(TransferError::Stopped) => Err(BrokerError::Stopped.into()),
            }
        };
        let remote = |mut leader: Leader, request| async move { leader.transfer_leadership(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn read_queue(
        &self,
        request: Request<ReadQueueRequest>,
    ) -> Result<Response<ReadQueueResponse>, Status> {
        let asked = Asked::of(&request.get_ref().group, request.get_ref().local);
        let read = |group: Arc<BrokerGroup>, request: ReadQueueRequest, _| async move {
            queues::read_queue(&group, request).await
        };
        let remote = |mut leader: Leader, request| async move { leader.read_queue(request).await };
        Ok(self.read(request, asked, read, remote).await)
    }

    async fn queue_offsets(
        &self,
        request: Request<QueueOffsetsRequest>,
    ) -> Result<Response<QueueOffsetsResponse>, Status> {
        let asked = Asked::of(&request.get_ref().group, request.get_ref().local);
        let read = |group: Arc<BrokerGroup>, request: QueueOffsetsRequest, _| async move {
            queues::queue_offsets(&group, request).await
        };
        let remote = |mut leader: Leader, request| async move { leader.queue_offsets(request).await };
        Ok(self.read(request, asked, read, remote).await)
    }

    async fn find_messages(
        &self,
        request: Request<FindMessagesRequest>,
    ) -> Result<Response<FindMessagesResponse>, Status> {
        let asked = Asked::of(&request.get_ref().group, request.get_ref().local);
        let read = |group: Arc<BrokerGroup>, request: FindMessagesRequest, deadline| async move {
            lookup::find(&group, request, deadline).await
        };
        let remote = |mut leader: Leader, request| async move { leader.find_messages(request).await };
        Ok(self.read(request, asked, read, remote).await)
    }

    async fn check_transaction(
        &self,
        request: Request<CheckTransactionRequest>,
    ) -> Result<Response<CheckTransactionResponse>, Status> {
        let CheckTransactionRequest { namespace, topic, command } = request.into_inner();
        let command = v2::TelemetryCommand::decode(command)
            .map_err(|error| Status::invalid_argument(format!("the command: {error}")))?;
        let sent = self.producers.offer(&namespace, &topic, &command);
        Ok(Response::new(CheckTransactionResponse { sent }))
    }

    async fn confirm_deliveries(
        &self,
        request: Request<ConfirmDeliveriesRequest>,
    ) -> Result<Response<AdminResult>, Status> {
        let request = request.into_inner();
        let confirm = async {
            if request.handles.len() > HANDLES_MAX {
                let text = format!("{} handles, the limit is {HANDLES_MAX}", request.handles.len());
                return Err(InvalidRequest::BadRequest(text).into());
            }
            let handles = request.handles.iter().filter_map(|text| ReceiptHandle::decode(text).ok());
            let handles: Vec<_> = handles.collect();
            let group = self.group(&request.group)?;
            group.open()?.consumer.confirm(&handles, Instant::now() + CONFIRM_MAX).await?;
            Ok(done(false))
        };
        Ok(own_view(confirm.await))
    }

    async fn reset_offset(
        &self,
        request: Request<ResetOffsetRequest>,
    ) -> Result<Response<ResetOffsetResponse>, Status> {
        let group = request.get_ref().group.clone();
        let local = |group: Arc<BrokerGroup>, request: ResetOffsetRequest, _, deadline| async move {
            groups::reset_offset(&group, request, deadline).await
        };
        let remote = |mut leader: Leader, request| async move { leader.reset_offset(request).await };
        Ok(self.at_leader(request, &group, local, remote).await)
    }

    async fn list_clients(
        &self,
        request: Request<ListClientsRequest>,
    ) -> Result<Response<ListClientsResponse>, Status> {
        Ok(own_view(clients::list(&self.clients, self.forward.node(), request.get_ref())))
    }

    async fn list_given_up(
        &self,
        request: Request<ListGivenUpRequest>,
    ) -> Result<Response<ListGivenUpResponse>, Status> {
        let listing = async {
            let group = self.group(&request.get_ref().group)?;
            transactions::list(&group, request.into_inner()).await
        };
        Ok(own_view(listing.await))
    }
}

/// A part of a digest on the wire.
fn digest_part(part: mq_store::DigestPart) -> DigestPart {
    DigestPart { name: part.name, count: part.count, digest: part.digest.into() }
}
