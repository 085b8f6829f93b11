//! Limits the number of protobuf fields in a request while it streams in. An empty message takes two bytes on
//! the wire but hundreds once decoded, so a few MiB of them would take gigabytes before validation.
//!
//! ```text
//! gRPC    compressed 1 | length 4 big-endian | message          repeated
//! message key varint (number << 3 | wire type), value           repeated
//!         wire type 0 = varint, 1 = 8 bytes, 2 = length varint and bytes, 3 and 4 = group markers, 5 = 4 bytes
//! ```
//! Invariant: no field reaches the decoder uncounted, except the first one beyond a limit. A field's contents
//! are scanned only if the schema (`mq_protocol::shape`) declares it a message.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mq_protocol::shape::{self, Shape};
use tonic::Status;

use crate::service::validate::BATCH_MESSAGES_MAX;

/// Maximum top-level fields. A request carries at most 1,024 messages or deliveries.
const FIELDS_MAX: usize = 4_096;
/// Maximum fields of all nested messages: 1,024 messages, each with 128 properties (entry, key and value) and
/// 32 other fields. A decoded field takes up to about 100 bytes more than on the wire.
const NESTED_FIELDS_MAX: usize = 1_024 * (3 * 128 + 32);
/// The same for a forwarded request, which may be a remoting batch with 16 fields for each message.
const FORWARDED_FIELDS_MAX: usize = 16 * BATCH_MESSAGES_MAX + FIELDS_MAX;
const FORWARD_PATH: &str = "/raftmq.forward.v1.Forwarding/Forward";
/// Maximum nesting depth that is scanned; the protocol's messages are shallower.
const DEPTH_MAX: usize = 16;

/// A request body that fails once a message exceeds the field limits.
pub(super) struct FieldLimitedBody {
    body: Incoming,
    counter: Counter,
}

impl FieldLimitedBody {
    pub(super) fn new(path: &str, body: Incoming) -> Self {
        let mut counter = Counter::new(shape::of_request(path));
        if path == FORWARD_PATH {
            counter.nested_fields_max = FORWARDED_FIELDS_MAX;
        }
        Self { body, counter }
    }
}

impl Body for FieldLimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Poll::Ready(Some(Err(Status::from_error(Box::new(error))))),
            None => return Poll::Ready(None),
        };
        let within_limits = frame.data_ref().is_none_or(|data| self.counter.feed(data));
        if !within_limits {
            let message = format!(
                "request exceeds the limit of {FIELDS_MAX} fields or {} nested fields",
                self.counter.nested_fields_max
            );
            return Poll::Ready(Some(Err(Status::invalid_argument(message))));
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The element that the next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The gRPC prefix, with the number of bytes consumed.
    Prefix(u32),
    Key,
    Varint,
    Length,
    /// A value, with the number of bytes remaining.
    Value(u64),
    /// The rest of a malformed message; the decoder fails here.
    Malformed,
}

/// A message being scanned.
#[derive(Clone, Copy, Debug)]
struct Level {
    /// Bytes remaining, excluding those of the nested message being scanned.
    remaining: u64,
    shape: Option<&'static Shape>,
}

#[derive(Debug)]
struct Counter {
    request: Option<&'static Shape>,
    state: State,
    /// The stack of open messages, outermost first; empty within a prefix.
    levels: Vec<Level>,
    /// The schema of the current field if it is a message; valid between its key and its length.
    nested: Option<&'static Shape>,
    length: u32,
    fields: usize,
    nested_fields: usize,
    nested_fields_max: usize,
    /// The partial varint; `shift` is the number of bits read.
    varint: u64,
    shift: u32,
}

impl Counter {
    fn new(request: Option<&'static Shape>) -> Self {
        Self {
            request,
            state: State::Prefix(0),
            levels: Vec::new(),
            nested: None,
            length: 0,
            fields: 0,
            nested_fields: 0,
            nested_fields_max: NESTED_FIELDS_MAX,
            varint: 0,
            shift: 0,
        }
    }

    /// Scans the next bytes. Returns false if a message has too many fields.
    fn feed(&mut self, mut bytes: &[u8]) -> bool {
        while let Some((&byte, rest)) = bytes.split_first() {
            let State::Prefix(seen) = self.state else {
                let Some(level) = self.levels.last_mut() else { return true };
                let step = match self.state {
                    State::Value(value) => value.min(level.remaining),
                    State::Malformed => level.remaining,
                    _ => 1,
                };
                let step = step.min(bytes.len() as u64);
                level.remaining -= step;
                bytes = &bytes[step as usize..];
                if !self.step(byte, step) {
                    return false;
                }
                self.pop_finished();
                continue;
            };
            bytes = rest;
            self.prefix(seen, byte);
        }
        true
    }

    fn prefix(&mut self, seen: u32, byte: u8) {
        self.length = if seen == 0 { 0 } else { self.length << 8 | u32::from(byte) };
        self.state = State::Prefix(seen + 1);
        if seen == 4 {
            (self.fields, self.nested_fields, self.varint, self.shift) = (0, 0, 0, 0);
            self.levels.push(Level { remaining: self.length.into(), shape: self.request });
            self.state = State::Key;
            self.pop_finished();
        }
    }

    /// Closes the messages that have been read completely.
    fn pop_finished(&mut self) {
        while self.levels.last().is_some_and(|level| level.remaining == 0) {
            self.levels.pop();
            // A message that ends within a field cannot be decoded, but the following fields still count.
            (self.state, self.varint, self.shift) = (State::Key, 0, 0);
        }
        if self.levels.is_empty() {
            self.state = State::Prefix(0);
        }
    }

    /// Consumes `byte`, or skips `step` bytes of a value. Returns false if a limit is exceeded.
    fn step(&mut self, byte: u8, step: u64) -> bool {
        match self.state {
            State::Prefix(_) | State::Malformed => {}
            State::Value(value) => {
                self.state = if value == step { State::Key } else { State::Value(value - step) }
            }
            State::Varint if byte < 0x80 => self.state = State::Key,
            State::Varint => {}
            State::Key | State::Length => {
                if self.shift > 63 {
                    self.state = State::Malformed;
                    return true;
                }
                self.varint |= u64::from(byte & 0x7F) << self.shift;
                self.shift += 7;
                if byte < 0x80 {
                    let number = std::mem::take(&mut self.varint);
                    self.shift = 0;
                    match self.state {
                        State::Length => self.on_length(number),
                        _ => return self.key(number),
                    }
                }
            }
        }
        true
    }

    fn key(&mut self, number: u64) -> bool {
        match self.levels.len() {
            1 => self.fields += 1,
            _ => self.nested_fields += 1,
        }
        self.state = match number & 7 {
            0 => State::Varint,
            1 => State::Value(8),
            2 => State::Length,
            // A group's fields count as fields of the enclosing message.
            3 | 4 => State::Key,
            5 => State::Value(4),
            _ => State::Malformed,
        };
        let shape = self.levels.last().and_then(|level| level.shape);
        self.nested = shape.and_then(|shape| shape.message(number >> 3));
        self.fields <= FIELDS_MAX && self.nested_fields <= self.nested_fields_max
    }

    /// Starts a length-delimited value, and descends into it if it is a message.
    fn on_length(&mut self, length: u64) {
        self.state = if length == 0 { State::Key } else { State::Value(length) };
        let too_deep = self.levels.len() >= DEPTH_MAX;
        let (Some(nested), Some(level)) =
            (self.nested.filter(|_| !too_deep && length > 0), self.levels.last_mut())
        else {
            return;
        };
        // A nested message cannot extend past its parent.
        let length = length.min(level.remaining);
        level.remaining -= length;
        self.levels.push(Level { remaining: length, shape: Some(nested) });
        self.state = State::Key;
    }
}

#[cfg(test)]
mod tests {
    use mq_protocol::v2;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        let mut framed = vec![0];
        framed.extend_from_slice(&(message.len() as u32).to_be_bytes());
        framed.extend_from_slice(message);
        framed
    }

    fn send_counter() -> Counter {
        Counter::new(shape::of_request("/apache.rocketmq.v2.MessagingService/SendMessage"))
    }

    fn send_request(count: usize) -> Vec<u8> {
        let message = v2::Message { body: "body".into(), ..Default::default() };
        framed(&v2::SendMessageRequest { messages: vec![message; count] }.encode_to_vec())
    }

    #[test]
    fn limit_applies_to_each_message_of_a_stream() {
        let mut counter = send_counter();
        for _ in 0..3 {
            assert!(
                counter.feed(&send_request(FIELDS_MAX))
                    && counter.feed(&framed(&[]))
                    && counter.feed(&send_request(1))
            );
        }
        assert!(!counter.feed(&send_request(FIELDS_MAX + 1)));
    }

    #[test]
    fn fields_after_any_wire_type_are_counted() {
        let empty = [0x0A, 0].repeat(FIELDS_MAX);
        for prefix in [
            &[0x0B][..],
            &[0x0B, 0x0C],
            &[0x80, 0x01, 0x01],
            &[0x09, 0, 0, 0, 0, 0, 0, 0, 0],
            &[0x0D, 0, 0, 0, 0],
            &[0x12, 3, 0x0A, 0, 0],
        ] {
            let message = [prefix, &empty].concat();
            assert!(!Counter::new(None).feed(&framed(&message)), "{prefix:?}");
        }
        let nested = [&[0x12][..], &[0x80, 0x40], &empty[..8_192]].concat();
        assert!(Counter::new(None).feed(&framed(&nested)), "the bytes of a value are not fields");
    }

    fn with_keys(keys: usize) -> Vec<u8> {
        let system = v2::SystemProperties { keys: vec![String::new(); keys], ..Default::default() };
        let message = v2::Message { system_properties: Some(system), ..Default::default() };
        framed(&v2::SendMessageRequest { messages: vec![message; 2] }.encode_to_vec())
    }

    #[test]
    fn nested_fields_share_one_limit() {
        // Each message has one field for its system properties and one per key; zero values are not encoded.
        let max_keys = NESTED_FIELDS_MAX / 2 - 1;
        assert!(send_counter().feed(&with_keys(max_keys)));
        assert!(!send_counter().feed(&with_keys(max_keys + 1)));
        // A map entry with a one-byte key.
        let property = [0x12, 3, 0x0A, 1, b'k'];
        let nested = |count: usize| {
            let message = v2::Message { body: property.repeat(count).into(), ..Default::default() };
            v2::SendMessageRequest { messages: vec![message] }.encode_to_vec()
        };
        assert!(
            send_counter().feed(&framed(&nested(NESTED_FIELDS_MAX))),
            "a body is opaque even if it looks like a message"
        );
        let mut message = property.repeat(NESTED_FIELDS_MAX / 2);
        let mut request = vec![0x0A];
        prost::encoding::encode_varint(message.len() as u64, &mut request);
        request.append(&mut message);
        let mut counter = send_counter();
        assert!(counter.feed(&framed(&request)));
        assert_eq!((counter.fields, counter.nested_fields), (1, NESTED_FIELDS_MAX));
        // A length beyond the end of the request does not hide fields.
        let hidden = [&[0x0A, 0xFF, 0xFF, 0xFF, 0x7F][..], &[0x1A, 0].repeat(NESTED_FIELDS_MAX + 1)].concat();
        assert!(!send_counter().feed(&framed(&hidden)));
    }

    #[test]
    fn largest_official_batches_pass() {
        let properties = (0..20).map(|number| (format!("key-{number}"), "value".to_owned())).collect();
        let topic = Some(v2::Resource { resource_namespace: "n".into(), name: "t".into() });
        let system = v2::SystemProperties {
            message_id: "id".into(),
            body_digest: Some(v2::Digest { r#type: 1, checksum: "c".into() }),
            born_timestamp: Some(prost_types::Timestamp { seconds: 1, nanos: 1 }),
            born_host: "h".into(),
            keys: vec!["k".into(); 10],
            tag: Some("tag".into()),
            message_type: 1,
            queue_id: 1,
            ..Default::default()
        };
        let message = v2::Message {
            topic,
            user_properties: properties,
            system_properties: Some(system),
            body: "body".into(),
        };
        let batch = v2::SendMessageRequest { messages: vec![message; 1_024] };
        assert!(send_counter().feed(&framed(&batch.encode_to_vec())));
    }

    proptest! {
        #[test]
        fn count_is_independent_of_chunking(
            message in prop::collection::vec(any::<u8>(), 0..200), split in 0usize..205, count in 0usize..4,
        ) {
            let stream = [framed(&message), send_request(count), send_request(FIELDS_MAX + count)].concat();
            let split = split.min(stream.len());
            let (mut whole, mut parts) = (send_counter(), send_counter());
            prop_assert_eq!(whole.feed(&stream), parts.feed(&stream[..split]) && parts.feed(&stream[split..]));
            prop_assert_eq!((whole.fields, whole.nested_fields), (parts.fields, parts.nested_fields));
        }
    }
}
