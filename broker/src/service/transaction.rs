//! Ends transactions.

use mq_protocol::cluster::ItemRef;
use mq_protocol::token::TransactionId;

use super::routing::lookup;
use super::{BrokerService, Leader, serve, validate};
use crate::group::transaction::{End, HalfRef, lost_transaction};
use crate::model::{EndTransactionRequest, InvalidRequest, RequestContext, Result};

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
            let TransactionId { index, item, .. } = id;
            let result = self.cluster.on_leader(cx, &target, &request, |group, term| async move {
                let deadline = self.commit_by(cx);
                let topic = group.require_topic(lookup(topic, false, term, deadline)).await?;
                let index = group.open()?.view.epochs().index(index).ok_or_else(lost_transaction)?;
                Ok(group.end_transaction(&topic, ItemRef { index, item }, end, term, deadline).await?)
            });
            result.await
        })
        .await
    }

    /// Commits or rolls back a half message that a remoting producer names by its offsets.
    pub(crate) async fn end_remoting_transaction(
        &self,
        cx: &RequestContext,
        leader: Leader<'_>,
        half: HalfRef<'_>,
        end: End,
    ) -> Result<()> {
        leader.group.end_remoting_transaction(half, end, leader.term, self.commit_by(cx)).await?;
        Ok(())
    }
}
