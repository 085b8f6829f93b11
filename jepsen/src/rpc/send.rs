//! Sends one message, as an official client or as a native producer does.

use bytes::Bytes;
use futures::TryFutureExt;
use mq_protocol::headers::{self, ProducerSequence};
use mq_protocol::v2::{self, SendMessageRequest};
use tonic::Request;

use crate::history::queues;
use crate::history::record::Cause;
use crate::rpc::pending::VisibleAt;
use crate::rpc::{RequestError, Session, check, with_timeout};

/// A message to send. Sending it again is a retry.
#[derive(Debug, Clone)]
pub struct Outgoing {
    /// Message id.
    pub mid: String,
    /// Body.
    pub body: Bytes,
    /// The queue number and sequence of a native producer. Official clients leave the placement to the broker.
    pub native: Option<(u32, ProducerSequence)>,
    /// A queue number whose broker group must store the message, although the broker chooses the queue.
    pub broker_group_of: Option<u32>,
    /// Message group of a FIFO message.
    pub message_group: Option<String>,
    /// When a delayed or half message becomes visible.
    pub visible_at: Option<VisibleAt>,
}

impl Outgoing {
    /// Creates a normal message of an official client.
    pub fn new(mid: &str, body: Vec<u8>) -> Self {
        Self {
            mid: mid.to_owned(),
            body: body.into(),
            native: None,
            broker_group_of: None,
            message_group: None,
            visible_at: None,
        }
    }

    fn system_properties(&self) -> v2::SystemProperties {
        let (message_type, due_ms) = match self.visible_at {
            Some(VisibleAt::Due(ms)) => (v2::MessageType::Delay, Some(ms)),
            Some(VisibleAt::End) => (v2::MessageType::Transaction, None),
            None if self.message_group.is_some() => (v2::MessageType::Fifo, None),
            None => (v2::MessageType::Normal, None),
        };
        v2::SystemProperties {
            message_id: self.mid.clone(),
            queue_id: self.native.map_or(0, |(queue, _)| queues::id(queue).cast_signed()),
            message_type: message_type.into(),
            message_group: self.message_group.clone(),
            delivery_timestamp: due_ms.map(|ms| prost_types::Timestamp {
                seconds: i64::try_from(ms / 1_000).unwrap_or(i64::MAX),
                nanos: i32::try_from(ms % 1_000).unwrap_or(0) * 1_000_000,
            }),
            body_encoding: v2::Encoding::Identity.into(),
            ..Default::default()
        }
    }
}

/// The result of an acknowledged send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    /// Queue offset; 0 for a message that is not visible yet.
    pub offset: u64,
    /// Recall handle of a delayed message, or transaction id of a half message.
    pub handle: String,
}

impl Session {
    /// Sends a message once.
    pub async fn send(&mut self, message: &Outgoing) -> Result<Receipt, RequestError> {
        self.send_noting_reason(message, &mut None).await
    }

    /// Like [`Self::send`], and sets `reason` if the broker says why the outcome cannot be known.
    pub(crate) async fn send_noting_reason(
        &mut self,
        message: &Outgoing,
        reason: &mut Option<String>,
    ) -> Result<Receipt, RequestError> {
        let request = self.send_request(message)?;
        let response = self.client.send_message(request).inspect_ok(|response| {
            *reason = response
                .metadata()
                .get(headers::REASON)
                .and_then(|value| Some(value.to_str().ok()?.to_owned()));
        });
        let response = with_timeout(response).await?;
        check(response.status.as_ref())?;
        let malformed = |msg| RequestError::Unknown(Cause { code: "entries".into(), msg });
        let [entry] = <[_; 1]>::try_from(response.entries)
            .map_err(|entries| malformed(format!("OK with {} entries for one message", entries.len())))?;
        check(entry.status.as_ref())?;
        let (offset, handle) = match message.visible_at {
            Some(VisibleAt::Due(_)) => (0, entry.recall_handle),
            Some(VisibleAt::End) => (0, entry.transaction_id),
            None => (entry.offset, String::new()),
        };
        let offset = u64::try_from(offset).map_err(|_| malformed(format!("offset {offset}")))?;
        Ok(Receipt { offset, handle })
    }

    fn send_request(&self, outgoing: &Outgoing) -> Result<Request<SendMessageRequest>, RequestError> {
        let message = v2::Message {
            topic: Some(self.topic()),
            system_properties: Some(outgoing.system_properties()),
            body: outgoing.body.clone(),
            ..Default::default()
        };
        let mut request = self.request(SendMessageRequest { messages: vec![message] });
        let metadata = request.metadata_mut();
        if let Some((_, sequence)) = outgoing.native {
            metadata.insert(headers::PRODUCER, sequence.to_string().parse().map_err(RequestError::connect)?);
        }
        let queue = outgoing.native.map(|(queue, _)| queue).or(outgoing.broker_group_of);
        if let Some(queue) = queue.filter(|_| self.target.broker_groups.len() > 1) {
            let name = self.target.broker_group_of(queue);
            metadata.insert(headers::BROKER_GROUP, name.parse().map_err(RequestError::connect)?);
        }
        Ok(request)
    }
}
