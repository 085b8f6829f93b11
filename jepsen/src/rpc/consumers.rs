//! gRPC requests on the state of a consumer group: pulls, offsets, nacks and dead letters.

use std::time::Duration;

use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{PutSubscriptionGroupRequest, ResetOffsetRequest};
use mq_protocol::v2::{self, Code};

use super::{
    MESSAGE_NOT_FOUND, OK, REQUEST_TIMEOUT, ReceivedMessage, RequestError, Session, Target, admin, check,
    duration, parse_delivery, resource, with_timeout,
};
use crate::history::queues;
use crate::history::record::Delivery;

/// Long-polling timeout of a pull.
pub const PULL_POLL: Duration = Duration::from_millis(200);

impl Session {
    fn queue(&self, queue: u32) -> Option<v2::MessageQueue> {
        let name = self.target.broker_group_of(queue).to_owned();
        Some(v2::MessageQueue {
            topic: Some(self.topic()),
            id: queues::id(queue).cast_signed(),
            broker: Some(v2::Broker { name, id: 0, endpoints: None }),
            ..Default::default()
        })
    }

    /// Pulls up to `batch` messages of a queue, starting at `from`.
    pub async fn pull(
        &mut self,
        group: &str,
        queue: u32,
        from: u64,
        batch: u32,
    ) -> Result<Vec<Delivery>, RequestError> {
        let messages = self.pull_messages(group, queue, from, batch).await?.into_iter();
        Ok(messages
            .map(|message| Delivery { queue, ..parse_delivery(message, &self.target).delivery })
            .collect())
    }

    /// Pulls from a dead-letter topic whose messages come from the topic `origin`.
    pub async fn pull_dead_letters(
        &mut self,
        group: &str,
        queue: u32,
        from: u64,
        origin: &str,
    ) -> Result<Vec<Delivery>, RequestError> {
        let messages = self.pull_messages(group, queue, from, 32).await?;
        let parse = |message: v2::Message| {
            let named =
                message.system_properties.as_ref().and_then(|system| system.dead_letter_queue.clone());
            let Delivery { mid, offset, attempt, intact, .. } =
                parse_delivery(message, &self.target).delivery;
            let intact =
                intact && named.is_some_and(|named| named.topic == origin && named.message_id == mid);
            // The broker counts this pull as one more attempt.
            Delivery { mid, queue, offset, attempt: attempt.saturating_sub(1), intact }
        };
        Ok(messages.into_iter().map(parse).collect())
    }

    async fn pull_messages(
        &mut self,
        group: &str,
        queue: u32,
        from: u64,
        batch: u32,
    ) -> Result<Vec<v2::Message>, RequestError> {
        use v2::pull_message_response::Content;
        let request = self.request(v2::PullMessageRequest {
            group: Some(resource(group)),
            message_queue: self.queue(queue),
            offset: from.cast_signed(),
            batch_size: batch.cast_signed(),
            filter_expression: Some(v2::FilterExpression {
                r#type: v2::FilterType::Tag.into(),
                expression: "*".into(),
            }),
            long_polling_timeout: Some(duration(PULL_POLL)),
        });
        let read = async {
            let mut stream = self.client.pull_message(request).await?.into_inner();
            let (mut messages, mut status) = (Vec::new(), None);
            while let Some(item) = stream.message().await? {
                match item.content {
                    Some(Content::Status(received)) => status = Some(received),
                    Some(Content::Message(message)) => messages.push(message),
                    Some(Content::NextOffset(_)) | None => {}
                }
            }
            Ok((messages, status))
        };
        let read =
            tokio::time::timeout(REQUEST_TIMEOUT, read).await.map_err(|_| RequestError::timed_out())?;
        match read.map_err(|status| RequestError::broken(&status))? {
            (messages, Some(status)) if [OK, MESSAGE_NOT_FOUND].contains(&status.code) => Ok(messages),
            (_, status) => Err(RequestError::from_status(status.as_ref())),
        }
    }

    /// Returns the offset of a queue's next message, or 0 if the topic is not in its broker group.
    pub async fn end_offset(&mut self, queue: u32) -> Result<u64, RequestError> {
        let request = self.request(v2::QueryOffsetRequest {
            message_queue: self.queue(queue),
            query_offset_policy: v2::QueryOffsetPolicy::End.into(),
            timestamp: None,
        });
        let response = with_timeout(self.client.query_offset(request)).await?;
        Ok(found(response.status, response.offset, Code::TopicNotFound)?.unwrap_or(0))
    }

    /// Stores a consumer group's offset.
    pub async fn update_offset(&mut self, group: &str, queue: u32, offset: u64) -> Result<(), RequestError> {
        let request = self.request(v2::UpdateOffsetRequest {
            group: Some(resource(group)),
            message_queue: self.queue(queue),
            offset: offset.cast_signed(),
        });
        check(with_timeout(self.client.update_offset(request)).await?.status.as_ref())
    }

    /// Returns a consumer group's offset, if it has one.
    pub async fn get_offset(&mut self, group: &str, queue: u32) -> Result<Option<u64>, RequestError> {
        let request = self
            .request(v2::GetOffsetRequest { group: Some(resource(group)), message_queue: self.queue(queue) });
        let response = with_timeout(self.client.get_offset(request)).await?;
        found(response.status, response.offset, Code::OffsetNotFound)
    }

    /// Makes a delivery visible again at once.
    pub async fn nack(&mut self, group: &str, message: &ReceivedMessage) -> Result<(), RequestError> {
        if let Some(consumer) = self.consumer_of(message) {
            return consumer.settle(group, &message.handle, Some(Duration::ZERO)).await;
        }
        let request = self.request(v2::ChangeInvisibleDurationRequest {
            group: Some(resource(group)),
            topic: Some(self.topic()),
            receipt_handle: message.handle.clone(),
            invisible_duration: Some(duration(Duration::ZERO)),
            message_id: message.message_id.clone(),
            ..Default::default()
        });
        check_nack(with_timeout(self.client.change_invisible_duration(request)).await?.status.as_ref())
    }

    /// Moves a delivery to the group's dead-letter queue.
    pub async fn forward(&mut self, group: &str, message: &ReceivedMessage) -> Result<(), RequestError> {
        let request = self.request(v2::ForwardMessageToDeadLetterQueueRequest {
            group: Some(resource(group)),
            topic: Some(self.topic()),
            receipt_handle: message.handle.clone(),
            message_id: message.message_id.clone(),
            ..Default::default()
        });
        check(with_timeout(self.client.forward_message_to_dead_letter_queue(request)).await?.status.as_ref())
    }
}

/// An invalid handle leaves the outcome of a nack open: a broker may have retried it after a first attempt caused the
/// redelivery. A retried ack or forward succeeds instead.
fn check_nack(status: Option<&v2::Status>) -> Result<(), RequestError> {
    let is_invalid = status.is_some_and(|status| status.code == Code::InvalidReceiptHandle as i32);
    check(status).map_err(|error| match error {
        RequestError::Fail(cause) if is_invalid => RequestError::Unknown(cause),
        error => error,
    })
}

/// Returns the offset in a response, or `None` if its code is `absent`.
fn found(status: Option<v2::Status>, offset: i64, absent: Code) -> Result<Option<u64>, RequestError> {
    if status.as_ref().is_some_and(|status| status.code == absent as i32) {
        return Ok(None);
    }
    check(status.as_ref()).map(|()| Some(offset.cast_unsigned()))
}

/// Resets a consumer group's offset through the broker at an API address.
pub async fn reset_offset(
    address: &str,
    target: &Target,
    group: &str,
    queue: u32,
    offset: u64,
) -> Result<(), RequestError> {
    let request = admin::with_deadline(ResetOffsetRequest {
        group: target.broker_group_of(queue).to_owned(),
        topic: target.topic.clone(),
        subscription_group: group.to_owned(),
        queue: Some(queues::id(queue)),
        to: Some(To::Offset(offset)),
        ..Default::default()
    });
    let mut client = admin::client(&target.connectors.admin, address)?;
    admin::check(with_timeout(client.reset_offset(request)).await?.result.as_ref())
}

/// Sets a consumer group's maximum attempts through the broker at an API address.
pub async fn set_max_attempts(
    connector: &super::Connector,
    address: &str,
    broker_group: &str,
    group: &str,
    max_attempts: u32,
) -> Result<(), RequestError> {
    let request = admin::with_deadline(PutSubscriptionGroupRequest {
        group: broker_group.to_owned(),
        name: group.to_owned(),
        max_attempts: Some(max_attempts),
        ..Default::default()
    });
    admin::check(Some(
        &with_timeout(admin::client(connector, address)?.put_subscription_group(request)).await?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nack_with_an_invalid_handle_may_have_taken_effect() {
        let nack = |code: Code| check_nack(Some(&v2::Status { code: code as i32, message: String::new() }));
        assert!(matches!(nack(Code::InvalidReceiptHandle), Err(RequestError::Unknown(_))));
        assert!(matches!(nack(Code::HaNotAvailable), Err(RequestError::Fail(_))));
        assert_eq!(nack(Code::Ok), Ok(()));
    }
}
