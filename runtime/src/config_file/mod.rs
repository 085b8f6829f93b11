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

mod error;
mod excerpt;
mod merge;
mod schema;
mod units;

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

pub use error::ConfigError;
pub use schema::Key;

use merge::Document;

/// Prefix of all environment variables.
pub const ENVIRONMENT_PREFIX: &str = "MQ_";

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

/// Reads a UTF-8 file; an encoding error names the line.
fn read_text(path: &Path) -> Result<String, ConfigError> {
    let bytes = std::fs::read(path)
        .map_err(|source| ConfigError::Read { path: path.to_owned(), source: source.into() })?;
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

impl<T> Loaded<T> {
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
