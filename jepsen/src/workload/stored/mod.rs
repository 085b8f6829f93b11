//! Reads stored state back, beside any workload.
//!
//! | anomaly | guarantee |
//! |---|---|
//! | `lost` | a new consumer group gets every offset from the minimum to the maximum of every queue |
//! | `order`, `corrupt` | it gets each of them once, and intact |
//! | `checkpoint` | a server that stops gracefully starts with the state that it had applied |
//! | `divergence` | its digests then equal those of the other members |

mod checkpoints;
mod entries;
mod report;

use std::sync::Arc;
use std::time::Instant;

pub(crate) use entries::PurgeReader;

use super::actor::{Actor, Step, Stop};
use super::driver::Context;

/// Restarts every server from its checkpoint, and then reads the queues. The cluster must be healthy and without load.
pub(crate) async fn read_back(context: &Context) {
    let (context, began) = (Arc::new(context.clone()), Instant::now());
    let mut operator = Actor::new(&context, "jepsen-operator");
    let restarted = checkpoints::restart_all(&mut operator).await;
    let restarts = began.elapsed();
    if conclude(&operator, restarted, "values compared across restarts") {
        let mut reader = Actor::new(&context, "jepsen-reader");
        let read = entries::read_all(&mut reader).await;
        conclude(&reader, read, "entries read back");
    }
    let (restarts, reads) = (restarts.as_secs_f64(), (began.elapsed() - restarts).as_secs_f64());
    println!("stored   {restarts:.1} s for restarts, {reads:.1} s for reads");
}

/// Records the result of a check that counts `what`, and returns whether it has passed.
fn conclude(actor: &Actor, result: Step<u64>, what: &str) -> bool {
    match &result {
        Ok(count) => actor.context.phase(&format!("note: {what}: {count}")),
        Err(Stop::Abandoned(reason)) => actor.context.phase(&format!("unmet: too few {what}: {reason}")),
        Err(violation) => actor.report(violation),
    }
    result.is_ok()
}
