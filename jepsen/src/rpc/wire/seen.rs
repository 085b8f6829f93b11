//! A message as a consumer of either protocol reads it.

use bytes::Bytes;
use mq_protocol::message::Record;
use mq_protocol::message::digest::md5_upper_hex;
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::record::total_size;
use mq_protocol::v2;
use mq_remoting::compression::{Codec, INFLATED_MAX};
use mq_remoting::version;

use super::{Dialect, Draft, Timing};
use crate::body;

#[derive(Debug, Clone, Default)]
pub(crate) struct Seen {
    /// The content, with an inflated body, or an empty one if this client could not inflate it.
    pub content: Draft,
    pub topic: String,
    pub queue: u32,
    pub offset: u64,
    /// 1 for the first delivery.
    pub attempt: u32,
    pub store_ms: u64,
    /// The original topic of a retry or dead letter.
    pub origin: Option<String>,
    /// Its original id.
    pub origin_id: Option<String>,
    /// Only receives and pops have one.
    pub handle: String,
    /// Only remoting has one.
    pub physical_offset: Option<u64>,
}

impl Seen {
    pub(crate) fn from_grpc(message: v2::Message) -> Self {
        let system = message.system_properties.unwrap_or_default();
        let ms = |time: Option<prost_types::Timestamp>| {
            time.map_or(0, |time| (time.seconds * 1_000 + i64::from(time.nanos) / 1_000_000).cast_unsigned())
        };
        let content = Draft {
            body: match system.body_encoding() {
                // The official clients discard such a message.
                _ if system
                    .body_digest
                    .as_ref()
                    .is_some_and(|digest| digest.checksum != md5_upper_hex(&message.body)) =>
                {
                    Bytes::new()
                }
                v2::Encoding::Gzip => inflate(Codec::Gzip, &message.body),
                _ => message.body,
            },
            mid: system.message_id,
            tag: system.tag,
            keys: system.keys,
            properties: message.user_properties.into_iter().collect(),
            trace_context: system.trace_context,
            born_ms: ms(system.born_timestamp),
            message_group: system.message_group,
            priority: system.priority,
            timing: system.delivery_timestamp.map_or(Timing::Now, |time| Timing::AtMs(ms(Some(time)))),
            ..Draft::default()
        };
        Self {
            content,
            topic: message.topic.unwrap_or_default().name,
            queue: system.queue_id.cast_unsigned(),
            offset: system.queue_offset.map_or(u64::MAX, i64::cast_unsigned),
            attempt: system.delivery_attempt.unwrap_or(0).cast_unsigned(),
            store_ms: ms(system.store_timestamp),
            origin_id: system.dead_letter_queue.as_ref().map(|origin| origin.message_id.clone()),
            origin: system.dead_letter_queue.map(|origin| origin.topic),
            handle: system.receipt_handle.unwrap_or_default(),
            physical_offset: None,
        }
    }

    /// Decodes the records in the body of a remoting response.
    pub(crate) fn from_remoting(mut records: &[u8], reader: Dialect) -> anyhow::Result<Vec<Self>> {
        let has_all_codecs = reader.language == "JAVA" && reader.version >= version::V4_9_4;
        let mut messages = Vec::new();
        while !records.is_empty() {
            let first = records.split_off(..total_size(records)?);
            let record = Record::parse(first.ok_or_else(|| anyhow::anyhow!("truncated record"))?)?;
            let properties = Properties::parse(record.properties)?;
            let text = |key| properties.get(key).map(str::to_owned);
            let content = Draft {
                body: match record.system_flag & 0x701 {
                    flags if flags & 1 == 0 => Bytes::copy_from_slice(record.body),
                    0x101 if has_all_codecs => inflate(Codec::Lz4, record.body),
                    0x201 if has_all_codecs => inflate(Codec::Zstd, record.body),
                    _ => inflate(Codec::Zlib, record.body),
                },
                mid: text(name::UNIQ_KEY).unwrap_or_default(),
                tag: text(name::TAGS),
                keys: properties.keys(),
                properties: properties
                    .user()
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .collect(),
                trace_context: text(name::TRACE_CONTEXT),
                flag: record.flag,
                born_ms: record.born_timestamp.cast_unsigned(),
                message_group: text(name::SHARDING_KEY),
                ..Draft::default()
            };
            messages.push(Self {
                content,
                topic: record.topic.to_owned(),
                queue: record.queue_id,
                offset: record.queue_offset,
                attempt: record.reconsume_times.cast_unsigned().wrapping_add(1),
                store_ms: record.store_timestamp,
                origin: text(name::RETRY_TOPIC).or_else(|| text(name::DLQ_ORIGIN_TOPIC)),
                origin_id: text(name::ORIGIN_MESSAGE_ID).or_else(|| text(name::DLQ_ORIGIN_MESSAGE_ID)),
                handle: text("POP_CK").unwrap_or_default(),
                physical_offset: Some(record.physical_offset),
            });
        }
        Ok(messages)
    }

    pub(crate) fn mid(&self) -> &str {
        &self.content.mid
    }

    /// Returns the id in the body, and whether the message is intact. With `varied`, that includes the attributes of
    /// [`Draft::varied`] that every form of send keeps.
    pub(crate) fn verify(&self, varied: bool) -> (String, bool) {
        let (content, (mid, intact)) = (&self.content, body::parse(&self.content.body));
        let sent = || Draft {
            flag: content.flag,
            born_ms: content.born_ms,
            message_group: content.message_group.clone(),
            ..Draft::varied(&mid, content.body.clone())
        };
        let intact = intact && content.mid == mid && (!varied || self.difference(&sent()).is_none());
        (mid, intact)
    }

    /// Names the first part that differs from what was sent.
    pub(crate) fn difference(&self, sent: &Draft) -> Option<&'static str> {
        let read = &self.content;
        let parts = [
            ("id", read.mid == sent.mid),
            ("original id", self.origin_id.as_ref().is_none_or(|id| *id == sent.mid)),
            ("body", read.body == sent.body),
            ("tag", read.tag == sent.tag),
            ("keys", read.keys == sent.keys),
            ("properties", read.properties == sent.properties),
            ("trace context", read.trace_context == sent.trace_context),
            ("message group", read.message_group == sent.message_group),
            ("born time", read.born_ms == sent.born_ms),
            ("priority", self.physical_offset.is_some() || read.priority == sent.priority),
            (
                "delivery time",
                self.physical_offset.is_some()
                    || !matches!(sent.timing, Timing::AtMs(_))
                    || read.timing == sent.timing,
            ),
            ("flag", self.physical_offset.is_none() || read.flag == sent.flag),
        ];
        parts.into_iter().find_map(|(part, is_equal)| (!is_equal).then_some(part))
    }
}

fn inflate(codec: Codec, body: &[u8]) -> Bytes {
    codec.inflate(body, INFLATED_MAX).unwrap_or_default().into()
}
