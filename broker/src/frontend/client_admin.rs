//! Serves the list of all clients on the API port.

use mq_protocol::cluster::client_admin_server::ClientAdmin;
use mq_protocol::cluster::{ListAllClientsRequest, ListAllClientsResponse};
use tonic::{Request, Response};

use super::admin::AdminFrontend;

#[tonic::async_trait]
impl ClientAdmin for AdminFrontend {
    async fn list_all_clients(
        &self,
        request: Request<ListAllClientsRequest>,
    ) -> tonic::Result<Response<ListAllClientsResponse>> {
        Ok(Response::new(self.0.list_all_clients(request.get_ref())))
    }
}
