//! Transaction steps: begin through the leader, assert that a node unable to end them rejects the request,
//! then end them. They use a separate topic, which is verified here instead of by the final scans.

use std::time::{Duration, Instant};

use mq_protocol::v2;

use super::client::{Client, Outcome, QUEUES, Shared};
use super::runner::{POLL_INTERVAL, Runner, StepError, StepResult};
use crate::body;
use crate::cluster::Cluster;
use crate::history::record::{End as EndTransaction, Hold, Kind, Payload};
use crate::rpc::admin::QueueReader;
use crate::rpc::pending::VisibleAt;
use crate::rpc::{Outgoing, Session, Target};
use crate::setup;

const TOPIC: &str = "jepsen-script-t";
/// Timeout of a `hold` or `end` step.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// An open transaction.
#[derive(Debug, Clone)]
pub struct OpenTransaction {
    mid: String,
    transaction_id: String,
}

/// Creates the transaction topic.
pub(super) async fn set_up(cluster: &Cluster) -> anyhow::Result<()> {
    setup::typed_topic_and_groups(cluster, TOPIC, (QUEUES, v2::MessageType::Transaction), &[]).await
}

fn target(shared: &Shared) -> Target {
    Target { topic: TOPIC.into(), ..shared.target.clone() }
}

impl Client {
    /// Begins a transaction.
    async fn hold(&mut self, node: &str) -> (Outcome, Option<OpenTransaction>) {
        let mid = self.next_mid();
        let op = Payload::Hold(Hold { mid: mid.clone(), due_ms: None });
        let process = self.begin(op.clone(), node);
        let sent = match self.session_for(node, &target(&self.shared)).await {
            Ok(session) => {
                let message = Outgoing::new(&mid, body::encode(&mid, 100));
                let message = Outgoing { visible_at: Some(VisibleAt::End), ..message };
                session.send(&message).await.map(|receipt| receipt.handle)
            }
            Err(error) => Err(error),
        };
        match sent {
            Ok(transaction_id) => {
                self.shared.recorder.record(process, Kind::Ok, op, vec![node.to_owned()], None);
                (Outcome::Ok, Some(OpenTransaction { mid, transaction_id }))
            }
            Err(error) => (self.record_failure(process, op, node, error), None),
        }
    }

    /// Commits or rolls back a transaction.
    pub(super) async fn end(&mut self, node: &str, transaction: &OpenTransaction, commit: bool) -> Outcome {
        let op = Payload::End(EndTransaction { mid: transaction.mid.clone(), commit });
        let process = self.begin(op.clone(), node);
        let session: Result<&mut Session, _> = self.session_for(node, &target(&self.shared)).await;
        let ended = match session {
            Ok(session) => session.end(&transaction.mid, &transaction.transaction_id, commit).await,
            Err(error) => Err(error),
        };
        match ended {
            Ok(()) => {
                self.shared.recorder.record(process, Kind::Ok, op, vec![node.to_owned()], None);
                Outcome::Ok
            }
            Err(error) => self.record_failure(process, op, node, error),
        }
    }
}

impl Runner {
    pub(super) async fn hold(&mut self, count: usize) -> StepResult {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        while self.transactions.len() < count {
            if Instant::now() > end {
                let text = format!(
                    "{} of {count} half messages acknowledged within {STEP_TIMEOUT:?}",
                    self.transactions.len()
                );
                return Err(StepError::Violation("unavailable", text));
            }
            let node = self.await_any_leader().await?;
            self.transactions.extend(client.hold(&node).await.1);
        }
        Ok(())
    }

    /// Rolls back `count` transactions. The first resolution wins, so if a rejected commit took effect, the
    /// rollback fails and the message is visible.
    pub(super) async fn end(&mut self, count: usize) -> StepResult {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        for _ in 0..count {
            let transaction =
                self.transactions.pop().ok_or_else(|| StepError::Unmet("no transaction to end".into()))?;
            loop {
                let node = self.await_any_leader().await?;
                match client.end(&node, &transaction, false).await {
                    Outcome::Ok => break,
                    Outcome::Rejected if self.has_visible_message(&node).await? => {
                        let text =
                            format!("{} was committed although no commit was acknowledged", transaction.mid);
                        return Err(StepError::Violation("served-cut-off", text));
                    }
                    _ if Instant::now() > end => {
                        let text = format!("a rollback did not succeed within {STEP_TIMEOUT:?}");
                        return Err(StepError::Violation("unavailable", text));
                    }
                    _ => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        }
        let node = self.await_any_leader().await?;
        match self.has_visible_message(&node).await? {
            true => Err(StepError::Violation(
                "served-cut-off",
                "a transaction committed without an acknowledged commit".into(),
            )),
            false => Ok(()),
        }
    }

    /// Returns whether the topic has a visible message.
    async fn has_visible_message(&self, node: &str) -> StepResult<bool> {
        let member = self.plan.members.iter().find(|member| member.node == node);
        let member = member.ok_or_else(|| StepError::Unmet(format!("{node} is not a member")))?;
        let mut reader = QueueReader::new(&member.api, &target(&self.shared));
        for queue in 0..QUEUES {
            let bounds = reader.bounds(queue, false).await;
            let bounds = bounds
                .map_err(|error| StepError::Unmet(format!("failed to query offsets on {node}: {error:?}")))?;
            if bounds.max > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
