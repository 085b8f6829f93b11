//! Splits the process's file descriptor limit between files and connections.
//!
//! A rejected connection is retried, but failing to open a log file is fatal. Descriptors for files are
//! therefore reserved at startup, and connections get the rest.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A server does not start with fewer descriptors than this left for connections.
const CONNECTIONS_MIN: u64 = 64;

/// The open-file limit is too low.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "open-file limit of {allowed} is too low: need {files} for files and at least {CONNECTIONS_MIN} for connections; \
     raise it (`ulimit -n`, LimitNOFILE) or lower {settings}"
)]
pub struct FileLimitError {
    /// The limit.
    pub allowed: u64,
    /// Descriptors reserved for files.
    pub files: u64,
    /// The settings that determine `files`.
    pub settings: &'static str,
}

#[doc(hidden)]
#[deprecated(note = "use `FileLimitError`")]
pub type TooFew = FileLimitError;

/// Tries to raise the soft open-file limit to the hard limit, and returns the limit in effect.
#[must_use]
pub fn raise() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let hard_limit = maximum.unwrap_or(u64::MAX);
    if current == Some(hard_limit)
        || setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok()
    {
        return hard_limit;
    }
    current.unwrap_or(hard_limit)
}

/// Returns how many of the `wanted` connections fit within `allowed` descriptors after reserving `files`.
/// Fails if too few are left to run a server.
pub fn connections(
    allowed: u64,
    files: u64,
    wanted: u64,
    settings: &'static str,
) -> Result<u64, FileLimitError> {
    let remaining = allowed.saturating_sub(files);
    if remaining < CONNECTIONS_MIN.min(wanted) {
        return Err(FileLimitError { allowed, files, settings });
    }
    Ok(remaining.min(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_get_the_remaining_descriptors() {
        assert_eq!(connections(20_000, 1_000, 12_500, "x"), Ok(12_500));
        assert_eq!(connections(4_096, 1_000, 12_500, "x"), Ok(3_096));
        assert_eq!(connections(1_010, 1_000, 8, "x"), Ok(8), "few are wanted");
        let error = connections(1_024, 1_000, 12_500, "limits.queue_files_max").expect_err("too few");
        let text = error.to_string();
        assert!(text.contains("limit of 1024 is too low: need 1000 for files"), "{text}");
        assert!(text.ends_with("or lower limits.queue_files_max"), "{text}");
    }

    #[test]
    fn soft_limit_is_raised_to_the_hard_limit() {
        let allowed = raise();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
        assert_eq!(allowed, maximum.unwrap_or(u64::MAX));
    }
}
