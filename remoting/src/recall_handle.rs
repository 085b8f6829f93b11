//! The handle with which a remoting producer recalls a delayed message.
//!
//! The Java client decodes it to find the broker, so it has RocketMQ's form: URL-safe Base64 of
//! `v1 TOPIC BROKER TIMESTAMP MESSAGE_ID`. The broker's own token takes the place of the timestamp.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;

/// Wraps the broker's token.
pub fn encode(topic: &str, broker_group: &str, token: &str, message_id: &str) -> String {
    URL_SAFE.encode(format!("v1 {topic} {broker_group} {token} {message_id}"))
}

/// Returns the broker's token, or `None` if the handle is malformed.
pub fn decode(handle: &str) -> Option<String> {
    let text = String::from_utf8(URL_SAFE.decode(handle).ok()?).ok()?;
    text.strip_prefix("v1 ")?.split(' ').nth(2).map(str::to_owned)
}
