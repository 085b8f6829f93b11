//! EndTransaction. The transaction id names the broker group, so that any node ends what any other one stored.

use mq_protocol::cluster::ItemRef;
use mq_protocol::names::Field;
use mq_protocol::token::TransactionId;
use mq_protocol::v2;
use mq_protocol::v2::TransactionResolution as Resolution;
use tonic::Response;

use super::context::CallContext;
use super::{Leader, MessagingApi, known_topic};
use crate::api::status;
use crate::cluster::forward::respond;
use crate::group::produce::admit;
use crate::group::transaction::End;
use crate::model::{Error, InvalidRequest};

impl MessagingApi {
    pub(super) async fn end_transaction_call(
        &self,
        call: CallContext,
        request: v2::EndTransactionRequest,
    ) -> Result<Response<v2::EndTransactionResponse>, Error> {
        // The first end counts, and the same one repeated is OK.
        let call = CallContext { idempotent: true, ..call };
        let (topic, id) = check(&request)?;
        let target = self.target_of_broker(&id.broker_group)?;
        let end = match request.resolution() {
            Resolution::Commit => End::Commit,
            Resolution::Rollback => End::Rollback,
            // "Not known yet": nothing changes, the checks go on.
            Resolution::Unspecified => {
                let answer = v2::EndTransactionResponse { status: Some(status::ok()) };
                return Ok(respond(&call, None, Ok(answer)));
            }
        };
        let (call_ref, target_ref) = (&call, &target);
        let message = ItemRef { index: id.index, item: id.item };
        let local = |term| async move {
            let deadline = self.commit_by(call_ref);
            let (group, known) = known_topic(target_ref, topic, term, deadline).await?;
            group.end_transaction(&known, message, end, (term, deadline)).await?;
            Ok::<_, Error>(v2::EndTransactionResponse { status: Some(status::ok()) })
        };
        let remote = |mut leader: Leader, request| async move { leader.end_transaction(request).await };
        Ok(self.at_leader(call_ref, (target_ref, &request), local, remote).await)
    }
}

fn check(request: &v2::EndTransactionRequest) -> Result<(&v2::Resource, TransactionId), InvalidRequest> {
    let topic = admit::present(request.topic.as_ref(), Field::Topic)?;
    admit::topic_name(topic)?;
    let id = TransactionId::decode(&request.transaction_id).map_err(|error| {
        tracing::debug!(%error, "transaction id");
        InvalidRequest::TransactionId
    })?;
    Ok((topic, id))
}
