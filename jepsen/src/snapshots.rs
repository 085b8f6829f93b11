//! Purges the start of each broker group's log before a run, so that a wiped member needs a snapshot. Otherwise it
//! would replay the whole log, and state that a snapshot omits would go unnoticed.
//!
//! Every segment expires after a second, but is deleted only on request while the run lasts.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use mq_runtime::clock::SystemClock;

use crate::cluster::{Cluster, Observer};
use crate::history::queues;
use crate::rpc::{Outgoing, Session, Target};
use crate::{body, setup};

/// Longest main phase that, with all extensions, ends before the daily deletion.
pub const TIME_LIMIT_MAX: Duration = Duration::from_secs(3 * 3_600);

const TOPIC: &str = "jepsen-filler";
/// Fits the smallest frame and body limits of a swarm run.
const BODY_BYTES: usize = 60_000;
/// Enough to fill the default segment of a sandbox.
const MESSAGES: usize = 72;
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the broker settings that [`purge_log_start`] needs.
pub fn settings() -> [String; 2] {
    let hour = (SystemClock::wall_now_ms() / 3_600_000 + 12) % 24;
    ["retention.file_reserved_s=1".to_owned(), format!("retention.delete_when=[{hour}]")]
}

/// Fills the first segment of each broker group and waits until no broker has it.
pub async fn purge_log_start(cluster: &Cluster, observer: &Observer) -> anyhow::Result<()> {
    setup::topic_and_groups(cluster, TOPIC, 1, &[]).await?;
    let (target, end) = (Target::new(TOPIC, cluster), Instant::now() + TIMEOUT);
    let (_, address) = cluster.clients.first().context("no broker")?;
    let mut session =
        Session::connect(address, TOPIC, &target).await.map_err(|error| anyhow!("{error:?}"))?;
    let replicas = cluster.brokers.len() * cluster.broker_groups.len();
    let mut round = 0;
    loop {
        // Segments are deleted only behind two checkpoints, and an idle group takes none, so small messages follow.
        let body_bytes = if round < MESSAGES { BODY_BYTES } else { 1 };
        for group in 0..target.broker_groups.len() {
            let mid = format!("filler-{group}-{round}");
            let message = Outgoing {
                broker_group_of: Some(queues::number(group, 0)),
                ..Outgoing::new(&mid, body::encode(&mid, body_bytes))
            };
            while let Err(error) = session.send(&message).await {
                ensure!(Instant::now() < end, "cannot fill the first segment: {error:?}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        round += 1;
        if round < MESSAGES {
            continue;
        }
        let response = cluster.mqadmin(&["deleteExpiredCommitLog"]).await;
        let purged = observer.brokers().await.iter().filter(|view| view.group.log_start > 0).count();
        if purged == replicas {
            return Ok(());
        }
        ensure!(
            Instant::now() < end,
            "{purged} of {replicas} replicas purged their first segment within {TIMEOUT:?}: {response:?}"
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
