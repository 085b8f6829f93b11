//! Request validation errors, raised before anything is proposed. Each message states the value and the rule.

use mq_protocol::FormatError;
use mq_protocol::names::{Field, Invalid, Problem};

use super::{BrokerError, Error};

/// The reason why a request is rejected regardless of the group's state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// The request arrived after its deadline.
    #[error("the request deadline has passed; the request was not executed")]
    Expired,
    /// The request is malformed in a way that no other variant covers.
    #[error("{0}")]
    BadRequest(String),
    /// A name or another string violates a rule.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The request is empty or contains messages of several topics.
    #[error("{0}")]
    Batch(&'static str),
    /// The message type does not match the topic's.
    #[error("cannot send a {sent} message to topic {topic:?}, which accepts {allowed} messages")]
    TypeConflict {
        /// The topic.
        topic: String,
        /// Its type.
        allowed: String,
        /// The message's type.
        sent: String,
    },
    /// The invisible duration is out of range.
    #[error("invisible duration must be {min} to {max} ms, got {value} ms")]
    InvisibleTime {
        /// The requested duration in milliseconds.
        value: i64,
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// The long-polling timeout is negative.
    #[error("polling time must not be negative, got {0} ms")]
    PollingTime(i64),
    /// The receipt handle was not issued by this cluster.
    #[error("invalid receipt handle: {0}")]
    Handle(&'static str),
    /// The transaction id was not issued by this cluster.
    #[error("invalid transaction id: it was not issued by this cluster")]
    TransactionId,
    /// This version does not implement the feature.
    #[error("not supported by this version: {0}")]
    NotOffered(String),
    /// No broker group of the cluster has this name.
    #[error("unknown broker group {0:?}")]
    UnknownBrokerGroup(String),
}

impl InvalidRequest {
    /// Returns the page size requested in `field`, where 0 selects `default`. Rejects a value above `max`.
    pub(crate) fn check_page_size(
        field: &str,
        value: u32,
        default: usize,
        max: usize,
    ) -> Result<usize, Self> {
        match value as usize {
            0 => Ok(default),
            size if size <= max => Ok(size),
            size => Err(Self::BadRequest(format!("{field} must be at most {max}, got {size}"))),
        }
    }
}

/// Converts the error for properties that pass validation but do not fit into a record.
pub(crate) fn format_error(error: FormatError) -> Error {
    match error {
        FormatError::TooLong { value, limit, .. } => {
            Invalid::new(Field::Properties, "", Problem::TooLong { value, limit }).into()
        }
        FormatError::Separator { key } => {
            Invalid::new(Field::PropertyKey, &key, Problem::Character { found: '\u{1}', position: 0 }).into()
        }
        other => BrokerError::Internal { detail: other.to_string() }.into(),
    }
}
