//! Verifies that a duplicate is a retry, because message ids are not unique.
//!
//! A message is first proposed under the send key that all releases compute alike. If apply finds that key, the stored
//! copy shows whether this is a retry. If it is not, the message is proposed again under an exact key.

use mq_protocol::cluster::MessageResult;
use mq_protocol::message::Record;
use mq_store::LogOffset;

use super::{KeyScope, Produce};
use crate::group::BrokerGroup;
use crate::group::consume::read::{self, StoredMessage};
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
        self.produce_as(None, request).await
    }

    /// Like [`Self::produce`]. The sends of each topic and user take turns with the others.
    pub(crate) async fn produce_as(
        &self,
        user: Option<&str>,
        request: &Produce<'_>,
    ) -> Result<Vec<Result<MessageResult, BrokerError>>, Error> {
        let mut results = self.produce_scoped(user, request, KeyScope::Common).await?;
        if request.producer.is_some() {
            return Ok(results);
        }
        let original_offset = |result: &Result<MessageResult, _>| {
            result.as_ref().ok().filter(|stored| stored.repeat).map(|first| LogOffset(first.item_offset))
        };
        let (duplicates, offsets): (Vec<_>, Vec<_>) = results
            .iter()
            .enumerate()
            .filter_map(|(index, result)| Some((index, original_offset(result)?)))
            .unzip();
        if duplicates.is_empty() {
            return Ok(results);
        }
        // One read for all, since a batch can have tens of thousands of messages.
        let reading =
            Box::pin(async { read::read(&self.open()?.view.shared().records.clone(), offsets).await });
        let copies =
            tokio::time::timeout_at(request.deadline.into(), reading).await.ok().and_then(Result::ok);
        let mut copies = copies.unwrap_or_default().into_iter();
        let (mut indexes, mut messages) = (Vec::new(), Vec::new());
        for index in duplicates {
            let message = &request.messages[index];
            match copies.next().and_then(|first| is_retry(message, first)) {
                Some(true) => {}
                Some(false) => {
                    indexes.push(index);
                    messages.push(message.clone());
                }
                None => results[index] = Err(NOT_STORED_AGAIN),
            }
        }
        if !messages.is_empty() {
            let again = Produce { messages: &messages, topic: request.topic.clone(), ..*request };
            let mut stored = Box::pin(self.produce_scoped(user, &again, KeyScope::Exact))
                .await
                .unwrap_or_default()
                .into_iter();
            indexes
                .into_iter()
                .for_each(|index| results[index] = stored.next().unwrap_or(Err(NOT_STORED_AGAIN)));
        }
        Ok(results)
    }
}

/// Returns whether `first`, which has the same send key, was an attempt of the same send. `None` if it is malformed.
fn is_retry(message: &Message, first: Option<StoredMessage>) -> Option<bool> {
    let Some(stored) = first else {
        // The copy is purged. Only the key of a gRPC send names its client.
        return Some(message.remoting.is_none());
    };
    let record = Record::parse(&stored.record).ok()?;
    Some(match &message.remoting {
        Some(send) => record.prepared_offset.cast_unsigned() == send.request_id,
        // The properties of a half message are stored after its sender.
        None => record.body == &message.body[..] && record.properties.ends_with(&message.properties),
    })
}
