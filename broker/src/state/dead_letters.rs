//! Dead-lettering: turns a failed delivery into a pointer in `%DLQ%group`.
//!
//! ```text
//! pointer source key: `in_flight` key 28 | deliver index u64 | reason u8    (big-endian)
//! ```
//!
//! Invariant: the delivery ends in the step that assigns the pointer's queue offset, so retries cannot
//! dead-letter a message twice.

use mq_protocol::names::DEAD_LETTER_PREFIX;

use super::catalog::SubscriptionGroup;
use super::keys::{IN_FLIGHT_KEY_LEN, KeyReader, ProgressKey};

/// Why a delivery is dead-lettered. The discriminants are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum DeadLetterReason {
    /// The last attempt failed.
    AttemptsExhausted = 1,
    /// The client that holds the delivery requested it.
    ClientRequest = 2,
    /// The delivery failed, and no receive's filter matches the message any more.
    Filtered = 3,
}

impl DeadLetterReason {
    fn from_u8(number: u8) -> Option<Self> {
        [Self::AttemptsExhausted, Self::ClientRequest, Self::Filtered]
            .into_iter()
            .find(|reason| *reason as u8 == number)
    }
}

/// Returns the name of a subscription group's dead-letter topic.
#[must_use]
pub(crate) fn dead_letter_topic(group: &SubscriptionGroup) -> String {
    format!("{DEAD_LETTER_PREFIX}{}", group.name)
}

/// A delivery to dead-letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadLetter {
    pub key: ProgressKey,
    pub queue_offset: u64,
    pub deliver_index: u64,
    pub reason: DeadLetterReason,
}

impl DeadLetter {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(IN_FLIGHT_KEY_LEN + 9);
        bytes.extend_from_slice(&self.key.with_offset(self.queue_offset));
        bytes.extend_from_slice(&self.deliver_index.to_be_bytes());
        bytes.push(self.reason as u8);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = KeyReader(bytes);
        let key = ProgressKey::decode(&mut reader)?;
        let (queue_offset, deliver_index) = (reader.u64()?, reader.u64()?);
        let reason = DeadLetterReason::from_u8(reader.u8()?)?;
        reader.rest().is_empty().then_some(Self { key, queue_offset, deliver_index, reason })
    }
}

#[cfg(test)]
mod tests {
    use mq_store::QueueId;

    use super::*;
    use crate::state::keys::GroupRef;

    #[test]
    fn source_keys_never_change() {
        let key = ProgressKey { group: GroupRef { id: 1, incarnation: 2 }, queue: QueueId::new(3, 4, 5) };
        let letter =
            DeadLetter { key, queue_offset: 6, deliver_index: 7, reason: DeadLetterReason::ClientRequest };
        let bytes = letter.encode();
        let prefix = [0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 4, 0, 0, 0, 5];
        assert_eq!(bytes[..20], prefix);
        assert_eq!(bytes[20..], [0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 7, 2]);
        assert_eq!(DeadLetter::decode(&bytes), Some(letter));
        for reason in [DeadLetterReason::AttemptsExhausted, DeadLetterReason::Filtered] {
            let other = DeadLetter { reason, ..letter };
            assert_eq!(DeadLetter::decode(&other.encode()), Some(other));
        }
        assert_eq!(DeadLetter::decode(&bytes[..36]), None);
        assert_eq!(DeadLetter::decode(&[&bytes[..36], &[4]].concat()), None);
        assert_eq!(DeadLetter::decode(&[&bytes[..], &[0]].concat()), None);
    }
}
