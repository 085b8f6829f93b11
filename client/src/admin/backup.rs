//! Copies Raft groups for a backup. [`mq_protocol::backup`] defines the backup's directory.

use std::time::Duration;

use mq_protocol::backup::RECORD_BYTES_MAX;
use mq_protocol::cluster::backup_client::BackupClient;
use mq_protocol::cluster::{CopyGroupRequest, CopyGroupResponse};

use super::request::{rpc_error, status_cause};
use super::{Admin, AdminError, WRITE_TIMEOUT};
use crate::error::Cause;
use crate::leader_request::status_text;
use crate::response::denial;

/// A member that sends nothing for this long has failed.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The file of one group, as a member streams it. Dropping it releases the member's snapshot.
#[derive(Debug)]
pub struct GroupCopy {
    address: String,
    responses: tonic::Streaming<CopyGroupResponse>,
}

impl GroupCopy {
    /// Returns the next response. The copy is complete with the one that has `done`.
    pub async fn next_response(&mut self) -> Result<CopyGroupResponse, AdminError> {
        let reason = match tokio::time::timeout(SILENCE_MAX, self.responses.message()).await {
            Ok(Ok(Some(response))) => return Ok(response),
            Ok(Ok(None)) => "the copy ended early".to_owned(),
            Ok(Err(status)) if let Some(cause) = denial(&status) => return Err(AdminError::Refused(cause)),
            Ok(Err(status)) => status_text(&status),
            Err(_) => format!("no data for {SILENCE_MAX:?}"),
        };
        Err(AdminError::Unavailable(Cause::Transport { address: self.address.clone(), reason }))
    }
}

impl Admin {
    /// Returns the API addresses that can supply a copy of a broker group, or of the name servers' group for `None`. A
    /// broker group's leader comes last, to spare it the load.
    pub async fn backup_sources(&self, broker_group: Option<&str>) -> Result<Vec<String>, AdminError> {
        match broker_group {
            Some(group) => Ok(self.api_addresses(group).await?.into_iter().rev().collect()),
            None => Ok(self.name_servers()?.to_vec()),
        }
    }

    /// Starts copying a group from the member at `address`. The copy contains every write that was acknowledged before
    /// this call. Needs a Super user, and is not retried.
    pub async fn copy_group(
        &self,
        address: &str,
        broker_group: Option<&str>,
    ) -> Result<GroupCopy, AdminError> {
        let request = CopyGroupRequest { group: broker_group.unwrap_or_default().to_owned() };
        let open = |channel| async move {
            BackupClient::new(channel)
                .max_decoding_message_size(RECORD_BYTES_MAX + 1024)
                .copy_group(request)
                .await
        };
        let opened = async { self.core.rpc(&self.resolve(address).await?, WRITE_TIMEOUT, open).await };
        match opened.await.map_err(|error| rpc_error(error, address)) {
            Ok(responses) => Ok(GroupCopy { address: address.to_owned(), responses }),
            Err(AdminError::Failed(_)) => {
                let text = format!(
                    "{address} serves no backups: it runs an older release, or this is not its API port"
                );
                Err(AdminError::Failed(status_cause(0, &text)))
            }
            Err(error) => Err(error),
        }
    }
}
