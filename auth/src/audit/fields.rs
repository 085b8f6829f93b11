//! Describes a protobuf request as `name=value` fields.
//!
//! The input is the request's `Debug` text, because that covers every field and hides secrets.

use std::fmt::Debug;

/// Returns the fields that are set. Text stays quoted, and nested messages are in braces.
pub(crate) fn fields(request: &impl Debug) -> String {
    let text = format!("{request:?}");
    let (mut rest, mut fields) = (text.as_str(), String::new());
    // For each open parenthesis, the text that closes it.
    let mut closers = Vec::new();
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_len(rest));
        let is_name = token.starts_with(char::is_alphabetic);
        let (written, skipped) = match token {
            _ if is_name && after.starts_with(": None, ") => ("", ": None, "),
            _ if is_name && after.starts_with(": None }") => ("", ": None"),
            _ if is_name && after.starts_with(" { ") => ("{", " { "),
            "r" if after.starts_with('#') => ("", "#"),
            "Some" if after.starts_with('(') => {
                closers.push("");
                ("", "(")
            }
            "(" => {
                closers.push(")");
                (token, "")
            }
            ")" => (closers.pop().unwrap_or(token), ""),
            ":" if after.starts_with(' ') => ("=", " "),
            "," => ("", ""),
            "}" => {
                fields.truncate(fields.trim_end().len());
                (token, "")
            }
            _ => (token, ""),
        };
        fields.push_str(written);
        rest = &after[skipped.len()..];
    }
    fields.strip_prefix('{').and_then(|inner| inner.strip_suffix('}')).unwrap_or_default().to_owned()
}

/// Returns the length of the quoted text, word or single character that `text` starts with.
fn token_len(text: &str) -> usize {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let mut is_escaped = false;
    let ends_quote = |character: char| {
        let ends = character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        ends
    };
    match text.chars().next() {
        Some('"') => text[1..].find(ends_quote).map_or(text.len(), |at| at + 2),
        Some(first) if !is_word(first) => first.len_utf8(),
        _ => text.find(|character| !is_word(character)).unwrap_or(text.len()),
    }
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::{PutTopicRequest, Setting, UpdateSettingsRequest};

    use super::*;

    #[test]
    fn unset_fields_and_type_names_are_left_out_and_text_is_kept() {
        let topic = fields(&PutTopicRequest { name: "orders".into(), queues: Some(8), ..Default::default() });
        assert!(topic.contains(r#"name="orders" queues=8"#) && !topic.contains("None"), "{topic}");
        let filter = fields(&mq_protocol::v2::FilterExpression::default());
        assert!(filter.starts_with("type="), "{filter}");
        let text = "é\", a: None, B { Some(1) }\n\\";
        let settings = vec![
            Setting { key: "a".into(), value: None },
            Setting { key: "b".into(), value: Some(text.into()) },
        ];
        let nested = fields(&UpdateSettingsRequest { settings, ..Default::default() });
        assert!(
            nested.contains(&format!(r#"settings=[{{key="a"}} {{key="b" value={text:?}}}]"#)),
            "{nested}"
        );
    }
}
