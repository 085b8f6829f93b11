//! Operator actions, carried out under load as the manual describes them. One that fails is the anomaly `action`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand_chacha::ChaCha8Rng;

use super::{Nemesis, RECOVERY_TIMEOUT};
use crate::cluster::observer::NAME_GROUP;
use crate::cluster::{Machines, Signal};
use crate::history::record::{Fault, Payload, Role};
use crate::workload::driver::QUEUES;

/// Longer than two checkpoints, after which a log can be purged past the absent member.
const OUTAGE: Duration = Duration::from_secs(12);
/// The time whose writes a restore or forced recovery loses.
const LOST: Duration = Duration::from_millis(1_500);
/// Time for clients and the monitor to process the last responses of killed nodes.
const SETTLE: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Something that an operator does to a running cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
#[non_exhaustive]
pub enum Action {
    /// Restart the brokers or the name servers one by one
    Restart,
    /// Stop all brokers, all name servers or both at once, and start them from their final checkpoints
    Reboot,
    /// Block the name servers' ports until they have marked the broker groups as lost
    Firewall,
    /// Reset the connections between the nodes, as the restart of a proxy does
    Disconnect,
    /// Shut a machine down for 12 s, and kill a leader as it returns
    Outage,
    /// Shut two machines down for 12 s, which leaves the clients on a node without a quorum
    Minority,
    /// Add queues to the topic of the queue workload, or take them out of use
    Resize,
    /// Drain and retire the last broker group, then return it to service
    Retire,
    /// Take a backup, destroy the cluster and restore it
    Restore,
    /// Destroy two machines and force a recovery on the third
    Recover,
    /// Restart the nodes one by one with the binaries of --upgrade-to; the next time, raise the feature level
    Upgrade,
}

impl Action {
    /// Returns the name used on the command line and in the history.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns whether it deletes acknowledged messages.
    pub(crate) fn is_destructive(self) -> bool {
        matches!(self, Self::Retire | Self::Restore | Self::Recover)
    }

    /// Returns whether it can keep a node from responding to the others without closing its clients' connections.
    pub(super) fn is_silent(self) -> bool {
        self == Self::Disconnect
    }

    /// Returns how often a run must carry it out.
    pub(super) fn required(self) -> usize {
        if matches!(self, Self::Reboot | Self::Resize | Self::Upgrade) { 2 } else { 1 }
    }
}

impl Nemesis {
    /// Carries out an action for the `turn`-th time, counted from 0.
    pub(super) async fn act(&self, action: Action, turn: usize, random: &mut ChaCha8Rng) {
        self.record_action(action, "start", None);
        let done = async {
            self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await?;
            match action {
                Action::Restart => {
                    let nodes = if random.random_bool(0.7) {
                        self.cluster.voters()
                    } else {
                        self.cluster.members(NAME_GROUP)
                    };
                    self.roll(nodes, &[], random).await
                }
                Action::Outage => self.outage(random).await,
                Action::Minority => self.minority(random).await,
                Action::Reboot => self.reboot(turn).await,
                Action::Firewall => self.firewall(random).await,
                Action::Disconnect => self.disconnect(random).await,
                Action::Resize => {
                    let queues = if turn.is_multiple_of(2) { QUEUES + 2 + turn as u32 } else { QUEUES };
                    self.retry_mqadmin(&[
                        "topic",
                        "create",
                        "--topic",
                        "jepsen-queue",
                        "--queues",
                        &queues.to_string(),
                    ])
                    .await
                }
                Action::Retire => self.retire().await,
                Action::Restore | Action::Recover => self.rewind(action, turn, random).await,
                Action::Upgrade => self.upgrade(turn, random).await,
            }
        };
        let result = done.await;
        self.record_action(action, "probe", Some(result.is_ok()));
        self.record_action(action, "stop", None);
        if let Err(problem) = result {
            self.give_up("action", &format!("{}: {problem:#}", action.name()));
        }
    }

    fn record_action(&self, action: Action, step: &str, took_effect: Option<bool>) {
        let (class, target, detail) = (action.name(), "operator".to_owned(), String::new());
        let fault = Fault { class, target, node: "all".into(), step: step.into(), took_effect, detail };
        self.recorder.record_event(Role::Nemesis, Payload::Fault(fault));
    }

    /// Repeats an `mqadmin` command until it succeeds.
    async fn retry_mqadmin(&self, command: &[&str]) -> anyhow::Result<()> {
        let end = Instant::now() + COMMAND_TIMEOUT;
        while let Err(problem) = self.cluster.mqadmin(command).await {
            ensure!(Instant::now() < end, problem);
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        Ok(())
    }

    async fn roll(
        &self,
        mut nodes: Vec<&str>,
        options: &[&str],
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        nodes.shuffle(random);
        for node in nodes {
            self.cluster.stop(&[node], Signal::TERM).await?;
            self.cluster.start_with(node, options).await?;
            self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn reboot(&self, turn: usize) -> anyhow::Result<()> {
        // Most runs have two turns, and the nodes have more state to lose in the second.
        let prefix = ["b", "", "n", ""][turn % 4];
        let nodes = Vec::from_iter(self.cluster.nodes().filter(|node| node.starts_with(prefix)));
        self.cluster.stop(&nodes, Signal::TERM).await?;
        self.restart(&nodes).await?;
        self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await
    }

    async fn firewall(&self, random: &mut ChaCha8Rng) -> anyhow::Result<()> {
        let switch = self.cluster.machines()?.switch();
        self.observer.wait_until_lost(false, RECOVERY_TIMEOUT).await?;
        switch.filter_output(Some(&format!("tcp dport {} drop", ports(&self.cluster.names))))?;
        // A new leader of the name servers has never heard from the groups.
        self.offer_leadership(
            NAME_GROUP,
            self.cluster.members(NAME_GROUP).choose(random).context("no name server")?,
        )
        .await;
        let lost = self.observer.wait_until_lost(true, RECOVERY_TIMEOUT).await;
        switch.filter_output(None).and(lost)?;
        self.observer.wait_until_lost(false, RECOVERY_TIMEOUT).await
    }

    async fn disconnect(&self, random: &mut ChaCha8Rng) -> anyhow::Result<()> {
        let switch = self.cluster.machines()?.switch();
        // Either Raft's connections too, or only those of forwarded requests, as their responses leave.
        let responses =
            format!("tcp sport {}", ports(&[&self.cluster.brokers[..], &self.cluster.names].concat()));
        for selection in [&responses, "", &responses, &responses] {
            switch
                .filter_output(Some(&format!("{selection} tcp flags & psh == psh reject with tcp reset")))?;
            tokio::time::sleep(Duration::from_millis(100)).await;
            switch.filter_output(None)?;
            tokio::time::sleep(Duration::from_millis(random.random_range(300..900))).await;
        }
        self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await
    }

    async fn outage(&self, random: &mut ChaCha8Rng) -> anyhow::Result<()> {
        let nodes = self.cluster.machine(self.cluster.voters().choose(random).context("no member")?);
        self.cluster.stop(&nodes, Signal::TERM).await?;
        tokio::time::sleep(OUTAGE).await;
        self.restart(&nodes).await?;
        tokio::time::sleep(Duration::from_millis(random.random_range(0..500))).await;
        if let Some(leader) = self.observer.broker_leader().await {
            self.cluster.kill(&leader.node).await?;
            tokio::time::sleep(LOST).await;
            self.restart(&[&leader.node]).await?;
        }
        self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await
    }

    async fn minority(&self, random: &mut ChaCha8Rng) -> anyhow::Result<()> {
        let survivors = self.cluster.machine(self.cluster.voters().choose(random).context("no member")?);
        let nodes = Vec::from_iter(self.cluster.nodes().filter(|node| !survivors.contains(node)));
        self.cluster.stop(&nodes, Signal::TERM).await?;
        tokio::time::sleep(OUTAGE).await;
        self.restart(&nodes).await?;
        self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await
    }

    async fn upgrade(&self, turn: usize, random: &mut ChaCha8Rng) -> anyhow::Result<()> {
        let bin = self.extras.upgrade_to.as_ref().context("no new binaries")?;
        if turn > 0 {
            return self.retry_mqadmin(&["feature-level", "raise"]).await;
        }
        self.roll(self.cluster.nodes().collect(), &["--bin", &bin.display().to_string()], random).await?;
        self.cluster.bin.lock().clone_from(bin);
        Ok(())
    }

    async fn retire(&self) -> anyhow::Result<()> {
        let group = self.cluster.broker_groups.last().context("no broker group")?;
        self.retry_mqadmin(&["broker-group", "drain", group, "--within", "50s"]).await?;
        self.retry_mqadmin(&["broker-group", "retire", group]).await?;
        // Consumers must notice the end of the topic, or they would carry their offsets into its successor.
        tokio::time::sleep(2 * SETTLE).await;
        for topic in &self.topics {
            crate::setup::topic_and_groups(&self.cluster, topic, QUEUES, &[]).await?;
        }
        Ok(())
    }

    /// Loses the latest writes, rebuilds the cluster on one machine, and adds the others again.
    async fn rewind(&self, action: Action, turn: usize, random: &mut ChaCha8Rng) -> anyhow::Result<()> {
        let (cluster, switch) = (&*self.cluster, self.cluster.machines()?.switch());
        let (nodes, mut members) = (Vec::from_iter(cluster.nodes()), Vec::new());
        for group in cluster.broker_groups.iter().map(String::as_str).chain([NAME_GROUP]) {
            members.extend(self.observer.wait_for_leader(group, RECOVERY_TIMEOUT).await?.group.members);
        }
        let survivors = cluster.machine(nodes.choose(random).context("no node")?);
        let backup = cluster.dir().join(format!("backup-{turn}")).display().to_string();
        let _held = cluster.timeline.hold_clients().await;
        cluster.timeline.begin_loss();
        if action == Action::Restore {
            self.retry_mqadmin(&["backup", "--to", &backup]).await?;
        } else {
            self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await?;
            switch.isolate(Machines::site(survivors[0])?)?;
        }
        tokio::time::sleep(LOST).await;
        self.cluster.stop(&nodes, Signal::KILL).await?;
        switch.heal_all()?;
        tokio::time::sleep(SETTLE).await;
        for node in nodes.iter().filter(|node| action == Action::Restore || !survivors.contains(node)) {
            cluster.wipe(node)?;
        }
        let command: &[&str] = if action == Action::Restore {
            &["restore", "--from", &backup]
        } else {
            &["force-recover", "--yes"]
        };
        for node in &survivors {
            cluster.run_offline(node, command).await?;
        }
        self.record_action(action, "rewind", None);
        self.member_ids.lock().clear();
        cluster.timeline.end_loss();
        self.restart(&survivors).await?;
        for node in nodes.iter().filter(|node| !survivors.contains(node)) {
            let address =
                &members.iter().find(|member| member.node == *node).context("not a member")?.raft_address;
            cluster.start_wiped(node).await?;
            let mut command = vec!["joinNode", "--node", node, "--raftAddr", address];
            command.extend(node.starts_with('n').then_some("--nameServers"));
            self.retry_mqadmin(&command).await?;
        }
        self.observer.wait_until_caught_up(RECOVERY_TIMEOUT).await
    }
}

/// Formats the ports of nodes as an nftables set.
fn ports(nodes: &[(String, String)]) -> String {
    let ports = nodes.iter().filter_map(|(_, address)| address.rsplit(':').next());
    format!("{{ {} }}", Vec::from_iter(ports).join(", "))
}
