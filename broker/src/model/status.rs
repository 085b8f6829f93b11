//! The error type of the service layer: an error code, a message, and whether the request took effect.

use mq_protocol::cluster::AdminResult;
use mq_protocol::forward::Failure;
use mq_protocol::headers::{self, LeaderHint};
use mq_protocol::names::{Field, Invalid, Problem};
use mq_protocol::plan::PlanError;

use super::{BrokerError, ErrorCode as Code, InvalidRequest};

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The effect of a failed attempt. It decides whether to retry; the error code does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Not applied, because no leader was available.
    NoLeader,
    /// Not applied, because a limit is reached.
    Busy,
    /// Not applied.
    NotApplied,
    /// The attempt may have been applied, or may still be.
    Unknown,
    /// The error holds whatever earlier attempts did, for example that the log has replaced a receipt handle.
    Final,
}

/// A failed request.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// RocketMQ's error code.
    pub code: Code,
    /// The description for the client.
    pub message: String,
    /// Whether the request took effect.
    pub outcome: Outcome,
    /// Why the outcome of an idempotent send cannot be known, as a value of [`headers::REASON`].
    pub reason: Option<&'static str>,
    /// The leader, if the request was rejected instead of forwarded.
    pub leader: Option<Box<LeaderHint>>,
}

impl Error {
    /// Creates an error with the outcome that its code implies.
    pub fn new(code: Code, message: String) -> Self {
        let outcome = match code {
            Code::HaNotAvailable => Outcome::NoLeader,
            Code::TooManyRequests => Outcome::Busy,
            Code::ProxyTimeout => Outcome::Unknown,
            Code::InvalidReceiptHandle | Code::InvalidTransactionId | Code::NotFound => Outcome::Final,
            _ if matches!(code as i32, 40_000..=49_999 | 50_100..=50_199 | 50_500..=50_599) => {
                Outcome::NotApplied
            }
            _ => Outcome::Final,
        };
        Self { code, message, outcome, reason: None, leader: None }
    }

    /// Returns whether the failed attempt certainly had no effect.
    pub fn not_applied(&self) -> bool {
        matches!(self.outcome, Outcome::NoLeader | Outcome::Busy | Outcome::NotApplied)
    }

    fn with_reason(self, reason: &str) -> Self {
        let known = [headers::REASON_BELOW_FLOOR, headers::REASON_OLDER_EPOCH];
        match known.into_iter().find(|known| *known == reason) {
            Some(reason) => Self { reason: Some(reason), outcome: Outcome::Final, ..self },
            None => self,
        }
    }
}

#[doc(hidden)]
impl From<PlanError> for Error {
    fn from(error: PlanError) -> Self {
        match error {
            PlanError::Invalid(text) => InvalidRequest::BadRequest(text).into(),
            PlanError::Exists(name) => BrokerError::Exists { name }.into(),
            PlanError::Unreachable { .. } => {
                Self { outcome: Outcome::NotApplied, ..Self::new(Code::HaNotAvailable, error.to_string()) }
            }
        }
    }
}

impl From<InvalidRequest> for Error {
    fn from(error: InvalidRequest) -> Self {
        Self::new(request_code(&error), error.to_string())
    }
}

impl From<mq_auth::Denial> for Error {
    fn from(denial: mq_auth::Denial) -> Self {
        Self::new(denial.kind.code(), denial.message)
    }
}

impl From<Invalid> for Error {
    fn from(error: Invalid) -> Self {
        InvalidRequest::from(error).into()
    }
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Self {
        let converted = Self::new(broker_code(&error), error.to_string());
        match error {
            BrokerError::BelowFloor => converted.with_reason(headers::REASON_BELOW_FLOOR),
            BrokerError::OlderEpoch => converted.with_reason(headers::REASON_OLDER_EPOCH),
            // Another node may serve the request, but retrying on this one is pointless.
            BrokerError::Damaged(_) | BrokerError::Stopped => {
                Self { outcome: Outcome::NotApplied, ..converted }
            }
            _ => converted,
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let code = Code::try_from(failure.code).unwrap_or(Code::InternalError);
        Self::new(code, failure.message).with_reason(&failure.reason)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            code: error.code as i32,
            message: error.message,
            reason: error.reason.unwrap_or_default().to_owned(),
        }
    }
}

impl From<Error> for AdminResult {
    fn from(error: Error) -> Self {
        Self { code: error.code as i32, message: error.message, changed: false }
    }
}

fn request_code(error: &InvalidRequest) -> Code {
    match error {
        // Not 40800, which clients treat as an unknown outcome.
        InvalidRequest::Expired => Code::BadRequest,
        InvalidRequest::BadRequest(_) => Code::BadRequest,
        InvalidRequest::Invalid(invalid) => field_code(invalid),
        InvalidRequest::Batch(_) => Code::MessageCorrupted,
        InvalidRequest::TypeConflict { .. } => Code::MessagePropertyConflictWithType,
        InvalidRequest::InvisibleTime { .. } => Code::IllegalInvisibleTime,
        InvalidRequest::PollingTime(_) => Code::IllegalPollingTime,
        InvalidRequest::Handle(_) => Code::InvalidReceiptHandle,
        InvalidRequest::TransactionId => Code::InvalidTransactionId,
        InvalidRequest::NotOffered(_) => Code::NotImplemented,
        InvalidRequest::UnknownBrokerGroup(_) => Code::NotFound,
    }
}

fn field_code(invalid: &Invalid) -> Code {
    match invalid.field {
        Field::Namespace | Field::Topic => Code::IllegalTopic,
        Field::Group => Code::IllegalConsumerGroup,
        Field::ClientId if invalid.problem == Problem::Blank => Code::ClientIdRequired,
        Field::ClientId | Field::TraceContext | Field::BornHost | Field::Priority => Code::BadRequest,
        Field::MessageId => Code::IllegalMessageId,
        Field::Tag => Code::IllegalMessageTag,
        Field::Key => Code::IllegalMessageKey,
        Field::MessageGroup => Code::IllegalMessageGroup,
        Field::PropertyKey | Field::PropertyValue => Code::IllegalMessagePropertyKey,
        Field::Properties => Code::MessagePropertiesTooLarge,
        Field::LiteTopic => Code::IllegalLiteTopic,
        Field::DeliveryTime => Code::IllegalDeliveryTime,
        Field::Body if invalid.problem == Problem::Blank => Code::MessageBodyEmpty,
        Field::Body => Code::MessageBodyTooLarge,
    }
}

fn broker_code(error: &BrokerError) -> Code {
    match error {
        // Nothing was proposed; clients retry on another node.
        BrokerError::NotLeader { .. }
        | BrokerError::NoQuorum
        | BrokerError::Damaged(_)
        | BrokerError::Stopped => Code::HaNotAvailable,
        BrokerError::Busy { .. } | BrokerError::ReadTimeout { .. } | BrokerError::SequenceTooFar => {
            Code::TooManyRequests
        }
        BrokerError::TooLarge { .. } => Code::PayloadTooLarge,
        BrokerError::Unknown { .. } | BrokerError::OlderEpoch | BrokerError::BelowFloor => Code::ProxyTimeout,
        BrokerError::UnknownTopic { .. } => Code::TopicNotFound,
        BrokerError::UnknownGroup { .. } => Code::ConsumerGroupNotFound,
        BrokerError::SourceGone => Code::NotFound,
        BrokerError::TransactionOver { .. } => Code::InvalidTransactionId,
        BrokerError::Exists { .. } => Code::PreconditionFailed,
        BrokerError::InvalidHandle { .. } => Code::InvalidReceiptHandle,
        BrokerError::NotWritable { .. }
        | BrokerError::NotReadable { .. }
        | BrokerError::NoBroadcast { .. } => Code::Forbidden,
        BrokerError::Unsupported { .. } => Code::NotImplemented,
        BrokerError::Invalid { .. } => Code::BadRequest,
        BrokerError::OffsetOutOfRange { .. } => Code::IllegalOffset,
        BrokerError::InvalidFilter { .. } => Code::IllegalFilterExpression,
        BrokerError::Storage(_) => Code::InternalError,
        BrokerError::Internal { .. } => Code::InternalServerError,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote(code: i32) -> Error {
        Failure { code, ..Failure::default() }.into()
    }

    #[test]
    fn known_and_unknown_outcomes_have_different_codes() {
        let unknown = Error::from(BrokerError::Unknown { reason: "x" });
        assert_eq!((unknown.code as i32, unknown.outcome), (50_400, Outcome::Unknown));
        let stopped = Error::from(BrokerError::from(mq_store::StoreError::Stopped));
        assert_eq!(stopped.outcome, Outcome::Unknown, "the next leader can serve an idempotent request");
        let not_leader = Error::from(BrokerError::NotLeader { leader: None });
        assert_eq!((not_leader.code as i32, not_leader.outcome), (50_002, Outcome::NoLeader));
    }

    #[test]
    fn reason_survives_forwarding() {
        let error = Error::from(Failure::from(Error::from(BrokerError::BelowFloor)));
        assert_eq!(
            (error.code as i32, error.reason, error.outcome),
            (50_400, Some("below-floor"), Outcome::Final)
        );
    }

    #[test]
    fn only_rejections_count_as_not_applied() {
        for code in [40_000, 40_300, 40_402, 42_900, 50_002, 50_100, 50_500] {
            assert!(remote(code).not_applied(), "{code}");
        }
        for code in [0, 30_000, 40_008, 40_013, 40_400, 50_000, 50_001, 50_400, 77_777] {
            assert!(!remote(code).not_applied(), "{code}");
        }
        assert_eq!(remote(42_900).outcome, Outcome::Busy);
    }
}
