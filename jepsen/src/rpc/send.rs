//! Sends one message, as an official client or as a native producer does.

use bytes::Bytes;
use futures::TryFutureExt;
use mq_protocol::headers::{self, ProducerSequence};
use mq_protocol::v2::SendMessageRequest;
use tonic::Request;

use super::wire::{Draft, Timing};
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

    fn draft(&self, varied: bool) -> Draft {
        let timing = match self.visible_at {
            Some(VisibleAt::Due(ms)) => Timing::AtMs(ms),
            Some(VisibleAt::End) => Timing::Half(None),
            None => Timing::Now,
        };
        let content = match varied {
            true => Draft::varied(&self.mid, self.body.clone()),
            false => Draft { mid: self.mid.clone(), body: self.body.clone(), ..Draft::default() },
        };
        Draft { message_group: self.message_group.clone(), timing, ..content }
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
        if let Some((producer, queue)) = self.remoting.as_ref().zip(self.target.remoting_queue(message)) {
            return producer.send(message.draft(true), queue).await;
        }
        self.send_noting_reason(message, None, &mut None).await
    }

    /// Like [`Self::send`], and sets `reason` if the broker says why the outcome cannot be known.
    ///
    /// With `mixed_with`, a copy for that topic precedes the message and takes the sequence before it. Its result is ignored.
    pub(crate) async fn send_noting_reason(
        &mut self,
        message: &Outgoing,
        mixed_with: Option<&str>,
        reason: &mut Option<String>,
    ) -> Result<Receipt, RequestError> {
        let request = self.send_request(message, mixed_with)?;
        let response = self.client.send_message(request).inspect_ok(|response| {
            *reason = response
                .metadata()
                .get(headers::REASON)
                .and_then(|value| Some(value.to_str().ok()?.to_owned()));
        });
        let mut response = with_timeout(response).await?;
        if mixed_with.is_some() && response.entries.len() == 2 {
            let copy = response.entries.remove(0);
            response.status.clone_from(&response.entries[0].status);
            // It may concern only the other topic.
            reason.take_if(|_| check(response.status.as_ref()).is_ok());
            if let Err(RequestError::Fail(cause)) = check(response.status.as_ref())
                && !matches!(check(copy.status.as_ref()), Err(RequestError::Fail(_)))
            {
                // The copy may have raised the producer's floor.
                return Err(RequestError::Unknown(cause));
            }
        }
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

    fn send_request(
        &self,
        outgoing: &Outgoing,
        mixed_with: Option<&str>,
    ) -> Result<Request<SendMessageRequest>, RequestError> {
        let queue = outgoing.native.map_or(0, |(queue, _)| queues::id(queue));
        let message = outgoing.draft(self.target.is_varied()).to_grpc(self.topic(), queue);
        let copy = mixed_with.map(|name| {
            let mut copy = message.clone();
            name.clone_into(&mut copy.topic.get_or_insert_default().name);
            copy
        });
        let mut request =
            self.request(SendMessageRequest { messages: copy.into_iter().chain([message]).collect() });
        let metadata = request.metadata_mut();
        if let Some((_, mut sequence)) = outgoing.native {
            sequence.first_sequence -= u64::from(mixed_with.is_some());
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
