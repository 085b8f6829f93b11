//! Errors from loading settings.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::excerpt::Excerpt;

/// An error in the settings. It displays as a message followed by the offending line, like a compiler
/// diagnostic.
#[derive(Debug, Clone)]
pub enum ConfigError {
    /// The file cannot be read.
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Arc<io::Error>,
    },
    /// `--set` without `=`.
    Set {
        /// The argument as given.
        given: String,
    },
    /// A key that does not exist.
    UnknownKey {
        /// The dotted key.
        key: String,
        /// The key that was probably meant.
        nearest: Option<String>,
        /// The key's location.
        place: Excerpt,
    },
    /// A value of the wrong type, a missing key, or invalid TOML.
    Malformed {
        /// Description of the problem.
        problem: String,
        /// The location, or `None` if something is missing.
        place: Option<Excerpt>,
    },
    /// A value that failed validation.
    Rejected {
        /// The dotted key.
        key: String,
        /// Description of the problem.
        problem: String,
        /// The value's location, or `None` for a default value.
        place: Option<Excerpt>,
    },
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, source } => {
                write!(f, "cannot read settings from {}: {source}", path.display())
            }
            Self::Set { given } => write!(f, "`--set {given}`: must be key=value"),
            Self::UnknownKey { key, nearest, place } => {
                writeln!(f, "unknown setting `{key}`")?;
                let hint = nearest.as_ref().map(|nearest| format!("did you mean `{nearest}`?"));
                place.draw(f, hint.as_deref())
            }
            Self::Malformed { problem, place } => {
                write!(f, "{problem}")?;
                draw(f, place.as_ref())
            }
            Self::Rejected { key, problem, place } => {
                write!(f, "setting `{key}`: {problem}")?;
                draw(f, place.as_ref())
            }
        }
    }
}

fn draw(f: &mut fmt::Formatter<'_>, place: Option<&Excerpt>) -> fmt::Result {
    let Some(place) = place else { return Ok(()) };
    writeln!(f)?;
    place.draw(f, None)
}
