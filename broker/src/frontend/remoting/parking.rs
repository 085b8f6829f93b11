//! Holds the pulls that wait at the end of a queue in little memory. Most pulls of a large cluster do nothing else.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use mq_remoting::{Frame, request, response};
use rustc_hash::FxBuildHasher;

use super::requests::CLIENT_TIMEOUT;
use super::slots::Slot;
use super::{Call, pull};
use crate::service::parked_pull::Phase;

/// A wait of at least [`ALIGNED_WAIT_MIN`] ends up to this much early, so that a client's pulls share system calls.
const ALIGNMENT: Duration = Duration::from_secs(1);
const ALIGNED_WAIT_MIN: Duration = Duration::from_secs(10);

pub(super) fn is_pull(code: i32) -> bool {
    [request::PULL_MESSAGE, request::LITE_PULL_MESSAGE].contains(&code)
}

/// Serves a pull with `execute`: once if it cannot be parked, and otherwise before its wait and after a change.
pub(super) async fn serve<C: ?Sized, E>(
    call: &mut Call,
    context: &C,
    execute: for<'a> fn(&'a Call, &'a C) -> BoxFuture<'a, Result<Frame, E>>,
) -> Result<Frame, E> {
    let service = Arc::clone(call.service());
    let watched = pull::long_poll(call).and_then(|(source, offset, poll_until)| {
        let parked = service.watch_pull(call.broker_group(), &source, offset)?;
        let until = poll_until.min(Instant::now() + parked.poll_max);
        Some((parked, Box::new(source), offset, until))
    });
    let Some((parked, source, offset, until)) = watched else { return execute(call, context).await };
    call.phase = Phase::BeforeWait;
    let (slot, _admission) = {
        let response = execute(call, context).await?;
        // A pull that has found no leader is empty too, but has a remark.
        if response.code != response::PULL_NOT_FOUND
            || !response.remark.is_empty()
            || !parked.watches(&source)
        {
            return Ok(response);
        }
        match Slot::take(call) {
            slot @ Slot::Missing(_) => return Ok(slot.finish(response)),
            slot => (slot, parked.keep_admission(&source, &call.cx.client.id)),
        }
    };
    drop(source);
    call.cx.deadline = until + CLIENT_TIMEOUT;
    // One allocation instead of two for each field. A map of strings is always valid JSON.
    let fields = serde_json::to_vec(&std::mem::take(&mut call.request.fields)).unwrap_or_default();
    let (min, until) = (parked.min(), aligned(call.frontend.started, &call.cx.client.id, until));
    let Some(phase) = parked.changed(&call.cx, until).await else {
        return Ok(pull::header(response::PULL_NOT_FOUND, offset, (min, offset)));
    };
    drop(slot);
    (call.phase, call.request.fields) = (phase, serde_json::from_slice(&fields).unwrap_or_default());
    execute(call, context).await
}

/// Returns the client's last turn before `until`. The turns of different clients are spread over [`ALIGNMENT`].
fn aligned(origin: Instant, client_id: &str, until: Instant) -> Instant {
    if until < Instant::now() + ALIGNED_WAIT_MIN {
        return until;
    }
    let shifted = until.duration_since(origin).as_nanos() + u128::from(FxBuildHasher.hash_one(client_id));
    until - Duration::from_nanos((shifted % ALIGNMENT.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn long_waits_of_a_client_end_together_and_never_late() {
        let now = Instant::now();
        let after = |millis| now + Duration::from_millis(millis);
        let ends = BTreeSet::from_iter((15_000..16_000).map(|millis| aligned(now, "a", after(millis))));
        assert!(ends.len() <= 2 && ends.iter().all(|end| (after(14_000)..after(16_000)).contains(end)));
        assert_ne!(aligned(now, "a", after(15_000)), aligned(now, "b", after(15_000)));
        assert_eq!(aligned(now, "a", after(9_000)), after(9_000));
    }
}
