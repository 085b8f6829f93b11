//! Deleting a broker group's registration from the name servers.

use std::ops::ControlFlow;

use mq_protocol::cluster::registry_admin_client::RegistryAdminClient;
use mq_protocol::cluster::{AdminResult, ForgetBrokerGroupRequest};

use super::MemberGroup;
use crate::admin::{Admin, AdminError, WRITE_TIMEOUT, check, status_cause, rpc_error};
use crate::core::RpcError;

impl Admin {
    /// Makes the name servers forget a broker group and its routes. A running group registers again; no messages are
    /// deleted. Requires feature level 2 on the name servers.
    pub async fn forget_broker_group(&self, broker_group: &str) -> Result<(), AdminError> {
        let rpc = |channel, time| {
            let request = ForgetBrokerGroupRequest { broker_group: broker_group.to_owned() };
            let request = self.core.identity.request(request, time);
            async move { RegistryAdminClient::new(channel).forget_broker_group(request).await }
        };
        let classify = |response: Result<AdminResult, RpcError>, address: &str| match response
            .map_err(|error| rpc_error(error, address))
            .and_then(|result| check(Some(&result)))
        {
            Err(error @ AdminError::Unavailable(_)) => ControlFlow::Continue(error),
            outcome => ControlFlow::Break(outcome),
        };
        let nobody = AdminError::Unavailable(status_cause(0, "no name server responds"));
        self.each(
            nobody,
            async || self.member_addresses(&MemberGroup::Name).await,
            WRITE_TIMEOUT,
            rpc,
            classify,
        )
        .await
    }
}
