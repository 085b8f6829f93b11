//! The services for users and access rules. Changes go to the leader, and reads are served locally after a barrier.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_node::listener::NodeIdentity;
use mq_protocol::acl::{self, TABLE_BYTES_LIMIT};
use mq_protocol::cluster::acl_admin_client::AclAdminClient;
use mq_protocol::cluster::acl_admin_server::AclAdmin;
use mq_protocol::cluster::acl_sync_server::AclSync;
use mq_protocol::cluster::name_acl_result::Outcome;
use mq_protocol::cluster::{
    ChangeAclRequest, ChangeAclResponse, GetAclTableRequest, GetAclTableResponse, ListUsersRequest,
    ListUsersResponse, NameAclResult,
};
use tonic::service::Interceptor;
use tonic::{Request, Response, Status};

use super::context::RequestContext;
use super::registry::forwarded;
use super::report::await_forwarded;
use super::response::respond;
use super::status;
use crate::command::Command;
use crate::error::NameError;
use crate::node::{Leader, Node};

/// A barrier that waits for a hung leader does not notice the next one, so the broker must retry soon.
const SYNC_BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct AclApi {
    pub node: Arc<Node>,
}

fn no_such_user(name: &str) -> NameError {
    NameError::NotFound(format!("user {name} does not exist"))
}

/// Guards a service that reveals the users' secrets, also while `auth.mode` enforces nothing.
pub(super) fn protect_secrets(node: Arc<Node>) -> impl Interceptor + Clone {
    move |request: Request<()>| {
        let is_open = !node.guard.is_enabled() && node.state.read().users.revision() == 0;
        let caller = request.extensions().get::<mq_auth::Caller>();
        if is_open || caller.is_some_and(|caller| node.guard.is_trusted(caller)) {
            return Ok(request);
        }
        Err(Status::permission_denied(
            "a backup of the name servers contains the users' secrets, so it needs a Super user or a node certificate",
        ))
    }
}

impl AclApi {
    async fn change(&self, request: Request<ChangeAclRequest>) -> Result<ChangeAclResponse, NameError> {
        let context = RequestContext::from_metadata(request.metadata())?;
        let mut request = request.into_inner();
        crate::acl::validate(&mut request).map_err(|error| NameError::BadRequest(error.0))?;
        let term = match self.node.leader(&context).await? {
            Leader::Local(term) => term,
            Leader::Remote(channel) => {
                let request = forwarded(&self.node, &context, request);
                return await_forwarded(&context, AclAdminClient::new(channel).change_acl(request)).await;
            }
        };
        let names: Vec<_> = request.changes.iter().map(|change| change.user.clone()).collect();
        let applied: NameAclResult =
            self.node.propose(term, &Command::Acl(request), context.deadline).await?;
        let name =
            || usize::try_from(applied.change).ok().and_then(|at| names.get(at).cloned()).unwrap_or_default();
        let result = match applied.outcome() {
            Outcome::Applied => Ok(true),
            Outcome::Unchanged => Ok(false),
            Outcome::UserExists => Err(NameError::UserExists(name())),
            Outcome::NoSuchUser => Err(no_such_user(&name())),
            Outcome::Full => Err(NameError::Forbidden(format!(
                "users and rules would take {} bytes; the limit is {TABLE_BYTES_LIMIT}",
                applied.bytes
            ))),
            Outcome::Unspecified => Err(NameError::Unknown("the state machine returned no result")),
        };
        Ok(ChangeAclResponse { result: Some(status::result(&result)), revision: applied.revision })
    }

    async fn list(&self, request: Request<ListUsersRequest>) -> Result<ListUsersResponse, NameError> {
        let context = RequestContext::from_metadata(request.metadata())?;
        let name = &request.get_ref().name;
        if !name.is_empty() {
            acl::user_name(name).map_err(|error| NameError::BadRequest(error.0))?;
        }
        self.node.barrier(context.deadline).await?;
        let table = self.node.state.read().users.list(name);
        if !name.is_empty() && table.users.is_empty() {
            return Err(no_such_user(name));
        }
        Ok(ListUsersResponse { result: Some(status::result(&Ok(false))), table: Some(table) })
    }

    async fn table(&self, request: Request<GetAclTableRequest>) -> Result<GetAclTableResponse, NameError> {
        let context = RequestContext::from_metadata(request.metadata())?;
        self.node.barrier(context.deadline.min(Instant::now() + SYNC_BARRIER_TIMEOUT)).await?;
        let published = self.node.state.read().users.published();
        Ok(GetAclTableResponse {
            result: Some(status::result(&Ok(false))),
            digest: published.digest.clone(),
            table: (published.digest != request.get_ref().known_digest).then(|| published.table.clone()),
        })
    }
}

#[tonic::async_trait]
impl AclAdmin for AclApi {
    async fn change_acl(
        &self,
        request: Request<ChangeAclRequest>,
    ) -> Result<Response<ChangeAclResponse>, Status> {
        respond(self.change(request).await)
    }

    async fn list_users(
        &self,
        request: Request<ListUsersRequest>,
    ) -> Result<Response<ListUsersResponse>, Status> {
        respond(self.list(request).await)
    }
}

#[tonic::async_trait]
impl AclSync for AclApi {
    async fn get_acl_table(
        &self,
        request: Request<GetAclTableRequest>,
    ) -> Result<Response<GetAclTableResponse>, Status> {
        // Independent of `auth.mode`, because the table contains the secrets.
        if request.extensions().get::<NodeIdentity>().is_none() {
            return Err(Status::permission_denied("GetAclTable requires a node certificate; see node_tls"));
        }
        respond(self.table(request).await)
    }
}
