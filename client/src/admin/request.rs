//! The one loop of administration: address after address, again and again, until there is a last word.

use std::ops::ControlFlow;
use std::time::Duration;

use tokio::time::Instant;
use tonic::transport::Channel;

use super::{Admin, AdminError, PAUSE, is_said};
use crate::core::RpcError;
use crate::error::Cause;

/// What an answer means: the last word, or why the next address is asked.
pub(super) type Judged<O> = ControlFlow<Result<O, AdminError>, AdminError>;

impl Admin {
    /// Asks the addresses, which are looked up anew for each round, until `judge` has a last word or the time is over; then
    /// what held it up, or `nobody` if there was nobody to ask.
    pub(super) async fn each<T, O, R>(
        &self,
        nobody: AdminError,
        mut addresses: impl AsyncFnMut() -> Result<Vec<String>, AdminError>,
        timeout: Duration,
        rpc: impl Fn(Channel, Duration) -> R,
        judge: impl Fn(Result<T, RpcError>, &str) -> Judged<O>,
    ) -> Result<O, AdminError>
    where
        R: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let deadline = self.deadline()?;
        let mut last = nobody;
        while Instant::now() < deadline {
            match addresses().await {
                Ok(addresses) => {
                    for address in addresses {
                        let time = timeout.min(deadline.saturating_duration_since(Instant::now()));
                        let response = self.core.rpc(&address, time, |channel| rpc(channel, time)).await;
                        match judge(response, &address) {
                            ControlFlow::Break(outcome) => return outcome,
                            // A server's word says more than a connection that did not come up.
                            ControlFlow::Continue(AdminError::Unavailable(Cause::Connect { .. }))
                                if is_said(&last) => {}
                            ControlFlow::Continue(error) => last = error,
                        }
                    }
                }
                Err(error @ AdminError::Unavailable(_)) => last = error,
                Err(error) => return Err(error),
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(last)
    }
}
