//! Formats numbers, times and recorded values as plain text of bounded length. The templates escape it.

use std::collections::BTreeSet;

use maud::{Markup, html};
use serde_json::Value;

use crate::history::record::Payload;

/// Nanoseconds per second.
pub(super) const SECOND: u64 = 1_000_000_000;
/// Characters of a node, group, class or code.
pub(super) const NAME_MAX: usize = 24;
/// Characters of a message or description.
pub(super) const TEXT_MAX: usize = 400;

/// Shortens `text` to `max` characters, and replaces control and text direction characters.
pub(super) fn clip(text: &str, max: usize) -> String {
    let visible = |c: char| match c {
        '\n' | '\t' => ' ',
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => char::REPLACEMENT_CHARACTER,
        c if c.is_control() => char::REPLACEMENT_CHARACTER,
        c => c,
    };
    let mut rest = text.chars();
    let mut clipped: String = rest.by_ref().take(max).map(visible).collect();
    if rest.next().is_some() {
        clipped.pop();
        clipped.push('…');
    }
    clipped
}

/// Shortens a node, group, class or code.
pub(super) fn name(text: &str) -> String {
    clip(text, NAME_MAX)
}

/// Formats a count with thousands separators.
pub(super) fn count(count: usize) -> String {
    if count < 1000 {
        count.to_string()
    } else {
        format!("{},{:03}", self::count(count / 1000), count % 1000)
    }
}

/// Formats a time since the start of the run.
pub(super) fn time(ns: u64) -> String {
    format!("{}.{:03} s", ns / SECOND, ns % SECOND / 1_000_000)
}

/// Formats a duration with up to three significant digits.
pub(super) fn duration(ns: u64) -> String {
    let (value, unit) = match ns {
        0..1_000_000 => (ns as f64 / 1e3, "µs"),
        1_000_000..SECOND => (ns as f64 / 1e6, "ms"),
        _ => (ns as f64 / 1e9, "s"),
    };
    let decimals = usize::from(value < 100.0) + usize::from(value < 10.0);
    let digits = format!("{value:.decimals$}");
    let digits = if decimals > 0 { digits.trim_end_matches('0').trim_end_matches('.') } else { &digits };
    format!("{digits} {unit}")
}

/// Says how many of `total` items a limit left out, if any.
pub(super) fn omitted(total: usize, shown: usize, items: &str) -> Markup {
    html! {
        @if total > shown {
            p.omitted { "Left out: " (count(total - shown)) " of " (count(total)) " " (items) "." }
        }
    }
}

/// Splits an anomaly's description into the words that may name a message, a key or an offset.
pub(super) fn words(text: &str) -> BTreeSet<&str> {
    text.split_whitespace().map(|word| word.trim_matches([',', ':', ';', '.', '(', ')', '`', '"'])).collect()
}

/// Formats the values of a record. A long list keeps its ends and the items that mention one of `words`.
pub(super) fn values(payload: &Payload, words: &BTreeSet<&str>, max: usize) -> String {
    let text = match &serde_json::to_value(payload).unwrap_or_default()["v"] {
        Value::Object(fields) => format_fields(fields, words),
        Value::Null => String::new(),
        other => format_value(other, words),
    };
    clip(&text, max)
}

fn format_fields(fields: &serde_json::Map<String, Value>, words: &BTreeSet<&str>) -> String {
    let mut fields: Vec<_> = fields.iter().collect();
    // Scalars come first, so that clipping keeps them.
    fields.sort_by_key(|(_, value)| value.is_array() || value.is_object());
    let fields = fields.iter().map(|(key, value)| format!("{key}={}", format_value(value, words)));
    fields.collect::<Vec<_>>().join(" ")
}

fn format_value(value: &Value, words: &BTreeSet<&str>) -> String {
    match value {
        Value::String(text) if !text.is_empty() => text.clone(),
        Value::Object(fields) => format!("{{{}}}", format_fields(fields, words)),
        Value::Array(items) => {
            let mut parts = Vec::new();
            let mut next = 0;
            for (at, item) in items.iter().enumerate() {
                if items.len() <= 4 || at == 0 || at + 1 == items.len() || mentions(item, words) {
                    if at > next {
                        parts.push(format!("… {} more", at - next));
                    }
                    parts.push(format_value(item, words));
                    next = at + 1;
                }
            }
            format!("[{}]", parts.join(", "))
        }
        other => other.to_string(),
    }
}

fn mentions(value: &Value, words: &BTreeSet<&str>) -> bool {
    match value {
        Value::String(text) => words.contains(text.as_str()),
        // Small numbers are too common to identify an item.
        Value::Number(number) => {
            number.as_u64().is_some_and(|number| number >= 10 && words.contains(number.to_string().as_str()))
        }
        Value::Array(items) => items.iter().any(|item| mentions(item, words)),
        Value::Object(fields) => fields.values().any(|field| mentions(field, words)),
        Value::Null | Value::Bool(_) => false,
    }
}
