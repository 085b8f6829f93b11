//! Ends transactions, and delivers transaction checks to producers anywhere in the cluster.

use std::time::Duration;

use futures::future::BoxFuture;
use mq_protocol::cluster::ItemRef;
use mq_protocol::token::TransactionId;

use super::routing::lookup;
use super::{BrokerService, serve, validate};
use crate::group::BrokerGroup;
use crate::group::transaction::{CheckSender, End};
use crate::model::{
    CheckTransactionRequest, ClientCommand, EndTransactionRequest, InvalidRequest, RequestContext, Result,
};

/// How long another node may take to pass a check to a producer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl BrokerService {
    /// Commits or rolls back a half message. Without a decision nothing changes and the checks continue.
    pub async fn end_transaction(&self, cx: &RequestContext, request: EndTransactionRequest) -> Result<()> {
        serve::<EndTransactionRequest>(cx, async {
            let topic = &request.topic;
            validate::topic(topic)?;
            let id =
                TransactionId::decode(&request.transaction_id).map_err(|_| InvalidRequest::TransactionId)?;
            let target = self.cluster.named_target(&id.broker_group)?;
            let Some(commit) = request.commit else { return Ok(()) };
            let end = if commit { End::Commit } else { End::Rollback };
            let message = ItemRef { index: id.index, item: id.item };
            let result = self.cluster.on_leader(cx, &target, &request, |group, term| async move {
                let deadline = self.commit_by(cx);
                let topic = group.require_topic(lookup(topic, false, term, deadline)).await?;
                Ok(group.end_transaction(&topic, message, end, term, deadline).await?)
            });
            result.await
        })
        .await
    }

    /// Pushes a check to one producer of the topic that is connected to this node. Returns whether there was one.
    pub fn check_transaction(&self, check: CheckTransactionRequest) -> bool {
        self.producers.push(&check.topic.clone(), &ClientCommand::CheckTransaction(check))
    }
}

impl CheckSender for BrokerService {
    /// Tries this node, then the group's other members, then every other broker.
    fn send_check<'a>(
        &'a self,
        group: &'a BrokerGroup,
        check: CheckTransactionRequest,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            if self.check_transaction(check.clone()) {
                return true;
            }
            let status = group.raft.status();
            for member in status.members.iter().filter(|member| member.id != status.node_id) {
                if self.relay_check(&member.api_address, &check).await {
                    return true;
                }
            }
            let members = status.members.iter().map(|member| member.api_address.as_str()).collect();
            for address in self.cluster.other_brokers.except(&members).await {
                if self.relay_check(&address, &check).await {
                    return true;
                }
            }
            false
        })
    }
}

impl BrokerService {
    async fn relay_check(&self, address: &str, check: &CheckTransactionRequest) -> bool {
        self.cluster.forwarder.try_send(None, address, check, CHECK_TIMEOUT).await == Some(true)
    }
}
