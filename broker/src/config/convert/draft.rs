//! The state of a conversion: the properties still to account for, and the settings and remarks so far.

use std::collections::BTreeMap;

use mq_node::properties::Property;

use super::keys::{self, Explanation};

/// Values with which a key that needs attention describes what RaftMQ does anyway. For other keys, that is `false`.
const HARMLESS: [(&str, &str); 12] = [
    ("brokerTopicEnable", "true"),
    ("channelExpiredTimeout", "120000"),
    ("clusterTopicEnable", "true"),
    ("defaultMessageRequestMode", "PULL"),
    ("defaultPopShareQueueNum", "-1"),
    ("defaultQueryMaxNum", "32"),
    ("longPollingEnable", "true"),
    ("maxMsgsNumBatch", "64"),
    ("notifyConsumerIdsChangedEnable", "true"),
    ("regionId", "DefaultRegion"),
    ("startAcceptSendRequestTimeStamp", "0"),
    ("traceOn", "true"),
];

#[derive(Debug, Default)]
pub(super) struct Draft {
    unread: BTreeMap<String, Property>,
    /// The lines of each TOML table, by its header. The root table has an empty one.
    tables: BTreeMap<String, Vec<String>>,
    dropped: BTreeMap<Explanation, Vec<String>>,
    /// What the operator should know.
    pub warnings: Vec<String>,
    /// What the operator must do before the broker can start.
    pub tasks: Vec<String>,
}

impl Draft {
    pub(super) fn new(properties: Vec<Property>) -> Self {
        let mut draft = Self::default();
        for mut property in properties {
            let line = property.line;
            draft.remove_remark(&mut property);
            if let Some(earlier) = draft.unread.insert(property.key.clone(), property) {
                let (key, first) = (shown(&earlier.key), earlier.line);
                draft
                    .warnings
                    .push(format!("line {line}: {key} repeats line {first}; the last value applies"));
            }
        }
        draft
    }

    /// Java has no comments after a value, but people write them. No value that is converted can contain a `#`.
    fn remove_remark(&mut self, Property { line, key, value }: &mut Property) {
        let Some((before, _)) = value.split_once('#') else { return };
        *value = before.trim_end().to_owned();
        if keys::explain(key).is_some_and(|explanation| explanation.is_converted) {
            self.warnings.push(format!(
                "line {line}: {key} is read without the text from its #. RocketMQ takes that for part of the value, so \
                 check which value was in effect"
            ));
        }
    }

    /// Returns a key's value, unless it is missing or empty, and leaves the key to be explained.
    pub(super) fn peek(&self, key: &str) -> Option<&str> {
        self.unread.get(key).map(|property| property.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Like [`Self::peek`], but the caller accounts for the key in a comment.
    pub(super) fn take(&mut self, key: &str) -> Option<String> {
        self.peek(key)?;
        self.unread.remove(key).map(|property| property.value)
    }

    /// Adds a setting under its dotted key.
    pub(super) fn set(&mut self, key: &str, value: impl Into<toml::Value>, comment: &str) {
        let (header, name) = match key.split_once('.') {
            Some((table, name)) => (format!("[{table}]"), name),
            None => (String::new(), key),
        };
        self.add(header, &format!("{name} = {}", value.into()), comment);
    }

    /// Adds TOML to the table with the given header.
    pub(super) fn add(&mut self, header: String, toml: &str, comment: &str) {
        self.tables.entry(header).or_default().push(format!("{}{toml}\n", as_comment(comment)));
    }

    pub(super) fn explain_the_rest(&mut self) {
        let mut rest: Vec<_> = std::mem::take(&mut self.unread).into_values().collect();
        rest.sort_by_key(|property| property.line);
        for Property { line, key, value } in rest {
            let harmless =
                HARMLESS.iter().find(|(known, _)| *known == key).map_or("false", |(_, value)| value);
            let is_harmless = value.is_empty() || value.eq_ignore_ascii_case(harmless);
            match keys::explain(&key) {
                Some(explanation) if explanation.needs_attention && !is_harmless => {
                    self.warnings.push(format!("line {line}: {key} is dropped. {}", explanation.text));
                }
                Some(explanation) => self.dropped.entry(explanation).or_default().push(key),
                None => {
                    let hint = keys::nearest(&key)
                        .map_or_else(String::new, |known| format!("; did you mean {known}?"));
                    self.warnings.push(format!("line {line}: unknown key {}{hint}", shown(&key)));
                }
            }
        }
    }

    pub(super) fn to_toml(&self) -> String {
        let mut text =
            as_comment("Converted from RocketMQ's settings. Validate it with `mqbroker config check`.");
        for (label, remarks) in [("TO DO", &self.tasks), ("Warning", &self.warnings)] {
            text.extend(
                remarks.iter().map(|remark| format!("#\n{}", as_comment(&format!("{label}: {remark}")))),
            );
        }
        for (header, lines) in &self.tables {
            text += &format!("\n{}\n", format!("{header}\n{}", lines.concat()).trim());
        }
        if !self.dropped.is_empty() {
            text += "\n# Keys without a setting:\n";
        }
        for (explanation, keys) in &self.dropped {
            text += &format!("#\n{}", as_comment(&format!("{}: {}", keys.join(", "), explanation.text)));
        }
        text
    }
}

/// Makes text from the file safe and short enough for a message.
pub(super) fn shown(text: &str) -> String {
    text[..text.floor_char_boundary(100)].escape_debug().to_string()
}

/// Wraps `text` into TOML comment lines.
fn as_comment(text: &str) -> String {
    const WIDTH: usize = 100;
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty()) {
        match lines.last_mut().filter(|line| line.len() + word.len() < WIDTH) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(format!("# {word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}
