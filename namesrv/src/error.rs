//! Request errors. `api::status` maps them to wire codes.

use mq_protocol::names::Invalid;
use mq_raft::{CapacityExceeded, Lost, ProposeError, ReadError};

/// A failed request. Nothing was changed, except possibly for [`Self::Unknown`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("the request's deadline has passed")]
    Expired,
    /// No leader is known, or it is unreachable.
    #[error("the name servers have no reachable leader")]
    NoLeader,
    #[error("the name servers have no quorum")]
    NoQuorum,
    #[error("busy: {}", CapacityExceeded { what, value: *.value, limit: *.limit })]
    Busy { what: &'static str, value: u64, limit: u64 },
    /// A report or a value is too large.
    #[error("size of {value} bytes exceeds the limit of {limit}")]
    TooLarge { value: u64, limit: u64 },
    /// The request may or may not have been applied.
    #[error("the outcome is unknown: {0}")]
    Unknown(&'static str),
    /// The local state is too stale to serve. Without any contact so far, `age_s` counts from startup.
    #[error("this name server has had no contact with its leader for {age_s} s; try another one")]
    Stale { age_s: u64 },
    #[error("the name server is stopping")]
    Stopped,
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error("{0}")]
    BadRequest(String),
    /// A report from another cluster or under another group's name, or a command above the feature level or
    /// the size limit of the users.
    #[error("{0}")]
    Forbidden(String),
    #[error("topic {0} does not exist")]
    UnknownTopic(String),
    /// A conditional write found a different revision.
    #[error("revision mismatch: the key is at revision {revision} (0 means that it does not exist)")]
    RevisionMismatch { revision: u64 },
    #[error("the key-value store is full: the limits are {keys} keys and {bytes} bytes")]
    Full { keys: u64, bytes: u64 },
    #[error("user {0} already exists with another secret or type; use updateUser")]
    UserExists(String),
    #[error("revision {requested} is not applied on this node yet; the latest is {latest}")]
    FutureRevision { requested: u64, latest: u64 },
    #[error("{0}")]
    NotFound(String),
}

impl From<ProposeError> for NameError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { .. } => Self::NoLeader,
            ProposeError::NoQuorum => Self::NoQuorum,
            ProposeError::Busy { what, value, limit } => Self::Busy { what, value, limit },
            ProposeError::TooLarge { value, limit } => Self::TooLarge { value, limit },
            ProposeError::Unknown(Lost::Deadline) => Self::Unknown("timed out waiting for a quorum"),
            ProposeError::Unknown(Lost::Discarded) => Self::Unknown("the leader changed"),
            ProposeError::Unknown(Lost::Stopped) => Self::Unknown("the name server stopped"),
            ProposeError::FeatureLevel { .. } | ProposeError::UnknownCommand { .. } => {
                Self::Forbidden(error.to_string())
            }
            ProposeError::Stopped => Self::Stopped,
        }
    }
}

impl From<ReadError> for NameError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { .. } => Self::NoLeader,
            ReadError::NoQuorum | ReadError::Deadline => Self::NoQuorum,
            ReadError::Stopped => Self::Stopped,
        }
    }
}
