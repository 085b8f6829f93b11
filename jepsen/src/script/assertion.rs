//! Script assertions about leaders, acknowledged sends, rejections and process exits.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;

use super::client::{Client, End};
use super::runner::{Done, PAUSE, Play, RECOVERY, Stop};
use super::step::Service;
use crate::setup;
use crate::sys::rot;
use crate::wire_queue::{self, QueueReader};

/// Timeout of a `send`, `receive` or `ack` step.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for retention to purge part of every log under load.
const PURGE_TIMEOUT: Duration = Duration::from_secs(150);
/// Sends that must be rejected start within this window, before an isolated leader notices the partition.
const REJECTED_SEND_WINDOW: Duration = Duration::from_millis(150);
/// Number of requests in a `refused` step.
const REJECTED_REQUESTS: usize = 5;

impl Play {
    pub(super) async fn await_some_leader(&self) -> Done<String> {
        let all: Vec<String> = self.cluster.brokers.iter().map(|(node, _)| node.clone()).collect();
        self.leader_among(&all).await
    }

    pub(super) async fn await_leader(&self, nodes: &[String]) -> Done {
        self.leader_among(nodes).await.map(drop)
    }

    pub(super) async fn leader_among(&self, nodes: &[String]) -> Done<String> {
        let end = Instant::now() + RECOVERY;
        while Instant::now() < end {
            if let Some(view) = self.observer.broker_leader().await
                && nodes.contains(&view.node)
            {
                return Ok(view.node);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(Stop::Broken(
            "recovery",
            format!("no ready leader among {} within {RECOVERY:?}", nodes.join(", ")),
        ))
    }

    pub(super) async fn await_none(&self, time: Duration) -> Done {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if let Some(view) = self.observer.broker_leader().await {
                let text = format!("{} leads term {}, expected no leader", view.node, view.group.term);
                return Err(Stop::Broken("elected", text));
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    pub(super) async fn wait_until_healthy(&self) -> Done {
        let healthy = self.observer.wait_until_healthy(RECOVERY).await;
        healthy.map_err(|problem| Stop::Broken("recovery", format!("{problem:#}")))
    }

    pub(super) async fn await_exit(&mut self, node: &str, code: i32) -> Done {
        let end = Instant::now() + RECOVERY;
        loop {
            match self.cluster.exit_code(node) {
                Some(found) if found == Some(code) => {
                    self.down.insert(node.to_owned());
                    return Ok(());
                }
                Some(found) => {
                    let text = format!("{node} exited with {found:?}, expected {code}");
                    return Err(Stop::Broken("crash", text));
                }
                None if Instant::now() > end => {
                    let text = format!("{node} did not exit with {code} within {RECOVERY:?}");
                    return Err(Stop::Broken("no-exit", text));
                }
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    pub(super) async fn confirmed(&self, within: Duration) -> Done {
        let (mut client, begin) = (Client::new(&self.shared), Instant::now());
        for (node, _) in self.cluster.brokers.iter().cycle() {
            let sent = tokio::time::timeout(Duration::from_secs(4), client.send(node, false)).await;
            if sent == Ok(End::Done) {
                println!("         confirmed after {:.1} s", begin.elapsed().as_secs_f64());
                return Ok(());
            }
            if begin.elapsed() > within {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(Stop::Broken("unavailable", format!("no send was confirmed within {within:?}")))
    }

    pub(super) async fn lead(&self, node: &str) -> Done {
        let member = self.plan.members.iter().find(|member| member.node == node);
        let member = member.with_context(|| format!("{node} is no member"))?;
        let end = Instant::now() + RECOVERY;
        let led = wire_queue::lead(&self.plan.members, setup::BROKER_GROUP, member, end).await;
        led.map(drop)
            .map_err(|problem| Stop::Broken("recovery", format!("{node} does not lead: {problem:#}")))
    }

    pub(super) async fn send(&self, count: u32) -> Done {
        let (mut client, mut confirmed, end) = (Client::new(&self.shared), 0, Instant::now() + STEP_TIMEOUT);
        let mut node = self.await_some_leader().await?;
        while confirmed < count {
            if client.send(&node, false).await == End::Done {
                confirmed += 1;
                continue;
            }
            if Instant::now() > end {
                let text = format!("{confirmed} of {count} sends confirmed within {STEP_TIMEOUT:?}");
                return Err(Stop::Broken("unavailable", text));
            }
            tokio::time::sleep(PAUSE).await;
            node = self.await_some_leader().await?;
        }
        Ok(())
    }

    pub(super) async fn send_refused(&self, count: u32, node: &str) -> Done {
        let sends = (0..count).map(|n| async move {
            // Spread the sends over several log batches.
            tokio::time::sleep(REJECTED_SEND_WINDOW * n / count).await;
            let mut client = Client::new(&self.shared);
            client.send(node, true).await
        });
        let outcomes = join_all(sends).await;
        let confirmed = outcomes.iter().filter(|outcome| **outcome == End::Done).count();
        if confirmed > 0 {
            let text = format!("{node} confirmed {confirmed} of {count} sends without a majority");
            return Err(Stop::Broken("served-cut-off", text));
        }
        Ok(())
    }

    pub(super) async fn receive(&mut self, count: usize) -> Done {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        while self.handed.len() < count {
            if Instant::now() > end {
                let text = format!("{} of {count} messages received within {STEP_TIMEOUT:?}", self.handed.len());
                return Err(Stop::Broken("unavailable", text));
            }
            let node = self.await_some_leader().await?;
            let (_, messages) = client.receive(&node).await;
            self.handed.extend(messages);
        }
        Ok(())
    }

    pub(super) async fn refused(&mut self, service: Service, node: &str) -> Done {
        let requests = (0..REJECTED_REQUESTS).map(|n| self.request_to_reject(service, node, n));
        for outcome in join_all(requests).await {
            match outcome? {
                End::Done => {
                    let text = format!("{node} served {service:?} without a majority");
                    return Err(Stop::Broken("served-cut-off", text));
                }
                End::Silent => {
                    let limit = crate::wire::REQUEST_TIMEOUT;
                    let text = format!("{node} did not respond to {service:?} within {limit:?}");
                    return Err(Stop::Broken("hang", text));
                }
                End::Refused | End::Open => {}
            }
        }
        Ok(())
    }

    pub(super) async fn await_purged(&self, node: &str) -> Done {
        let log_end =
            self.ends.get(node).copied().ok_or_else(|| Stop::Unmet(format!("{node} was not killed")))?;
        let (end, mut start) = (Instant::now() + RECOVERY, 0);
        while Instant::now() < end {
            if let Some(view) = self.observer.broker_leader().await {
                start = view.group.log_start;
                if start > log_end {
                    return Ok(());
                }
            }
            tokio::time::sleep(PAUSE * 5).await;
        }
        Err(Stop::Unmet(format!("leader's log starts at {start} after {RECOVERY:?}, {node}'s ended at {had}")))
    }

    /// Waits until a checkpoint covers the first log segment, so that startup no longer verifies that
    /// segment.
    pub(super) async fn await_sealed(&self, node: &str) -> Done {
        let group = self.cluster.machines()?.disk(node)?.folder().join(setup::BROKER_GROUP);
        let (end, mut beyond) = (Instant::now() + RECOVERY, None);
        while Instant::now() < end {
            if beyond.is_none() && rot::log_files(&group)? > 1 {
                beyond = self.view(node).await.map(|view| view.group.last_index);
            }
            if let (Some(beyond), Some(covered)) = (beyond, rot::newest_checkpoint(&group)?)
                && covered >= beyond
            {
                return Ok(());
            }
            tokio::time::sleep(PAUSE * 5).await;
        }
        Err(Stop::Unmet(format!("no checkpoint of {node} beyond entry {beyond:?} within {RECOVERY:?}")))
    }

    /// Waits until retention has purged part of every log. The final digests verify that the rest is equal.
    pub(super) async fn await_cleaned(&self) -> Done {
        let (end, mut starts) = (Instant::now() + PURGE_TIMEOUT, Vec::new());
        while Instant::now() < end {
            starts = self.observer.brokers().await.iter().map(|view| view.group.log_start).collect();
            if starts.len() == self.cluster.brokers.len() && starts.iter().all(|start| *start > 0) {
                return Ok(());
            }
            tokio::time::sleep(PAUSE * 5).await;
        }
        Err(Stop::Unmet(format!("logs begin at {starts:?} after {PURGE_TIMEOUT:?}")))
    }

    /// Acknowledges `count` stored deliveries, retrying across leader changes.
    pub(super) async fn ack(&mut self, count: usize) -> Done {
        let (mut client, end) = (Client::new(&self.shared), Instant::now() + STEP_TIMEOUT);
        for _ in 0..count {
            let message = self.handed.pop().ok_or_else(|| Stop::Unmet("nothing to ack".into()))?;
            let mut node = self.await_some_leader().await?;
            while client.ack(&node, &message).await != End::Done {
                if Instant::now() > end {
                    return Err(Stop::Broken("unavailable", format!("an ack failed for {STEP_TIMEOUT:?}")));
                }
                tokio::time::sleep(PAUSE).await;
                node = self.await_some_leader().await?;
            }
        }
        Ok(())
    }

    /// Issues the `n`th request that `node` must reject.
    async fn request_to_reject(&self, service: Service, node: &str, n: usize) -> Done<End> {
        let mut client = Client::new(&self.shared);
        Ok(match service {
            Service::Send => match client.send(node, false).await {
                End::Open => {
                    return Err(Stop::Broken("hang", format!("{node} returned an indeterminate send result")));
                }
                outcome => outcome,
            },
            Service::Receive => client.receive(node).await.0,
            Service::Ack => {
                let message = self.handed.get(n).ok_or_else(|| Stop::Unmet("nothing to ack".into()))?;
                client.ack(node, message).await
            }
            Service::End => {
                let held = self.held.get(n).ok_or_else(|| Stop::Unmet("no transaction to end".into()))?;
                client.outcome(node, held, true).await
            }
            Service::Read => self.read(node).await?,
        })
    }

    /// Reads a queue behind a read barrier, which requires a leader with a quorum.
    pub(super) async fn read(&self, node: &str) -> anyhow::Result<End> {
        let found = self.plan.members.iter().find(|member| member.node == node);
        let found = found.with_context(|| format!("{node} is no member"))?;
        Ok(match QueueReader::new(&found.api, &self.shared.target).pull(0, 0, 1, false).await {
            Ok(_) => End::Done,
            Err(miss) => End::of(&miss),
        })
    }
}
