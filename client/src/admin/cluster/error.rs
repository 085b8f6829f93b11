//! The error of an operation that spans broker groups.

use mq_protocol::ErrorCode;

use crate::admin::AdminError;
use crate::admin::request::status_cause;

/// A failed operation that spans broker groups. Its message says what took effect and how to go on.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub struct OperationError {
    cause: Box<AdminError>,
    text: String,
}

impl From<AdminError> for OperationError {
    fn from(cause: AdminError) -> Self {
        Self { text: cause.to_string(), cause: Box::new(cause) }
    }
}

impl OperationError {
    /// Returns the first failure. Its variant tells whether a retry may succeed.
    #[must_use]
    pub fn cause(&self) -> &AdminError {
        &self.cause
    }

    pub(super) fn new(cause: AdminError, text: String) -> Self {
        Self { cause: Box::new(cause), text }
    }

    pub(super) fn invalid(text: String) -> Self {
        AdminError::Invalid(text).into()
    }

    pub(super) fn not_found(text: String) -> Self {
        Self::new(AdminError::NotFound(status_cause(0, &text)), text)
    }

    pub(super) fn unavailable(text: String) -> Self {
        Self::new(AdminError::Unavailable(status_cause(0, &text)), text)
    }

    pub(super) fn failed(text: String) -> Self {
        Self::new(AdminError::Failed(status_cause(0, &text)), text)
    }

    /// Returns the error for a request that is unsafe in the cluster's current state.
    pub(super) fn rejected(text: String) -> Self {
        AdminError::Refused(status_cause(ErrorCode::PreconditionFailed as i32, &text)).into()
    }

    pub(super) fn with_note(self, note: &str) -> Self {
        Self { text: format!("{}; {note}", self.text), ..self }
    }
}
