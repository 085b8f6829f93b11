//! Validation of names and other message fields.
//!
//! Front ends map a [`Field`] and [`Problem`] to a wire code.

use std::fmt;

/// Maximum length of a topic name.
pub const TOPIC_LIMIT: usize = 127;
/// Maximum length of a `%RETRY%` or `%DLQ%` topic name.
pub const DERIVED_TOPIC_LIMIT: usize = 255;
/// Maximum length of a group name.
pub const GROUP_LIMIT: usize = 120;
/// Maximum length of a namespace.
pub const NAMESPACE_LIMIT: usize = 127;
/// Maximum length of a message group in bytes.
pub const MESSAGE_GROUP_LIMIT: usize = 64;
/// Maximum length of a message id in bytes.
pub const MESSAGE_ID_LIMIT: usize = 255;
/// Maximum length of a client id in bytes.
pub const CLIENT_ID_LIMIT: usize = 255;

/// Prefix of the retry topic of a group.
pub const RETRY_PREFIX: &str = "%RETRY%";
/// Prefix of the dead letter topic of a group.
pub const DEAD_LETTER_PREFIX: &str = "%DLQ%";
/// The topic to which remoting clients write message traces.
pub const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";
/// Prefix of the consumer group that marks a broker group as retired.
pub const RETIRED_PREFIX: &str = "%RETIRED%";

/// The DNS name that, by default, marks a certificate as that of a node. Nodes also send it as the TLS server name.
pub const NODE_CERTIFICATE_NAME: &str = "node.raftmq.internal";

/// Returns the name of the disabled consumer group that marks a broker group as retired.
#[must_use]
pub fn retired_marker(broker_group: &str) -> String {
    // A consumer group's name cannot contain a dot.
    RETIRED_PREFIX.to_owned() + &broker_group.replace('.', "|")
}

const SYSTEM_TOPICS: [&str; 8] = [
    "TBW102",
    "SCHEDULE_TOPIC_XXXX",
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    "SELF_TEST_TOPIC",
    "OFFSET_MOVED_EVENT",
    "CHECKPOINT_TOPIC",
];
const SYSTEM_TOPIC_PREFIX: &str = "rmq_sys_";

const SYSTEM_GROUPS: [&str; 13] = [
    "DEFAULT_PRODUCER",
    "DEFAULT_CONSUMER",
    "TOOLS_CONSUMER",
    "SCHEDULE_CONSUMER",
    "FILTERSRV_CONSUMER",
    "__MONITOR_CONSUMER",
    "CLIENT_INNER_PRODUCER",
    "SELF_TEST_P_GROUP",
    "SELF_TEST_C_GROUP",
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
    "CID_ONSAPI_PULL",
];
const SYSTEM_GROUP_PREFIXES: [&str; 2] = ["CID_RMQ_SYS_", "rmq_sys_"];

/// The field being validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Field {
    /// Namespace of a topic or group.
    Namespace,
    /// Topic name.
    Topic,
    /// Subscription group name.
    Group,
    /// Client id of a request.
    ClientId,
    /// Message id given by the client.
    MessageId,
    /// Tag of a message.
    Tag,
    /// Index key of a message.
    Key,
    /// Message group.
    MessageGroup,
    /// Key of a user property.
    PropertyKey,
    /// Value of a user property.
    PropertyValue,
    /// User properties, tag and keys together.
    Properties,
    /// Trace context.
    TraceContext,
    /// Client's host.
    BornHost,
    /// Sub-topic of a lite topic.
    LiteTopic,
    /// Priority of a message.
    Priority,
    /// Requested delivery time.
    DeliveryTime,
    /// Message body.
    Body,
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Namespace => "namespace",
            Self::Topic => "topic",
            Self::Group => "group",
            Self::ClientId => "client id",
            Self::MessageId => "message id",
            Self::Tag => "tag",
            Self::Key => "message key",
            Self::MessageGroup => "message group",
            Self::PropertyKey => "property key",
            Self::PropertyValue => "property value",
            Self::Properties => "message properties",
            Self::TraceContext => "trace context",
            Self::BornHost => "born host",
            Self::LiteTopic => "lite topic",
            Self::Priority => "priority",
            Self::DeliveryTime => "delivery time",
            Self::Body => "message body",
        })
    }
}

/// The rule that a value violates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// Empty or only white space.
    #[error("must not be empty")]
    Blank,
    /// Too long.
    #[error("{value} bytes, at most {limit} allowed")]
    TooLong {
        /// Its length.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// Too many entries.
    #[error("{value} entries, at most {limit} allowed")]
    TooMany {
        /// Their number.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// A forbidden character.
    #[error("character {found:?} at position {position} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// Its zero-based character index.
        position: usize,
    },
    /// The name is reserved for the system.
    #[error("the name is reserved")]
    Reserved,
    /// Outside the field's range.
    #[error("out of range")]
    OutOfRange,
}

/// A field value that violates a rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}{}: {problem}", if value.is_empty() { String::new() } else { format!(" `{value}`") })]
pub struct Invalid {
    /// The field.
    pub field: Field,
    /// The value, truncated and escaped; empty for fields that are not text.
    pub value: String,
    /// The violated rule.
    pub problem: Problem,
}

impl Invalid {
    /// Creates an error that quotes at most 64 characters of `value`.
    #[must_use]
    pub fn new(field: Field, value: &str, problem: Problem) -> Self {
        let mut shown: String = value.chars().take(64).flat_map(char::escape_debug).collect();
        if value.chars().nth(64).is_some() {
            shown.push('…');
        }
        Self { field, value: shown, problem }
    }
}

/// Quotes the start of a client's text for an error message.
#[doc(hidden)]
#[must_use]
pub fn quote(text: &str) -> String {
    format!("{:?}", &text[..text.floor_char_boundary(128)])
}

/// Checks a client-visible topic name: at most 127 bytes, or 255 for `%RETRY%` and `%DLQ%` topics.
pub fn topic(name: &str) -> Result<(), Invalid> {
    let derived = name.starts_with(RETRY_PREFIX) || name.starts_with(DEAD_LETTER_PREFIX);
    let limit = if derived { DERIVED_TOPIC_LIMIT } else { TOPIC_LIMIT };
    resource_name(Field::Topic, name, limit)?;
    if is_reserved_topic(name) {
        return Err(Invalid::new(Field::Topic, name, Problem::Reserved));
    }
    Ok(())
}

/// Checks the name of a subscription group.
pub fn group(name: &str) -> Result<(), Invalid> {
    resource_name(Field::Group, name, GROUP_LIMIT)?;
    if is_reserved_group(name) { Err(Invalid::new(Field::Group, name, Problem::Reserved)) } else { Ok(()) }
}

/// Returns whether RocketMQ reserves a topic name. Its brokers also create such names that are otherwise invalid.
#[doc(hidden)]
#[must_use]
pub fn is_reserved_topic(name: &str) -> bool {
    SYSTEM_TOPICS.contains(&name) || name.starts_with(SYSTEM_TOPIC_PREFIX)
}

/// Like [`is_reserved_topic`], for a group.
#[doc(hidden)]
#[must_use]
pub fn is_reserved_group(name: &str) -> bool {
    SYSTEM_GROUPS.contains(&name) || SYSTEM_GROUP_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Checks a namespace; empty means none. `%` is forbidden because it separates namespace and name in keys.
pub fn namespace(name: &str) -> Result<(), Invalid> {
    if name.is_empty() {
        return Ok(());
    }
    resource_name(Field::Namespace, name, NAMESPACE_LIMIT)?;
    forbid_chars(Field::Namespace, name, |c| c == '%')
}

/// Checks the client id of a request.
pub fn client_id(id: &str) -> Result<(), Invalid> {
    text(Field::ClientId, id, CLIENT_ID_LIMIT)
}

/// Checks a client-assigned message id.
pub fn message_id(id: &str) -> Result<(), Invalid> {
    text(Field::MessageId, id, MESSAGE_ID_LIMIT)
}

/// Checks a tag; empty means none.
pub fn tag(tag: &str) -> Result<(), Invalid> {
    optional_text(Field::Tag, tag, usize::MAX)?;
    forbid_chars(Field::Tag, tag, |c| c == '|')
}

/// Checks an index key.
pub fn key(key: &str) -> Result<(), Invalid> {
    optional_text(Field::Key, key, usize::MAX)
}

/// Checks a message group; empty means none.
pub fn message_group(group: &str) -> Result<(), Invalid> {
    optional_text(Field::MessageGroup, group, MESSAGE_GROUP_LIMIT)
}

/// Checks that a user property has no reserved key and no control characters.
pub fn property(key: &str, value: &str) -> Result<(), Invalid> {
    text(Field::PropertyKey, key, usize::MAX)?;
    if crate::message::properties::is_reserved(key) {
        return Err(Invalid::new(Field::PropertyKey, key, Problem::Reserved));
    }
    no_control_character(Field::PropertyValue, value)
}

/// Returns `namespace%name`, as shown in records and listings. Not unique: a name may also contain `%`.
#[must_use]
pub fn resource_key(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { format!("{namespace}%{name}") }
}

fn resource_name(field: Field, name: &str, limit: usize) -> Result<(), Invalid> {
    if name.is_empty() {
        return Err(Invalid::new(field, name, Problem::Blank));
    }
    if name.len() > limit {
        return Err(Invalid::new(field, name, Problem::TooLong { value: name.len(), limit }));
    }
    forbid_chars(field, name, |c| !(c.is_ascii_alphanumeric() || matches!(c, '%' | '|' | '_' | '-')))
}

/// Checks that a value is not blank, fits the limit and has no control characters.
fn text(field: Field, value: &str, limit: usize) -> Result<(), Invalid> {
    if value.trim().is_empty() {
        return Err(Invalid::new(field, value, Problem::Blank));
    }
    if value.len() > limit {
        return Err(Invalid::new(field, value, Problem::TooLong { value: value.len(), limit }));
    }
    no_control_character(field, value)
}

/// Like [`text`], but accepts an empty value as absent.
pub(crate) fn optional_text(field: Field, value: &str, limit: usize) -> Result<(), Invalid> {
    if value.is_empty() { Ok(()) } else { text(field, value, limit) }
}

pub(crate) fn no_control_character(field: Field, value: &str) -> Result<(), Invalid> {
    forbid_chars(field, value, char::is_control)
}

fn forbid_chars(field: Field, value: &str, forbidden: impl Fn(char) -> bool) -> Result<(), Invalid> {
    match value.chars().enumerate().find(|(_, found)| forbidden(*found)) {
        Some((position, found)) => Err(Invalid::new(field, value, Problem::Character { found, position })),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
