//! Sends admin requests: selects nodes, retries, and maps result codes to [`AdminError`].

use std::ops::ControlFlow;
use std::time::Duration;

use mq_protocol::cluster::{self, AdminResult};
use tokio::time::Instant;
use tonic::Request;

use super::{Admin, AdminError, READ_TIMEOUT, WRITE_TIMEOUT};
use crate::core::{RpcError, RpcFuture};
use crate::error::Cause;
use crate::raw::Channel;
use crate::response::StatusClass;
use crate::tls::is_handshake_failure;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// `Break` holds the final result; `Continue` holds the error that causes a retry at the next address.
pub(super) type RetryDecision<T> = ControlFlow<Result<T, AdminError>, AdminError>;

/// A response that carries an [`AdminResult`].
pub(super) trait AdminResponse: Sized {
    fn result(&self) -> Option<&AdminResult>;

    /// Converts an unsuccessful result code into an error.
    fn checked(self) -> Result<Self, AdminError> {
        check(self.result()).map(|()| self)
    }
}

impl AdminResponse for AdminResult {
    fn result(&self) -> Option<&AdminResult> {
        Some(self)
    }
}

macro_rules! impl_admin_response {
    ($($name:ident),*) => {
        $(impl AdminResponse for cluster::$name {
            fn result(&self) -> Option<&AdminResult> {
                self.result.as_ref()
            }
        })*
    };
}

impl_admin_response! {
    ChangeAclResponse, DeleteExpiredCommitLogResponse, FindMessagesResponse, GetClusterResponse, GetKvResponse, GetNameStatusResponse,
    GetTopicRouteResponse, ListClientsResponse, ListGivenUpResponse, ListKvResponse, ListSubscriptionGroupsResponse,
    ListTopicRoutesResponse, ListTopicsResponse, MarkDigestResponse, QueueOffsetsResponse, ReadQueueResponse,
    ListUsersResponse, ResetOffsetResponse, UpdateSettingsResponse
}

impl Admin {
    /// Sends a request to one node, without retrying or checking the result code.
    pub(super) async fn request_node<Q, T, R: RpcFuture<T>>(
        &self,
        address: &str,
        timeout: Duration,
        body: Q,
        method: impl FnOnce(Channel, Request<Q>) -> R,
    ) -> Result<T, AdminError> {
        let send = async { self.core.unary(&self.resolve(address).await?, timeout, body, method).await };
        send.await.map_err(|error| rpc_error(error, address))
    }

    /// Sends a request to the name servers and returns the result of the first one that is available.
    pub(super) async fn request_name_server<Q: Clone, T: AdminResponse, R: RpcFuture<T>>(
        &self,
        body: Q,
        method: impl Fn(Channel, Request<Q>) -> R,
    ) -> Result<T, AdminError> {
        let servers = self.name_servers()?;
        let send = |address| {
            let response = self.core.unary(address, READ_TIMEOUT, body.clone(), &method);
            async move {
                match response.await?.checked() {
                    Err(AdminError::Unavailable(cause)) => Err(RpcError::NoResponse(cause)),
                    result => Ok(result),
                }
            }
        };
        self.core.first_success(&servers, send).await.map_err(|error| rpc_error(error, &servers[0]))?
    }

    /// Sends an idempotent request to the members of a broker group, leader first, retrying while it is unavailable.
    pub(super) async fn request_group<Q: Clone, T: AdminResponse, R: RpcFuture<T>>(
        &self,
        group: &str,
        body: &Q,
        method: impl Fn(Channel, Request<Q>) -> R,
    ) -> Result<T, AdminError> {
        let no_leader = AdminError::Unavailable(Cause::NoLeader { broker_group: group.to_owned() });
        let send = |channel, _| method(channel, self.core.identity.request(body.clone(), WRITE_TIMEOUT));
        self.retry(no_leader, || self.api_addresses(group), WRITE_TIMEOUT, send, retry_if_unavailable).await
    }

    /// Tries the name servers in turn until `classify` returns a final result.
    pub(super) async fn retry_name_servers<Q: Clone, T, O, R: RpcFuture<T>>(
        &self,
        timeout: Duration,
        body: Q,
        method: impl Fn(Channel, Request<Q>) -> R,
        classify: impl Fn(Result<T, RpcError>, &str) -> RetryDecision<O>,
    ) -> Result<O, AdminError> {
        let servers = || async { Ok(self.name_servers()?.to_vec()) };
        let send = |channel, _| method(channel, self.core.identity.request(body.clone(), timeout));
        self.retry(no_name_server(), servers, timeout, send, classify).await
    }

    /// Tries each address until `classify` returns a final result, looking the addresses up again for every round. At
    /// the deadline, returns the last error, or `default_error` if there was no address to try.
    pub(super) async fn retry<T, O, R: RpcFuture<T>, A: Future<Output = Result<Vec<String>, AdminError>>>(
        &self,
        default_error: AdminError,
        addresses: impl Fn() -> A,
        timeout: Duration,
        rpc: impl Fn(Channel, Duration) -> R,
        classify: impl Fn(Result<T, RpcError>, &str) -> RetryDecision<O>,
    ) -> Result<O, AdminError> {
        let deadline = self.deadline()?;
        let mut last_error = default_error;
        while Instant::now() < deadline {
            match addresses().await {
                Ok(addresses) => {
                    for address in addresses {
                        let time = timeout.min(deadline.saturating_duration_since(Instant::now()));
                        let response = match self.resolve(&address).await {
                            Ok(address) => self.core.rpc(&address, time, |channel| rpc(channel, time)).await,
                            Err(error) => Err(error),
                        };
                        if let Err(RpcError::Denied(cause)) = response {
                            return Err(AdminError::Refused(cause));
                        }
                        match classify(response, &address) {
                            ControlFlow::Break(result) => return result,
                            ControlFlow::Continue(AdminError::Unavailable(cause))
                                if is_handshake_failure(&cause) =>
                            {
                                last_error = AdminError::Unavailable(cause);
                            }
                            // An error with a reason is more informative than a connect failure.
                            ControlFlow::Continue(AdminError::Unavailable(Cause::Connect { .. }))
                                if has_reason(&last_error) => {}
                            // The operation's deadline cut this attempt short.
                            ControlFlow::Continue(AdminError::Unavailable(Cause::Deadline { .. }))
                                if time < timeout =>
                            {
                                if !has_reason(&last_error) {
                                    last_error =
                                        AdminError::Unavailable(Cause::Deadline { after: self.timeout });
                                }
                            }
                            ControlFlow::Continue(error) => last_error = error,
                        }
                    }
                }
                Err(error @ AdminError::Unavailable(_)) => last_error = error,
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(last_error)
    }
}

/// Returns whether a server has said why it is unavailable, or a TLS handshake has shown it.
fn has_reason(error: &AdminError) -> bool {
    matches!(error, AdminError::Unavailable(cause) if cause.code().is_some() || is_handshake_failure(cause))
}

/// The retry rule for idempotent requests.
pub(super) fn retry_if_unavailable<T: AdminResponse>(
    response: Result<T, RpcError>,
    address: &str,
) -> RetryDecision<T> {
    match response.map_err(|error| rpc_error(error, address)).and_then(T::checked) {
        Err(error @ AdminError::Unavailable(_)) => ControlFlow::Continue(error),
        result => ControlFlow::Break(result),
    }
}

pub(super) fn status_cause(code: i32, message: &str) -> Cause {
    Cause::Status { code, message: message.to_owned(), reason: None }
}

pub(super) fn missing_field(name: &str) -> AdminError {
    AdminError::Failed(status_cause(0, &format!("response has no {name}")))
}

pub(super) fn no_name_server() -> AdminError {
    AdminError::Unavailable(status_cause(0, "no name server responded"))
}

pub(super) fn rpc_error(error: RpcError, address: &str) -> AdminError {
    match error {
        RpcError::Unimplemented => AdminError::Failed(error.cause(address)),
        RpcError::Denied(cause) => AdminError::Refused(cause),
        error => AdminError::Unavailable(error.cause(address)),
    }
}

/// Maps a result code to an error.
pub(super) fn check(result: Option<&AdminResult>) -> Result<(), AdminError> {
    let result = result.ok_or_else(|| missing_field("result"))?;
    let cause = status_cause(result.code, &result.message);
    match (StatusClass::from_code(result.code), result.code) {
        (StatusClass::Ok, _) => Ok(()),
        (StatusClass::NotLeader | StatusClass::Busy | StatusClass::Unknown, _) => {
            Err(AdminError::Unavailable(cause))
        }
        (StatusClass::Rejected, 40_400..=40_499) => Err(AdminError::NotFound(cause)),
        (StatusClass::Rejected, 40_100..=40_399) => Err(AdminError::Refused(cause)),
        (StatusClass::Rejected, 40_000..=40_099) => Err(AdminError::Invalid(cause.to_string())),
        (StatusClass::Rejected, _) => Err(AdminError::Failed(cause)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(code: i32) -> Result<(), AdminError> {
        check(Some(&AdminResult { code, message: String::new(), changed: false }))
    }

    #[test]
    fn result_codes_map_to_error_kinds() {
        assert!(result(20_000).is_ok());
        assert!(matches!(result(40_402), Err(AdminError::NotFound(_))));
        assert!(matches!(result(40_300), Err(AdminError::Refused(_))));
        assert!(matches!(result(40_002), Err(AdminError::Invalid(_))));
        assert!(matches!(result(42_800), Err(AdminError::Failed(_))));
        for code in [50_002, 42_900, 50_400, 50_001] {
            assert!(matches!(result(code), Err(AdminError::Unavailable(_))), "{code}");
        }
        assert!(matches!(check(None), Err(AdminError::Failed(_))));
    }
}
