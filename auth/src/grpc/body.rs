//! Reads and writes gRPC messages in HTTP bodies.

use std::convert::Infallible;
use std::task::Poll;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt as _, stream};
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use mq_protocol::ErrorCode;
use mq_protocol::cluster::AdminResult;
use mq_protocol::headers::TIMEOUT_MAX;
use prost::Message as _;
use tonic::Status;
use tonic::body::Body;

use crate::{AuditedChange, Denial};

/// A message is preceded by a compression flag and its length.
pub(super) const PREFIX: usize = 5;
const EXCESS: &str = "the request has more than one message";

/// Reads the only message of a request, with its prefix. The error codes are those of tonic's decoder.
pub(super) async fn only_message(mut body: Body, limit: usize) -> Result<Bytes, Status> {
    let read = async {
        let (mut whole, mut buffer) = (None, BytesMut::new());
        // To the end, because dropping a body earlier resets its stream.
        while let Some(frame) = body.frame().await {
            let Some(data) = frame?.into_data().ok().filter(|data| !data.is_empty()) else { continue };
            if whole.is_some() {
                return Err(Status::internal(EXCESS));
            } else if buffer.is_empty() && is_complete(&data, limit)? {
                whole = Some(data);
            } else {
                buffer.put(data);
                whole = is_complete(&buffer, limit)?.then(|| buffer.split().freeze());
            }
        }
        whole.ok_or_else(|| Status::internal("the request has no complete message"))
    };
    let late = |_| Status::deadline_exceeded("timed out reading the request");
    tokio::time::timeout(TIMEOUT_MAX, read).await.map_err(late)?
}

fn is_complete(bytes: &[u8], limit: usize) -> Result<bool, Status> {
    let Some(&[compressed, length @ ..]) = bytes.first_chunk::<PREFIX>() else { return Ok(false) };
    let length = u32::from_be_bytes(length) as usize;
    if compressed != 0 {
        return Err(Status::unimplemented("compressed requests are not supported"));
    }
    if length > limit {
        return Err(Status::out_of_range(format!("the request has {length} bytes, the limit is {limit}")));
    }
    if bytes.len() > PREFIX + length {
        Err(Status::internal(EXCESS))
    } else {
        Ok(bytes.len() == PREFIX + length)
    }
}

/// Returns a successful response with one message.
pub(super) fn response(message: &impl prost::Message) -> Response<Body> {
    let message = message.encode_to_vec();
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let mut response = Response::new(finished(framed.into(), trailers(&Status::ok(""))));
    response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

fn finished(data: Bytes, trailers: HeaderMap) -> Body {
    Body::new(StreamBody::new(stream::iter(
        [Frame::data(data), Frame::trailers(trailers)].map(Ok::<_, Infallible>),
    )))
}

fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    // The message is percent-encoded, so it is always a valid value.
    let _ = status.add_header(&mut trailers);
    trailers
}

/// Completes the audit line of a change with the result in its response.
pub(super) async fn log_result(response: Response<Body>, change: AuditedChange) -> Response<Body> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        change.finish(false, format_args!("{:?}", status.code()));
        return response;
    }
    let (head, body) = response.into_parts();
    let collected = match body.collect().await {
        Ok(collected) => collected,
        Err(status) => return status.into_http(),
    };
    let (trailers, data) = (collected.trailers().cloned().unwrap_or_default(), collected.to_bytes());
    // A response either has an `AdminResult` as its first field or is one.
    let message = data.get(PREFIX..).unwrap_or_default();
    let result = FirstField::decode(message).ok().and_then(|response| response.result);
    if let Some(AdminResult { code, .. }) = result.or_else(|| AdminResult::decode(message).ok()) {
        change.finish(code == ErrorCode::Ok as i32, code);
    }
    Response::from_parts(head, finished(data, trailers))
}

#[derive(prost::Message)]
struct FirstField {
    #[prost(message, tag = "1")]
    result: Option<AdminResult>,
}

/// Ends a streamed response with an error when `revoked` completes.
pub(super) fn until_revoked(body: Body, revoked: BoxFuture<'static, Denial>) -> Body {
    let mut open = Some((body, revoked));
    Body::new(StreamBody::new(stream::poll_fn(move |context| {
        let Some((body, revoked)) = &mut open else { return Poll::Ready(None) };
        let Poll::Ready(denial) = revoked.poll_unpin(context) else {
            return std::pin::Pin::new(body).poll_frame(context);
        };
        open = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers(&super::status(denial))))))
    })))
}
