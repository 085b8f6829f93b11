//! Classifies responses: applied, definitely not applied, or unknown.

use mq_protocol::headers;
use tonic::metadata::MetadataMap;

use crate::broker_group::Leader;
use crate::error::Cause;

/// Codes of `apache.rocketmq.v2.Code` that a client acts on.
pub(crate) mod code {
    pub(crate) const OK: i32 = 20_000;
    pub(crate) const MULTIPLE_RESULTS: i32 = 30_000;
    pub(crate) const INVALID_RECEIPT_HANDLE: i32 = 40_013;
    pub(crate) const UNAUTHORIZED: i32 = 40_100;
    pub(crate) const FORBIDDEN: i32 = 40_300;
    pub(crate) const NOT_FOUND: i32 = 40_400;
    pub(crate) const TOPIC_NOT_FOUND: i32 = 40_402;
    pub(crate) const MESSAGE_NOT_FOUND: i32 = 40_401;
    pub(crate) const REQUEST_TIMEOUT: i32 = 40_800;
    pub(crate) const TOO_MANY_REQUESTS: i32 = 42_900;
    pub(crate) const NOT_LEADER: i32 = 50_002;
}

/// The meaning of a status code for a mutating request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusClass {
    /// Applied.
    Ok,
    /// Not proposed, because the node is not the leader. Retry at the leader.
    NotLeader,
    /// Not proposed, because the node is overloaded. Retry after a backoff.
    Busy,
    /// Not proposed, and a retry would be rejected too.
    Rejected,
    /// Possibly applied. Retry only with the same idempotency key.
    Unknown,
}

impl StatusClass {
    /// Classifies a code. 50002, 501xx, 505xx and all 4xxxx codes except 40800 mean that nothing was
    /// proposed. RaftMQ brokers never return 40800, but a proxy may return it for a request that was applied.
    pub(crate) fn from_code(code: i32) -> Self {
        match code {
            code::OK => Self::Ok,
            code::NOT_LEADER => Self::NotLeader,
            code::TOO_MANY_REQUESTS => Self::Busy,
            code::REQUEST_TIMEOUT => Self::Unknown,
            40_000..=49_999 | 50_100..=50_199 | 50_500..=50_599 => Self::Rejected,
            _ => Self::Unknown,
        }
    }
}

/// Returns whether a rejection concerns one message's content, so the rest of its batch may succeed.
pub(crate) fn is_message_error(code: i32) -> bool {
    matches!(code, 40_000..=40_099 | 41_300..=41_399 | 43_100..=43_199)
}

/// Returns whether a rejection may concern only one broker group's copy of a topic: it is closed, deleted or retired.
pub(crate) fn concerns_one_copy(code: i32) -> bool {
    matches!(code, code::FORBIDDEN | code::NOT_FOUND | code::TOPIC_NOT_FOUND)
}

/// Returns the comma-separated values of a header.
pub(crate) fn list_header<'a>(
    metadata: &'a MetadataMap,
    name: &'static str,
) -> impl Iterator<Item = &'a str> {
    let text = metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
    text.split(',').filter(|value| !value.is_empty())
}

/// RaftMQ's response headers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResponseMetadata {
    /// The leader hint of a node that is not the leader.
    pub(crate) leader: Option<Leader>,
    /// Machine-readable detail of an error.
    pub(crate) reason: Option<String>,
}

impl ResponseMetadata {
    pub(crate) fn parse(metadata: &MetadataMap) -> Self {
        let text = |key: &'static str| metadata.get(key).and_then(|value| value.to_str().ok());
        Self {
            leader: text(headers::LEADER).and_then(Leader::parse),
            reason: text(headers::REASON).map(str::to_owned),
        }
    }
}

/// Returns the code and message of a status. A missing status yields code 0, an unknown outcome.
pub(crate) fn status_of(status: Option<&mq_protocol::v2::Status>) -> (i32, String) {
    status.map_or((0, "response has no status".to_owned()), |status| (status.code, status.message.clone()))
}

pub(crate) fn cause(code: i32, message: &str, metadata: &ResponseMetadata) -> Cause {
    Cause::Status { code, message: message.to_owned(), reason: metadata.reason.clone() }
}

/// Translates a gRPC status that denies access, and so precedes any effect, to the equivalent status code.
pub(crate) fn denial(status: &tonic::Status) -> Option<Cause> {
    let code = match status.code() {
        tonic::Code::Unauthenticated => code::UNAUTHORIZED,
        tonic::Code::PermissionDenied => code::FORBIDDEN,
        _ => return None,
    };
    Some(Cause::Status { code, message: status.message().to_owned(), reason: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_codes_have_a_definite_outcome() {
        let rejections =
            [40_000, 40_014, 40_100, 40_300, 40_402, 41_301, 42_800, 43_101, 50_100, 50_500, 50_501];
        for code in rejections {
            assert_eq!(StatusClass::from_code(code), StatusClass::Rejected, "{code}");
        }
        assert_eq!(StatusClass::from_code(50_002), StatusClass::NotLeader);
        assert_eq!(StatusClass::from_code(42_900), StatusClass::Busy);
        assert_eq!(StatusClass::from_code(20_000), StatusClass::Ok);
        for code in [0, -1, 30_000, 40_800, 50_000, 50_001, 50_400, 50_401, 50_402, 60_000, 99_999] {
            assert_eq!(StatusClass::from_code(code), StatusClass::Unknown, "{code}");
        }
    }
}
