//! Stores the messages of remoting producers, which keep a message's id when the application sends it again.
//!
//! A message is first proposed under a key of its content. If apply finds that key, the stored copy shows whether this is
//! a retry. If it is not, the message is proposed again under a key that includes the request id.

use mq_protocol::cluster::MessageResult;
use mq_protocol::message::Record;
use mq_store::LogOffset;

use super::{KeyScope, Produce};
use crate::group::BrokerGroup;
use crate::group::consume::read;
use crate::model::{BrokerError, Error, Message, RETRY_WINDOW};

const NOT_STORED_AGAIN: BrokerError =
    BrokerError::Unknown { reason: "failed to store a message that was sent again" };

impl BrokerGroup {
    /// Like [`BrokerGroup::produce`].
    pub(crate) async fn produce_remoting(
        &self,
        request: &Produce<'_>,
    ) -> Result<Vec<Result<MessageResult, BrokerError>>, Error> {
        self.require_remoting()?;
        let mut results = self.produce(request).await?;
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
            let mut stored = Box::pin(self.produce_scoped(&again, KeyScope::Request))
                .await
                .unwrap_or_default()
                .into_iter();
            indexes
                .into_iter()
                .for_each(|index| results[index] = stored.next().unwrap_or(Err(NOT_STORED_AGAIN)));
        }
        Ok(results)
    }

    /// Returns whether `first`, which has the same content, was an attempt of the same send.
    async fn is_retry(&self, message: &Message, first: &MessageResult) -> Result<bool, BrokerError> {
        let Some(send) = &message.remoting else { return Ok(true) };
        let view = &self.open()?.view;
        let age_ms = self.raft.due_time().max(view.due_time()).saturating_sub(first.store_time);
        let records = view.shared().records.clone();
        let Some(stored) = read::read(&records, vec![LogOffset(first.item_offset)]).await?.pop().flatten()
        else {
            return Ok(false);
        };
        let record = Record::parse(&stored.record).map_err(BrokerError::malformed_record)?;
        let first_id = record.prepared_offset.cast_unsigned();
        // The high half of a request id identifies the connection.
        let is_other_connection = first_id >> 32 != send.request_id >> 32;
        let is_young = u128::from(age_ms) < RETRY_WINDOW.as_millis();
        Ok(first_id == send.request_id || (send.may_be_retry && is_other_connection && is_young))
    }
}
