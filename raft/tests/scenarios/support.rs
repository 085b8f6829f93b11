//! Helpers that several scenarios share.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mq_raft::testkit::Cluster;

/// Returns a deadline for one request.
pub fn soon() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

/// Polls `condition` for up to ten seconds.
pub async fn until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the voters according to member `id`.
pub fn voters(cluster: &Cluster, id: u64) -> BTreeSet<u64> {
    cluster.group(id).members().iter().filter(|member| member.voter).map(|member| member.id).collect()
}
