//! Reports to the leader that a consumer has stopped using a connection.
//!
//! The report is an unregistration with fields of our own. The leader keeps it in memory for a few seconds before it
//! acts, so the node repeats it until one leader has had that time.

use std::time::Duration;

use mq_remoting::{Frame, request};
use mq_runtime::tasks::OnError;
use mq_store::Term;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::frontend::remoting::{Call, Leader, Result};
use crate::service::data::{RECONNECT_MS, SILENCE_MS};

/// The consumer groups, separated by commas.
const GROUPS: &str = "disconnectedGroups";
/// In the response, the leader's term. In a repeated report, the term of the last response.
const TERM: &str = "term";
const CONFIRM_AFTER: Duration = Duration::from_millis(RECONNECT_MS + 2_000);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Bounds the reports that are being repeated. Further ones are sent once.
static REPEATING: Semaphore = Semaphore::const_new(8_192);

pub(super) async fn report(call: &Call, client_id: &str, groups: &[String]) {
    if client_id.is_empty() || groups.is_empty() {
        return;
    }
    let request =
        Frame::request(request::UNREGISTER_CLIENT).with("clientID", client_id).with(GROUPS, groups.join(","));
    let Ok(permit) = REPEATING.try_acquire() else {
        send(call, request).await;
        return;
    };
    let (tasks, call) = (&call.service().tasks, call.clone());
    let stop = tasks.token();
    tasks.spawn("report a closed connection", OnError::Log, async move {
        // After that long the member is removed for its silence.
        stop.run_until_cancelled(timeout(Duration::from_millis(SILENCE_MS), repeat(&call, request))).await;
        drop(permit);
    });
}

async fn repeat(call: &Call, request: Frame) {
    let mut reported_in = 0;
    loop {
        match send(call, request.clone().with(TERM, reported_in)).await {
            Some(term) if term == reported_in => return,
            Some(term) => {
                reported_in = term;
                sleep(CONFIRM_AFTER).await;
            }
            None => sleep(RETRY_DELAY).await,
        }
    }
}

/// Returns the term of the leader that has the report.
async fn send(call: &Call, request: Frame) -> Option<u64> {
    let response = call.with_request(request).on_leader().await;
    let term = response.as_ref().ok().and_then(|response| response.number::<u64>(TERM).ok());
    if term.is_none() {
        tracing::debug!(group = call.broker_group(), ?response, "failed to report a closed connection");
    }
    term
}

pub(super) async fn execute(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (client_id, groups) = (call.request.text("clientID")?, call.request.text(GROUPS)?);
    let (groups, reported_in) = (Vec::from_iter(groups.split(',')), call.request.optional(TERM)?.map(Term));
    let term = call.service().consumer_disconnected(leader, client_id, &groups, reported_in).await?;
    Ok(Frame::ok().with(TERM, term.0))
}
