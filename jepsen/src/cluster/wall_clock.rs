//! Reads a node's wall clock. No response carries it, so this provokes a log line and reads its timestamp.

use std::ops::RangeInclusive;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use mq_protocol::cluster::raft_control_client::RaftControlClient;
use mq_protocol::cluster::{InviteRequest, RaftHeader};
use mq_runtime::clock::SystemClock;

use super::{Cluster, NodeView};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the bounds of a member's offset from this process's wall clock, in ms.
pub async fn offset(cluster: &Cluster, view: &NodeView) -> anyhow::Result<RangeInclusive<i64>> {
    let member = view.group.members.iter().find(|member| member.node == view.node);
    let address = &member.with_context(|| format!("{} is not a member", view.node))?.raft_address;
    // Connecting first keeps the handshake out of the bounds.
    let channel = cluster.connectors.node.connect_within(address, TIMEOUT).await.context(address.clone())?;
    let mut client = RaftControlClient::new(channel);
    let before = SystemClock::wall_now_ms().cast_signed();
    // A node logs and rejects a query that names another cluster, with no other effect.
    let marker = format!("clock-probe-{before}");
    let header =
        RaftHeader { cluster: marker.clone(), group: view.group.group.clone(), ..Default::default() };
    let request = client.invite(InviteRequest { header: Some(header), ..Default::default() });
    let response = tokio::time::timeout(TIMEOUT, request).await;
    let after = SystemClock::wall_now_ms().cast_signed();
    let log = std::fs::read(cluster.log(&view.node))?;
    let logged = logged_at(&String::from_utf8_lossy(&log), &marker);
    let logged = logged.with_context(|| format!("{} did not log the probe: {response:?}", view.node))?;
    // All three times are rounded down.
    Ok(logged - after - 1..=logged - before + 1)
}

/// Returns the Unix time in ms of the last line that contains `marker`.
fn logged_at(log: &str, marker: &str) -> Option<i64> {
    let line = log.lines().rfind(|line| line.contains(marker))?;
    let time = humantime::parse_rfc3339(line.split(' ').next()?).ok()?;
    i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_time_comes_from_the_marked_line() {
        let log =
            "1970-01-01T00:00:02.345678Z  WARN rejected probe-1\n1970-01-01T00:00:09.000000Z  INFO other\n";
        assert_eq!(super::logged_at(log, "probe-1"), Some(2_345));
        assert_eq!(super::logged_at(log, "probe-2"), None);
    }
}
