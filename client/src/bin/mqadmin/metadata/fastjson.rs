//! Reads the JSON that RocketMQ writes with fastjson: numbers as unquoted keys, and `$ref` for a repeated object.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde_json::Value;

/// The longest part of a value that a message shows.
const SHOWN_CHARS: usize = 80;
/// Reaches a consumer group's backoff, and ends a cycle of references.
const EXPANDED_DEPTH: usize = 4;

pub(super) fn parse(text: &str) -> Result<Value, String> {
    mq_remoting::fastjson::parse(text)
}

/// Follows a reference such as `{"$ref": "$.topicConfigTable.a\\-b.attributes"}`. Any other value is returned as it is.
fn resolve<'a>(root: &'a Value, value: &'a Value) -> Result<&'a Value, String> {
    let Some(path) = value.get("$ref").and_then(Value::as_str) else { return Ok(value) };
    let (mut pointer, mut is_quoted, mut is_escaped) = (String::new(), false, false);
    for c in path.trim_start_matches('$').chars() {
        match c {
            // No name of a topic or group contains one of these.
            '\\' | ']' => {}
            '\'' => is_quoted = !is_quoted,
            '.' | '[' if !is_quoted && !is_escaped => pointer.push('/'),
            c => pointer.push(c),
        }
        is_escaped = c == '\\';
    }
    let target =
        root.pointer(&pointer).filter(|target| path.starts_with('$') && target.get("$ref").is_none());
    target.ok_or_else(|| format!("cannot resolve the reference {}", shown(value)))
}

/// Replaces every reference among the values of objects with its target.
pub(crate) fn expand_references(root: &Value) -> Result<Value, String> {
    fn expand(root: &Value, value: &Value, depth: usize) -> Result<Value, String> {
        let value = resolve(root, value)?;
        let Some(object) = value.as_object().filter(|_| depth < EXPANDED_DEPTH) else {
            return Ok(value.clone());
        };
        object.iter().map(|(key, inner)| Ok((key.clone(), expand(root, inner, depth + 1)?))).collect()
    }
    expand(root, root, 0)
}

/// Formats a value for a message.
pub(super) fn shown(value: &Value) -> String {
    let text = value.to_string();
    text.char_indices()
        .nth(SHOWN_CHARS)
        .map_or_else(|| text.clone(), |(end, _)| format!("{}...", &text[..end]))
}

/// The fields of an object that have not been read yet. As in fastjson, keys ignore case, `null` means absent, and a
/// number or Boolean may be quoted.
pub(super) struct Fields<'a> {
    root: &'a Value,
    unread: BTreeMap<&'a str, &'a Value>,
}

impl<'a> Fields<'a> {
    pub(super) fn new(root: &'a Value, value: &'a Value) -> Result<Self, String> {
        let object = resolve(root, value)?.as_object();
        let object = object.ok_or_else(|| format!("expected an object, got {}", shown(value)))?;
        let present = object.iter().filter(|(_, value)| !value.is_null());
        Ok(Self { root, unread: present.map(|(key, value)| (key.as_str(), value)).collect() })
    }

    pub(super) fn take(&mut self, key: &str) -> Option<&'a Value> {
        let found = *self.unread.keys().find(|found| found.eq_ignore_ascii_case(key))?;
        self.unread.remove(found)
    }

    pub(super) fn object(&mut self, key: &str) -> Result<Option<Self>, String> {
        let value = self.take(key);
        value.map(|value| Self::new(self.root, value).map_err(|error| format!("{key}: {error}"))).transpose()
    }

    pub(super) fn text(&mut self, key: &str) -> Result<Option<&'a str>, String> {
        let text =
            |value: &'a Value| value.as_str().map(str::trim).ok_or_else(|| mismatch(key, "a string", value));
        self.take(key).map(text).transpose()
    }

    pub(super) fn number<T: FromStr>(&mut self, key: &str) -> Result<Option<T>, String> {
        self.take(key).map(|value| number(key, value)).transpose()
    }

    pub(super) fn numbers(&mut self, key: &str) -> Result<Vec<u64>, String> {
        let Some(value) = self.take(key) else { return Ok(Vec::new()) };
        let list = resolve(self.root, value)?.as_array().ok_or_else(|| mismatch(key, "a list", value))?;
        list.iter().map(|value| number(key, value)).collect()
    }

    pub(super) fn boolean(&mut self, key: &str) -> Result<Option<bool>, String> {
        let parse = |value| scalar(value).parse().map_err(|_| mismatch(key, "true or false", value));
        self.take(key).map(parse).transpose()
    }

    pub(super) fn rest(self) -> impl Iterator<Item = (&'a str, &'a Value)> {
        self.unread.into_iter()
    }
}

/// Returns a value as lower-case text without quotes.
pub(super) fn scalar(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), |text| text.trim().to_ascii_lowercase())
}

fn number<T: FromStr>(key: &str, value: &Value) -> Result<T, String> {
    let expected = format!("a whole number from 0 to 2^{}-1", size_of::<T>() * 8);
    scalar(value).parse().map_err(|_| mismatch(key, &expected, value))
}

fn mismatch(key: &str, expected: &str, value: &Value) -> String {
    format!("{key} must be {expected}, got {}", shown(value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numeric_keys_are_quoted_outside_strings() {
        let parsed = parse(r#"{"a\\":{0:1,-2 :-3.5e-1},"b\"1:":"2:"}"#);
        assert_eq!(parsed, Ok(json!({ "a\\": { "0": 1, "-2": -0.35 }, "b\"1:": "2:" })));
        assert!(parse(r#"{"a":"open"#).is_err());
    }

    #[test]
    fn references_are_followed_once() {
        let root = json!({ "t": { "a-b": [{ "n": 7 }] }, "a.b": 8, "loop": { "$ref": "$.loop" } });
        let follow = |path: &str| resolve(&root, &json!({ "$ref": path })).cloned().ok();
        assert_eq!(follow(r"$.t.a\-b[0]"), Some(json!({ "n": 7 })));
        assert_eq!(follow("$.t['a-b'][0].n"), Some(json!(7)));
        assert_eq!([follow(r"$.a\.b"), follow("$['a.b']")], [Some(json!(8)), Some(json!(8))]);
        assert_eq!([follow("$.loop"), follow("$.x"), follow("..")], [None, None, None]);
    }
}
