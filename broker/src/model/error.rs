//! Errors of broker operations.
//!
//! Each variant calls for a distinct reaction: retry here, retry on another node, fail, or report an unknown
//! outcome. Only `model/status.rs` maps them to wire codes.

use mq_protocol::cluster::{ItemResult, item_result::Code};
use mq_raft::{CapacityExceeded, LeaderInfo, Lost, ProposeError, ReadError};
use mq_store::StoreError;

/// The reason why a request from a client or another node failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BrokerError {
    /// Another member is the leader, or no leader is known. Nothing was proposed.
    #[error("this node is not the leader of the broker group{}", leader_text(.leader.as_ref()))]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// A quorum of the group is unreachable. Nothing was proposed.
    #[error("cannot reach a quorum of the broker group")]
    NoQuorum,
    /// A limit of this node or group was reached; a retry may succeed. Nothing was proposed.
    #[error("busy: {}", CapacityExceeded { what, value: *.value, limit: *.limit })]
    Busy {
        /// The limited quantity, or without a limit, the whole cause.
        what: &'static str,
        /// Its value, including this request.
        value: u64,
        /// The limit, or 0 if the cause is not a limit.
        limit: u64,
    },
    /// A disk read did not complete before the deadline. Nothing was proposed.
    #[error("{operation} timed out waiting for a disk read")]
    ReadTimeout {
        /// The operation that timed out.
        operation: &'static str,
    },
    /// The request does not fit in one log entry. Nothing was proposed.
    #[error("request of {value} bytes exceeds the log entry limit of {limit} bytes")]
    TooLarge {
        /// The request size in bytes.
        value: u64,
        /// The limit.
        limit: u64,
    },
    /// The request may or may not have been applied, and may still be applied later.
    #[error("outcome unknown: {reason}")]
    Unknown {
        /// The event that interrupted the request.
        reason: &'static str,
    },
    /// The group is stopping on this node. Nothing was proposed.
    #[error("the broker group is stopping on this node")]
    Stopped,
    /// The topic does not exist, or the request refers to an earlier incarnation of it.
    #[error("topic {topic:?} does not exist")]
    UnknownTopic {
        /// The name in the request; empty if only the topic id was known.
        topic: String,
    },
    /// The consumer group does not exist, or the request refers to an earlier incarnation of it.
    #[error("consumer group {group:?} does not exist")]
    UnknownGroup {
        /// The name in the request.
        group: String,
    },
    /// The topic or consumer group already exists.
    #[error("{name:?} already exists")]
    Exists {
        /// The topic or group.
        name: String,
    },
    /// The receipt handle was never issued, was replaced, or its invisible duration has expired.
    #[error("invalid receipt handle: {reason}")]
    InvalidHandle {
        /// The cause.
        reason: &'static str,
    },
    /// The topic does not accept messages.
    #[error("topic {topic:?} is not writable")]
    NotWritable {
        /// The topic.
        topic: String,
    },
    /// Consumption is disabled for the consumer group, or the topic is not readable.
    #[error("{name:?} is not readable: it is a topic without read permission or a disabled consumer group")]
    NotReadable {
        /// The group or topic whose setting forbids it.
        name: String,
    },
    /// The consumer group does not allow its consumers to read at their own offsets.
    #[error("cannot pull: broadcast consumption is disabled for consumer group {group:?}; use receive")]
    NoBroadcast {
        /// The group.
        group: String,
    },
    /// A producer with a higher epoch has taken over. An earlier attempt may have been stored.
    #[error("send rejected: the producer was fenced by a higher epoch")]
    OlderEpoch,
    /// The sequence number is below the producer's floor. The message may have been stored.
    #[error("send rejected: the sequence number is below the producer's floor")]
    BelowFloor,
    /// The message is not pending: it was made visible, recalled or otherwise settled, or never existed.
    /// Nothing changed.
    #[error("the message is not pending; it may have been delivered or recalled")]
    SourceGone,
    /// The transaction has already ended with another outcome, or is unknown. Nothing changed.
    #[error("cannot end the transaction: {how}")]
    TransactionOver {
        /// How it ended.
        how: &'static str,
    },
    /// The sequence number is too far above the producer's floor. Nothing was stored.
    #[error("send rejected: the sequence number is 1,024 or more above the producer's floor")]
    SequenceTooFar,
    /// The group's feature level does not support the request.
    #[error("not supported: {detail}")]
    Unsupported {
        /// The unsupported feature.
        detail: String,
    },
    /// The request is invalid; retrying cannot help.
    #[error("invalid request: {detail}")]
    Invalid {
        /// The violated rule, with the value and the limit.
        detail: String,
    },
    /// The offset is outside the queue's range.
    #[error("offset out of range: {detail}")]
    OffsetOutOfRange {
        /// The range.
        detail: String,
    },
    /// The filter expression is invalid.
    #[error("invalid filter expression: {detail}")]
    InvalidFilter {
        /// The violated rule.
        detail: String,
    },
    /// Local storage cannot be read; another node may have the data.
    #[error("failed to read local storage: {0}")]
    Storage(StoreError),
    /// The required data is corrupt on this node, which transfers leadership and repairs it. The caller
    /// should retry.
    #[error("the log is corrupt on this node: {0}")]
    Damaged(StoreError),
    /// Stored data or a response cannot be interpreted, because of a bug or a version mismatch.
    #[error("internal error: {detail}")]
    Internal {
        /// The unexpected condition.
        detail: String,
    },
}

fn leader_text(leader: Option<&LeaderInfo>) -> String {
    leader.map_or_else(|| "; no leader is known".to_owned(), |leader| format!("; leader is {}", leader.node))
}

impl BrokerError {
    /// Returns the error for a consumer group that has too many messages in flight.
    pub(crate) fn in_flight_limit() -> Self {
        // The room of a queue also depends on its postponed retries and on the other queues.
        let what = "too many messages are unacknowledged in this queue or in the broker group";
        Self::Busy { what, value: super::MAX_IN_FLIGHT_PER_QUEUE, limit: 0 }
    }

    /// Returns the error for a stored record that cannot be parsed.
    pub(crate) fn malformed_record(error: impl std::fmt::Display) -> Self {
        Self::Internal { detail: format!("failed to parse stored record: {error}") }
    }

    /// Returns the error for an apply result, or `None` if it is OK. `name` is the request's topic or group.
    #[must_use]
    pub fn from_result(result: &ItemResult, name: &str) -> Option<Self> {
        let name = || name.to_owned();
        let detail = || result.detail.clone();
        Some(match result.code() {
            Code::Ok => return None,
            Code::UnknownTopic => Self::UnknownTopic { topic: name() },
            Code::UnknownGroup => Self::UnknownGroup { group: name() },
            Code::Exists => Self::Exists { name: name() },
            Code::Rejected => Self::Unknown { reason: "the message was no longer available for delivery" },
            Code::HandleExpired => Self::InvalidHandle { reason: HANDLE_EXPIRED },
            Code::OlderEpoch => Self::OlderEpoch,
            Code::BelowFloor => Self::BelowFloor,
            Code::SequenceTooFar => Self::SequenceTooFar,
            Code::UnsupportedKind => Self::Unsupported { detail: detail() },
            Code::Invalid => Self::Invalid { detail: detail() },
            Code::NotWritable => Self::NotWritable { topic: name() },
            Code::InFlightLimit => Self::in_flight_limit(),
            Code::SourceGone => Self::SourceGone,
            Code::StillNeeded => Self::Invalid { detail: "records below the bound are pinned".into() },
            Code::NotDue => Self::Internal { detail: "pointer applied before its due time".into() },
            Code::OffsetAboveEnd => Self::OffsetOutOfRange { detail: "past the end of the queue".into() },
        })
    }
}

/// The reason given for a receipt handle that the state machine rejected.
pub(crate) const HANDLE_EXPIRED: &str = "it was replaced or its invisible duration has expired";

impl From<tokio::task::JoinError> for BrokerError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Internal { detail: format!("read task failed: {error}") }
    }
}

impl From<ProposeError> for BrokerError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader { leader },
            ProposeError::NoQuorum => Self::NoQuorum,
            ProposeError::Busy { what, value, limit } => Self::Busy { what, value, limit },
            ProposeError::TooLarge { value, limit } => Self::TooLarge { value, limit },
            ProposeError::Unknown(Lost::Deadline) => {
                Self::Unknown { reason: "the deadline passed before the entry was applied" }
            }
            ProposeError::Unknown(Lost::Discarded) => {
                Self::Unknown { reason: "leadership was lost before the entry was applied" }
            }
            ProposeError::Unknown(Lost::Stopped) => Self::Unknown { reason: "the node stopped" },
            ProposeError::FeatureLevel { .. } | ProposeError::UnknownCommand { .. } => {
                Self::Unsupported { detail: error.to_string() }
            }
            ProposeError::Stopped => Self::Stopped,
        }
    }
}

impl From<ReadError> for BrokerError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { leader } => Self::NotLeader { leader },
            // A read proposes nothing, so its outcome is never unknown.
            ReadError::NoQuorum | ReadError::Deadline => Self::NoQuorum,
            ReadError::Stopped => Self::Stopped,
        }
    }
}

impl From<StoreError> for BrokerError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Damaged { .. } => Self::Damaged(error),
            // The member is stopping or installing a snapshot, perhaps after the request has taken effect.
            StoreError::Stopped => Self::Unknown { reason: "the node stopped" },
            error => Self::Storage(error),
        }
    }
}
