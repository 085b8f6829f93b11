//! The mock's access check, and a service that records changes of users and rules.

use mq_protocol::cluster::acl_admin_server::AclAdmin;
use mq_protocol::cluster::{
    AclTable, AdminResult, ChangeAclRequest, ChangeAclResponse, ListUsersRequest, ListUsersResponse,
};
use mq_protocol::headers;
use mq_protocol::signature::{SigningKey, parse_authorization};
use tonic::{Request, Response, Status};

use super::messaging::Node;

impl tonic::service::Interceptor for Node {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let mut state = self.state.lock();
        let Some((user, secret)) = state.user else { return Ok(request) };
        let header = |name| request.metadata().get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
        let is_valid = |(name, signature)| {
            name == user && SigningKey::new(secret).verifies_date(header(headers::DATE_TIME), signature)
        };
        let denial = match parse_authorization(header(headers::AUTHORIZATION)).is_some_and(is_valid) {
            true if !state.forbidden => return Ok(request),
            true => Status::permission_denied("no rule"),
            false => Status::unauthenticated("bad signature"),
        };
        state.denials += 1;
        Err(denial)
    }
}

#[tonic::async_trait]
impl AclAdmin for Node {
    async fn change_acl(
        &self,
        request: Request<ChangeAclRequest>,
    ) -> Result<Response<ChangeAclResponse>, Status> {
        let mut state = self.state.lock();
        state.acl_requests.push(request.into_inner());
        let code = state.admin.pop_front().unwrap_or(20_000);
        let result = Some(AdminResult { code, message: String::new(), changed: true });
        Ok(Response::new(ChangeAclResponse { result, revision: 1 }))
    }

    async fn list_users(&self, _: Request<ListUsersRequest>) -> Result<Response<ListUsersResponse>, Status> {
        let result = Some(AdminResult { code: 20_000, ..Default::default() });
        Ok(Response::new(ListUsersResponse { result, table: Some(AclTable::default()) }))
    }
}
