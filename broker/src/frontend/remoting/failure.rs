//! Turns errors into responses that clients react to safely.

use mq_protocol::names::Invalid;
use mq_remoting::{Frame, Rejection, request, response, version};

use super::requests::{OnError, spec};
use crate::model::{BrokerError, Error, ErrorCode, InvalidRequest, Outcome};

pub(super) type Result<T, E = Failure> = std::result::Result<T, E>;

/// The reason why a request failed.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// The handler has chosen the response.
    Rejected(Rejection),
    /// The service failed. The request is retried or gets the response for the error's code.
    Broker(Error),
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

macro_rules! broker_errors {
    ($($error:ty),+) => {$(
        impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                Self::Broker(error.into())
            }
        }
    )+};
}

broker_errors!(Error, BrokerError, InvalidRequest, Invalid);

impl Failure {
    /// Returns whether the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Broker(error) if error.code as i32 >= 50_000 || error.outcome == Outcome::Busy)
    }

    /// Returns the response to the request with this code, or `None` if it must time out instead.
    pub(super) fn into_response(self, request: i32, language: &str) -> Option<Frame> {
        let is_silent = match spec(request).on_error {
            OnError::Respond => false,
            OnError::Silent => self.is_transient(),
            OnError::SilentToGo => {
                self.is_transient() || (language == "GO" && matches!(self, Self::Broker(_)))
            }
        };
        match self {
            _ if is_silent => None,
            Self::Rejected(rejection) => Some(rejection.into()),
            Self::Broker(error) => Some(Frame::error(response_code(error.code), error.message)),
        }
    }
}

/// Returns the response to a request that the guard has denied, or `None` for the clients that would skip messages after
/// one, as they do after the errors of [`OnError`].
pub(super) fn denied(request: &Frame, denial: mq_auth::Denial) -> Option<Frame> {
    if request.code == request::QUERY_CONSUMER_OFFSET && request.version < version::V5_0_0 {
        return None;
    }
    Failure::Broker(denial.into()).into_response(request.code, request.language)
}

/// Never returns 10, 11 or 12, which producers treat as success.
fn response_code(code: ErrorCode) -> i32 {
    match code {
        ErrorCode::HaNotAvailable => response::SERVICE_NOT_AVAILABLE,
        ErrorCode::TooManyRequests => response::SYSTEM_BUSY,
        ErrorCode::Unauthorized | ErrorCode::Forbidden => response::NO_PERMISSION,
        ErrorCode::TopicNotFound => response::TOPIC_NOT_EXIST,
        ErrorCode::ConsumerGroupNotFound => response::SUBSCRIPTION_GROUP_NOT_EXIST,
        ErrorCode::OffsetNotFound => response::QUERY_NOT_FOUND,
        ErrorCode::IllegalFilterExpression => response::SUBSCRIPTION_PARSE_FAILED,
        ErrorCode::MessageBodyEmpty
        | ErrorCode::MessageBodyTooLarge
        | ErrorCode::MessagePropertiesTooLarge
        | ErrorCode::PayloadTooLarge
        | ErrorCode::IllegalDeliveryTime => response::MESSAGE_ILLEGAL,
        ErrorCode::BadRequest
        | ErrorCode::IllegalTopic
        | ErrorCode::IllegalInvisibleTime
        | ErrorCode::IllegalConsumerGroup => response::INVALID_PARAMETER,
        _ => response::SYSTEM_ERROR,
    }
}
