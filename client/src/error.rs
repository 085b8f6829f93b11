//! Error types, classified by how the caller can react.

use std::fmt;
use std::time::Duration;

use crate::response::code;

fn range_text(min: u64, max: u64) -> String {
    if min == max { min.to_string() } else { format!("between {min} and {max}") }
}

/// An invalid client, producer or consumer setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Neither a name server nor a broker was configured.
    #[error("at least one name server or broker address is required")]
    NoAddress,
    /// An address is not of the form `host:port`.
    #[error("invalid address `{0}`: expected host:port")]
    Address(String),
    /// A name violates the naming rules.
    #[error(transparent)]
    Name(#[from] mq_protocol::names::Invalid),
    /// A numeric setting is out of range.
    #[error("{what} must be {}, got {value}", range_text(*.min, *.max))]
    Range {
        /// Name of the setting.
        what: &'static str,
        /// The rejected value.
        value: u64,
        /// Minimum allowed value.
        min: u64,
        /// Maximum allowed value.
        max: u64,
    },
    /// A consumer has no subscription.
    #[error("a consumer must subscribe to at least one topic")]
    NoSubscription,
}

/// Unusable credentials, certificates or keys. The text never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SecurityError(String);

impl SecurityError {
    pub(crate) fn new(text: impl fmt::Display) -> Self {
        Self(text.to_string())
    }
}

/// Why a message failed client-side validation, which applies the same rules as the brokers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// The body is empty.
    #[error("message body is empty")]
    BodyEmpty,
    /// The body exceeds the size limit.
    #[error("message body of {size} bytes exceeds the limit of {limit} bytes")]
    BodyTooLarge {
        /// Size of the body in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// A name, tag, key or property is invalid, or the properties exceed their limits.
    #[error(transparent)]
    Text(#[from] mq_protocol::names::Invalid),
    /// An argument of the send, such as its timeout, is out of range.
    #[error(transparent)]
    Setting(#[from] ConfigError),
}

/// Why the last attempt of a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// A connection could not be established.
    Connect {
        /// The last address tried.
        address: String,
        /// The underlying error.
        reason: String,
    },
    /// None of the reachable members knows the leader of the broker group.
    NoLeader {
        /// The broker group.
        broker_group: String,
    },
    /// The server responded with an error status.
    Status {
        /// An `apache.rocketmq.v2.Code` value.
        code: i32,
        /// The server's error message.
        message: String,
        /// Machine-readable detail from the `x-mq-reason` header, such as `older-epoch`.
        reason: Option<String>,
    },
    /// The connection or stream failed after the request was sent.
    Transport {
        /// The server's address.
        address: String,
        /// The underlying error.
        reason: String,
    },
    /// The request timed out.
    Deadline {
        /// How long the client waited.
        after: Duration,
    },
    /// A client-side buffer stayed full until the deadline.
    Overloaded {
        /// Name of the buffer.
        what: &'static str,
        /// Its capacity.
        limit: usize,
    },
    /// No usable route was found for the topic.
    NoRoute {
        /// The topic.
        topic: String,
        /// Why the last lookup failed.
        reason: String,
    },
    /// The client's background tasks have stopped because the runtime is shutting down.
    Closed,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect { address, reason } => write!(f, "failed to connect to {address}: {reason}"),
            Self::NoLeader { broker_group } => write!(f, "broker group {broker_group} has no known leader"),
            // No server has sent a code.
            Self::Status { code: 0, message, reason: None } => f.write_str(message),
            Self::Status { code, message, reason: Some(reason) } => write!(f, "{code} {message} ({reason})"),
            Self::Status { code, message, reason: None } => write!(f, "{code} {message}"),
            Self::Transport { address, reason } => write!(f, "request to {address} failed: {reason}"),
            Self::Deadline { after } => write!(f, "no response within {} ms", after.as_millis()),
            Self::Overloaded { what, limit } => write!(f, "{what} is full (limit {limit})"),
            Self::NoRoute { topic, reason } => write!(f, "no route for topic {topic}: {reason}"),
            Self::Closed => f.write_str("the client's runtime is shutting down"),
        }
    }
}

impl Cause {
    /// Returns the status code if this is a [`Cause::Status`].
    #[must_use]
    pub fn code(&self) -> Option<i32> {
        match self {
            Self::Status { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns whether the credentials are missing or wrong, or their user is disabled (code 40100).
    #[must_use]
    pub fn is_unauthenticated(&self) -> bool {
        self.code() == Some(code::UNAUTHORIZED)
    }

    /// Returns whether the user's rules, or the settings of the topic or group, forbid the request (code 40300).
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        self.code() == Some(code::FORBIDDEN)
    }
}

/// Why a message was definitely not stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotStored {
    /// The message failed client-side validation and was not sent.
    #[error(transparent)]
    Invalid(#[from] InvalidMessage),
    /// A server rejected the message. Retrying will not help.
    #[error("rejected: {0}")]
    Refused(Cause),
    /// No broker accepted the message before the deadline. A later retry may succeed.
    #[error("unavailable: {0}")]
    Unavailable(Cause),
}

/// A send that was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The message was definitely not stored and will never be delivered.
    #[error("not stored: {why}")]
    NotStored {
        /// The reason.
        why: NotStored,
        /// The message id; empty if validation failed before one was assigned.
        message_id: String,
    },
    /// The message may have been stored, or may still be.
    #[error("outcome unknown for message {message_id}: {cause}")]
    Unknown {
        /// The message id, which can be used to look the message up.
        message_id: String,
        /// Why the last attempt failed.
        cause: Cause,
    },
}

impl SendError {
    /// Returns `true` if the message may have been stored.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

impl From<InvalidMessage> for SendError {
    fn from(invalid: InvalidMessage) -> Self {
        Self::NotStored { why: NotStored::Invalid(invalid), message_id: String::new() }
    }
}

/// A failed receive. Any messages it had already claimed are redelivered after their invisible duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// An argument is invalid, for example out of range.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// A server rejected the request: unknown topic or group, missing permission or invalid filter.
    #[error("rejected: {0}")]
    Refused(Cause),
    /// No broker served the request before the deadline. A later retry may succeed.
    #[error("unavailable: {0}")]
    Unavailable(Cause),
}

/// A failed ack or change of invisible duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AckError {
    /// An argument is out of range. No request was sent.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// The invisible duration has elapsed or the handle was replaced. The message will be redelivered.
    #[error("the receipt handle is no longer valid: {0}")]
    Expired(Cause),
    /// A server rejected the request. Retrying will not help.
    #[error("rejected: {0}")]
    Refused(Cause),
    /// The request may have taken effect: it timed out, or was rejected after an earlier attempt that may
    /// have succeeded. It is safe to retry.
    #[error("outcome unknown: {0}")]
    Unknown(Cause),
}

/// A failed request other than a send, receive or ack.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// An argument is invalid. No request was sent.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// A server rejected the request. Retrying will not help.
    #[error("rejected: {0}")]
    Refused(Cause),
    /// No broker served the request before the deadline, and it had no effect. A later retry may succeed.
    #[error("unavailable: {0}")]
    Unavailable(Cause),
    /// The request may have taken effect. It is safe to retry.
    #[error("outcome unknown: {0}")]
    Unknown(Cause),
}
