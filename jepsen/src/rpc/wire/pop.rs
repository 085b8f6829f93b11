//! The remoting side of a [`Session`](crate::rpc::Session)'s receives, acks and nacks.
//!
//! Its handles are those of RocketMQ's Java client, with spaces between their fields. Those of gRPC have no space.

use std::time::{Duration, Instant};

use mq_remoting::{Frame, request, response};
use serde_json::json;
use tokio::sync::Mutex;

use super::{Dialect, Link, Protocol, Seen};
use crate::generator::stream;
use crate::history::record::{Cause, Delivery};
use crate::rpc::remoting::malformed;
use crate::rpc::{POLL, POLL_SLACK, ReceiveResponse, ReceivedMessage, RequestError, Target};

/// The field of a handle that names the broker group.
const BROKER_GROUP: usize = 5;

/// Returns whether a handle came from a remoting pop.
pub(crate) fn is_handle(handle: &str) -> bool {
    handle.contains(' ')
}

/// Returns a field of a handle.
pub(crate) fn field(handle: &str, index: usize) -> &str {
    handle.split(' ').nth(index).unwrap_or_default()
}

/// Encodes a pop of all queues and tags.
pub(crate) fn pop_request(
    group: &str,
    topic: &str,
    batch: usize,
    invisible: Duration,
    poll: Duration,
) -> Frame {
    Frame::request(request::POP_MESSAGE)
        .with("consumerGroup", group)
        .with("topic", topic)
        .with("queueId", -1)
        .with("maxMsgNums", batch)
        .with("invisibleTime", invisible.as_millis())
        .with("pollTime", poll.as_millis())
        .with("initMode", 0)
}

/// Encodes an ack or, with a duration, a change of the invisible duration.
pub(crate) fn settle_request(group: &str, topic: &str, handle: &str, invisible: Option<Duration>) -> Frame {
    let request = match invisible {
        Some(time) => {
            Frame::request(request::CHANGE_MESSAGE_INVISIBLETIME).with("invisibleTime", time.as_millis())
        }
        None => Frame::request(request::ACK_MESSAGE),
    };
    let request = request.with("consumerGroup", group).with("topic", topic).with("extraInfo", handle);
    request.with("queueId", field(handle, 6)).with("offset", field(handle, 7))
}

/// One client's connections to one broker, by the index of the broker group.
#[derive(Debug)]
pub(crate) struct PopConsumer {
    links: Vec<Mutex<Link>>,
    /// Whether it receives over remoting. Otherwise it only settles what an earlier client of its worker has popped.
    pub pops: bool,
    target: Target,
}

impl PopConsumer {
    /// Returns `None` unless the target's requests may use remoting. `address` is the broker's gRPC address.
    pub(crate) fn new(address: &str, client_id: &str, target: &Target) -> Option<Self> {
        let wire = target.connectors.user.wire.as_ref().filter(|wire| wire.protocol != Protocol::Grpc)?;
        let node = wire.clients.iter().position(|client| client == address)?;
        let link = |ports: &Vec<String>| {
            // A binary header has no room for these request codes.
            let mut link = Link::new(&target.connectors, Dialect::JAVA);
            link.use_address(&ports[node]);
            link.greeting =
                Some(Frame::request(request::HEART_BEAT).with_json(&json!({ "clientID": client_id })));
            Mutex::new(link)
        };
        let (links, pops) =
            (wire.ports.iter().map(link).collect(), wire.uses_remoting(&mut stream(1, client_id)));
        Some(Self { links, pops, target: target.clone() })
    }

    async fn call(
        &self,
        broker_group: &str,
        request: Frame,
        accepted: &[i32],
    ) -> Result<Frame, RequestError> {
        let index = self.target.broker_groups.iter().position(|name| name == broker_group);
        let index = index.ok_or_else(|| malformed(format!("unknown broker group {broker_group:?}")))?;
        self.links[index].lock().await.call(request, accepted).await
    }

    /// Returns `None` if the leader's release or feature level has no POP over remoting.
    pub(crate) async fn pop(
        &self,
        (group, broker_group): (&str, &str),
        batch: u32,
        invisible: Duration,
        attempt_id: Option<&str>,
    ) -> Result<Option<ReceiveResponse>, RequestError> {
        let request = pop_request(group, &self.target.topic, batch as usize, invisible, POLL);
        let (request, began) = (request.with("attemptId", attempt_id.unwrap_or_default()), Instant::now());
        let accepted =
            [response::POLLING_TIMEOUT, response::POLLING_FULL, response::REQUEST_CODE_NOT_SUPPORTED];
        let response = match self.call(broker_group, request, &accepted).await {
            Err(error) if error.to_string().contains("needs feature level") => return Ok(None),
            response => response?,
        };
        match response.code {
            response::REQUEST_CODE_NOT_SUPPORTED => return Ok(None),
            response::POLLING_FULL => return Err(RequestError::Fail(cause(response))),
            // After an unknown outcome, a pop finds nothing and has the error in its remark.
            _ if !response.remark.is_empty() => return Err(RequestError::Unknown(cause(response))),
            _ => {}
        }
        let received = |seen: Seen| {
            let ((mid, intact), queue) = (seen.verify(true), self.target.queue_in(broker_group, seen.queue));
            let delivery = Delivery { mid, queue, offset: seen.offset, attempt: seen.attempt, intact };
            ReceivedMessage { delivery, handle: seen.handle, message_id: seen.content.mid }
        };
        let messages = Seen::from_remoting(&response.body, Dialect::JAVA).map_err(malformed)?;
        let truncated = messages.is_empty() && began.elapsed() + POLL_SLACK < POLL;
        Ok(Some(ReceiveResponse { messages: messages.into_iter().map(received).collect(), truncated }))
    }

    /// Acknowledges a delivery or, with a duration, changes its invisible duration.
    pub(crate) async fn settle(
        &self,
        group: &str,
        handle: &str,
        invisible: Option<Duration>,
    ) -> Result<(), RequestError> {
        let request = settle_request(group, &self.target.topic, handle, invisible);
        let accepted = [response::NO_MESSAGE, response::REQUEST_CODE_NOT_SUPPORTED];
        let response = self.call(field(handle, BROKER_GROUP), request, &accepted).await?;
        match response.code {
            response::SUCCESS => Ok(()),
            response::NO_MESSAGE if invisible.is_none() => Err(RequestError::Fail(cause(response))),
            // The broker may have repeated the request after a first attempt took effect.
            _ => Err(RequestError::Unknown(cause(response))),
        }
    }
}

fn cause(response: Frame) -> Cause {
    Cause { code: format!("remoting-{}", response.code), msg: response.remark }
}
