//! Logging to stderr, one line per event.

use std::fmt;
use std::io::{IsTerminal, Write as _};
use std::str::FromStr;
use std::sync::OnceLock;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

/// `[logging]`: the log on stderr.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct LoggingSection {
    /// Least severe level that is logged: `error`, `warn`, `info` (default) or `debug`. The audit log is written at
    /// every level. `MQ_LOG` overrides it, and `mqadmin` can change it at run time.
    pub level: LogLevel,
    /// `text` (default), or `json` for one JSON object per line.
    pub format: LogFormat,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    #[serde(alias = "TEXT")]
    Text,
    /// One JSON object per line.
    #[serde(alias = "JSON")]
    Json,
}

/// The least severe level that is logged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Failures that need an operator.
    #[serde(alias = "ERROR")]
    Error,
    /// Also degraded operation.
    #[serde(alias = "WARN")]
    Warn,
    /// Also changes of state, such as elections.
    #[default]
    #[serde(alias = "INFO")]
    Info,
    /// Also every failed request and connection.
    #[serde(alias = "DEBUG")]
    Debug,
}

impl LogLevel {
    /// The key of the setting.
    pub const KEY: &str = "logging.level";

    fn directives(self) -> &'static str {
        match self {
            Self::Error => "error,audit=info",
            Self::Warn => "warn,audit=info",
            Self::Info => "info",
            // Only this project's crates: the HTTP/2 library would log every frame.
            Self::Debug => "info,mq=debug",
        }
    }
}

impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
        })
    }
}

impl FromStr for LogLevel {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = text.trim().trim_matches('"');
        let mut levels = [Self::Error, Self::Warn, Self::Info, Self::Debug].into_iter();
        let found = levels.find(|level| level.to_string().eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("{text:?} is not a log level; expected error, warn, info or debug"))
    }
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

static LOGGER: OnceLock<Logger> = OnceLock::new();

struct Logger {
    format: LogFormat,
    handle: reload::Handle<EnvFilter, Registry>,
    initial_filter: String,
    complete_filter: fn(&str) -> String,
    changed_level: Mutex<Option<LogLevel>>,
}

/// Starts logging to stderr. `default_filter` applies unless [`FILTER_VARIABLE`] is set.
pub fn init(default_filter: &str, format: LogFormat) -> Result<(), TelemetryError> {
    install(default_filter, format, str::to_owned)
}

/// Starts logging as configured, then logs `warnings`. `complete_filter` adds the server's own directives to those
/// of a level.
pub fn start(
    settings: LoggingSection,
    complete_filter: fn(&str) -> String,
    warnings: &[String],
) -> Result<(), TelemetryError> {
    install(&complete_filter(settings.level.directives()), settings.format, complete_filter)?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(())
}

fn install(
    default_filter: &str,
    format: LogFormat,
    complete_filter: fn(&str) -> String,
) -> Result<(), TelemetryError> {
    let warnings = check_environment()?;
    let initial_filter = environment_filter().unwrap_or_else(|| default_filter.to_owned());
    let (layer, handle) = reload::Layer::new(filter(&initial_filter)?);
    let registry = tracing_subscriber::registry().with(layer);
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let result = match format {
        LogFormat::Text => registry.with(lines.with_ansi(std::io::stderr().is_terminal())).try_init(),
        // Not flattened, because events have fields of their own named `level` and `target`.
        LogFormat::Json => registry.with(lines.with_ansi(false).json().with_span_list(false)).try_init(),
    };
    result.map_err(|_| TelemetryError::Twice)?;
    LOGGER.get_or_init(|| Logger {
        format,
        handle,
        initial_filter,
        complete_filter,
        changed_level: Mutex::default(),
    });
    if format == LogFormat::Json {
        std::panic::set_hook(Box::new(report_panic));
    }
    // A mistyped level is a valid filter that disables all logging, so these must bypass it.
    warnings.iter().for_each(|warning| report("warning", "WARN", warning));
    Ok(())
}

/// Returns the value of [`FILTER_VARIABLE`], unless it is unset or empty.
#[must_use]
pub fn environment_filter() -> Option<String> {
    let value = std::env::var_os(FILTER_VARIABLE).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

/// Validates [`FILTER_VARIABLE`] and returns the warnings about it.
pub fn check_environment() -> Result<Vec<String>, TelemetryError> {
    let Some(text) = environment_filter() else { return Ok(Vec::new()) };
    let is_module = |directive: &&str| {
        !directive.contains(['=', '_', ':', '[']) && directive.trim().parse::<LevelFilter>().is_err()
    };
    let warning = |directive| {
        format!(
            "{FILTER_VARIABLE}: {directive:?} is read as a module name; the levels are off, error, warn, info and debug"
        )
    };
    let mut warnings: Vec<_> = text.split(',').filter(is_module).map(warning).collect();
    let compiled = tracing::level_filters::STATIC_MAX_LEVEL;
    if filter(&text)?.max_level_hint() > Some(compiled) {
        warnings.push(format!("{FILTER_VARIABLE}: this build has no lines below the level {compiled}"));
    }
    Ok(warnings)
}

/// Changes the log level of this process. `None` restores the filter that it started with.
pub fn set_level(level: Option<LogLevel>) -> Result<(), String> {
    let logger = LOGGER.get().ok_or("this process does not manage its own log")?;
    let text = match level {
        Some(level) => (logger.complete_filter)(level.directives()),
        None => logger.initial_filter.clone(),
    };
    let mut changed_level = logger.changed_level.lock();
    let filter = filter(&text).map_err(|error| error.to_string())?;
    logger.handle.reload(filter).map_err(|error| error.to_string())?;
    *changed_level = level;
    Ok(())
}

/// Returns the level that [`set_level`] has put into effect, if any.
#[must_use]
pub fn changed_level() -> Option<LogLevel> {
    *LOGGER.get()?.changed_level.lock()
}

/// Writes an error to stderr in the format of the log, whatever the filter, and also before logging has started.
pub fn report_error(message: &str) {
    report("error", "ERROR", message);
}

fn report(prefix: &str, level: &str, message: &str) {
    let line = if LOGGER.get().is_some_and(|logger| logger.format == LogFormat::Json) {
        let mut timestamp = String::new();
        let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
        let fields = serde_json::json!({ "message": message });
        let event = serde_json::json!({ "timestamp": timestamp, "level": level, "fields": fields, "target": module_path!() });
        format!("{event}\n")
    } else {
        format!("{prefix}: {message}\n")
    };
    drop(std::io::stderr().write_all(line.as_bytes()));
}

fn report_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let (thread, backtrace) = (std::thread::current(), std::backtrace::Backtrace::capture());
    let message = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
    match backtrace.status() {
        std::backtrace::BacktraceStatus::Captured => report_error(&format!("{message}\n{backtrace}")),
        _ => report_error(&message),
    }
}

fn filter(filter: &str) -> Result<EnvFilter, TelemetryError> {
    EnvFilter::builder()
        .parse(filter)
        .map_err(|error| TelemetryError::Filter { filter: filter.to_owned(), reason: error.to_string() })
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn invalid_filter_is_named() {
        filter("info,mq_raft=debug").expect("a filter");
        let error = filter("mq_raft=loud").expect_err("no such level");
        assert!(error.to_string().starts_with("log filter `mq_raft=loud`: "), "{error}");
    }

    #[test]
    fn level_can_change_but_logging_starts_once() {
        init("off", LogFormat::Text).expect("first init");
        assert!(matches!(init("off", LogFormat::Json), Err(TelemetryError::Twice)));
        set_level(Some(LogLevel::Debug)).expect("started");
        assert!(tracing::enabled!(Level::DEBUG) && !tracing::enabled!(target: "h2", Level::DEBUG));
        set_level("ERROR".parse().ok()).expect("started");
        assert!(!tracing::enabled!(Level::WARN) && tracing::enabled!(target: "audit", Level::INFO));
        assert_eq!(changed_level(), Some(LogLevel::Error));
        set_level(None).expect("started");
        assert_eq!(changed_level(), None);
    }
}
