//! A message as its producer describes it, and its encoding in each protocol.

use std::collections::BTreeMap;
use std::io::Write as _;

use bytes::Bytes;
use mq_protocol::message::properties::name;
use mq_protocol::v2;
use mq_remoting::compression::Codec;
use mq_remoting::{Frame, batch, request};
use rand::Rng;

use crate::generator::stream;

/// `Aa` and `BB` have the same hash code.
const TAGS: [&str; 4] = ["Aa", "BB", "paid", "已付"];
/// The producer group of a topic has this prefix.
pub(crate) const PRODUCER_GROUP: &str = "producers-of-";
const EARLIEST_BORN_MS: u64 = 1_700_000_000_000;
const FLAG_PREPARED: u32 = 4;

/// When a message becomes visible. gRPC has only absolute times.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Timing {
    #[default]
    Now,
    AtMs(u64),
    AfterMs(u64),
    AfterSeconds(u64),
    Level(u64),
    /// At its commit. The seconds until the first check override the broker's setting.
    Half(Option<u64>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Draft {
    pub mid: String,
    pub body: Bytes,
    pub tag: Option<String>,
    pub keys: Vec<String>,
    pub properties: BTreeMap<String, String>,
    pub trace_context: Option<String>,
    /// Only remoting carries it.
    pub flag: i32,
    pub born_ms: u64,
    pub message_group: Option<String>,
    pub priority: Option<i32>,
    pub timing: Timing,
    /// gRPC uses gzip for any codec.
    pub codec: Option<Codec>,
}

impl Draft {
    /// Derives the attributes from the id, so that any reader can verify them.
    pub(crate) fn varied(mid: &str, body: impl Into<Bytes>) -> Self {
        let mut random = stream(0, mid);
        let keys = [format!("key-{mid}"), format!("shared-{}", random.random_range(0..2))];
        let properties = [("amount", random.random_range(0..10).to_string()), ("note", format!("é {mid}"))];
        let properties = properties.into_iter().filter(|_| random.random_bool(0.7));
        Self {
            mid: mid.to_owned(),
            body: body.into(),
            properties: properties.map(|(key, value)| (key.to_owned(), value)).collect(),
            tag: TAGS.get(random.random_range(0..=TAGS.len())).map(ToString::to_string),
            keys: keys[..random.random_range(0..=keys.len())].to_vec(),
            trace_context: random.random_bool(0.2).then(|| format!("trace-{mid}")),
            flag: random.random(),
            born_ms: EARLIEST_BORN_MS + random.random_range(0..1_000_000),
            codec: [Codec::Zlib, Codec::Lz4, Codec::Zstd].get(random.random_range(0..12)).copied(),
            ..Self::default()
        }
    }

    pub(crate) fn to_grpc(&self, topic: v2::Resource, queue: u32) -> v2::Message {
        let body = self.codec.map_or_else(|| self.body.clone(), |_| compress(Codec::Gzip, &self.body));
        let digest = || v2::Digest {
            r#type: v2::DigestType::Crc32.into(),
            checksum: format!("{:X}", crc32fast::hash(&body)),
        };
        let mut system = v2::SystemProperties {
            message_id: self.mid.clone(),
            tag: self.tag.clone(),
            keys: self.keys.clone(),
            queue_id: queue.cast_signed(),
            message_group: self.message_group.clone(),
            priority: self.priority,
            trace_context: self.trace_context.clone(),
            born_timestamp: (self.born_ms > 0).then(|| timestamp(self.born_ms)),
            born_host: if self.flag > 0 { "producer.test".into() } else { String::new() },
            body_digest: (self.flag % 2 != 0).then(digest),
            body_encoding: if self.codec.is_some() { v2::Encoding::Gzip } else { v2::Encoding::Identity }
                .into(),
            ..Default::default()
        };
        let message_type = match self.timing {
            Timing::AtMs(ms) => {
                system.delivery_timestamp = Some(timestamp(ms));
                v2::MessageType::Delay
            }
            Timing::Half(seconds) => {
                system.orphaned_transaction_recovery_duration =
                    seconds.map(|seconds| prost_types::Duration { seconds: seconds.cast_signed(), nanos: 0 });
                v2::MessageType::Transaction
            }
            _ if self.message_group.is_some() => v2::MessageType::Fifo,
            _ if self.priority.is_some() => v2::MessageType::Priority,
            _ => v2::MessageType::Normal,
        };
        system.set_message_type(message_type);
        let user_properties = self.properties.clone().into_iter().collect();
        v2::Message { topic: Some(topic), user_properties, system_properties: Some(system), body }
    }

    /// Encodes a single send, or a batch. A batch is not compressed, and has the born time of its first message.
    pub(crate) fn to_remoting(drafts: &[Self], topic: &str, queue: u32, short_header: bool) -> Frame {
        let (first, is_batch) = (&drafts[0], drafts.len() > 1);
        let entry = |draft: &Self| batch::Entry {
            flag: draft.flag,
            body: draft.body.clone(),
            properties: draft.remoting_properties().into(),
        };
        let (compression, body) = match first.codec {
            _ if is_batch => (0, batch::encode(&drafts.iter().map(entry).collect::<Vec<_>>())),
            None => (0, first.body.clone()),
            Some(codec @ Codec::Lz4) => (0x101, compress(codec, &first.body)),
            Some(codec @ Codec::Zstd) => (0x201, compress(codec, &first.body)),
            // Older clients do not name the codec.
            Some(_) => (if short_header { 0x301 } else { 1 }, compress(Codec::Zlib, &first.body)),
        };
        let code = match (short_header, is_batch) {
            (false, _) => request::SEND_MESSAGE,
            (true, false) => request::SEND_MESSAGE_V2,
            (true, true) => request::SEND_BATCH_MESSAGE,
        };
        let key = |short, long| if short_header { short } else { long };
        let prepared = if matches!(first.timing, Timing::Half(_)) { FLAG_PREPARED } else { 0 };
        Frame::request(code)
            .with(key("a", "producerGroup"), format!("{PRODUCER_GROUP}{topic}"))
            .with(key("b", "topic"), topic)
            .with(key("c", "defaultTopic"), "TBW102")
            .with(key("d", "defaultTopicQueueNums"), 4)
            .with(key("e", "queueId"), queue)
            .with(key("f", "sysFlag"), compression | prepared)
            .with(key("g", "bornTimestamp"), first.born_ms)
            .with(key("h", "flag"), if is_batch { 0 } else { first.flag })
            .with(key("i", "properties"), if is_batch { String::new() } else { first.remoting_properties() })
            .with(key("m", "batch"), is_batch)
            .with_body(body)
    }

    fn remoting_properties(&self) -> String {
        let timing = match self.timing {
            Timing::Now | Timing::Half(None) => None,
            Timing::AtMs(ms) => Some((name::TIMER_DELIVER_MS, ms)),
            Timing::AfterMs(ms) => Some((name::TIMER_DELAY_MS, ms)),
            Timing::AfterSeconds(seconds) => Some((name::TIMER_DELAY_SEC, seconds)),
            Timing::Level(level) => Some((name::DELAY_LEVEL, level)),
            Timing::Half(Some(seconds)) => Some((name::CHECK_IMMUNITY_TIME, seconds)),
        };
        let system = [
            (name::UNIQ_KEY, Some(self.mid.clone())),
            (name::TAGS, self.tag.clone()),
            (name::KEYS, (!self.keys.is_empty()).then(|| self.keys.join(" "))),
            (name::SHARDING_KEY, self.message_group.clone()),
            (name::TRACE_CONTEXT, self.trace_context.clone()),
            (name::TRAN_MSG, matches!(self.timing, Timing::Half(_)).then(|| "true".to_owned())),
        ];
        let pairs = (system.into_iter().filter_map(|(key, value)| Some((key, value?))))
            .chain(timing.map(|(key, value)| (key, value.to_string())))
            .chain(self.properties.iter().map(|(key, value)| (key.as_str(), value.clone())));
        pairs.fold(String::new(), |text, (key, value)| text + key + "\u{1}" + &value + "\u{2}")
    }
}

pub(crate) fn timestamp(ms: u64) -> prost_types::Timestamp {
    prost_types::Timestamp { seconds: (ms / 1_000).cast_signed(), nanos: (ms % 1_000) as i32 * 1_000_000 }
}

fn compress(codec: Codec, body: &[u8]) -> Bytes {
    let (mut compressed, level) = (Vec::new(), flate2::Compression::fast());
    // Each encoder finishes when it is dropped.
    let written = match codec {
        Codec::Gzip => flate2::write::GzEncoder::new(&mut compressed, level).write_all(body),
        Codec::Lz4 => lz4_flex::frame::FrameEncoder::new(&mut compressed).auto_finish().write_all(body),
        Codec::Zstd => {
            ruzstd::encoding::compress(body, &mut compressed, ruzstd::encoding::CompressionLevel::Fastest);
            Ok(())
        }
        Codec::Zlib | Codec::Unknown => {
            flate2::write::ZlibEncoder::new(&mut compressed, level).write_all(body)
        }
    };
    written.expect("a vector accepts every write");
    compressed.into()
}
