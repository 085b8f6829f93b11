//! Counts the fields of a request while it comes in. Decoded, an empty message of two bytes takes hundreds; a request of a few MiB
//! made of them would take gigabytes before anybody could look at it.
//!
//! ```text
//! gRPC    compressed 1 | length 4 big-endian | message          repeated
//! message key varint (number << 3 | wire type), value           repeated
//!         wire type 0 = varint, 1 = 8 bytes, 2 = length varint and bytes, 3 and 4 = ends of a group, 5 = 4 bytes
//! ```
//! What always holds: no field is passed on that was not counted, but for the first one beyond a limit. What is inside of a
//! field is looked at when the protocol says that it is a message (`mq_protocol::shape`).

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mq_protocol::shape::{self, Shape};
use tonic::Status;

/// Fields of a request, not counting those of messages inside of it. Requests name at most 1,024 messages or deliveries.
const FIELDS_MAX: usize = 4_096;
/// Fields of all the messages inside of it: 1,024 messages with 128 properties each (three fields: the entry, its key, its value)
/// and 32 others. Decoded, each takes up to about 100 bytes more than on the wire.
const INNER_FIELDS_MAX: usize = 1_024 * (3 * 128 + 32);
/// Messages inside of messages; the protocol has fewer levels.
const LEVELS_MAX: usize = 16;

/// A request's body, whose messages are counted.
pub(super) struct Counted {
    body: Incoming,
    counter: Counter,
}

impl Counted {
    /// The body of a call with this path.
    pub(super) fn new(path: &str, body: Incoming) -> Self {
        Self { body, counter: Counter::new(shape::of_request(path)) }
    }
}

impl Body for Counted {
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
        let counted = frame.data_ref().is_none_or(|data| self.counter.take(data));
        Poll::Ready(Some(match counted {
            true => Ok(frame),
            false => {
                let text =
                    format!("more than {FIELDS_MAX} fields, or {INNER_FIELDS_MAX} with those inside of them");
                Err(Status::invalid_argument(text))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Where in the stream the next byte stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    /// So many bytes of a gRPC prefix were seen.
    Prefix(u32),
    Key,
    Varint,
    Length,
    /// Bytes of a value that are still to come.
    Value(u64),
    /// What follows is no message: decoding it ends there.
    Nonsense,
}

/// A message that is being read.
#[derive(Clone, Copy, Debug)]
struct Level {
    /// Bytes that are still to come, not counting those of the message inside of it that is read now.
    left: u64,
    shape: Option<&'static Shape>,
}

#[derive(Debug)]
struct Counter {
    request: Option<&'static Shape>,
    at: At,
    /// From the request to the innermost message; empty in a prefix.
    levels: Vec<Level>,
    /// The message that a field holds, between its key and its length.
    inside: Option<&'static Shape>,
    length: u32,
    fields: usize,
    inner_fields: usize,
    /// The varint that is being read, and how far.
    varint: u64,
    shift: u32,
}

impl Counter {
    fn new(request: Option<&'static Shape>) -> Self {
        Self {
            request,
            at: At::Prefix(0),
            levels: Vec::new(),
            inside: None,
            length: 0,
            fields: 0,
            inner_fields: 0,
            varint: 0,
            shift: 0,
        }
    }

    /// False when a message has too many fields.
    fn take(&mut self, mut bytes: &[u8]) -> bool {
        while let Some((&byte, rest)) = bytes.split_first() {
            let At::Prefix(seen) = self.at else {
                let Some(level) = self.levels.last_mut() else { return true };
                let step = match self.at {
                    At::Value(value) => value.min(level.left),
                    At::Nonsense => level.left,
                    _ => 1,
                };
                let step = step.min(bytes.len() as u64);
                level.left -= step;
                bytes = &bytes[step as usize..];
                if !self.step(byte, step) {
                    return false;
                }
                self.leave();
                continue;
            };
            bytes = rest;
            self.prefix(seen, byte);
        }
        true
    }

    fn prefix(&mut self, seen: u32, byte: u8) {
        self.length = if seen == 0 { 0 } else { self.length << 8 | u32::from(byte) };
        self.at = At::Prefix(seen + 1);
        if seen == 4 {
            (self.fields, self.inner_fields, self.varint, self.shift) = (0, 0, 0, 0);
            self.levels.push(Level { left: self.length.into(), shape: self.request });
            self.at = At::Key;
            self.leave();
        }
    }

    /// Messages that are read to their ends.
    fn leave(&mut self) {
        while self.levels.last().is_some_and(|level| level.left == 0) {
            self.levels.pop();
            // One that ends within a field cannot be decoded; what follows it is counted all the same.
            (self.at, self.varint, self.shift) = (At::Key, 0, 0);
        }
        if self.levels.is_empty() {
            self.at = At::Prefix(0);
        }
    }

    /// `byte` is the next one; of a value, `step` bytes are passed over.
    fn step(&mut self, byte: u8, step: u64) -> bool {
        match self.at {
            At::Prefix(_) | At::Nonsense => {}
            At::Value(value) => self.at = if value == step { At::Key } else { At::Value(value - step) },
            At::Varint if byte < 0x80 => self.at = At::Key,
            At::Varint => {}
            At::Key | At::Length => {
                if self.shift > 63 {
                    self.at = At::Nonsense;
                    return true;
                }
                self.varint |= u64::from(byte & 0x7F) << self.shift;
                self.shift += 7;
                if byte < 0x80 {
                    let number = std::mem::take(&mut self.varint);
                    self.shift = 0;
                    match self.at {
                        At::Length => self.enter(number),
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
            _ => self.inner_fields += 1,
        }
        self.at = match number & 7 {
            0 => At::Varint,
            1 => At::Value(8),
            2 => At::Length,
            // What a group holds is counted like what stands beside it.
            3 | 4 => At::Key,
            5 => At::Value(4),
            _ => At::Nonsense,
        };
        let shape = self.levels.last().and_then(|level| level.shape);
        self.inside = shape.and_then(|shape| shape.message(number >> 3));
        self.fields <= FIELDS_MAX && self.inner_fields <= INNER_FIELDS_MAX
    }

    /// The length of a value is read.
    fn enter(&mut self, length: u64) {
        self.at = if length == 0 { At::Key } else { At::Value(length) };
        let deep = self.levels.len() >= LEVELS_MAX;
        let (Some(inside), Some(level)) =
            (self.inside.filter(|_| !deep && length > 0), self.levels.last_mut())
        else {
            return;
        };
        // Beyond its own message nothing can be decoded.
        let length = length.min(level.left);
        level.left -= length;
        self.levels.push(Level { left: length, shape: Some(inside) });
        self.at = At::Key;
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

    fn of_send() -> Counter {
        Counter::new(shape::of_request("/apache.rocketmq.v2.MessagingService/SendMessage"))
    }

    fn sends(count: usize) -> Vec<u8> {
        let message = v2::Message { body: "body".into(), ..Default::default() };
        framed(&v2::SendMessageRequest { messages: vec![message; count] }.encode_to_vec())
    }

    #[test]
    fn messages_up_to_the_limit_pass_one_after_the_other() {
        let mut counter = of_send();
        for _ in 0..3 {
            assert!(
                counter.take(&sends(FIELDS_MAX)) && counter.take(&framed(&[])) && counter.take(&sends(1))
            );
        }
        assert!(!counter.take(&sends(FIELDS_MAX + 1)));
    }

    #[test]
    fn nothing_hides_fields_from_the_count() {
        let empty = [0x0A, 0].repeat(FIELDS_MAX);
        for before in [
            &[0x0B][..],
            &[0x0B, 0x0C],
            &[0x80, 0x01, 0x01],
            &[0x09, 0, 0, 0, 0, 0, 0, 0, 0],
            &[0x0D, 0, 0, 0, 0],
            &[0x12, 3, 0x0A, 0, 0],
        ] {
            let message = [before, &empty].concat();
            assert!(!Counter::new(None).take(&framed(&message)), "{before:?}");
        }
        let inside = [&[0x12][..], &[0x80, 0x40], &empty[..8_192]].concat();
        assert!(Counter::new(None).take(&framed(&inside)), "bytes of a value are no fields");
    }

    fn with_keys(keys: usize) -> Vec<u8> {
        let system = v2::SystemProperties { keys: vec![String::new(); keys], ..Default::default() };
        let message = v2::Message { system_properties: Some(system), ..Default::default() };
        framed(&v2::SendMessageRequest { messages: vec![message; 2] }.encode_to_vec())
    }

    #[test]
    fn fields_inside_of_messages_are_counted_together() {
        // Each message: its system properties, the keys, and an enumeration or number that is not written when it is 0.
        let room = INNER_FIELDS_MAX / 2 - 1;
        assert!(of_send().take(&with_keys(room)));
        assert!(!of_send().take(&with_keys(room + 1)));
        // An entry of a map, whose key is one byte.
        let property = [0x12, 3, 0x0A, 1, b'k'];
        let inside = |count: usize| {
            let message = v2::Message { body: property.repeat(count).into(), ..Default::default() };
            v2::SendMessageRequest { messages: vec![message] }.encode_to_vec()
        };
        assert!(
            of_send().take(&framed(&inside(INNER_FIELDS_MAX))),
            "a body is no message, whatever it holds"
        );
        let mut message = property.repeat(INNER_FIELDS_MAX / 2);
        let mut request = vec![0x0A];
        prost::encoding::encode_varint(message.len() as u64, &mut request);
        request.append(&mut message);
        let mut counter = of_send();
        assert!(counter.take(&framed(&request)));
        assert_eq!((counter.fields, counter.inner_fields), (1, INNER_FIELDS_MAX));
        // A length that promises more than there is hides nothing.
        let hidden = [&[0x0A, 0xFF, 0xFF, 0xFF, 0x7F][..], &[0x1A, 0].repeat(INNER_FIELDS_MAX + 1)].concat();
        assert!(!of_send().take(&framed(&hidden)));
    }

    /// What is decoded of a request that passes takes little more memory than the request itself.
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
        assert!(of_send().take(&framed(&batch.encode_to_vec())));
    }

    proptest! {
        #[test]
        fn the_count_does_not_depend_on_how_bytes_come(
            message in prop::collection::vec(any::<u8>(), 0..200), cut in 0usize..205, count in 0usize..4,
        ) {
            let stream = [framed(&message), sends(count), sends(FIELDS_MAX + count)].concat();
            let at = cut.min(stream.len());
            let (mut whole, mut parts) = (of_send(), of_send());
            prop_assert_eq!(whole.take(&stream), parts.take(&stream[..at]) && parts.take(&stream[at..]));
            prop_assert_eq!((whole.fields, whole.inner_fields), (parts.fields, parts.inner_fields));
        }
    }
}
