//! Serves changes of settings on the API port.

use mq_protocol::cluster::settings_admin_server::SettingsAdmin;
use mq_protocol::cluster::{UpdateSettingsRequest, UpdateSettingsResponse};
use tonic::{Request, Response};

use super::admin::{AdminFrontend, in_body};
use super::context;

#[tonic::async_trait]
impl SettingsAdmin for AdminFrontend {
    async fn update_settings(
        &self,
        request: Request<UpdateSettingsRequest>,
    ) -> tonic::Result<Response<UpdateSettingsResponse>> {
        let result = async { self.0.update_settings(&context::parse(&request)?, request.get_ref()).await };
        result.await.map(Response::new).or_else(in_body)
    }
}
