//! Transaction steps: begin through the leader, assert that a node unable to end them rejects the request,
//! then end them. They use a separate topic, which is verified here instead of by the final scans.

use std::time::{Duration, Instant};

use mq_protocol::v2;

use super::client::{Client, End, QUEUES};
use super::runner::{Done, PAUSE, Play, Stop};
use crate::body;
use crate::cluster::Cluster;
use crate::history::record::{End as Resolved, Hold, Kind, Operation};
use crate::setup;
use crate::wire::{Session, Target};
use crate::wire_held::Until;
use crate::wire_queue::QueueReader;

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

fn target() -> Target {
    Target { topic: TOPIC.into(), broker_group: setup::BROKER_GROUP.into() }
}

impl Client {
    /// Begins a transaction.
    async fn hold(&mut self, node: &str) -> (End, Option<OpenTransaction>) {
        let mid = self.next_mid();
        let call = Operation::Hold(Hold { mid: mid.clone(), due_ms: None });
        let process = self.begin(call.clone(), node);
        let held = match self.session_of(node, &target()).await {
            Ok(session) => session.hold(&mid, body::encode(&mid, 100), Until::End).await,
            Err(miss) => Err(miss),
        };
        match held {
            Ok(transaction_id) => {
                self.shared.recorder.record(process, Kind::Ok, call, vec![node.to_owned()], None);
                (End::Done, Some(OpenTransaction { mid, transaction_id }))
            }
            Err(miss) => (self.missed(process, call, node, miss), None),
        }
    }

    /// Commits or rolls back a transaction.
    pub(super) async fn end(&mut self, node: &str, held: &OpenTransaction, commit: bool) -> End {
        let call = Operation::End(Resolved { mid: held.mid.clone(), commit });
        let process = self.begin(call.clone(), node);
        let session: Result<&mut Session, _> = self.session_of(node, &target()).await;
        let ended = match session {
            Ok(session) => session.end(&held.mid, &held.transaction_id, commit).await,
            Err(miss) => Err(miss),
        };
        match ended {
            Ok(()) => {
                self.shared.recorder.record(process, Kind::Ok, call, vec![node.to_owned()], None);
                End::Done
            }
            Err(miss) => self.missed(process, call, node, miss),
        }
    }
}

impl Play {
    pub(super) async fn hold(&mut self, count: usize) -> Done {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        while self.held.len() < count {
            if Instant::now() > end {
                let text =
                    format!("{} of {count} half messages confirmed within {STEP_TIMEOUT:?}", self.held.len());
                return Err(Stop::Broken("unavailable", text));
            }
            let node = self.await_some_leader().await?;
            self.held.extend(client.hold(&node).await.1);
        }
        Ok(())
    }

    /// Rolls back `count` transactions. The first resolution wins, so if a rejected commit took effect, the
    /// rollback fails and the message is visible.
    pub(super) async fn end(&mut self, count: usize) -> Done {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        for _ in 0..count {
            let held = self.held.pop().ok_or_else(|| Stop::Unmet("no transaction to end".into()))?;
            loop {
                let node = self.await_some_leader().await?;
                match client.end(&node, &held, false).await {
                    End::Done => break,
                    End::Refused if self.has_visible_message(&node).await? => {
                        let text = format!("{} was committed although no commit was acknowledged", held.mid);
                        return Err(Stop::Broken("served-cut-off", text));
                    }
                    _ if Instant::now() > end => {
                        let text = format!("a rollback was not confirmed for {STEP_TIMEOUT:?}");
                        return Err(Stop::Broken("unavailable", text));
                    }
                    _ => tokio::time::sleep(PAUSE).await,
                }
            }
        }
        let node = self.await_some_leader().await?;
        match self.has_visible_message(&node).await? {
            true => Err(Stop::Broken("served-cut-off", "a transaction committed without an acknowledged commit".into())),
            false => Ok(()),
        }
    }

    /// Returns whether the topic has a visible message.
    async fn has_visible_message(&self, node: &str) -> Done<bool> {
        let member = self.plan.members.iter().find(|member| member.node == node);
        let member = member.ok_or_else(|| Stop::Unmet(format!("{node} is no member")))?;
        let mut reader = QueueReader::new(&member.api, &target());
        for queue in 0..QUEUES {
            let bounds = reader.bounds(queue, false).await;
            let bounds =
                bounds.map_err(|miss| Stop::Unmet(format!("failed to query offsets on {node}: {miss:?}")))?;
            if bounds.max > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
