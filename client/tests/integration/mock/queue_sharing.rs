//! The mock broker's `QueueSharing` service. It assigns no queues.

use mq_protocol::cluster::queue_sharing_server::QueueSharing;
use mq_protocol::cluster::{AdminResult, QueuePosition, SyncQueuesRequest, SyncQueuesResponse};
use tonic::{Request, Response, Status};

use super::messaging::Node;

#[tonic::async_trait]
impl QueueSharing for Node {
    async fn sync_queues(
        &self,
        _: Request<SyncQueuesRequest>,
    ) -> Result<Response<SyncQueuesResponse>, Status> {
        let state = self.state.lock();
        let deleted =
            state.layout.as_ref().is_some_and(|layout| layout.lock().copy_in(state.group).is_none());
        let code = match (state.no_quorum, deleted) {
            (true, _) => 50_002,
            (_, true) => 40_402,
            _ => 20_000,
        };
        Ok(Response::new(SyncQueuesResponse {
            result: Some(AdminResult { code, ..AdminResult::default() }),
            positions: vec![QueuePosition::default()],
            ..SyncQueuesResponse::default()
        }))
    }
}
