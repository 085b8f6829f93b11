//! The `QueueSharing` service, which RaftMQ adds for pull consumers.

use mq_protocol::cluster::queue_sharing_server::QueueSharing;
use mq_protocol::cluster::{AdminResult, SyncQueuesRequest, SyncQueuesResponse};
use tonic::Request;

use super::call::Call;
use super::namespace::Namespaced;
use super::{GrpcFrontend, Reply};

impl Namespaced for SyncQueuesRequest {
    fn default_namespace(&mut self, namespace: &str) {
        if self.namespace.is_empty() {
            namespace.clone_into(&mut self.namespace);
        }
    }
}

#[tonic::async_trait]
impl QueueSharing for GrpcFrontend {
    async fn sync_queues(&self, request: Request<SyncQueuesRequest>) -> Reply<SyncQueuesResponse> {
        let (call, request) = Call::new(request);
        let result = call.run(self.service.sync_queues(&call.cx, request)).await;
        self.reply(call, "SyncQueues", result, |status, response| SyncQueuesResponse {
            result: status.map(|status| AdminResult {
                code: status.code,
                message: status.message,
                changed: false,
            }),
            ..response
        })
    }
}
