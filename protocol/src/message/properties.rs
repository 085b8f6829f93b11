//! Properties of a record.
//!
//! ```text
//! key \x01 value \x02 key \x01 value \x02 …        UTF-8; the last \x02 may be missing
//! ```
//! Keys are unique, and neither keys nor values contain a separator. System and user properties share a
//! namespace, so user keys must not be [`is_reserved`].

use crate::FormatError;

const KEY_END: u8 = 1;
/// Few messages have more properties.
const USUAL_COUNT: usize = 12;
/// Terminates a value; optional after the last one.
pub const VALUE_END: u8 = 2;

/// Keys of system properties, as RocketMQ spells them.
pub mod name {
    /// Index keys, joined by a space.
    pub const KEYS: &str = "KEYS";
    /// Lengths of the index keys in characters; present only if a key contains a space.
    pub const KEY_LENGTHS: &str = "__KEY_LENGTHS";
    /// The tag.
    pub const TAGS: &str = "TAGS";
    /// Message id given by the client.
    pub const UNIQ_KEY: &str = "UNIQ_KEY";
    /// Message group.
    pub const SHARDING_KEY: &str = "__SHARDINGKEY";
    /// Trace context.
    pub const TRACE_CONTEXT: &str = "TRACE_CONTEXT";
    /// Host name reported by the client.
    pub const BORN_HOST: &str = "__BORNHOST";
    /// Absolute delivery time, ms.
    pub const TIMER_DELIVER_MS: &str = "TIMER_DELIVER_MS";
    /// `true` on a half message of a transaction.
    pub const TRAN_MSG: &str = "TRAN_MSG";
    /// The producer to ask first for the outcome of a transaction. For a gRPC producer, this is its client id.
    pub const PRODUCER_GROUP: &str = "PGROUP";
    /// Age before the first check of a transaction, s.
    pub const CHECK_IMMUNITY_TIME: &str = "CHECK_IMMUNITY_TIME_IN_SECONDS";
    /// Priority.
    pub const PRIORITY: &str = "__PRIORITY";
    /// Sub-topic of a lite topic.
    pub const LITE_TOPIC: &str = "__LITE_TOPIC";
    /// Origin of a dead letter: topic.
    pub const DLQ_ORIGIN_TOPIC: &str = "DLQ_ORIGIN_TOPIC";
    /// Origin of a dead letter: message id.
    pub const DLQ_ORIGIN_MESSAGE_ID: &str = "DLQ_ORIGIN_MESSAGE_ID";
    /// Delay level, 1 to 18.
    pub const DELAY_LEVEL: &str = "DELAY";
    /// Relative delivery time, ms.
    pub const TIMER_DELAY_MS: &str = "TIMER_DELAY_MS";
    /// Relative delivery time, s.
    pub const TIMER_DELAY_SEC: &str = "TIMER_DELAY_SEC";
    /// The original topic of a message in a retry or dead-letter topic.
    pub const RETRY_TOPIC: &str = "RETRY_TOPIC";
    /// The id of the first delivery of a message in a retry or dead-letter topic.
    pub const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";
    /// Retries so far. In a pointer's overlay, it replaces the count in the record.
    pub const RECONSUME_TIME: &str = "RECONSUME_TIME";
    /// The client that waits for the reply to a message.
    pub const REPLY_TO_CLIENT: &str = "REPLY_TO_CLIENT";
}

/// Keys reserved for system properties, sorted.
const RESERVED: &[&str] = &[
    "1ST_POP_TIME",
    "ARRIVE_TIME",
    "BORN_TIMESTAMP",
    "BUYER_ID",
    "CHECK_IMMUNITY_TIME_IN_SECONDS",
    "CLUSTER",
    "CONSUME_START_TIME",
    "CORRECTION_FLAG",
    "CORRELATION_ID",
    "DELAY",
    "DLQ_ORIGIN_MESSAGE_ID",
    "DLQ_ORIGIN_TOPIC",
    "DUP_INFO",
    "EXTEND_UNIQ_INFO",
    "INNER_BASE",
    "INNER_MULTI_DISPATCH",
    "INNER_MULTI_QUEUE_OFFSET",
    "INNER_NUM",
    "INSTANCE_ID",
    "KEYS",
    "MAX_OFFSET",
    "MAX_RECONSUME_TIMES",
    "MIN_OFFSET",
    "MQ2_FLAG",
    "MSG_REGION",
    "MSG_TYPE",
    "ORIGIN_MESSAGE_ID",
    "PGROUP",
    "POP_CK",
    "POP_CK_OFFSET",
    "PROPERTY_FORWARD_QUEUE_ID",
    "PUSH_REPLY_TIME",
    "REAL_QID",
    "REAL_TOPIC",
    "RECONSUME_TIME",
    "REDIRECT",
    "REPLY_TO_CLIENT",
    "RETRY_TOPIC",
    "TAGS",
    "TIMER_DELAY_LEVEL",
    "TIMER_DELAY_MS",
    "TIMER_DELAY_SEC",
    "TIMER_DELIVER_MS",
    "TIMER_DEL_UNIQKEY",
    "TIMER_DEQUEUE_MS",
    "TIMER_ENQUEUE_MS",
    "TIMER_OUT_MS",
    "TIMER_ROLL_TIMES",
    "TRACE_CONTEXT",
    "TRACE_ON",
    "TRANSACTION_CHECK_TIMES",
    "TRANSFER_FLAG",
    "TRAN_MSG",
    "TRAN_PREPARED_QUEUE_OFFSET",
    "TTL",
    "UNIQ_KEY",
    "WAIT",
    "__BORNHOST",
    "__CRC32#",
    "__KEY_LENGTHS",
    "__LITE_TOPIC",
    "__PRIORITY",
    "__SHARDINGKEY",
    "__transactionId__",
];

/// Prefix of properties that the remoting protocol never stores.
const TRANSIENT_PREFIX: &str = "__RMQ.TRANSIENT.";

/// Returns whether a key is reserved for the system.
#[must_use]
pub fn is_reserved(key: &str) -> bool {
    RESERVED.binary_search(&key).is_ok() || key.starts_with(TRANSIENT_PREFIX)
}

/// Encodes properties in insertion order.
#[derive(Debug, Default)]
pub struct PropertiesBuilder {
    bytes: Vec<u8>,
}

impl PropertiesBuilder {
    /// Creates an empty builder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a property. The caller must not repeat a key.
    pub fn push(&mut self, key: &str, value: &str) -> Result<(), FormatError> {
        if [key, value].iter().any(|text| memchr::memchr2(KEY_END, VALUE_END, text.as_bytes()).is_some()) {
            return Err(FormatError::Separator { key: key.escape_debug().to_string() });
        }
        // Enough for most messages, which saves the reallocations.
        self.bytes.reserve(if self.bytes.is_empty() { 256 } else { 0 });
        self.bytes.extend_from_slice(key.as_bytes());
        self.bytes.push(KEY_END);
        self.bytes.extend_from_slice(value.as_bytes());
        self.bytes.push(VALUE_END);
        Ok(())
    }

    /// Returns the encoded properties.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

/// Decoded record properties. For a duplicate key the last value wins, as in RocketMQ.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Properties<'a> {
    /// Sorted by key, without duplicates.
    values: Vec<(&'a str, &'a str)>,
}

impl<'a> Properties<'a> {
    /// Decodes properties. Skips a part without a key separator, as RocketMQ does.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, FormatError> {
        let text = std::str::from_utf8(bytes).map_err(|_| FormatError::Text { what: "properties" })?;
        let mut properties =
            Self { values: Vec::with_capacity(if text.is_empty() { 0 } else { USUAL_COUNT }) };
        properties.extend(
            text.split(char::from(VALUE_END)).filter_map(|property| property.split_once(char::from(KEY_END))),
        );
        Ok(properties)
    }

    /// Adds properties. Of those with one key, the last is kept.
    fn extend(&mut self, added: impl Iterator<Item = (&'a str, &'a str)>) {
        self.values.extend(added);
        self.values.sort_by_key(|(key, _)| *key);
        self.values.dedup_by(|later, kept| {
            let is_duplicate = later.0 == kept.0;
            if is_duplicate {
                kept.1 = later.1;
            }
            is_duplicate
        });
    }

    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.values.binary_search_by_key(&key, |(found, _)| found).ok().map(|at| self.values[at].1)
    }

    /// Iterates over all properties in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.values.iter().copied()
    }

    /// Iterates over the user properties in key order.
    pub fn user(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.iter().filter(|(key, _)| !is_reserved(key))
    }

    /// Returns the message's index keys.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        if let Some(joined) = self.get(name::KEYS) {
            split_keys(joined, self.get(name::KEY_LENGTHS), |key| keys.push(key.to_owned()));
        }
        keys
    }

    /// Overlays `over`, whose values replace existing ones.
    pub fn overlay(&mut self, over: Properties<'a>) {
        if !over.values.is_empty() {
            self.extend(over.iter());
        }
    }
}

/// Visits the [keys](Properties::keys) of encoded properties, without decoding the others.
#[doc(hidden)]
pub fn for_each_key(bytes: &[u8], mut visit: impl FnMut(&str)) {
    let Some(joined) = find(bytes, name::KEYS) else { return };
    split_keys(joined, find(bytes, name::KEY_LENGTHS), &mut visit);
}

fn split_keys(joined: &str, lengths: Option<&str>, mut visit: impl FnMut(&str)) {
    match lengths.and_then(|lengths| split_by_length(joined, lengths)) {
        Some(keys) => keys.iter().for_each(|key| visit(key)),
        None => joined.split(' ').for_each(visit),
    }
}

/// Splits `joined` into keys of the given lengths; `None` if they do not match.
fn split_by_length(joined: &str, lengths: &str) -> Option<Vec<String>> {
    let mut rest = joined.chars();
    let mut keys = Vec::new();
    for length in lengths.split(' ') {
        if !keys.is_empty() && rest.next() != Some(' ') {
            return None;
        }
        let length: usize = length.parse().ok()?;
        let key: String = rest.by_ref().take(length).collect();
        if key.chars().count() != length {
            return None;
        }
        keys.push(key);
    }
    rest.next().is_none().then_some(keys)
}

/// Looks up one key without decoding the others, as tag filters do for every record.
#[must_use]
pub fn find<'a>(bytes: &'a [u8], key: &str) -> Option<&'a str> {
    let mut rest = bytes;
    loop {
        let end = memchr::memrchr(VALUE_END, rest);
        let property = &rest[end.map_or(0, |end| end + 1)..];
        if property.get(key.len()) == Some(&KEY_END) && property.starts_with(key.as_bytes()) {
            return std::str::from_utf8(&property[key.len() + 1..]).ok();
        }
        rest = &rest[..end?];
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reserved_keys_are_sorted_and_cover_system_properties() {
        assert!(RESERVED.is_sorted(), "binary search needs it");
        for key in [
            name::KEYS,
            name::KEY_LENGTHS,
            name::TAGS,
            name::UNIQ_KEY,
            name::SHARDING_KEY,
            name::TRACE_CONTEXT,
            name::BORN_HOST,
            name::TIMER_DELIVER_MS,
            name::TRAN_MSG,
            name::CHECK_IMMUNITY_TIME,
            name::PRIORITY,
            name::LITE_TOPIC,
            name::DLQ_ORIGIN_TOPIC,
            name::DLQ_ORIGIN_MESSAGE_ID,
        ] {
            assert!(is_reserved(key), "{key}");
        }
        assert!(is_reserved("__RMQ.TRANSIENT.x"));
        assert!(!is_reserved("tags") && !is_reserved("region") && !is_reserved(""));
    }

    #[test]
    fn encoding_is_stable() {
        let mut builder = PropertiesBuilder::new();
        builder.push("TAGS", "a").expect("no separator");
        builder.push("k", "").expect("no separator");
        assert_eq!(builder.finish(), b"TAGS\x01a\x02k\x01\x02");
    }

    #[test]
    fn final_separator_is_optional_and_last_value_wins() {
        let properties = Properties::parse(b"a\x011\x02a\x012\x02lonely\x02b\x013").expect("UTF-8");
        assert_eq!(properties.iter().collect::<Vec<_>>(), [("a", "2"), ("b", "3")]);
        assert_eq!(find(b"a\x011\x02a\x012\x02b\x013", "a"), Some("2"));
    }

    #[test]
    fn rejects_separators() {
        for (key, value) in [("a\u{1}", "b"), ("a", "b\u{2}")] {
            let error = PropertiesBuilder::new().push(key, value);
            assert!(matches!(error, Err(FormatError::Separator { .. })), "{error:?}");
        }
    }

    #[test]
    fn find_matches_the_whole_key() {
        assert_eq!(find(b"XTAGS\x01x\x02TAGSX\x01y\x02TAGS\x01z\x02", "TAGS"), Some("z"));
        assert_eq!(find(b"XTAGS\x01x\x02v\x01TAGS", "TAGS"), None);
    }

    proptest! {
        #[test]
        fn properties_round_trip(values in prop::collection::btree_map("[^\u{1}\u{2}]{1,8}", "[^\u{1}\u{2}]{0,12}", 0..20)) {
            let mut builder = PropertiesBuilder::new();
            for (key, value) in &values {
                builder.push(key, value).expect("no separator");
            }
            let bytes = builder.finish();
            let read = Properties::parse(&bytes).expect("valid encoding");
            let read: BTreeMap<_, _> = read.iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
            for (key, value) in &values {
                prop_assert_eq!(find(&bytes, key), Some(value.as_str()));
            }
            prop_assert_eq!(read, values);
        }

        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(0u8..5, 0..60), more in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = Properties::parse(&bytes);
            let _ = Properties::parse(&more);
            let _ = find(&bytes, "\u{3}");
        }
    }
}
