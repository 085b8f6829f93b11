//! Parses the JSON that RocketMQ writes with fastjson, which leaves numeric keys unquoted.

use serde::de::DeserializeOwned;

pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_str(&quote_numeric_keys(text)).map_err(|error| format!("invalid JSON: {error}"))
}

fn quote_numeric_keys(text: &str) -> String {
    let (mut quoted, mut rest) = (String::with_capacity(text.len()), text);
    let is_numeric = |c: char| c.is_ascii_digit() || c == '-';
    while let Some(start) = rest.find(|c| c == '"' || is_numeric(c)) {
        let (before, tail) = rest.split_at(start);
        let is_string = tail.starts_with('"');
        let end = if is_string { string_length(tail) } else { tail.find(|c| !is_numeric(c)) };
        let (token, after) = tail.split_at(end.unwrap_or(tail.len()));
        let quote = if !is_string && after.trim_start().starts_with(':') { "\"" } else { "" };
        quoted.extend([before, quote, token, quote]);
        rest = after;
    }
    quoted + rest
}

/// Returns the length of the string literal at the start of `text`, including its quotes.
fn string_length(text: &str) -> Option<usize> {
    let mut is_escaped = true;
    let end = text.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    Some(end? + 1)
}
