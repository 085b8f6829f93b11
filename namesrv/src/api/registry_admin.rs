//! Operator changes to the route table.

use mq_protocol::cluster::name_result::Outcome;
use mq_protocol::cluster::registry_admin_client::RegistryAdminClient;
use mq_protocol::cluster::registry_admin_server::RegistryAdmin;
use mq_protocol::cluster::{AdminResult, ForgetBrokerGroupRequest, NameForget, NameResult};
use tonic::{Request, Response, Status};

use super::context::RequestContext;
use super::registry::{RegistryApi, forwarded};
use super::report::await_forwarded;
use super::status;
use crate::command::Command;
use crate::error::NameError;
use crate::node::{Leader, Node};

#[tonic::async_trait]
impl RegistryAdmin for RegistryApi {
    async fn forget_broker_group(
        &self,
        request: Request<ForgetBrokerGroupRequest>,
    ) -> Result<Response<AdminResult>, Status> {
        let result = forget(&self.node, request).await;
        Ok(Response::new(result.unwrap_or_else(|error| status::result(&Err(error)))))
    }
}

async fn forget(node: &Node, request: Request<ForgetBrokerGroupRequest>) -> Result<AdminResult, NameError> {
    let context = RequestContext::from_metadata(request.metadata())?;
    let request = request.into_inner();
    let term = match node.leader(&context).await? {
        Leader::Local(term) => term,
        Leader::Remote(channel) => {
            let mut client = RegistryAdminClient::new(channel);
            return await_forwarded(&context, client.forget_broker_group(forwarded(node, &context, request)))
                .await;
        }
    };
    let group = request.broker_group;
    node.barrier(context.deadline).await?;
    if node.state.read().table.group(&group).is_none() {
        return Err(NameError::NotFound(format!("broker group {group:?} is not registered")));
    }
    let command = Command::Forget(NameForget { broker_group: group.clone() });
    let applied: NameResult = node.propose(term, &command, context.deadline).await?;
    node.liveness.forget(&group);
    tracing::info!(group, "broker group forgotten at an operator's request");
    Ok(status::result(&Ok(applied.outcome() == Outcome::Applied)))
}
