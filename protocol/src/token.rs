//! Opaque tokens issued to clients.
//!
//! ```text
//! base64url without padding of
//!   version 1 (= 1) | kind 1 | broker group length 1, broker group | fields of the kind | crc32c of all before it 4
//!
//! kind 1, receipt handle   group id 4 | group incarnation 4 | topic id 4 | incarnation 4 | queue 4
//!                          queue offset 8 | deliver index 8
//! kind 2, transaction id   log index 8 | item number 4
//! kind 3, recall handle    log index 8 | item number 4
//! ```
//! Little-endian. A token contains no address or term, so it is valid on every node and across failovers. A
//! token that does not decode is rejected as a whole. After a restore or forced recovery, the broker adds a shift to
//! the indexes of new entries, so that no token is issued twice.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Buf;

use crate::FormatError;
use crate::decode::{expect_end, take_str, truncated};

const VERSION: u8 = 1;
const KIND_RECEIPT: u8 = 1;
const KIND_TRANSACTION: u8 = 2;
const KIND_RECALL: u8 = 3;
/// Longer strings are rejected without decoding.
const TEXT_LIMIT: usize = 512;

/// An invalid token. The details are for the log, not for the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Too long, too short or not base64url.
    #[error("malformed token")]
    Foreign,
    /// Corrupt, or a token of another kind.
    #[error("corrupt token or wrong token kind: {0}")]
    Format(#[from] FormatError),
}

/// Identifies one delivery of a message, for acks and invisible-duration changes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ReceiptHandle {
    /// Broker group that holds the queue.
    pub broker_group: String,
    /// Id of the subscription group.
    pub group_id: u32,
    /// Incarnation of the subscription group.
    pub group_incarnation: u32,
    /// Id of the topic.
    pub topic_id: u32,
    /// Incarnation of the topic.
    pub incarnation: u32,
    /// Queue of the topic.
    pub queue: u32,
    /// Queue offset.
    pub position: u64,
    /// Log index of the `deliver`, or of the client's latest `change_invisible`.
    pub deliver_index: u64,
}

impl ReceiptHandle {
    /// Encodes the token.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut bytes = encode_header(KIND_RECEIPT, &self.broker_group);
        for number in [self.group_id, self.group_incarnation, self.topic_id, self.incarnation, self.queue] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&self.position.to_le_bytes());
        bytes.extend_from_slice(&self.deliver_index.to_le_bytes());
        seal(bytes)
    }

    /// Decodes a token from a client.
    pub fn decode(text: &str) -> Result<Self, TokenError> {
        let bytes = open(text)?;
        let (broker_group, mut buf) = decode_header(&bytes, KIND_RECEIPT)?;
        let eof = truncated("receipt handle");
        let handle = Self {
            broker_group,
            group_id: buf.try_get_u32_le().map_err(eof)?,
            group_incarnation: buf.try_get_u32_le().map_err(eof)?,
            topic_id: buf.try_get_u32_le().map_err(eof)?,
            incarnation: buf.try_get_u32_le().map_err(eof)?,
            queue: buf.try_get_u32_le().map_err(eof)?,
            position: buf.try_get_u64_le().map_err(eof)?,
            deliver_index: buf.try_get_u64_le().map_err(eof)?,
        };
        expect_end(buf, "receipt handle")?;
        Ok(handle)
    }
}

/// Identifies a half message by its log entry and item number.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TransactionId {
    /// Broker group that holds the half message.
    pub broker_group: String,
    /// Log index of its frame.
    pub index: u64,
    /// Number of its item in the frame.
    pub item: u32,
}

impl TransactionId {
    /// Encodes the token.
    #[must_use]
    pub fn encode(&self) -> String {
        encode_item_ref(KIND_TRANSACTION, &self.broker_group, self.index, self.item)
    }

    /// Decodes a token from a client.
    pub fn decode(text: &str) -> Result<Self, TokenError> {
        let (broker_group, index, item) = decode_item_ref(text, KIND_TRANSACTION)?;
        Ok(Self { broker_group, index, item })
    }
}

/// Identifies a delayed message to recall, by its log entry and item number.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RecallHandle {
    /// Broker group that holds the message.
    pub broker_group: String,
    /// Log index of its frame.
    pub index: u64,
    /// Number of its item in the frame.
    pub item: u32,
}

impl RecallHandle {
    /// Encodes the token.
    #[must_use]
    pub fn encode(&self) -> String {
        encode_item_ref(KIND_RECALL, &self.broker_group, self.index, self.item)
    }

    /// Decodes a token from a client.
    pub fn decode(text: &str) -> Result<Self, TokenError> {
        let (broker_group, index, item) = decode_item_ref(text, KIND_RECALL)?;
        Ok(Self { broker_group, index, item })
    }
}

fn encode_item_ref(kind: u8, broker_group: &str, index: u64, item: u32) -> String {
    let mut bytes = encode_header(kind, broker_group);
    bytes.extend_from_slice(&index.to_le_bytes());
    bytes.extend_from_slice(&item.to_le_bytes());
    seal(bytes)
}

fn decode_item_ref(text: &str, kind: u8) -> Result<(String, u64, u32), TokenError> {
    let bytes = open(text)?;
    let (broker_group, mut buf) = decode_header(&bytes, kind)?;
    let index = buf.try_get_u64_le().map_err(truncated("token"))?;
    let item = buf.try_get_u32_le().map_err(truncated("token"))?;
    expect_end(buf, "token")?;
    Ok((broker_group, index, item))
}

/// Starts a token. Broker group names have at most [`crate::names::GROUP_LIMIT`] bytes, which fits the length
/// byte; a longer one, which configuration rejects, is truncated at a character boundary.
fn encode_header(kind: u8, broker_group: &str) -> Vec<u8> {
    let len = broker_group.floor_char_boundary(usize::from(u8::MAX));
    let mut bytes = vec![VERSION, kind, len as u8];
    bytes.extend_from_slice(&broker_group.as_bytes()[..len]);
    bytes
}

fn seal(mut bytes: Vec<u8>) -> String {
    bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes base64, then verifies and strips the checksum.
fn open(text: &str) -> Result<Vec<u8>, TokenError> {
    if text.len() > TEXT_LIMIT {
        return Err(TokenError::Foreign);
    }
    let mut bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError::Foreign)?;
    let found = u32::from_le_bytes(*bytes.last_chunk().ok_or(TokenError::Foreign)?);
    bytes.truncate(bytes.len() - 4);
    let expected = crc32c::crc32c(&bytes);
    if found == expected {
        Ok(bytes)
    } else {
        Err(FormatError::Checksum { what: "token", found, expected }.into())
    }
}

/// Checks the version and kind, and returns the broker group and the remaining bytes.
fn decode_header(mut buf: &[u8], kind: u8) -> Result<(String, &[u8]), TokenError> {
    let eof = truncated("token");
    for (what, expected, wanted) in
        [("token version", "1", VERSION), ("token kind", "the request's kind", kind)]
    {
        let found = buf.try_get_u8().map_err(eof)?;
        if found != wanted {
            return Err(FormatError::Value { what, found: u64::from(found), expected }.into());
        }
    }
    let len = buf.try_get_u8().map_err(eof)?.into();
    let broker_group = take_str(&mut buf, len, "broker group")?.to_owned();
    Ok((broker_group, buf))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn handle() -> ReceiptHandle {
        ReceiptHandle {
            broker_group: "broker-a".to_owned(),
            group_id: 1,
            group_incarnation: 2,
            topic_id: 3,
            incarnation: 4,
            queue: 5,
            position: 6,
            deliver_index: 7,
        }
    }

    #[test]
    fn encoding_is_stable() {
        let golden = "AQEIYnJva2VyLWEBAAAAAgAAAAMAAAAEAAAABQAAAAYAAAAAAAAABwAAAAAAAAA7ao_o";
        assert_eq!(handle().encode(), golden);
        assert_eq!(ReceiptHandle::decode(golden), Ok(handle()));
    }

    #[test]
    fn kinds_do_not_mix() {
        let transaction = TransactionId { broker_group: "a".to_owned(), index: 1, item: 0 }.encode();
        assert!(matches!(RecallHandle::decode(&transaction), Err(TokenError::Format(_))));
        assert!(matches!(ReceiptHandle::decode(&transaction), Err(TokenError::Format(_))));
        assert!(matches!(TransactionId::decode(&handle().encode()), Err(TokenError::Format(_))));
    }

    #[test]
    fn rejects_foreign_strings() {
        let longest = "A".repeat(TEXT_LIMIT + 1);
        for text in ["", "abc", "not base64!", "AAAA", "0 1 2 3 4 5 6 7 8", &longest] {
            assert_eq!(ReceiptHandle::decode(text), Err(TokenError::Foreign), "{text}");
        }
    }

    #[test]
    fn longest_broker_group_fits() {
        let handle = ReceiptHandle { broker_group: "g".repeat(255), ..handle() };
        assert_eq!(ReceiptHandle::decode(&handle.encode()), Ok(handle));
    }

    proptest! {
        #[test]
        fn tokens_round_trip(broker_group in "[a-z0-9-]{0,120}", numbers in any::<[u32; 5]>(), positions in any::<(u64, u64)>()) {
            let [group_id, group_incarnation, topic_id, incarnation, queue] = numbers;
            let (position, deliver_index) = positions;
            let handle = ReceiptHandle {
                broker_group: broker_group.clone(), group_id, group_incarnation, topic_id, incarnation, queue, position, deliver_index,
            };
            prop_assert_eq!(ReceiptHandle::decode(&handle.encode()), Ok(handle));
            let transaction = TransactionId { broker_group: broker_group.clone(), index: position, item: queue };
            prop_assert_eq!(TransactionId::decode(&transaction.encode()), Ok(transaction));
            let recall = RecallHandle { broker_group, index: position, item: queue };
            prop_assert_eq!(RecallHandle::decode(&recall.encode()), Ok(recall));
        }

        #[test]
        fn detects_a_changed_character(at in any::<prop::sample::Index>(), with in "[A-Za-z0-9_-]") {
            let good = handle().encode();
            let at = at.index(good.len());
            let mut changed = good.clone();
            changed.replace_range(at..=at, &with);
            if changed != good {
                prop_assert!(ReceiptHandle::decode(&changed).is_err());
            }
        }

        #[test]
        fn decoding_never_panics(text in any::<String>(), bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = ReceiptHandle::decode(&text);
            // Arbitrary bytes with a valid checksum.
            let sealed = seal(bytes);
            let _ = ReceiptHandle::decode(&sealed);
            let _ = TransactionId::decode(&sealed);
            let _ = RecallHandle::decode(&sealed);
        }
    }
}
