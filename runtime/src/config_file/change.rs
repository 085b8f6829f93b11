//! Applies changes that arrive at run time, with the syntax of `--set`. Errors are single lines.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::merge::Document;
use super::{ConfigError, schema};

/// Returns `settings` with the value of `key` replaced. The result is not validated.
pub fn with_value<T: Serialize + DeserializeOwned>(
    settings: &T,
    key: &str,
    value: &str,
) -> Result<T, String> {
    let text = toml::to_string(settings).map_err(|error| error.to_string())?;
    let document = Document::new(None, text, &schema::keys::<T>(), &[], &[format!("{key}={value}")]);
    document.and_then(|document| document.deserialize()).map_err(|error| match error {
        ConfigError::Malformed { problem, .. } | ConfigError::Rejected { problem, .. } => {
            format!("setting `{key}`: {problem}")
        }
        other => summary(&other),
    })
}

/// Checks that `key` is a setting of `T`. The error suggests the nearest key.
pub fn check_key<T: DeserializeOwned>(key: &str) -> Result<(), String> {
    let document = Document::new(None, String::new(), &schema::keys::<T>(), &[], &[format!("{key}=")]);
    document.map(drop).map_err(|error| summary(&error))
}

fn summary(error: &ConfigError) -> String {
    match error {
        ConfigError::UnknownKey { key, nearest, .. } => {
            let hint =
                nearest.as_ref().map_or_else(String::new, |nearest| format!("; did you mean `{nearest}`?"));
            format!("unknown setting `{}`{hint}", key.escape_debug())
        }
        other => other.to_string(),
    }
}
