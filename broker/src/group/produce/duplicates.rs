//! Verifies that a duplicate is a retry, because message ids are not unique.
//!
//! A message is first proposed under the send key that all releases compute alike. If apply finds that key, the stored
//! copy shows whether this is a retry. If it is not, the message is proposed again under an exact key.

use mq_protocol::cluster::MessageResult;
use mq_protocol::message::Record;
use mq_store::LogOffset;

use super::{KeyScope, Produce};
use crate::group::BrokerGroup;
use crate::group::consume::read;
use crate::model::{BrokerError, Error, Message};

const NOT_STORED_AGAIN: BrokerError =
    BrokerError::Unknown { reason: "failed to store a message that was sent again" };

impl BrokerGroup {
    /// Stores the messages in one frame and returns a result for each, in order. `Ok` means that the message
    /// is fsynced on a quorum and applied locally. If the whole request fails, nothing was stored, unless the
    /// error is `Unknown`. Messages that have the send key of a different message follow in a second frame.
    pub async fn produce(
        &self,
        request: &Produce<'_>,
    ) -> Result<Vec<Result<MessageResult, BrokerError>>, Error> {
        let mut results = self.produce_scoped(request, KeyScope::Common).await?;
        if request.producer.is_some() {
            return Ok(results);
        }
        let (mut indexes, mut messages) = (Vec::new(), Vec::new());
        for (index, (message, result)) in request.messages.iter().zip(&mut results).enumerate() {
            let Some(first) = result.as_ref().ok().filter(|stored| stored.repeat) else { continue };
            match tokio::time::timeout_at(request.deadline.into(), Box::pin(self.is_retry(message, first)))
                .await
            {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => {
                    indexes.push(index);
                    messages.push(message.clone());
                }
                _ => *result = Err(NOT_STORED_AGAIN),
            }
        }
        if !messages.is_empty() {
            let again = Produce { messages: &messages, topic: request.topic.clone(), ..*request };
            let mut stored =
                Box::pin(self.produce_scoped(&again, KeyScope::Exact)).await.unwrap_or_default().into_iter();
            indexes
                .into_iter()
                .for_each(|index| results[index] = stored.next().unwrap_or(Err(NOT_STORED_AGAIN)));
        }
        Ok(results)
    }

    /// Returns whether `first`, which has the same send key, was an attempt of the same send.
    async fn is_retry(&self, message: &Message, first: &MessageResult) -> Result<bool, BrokerError> {
        let records = self.open()?.view.shared().records.clone();
        let Some(stored) = read::read(&records, vec![LogOffset(first.item_offset)]).await?.pop().flatten()
        else {
            // The copy is purged. Only the key of a gRPC send names its client.
            return Ok(message.remoting.is_none());
        };
        let record = Record::parse(&stored.record).map_err(BrokerError::malformed_record)?;
        Ok(match &message.remoting {
            Some(send) => record.prepared_offset.cast_unsigned() == send.request_id,
            // The properties of a half message are stored after its sender.
            None => record.body == &message.body[..] && record.properties.ends_with(&message.properties),
        })
    }
}
