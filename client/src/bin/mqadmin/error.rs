//! Command errors and their exit codes, which scripts rely on.

use std::{fmt, io};

use mq_client::admin::{AdminError, OperationError};
use mq_client::{ConfigError, NotStored, ReceiveError, RequestError, SendError};

pub(crate) type CliResult<T = ()> = Result<T, CliError>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct CliError {
    kind: Kind,
    text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Failed,
    /// The reader of standard output has gone.
    ClosedPipe,
    Usage,
    NotFound,
    Unavailable,
    Rejected,
    Unhealthy,
}

impl CliError {
    pub(crate) fn failed(text: impl fmt::Display) -> Self {
        Self { kind: Kind::Failed, text: text.to_string() }
    }

    pub(crate) fn usage(text: impl fmt::Display) -> Self {
        Self { kind: Kind::Usage, text: text.to_string() }
    }

    pub(crate) fn not_found(text: impl fmt::Display) -> Self {
        Self { kind: Kind::NotFound, text: text.to_string() }
    }

    pub(crate) fn unavailable(text: impl fmt::Display) -> Self {
        Self { kind: Kind::Unavailable, text: text.to_string() }
    }

    pub(crate) fn rejected(text: impl fmt::Display) -> Self {
        Self { kind: Kind::Rejected, text: text.to_string() }
    }

    pub(crate) fn unhealthy(text: impl fmt::Display) -> Self {
        Self { kind: Kind::Unhealthy, text: text.to_string() }
    }

    /// Converts a failure to write to standard output.
    pub(crate) fn from_output(error: &io::Error) -> Self {
        let kind = if error.kind() == io::ErrorKind::BrokenPipe { Kind::ClosedPipe } else { Kind::Failed };
        Self { kind, text: error.to_string() }
    }

    /// Turns a closed pipe into success, for a command that runs for as long as its output is read.
    pub(crate) fn ignore_closed_pipe(self) -> CliResult {
        if self.kind == Kind::ClosedPipe { Ok(()) } else { Err(self) }
    }

    /// Appends to the message and keeps the exit code.
    pub(crate) fn with_note(self, note: &str) -> Self {
        Self { text: format!("{}; {note}", self.text), ..self }
    }

    /// Replaces the message and keeps the exit code.
    pub(crate) fn with_text(self, text: String) -> Self {
        Self { text, ..self }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self.kind {
            Kind::Failed | Kind::ClosedPipe => 1,
            Kind::Usage => 2,
            Kind::NotFound => 3,
            Kind::Unavailable => 4,
            Kind::Rejected => 5,
            Kind::Unhealthy => 10,
        }
    }

    /// Returns whether the error describes a state of the cluster that may end by itself.
    pub(crate) fn may_pass(&self) -> bool {
        matches!(self.kind, Kind::Unavailable | Kind::Unhealthy)
    }

    /// Returns the label printed before the message.
    pub(crate) fn prefix(&self) -> &'static str {
        if self.kind == Kind::Unhealthy { "unhealthy" } else { "error" }
    }

    fn from_code(code: Option<i32>, text: &impl fmt::Display) -> Self {
        let kind = match code {
            Some(40_400..=40_499) => Kind::NotFound,
            Some(40_100..=40_399) => Kind::Rejected,
            _ => Kind::Failed,
        };
        Self { kind, text: text.to_string() }
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        Self::usage(error)
    }
}

impl From<AdminError> for CliError {
    fn from(error: AdminError) -> Self {
        let kind = match &error {
            AdminError::Invalid(_) => Kind::Usage,
            AdminError::NotFound(_) => Kind::NotFound,
            AdminError::Refused(_) => Kind::Rejected,
            AdminError::Unavailable(_) => Kind::Unavailable,
            AdminError::Failed(_) => Kind::Failed,
        };
        Self { kind, text: error.to_string() }
    }
}

impl From<OperationError> for CliError {
    fn from(error: OperationError) -> Self {
        Self::from(error.cause().clone()).with_text(with_flags(&error.to_string()))
    }
}

/// Names this program's options in a message of the library or a broker, which names the fields of a request.
pub(crate) fn with_flags(text: &str) -> String {
    text.replace("set allow_reorder", "pass --allow-reorder")
        .replace("set allow_several_broker_groups", "pass --allow-several-broker-groups")
        .replace("set `scope`", "pass `scope`")
        .replace("`scope`", "--broker-group")
        .replace("repeat the request", "repeat the command")
}

impl From<SendError> for CliError {
    fn from(error: SendError) -> Self {
        match &error {
            SendError::NotStored { why: NotStored::Invalid(_), .. } => Self::usage(error),
            SendError::NotStored { why: NotStored::Unavailable(_), .. } => Self::unavailable(error),
            SendError::NotStored { why: NotStored::Refused(cause), .. }
                if cause.code() == Some(mq_protocol::v2::Code::MessageBodyTooLarge as i32) =>
            {
                Self::usage(error)
            }
            SendError::NotStored { why: NotStored::Refused(cause), .. } => {
                Self::from_code(cause.code(), &error)
            }
            SendError::Unknown { .. } => Self::failed(error),
        }
    }
}

impl From<ReceiveError> for CliError {
    fn from(error: ReceiveError) -> Self {
        match &error {
            ReceiveError::Invalid(_) => Self::usage(error),
            ReceiveError::Refused(cause) => Self::from_code(cause.code(), &error),
            ReceiveError::Unavailable(_) => Self::unavailable(error),
        }
    }
}

impl From<RequestError> for CliError {
    fn from(error: RequestError) -> Self {
        match &error {
            RequestError::Invalid(_) => Self::usage(error),
            RequestError::Refused(cause) => Self::from_code(cause.code(), &error),
            RequestError::Unavailable(_) => Self::unavailable(error),
            _ => Self::failed(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use mq_client::Cause;

    use super::*;

    fn status(code: i32) -> Cause {
        Cause::Status { code, message: String::new(), reason: None }
    }

    #[test]
    fn a_closed_pipe_differs_from_other_output_errors() {
        let closed = CliError::from_output(&io::ErrorKind::BrokenPipe.into());
        assert_eq!((closed.exit_code(), closed.ignore_closed_pipe()), (1, Ok(())));
        assert!(CliError::from_output(&io::ErrorKind::StorageFull.into()).ignore_closed_pipe().is_err());
    }

    #[test]
    fn exit_codes_match_the_documentation() {
        assert_eq!(CliError::failed("").exit_code(), 1);
        assert_eq!(CliError::from(ConfigError::NoAddress).exit_code(), 2);
        assert_eq!(CliError::from(AdminError::NotFound(status(40_402))).exit_code(), 3);
        assert_eq!(CliError::from(AdminError::Unavailable(Cause::Closed)).exit_code(), 4);
        assert_eq!(CliError::from(AdminError::Refused(status(40_300))).exit_code(), 5);
        assert_eq!(CliError::unhealthy("").exit_code(), 10);
        assert_eq!(CliError::from(ReceiveError::Refused(status(40_403))).exit_code(), 3);
        let unknown = SendError::Unknown { message_id: String::new(), cause: status(50_400) };
        assert_eq!(CliError::from(unknown).exit_code(), 1);
    }
}
