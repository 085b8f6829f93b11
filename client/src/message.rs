//! Outgoing and delivered messages, filters, and client-side validation.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use mq_protocol::names::{self, Field, Invalid, Problem};
use mq_protocol::v2;

use crate::client::in_range;
use crate::compression;
use crate::error::InvalidMessage;

/// Maximum size of a message body in bytes, unless [`ProducerBuilder::body_bytes_max`](crate::ProducerBuilder::body_bytes_max)
/// sets another.
pub const BODY_BYTES_MAX: usize = mq_protocol::message::BODY_LIMIT;
/// Maximum combined size of a message's properties, tag and keys in bytes.
pub const PROPERTY_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of properties of a message.
pub const PROPERTIES_MAX: usize = 128;

/// A queue of a topic in one broker group.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MessageQueue {
    /// The namespace of the topic; empty if it has none.
    pub namespace: String,
    /// The topic.
    pub topic: String,
    /// The broker group.
    pub broker_group: String,
    /// The queue id, starting at 0 in each broker group.
    pub id: u32,
}

impl fmt::Display for MessageQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", names::resource_key(&self.namespace, &self.topic), self.broker_group, self.id)
    }
}

/// When a stored message becomes visible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    AtOnce,
    At { unix_ms: u64 },
    OnCommit { check_after: Option<Duration> },
}

/// A message to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    pub(crate) namespace: String,
    pub(crate) topic: String,
    pub(crate) body: Bytes,
    pub(crate) tag: Option<String>,
    pub(crate) message_group: Option<String>,
    pub(crate) priority: Option<u16>,
    pub(crate) queue: Option<Box<MessageQueue>>,
    pub(crate) keys: Vec<String>,
    pub(crate) properties: BTreeMap<String, String>,
}

impl Message {
    /// Creates a message for `topic`.
    pub fn new(topic: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self {
            namespace: String::new(),
            topic: topic.into(),
            body: body.into(),
            tag: None,
            message_group: None,
            priority: None,
            queue: None,
            keys: Vec::new(),
            properties: BTreeMap::new(),
        }
    }

    /// Sets the namespace of the topic.
    #[must_use]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Sets the tag that consumers can filter on.
    #[must_use]
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tag = Some(tag.into());
        self
    }

    /// Sets the message group, for a FIFO topic. Messages of one group are stored in the order in which their
    /// sends started, even across a failover.
    #[must_use]
    pub fn message_group(mut self, message_group: impl Into<String>) -> Self {
        self.message_group = Some(message_group.into());
        self
    }

    /// Sets the priority, for a PRIORITY topic. Among the waiting messages of a broker group, higher priorities are
    /// delivered first. Each write queue is one level, starting at 0, and higher priorities share the last one.
    ///
    /// ```no_run
    /// # async fn example(producer: mq_client::Producer) -> Result<(), mq_client::SendError> {
    /// use mq_client::Message;
    ///
    /// producer.send(Message::new("jobs", "page the operator").priority(7)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn priority(mut self, priority: u16) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Selects one of the topic's [`queues`](crate::Producer::queues). The message never moves to another broker group,
    /// and messages for one queue are stored in the order in which their sends started, even across a failover.
    #[must_use]
    pub fn queue(mut self, queue: &MessageQueue) -> Self {
        self.queue = Some(Box::new(queue.clone()));
        self
    }

    /// Adds a key, by which the message can be looked up.
    #[must_use]
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.keys.push(key.into());
        self
    }

    /// Sets a property.
    #[must_use]
    pub fn property(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.properties.insert(name.into(), value.into());
        self
    }

    /// Returns the topic.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the body.
    #[must_use]
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Returns the value of a property.
    #[must_use]
    pub fn property_value(&self, name: &str) -> Option<&str> {
        self.properties.get(name).map(String::as_str)
    }

    /// Rejects settings that contradict each other.
    pub(crate) fn check_combination(&self, release: Release) -> Result<(), InvalidMessage> {
        let typed = u64::from(self.message_group.is_some()) + u64::from(self.priority.is_some());
        let types = typed + u64::from(release != Release::AtOnce);
        in_range("number of message types (message group, priority, delay, transaction)", types, 0, 1)?;
        let choices = typed + u64::from(self.queue.is_some());
        in_range("number of settings that select the queue (message group, priority, queue)", choices, 0, 1)?;
        Ok(())
    }

    /// Applies the brokers' validation rules.
    pub(crate) fn check(&self, body_bytes_max: usize) -> Result<(), InvalidMessage> {
        names::namespace(&self.namespace)?;
        names::topic(&self.topic)?;
        if self.body.is_empty() {
            return Err(InvalidMessage::BodyEmpty);
        }
        if self.body.len() > body_bytes_max {
            return Err(InvalidMessage::BodyTooLarge { size: self.body.len(), limit: body_bytes_max });
        }
        let problem = |problem| Invalid::new(Field::Properties, "", problem);
        let (count, size) = (self.properties.len(), self.property_bytes());
        if count > PROPERTIES_MAX {
            return Err(problem(Problem::TooMany { value: count, limit: PROPERTIES_MAX }).into());
        }
        if size > PROPERTY_BYTES_MAX {
            return Err(problem(Problem::TooLong { value: size, limit: PROPERTY_BYTES_MAX }).into());
        }
        self.tag.iter().try_for_each(|tag| names::tag(tag))?;
        self.message_group.iter().try_for_each(|group| names::message_group(group))?;
        self.keys.iter().try_for_each(|key| names::key(key))?;
        self.properties.iter().try_for_each(|(name, value)| names::property(name, value))?;
        Ok(())
    }

    fn property_bytes(&self) -> usize {
        self.properties.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
            + self.tag.as_ref().map_or(0, String::len)
            + self.keys.iter().map(String::len).sum::<usize>()
    }

    /// Estimates the encoded size in bytes.
    pub(crate) fn wire_bytes(&self) -> usize {
        self.body.len() + self.property_bytes() + self.topic.len() + 128
    }

    pub(crate) fn into_wire(
        self,
        release: Release,
        message_id: String,
        born_host: &str,
        born_ms: u64,
    ) -> v2::Message {
        let (message_type, delivery_ms, check_after) = match release {
            Release::At { unix_ms } => (v2::MessageType::Delay, Some(unix_ms), None),
            Release::OnCommit { check_after } => (v2::MessageType::Transaction, None, check_after),
            Release::AtOnce if self.message_group.is_some() => (v2::MessageType::Fifo, None, None),
            Release::AtOnce if self.priority.is_some() => (v2::MessageType::Priority, None, None),
            Release::AtOnce => (v2::MessageType::Normal, None, None),
        };
        v2::Message {
            topic: Some(v2::Resource { resource_namespace: self.namespace, name: self.topic }),
            user_properties: self.properties.into_iter().collect(),
            system_properties: Some(v2::SystemProperties {
                tag: self.tag,
                keys: self.keys,
                message_id,
                queue_id: -1,
                priority: self.priority.map(i32::from),
                delivery_timestamp: delivery_ms.map(timestamp),
                orphaned_transaction_recovery_duration: check_after.and_then(|after| after.try_into().ok()),
                body_encoding: v2::Encoding::Identity.into(),
                message_type: message_type.into(),
                message_group: self.message_group,
                born_timestamp: Some(timestamp(born_ms)),
                born_host: born_host.to_owned(),
                ..Default::default()
            }),
            body: self.body,
        }
    }
}

fn timestamp(ms: u64) -> prost_types::Timestamp {
    prost_types::Timestamp {
        seconds: i64::try_from(ms / 1000).unwrap_or(i64::MAX),
        nanos: i32::try_from(ms % 1000 * 1_000_000).unwrap_or(0),
    }
}

fn system_time(stamp: &prost_types::Timestamp) -> Option<SystemTime> {
    let after = Duration::new(u64::try_from(stamp.seconds).ok()?, u32::try_from(stamp.nanos).ok()?);
    UNIX_EPOCH.checked_add(after)
}

/// Selects the messages of a topic that a consumer receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilterExpression {
    pub(crate) kind: v2::FilterType,
    pub(crate) expression: String,
}

impl FilterExpression {
    /// Matches every message.
    #[must_use]
    pub fn all() -> Self {
        Self::tag("*")
    }

    /// Matches any of the tags separated by `||`. `*` matches every message.
    pub fn tag(expression: impl Into<String>) -> Self {
        Self { kind: v2::FilterType::Tag, expression: expression.into() }
    }

    /// Matches messages whose properties satisfy an SQL92 condition.
    pub fn sql(expression: impl Into<String>) -> Self {
        Self { kind: v2::FilterType::Sql, expression: expression.into() }
    }
}

/// A delivered message and the receipt handle that acknowledges this delivery.
#[derive(Debug, Clone)]
pub struct MessageView {
    message: v2::Message,
    broker_group: String,
    /// Filled on first use, so that buffered messages stay small. `None` if the body does not inflate.
    inflated: OnceLock<Option<Bytes>>,
}

impl PartialEq for MessageView {
    fn eq(&self, other: &Self) -> bool {
        self.message == other.message && self.broker_group == other.broker_group
    }
}

impl MessageView {
    pub(crate) fn new(message: v2::Message, broker_group: &str) -> Self {
        Self { message, broker_group: broker_group.to_owned(), inflated: OnceLock::new() }
    }

    fn system(&self) -> Option<&v2::SystemProperties> {
        self.message.system_properties.as_ref()
    }

    pub(crate) fn resource(&self) -> Option<&v2::Resource> {
        self.message.topic.as_ref()
    }

    /// Returns the broker group that stores the message.
    #[must_use]
    pub fn broker_group(&self) -> &str {
        &self.broker_group
    }

    /// Returns the topic.
    #[must_use]
    pub fn topic(&self) -> &str {
        self.resource().map_or("", |topic| &topic.name)
    }

    /// Returns the namespace of the topic; empty if it has none.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.resource().map_or("", |topic| &topic.resource_namespace)
    }

    /// Returns the body. The first call inflates a compressed one; see [`is_compressed`](Self::is_compressed).
    #[must_use]
    pub fn body(&self) -> &Bytes {
        if !self.is_stored_compressed() {
            return &self.message.body;
        }
        self.inflated().unwrap_or(&self.message.body)
    }

    /// Returns whether [`body`](Self::body) is still compressed, because it is corrupt or inflates to more than 15 MiB.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.is_stored_compressed() && self.inflated().is_none()
    }

    /// Returns the size of the body as it was delivered, in bytes, without inflating it.
    #[must_use]
    pub fn stored_size(&self) -> usize {
        self.message.body.len()
    }

    fn is_stored_compressed(&self) -> bool {
        self.system().is_some_and(|system| system.body_encoding() == v2::Encoding::Gzip)
    }

    fn inflated(&self) -> Option<&Bytes> {
        let warn = |error: &_| tracing::warn!(message_id = self.message_id(), %error, "failed to inflate a message body");
        self.inflated.get_or_init(|| compression::inflate(&self.message.body).inspect_err(warn).ok()).as_ref()
    }

    /// Returns the id assigned by the producer.
    #[must_use]
    pub fn message_id(&self) -> &str {
        self.system().map_or("", |system| &system.message_id)
    }

    /// Returns the tag, if any.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        self.system().and_then(|system| system.tag.as_deref())
    }

    /// Returns the topic that a dead letter came from, or `None` for any other message.
    #[must_use]
    pub fn original_topic(&self) -> Option<&str> {
        Some(&self.system()?.dead_letter_queue.as_ref()?.topic)
    }

    /// Returns the message group of a FIFO message.
    #[must_use]
    pub fn message_group(&self) -> Option<&str> {
        self.system().and_then(|system| system.message_group.as_deref())
    }

    /// Returns the priority, if any.
    #[must_use]
    pub fn priority(&self) -> Option<u32> {
        self.system()?.priority?.try_into().ok()
    }

    /// Returns the lookup keys.
    #[must_use]
    pub fn keys(&self) -> &[String] {
        self.system().map_or(&[], |system| &system.keys)
    }

    /// Returns the value of a user property.
    #[must_use]
    pub fn property(&self, name: &str) -> Option<&str> {
        self.message.user_properties.get(name).map(String::as_str)
    }

    /// Returns the user properties in arbitrary order.
    pub fn properties(&self) -> impl Iterator<Item = (&str, &str)> {
        self.message.user_properties.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns the queue id.
    #[must_use]
    pub fn queue(&self) -> u32 {
        self.system().map_or(0, |system| u32::try_from(system.queue_id).unwrap_or(0))
    }

    /// Returns the queue that the message was read from.
    #[must_use]
    pub fn message_queue(&self) -> MessageQueue {
        MessageQueue {
            namespace: self.namespace().to_owned(),
            topic: self.topic().to_owned(),
            broker_group: self.broker_group.clone(),
            id: self.queue(),
        }
    }

    /// Returns the queue offset.
    #[must_use]
    pub fn queue_offset(&self) -> u64 {
        self.system()
            .and_then(|system| system.queue_offset)
            .map_or(0, |offset| u64::try_from(offset).unwrap_or(0))
    }

    /// Returns the delivery attempt, starting at 1.
    #[must_use]
    pub fn delivery_attempt(&self) -> u32 {
        self.system()
            .and_then(|system| system.delivery_attempt)
            .map_or(0, |attempt| u32::try_from(attempt).unwrap_or(0))
    }

    /// Returns how long the message is hidden from other consumers, measured from its delivery.
    #[must_use]
    pub fn invisible_duration(&self) -> Option<Duration> {
        let duration = self.system()?.invisible_duration.as_ref()?;
        Some(Duration::new(u64::try_from(duration.seconds).ok()?, u32::try_from(duration.nanos).ok()?))
    }

    /// Returns the store time, according to the leader's clock.
    #[must_use]
    pub fn store_time(&self) -> Option<SystemTime> {
        system_time(self.system()?.store_timestamp.as_ref()?)
    }

    /// Returns the time of the send, according to the producer's clock.
    #[must_use]
    pub fn born_time(&self) -> Option<SystemTime> {
        system_time(self.system()?.born_timestamp.as_ref()?)
    }

    /// Returns the time for which a delayed message was scheduled.
    #[must_use]
    pub fn delivery_time(&self) -> Option<SystemTime> {
        system_time(self.system()?.delivery_timestamp.as_ref()?)
    }

    /// Returns the opaque receipt handle of this delivery.
    #[must_use]
    pub fn receipt_handle(&self) -> &str {
        self.system().and_then(|system| system.receipt_handle.as_deref()).unwrap_or("")
    }

    pub(crate) fn with_delivery_attempt(&self, attempt: u32) -> Self {
        let mut changed = self.clone();
        if let Some(system) = changed.message.system_properties.as_mut() {
            system.delivery_attempt = Some(i32::try_from(attempt).unwrap_or(i32::MAX));
        }
        changed
    }

    pub(crate) fn with_receipt_handle(&self, handle: String) -> Self {
        let mut changed = self.clone();
        if let Some(system) = changed.message.system_properties.as_mut() {
            system.receipt_handle = Some(handle);
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> Message {
        Message::new("demo", "body")
    }

    #[test]
    fn valid_message_is_accepted() {
        assert_eq!(message().tag("a").key("k1").property("color", "blue").check(BODY_BYTES_MAX), Ok(()));
    }

    #[test]
    fn body_size_limits_are_enforced() {
        assert_eq!(Message::new("demo", "").check(BODY_BYTES_MAX), Err(InvalidMessage::BodyEmpty));
        assert_eq!(Message::new("demo", vec![0; BODY_BYTES_MAX]).check(BODY_BYTES_MAX), Ok(()));
        assert_eq!(
            Message::new("demo", vec![0; BODY_BYTES_MAX + 1]).check(BODY_BYTES_MAX),
            Err(InvalidMessage::BodyTooLarge { size: BODY_BYTES_MAX + 1, limit: BODY_BYTES_MAX })
        );
    }

    fn invalid_field(message: &Message) -> Field {
        match message.check(BODY_BYTES_MAX) {
            Err(InvalidMessage::Text(invalid)) => invalid.field,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn names_and_values_are_checked() {
        assert_eq!(invalid_field(&Message::new("de mo", "x")), Field::Topic);
        assert_eq!(invalid_field(&message().namespace("a%b")), Field::Namespace);
        assert_eq!(invalid_field(&message().tag("a|b")), Field::Tag);
        assert_eq!(invalid_field(&message().tag("  ")), Field::Tag);
        assert_eq!(invalid_field(&message().key("a\nb")), Field::Key);
        assert_eq!(invalid_field(&message().property("TAGS", "x")), Field::PropertyKey);
        assert_eq!(invalid_field(&message().property("p", "a\nb")), Field::PropertyValue);
        assert_eq!(
            invalid_field(&message().property("p", "v".repeat(PROPERTY_BYTES_MAX))),
            Field::Properties
        );
        let many = (0..=PROPERTIES_MAX).fold(message(), |message, i| message.property(format!("p{i}"), "v"));
        assert_eq!(invalid_field(&many), Field::Properties);
    }

    #[test]
    fn contradictory_settings_are_rejected() {
        let queue =
            MessageQueue { namespace: String::new(), topic: "demo".into(), broker_group: "a".into(), id: 0 };
        let (delay, half) = (Release::At { unix_ms: 1 }, Release::OnCommit { check_after: None });
        for (message, release, valid) in [
            (message().queue(&queue), delay, true),
            (message().queue(&queue), half, true),
            (message().priority(0), Release::AtOnce, true),
            (message().priority(0), delay, false),
            (message().message_group("g"), half, false),
            (message().message_group("g").priority(1), Release::AtOnce, false),
            (message().message_group("g").queue(&queue), Release::AtOnce, false),
            (message().priority(1).queue(&queue), Release::AtOnce, false),
        ] {
            assert_eq!(message.check_combination(release).is_ok(), valid, "{message:?} {release:?}");
        }
    }

    #[test]
    fn compressed_body_is_inflated_or_else_flagged() {
        let view = |body: Bytes| {
            let mut wire = Message::new("demo", body).into_wire(Release::AtOnce, String::new(), "", 0);
            wire.system_properties.get_or_insert_default().set_body_encoding(v2::Encoding::Gzip);
            MessageView::new(wire, "a")
        };
        let body = Bytes::from(vec![7; 10_000]);
        let valid = view(compression::deflate(&body).expect("shrinks"));
        let unread = valid.clone();
        assert_eq!((valid.body(), valid.is_compressed()), (&body, false));
        assert_eq!(valid, unread);
        let corrupt = view("corrupt".into());
        assert_eq!((corrupt.body().as_ref(), corrupt.is_compressed()), (b"corrupt".as_slice(), true));
    }

    #[test]
    fn wire_message_preserves_all_fields() {
        let wire = message().tag("a").key("k").property("p", "v").into_wire(
            Release::AtOnce,
            "01AA".into(),
            "host",
            1_500,
        );
        let system = wire.system_properties.expect("always set");
        assert_eq!((system.tag.as_deref(), system.keys), (Some("a"), vec!["k".to_owned()]));
        assert_eq!(system.born_timestamp.expect("always set"), timestamp(1_500));
        assert_eq!(system.message_type, i32::from(v2::MessageType::Normal));
        assert_eq!(wire.user_properties.get("p").map(String::as_str), Some("v"));
        assert_eq!(wire.body.as_ref(), b"body");
    }
}
