//! Changes settings at run time.

use std::ops::ControlFlow;

use mq_protocol::cluster::settings_admin_client::SettingsAdminClient;
use mq_protocol::cluster::{UpdateSettingsRequest, UpdateSettingsResponse};

use super::request::{retry_if_unavailable, status_cause};
use super::{Admin, AdminError, WRITE_TIMEOUT};
use crate::core::RpcError;
use crate::error::Cause;

impl Admin {
    /// Changes the log level of the broker or name server at `api_address`, or the retention of that broker's groups.
    pub async fn update_settings(
        &self,
        api_address: &str,
        request: UpdateSettingsRequest,
    ) -> Result<UpdateSettingsResponse, AdminError> {
        let send = |channel, timeout| {
            let request = self.core.identity.request(request.clone(), timeout);
            async move { SettingsAdminClient::new(channel).update_settings(request).await }
        };
        let classify = |response, address: &str| match response {
            Err(RpcError::Unimplemented) => {
                let text = format!(
                    "{address} is not an API port, or its release cannot change settings at run time"
                );
                ControlFlow::Break(Err(AdminError::Failed(status_cause(0, &text))))
            }
            response => retry_if_unavailable(response, address),
        };
        let late = AdminError::Unavailable(Cause::Deadline { after: self.timeout });
        self.retry(late, || async { Ok(vec![api_address.to_owned()]) }, WRITE_TIMEOUT, send, classify).await
    }

    /// Returns the addresses of the name servers that the client was given or has learned of.
    #[must_use]
    pub fn name_server_addresses(&self) -> Vec<String> {
        self.core.name_servers().to_vec()
    }
}
