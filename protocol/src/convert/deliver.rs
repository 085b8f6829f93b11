//! Converts a stored record to a v2 message.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;

use crate::convert::timestamp;
use crate::message::digest::md5_upper_hex;
use crate::message::properties::{Properties, name};
use crate::message::record::{FLAG_COMPRESSED, Record};
use crate::names::DEAD_LETTER_PREFIX;
use crate::{FormatError, v2};

/// Delivery metadata that is not in the record.
#[derive(Debug, Clone, Default)]
pub struct Delivery {
    /// Topic as the consumer names it.
    pub topic: v2::Resource,
    /// Queue that the message was read from.
    pub queue_id: u32,
    /// Queue offset.
    pub queue_offset: u64,
    /// Store time of the frame, ms.
    pub store_time_ms: u64,
    /// Receipt handle of this delivery.
    pub receipt_handle: String,
    /// Granted invisible duration.
    pub invisible: Duration,
    /// 1 on the first delivery.
    pub attempt: u32,
    /// Encoded properties from a pointer that override the record's; may be empty.
    pub overlay: Bytes,
}

/// Builds the message for a consumer, with an MD5 body digest. The body shares the record's bytes.
pub fn deliver(record: &Bytes, delivery: Delivery) -> Result<v2::Message, FormatError> {
    let mut message = deliver_without_digest(record, delivery)?;
    let digest = v2::Digest { r#type: v2::DigestType::Md5.into(), checksum: md5_upper_hex(&message.body) };
    message.system_properties.get_or_insert_default().body_digest = Some(digest);
    Ok(message)
}

/// Like [`deliver`], for a consumer that does not verify the digest.
pub fn deliver_without_digest(record: &Bytes, delivery: Delivery) -> Result<v2::Message, FormatError> {
    let parsed = Record::parse(record)?;
    let mut properties = Properties::parse(parsed.properties)?;
    properties.overlay(Properties::parse(&delivery.overlay)?);
    let user_properties: HashMap<String, String> =
        properties.user().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let system_properties = system_properties(&parsed, &properties, &delivery);
    Ok(v2::Message {
        topic: Some(delivery.topic),
        user_properties,
        system_properties: Some(system_properties),
        body: record.slice_ref(parsed.body),
    })
}

fn system_properties(
    record: &Record<'_>,
    properties: &Properties<'_>,
    delivery: &Delivery,
) -> v2::SystemProperties {
    let text = |key: &str| properties.get(key).map(str::to_owned);
    let compressed = record.system_flag & FLAG_COMPRESSED != 0;
    let body_encoding = if compressed { v2::Encoding::Gzip } else { v2::Encoding::Identity };
    let seconds = properties.get(name::CHECK_IMMUNITY_TIME).and_then(|value| value.parse().ok());
    v2::SystemProperties {
        tag: text(name::TAGS),
        keys: properties.keys(),
        message_id: text(name::UNIQ_KEY).unwrap_or_default(),
        body_digest: None,
        body_encoding: body_encoding.into(),
        message_type: message_type(properties).into(),
        born_timestamp: Some(timestamp(record.born_timestamp)),
        born_host: text(name::BORN_HOST).unwrap_or_else(|| record.born_host.ip().to_string()),
        store_timestamp: Some(timestamp(signed(delivery.store_time_ms))),
        store_host: record.store_host.to_string(),
        delivery_timestamp: number(properties, name::TIMER_DELIVER_MS).map(timestamp),
        receipt_handle: Some(delivery.receipt_handle.clone()),
        queue_id: i32::try_from(delivery.queue_id).unwrap_or(i32::MAX),
        queue_offset: Some(signed(delivery.queue_offset)),
        invisible_duration: Some(prost_types::Duration {
            seconds: signed(delivery.invisible.as_secs()),
            nanos: delivery.invisible.subsec_nanos().cast_signed(),
        }),
        delivery_attempt: Some(i32::try_from(delivery.attempt.max(1)).unwrap_or(i32::MAX)),
        message_group: text(name::SHARDING_KEY),
        trace_context: text(name::TRACE_CONTEXT),
        orphaned_transaction_recovery_duration: seconds
            .map(|seconds| prost_types::Duration { seconds, nanos: 0 }),
        dead_letter_queue: dead_letter_origin(&delivery.topic.name, properties),
        lite_topic: text(name::LITE_TOPIC),
        priority: number(properties, name::PRIORITY).and_then(|priority| i32::try_from(priority).ok()),
    }
}

/// An orderly remoting consumer stores its own copy as the dead letter, with the properties of a retry.
fn dead_letter_origin(read_from: &str, properties: &Properties<'_>) -> Option<v2::DeadLetterQueue> {
    let (topic, id) = match properties.get(name::DLQ_ORIGIN_TOPIC) {
        Some(topic) => (topic, properties.get(name::DLQ_ORIGIN_MESSAGE_ID)),
        None if read_from.starts_with(DEAD_LETTER_PREFIX) => (
            properties.get(name::RETRY_TOPIC)?,
            properties.get(name::ORIGIN_MESSAGE_ID).or(properties.get(name::UNIQ_KEY)),
        ),
        None => return None,
    };
    Some(v2::DeadLetterQueue { topic: topic.to_owned(), message_id: id.unwrap_or_default().to_owned() })
}

/// Infers the type with the same precedence as [`super::content_type`].
fn message_type(properties: &Properties<'_>) -> v2::MessageType {
    let has = |key| properties.get(key).is_some();
    if properties.get(name::TRAN_MSG) == Some("true") {
        v2::MessageType::Transaction
    } else if has(name::TIMER_DELIVER_MS) {
        v2::MessageType::Delay
    } else if has(name::SHARDING_KEY) {
        v2::MessageType::Fifo
    } else if has(name::PRIORITY) {
        v2::MessageType::Priority
    } else if has(name::LITE_TOPIC) {
        v2::MessageType::Lite
    } else {
        v2::MessageType::Normal
    }
}

fn number(properties: &Properties<'_>, key: &str) -> Option<i64> {
    properties.get(key)?.parse().ok()
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
