//! Maps keyed by a message queue, which RocketMQ writes with objects as keys: `{{"queueId":0,…}:value}`. That is not JSON.

use std::fmt::{self, Display};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Deserializer, Value, json};

/// RocketMQ's `MessageQueue`.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MessageQueue {
    pub broker_name: String,
    pub queue_id: u32,
    pub topic: String,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct QueueMap(pub Vec<(MessageQueue, Value)>);

impl Display for QueueMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (position, (queue, value)) in self.0.iter().enumerate() {
            write!(f, "{}{}:{value}", if position == 0 { "" } else { "," }, json!(queue))?;
        }
        f.write_str("}")
    }
}

impl QueueMap {
    /// Parses the map of offsets in the field `name` of a client's response.
    pub(super) fn parse_offsets(body: &[u8], name: &str) -> Option<Self> {
        let (_, rest) = str::from_utf8(body).ok()?.split_once(&format!("\"{name}\""))?;
        let mut rest = after(after(rest, ':')?, '{')?;
        let mut map = Self::default();
        while after(rest, '}').is_none() {
            let (queue, value) = next_value(if map.0.is_empty() { rest } else { after(rest, ',')? })?;
            let (offset, next) = next_value::<i64>(after(value, ':')?)?;
            map.0.push((queue, offset.into()));
            rest = next;
        }
        Some(map)
    }
}

fn after(text: &str, punctuation: char) -> Option<&str> {
    text.trim_start().strip_prefix(punctuation)
}

fn next_value<T: DeserializeOwned>(text: &str) -> Option<(T, &str)> {
    let mut values = Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    Some((value, text.get(values.byte_offset()..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_round_trip_and_truncated_input_is_rejected() {
        let map = r#"{{"brokerName":"a","queueId":0,"topic":"t\"}"}:7,{"brokerName":"b","queueId":1,"topic":"t"}:-1}"#;
        let parse =
            |map: &str| QueueMap::parse_offsets(format!(r#"{{"other":{{}},"m":{map}"#).as_bytes(), "m");
        assert_eq!(parse(map).expect("valid").to_string(), map);
        assert_eq!(parse(" { } }"), Some(QueueMap::default()));
        for end in 0..map.len() {
            assert_eq!(parse(&map[..end]), None, "{end}");
        }
    }
}
