//! `ReceiveMessage` and `PullMessage`. Both stream a status, then the messages, then one closing item.

use std::sync::Arc;
use std::task::Poll;

use futures::stream::{self, BoxStream, StreamExt as _};
use mq_protocol::convert::timestamp;
use mq_protocol::v2;
use tonic::{Request, Response};

use super::call::Call;
use super::language::Language;
use super::{GrpcFrontend, decode, inflate};
use crate::model::{BrokerError, ClientInfo, Delivery, Error, ErrorCode, Holder, Outcome, Resource, Result};
use crate::service::wire::convert::{encode_delivery_with, signed};

type Items<T> = Response<BoxStream<'static, tonic::Result<T>>>;

impl GrpcFrontend {
    pub(super) async fn receive(
        &self,
        request: Request<v2::ReceiveMessageRequest>,
    ) -> Items<v2::ReceiveMessageResponse> {
        let (mut call, request) = self.call(request);
        // Only the node that holds the client's connection can see whether the response is written.
        let tracked = request.auto_renew && call.cx.forwarded_by().is_none();
        let (mut handles, mut codecs) = (Vec::new(), Vec::new());
        let mut holder = Holder::default();
        let result = call.run(async {
            let request = decode::pop(request)?;
            holder = self.pending.admit(&request.group)?;
            let topic = request.topic.clone();
            let deliveries = self.permitted(&call, &topic, self.service.pop(&call.cx, request).await?)?;
            handles.extend(
                deliveries.iter().filter(|_| tracked).map(|delivery| delivery.receipt_handle.clone()),
            );
            codecs = inflate::codecs(&deliveries, &call.cx.client);
            encode_messages(&call.as_requested(&topic), deliveries, &call.cx.client)
        });
        let result = result.await;
        let (service, connection) = (Arc::clone(&self.service), call.cx.client.connection.clone());
        let mut written = (result.is_ok() && !handles.is_empty()).then_some((handles, connection));
        let items = receive_items(&mut call, result, self.service.clock.wall_ms());
        let end = stream::poll_fn(move |_| {
            if let Some((handles, connection)) = written.take() {
                service.deliveries.written(handles, connection);
            }
            Poll::Ready(None)
        });
        let items = self.pending.stream(items, &call.cx, holder);
        let items = inflate::stream(&self.service, items, codecs, |item| match &mut item.content {
            Some(v2::receive_message_response::Content::Message(message)) => Some(message),
            _ => None,
        });
        let items = items.chain(end).boxed();
        call.finish(&self.service.metrics, "ReceiveMessage", items)
    }

    /// Withholds the deliveries that the user may not read, and fails if that leaves none. They are redelivered.
    fn permitted(
        &self,
        call: &Call,
        topic: &Resource,
        mut deliveries: Vec<Delivery>,
    ) -> Result<Vec<Delivery>> {
        let mut denial = None;
        deliveries.retain(|delivery| {
            let result = self.service.authorize_record(&call.cx, &topic.name, &delivery.record);
            result.map_err(|error| denial = Some(error)).is_ok()
        });
        denial.filter(|_| deliveries.is_empty()).map_or(Ok(deliveries), Err)
    }

    pub(super) async fn pull(
        &self,
        request: Request<v2::PullMessageRequest>,
    ) -> Items<v2::PullMessageResponse> {
        use v2::pull_message_response::Content;
        let (mut call, request) = self.call(request);
        let (mut next_offset, mut codecs) = (None, Vec::new());
        let mut holder = Holder::default();
        let result = call.run(async {
            let request = decode::pull(request)?;
            holder = self.pending.admit(&request.group)?;
            let (topic, offset) = (request.queue.topic.clone(), request.offset);
            let pulled = self.service.pull(&call.cx, request).await?;
            if pulled.out_of_range {
                next_offset = Some(pulled.next_offset);
                let detail = format!("{offset}; continue at {}", pulled.next_offset);
                return Err(BrokerError::OffsetOutOfRange { detail }.into());
            }
            for message in &pulled.messages {
                self.service.authorize_record(&call.cx, &topic.name, &message.record)?;
            }
            codecs = inflate::codecs(&pulled.messages, &call.cx.client);
            let messages = encode_messages(&call.as_requested(&topic), pulled.messages, &call.cx.client)?;
            next_offset = Some(pulled.next_offset);
            Ok(messages)
        });
        let result = result.await.and_then(non_empty);
        let mut items = vec![Content::Status(call.status(&result))];
        items.extend(result.into_iter().flatten().map(Content::Message));
        items.extend(next_offset.map(|offset| Content::NextOffset(signed(offset))));
        let items = items.into_iter().map(|content| v2::PullMessageResponse { content: Some(content) });
        let items = self.pending.stream(items.collect(), &call.cx, holder);
        let items = inflate::stream(&self.service, items, codecs, |item| match &mut item.content {
            Some(Content::Message(message)) => Some(message),
            _ => None,
        });
        call.finish(&self.service.metrics, "PullMessage", items)
    }
}

/// Encodes the result of a receive. An unknown outcome is reported as an empty poll, because any messages that were taken
/// are redelivered. Only the missing delivery timestamp distinguishes it.
fn receive_items(
    call: &mut Call,
    result: Result<Vec<v2::Message>>,
    now_ms: u64,
) -> Vec<v2::ReceiveMessageResponse> {
    use v2::receive_message_response::Content;
    let unknown = result.as_ref().is_err_and(|error| error.outcome == Outcome::Unknown);
    let result = if unknown { Ok(Vec::new()) } else { result }.and_then(non_empty);
    let mut items = vec![Content::Status(call.status(&result))];
    items.extend(result.into_iter().flatten().map(Content::Message));
    items.extend((!unknown).then(|| Content::DeliveryTimestamp(timestamp(signed(now_ms)))));
    items.into_iter().map(|content| v2::ReceiveMessageResponse { content: Some(content) }).collect()
}

fn encode_messages(
    topic: &Resource,
    deliveries: Vec<Delivery>,
    client: &ClientInfo,
) -> Result<Vec<v2::Message>> {
    // RaftMQ's own client does not read the digest, which takes a tenth of the time of a delivery.
    let digest = Language::detect(client) != Language::Native;
    deliveries.into_iter().map(|delivery| Ok(encode_delivery_with(topic, delivery, digest)?)).collect()
}

fn non_empty(messages: Vec<v2::Message>) -> Result<Vec<v2::Message>> {
    if messages.is_empty() {
        return Err(Error::new(ErrorCode::MessageNotFound, "no new message within the polling time".into()));
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use v2::receive_message_response::Content;

    use super::*;

    fn contents(code: ErrorCode) -> Vec<Content> {
        let items =
            receive_items(&mut Call::new(Request::new(()), false).0, Err(Error::new(code, String::new())), 1);
        items.into_iter().filter_map(|item| item.content).collect()
    }

    #[test]
    fn empty_response_has_a_timestamp_only_if_nothing_was_taken() {
        let [Content::Status(status), Content::DeliveryTimestamp(_)] = &contents(ErrorCode::Forbidden)[..]
        else {
            panic!("a rejection is a status and a timestamp");
        };
        assert_eq!(status.code(), ErrorCode::Forbidden);
        let [Content::Status(status)] = &contents(ErrorCode::ProxyTimeout)[..] else {
            panic!("an unknown outcome is only a status");
        };
        assert_eq!(status.code(), ErrorCode::MessageNotFound);
    }
}
