//! The only mapping from errors to wire codes.

use mq_protocol::cluster::AdminResult;
use mq_protocol::v2::{Code, Status};

use crate::error::NameError;

/// Returns the wire code of an error.
pub fn code(error: &NameError) -> Code {
    match error {
        NameError::Expired => Code::RequestTimeout,
        // Nothing was changed, so the client can retry later or on another name server.
        NameError::NoLeader
        | NameError::NoQuorum
        | NameError::Stopped
        | NameError::Stale { .. }
        | NameError::FutureRevision { .. } => Code::HaNotAvailable,
        NameError::RevisionMismatch { .. } | NameError::UserExists(_) => Code::PreconditionFailed,
        NameError::Full { .. } => Code::Forbidden,
        NameError::Busy { .. } => Code::TooManyRequests,
        NameError::TooLarge { .. } => Code::PayloadTooLarge,
        NameError::Unknown(_) => Code::ProxyTimeout,
        NameError::Invalid(_) => Code::IllegalTopic,
        NameError::BadRequest(_) => Code::BadRequest,
        NameError::Forbidden(_) => Code::Forbidden,
        NameError::UnknownTopic(_) => Code::TopicNotFound,
        NameError::NotFound(_) => Code::NotFound,
    }
}

/// Returns the RocketMQ status of an error.
pub fn from_error(error: &NameError) -> Status {
    Status { code: code(error) as i32, message: error.to_string() }
}

/// Returns the RocketMQ status for success.
pub fn ok() -> Status {
    Status { code: Code::Ok as i32, message: "OK".to_owned() }
}

/// Returns the result of a registry request. `Ok` holds whether anything changed.
pub fn result(outcome: &Result<bool, NameError>) -> AdminResult {
    match outcome {
        Ok(changed) => AdminResult { code: Code::Ok as i32, message: "OK".to_owned(), changed: *changed },
        Err(error) => AdminResult { code: code(error) as i32, message: error.to_string(), changed: false },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_applied_and_unknown_outcomes_have_different_codes() {
        assert_eq!(code(&NameError::NoLeader) as i32, 50_002);
        assert_eq!(code(&NameError::Stale { age_s: 31 }) as i32, 50_002, "clients try another server");
        assert_eq!(code(&NameError::Unknown("x")) as i32, 50_400);
        let result = result(&Err(NameError::UnknownTopic("t".into())));
        assert_eq!((result.code, result.changed), (40_402, false));
    }
}
