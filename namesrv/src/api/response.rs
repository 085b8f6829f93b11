//! Helpers for responses that carry their status in the body.

use mq_protocol::cluster::{
    AdminResult, ChangeAclResponse, ChangeKvResponse, GetAclTableResponse, GetKvResponse, ListKvResponse,
    ListUsersResponse, MarkDigestResponse, ReadDigestResponse, ReportResponse,
};
use tonic::{Response, Status};

use super::status;
use crate::error::NameError;

/// A response with a `result` field.
pub(super) trait WithResult: Default {
    fn set_result(&mut self, result: AdminResult);
}

macro_rules! impl_with_result {
    ($($response:ident),+ $(,)?) => {$(
        impl WithResult for $response {
            fn set_result(&mut self, result: AdminResult) {
                self.result = Some(result);
            }
        }
    )+};
}

impl_with_result!(
    ChangeAclResponse,
    GetAclTableResponse,
    ListUsersResponse,
    ReportResponse,
    ChangeKvResponse,
    GetKvResponse,
    ListKvResponse,
    MarkDigestResponse,
    ReadDigestResponse
);

/// Returns an otherwise empty response that reports `error`.
pub(super) fn error_response<R: WithResult>(error: NameError) -> R {
    let mut response = R::default();
    response.set_result(status::result(&Err(error)));
    response
}

/// Converts a handler's outcome to a gRPC response.
pub(super) fn respond<R: WithResult>(outcome: Result<R, NameError>) -> Result<Response<R>, Status> {
    Ok(Response::new(outcome.unwrap_or_else(error_response)))
}
