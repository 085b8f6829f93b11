//! Restarts the servers one by one from their final checkpoints, and compares each with the other members.
//!
//! Digests cover the stored rows. State that was applied only in memory, or that is not loaded, shows in a [`Report`].
//! Timers and retention keep changing the state, so a value counts as wrong only if it differs from the one before the
//! restart while another member still reports that one afterwards.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::report::Report;
use crate::cluster::Signal;
use crate::cluster::observer::NAME_GROUP;
use crate::history::record::{Payload, Role};
use crate::rpc::admin::lead;
use crate::sys::rot::newest_checkpoint;
use crate::workload::actor::{Actor, Step, Stop, require};
use crate::workload::driver::Context;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Servers {
    Names,
    Brokers,
}

fn unrecovered(problem: anyhow::Error) -> Stop {
    Stop::Violation("recovery", format!("{problem:#}"))
}

/// Returns the number of reported values that were the same before and after a restart.
pub(super) async fn restart_all(c: &mut Actor) -> Step<u64> {
    let (context, mut equal) = (Arc::clone(&c.context), 0);
    let cluster = &context.cluster;
    // A broker's restart causes a full report, which would repair the routes of a name server.
    for (servers, nodes, groups) in [
        (Servers::Names, &cluster.names, vec![NAME_GROUP.to_owned()]),
        (Servers::Brokers, &cluster.brokers, cluster.broker_groups.clone()),
    ] {
        let mut before = servers.report(c).await?;
        for (at, (node, _)) in nodes.iter().enumerate() {
            restart(&context, node, &groups).await?;
            let after = servers.report_of(c, at).await?;
            if after.0 != before.0 {
                let later = servers.report_of(c, (at + 1) % nodes.len()).await?;
                if let Some(deviation) = after.deviation(&before, &later) {
                    return Err(Stop::Violation(
                        "checkpoint",
                        format!("after {node} restarted, {deviation}"),
                    ));
                }
            }
            equal += after.0.iter().filter(|(what, value)| before.0.get(*what) == Some(value)).count() as u64;
            before = after;
        }
    }
    Ok(equal)
}

/// Restarts a node so that it replays nothing of what it had applied, and records the digests of its groups.
async fn restart(context: &Context, node: &str, groups: &[String]) -> Step {
    let Context { cluster, observer, recorder, .. } = context;
    let views = observer.all().await;
    cluster.stop(&[node], Signal::TERM).await.map_err(unrecovered)?;
    let checkpoints = groups.iter().map(|group| (group, newest_checkpoint(&cluster.data(node).join(group))));
    let checkpoints = Vec::from_iter(checkpoints);
    cluster.start_uncounted(node, &[]).await.map_err(unrecovered)?;
    for (group, checkpoint) in checkpoints {
        let view = views.iter().find(|view| view.node == node && view.group.group == *group);
        let applied = view.map(|view| view.group.applied_index);
        let checkpoint = checkpoint.map_err(unrecovered)?;
        require!(
            checkpoint >= applied,
            "checkpoint",
            "{node} had applied {applied:?} of {group}, but stopped with a checkpoint at {checkpoint:?}"
        );
    }
    observer.wait_until_healthy(TIMEOUT).await.map_err(unrecovered)?;
    for group in groups {
        let digest = observer.digest(group, TIMEOUT).await.map_err(unrecovered)?;
        recorder.record_event(Role::Harness, Payload::Digest(digest));
    }
    Ok(())
}

impl Servers {
    async fn report(self, c: &mut Actor) -> Step<Report> {
        c.progressed();
        match self {
            Self::Names => Report::of_name_server(c).await,
            Self::Brokers => Report::of_brokers(c).await,
        }
    }

    /// Returns the report of the server with this index. A broker has to lead for that.
    async fn report_of(self, c: &mut Actor, at: usize) -> Step<Report> {
        c.reconnect();
        match self {
            Self::Names => c.use_name_server(at),
            Self::Brokers => {
                let (cluster, members) = (&c.context.cluster, c.context.members());
                for group in &cluster.broker_groups {
                    let end = Instant::now() + TIMEOUT;
                    let led = lead(&cluster.connectors.admin, &members, group, &members[at], end).await;
                    led.map_err(|problem| unrecovered(problem.context(format!("transfer of {group}"))))?;
                }
            }
        }
        self.report(c).await
    }
}
