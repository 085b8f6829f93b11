//! The `QueueSharing` service, which RaftMQ adds for pull consumers.

use mq_protocol::cluster::queue_sharing_server::QueueSharing;
use mq_protocol::cluster::{AdminResult, SyncQueuesRequest, SyncQueuesResponse};
use tonic::Request;

use super::namespace::{Namespaced, Namespaces};
use super::{GrpcFrontend, Reply};

impl Namespaced for SyncQueuesRequest {
    fn resolve(&mut self, namespaces: &mut Namespaces) {
        namespaces.resolve(&mut self.namespace);
    }
}

#[tonic::async_trait]
impl QueueSharing for GrpcFrontend {
    async fn sync_queues(&self, request: Request<SyncQueuesRequest>) -> Reply<SyncQueuesResponse> {
        let (call, request) = self.call(request);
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
