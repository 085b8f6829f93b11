//! Helpers that several scenarios share.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mq_raft::Timers;
use mq_raft::testkit::Cluster;
use mq_timing::DEADLINE;

/// Turns an async function into a test in simulated time, whose result does not depend on the machine's speed.
macro_rules! simulated {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        #[test]
        fn $name() {
            #[tokio::main(worker_threads = 2)]
            async fn body() $body
            mq_sim::scenario(body);
        }
    };
}
pub(crate) use simulated;

/// Returns a deadline that only a hang exceeds.
pub fn soon() -> Instant {
    Instant::now() + DEADLINE
}

/// Polls `condition` until it holds.
pub async fn until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Gives each member short timers from its next start, for a test that then waits for an election timeout.
pub fn shorten_timers(cluster: &mut Cluster) {
    for member in &mut cluster.members {
        member.config.timers = Timers::test();
    }
}

/// Restarts a follower so that it campaigns soon after it loses contact, while the others keep their lease.
pub async fn restart_with_short_timers(cluster: &mut Cluster, follower: u64) {
    shorten_timers(cluster);
    cluster.kill(follower).await;
    cluster.start(follower).await.expect("restarts");
    cluster.applied(cluster.propose_anywhere(b"restarted").await.id.index.0).await;
}

/// Returns the voters according to member `id`.
pub fn voters(cluster: &Cluster, id: u64) -> BTreeSet<u64> {
    cluster.group(id).members().iter().filter(|member| member.voter).map(|member| member.id).collect()
}
