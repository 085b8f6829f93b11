//! Loads settings from a TOML file, the environment and `--set`, in increasing order of precedence.
//!
//! - A key can be given in any source: `limits.poll_ms_max`, `MQ_LIMITS_POLL_MS_MAX`, `--set
//!   limits.poll_ms_max=…`. The keys are discovered from the settings type.
//! - An unknown key in the file or in `--set` is an error that suggests the nearest key. The type must have
//!   `#[serde(deny_unknown_fields)]` at every level.
//! - Unknown `MQ_` variables are only reported, in [`Loaded::unknown_environment`], because container
//!   platforms inject such names.
//! - Durations and sizes are integers in the key's unit, or strings such as `"30s"` and `"64MiB"`. The unit
//!   follows from the words of the key: `ms`, `s`, or `bytes` or `size`.
//! - Every error about a value names its source.

mod change;
mod error;
mod excerpt;
mod merge;
mod print;
mod schema;
mod units;

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

pub use change::{check_key, with_value};
pub use error::ConfigError;
pub use schema::Key;
#[doc(hidden)]
pub use units::parse_bytes;

use merge::Document;

/// Prefix of all environment variables.
pub const ENVIRONMENT_PREFIX: &str = "MQ_";

/// Maximum size of a settings file.
const FILE_BYTES_MAX: usize = 16 << 20;

/// The sources of settings.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The TOML file, if any.
    pub file: Option<PathBuf>,
    /// Environment variables: name and value.
    pub environment: Vec<(String, String)>,
    /// Values of `--set`: `key=value`.
    pub set: Vec<String>,
}

impl Sources {
    /// Combines a file and the `--set` arguments with the process's environment.
    #[must_use]
    pub fn new(file: Option<PathBuf>, set: Vec<String>) -> Self {
        let environment = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
            .filter(|(name, _)| name.starts_with(ENVIRONMENT_PREFIX))
            .collect();
        Self { file, environment, set }
    }

    /// Reads and merges the sources, then deserializes the settings.
    pub fn load<T: DeserializeOwned>(&self) -> Result<Loaded<T>, ConfigError> {
        let text = match &self.file {
            Some(path) => read_text(path)?,
            None => String::new(),
        };
        let file = self.file.as_ref().map(|path| path.display().to_string());
        let keys = schema::keys::<T>();
        let document = Document::new(file, text, &keys, &self.environment, &self.set)?;
        let settings = document.deserialize()?;
        let unknown_environment = self.unknown_environment(&keys);
        Ok(Loaded { settings, unknown_environment, document, keys })
    }

    fn unknown_environment(&self, keys: &[Key]) -> Vec<String> {
        let known = |name: &str| {
            name == crate::telemetry::FILTER_VARIABLE || keys.iter().any(|key| key.variable() == name)
        };
        self.environment.iter().map(|(name, _)| name).filter(|name| !known(name)).cloned().collect()
    }
}

/// Reads a settings file of any encoding.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>, ConfigError> {
    let read = || {
        let mut bytes = Vec::new();
        if std::fs::File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?
            > FILE_BYTES_MAX
        {
            return Err(io::Error::other(format!("the file exceeds {FILE_BYTES_MAX} bytes")));
        }
        Ok(bytes)
    };
    read().map_err(|source| ConfigError::Read { path: path.to_owned(), source: source.into() })
}

/// Rejects RocketMQ's Java properties: a file with one of its common keys, or one that is not TOML and starts with a
/// key in camel case.
fn reject_java_properties(path: &Path, text: &str) -> Result<(), ConfigError> {
    const COMMON_KEYS: [&str; 6] =
        ["brokerClusterName", "brokerName", "brokerId", "namesrvAddr", "listenPort", "fileReservedTime"];
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with(['#', '!']));
    let keys: Vec<_> = lines.filter_map(|line| line.split(['=', ':', ' ', '\t']).next()).collect();
    let is_camel_case = |key: &&&str| {
        key.starts_with(char::is_lowercase) && key.contains(char::is_uppercase) && !key.contains(['_', '.'])
    };
    let first = || keys.first().filter(is_camel_case).filter(|_| toml::de::DeTable::parse(text).is_err());
    let Some(key) = keys.iter().find(|key| COMMON_KEYS.contains(key)).or_else(first) else { return Ok(()) };
    let problem = format!(
        "{path}: `{key}` is a RocketMQ property; RaftMQ reads TOML with its own keys. If this is a broker's file, \
         `mqbroker config convert {path}` translates it",
        path = path.display(),
        key = key.escape_debug()
    );
    Err(ConfigError::Malformed { problem, place: None })
}

/// Reads a UTF-8 file; an encoding error names the line.
fn read_text(path: &Path) -> Result<String, ConfigError> {
    let bytes = read_bytes(path)?;
    reject_java_properties(path, &String::from_utf8_lossy(&bytes))?;
    String::from_utf8(bytes).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        let problem = format!("{}:{line}: invalid UTF-8; save the file as UTF-8", path.display());
        ConfigError::Malformed { problem, place: None }
    })
}

/// Settings that were deserialized successfully.
#[derive(Debug)]
pub struct Loaded<T> {
    /// The settings, not yet validated.
    pub settings: T,
    /// Environment variables that start with `MQ_` but are not settings.
    pub unknown_environment: Vec<String>,
    document: Document,
    keys: Vec<Key>,
}

impl<T: DeserializeOwned> Loaded<T> {
    /// Unless a source has set `key`, gives it the TOML `value` that the environment variable `variable` stands for.
    /// Returns whether it did.
    pub fn fall_back(&mut self, key: &str, variable: &str, value: String) -> Result<bool, ConfigError> {
        let unset =
            self.keys.iter().find(|known| known.dotted() == key && self.document.origin(key).is_none());
        let Some(key) = unset else { return Ok(false) };
        self.document.push(format!("environment {variable}"), value, 0, key.clone());
        self.settings = self.document.deserialize()?;
        Ok(true)
    }
}

impl<T> Loaded<T> {
    /// Returns whether a source has set the dotted `key`, even to its default.
    #[doc(hidden)]
    #[must_use]
    pub fn is_set(&self, key: &str) -> bool {
        self.document.origin(key).is_some()
    }

    /// Returns a warning for each entry of [`Self::unknown_environment`], suggesting a similar name.
    #[must_use]
    pub fn environment_warnings(&self) -> Vec<String> {
        let warning = |name: &String| {
            let upper = name.to_uppercase();
            let known = self.keys.iter().map(Key::variable);
            let nearest = known.map(|known| (strsim::damerau_levenshtein(&upper, &known), known)).min();
            let hint = nearest
                .filter(|(distance, _)| *distance <= merge::TYPOS_MAX.min(name.len() / 4))
                .map_or_else(String::new, |(_, known)| format!("; did you mean {known}?"));
            format!("environment variable {} is not a setting and has no effect{hint}", name.escape_debug())
        };
        self.unknown_environment.iter().map(warning).collect()
    }

    /// Returns a validation error that points to the value's source. `key` is dotted and may index lists:
    /// `broker.group[0].members[1].raft`.
    #[must_use]
    pub fn reject(&self, key: &str, problem: impl Into<String>) -> ConfigError {
        self.document.reject(key, problem.into())
    }
}

/// Checks that `value` is within `min..=max`. The error names the value and the range.
pub fn in_range<N: PartialOrd + std::fmt::Display>(value: N, min: N, max: N) -> Result<(), String> {
    if min <= value && value <= max {
        return Ok(());
    }
    Err(format!("{value} is out of range; expected {min} to {max}"))
}

#[cfg(test)]
mod tests;
