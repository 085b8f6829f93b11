//! RecallMessage. The handle names the broker group, so that any node takes back what any other one stored.

use mq_protocol::cluster::ItemRef;
use mq_protocol::names::Field;
use mq_protocol::token::RecallHandle;
use mq_protocol::v2;
use tonic::Response;

use super::context::CallContext;
use super::{Leader, MessagingApi, known_topic};
use crate::api::status;
use crate::group::produce::admit;
use crate::model::{Error, InvalidRequest};

impl MessagingApi {
    pub(super) async fn recall_message_call(
        &self,
        call: CallContext,
        request: v2::RecallMessageRequest,
    ) -> Result<Response<v2::RecallMessageResponse>, Error> {
        // What is taken back is found as such: repeated, it is OK.
        let call = CallContext { idempotent: true, ..call };
        let (topic, handle) = check(&request)?;
        let target = self.target_of_broker(&handle.broker_group)?;
        let (call_ref, handle, target_ref) = (&call, &handle, &target);
        let local = |term| async move {
            let deadline = self.commit_by(call_ref);
            let (group, known) = known_topic(target_ref, topic, term, deadline).await?;
            let message = ItemRef { index: handle.index, item: handle.item };
            let message_id = group.recall(&known, message, term, deadline).await?;
            Ok::<_, Error>(v2::RecallMessageResponse { status: Some(status::ok()), message_id })
        };
        let remote = |mut leader: Leader, request| async move { leader.recall_message(request).await };
        Ok(self.at_leader(call_ref, (target_ref, &request), local, remote).await)
    }
}

fn check(request: &v2::RecallMessageRequest) -> Result<(&v2::Resource, RecallHandle), InvalidRequest> {
    let topic = admit::present(request.topic.as_ref(), Field::Topic)?;
    admit::topic_name(topic)?;
    let handle = RecallHandle::decode(&request.recall_handle).map_err(|error| {
        tracing::debug!(%error, "recall handle");
        InvalidRequest::BadRequest("the recall handle is not valid".to_owned())
    })?;
    Ok((topic, handle))
}
