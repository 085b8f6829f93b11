//! `SendMessage`. An idempotent producer may mix topics in one request; each run of one topic is then a send of its own.

use futures::future::join_all;
use mq_protocol::{headers, v2};
use tonic::Request;
use tonic::metadata::MetadataMap;

use super::{GrpcFrontend, Reply, decode};
use crate::model::{RequestContext, Result, SendResult};
use crate::service::validate::MESSAGES_MAX;
use crate::service::wire::convert::signed;

impl GrpcFrontend {
    pub(super) async fn send(
        &self,
        request: Request<v2::SendMessageRequest>,
    ) -> Reply<v2::SendMessageResponse> {
        let metadata = request.metadata().clone();
        let (mut call, v2::SendMessageRequest { messages }) = self.call(request);
        let ids: Vec<_> = messages
            .iter()
            .map(|message| Some(message.system_properties.as_ref()?.message_id.clone()))
            .collect();
        let may_mix = metadata.contains_key(headers::PRODUCER);
        if may_mix {
            call.set_header(headers::MIXED_TOPICS, "1");
        }
        let results = if may_mix && messages.len() <= MESSAGES_MAX && runs(&messages).nth(1).is_some() {
            call.run(async { Ok(Box::pin(self.send_runs(&call.cx, messages, &metadata)).await) }).await
        } else {
            call.run(async { self.service.send(&call.cx, decode::send(messages, &metadata)?).await }).await
        };
        let (status, statuses) = call.batch_status(&results);
        let entries =
            results.unwrap_or_default().into_iter().zip(statuses).zip(ids).map(|((result, status), id)| {
                let offset = result.as_ref().map_or(0, |sent| sent.queue_offset.map_or(-1, signed));
                let SendResult { recall_handle, transaction_id, .. } = result.unwrap_or_default();
                v2::SendResultEntry {
                    status: Some(status),
                    message_id: id.unwrap_or_default(),
                    transaction_id,
                    offset,
                    recall_handle,
                }
            });
        let response = v2::SendMessageResponse { status: Some(status), entries: entries.collect() };
        Ok(call.finish(&self.service.metrics, "SendMessage", response))
    }

    /// Sends the runs concurrently, and returns one result per message.
    async fn send_runs(
        &self,
        cx: &RequestContext,
        messages: Vec<v2::Message>,
        metadata: &MetadataMap,
    ) -> Vec<Result<SendResult>> {
        let runs: Vec<_> = runs(&messages).collect();
        let (mut messages, mut position) = (messages.into_iter(), 0);
        let sends = runs.into_iter().map(|len| {
            let mut request = decode::send(messages.by_ref().take(len).collect(), metadata);
            if let Some(sequence) = request.as_mut().ok().and_then(|request| request.sequence.as_mut()) {
                // The leader rejects the highest sequence.
                sequence.first_sequence = sequence.first_sequence.saturating_add(position);
            }
            position += len as u64;
            async move {
                let sent = async { self.service.send(cx, request?).await };
                sent.await.unwrap_or_else(|error| vec![Err(error); len])
            }
        });
        join_all(sends).await.into_iter().flatten().collect()
    }
}

/// Returns the lengths of the runs of one topic.
fn runs(messages: &[v2::Message]) -> impl Iterator<Item = usize> {
    messages.chunk_by(|one, next| one.topic == next.topic).map(<[_]>::len)
}
