//! Asks any member of a Raft group for its status: a broker, a witness or a name server.

use std::time::Duration;

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::member_admin_client::MemberAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    GetNameStatusRequest, GetStatusRequest, GetStatusResponse, ListMembersRequest, MemberStatus,
};

use super::forward::Forwarder;
use super::routes::Routes;

/// Returns the data members of a broker group, as the name servers last listed them.
pub(crate) fn registered_members(routes: &Routes, broker_group: &str) -> Vec<MemberStatus> {
    routes.members(broker_group)
}

/// Fetches the status of a member of a broker group, or without one, of a name server. Returns `None` on any failure.
pub(crate) async fn fetch(
    forwarder: &Forwarder,
    broker_group: Option<&str>,
    member: &MemberStatus,
    timeout: Duration,
) -> Option<GetStatusResponse> {
    let channel = forwarder.channel(&member.api_address).ok()?;
    let request = async {
        match broker_group.map(str::to_owned) {
            Some(group) if member.is_witness() => {
                let response =
                    MemberAdminClient::new(channel).list_members(ListMembersRequest { group }).await;
                let groups = Vec::from_iter(response.ok()?.into_inner().group);
                Some(GetStatusResponse { node: member.node.clone(), groups, ..Default::default() })
            }
            Some(group) => {
                let response = BrokerAdminClient::new(channel).get_status(GetStatusRequest { group }).await;
                Some(response.ok()?.into_inner())
            }
            None => {
                let response = RegistryClient::new(channel).get_name_status(GetNameStatusRequest {}).await;
                Some(mq_protocol::health::node_status(response.ok()?.into_inner()))
            }
        }
    };
    tokio::time::timeout(timeout, request).await.ok()?
}
