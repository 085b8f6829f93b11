//! Merges the file, the environment and `--set` into one document that tracks the origin of each value.
//!
//! Each source occupies its own range of byte positions, starting with the file at 0. TOML values carry their
//! spans, so the span of an error identifies its source.

use std::borrow::Cow;
use std::ops::Range;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use super::error::ConfigError;
use super::excerpt::Excerpt;
use super::schema::Key;
use super::units::Unit;

/// Maximum edit distance for a "did you mean" suggestion.
pub const TYPOS_MAX: usize = 3;
const SET_FLAG: &str = "--set";

#[derive(Debug)]
pub struct Document {
    file: Source,
    /// In order of increasing precedence.
    overrides: Vec<Override>,
    /// Dotted keys of the settings' type.
    keys: Vec<String>,
}

#[derive(Debug)]
struct Source {
    origin: String,
    /// The text as the user wrote it.
    text: String,
    /// Position of its first byte.
    start: usize,
}

/// A value from the environment or a flag.
#[derive(Debug)]
struct Override {
    source: Source,
    key: Key,
    /// Offset of the value within the source's text.
    value_offset: usize,
}

impl Source {
    fn excerpt(&self, span: &Range<usize>) -> Excerpt {
        let local = |at: usize| at.saturating_sub(self.start);
        Excerpt::new(&self.origin, &self.text, &(local(span.start)..local(span.end)))
    }

    fn end(&self) -> usize {
        self.start + self.text.len() + 1
    }
}

impl Document {
    pub fn new(
        file: Option<String>,
        text: String,
        keys: &[Key],
        environment: &[(String, String)],
        set: &[String],
    ) -> Result<Self, ConfigError> {
        let file = Source { origin: file.unwrap_or_else(|| "no file".to_owned()), text, start: 0 };
        let dotted = keys.iter().map(Key::dotted).collect();
        let mut document = Self { file, overrides: Vec::new(), keys: dotted };
        for (name, value) in environment {
            if let Some(key) = keys.iter().find(|key| key.variable() == *name) {
                if value.contains(char::REPLACEMENT_CHARACTER) {
                    let problem = format!("environment variable {name} is not valid UTF-8");
                    return Err(ConfigError::Malformed { problem, place: None });
                }
                document.push(format!("environment {name}"), value.clone(), 0, key.clone());
            }
        }
        for argument in set {
            let (name, _) =
                argument.split_once('=').ok_or_else(|| ConfigError::Set { given: argument.clone() })?;
            let found = keys.iter().find(|key| key.dotted() == name.trim());
            let Some(key) = found else {
                let place = Excerpt::new(SET_FLAG, argument, &(0..name.len()));
                let nearest = document.nearest(name.trim(), "");
                return Err(ConfigError::UnknownKey { key: name.trim().to_owned(), nearest, place });
            };
            document.push(SET_FLAG.to_owned(), argument.clone(), name.len() + 1, key.clone());
        }
        Ok(document)
    }

    pub fn push(&mut self, origin: String, text: String, value_offset: usize, key: Key) {
        let start = self.overrides.last().map_or(self.file.end(), |last| last.source.end());
        self.overrides.push(Override { source: Source { origin, text, start }, key, value_offset });
    }

    pub fn deserialize<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        // Declared first because `root` borrows from it.
        let mut numbers = Vec::new();
        let mut root = DeTable::parse(&self.file.text).map_err(|error| self.explain(&error))?;
        // Overrides are padded with spaces so that the parser's spans match their positions in the document.
        let padded: Vec<String> = self.overrides.iter().map(Override::padded).collect();
        for (entry, padded) in self.overrides.iter().zip(&padded) {
            let value = entry.value(padded).map_err(|error| self.explain(&error))?;
            insert(root.get_mut(), &entry.key.path, value);
        }
        numbers.extend(self.convert_units(root.get_ref())?);
        for (key, number) in &numbers {
            let path: Vec<_> = key.split('.').map(str::to_owned).collect();
            let value = DeValue::parse(number.get_ref()).map_err(|error| self.explain(&error))?;
            insert(root.get_mut(), &path, Spanned::new(number.span(), value.into_inner()));
        }
        T::deserialize(Deserializer::from(root)).map_err(|error| self.explain(&error))
    }

    /// Returns the key and integer value of each duration or size that is given as a string.
    fn convert_units(&self, root: &DeTable<'_>) -> Result<Vec<(String, Spanned<String>)>, ConfigError> {
        let convert = |key: &String| {
            let (unit, value) = (Unit::from_key(key)?, find(root, key)?);
            let text = value.get_ref().as_str()?;
            let number = unit.parse(text).map_err(|problem| self.reject(key, problem));
            Some(number.map(|number| (key.clone(), Spanned::new(value.span(), number.to_string()))))
        };
        self.keys.iter().filter_map(convert).collect()
    }

    /// Converts a serde or TOML error and attaches its location.
    fn explain(&self, error: &toml::de::Error) -> ConfigError {
        let place = error.span().map(|span| self.excerpt(&span)).filter(|place| !place.text.is_empty());
        let unknown = error.message().strip_prefix("unknown field `").and_then(|rest| rest.split_once('`'));
        match (unknown, place) {
            (Some((name, message_tail)), Some(place)) => ConfigError::UnknownKey {
                key: name.to_owned(),
                nearest: self.nearest(name, message_tail),
                place,
            },
            (_, place) => {
                let message = error.message().trim();
                ConfigError::Malformed { problem: format!("{message}{}", syntax_hint(message)), place }
            }
        }
    }

    fn excerpt(&self, span: &Range<usize>) -> Excerpt {
        let entry = self.overrides.iter().rfind(|entry| entry.source.start <= span.start);
        entry.map_or(&self.file, |entry| &entry.source).excerpt(span)
    }

    /// Suggests a key for a misspelled `name`, preferring the siblings that serde lists in `message_tail`.
    fn nearest(&self, name: &str, message_tail: &str) -> Option<String> {
        let siblings: Vec<&str> = message_tail.split('`').skip(1).step_by(2).collect();
        let all: Vec<&str> = self.keys.iter().map(String::as_str).collect();
        let best = |candidates: &[&str]| {
            let distance = |candidate: &&&str| strsim::damerau_levenshtein(name, candidate);
            let best = candidates.iter().min_by_key(distance)?;
            (distance(&best) <= TYPOS_MAX.min(name.len() / 2)).then(|| (*best).to_owned())
        };
        // The right name in the wrong table.
        let elsewhere =
            || all.iter().find(|key| key.rsplit('.').next() == Some(name)).map(|key| (*key).to_owned());
        best(&siblings).or_else(elsewhere).or_else(|| best(&all))
    }

    pub fn reject(&self, key: &str, problem: String) -> ConfigError {
        ConfigError::Rejected { key: key.to_owned(), problem, place: self.place(key) }
    }

    /// Describes the source that set `key`, or returns `None` if it has its default.
    pub fn origin(&self, key: &str) -> Option<String> {
        if let Some(Override { source, .. }) = self.overrides.iter().rfind(|entry| entry.key.dotted() == key)
        {
            return Some(if source.origin == SET_FLAG { "command line" } else { &source.origin }.to_owned());
        }
        let root = DeTable::parse(&self.file.text).ok()?;
        let place = self.file.excerpt(&find(root.get_ref(), key)?.span());
        Some(format!("{}:{}", place.origin, place.line))
    }

    /// Locates the value of `key`: in the last override of it or of an enclosing key, or else at the longest
    /// prefix of the key that is present in the file.
    fn place(&self, key: &str) -> Option<Excerpt> {
        let covers = |entry: &&Override| {
            let dotted = entry.key.dotted();
            key.strip_prefix(dotted.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        if let Some(entry) = self.overrides.iter().rev().find(covers) {
            let start = entry.source.start + entry.value_offset;
            return Some(entry.source.excerpt(&(start..entry.source.end() - 1)));
        }
        let root = DeTable::parse(&self.file.text).ok()?;
        let prefixes = key.rmatch_indices(['.', '[']).map(|(end, _)| &key[..end]);
        let value = std::iter::once(key).chain(prefixes).find_map(|key| find(root.get_ref(), key))?;
        Some(self.file.excerpt(&value.span()))
    }
}

/// Returns advice on writing a value that the parser rejected with `message`.
fn syntax_hint(message: &str) -> &'static str {
    if message.contains("must be quoted") {
        "; quote durations and sizes that have a unit, such as \"30s\" or \"64MiB\""
    } else if message.ends_with("expected a sequence") {
        "; write a TOML list, such as [4, 5] or [\"a\", \"b\"]"
    } else {
        ""
    }
}

impl Override {
    fn padded(&self) -> String {
        const ASSIGN: &str = "v=";
        let pad = (self.source.start + self.value_offset).saturating_sub(ASSIGN.len());
        format!("{}{ASSIGN}{}", " ".repeat(pad), &self.source.text[self.value_offset..])
    }

    /// Parses the value as TOML, except for an unquoted value of a string setting. Anything else that is not
    /// TOML, such as `72h`, also becomes a string.
    fn value<'a>(&'a self, padded: &'a str) -> Result<Spanned<DeValue<'a>>, toml::de::Error> {
        let raw = self.source.text[self.value_offset..].trim();
        let start = self.source.start + self.value_offset;
        let span = start..self.source.end() - 1;
        if self.key.text && !raw.starts_with(['"', '\'']) {
            return Ok(Spanned::new(span, DeValue::String(Cow::Borrowed(raw))));
        }
        let value = match DeTable::parse(padded).map(Spanned::into_inner) {
            Ok(table) if table.len() == 1 => table.into_iter().next().map(|(_, value)| value),
            Err(error) if raw.starts_with(['"', '\'', '[', '{']) => return Err(error),
            _ => None,
        };
        Ok(value.unwrap_or_else(|| Spanned::new(span, DeValue::String(Cow::Borrowed(raw)))))
    }
}

/// Inserts a value, creating the tables on its path. Conflicting values are replaced, and deserialization
/// reports any resulting type error.
fn insert<'a>(table: &mut DeTable<'a>, path: &[String], value: Spanned<DeValue<'a>>) {
    let [name, rest @ ..] = path else { return };
    let key = || Spanned::new(value.span(), Cow::Owned(name.clone()));
    if rest.is_empty() {
        table.insert(key(), value);
        return;
    }
    let entry =
        table.entry(key()).or_insert_with(|| Spanned::new(value.span(), DeValue::Table(DeTable::new())));
    if !entry.get_ref().is_table() {
        *entry = Spanned::new(value.span(), DeValue::Table(DeTable::new()));
    }
    if let DeValue::Table(inner) = entry.get_mut() {
        insert(inner, rest, value);
    }
}

/// Returns the value of a dotted key, which may contain list indices.
fn find<'a, 'i>(root: &'a DeTable<'i>, key: &str) -> Option<&'a Spanned<DeValue<'i>>> {
    let field = |table: &'a DeTable<'i>, part: &str| {
        table.iter().find(|(name, _)| name.get_ref() == part).map(|(_, value)| value)
    };
    let mut parts = key.split(['.', '[']).map(|part| part.trim_end_matches(']'));
    let first = field(root, parts.next()?)?;
    parts.try_fold(first, |value, part| match value.get_ref().as_table() {
        Some(table) => field(table, part),
        None => value.get_ref().as_array()?.get(part.parse::<usize>().ok()?),
    })
}
