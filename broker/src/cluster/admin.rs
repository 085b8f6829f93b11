//! Sends the requests of `AdminService` to another broker over the admin API.

use std::sync::Arc;
use std::time::Duration;

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::client_admin_client::ClientAdminClient;
use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use mq_protocol::cluster::placement_admin_client::PlacementAdminClient;
use mq_protocol::cluster::settings_admin_client::SettingsAdminClient;
use mq_protocol::cluster::{self, AdminResult, GetStatusRequest, GetStatusResponse};
use mq_protocol::forward::Failure;
use mq_raft::{LeaderInfo, MemberView};
use tonic::Status;

use super::forward::{Forwarder, MESSAGE_BYTES_MAX, Operation, Peer};
use crate::group::Groups;
use crate::model::{ErrorCode, Result};

const RELAY_TIMEOUT: Duration = Duration::from_millis(500);

/// An admin response that reports success or failure in an `AdminResult`.
pub(crate) trait AdminResponse: Default {
    fn result(&mut self) -> &mut AdminResult;
}

impl AdminResponse for AdminResult {
    fn result(&mut self) -> &mut AdminResult {
        self
    }
}

macro_rules! responses {
    ($($response:ident),+) => {$(
        impl AdminResponse for cluster::$response {
            fn result(&mut self) -> &mut AdminResult {
                self.result.get_or_insert_default()
            }
        }
    )+};
}

responses!(ListTopicsResponse, ListSubscriptionGroupsResponse, MarkDigestResponse, ReadDigestResponse);
responses!(ReadQueueResponse, QueueOffsetsResponse, DeleteExpiredCommitLogResponse, FindMessagesResponse);
responses!(ListAllClientsResponse);
responses!(ListClientsResponse, ListGivenUpResponse, GetBacklogResponse, ResetOffsetResponse);

responses!(UpdateSettingsResponse);

macro_rules! operations {
    ($client:ident: $($method:ident($request:ident) -> $response:ident;)+) => {$(
        impl Operation for cluster::$request {
            type Response = cluster::$response;
            const NAME: &'static str = stringify!($method);

            async fn send(&self, peer: Peer) -> tonic::Result<Result<Self::Response>> {
                let mut client = $client::new(peer.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
                Ok(check(client.$method(peer.request(self.clone())).await?.into_inner()))
            }
        }
    )+};
}

operations! {
    ClientAdminClient:
    list_all_clients(ListAllClientsRequest) -> ListAllClientsResponse;
}

operations! {
    PlacementAdminClient:
    place_topic(PlaceTopicRequest) -> AdminResult;
    get_backlog(GetBacklogRequest) -> GetBacklogResponse;
}

operations! {
    BrokerAdminClient:
    put_topic(PutTopicRequest) -> AdminResult;
    delete_topic(DeleteTopicRequest) -> AdminResult;
    list_topics(ListTopicsRequest) -> ListTopicsResponse;
    put_subscription_group(PutSubscriptionGroupRequest) -> AdminResult;
    delete_subscription_group(DeleteSubscriptionGroupRequest) -> AdminResult;
    list_subscription_groups(ListSubscriptionGroupsRequest) -> ListSubscriptionGroupsResponse;
    mark_digest(MarkDigestRequest) -> MarkDigestResponse;
    delete_expired_commit_log(DeleteExpiredCommitLogRequest) -> DeleteExpiredCommitLogResponse;
    transfer_leadership(TransferLeadershipRequest) -> AdminResult;
    read_queue(ReadQueueRequest) -> ReadQueueResponse;
    queue_offsets(QueueOffsetsRequest) -> QueueOffsetsResponse;
    find_messages(FindMessagesRequest) -> FindMessagesResponse;
    list_clients(ListClientsRequest) -> ListClientsResponse;
    reset_offset(ResetOffsetRequest) -> ResetOffsetResponse;
    confirm_deliveries(ConfirmDeliveriesRequest) -> AdminResult;
}

operations! {
    SettingsAdminClient:
    update_settings(UpdateSettingsRequest) -> UpdateSettingsResponse;
}

pub(super) fn check<T: AdminResponse>(mut response: T) -> Result<T> {
    let result = response.result();
    if result.code == ErrorCode::Ok as i32 {
        return Ok(response);
    }
    Err(Failure { code: result.code, message: std::mem::take(&mut result.message), reason: String::new() }
        .into())
}

/// Fetches the status of another broker. Returns `None` on any failure.
pub(crate) async fn status(
    forwarder: Arc<Forwarder>,
    address: String,
    timeout: Duration,
) -> Option<GetStatusResponse> {
    status_at(&forwarder, &address, GetStatusRequest::default(), timeout).await.ok()
}

/// Fetches the status of the named member of one of `groups`, for a client that cannot reach it.
pub(crate) async fn member_status(
    groups: &Groups,
    forwarder: &Forwarder,
    node: &str,
    request: &GetStatusRequest,
) -> tonic::Result<GetStatusResponse> {
    // A node can be a data member of one group and a witness of another.
    let member = (groups.named(&request.group).into_iter().chain(groups.iter()))
        .flat_map(|group| group.raft.status().members)
        .find(|member| member.node == node);
    let member = member.ok_or_else(|| Status::not_found("no broker group of this node has that member"))?;
    if !member.is_witness() {
        return status_at(forwarder, &member.api_address, request.clone(), RELAY_TIMEOUT).await;
    }
    let channel =
        forwarder.channel(&member.api_address).map_err(|error| Status::unavailable(error.to_string()))?;
    let mut client = MemberAdminClient::new(channel);
    let list = client.list_members(mq_protocol::cluster::ListMembersRequest { group: request.group.clone() });
    let response = tokio::time::timeout(RELAY_TIMEOUT, list).await;
    let response = response.map_err(|_| Status::deadline_exceeded(format!("{node} did not respond")))??;
    let groups = Vec::from_iter(response.into_inner().group);
    Ok(GetStatusResponse { node: member.node, groups, ..GetStatusResponse::default() })
}

async fn status_at(
    forwarder: &Forwarder,
    address: &str,
    request: GetStatusRequest,
    timeout: Duration,
) -> tonic::Result<GetStatusResponse> {
    let channel = forwarder.channel(address).map_err(|error| Status::unavailable(error.to_string()))?;
    let mut client = BrokerAdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    within(timeout, client.get_status(timed(request, timeout))).await
}

/// Asks `leader` to read the addresses of `member` from that member again.
pub(crate) async fn update_member_address(
    forwarder: &Forwarder,
    leader: &LeaderInfo,
    group: &str,
    member: &MemberView,
    timeout: Duration,
) -> Result<(), String> {
    let channel = forwarder.channel(&leader.api_address).map_err(|error| error.to_string())?;
    let (group, raft_address) = (group.to_owned(), member.raft_address.clone());
    let request = timed(
        cluster::UpdateMemberAddressRequest { group, id: member.id, raft_address, keep_raft_address: true },
        timeout,
    );
    let mut client = MemberAdminClient::new(channel);
    let response = within(timeout, client.update_member_address(request)).await;
    let result = response.map_err(|status| mq_node::failure_text(&status))?.result.unwrap_or_default();
    check(result).map(drop).map_err(|error| error.message)
}

fn timed<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

async fn within<T>(
    timeout: Duration,
    rpc: impl Future<Output = tonic::Result<tonic::Response<T>>>,
) -> tonic::Result<T> {
    let late = |_| Status::deadline_exceeded(format!("no response within {} ms", timeout.as_millis()));
    Ok(tokio::time::timeout(timeout, rpc).await.map_err(late)??.into_inner())
}
