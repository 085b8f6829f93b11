//! Per-request metadata: the deadline, and whether the request was forwarded.

use std::time::{Duration, Instant};

use mq_protocol::headers::{self, parse_timeout};
use tonic::metadata::MetadataMap;

use crate::error::NameError;

/// Timeout of a request that specifies none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Time reserved for the response to reach the caller.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);

/// The parsed headers of a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestContext {
    /// The time by which the response must be sent.
    pub deadline: Instant,
    /// Whether another name server forwarded the request. It is never forwarded again.
    pub forwarded: bool,
}

impl RequestContext {
    /// Creates the context of a request that was not forwarded.
    pub fn with_timeout(timeout: Duration) -> Self {
        Self { deadline: Instant::now() + timeout, forwarded: false }
    }

    /// Parses the headers. Fails if the timeout is malformed or has already expired.
    pub fn from_metadata(headers: &MetadataMap) -> Result<Self, NameError> {
        let timeout = headers.get(headers::TIMEOUT).map(|value| value.to_str().ok().and_then(parse_timeout));
        let timeout = match timeout {
            None => DEFAULT_TIMEOUT,
            Some(None) => return Err(NameError::BadRequest("malformed grpc-timeout header".to_owned())),
            Some(Some(timeout)) if timeout.is_zero() => return Err(NameError::Expired),
            Some(Some(timeout)) => timeout.min(TIMEOUT_MAX),
        };
        let deadline = Instant::now() + timeout.saturating_sub(RESPONSE_MARGIN.min(timeout / 4));
        Ok(Self { deadline, forwarded: headers.contains_key(headers::FORWARDED) })
    }

    /// Returns the time until the deadline.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(timeout: &str) -> MetadataMap {
        let mut headers = MetadataMap::new();
        headers.insert("grpc-timeout", timeout.parse().expect("ascii"));
        headers
    }

    #[test]
    fn timeouts_are_bounded() {
        let context = RequestContext::from_metadata(&headers("99999999H")).expect("bounded");
        assert!(context.remaining() <= TIMEOUT_MAX);
        assert!(!context.forwarded);
    }

    #[test]
    fn expired_or_malformed_timeout_is_rejected() {
        assert_eq!(RequestContext::from_metadata(&headers("0m")).err(), Some(NameError::Expired));
        assert!(matches!(RequestContext::from_metadata(&headers("soon")), Err(NameError::BadRequest(_))));
    }
}
