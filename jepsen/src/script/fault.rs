//! Script steps that inject machine, disk and process faults.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::Rng;
use rand::seq::SliceRandom;

use super::client::Client;
use super::runner::{POLL_INTERVAL, RECOVERY_TIMEOUT, Runner, StepError, StepResult};
use super::step::Step;
use crate::cluster::{Joining, Machines, Signal};
use crate::setup;
use crate::sys::rot;
use crate::sys::trace::{SyncFault, Trace};
use crate::workload::log::Member;

/// Free space left by `fill`. At the default disk size, usage is then above the watermark for rejecting
/// sends.
pub(super) const LEFT_MIB: u64 = 24;
/// Maximum delay between two machines of a `reboot`.
const REBOOT_PAUSE: Duration = Duration::from_millis(300);
/// Maximum time between a broker's syncs under load.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

impl Runner {
    pub(super) async fn fault(&mut self, step: &Step) -> StepResult {
        let cluster = Arc::clone(&self.cluster);
        let machines = cluster.machines()?;
        let (disk, site) = (
            |node: &str| machines.disk(&self.broker(node)?),
            |node: &str| Machines::site(&self.broker(node)?),
        );
        match step {
            Step::Partition { a, b } => machines.switch().partition(site(a)?, site(b)?)?,
            Step::Connect { a, b } => machines.switch().connect(site(a)?, site(b)?)?,
            Step::Isolate { node } => machines.switch().isolate(site(node)?)?,
            Step::Heal => machines.switch().heal_all()?,
            Step::Freeze { node } => disk(node)?.freeze()?,
            Step::Thaw { node } => disk(node)?.thaw()?,
            Step::Fill { nodes } => {
                for node in self.brokers(nodes)? {
                    machines.disk(&node)?.fill(LEFT_MIB)?;
                }
            }
            Step::Empty { nodes } => {
                for node in self.brokers(nodes)? {
                    machines.disk(&node)?.remove_ballast()?;
                }
            }
            Step::Die { node } => disk(node)?.shut_down()?,
            Step::BadSync { node } => self.bad_sync(&self.broker(node)?).await?,
            Step::LoseSyncs { node } => self.lose_syncs(&self.broker(node)?).await?,
            Step::RepairDisk { node } => self.repair_disk(&self.broker(node)?).await?,
            Step::Wipe { node } => disk(node)?.wipe()?,
            Step::Restart { node } => {
                let node = self.broker(node)?;
                self.cluster.signal(&node, Signal::KILL);
                self.cluster.wait_for_exit(&node).await?;
                self.cluster.start(&node).await?;
            }
            Step::SlowSync { nodes } => self.slow_sync(&self.brokers(nodes)?).await?,
            Step::Reboot { nodes } => self.reboot(&self.brokers(nodes)?).await?,
            Step::Rot { node, part } => {
                let node = self.broker(node)?;
                let group = machines.disk(&node)?.dir().join(setup::BROKER_GROUP);
                let location = rot::flip(&group, *part, &mut self.random)?;
                self.record_fault("file", &node, "probe", Some(true), location);
            }
            Step::Power { nodes, torn } => self.cut_power(&self.brokers(nodes)?, *torn).await?,
            Step::Kill { nodes } => {
                for node in self.brokers(nodes)? {
                    if let Some(view) = self.view(&node).await {
                        self.ends.insert(node.clone(), view.group.log_end);
                    }
                    self.cluster.kill(&node).await?;
                    self.down.insert(node);
                }
            }
            Step::Pause { nodes } => {
                let nodes = self.brokers(nodes)?;
                self.cluster.pause(&nodes.iter().map(String::as_str).collect::<Vec<_>>()).await?;
            }
            Step::Resume { nodes } => {
                for node in self.brokers(nodes)? {
                    self.cluster.signal(&node, Signal::CONT);
                }
            }
            Step::Start { nodes } => self.start(&self.brokers(nodes)?).await?,
            change => return self.change_members(change).await,
        }
        Ok(())
    }

    async fn change_members(&mut self, step: &Step) -> StepResult {
        match step {
            Step::Join { node } => self.join(node).await?,
            Step::Remove { node } => {
                let node = self.broker(node)?;
                self.admin_with_retry(&[
                    "removeMember",
                    "--brokerName",
                    setup::BROKER_GROUP,
                    "--member",
                    &node,
                ])
                .await?;
            }
            Step::Replace { node } => {
                let node = self.broker(node)?;
                self.cluster.replace(&node).await?;
                self.down.remove(&node);
            }
            other => return Err(anyhow::anyhow!("{other:?} is not a fault step").into()),
        }
        Ok(())
    }

    /// Returns the nodes on the machine of `member`.
    fn machine(&self, member: &str) -> Vec<String> {
        self.cluster.machine(member).into_iter().map(str::to_owned).collect()
    }

    /// Cuts power to the machines of `brokers`.
    pub(super) async fn cut_power(&mut self, brokers: &[String], torn: bool) -> anyhow::Result<()> {
        let nodes: Vec<String> = brokers.iter().flat_map(|broker| self.machine(broker)).collect();
        let names: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let torn = torn.then_some(&mut self.random);
        let cuts = self.cluster.power_cut(&names, torn).await?;
        let text: Vec<_> = cuts.iter().map(ToString::to_string).collect();
        let took_effect = cuts.iter().any(|cut| cut.lost > 0);
        // The traced processes have exited.
        self.traces.clear();
        self.record_fault("power", &brokers.join(" "), "probe", Some(took_effect), text.join("; "));
        self.down.extend(nodes);
        Ok(())
    }

    pub(super) async fn start(&mut self, brokers: &[String]) -> StepResult {
        let mut order = brokers.to_vec();
        order.shuffle(&mut self.random);
        let nodes: Vec<String> = order.iter().flat_map(|broker| self.machine(broker)).collect();
        for node in nodes {
            self.cluster.start(&node).await?;
            self.down.remove(&node);
        }
        Ok(())
    }

    pub(super) async fn bad_sync(&self, node: &str) -> StepResult {
        let process = self.cluster.process(node).with_context(|| format!("{node} is not running"))?;
        let trace = Trace::attach(process.pid, SyncFault::Fail).await?;
        // Something must be written for a sync to fail.
        let mut client = Client::new(&self.shared);
        for (node, _) in self.cluster.brokers.iter().cycle().take(12) {
            client.send(node, false).await;
            if trace.has_injected() {
                break;
            }
        }
        let took_effect = trace.has_injected();
        trace.detach().await?;
        self.record_fault("sync-error", node, "probe", Some(took_effect), String::new());
        if took_effect { Ok(()) } else { Err(StepError::Unmet(format!("no sync of {node} failed"))) }
    }

    /// Starts losing the syncs of `node`, and waits until the background load triggers one.
    async fn lose_syncs(&mut self, node: &str) -> StepResult {
        let process = self.cluster.process(node).with_context(|| format!("{node} is not running"))?;
        let trace = Trace::attach(process.pid, SyncFault::Lose).await?;
        let end = Instant::now() + SYNC_TIMEOUT;
        while !trace.has_injected() && Instant::now() < end {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let took_effect = trace.has_injected();
        self.record_fault("sync-error", node, "probe", Some(took_effect), String::new());
        self.traces.push(trace);
        if took_effect {
            Ok(())
        } else {
            Err(StepError::Unmet(format!("no sync of {node} failed within {SYNC_TIMEOUT:?}")))
        }
    }

    /// Retries an `mqadmin` command, which is rejected while an earlier membership change is in progress.
    async fn admin_with_retry(&self, arguments: &[&str]) -> StepResult {
        let end = Instant::now() + RECOVERY_TIMEOUT;
        while let Err(problem) = self.cluster.mqadmin(arguments).await {
            if Instant::now() > end {
                return Err(StepError::Violation("unavailable", format!("{problem:#}")));
            }
            tokio::time::sleep(POLL_INTERVAL * 5).await;
        }
        Ok(())
    }

    async fn join(&mut self, node: &str) -> StepResult {
        let Joining { client, api, raft } = self.cluster.start_joining(node).await?;
        let group = ["--brokerName", setup::BROKER_GROUP];
        let add = ["addMember", group[0], group[1], "--node", node, "--raftAddr", &raft];
        self.admin_with_retry(&add).await?;
        self.admin_with_retry(&["promoteMember", group[0], group[1], "--member", node]).await?;
        self.plan.members.push(Member { node: node.to_owned(), client, api: api.clone() });
        self.joined.push((node.to_owned(), api));
        Ok(())
    }

    async fn slow_sync(&mut self, brokers: &[String]) -> anyhow::Result<()> {
        for broker in brokers {
            let process = self.cluster.process(broker).with_context(|| format!("{broker} is not running"))?;
            self.traces.push(Trace::attach(process.pid, SyncFault::Late).await?);
        }
        Ok(())
    }

    /// Kills and restarts the processes of each machine, one machine at a time in random order.
    async fn reboot(&mut self, brokers: &[String]) -> anyhow::Result<()> {
        let mut order = brokers.to_vec();
        order.shuffle(&mut self.random);
        for broker in order {
            for node in self.machine(&broker) {
                self.cluster.signal(&node, Signal::KILL);
                self.cluster.wait_for_exit(&node).await?;
                self.cluster.start(&node).await?;
                self.down.remove(&node);
            }
            tokio::time::sleep(self.random.random_range(Duration::ZERO..REBOOT_PAUSE)).await;
        }
        Ok(())
    }

    pub(super) async fn repair_disk(&mut self, node: &str) -> StepResult {
        self.cluster.signal(node, Signal::KILL);
        self.cluster.wait_for_exit(node).await?;
        self.down.insert(node.to_owned());
        self.cluster.machines()?.disk(node)?.remount()?;
        Ok(())
    }
}
