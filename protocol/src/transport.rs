//! Describes gRPC requests that got no response.

use std::error::Error as _;

/// Returns the root cause of a transport error, whose own message names only the layer that noticed it.
/// Returns `None` for a status that the server sent.
#[must_use]
pub fn failure_text(status: &tonic::Status) -> Option<String> {
    let cause = std::iter::successors(status.source(), |&error| error.source()).last()?;
    let prefix = if cause.is::<tonic::TimeoutExpired>() { "" } else { "the connection was lost: " };
    Some(format!("{prefix}{cause}"))
}

#[cfg(test)]
mod tests {
    use std::io;

    use tonic::{Status, TimeoutExpired};

    use super::*;

    #[test]
    fn a_timeout_is_not_a_lost_connection() {
        let text = |error| failure_text(&Status::from_error(error));
        assert_eq!(text(TimeoutExpired(()).into()).as_deref(), Some("Timeout expired"));
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert_eq!(text(reset.into()).as_deref(), Some("the connection was lost: connection reset"));
        assert_eq!(failure_text(&Status::unavailable("stopping")), None);
    }
}
