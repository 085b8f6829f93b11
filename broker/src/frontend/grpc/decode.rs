//! Decodes RocketMQ 5 requests into the model. A malformed field is rejected.

use mq_protocol::convert::{self, MessageLimits, check_message, timestamp_ms};
use mq_protocol::headers::{self, HeaderError, ProducerSequence};
use mq_protocol::message::digest::{body_crc, md5_upper_hex, sha1_upper_hex};
use mq_protocol::message::record::{FLAG_COMPRESSED, FLAG_TRANSACTION_PREPARED, PROPERTIES_LIMIT};
use mq_protocol::v2;
use tonic::metadata::MetadataMap;

use super::language::Language;
use crate::config::LimitsSection;
use crate::frontend::context::{header, truncated};
use crate::model::format_error;
use crate::model::{self, BrokerError, Error, ErrorCode, InvalidRequest, Result};
use crate::service::validate;
use crate::service::wire::convert::{decode_duration, decode_resource};

fn bad_request(text: impl ToString) -> Error {
    InvalidRequest::BadRequest(text.to_string()).into()
}

/// Decodes an enum. The generated getters would turn an unknown value into the default.
fn known<E: TryFrom<i32>>(field: &str, value: i32) -> Result<E> {
    E::try_from(value).map_err(|_| bad_request(format!("unknown {field} {value}")))
}

pub(in crate::frontend) fn send(
    messages: Vec<v2::Message>,
    metadata: &MetadataMap,
) -> Result<model::SendRequest> {
    let topic = messages.first().and_then(|first| first.topic.clone());
    if messages.iter().any(|message| message.topic != topic) {
        return Err(InvalidRequest::Batch("the messages of one request must have one topic").into());
    }
    let topic = decode_resource(topic);
    // Checked before any message is decoded.
    validate::batch(&topic, messages.len())?;
    let sequence = header(metadata, headers::PRODUCER)
        .map(str::parse::<ProducerSequence>)
        .transpose()
        .map_err(bad_request)?;
    // The leader checks the configured limits.
    let limits = MessageLimits {
        body_bytes: mq_protocol::internal::BODY_BYTES_LIMIT_MAX,
        properties_bytes: PROPERTIES_LIMIT,
        properties: LimitsSection::PROPERTIES_COUNT_LIMIT as usize,
    };
    let messages = messages.into_iter().map(|sent| message(sent, &limits, sequence.is_some()));
    Ok(model::SendRequest {
        topic,
        messages: messages.collect::<Result<_>>()?,
        broker_group: header(metadata, headers::BROKER_GROUP).map(str::to_owned),
        sequence: sequence.map(|ProducerSequence { producer_id, epoch, floor, first_sequence }| {
            model::ProducerSequence { producer_id, epoch, floor, first_sequence }
        }),
    })
}

/// Decodes a message. Only idempotent producers choose a queue; the official clients leave the queue id at 0.
fn message(message: v2::Message, limits: &MessageLimits, chooses_queue: bool) -> Result<model::Message> {
    check_message(&message, limits)?;
    let properties = convert::encode_properties(&message).map_err(format_error)?;
    let system = message.system_properties.unwrap_or_default();
    system.body_digest.iter().try_for_each(|digest| check_digest(digest, &message.body))?;
    let gzip = known::<v2::Encoding>("body encoding", system.body_encoding)? == v2::Encoding::Gzip;
    let half = known::<v2::MessageType>("message type", system.message_type)? == v2::MessageType::Transaction;
    let (compressed, prepared) =
        (if gzip { FLAG_COMPRESSED } else { 0 }, if half { FLAG_TRANSACTION_PREPARED } else { 0 });
    let check_after = system.orphaned_transaction_recovery_duration.map(|after| {
        let invalid =
            || bad_request(format!("transaction recovery duration {} s is not valid", after.seconds));
        convert::duration(&after).ok_or_else(invalid)
    });
    let born = system.born_timestamp.map(|time| {
        timestamp_ms(&time)
            .ok_or_else(|| bad_request(format!("born timestamp {} s is not valid", time.seconds)))
    });
    Ok(model::Message {
        remoting: None,
        body: message.body,
        properties: properties.into(),
        flag: 0,
        system_flag: compressed | prepared,
        reconsume_times: 0,
        born_timestamp: born.transpose()?,
        queue: system.queue_id.try_into().ok().filter(|_| chooses_queue),
        declared_type: system.message_type,
        check_after_ms: check_after
            .transpose()?
            .filter(|after| !after.is_zero())
            .map(|after| after.as_millis().try_into().unwrap_or(u64::MAX)),
    })
}

/// Verifies the digest that a producer attached to the body, unless it is empty or of no known type.
fn check_digest(digest: &v2::Digest, body: &[u8]) -> Result<()> {
    let (digest_type, checksum) = (digest.r#type(), &digest.checksum);
    let matches = match digest_type {
        _ if checksum.is_empty() => true,
        v2::DigestType::Unspecified => true,
        v2::DigestType::Md5 => checksum.eq_ignore_ascii_case(&md5_upper_hex(body)),
        // RocketMQ's own CRC has the sign bit cleared, the clients' does not.
        v2::DigestType::Crc32 => {
            u32::from_str_radix(checksum, 16).is_ok_and(|crc| crc & 0x7FFF_FFFF == body_crc(body))
        }
        v2::DigestType::Sha1 => checksum.eq_ignore_ascii_case(&sha1_upper_hex(body)),
    };
    if !matches {
        let (name, checksum) = (digest_type.as_str_name(), truncated(checksum));
        let text = format!("the body does not match its {name} digest {checksum:?}");
        return Err(Error::new(ErrorCode::MessageCorrupted, text));
    }
    Ok(())
}

pub(super) fn pop(request: v2::ReceiveMessageRequest) -> Result<model::PopRequest> {
    // A push consumer names a queue that it was assigned, or -1. A simple consumer only cycles through the route.
    let assigned = request.message_queue.as_ref().and_then(|queue| queue.id.try_into().ok());
    if let Some(v2::MessageQueue { id: id @ ..-1, .. }) = &request.message_queue {
        return Err(bad_request(format!("queue {id}: it must be a queue number, or -1 for all queues")));
    }
    let queue = queue(request.message_queue.map(|queue| v2::MessageQueue { id: 0, ..queue }))?;
    Ok(model::PopRequest {
        group: decode_resource(request.group),
        topic: queue.topic,
        broker_group: queue.broker_group,
        filter: filter(request.filter_expression)?,
        batch: batch(request.batch_size)?,
        invisible_ms: request.invisible_duration.map(decode_duration),
        auto_renew: request.auto_renew,
        queue: assigned.filter(|_| request.auto_renew),
        any_broker_group: !request.auto_renew,
        watch: false,
        attempt_id: request.attempt_id.unwrap_or_default(),
        poll_ms: request.long_polling_timeout.map(decode_duration),
    })
}

pub(super) fn pull(request: v2::PullMessageRequest) -> Result<model::PullRequest> {
    let negative =
        |_| BrokerError::OffsetOutOfRange { detail: format!("{}; it cannot be negative", request.offset) };
    Ok(model::PullRequest {
        queue: queue(request.message_queue)?,
        offset: request.offset.try_into().map_err(negative)?,
        group: decode_resource(request.group),
        filter: filter(request.filter_expression)?,
        batch: batch(request.batch_size)?,
        poll_ms: request.long_polling_timeout.map(decode_duration),
    })
}

pub(super) fn change_invisible(
    request: v2::ChangeInvisibleDurationRequest,
    metadata: &MetadataMap,
    language: Language,
) -> Result<model::ChangeInvisibleRequest> {
    no_lite_topic(request.lite_topic())?;
    let key = header(metadata, headers::CALL_KEY).map(|text| {
        let invalid = HeaderError {
            header: headers::CALL_KEY,
            value: truncated(text),
            expected: "a number of 1 to 2^64 - 1",
        };
        text.parse().ok().filter(|key| *key != 0).ok_or_else(|| bad_request(invalid))
    });
    Ok(model::ChangeInvisibleRequest {
        group: decode_resource(request.group),
        topic: decode_resource(request.topic),
        receipt_handle: request.receipt_handle,
        invisible_ms: request.invisible_duration.map_or(0, decode_duration),
        idempotency_key: key.transpose()?.unwrap_or(0),
        keep_handle: language == Language::DotNet,
    })
}

pub(super) fn end_transaction(request: v2::EndTransactionRequest) -> Result<model::EndTransactionRequest> {
    let commit = match known("transaction resolution", request.resolution)? {
        v2::TransactionResolution::Commit => Some(true),
        v2::TransactionResolution::Rollback => Some(false),
        v2::TransactionResolution::Unspecified => None,
    };
    let (topic, transaction_id) = (decode_resource(request.topic), request.transaction_id);
    Ok(model::EndTransactionRequest { topic, transaction_id, commit })
}

pub(super) fn commit_offset(request: v2::UpdateOffsetRequest) -> Result<model::CommitOffsetRequest> {
    let v2::UpdateOffsetRequest { group, message_queue, offset } = request;
    let offset =
        offset.try_into().map_err(|_| bad_request(format!("offset {offset}: it cannot be negative")))?;
    Ok(model::CommitOffsetRequest { group: decode_resource(group), queue: queue(message_queue)?, offset })
}

pub(super) fn search_offset(request: v2::QueryOffsetRequest) -> Result<model::SearchOffsetRequest> {
    let queue = queue(request.message_queue)?;
    let policy: v2::QueryOffsetPolicy = known("offset policy", request.query_offset_policy)?;
    let mut store_time_ms = None;
    if policy == v2::QueryOffsetPolicy::Timestamp {
        let time = request.timestamp.ok_or_else(|| bad_request("policy TIMESTAMP without a timestamp"))?;
        let ms = timestamp_ms(&time).ok_or_else(|| bad_request("the timestamp is not valid"))?;
        store_time_ms = Some(ms.max(0).cast_unsigned());
    }
    Ok(model::SearchOffsetRequest { queue, store_time_ms, end: policy == v2::QueryOffsetPolicy::End })
}

pub(super) fn queue(queue: Option<v2::MessageQueue>) -> Result<model::Queue> {
    let v2::MessageQueue { topic, id, broker, .. } = queue.unwrap_or_default();
    Ok(model::Queue {
        topic: decode_resource(topic),
        id: id.try_into().map_err(|_| bad_request(format!("queue {id}: one queue must be named")))?,
        broker_group: broker.map(|broker| broker.name).filter(|name| !name.is_empty()),
    })
}

pub(super) fn filter(filter: Option<v2::FilterExpression>) -> Result<model::FilterExpression> {
    let filter = filter.unwrap_or_default();
    let sql = known::<v2::FilterType>("filter type", filter.r#type)? == v2::FilterType::Sql;
    Ok(model::FilterExpression { sql, expression: filter.expression })
}

fn batch(size: i32) -> Result<u32> {
    size.try_into().map_err(|_| bad_request(format!("batch size {size}: it cannot be negative")))
}

/// Rejects the receipt handle of a lite topic, which this broker cannot have issued.
pub(super) fn no_lite_topic(lite_topic: &str) -> Result<()> {
    match lite_topic {
        "" => Ok(()),
        _ => Err(InvalidRequest::NotOffered("settling messages of lite topics".into()).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_csharp_client_keeps_its_receipt_handle() {
        for (language, keeps) in [(Language::DotNet, true), (Language::Java, false)] {
            let request = v2::ChangeInvisibleDurationRequest::default();
            assert_eq!(
                change_invisible(request, &MetadataMap::new(), language).expect("valid").keep_handle,
                keeps
            );
        }
    }
}
