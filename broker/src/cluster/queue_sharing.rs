//! Forwards a pull consumer's `SyncQueues` request to the same service on the leader.

use mq_protocol::cluster::queue_sharing_client::QueueSharingClient;
use mq_protocol::cluster::{AdminResult, SyncQueuesRequest, SyncQueuesResponse};
use mq_protocol::forward::Failure;

use super::forward::{Operation, Peer};
use crate::model::{BrokerError, ErrorCode, Result};

impl Operation for SyncQueuesRequest {
    type Response = SyncQueuesResponse;
    const NAME: &'static str = "SyncQueues";
    const IDEMPOTENT: bool = true;

    async fn send(&self, peer: Peer) -> tonic::Result<Result<SyncQueuesResponse>> {
        let mut client = QueueSharingClient::new(peer.channel.clone());
        let mut response = match client.sync_queues(peer.request(self.clone())).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => {
                let detail = "the leader runs a release without SyncQueues".to_owned();
                return Ok(Err(BrokerError::Unsupported { detail }.into()));
            }
            response => response?.into_inner(),
        };
        let AdminResult { code, message, .. } = response.result.take().unwrap_or_default();
        Ok(if code == ErrorCode::Ok as i32 {
            Ok(response)
        } else {
            Err(Failure { code, message, reason: String::new() }.into())
        })
    }
}
