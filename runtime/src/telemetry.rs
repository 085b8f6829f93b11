//! Logging to stderr, one line per event.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Environment variable that overrides the default log filter, in `tracing-subscriber` syntax
/// (`info,mq_raft=debug`).
pub const FILTER_VARIABLE: &str = "MQ_LOG";

/// Logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The filter is invalid.
    #[error("log filter `{filter}`: {reason}")]
    Filter {
        /// The filter as given.
        filter: String,
        /// The parse error.
        reason: String,
    },
    /// [`init`] was called twice.
    #[error("logging is already initialized")]
    Twice,
}

/// Starts logging to stderr. `default_filter` applies unless [`FILTER_VARIABLE`] is set.
pub fn init(default_filter: &str, format: LogFormat) -> Result<(), TelemetryError> {
    let from_environment = std::env::var_os(FILTER_VARIABLE)
        .map(|filter| filter.to_string_lossy().into_owned())
        .filter(|filter| !filter.is_empty());
    for directive in from_environment.iter().flat_map(|filter| filter.split(',')) {
        // A mistyped level is a valid filter that disables all logging, so this cannot go through the logger.
        if !directive.contains(['=', '_', ':', '[']) && directive.trim().parse::<LevelFilter>().is_err() {
            eprintln!(
                "warning: {FILTER_VARIABLE}: {directive:?} is read as a module name; the levels are off, error, warn, \
                 info, debug and trace"
            );
        }
    }
    let filter = filter(from_environment.as_deref().unwrap_or(default_filter))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    let result = match format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    result.map_err(|_| TelemetryError::Twice)
}

fn filter(filter: &str) -> Result<EnvFilter, TelemetryError> {
    EnvFilter::builder()
        .parse(filter)
        .map_err(|error| TelemetryError::Filter { filter: filter.to_owned(), reason: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_filter_is_named() {
        filter("info,mq_raft=debug").expect("a filter");
        let error = filter("mq_raft=loud").expect_err("no such level");
        assert!(error.to_string().starts_with("log filter `mq_raft=loud`: "), "{error}");
    }

    #[test]
    fn second_init_fails() {
        init("off", LogFormat::Json).expect("first init");
        assert!(matches!(init("off", LogFormat::Text), Err(TelemetryError::Twice)));
    }
}
