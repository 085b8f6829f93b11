//! Script assertions about leaders, acknowledged sends, rejections and process exits.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;

use super::client::{Client, Outcome};
use super::runner::{POLL_INTERVAL, RECOVERY_TIMEOUT, Runner, StepError, StepResult};
use super::step::Service;
use crate::rpc::admin::{self, QueueReader};
use crate::sys::rot;
use crate::{setup, speed};

/// Timeout of a `send`, `receive` or `ack` step.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for retention to purge part of every log under load.
const PURGE_TIMEOUT: Duration = Duration::from_secs(150);
/// Sends that must be rejected start within this window, before an isolated leader notices the partition.
const REJECTED_SEND_WINDOW: Duration = Duration::from_millis(150);
/// Number of requests in a `rejected` step.
const REJECTED_REQUESTS: usize = 5;

impl Runner {
    pub(super) async fn await_any_leader(&self) -> StepResult<String> {
        let all: Vec<String> = self.cluster.brokers.iter().map(|(node, _)| node.clone()).collect();
        self.leader_among(&all).await
    }

    pub(super) async fn await_leader(&self, nodes: &[String]) -> StepResult {
        self.leader_among(nodes).await.map(drop)
    }

    pub(super) async fn leader_among(&self, nodes: &[String]) -> StepResult<String> {
        let end = Instant::now() + RECOVERY_TIMEOUT;
        while Instant::now() < end {
            if let Some(view) = self.observer.broker_leader().await
                && nodes.contains(&view.node)
            {
                return Ok(view.node);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(StepError::Violation(
            "recovery",
            format!("no ready leader among {} within {RECOVERY_TIMEOUT:?}", nodes.join(", ")),
        ))
    }

    pub(super) async fn assert_no_leader(&self, time: Duration) -> StepResult {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if let Some(view) = self.observer.broker_leader().await {
                let text = format!("{} leads term {}, expected no leader", view.node, view.group.term);
                return Err(StepError::Violation("elected", text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) async fn wait_until_healthy(&self) -> StepResult {
        let healthy = self.observer.wait_until_healthy(RECOVERY_TIMEOUT).await;
        healthy.map_err(|problem| StepError::Violation("recovery", format!("{problem:#}")))
    }

    pub(super) async fn await_exit(&mut self, node: &str, code: i32) -> StepResult {
        let end = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            match self.cluster.exit_code(node) {
                Some(found) if found == Some(code) => {
                    self.down.insert(node.to_owned());
                    return Ok(());
                }
                Some(found) => {
                    let text = format!("{node} exited with {found:?}, expected {code}");
                    return Err(StepError::Violation("crash", text));
                }
                None if Instant::now() > end => {
                    let text = format!("{node} did not exit with {code} within {RECOVERY_TIMEOUT:?}");
                    return Err(StepError::Violation("no-exit", text));
                }
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(super) async fn assert_acknowledged(&self, within: Duration) -> StepResult {
        let within = speed::bound(within);
        let (mut client, begin) = (Client::new(&self.shared), Instant::now());
        for (node, _) in self.cluster.brokers.iter().cycle() {
            let sent = tokio::time::timeout(Duration::from_secs(4), client.send(node, false)).await;
            if sent == Ok(Outcome::Ok) {
                println!("         acknowledged after {:.1} s", begin.elapsed().as_secs_f64());
                return Ok(());
            }
            if begin.elapsed() > within {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(StepError::Violation("unavailable", format!("no send was acknowledged within {within:?}")))
    }

    pub(super) async fn lead(&self, node: &str) -> StepResult {
        let member = self.plan.members.iter().find(|member| member.node == node);
        let member = member.with_context(|| format!("{node} is not a member"))?;
        let end = Instant::now() + RECOVERY_TIMEOUT;
        let led =
            admin::lead(&self.cluster.connectors.admin, &self.plan.members, setup::BROKER_GROUP, member, end)
                .await;
        led.map(drop).map_err(|problem| {
            StepError::Violation("recovery", format!("{node} did not become leader: {problem:#}"))
        })
    }

    pub(super) async fn send(&self, count: u32) -> StepResult {
        let (mut client, mut acknowledged, end) =
            (Client::new(&self.shared), 0, Instant::now() + STEP_TIMEOUT);
        let mut node = self.await_any_leader().await?;
        while acknowledged < count {
            if client.send(&node, false).await == Outcome::Ok {
                acknowledged += 1;
                continue;
            }
            if Instant::now() > end {
                let text = format!("{acknowledged} of {count} sends acknowledged within {STEP_TIMEOUT:?}");
                return Err(StepError::Violation("unavailable", text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            node = self.await_any_leader().await?;
        }
        Ok(())
    }

    pub(super) async fn assert_sends_rejected(&self, count: u32, node: &str) -> StepResult {
        let sends = (0..count).map(|n| async move {
            // Spread the sends over several log batches.
            tokio::time::sleep(REJECTED_SEND_WINDOW * n / count).await;
            let mut client = Client::new(&self.shared);
            client.send(node, true).await
        });
        let outcomes = join_all(sends).await;
        let acknowledged = outcomes.iter().filter(|outcome| **outcome == Outcome::Ok).count();
        if acknowledged > 0 {
            let text = format!("{node} acknowledged {acknowledged} of {count} sends without a quorum");
            return Err(StepError::Violation("served-cut-off", text));
        }
        Ok(())
    }

    pub(super) async fn receive(&mut self, count: usize) -> StepResult {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        while self.deliveries.len() < count {
            if Instant::now() > end {
                let text =
                    format!("{} of {count} messages received within {STEP_TIMEOUT:?}", self.deliveries.len());
                return Err(StepError::Violation("unavailable", text));
            }
            let node = self.await_any_leader().await?;
            let (_, messages) = client.receive(&node).await;
            self.deliveries.extend(messages);
        }
        Ok(())
    }

    pub(super) async fn assert_rejected(&mut self, service: Service, node: &str) -> StepResult {
        let requests = (0..REJECTED_REQUESTS).map(|n| self.request_to_reject(service, node, n));
        for outcome in join_all(requests).await {
            match outcome? {
                Outcome::Ok => {
                    let text = format!("{node} served {service:?} without a quorum");
                    return Err(StepError::Violation("served-cut-off", text));
                }
                Outcome::NoResponse => {
                    let limit = crate::rpc::REQUEST_TIMEOUT;
                    let text = format!("{node} did not respond to {service:?} within {limit:?}");
                    return Err(StepError::Violation("hang", text));
                }
                Outcome::Rejected | Outcome::Indeterminate => {}
            }
        }
        Ok(())
    }

    pub(super) async fn await_purged(&self, node: &str) -> StepResult {
        let log_end =
            self.ends.get(node).copied().ok_or_else(|| StepError::Unmet(format!("{node} was not killed")))?;
        let (end, mut start) = (Instant::now() + RECOVERY_TIMEOUT, 0);
        while Instant::now() < end {
            if let Some(view) = self.observer.broker_leader().await {
                start = view.group.log_start;
                if start > log_end {
                    return Ok(());
                }
            }
            tokio::time::sleep(POLL_INTERVAL * 5).await;
        }
        Err(StepError::Unmet(format!(
            "leader's log starts at {start} after {RECOVERY_TIMEOUT:?}, {node}'s ended at {log_end}"
        )))
    }

    /// Waits until a checkpoint covers the first log segment, so that startup no longer verifies that
    /// segment.
    pub(super) async fn await_sealed(&self, node: &str) -> StepResult {
        let group = self.cluster.machines()?.disk(node)?.dir().join(setup::BROKER_GROUP);
        let (end, mut beyond) = (Instant::now() + RECOVERY_TIMEOUT, None);
        while Instant::now() < end {
            if beyond.is_none() && rot::log_files(&group)? > 1 {
                beyond = self.view(node).await.map(|view| view.group.last_index);
            }
            if let (Some(beyond), Some(covered)) = (beyond, rot::newest_checkpoint(&group)?)
                && covered >= beyond
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL * 5).await;
        }
        Err(StepError::Unmet(format!(
            "no checkpoint of {node} beyond entry {beyond:?} within {RECOVERY_TIMEOUT:?}"
        )))
    }

    /// Waits until retention has purged part of every log. The final digests verify that the rest is equal.
    pub(super) async fn await_cleaned(&self) -> StepResult {
        let (end, mut starts) = (Instant::now() + PURGE_TIMEOUT, Vec::new());
        while Instant::now() < end {
            starts = self.observer.brokers().await.iter().map(|view| view.group.log_start).collect();
            if starts.len() == self.cluster.brokers.len() && starts.iter().all(|start| *start > 0) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL * 5).await;
        }
        Err(StepError::Unmet(format!("logs begin at {starts:?} after {PURGE_TIMEOUT:?}")))
    }

    /// Acknowledges `count` stored deliveries, retrying across leader changes.
    pub(super) async fn ack(&mut self, count: usize) -> StepResult {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        for _ in 0..count {
            let message = self.deliveries.pop().ok_or_else(|| StepError::Unmet("nothing to ack".into()))?;
            let mut node = self.await_any_leader().await?;
            while client.ack(&node, &message).await != Outcome::Ok {
                if Instant::now() > end {
                    return Err(StepError::Violation(
                        "unavailable",
                        format!("an ack failed for {STEP_TIMEOUT:?}"),
                    ));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                node = self.await_any_leader().await?;
            }
        }
        Ok(())
    }

    /// Issues the `n`th request that `node` must reject.
    async fn request_to_reject(&self, service: Service, node: &str, n: usize) -> StepResult<Outcome> {
        let mut client = Client::new(&self.shared);
        let definite = |request: &str, outcome| match outcome {
            Outcome::Indeterminate => Err(StepError::Violation(
                "hang",
                format!("{node} returned an indeterminate {request} result"),
            )),
            outcome => Ok(outcome),
        };
        Ok(match service {
            Service::Send => definite("send", client.send(node, false).await)?,
            Service::Receive => definite("receive", client.receive(node).await.0)?,
            Service::Ack => {
                let message =
                    self.deliveries.get(n).ok_or_else(|| StepError::Unmet("nothing to ack".into()))?;
                client.ack(node, message).await
            }
            Service::End => {
                let transaction = self
                    .transactions
                    .get(n)
                    .ok_or_else(|| StepError::Unmet("no transaction to end".into()))?;
                client.end(node, transaction, true).await
            }
            Service::Read => self.read(node).await?,
        })
    }

    /// Reads a queue behind a read barrier, which requires a leader with a quorum.
    pub(super) async fn read(&self, node: &str) -> anyhow::Result<Outcome> {
        let found = self.plan.members.iter().find(|member| member.node == node);
        let found = found.with_context(|| format!("{node} is not a member"))?;
        Ok(match QueueReader::new(&found.api, &self.shared.target).pull(0, 0, 1, false).await {
            Ok(_) => Outcome::Ok,
            Err(error) => Outcome::from_error(&error),
        })
    }
}
