//! Request metadata keys, and the values of RaftMQ's own headers.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Identity of a client instance.
pub const CLIENT_ID: &str = "x-mq-client-id";
/// Language of a client.
pub const LANGUAGE: &str = "x-mq-language";
/// Version of a client.
pub const CLIENT_VERSION: &str = "x-mq-client-version";
/// Protocol of a client.
pub const PROTOCOL: &str = "x-mq-protocol";
/// Namespace of a client. The namespace in each resource takes precedence.
pub const NAMESPACE: &str = "x-mq-namespace";
/// Timestamp covered by the signature.
pub const DATE_TIME: &str = "x-mq-date-time";
/// Request id.
pub const REQUEST_ID: &str = "x-mq-request-id";
/// Token of a temporary identity.
pub const SESSION_TOKEN: &str = "x-mq-session-token";
/// Request signature.
pub const AUTHORIZATION: &str = "authorization";

/// Names the node that forwarded a request. Such a request is never forwarded again.
pub const FORWARDED: &str = "x-mq-forwarded";
/// On a forwarded request: the client's socket address, as the forwarding node saw it.
pub const CLIENT_ADDRESS: &str = "x-mq-client-address";
/// On a forwarded request: the name of the authenticated user, in UTF-8.
pub const PRINCIPAL: &str = "x-mq-principal-bin";
/// `1`: a follower returns 50002 with [`LEADER`] instead of forwarding the request.
pub const NO_FORWARD: &str = "x-mq-no-forward";
/// Leader of the broker group: [`LeaderHint`].
pub const LEADER: &str = "x-mq-leader";
/// Sequence numbers of an idempotent send: [`ProducerSequence`].
pub const PRODUCER: &str = "x-mq-producer";
/// Target broker group of a send. Set by native producers, whose sequences are per broker group, and by
/// forwarding nodes.
pub const BROKER_GROUP: &str = "x-mq-broker-group";
/// In a route response: the broker groups, separated by commas, over which the topic's message groups are spread.
pub const PLACEMENT: &str = "x-mq-placement";
/// In a route response: the broker groups of the responding node, as `name=uuid` separated by commas.
pub const GROUP_IDS: &str = "x-mq-group-ids";
/// On a status request: the node whose status the receiving broker fetches instead of reporting its own.
pub const MEMBER: &str = "x-mq-member";
/// Random non-zero idempotency key of a ChangeInvisibleDuration request: a retry that finds the change
/// applied returns its handle. Set by native clients, otherwise by the receiving node.
pub const CALL_KEY: &str = "x-mq-call-key";
/// In the response to an idempotent send: the broker accepts such a send with messages of several topics.
#[doc(hidden)]
pub const MIXED_TOPICS: &str = "x-mq-mixed-topics";
/// Why a send is *unknown*: [`REASON_BELOW_FLOOR`], [`REASON_OLDER_EPOCH`].
pub const REASON: &str = "x-mq-reason";
/// The sequence is below the floor, so its result is no longer retained.
pub const REASON_BELOW_FLOOR: &str = "below-floor";
/// A higher epoch of the same producer exists.
pub const REASON_OLDER_EPOCH: &str = "older-epoch";

/// The gRPC request timeout: [`parse_timeout`].
pub const TIMEOUT: &str = "grpc-timeout";
/// The longest timeout that a request can have; brokers reduce longer ones to this.
#[doc(hidden)]
pub const TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// Parses a [`TIMEOUT`] value: up to eight digits and a unit, such as `1S` or `100m`.
#[must_use]
pub fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let value: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(value * 3_600),
        "M" => Duration::from_secs(value * 60),
        "S" => Duration::from_secs(value),
        "m" => Duration::from_millis(value),
        "u" => Duration::from_micros(value),
        "n" => Duration::from_nanos(value),
        _ => return None,
    })
}

/// A malformed RaftMQ header.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {header} header `{value}`: expected {expected}")]
pub struct HeaderError {
    /// Its key.
    pub header: &'static str,
    /// Its value, truncated.
    pub value: String,
    /// The expected format.
    pub expected: &'static str,
}

impl HeaderError {
    fn new(header: &'static str, value: &str, expected: &'static str) -> Self {
        Self { header, value: value.chars().take(64).flat_map(char::escape_debug).collect(), expected }
    }
}

/// Value of [`PRODUCER`]: the sequence of a send's first message. Later messages count up from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSequence {
    /// Random, not 0.
    pub producer_id: u64,
    /// A higher epoch fences lower ones.
    pub epoch: u32,
    /// Lowest sequence that is still outstanding.
    pub floor: u64,
    /// Sequence of the first message, not below the floor.
    pub first_sequence: u64,
}

#[doc(hidden)]
#[deprecated(note = "use `ProducerSequence`")]
pub type ProducerNumbers = ProducerSequence;

impl fmt::Display for ProducerSequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{},{},{}", self.producer_id, self.epoch, self.floor, self.first_sequence)
    }
}

impl FromStr for ProducerSequence {
    type Err = HeaderError;

    /// Accepts a sequence below the floor: rejecting it is up to the server.
    fn from_str(value: &str) -> Result<Self, HeaderError> {
        let error = || HeaderError::new(PRODUCER, value, "id,epoch,floor,first-sequence with a non-zero id");
        let parts: Vec<&str> = value.split(',').map(str::trim).collect();
        let [producer_id, epoch, floor, first_sequence] = parts[..] else {
            return Err(error());
        };
        let sequence = Self {
            producer_id: producer_id.parse().map_err(|_| error())?,
            epoch: epoch.parse().map_err(|_| error())?,
            floor: floor.parse().map_err(|_| error())?,
            first_sequence: first_sequence.parse().map_err(|_| error())?,
        };
        if sequence.producer_id == 0 { Err(error()) } else { Ok(sequence) }
    }
}

/// Value of [`LEADER`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderHint {
    /// Node id within the group.
    pub id: u64,
    /// The leader's term.
    pub term: u64,
    /// Client-facing address, `host:port`.
    pub address: String,
}

impl fmt::Display for LeaderHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{},{}", self.id, self.term, self.address)
    }
}

impl FromStr for LeaderHint {
    type Err = HeaderError;

    fn from_str(value: &str) -> Result<Self, HeaderError> {
        let error = || HeaderError::new(LEADER, value, "id,term,host:port");
        let mut parts = value.splitn(3, ',').map(str::trim);
        let (Some(id), Some(term), Some(address)) = (parts.next(), parts.next(), parts.next()) else {
            return Err(error());
        };
        let (host, port) = address.rsplit_once(':').ok_or_else(error)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(error());
        }
        Ok(Self {
            id: id.parse().map_err(|_| error())?,
            term: term.parse().map_err(|_| error())?,
            address: address.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_grpc_timeouts() {
        for (text, time) in
            [("1S", 1_000), ("250m", 250), ("2M", 120_000), ("7000u", 7), ("00000001H", 3_600_000)]
        {
            assert_eq!(parse_timeout(text), Some(Duration::from_millis(time)), "{text}");
        }
        for text in ["", "S", "1", "1x", "-1S", "123456789S", "1.5S", "5é"] {
            assert_eq!(parse_timeout(text), None, "{text}");
        }
    }

    #[test]
    fn rejects_malformed_values() {
        for value in ["", "1,2,3", "1,2,3,4,5", "0,1,1,1", "1,-1,1,1", "x,1,1,1", "1,4294967296,1,1"] {
            assert!(value.parse::<ProducerSequence>().is_err(), "{value}");
        }
        for value in ["", "1,2", "1,2,host", "1,2,:1", "1,2,host:x", "1,2,host:70000", "a,2,host:1"] {
            assert!(value.parse::<LeaderHint>().is_err(), "{value}");
        }
    }

    #[test]
    fn formats_values_as_documented() {
        let sequence = ProducerSequence { producer_id: 9, epoch: 1, floor: 5, first_sequence: 7 };
        assert_eq!(sequence.to_string(), "9,1,5,7");
        let hint = LeaderHint { id: 2, term: 11, address: "[::1]:8081".to_owned() };
        assert_eq!(hint.to_string(), "2,11,[::1]:8081");
        assert_eq!("2,11,[::1]:8081".parse(), Ok(hint));
    }

    proptest! {
        #[test]
        fn producer_sequence_round_trips(producer_id in 1..=u64::MAX, epoch in any::<u32>(), floor in any::<u64>(), first_sequence in any::<u64>()) {
            let sequence = ProducerSequence { producer_id, epoch, floor, first_sequence };
            prop_assert_eq!(sequence.to_string().parse(), Ok(sequence));
        }

        #[test]
        fn parsing_never_panics(value in any::<String>()) {
            let _ = value.parse::<ProducerSequence>();
            let _ = value.parse::<LeaderHint>();
        }
    }
}
