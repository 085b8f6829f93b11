//! Network and disk faults. They require a sandbox.

use std::time::{Duration, Instant};

use anyhow::Context;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::schedule::{Class, ScheduledFault, Target};
use super::{Nemesis, POWER_CUT};
use crate::cluster::{Machines, PowerCut, Signal};
use crate::sys::rot::{self, Part};
use crate::sys::trace::{SyncFault, Trace};

/// Time for a restarted node to respond.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a process to exit after a failed sync.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Exit code for a disk failure.
const DISK_EXIT: i32 = 70;
/// Free space left on a full disk. At the default size, usage is then above the watermark for rejecting
/// sends.
const LEFT_MIB: u64 = 24;
/// A write that takes longer than this counts as blocked.
const BLOCKED: Duration = Duration::from_millis(200);
/// The files in which a bit may flip.
pub(super) const PARTS: [Part; 5] = [Part::State, Part::OldLog, Part::NewLog, Part::Vote, Part::Queue];

impl Nemesis {
    /// Partitions one machine from the rest. Some partitions block only one of its links, or one direction.
    pub(super) async fn partition(
        &self,
        planned: ScheduledFault,
        node: &str,
        duration: Duration,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        let (switch, site) = (self.cluster.machines()?.switch(), Machines::site(node)?);
        let leads = planned.target == Target::NameLeader
            || self.observer.broker_leaders().await.iter().any(|leader| leader.node == node);
        let (dropped, others) = (switch.dropped()?, [site % 3 + 1, (site + 1) % 3 + 1]);
        let form = match random.random_range(0..8) {
            0 | 1 => switch.partition(site, others[random.random_range(0..2)]).map(|()| "one link"),
            2 => {
                others.iter().try_for_each(|other| switch.partition_one_way(*other, site)).map(|()| "inbound")
            }
            _ => switch
                .isolate(site)
                .map(|()| if leads { "leader in the minority" } else { "leader in the majority" }),
        }?;
        self.record_fault(planned, node, "start", None, form);
        tokio::time::sleep(duration).await;
        // Heartbeats alone send several packets per second, so an effective partition drops some.
        let lost = switch.dropped()? - dropped;
        switch.heal(site)?;
        self.record_fault(planned, node, "probe", Some(lost > 0), &format!("{form}, {lost} packets dropped"));
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }

    /// Cuts power to one machine or to all.
    pub(super) async fn power(
        &self,
        planned: ScheduledFault,
        node: &str,
        duration: Duration,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        let (nodes, writers) = match planned.target {
            Target::All => (self.cluster.nodes().collect(), self.cluster.voters()),
            _ => (self.cluster.machine(node), vec![node]),
        };
        self.record_fault(planned, node, "start", None, POWER_CUT);
        let cuts = self.power_off(&nodes, &writers, planned.class == Class::Torn, random).await?;
        tokio::time::sleep(duration / 2).await;
        let responsive = self.restart(&nodes).await?;
        let took_effect = match planned.class {
            Class::Torn => cuts.iter().any(|cut| cut.restored > 0),
            _ => cuts.iter().any(|cut| cut.lost > 0),
        };
        let detail = format!("{}; all responsive: {responsive}", describe_power_cut(&cuts));
        self.record_fault(planned, node, "probe", Some(took_effect && responsive), &detail);
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }

    /// Cuts power to `nodes`. With probability 0.5, first delays the syncs of `writers` so that there is more
    /// unsynced data to lose.
    pub(super) async fn power_off(
        &self,
        nodes: &[&str],
        writers: &[&str],
        torn: bool,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<Vec<PowerCut>> {
        let mut traces = Vec::new();
        if random.random_bool(0.5) {
            for process in writers.iter().filter_map(|node| self.cluster.process(node)) {
                traces.push(Trace::attach(process.pid, SyncFault::Late).await?);
            }
            tokio::time::sleep(Duration::from_millis(random.random_range(150..400))).await;
        }
        self.cluster.power_cut(nodes, torn.then_some(random)).await
    }

    /// Starts stopped nodes. Returns whether all of them respond.
    pub(super) async fn restart(&self, nodes: &[&str]) -> anyhow::Result<bool> {
        for node in nodes {
            self.cluster.start(node).await?;
        }
        let mut responsive = true;
        for node in nodes {
            responsive &= self.wait_until_responsive(node, RESTART_TIMEOUT).await;
        }
        Ok(responsive)
    }

    /// Fills a broker's disk.
    pub(super) async fn fill_disk(
        &self,
        planned: ScheduledFault,
        node: &str,
        duration: Duration,
    ) -> anyhow::Result<()> {
        let disk = self.cluster.machines()?.disk(node)?;
        disk.fill(LEFT_MIB)?;
        let used = disk.used_percent()?;
        self.record_fault(planned, node, "start", None, &format!("{used} % used"));
        tokio::time::sleep(duration * 2).await;
        let still = disk.used_percent()?;
        disk.remove_ballast()?;
        let full = used.min(still) >= 90;
        self.record_fault(planned, node, "probe", Some(full), &format!("{used} %, then {still} % used"));
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }

    /// Freezes a broker's disk.
    pub(super) async fn stall(
        &self,
        planned: ScheduledFault,
        node: &str,
        duration: Duration,
    ) -> anyhow::Result<()> {
        let disk = self.cluster.machines()?.disk(node)?;
        disk.freeze()?;
        self.record_fault(planned, node, "start", None, "frozen");
        let blocked = disk.begin_write();
        tokio::time::sleep(BLOCKED).await;
        let took_effect = !blocked.done();
        tokio::time::sleep(duration.saturating_sub(BLOCKED)).await;
        disk.thaw()?;
        blocked.finish();
        self.record_fault(
            planned,
            node,
            "probe",
            Some(took_effect),
            &format!("a write was blocked: {took_effect}"),
        );
        self.record_fault(planned, node, "stop", None, "thawed");
        Ok(())
    }

    /// Fails one sync of a broker, expects it to exit, and restarts it.
    pub(super) async fn sync_error(
        &self,
        planned: ScheduledFault,
        node: &str,
        duration: Duration,
    ) -> anyhow::Result<()> {
        let Some(process) = self.cluster.process(node) else {
            self.record_fault(planned, node, "skip", None, "the process is not running");
            return Ok(());
        };
        let trace = Trace::attach(process.pid, SyncFault::Fail).await?;
        self.record_fault(planned, node, "start", None, "a sync fails");
        let end = Instant::now() + EXIT_TIMEOUT;
        while !trace.has_injected() && Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let took_effect = trace.has_injected();
        trace.detach().await?;
        if !took_effect {
            self.record_fault(planned, node, "probe", Some(false), "no sync occurred");
            self.record_fault(planned, node, "stop", None, "");
            return Ok(());
        }
        let end = Instant::now() + EXIT_TIMEOUT;
        let mut code = self.cluster.exit_code(node);
        while code.is_none() && Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(10)).await;
            code = self.cluster.exit_code(node);
        }
        if code != Some(Some(DISK_EXIT)) {
            let text = format!("exited with {code:?} after a failed sync, expected {DISK_EXIT}");
            self.record_fault(planned, node, "crash", None, &text);
            self.cluster.signal(node, Signal::KILL);
            self.cluster.wait_for_exit(node).await?;
        }
        tokio::time::sleep(duration / 2).await;
        self.cluster.start(node).await?;
        let responsive = self.wait_until_responsive(node, RESTART_TIMEOUT).await;
        self.record_fault(
            planned,
            node,
            "probe",
            Some(responsive),
            &format!("exited with {code:?}, responsive: {responsive}"),
        );
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }

    /// Stops a member of `group`, flips a bit in one of its files and restarts it.
    pub(super) async fn corrupt_file(
        &self,
        planned: ScheduledFault,
        group: &str,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        let (node, part) = (self.expendable(group), PARTS[random.random_range(0..PARTS.len())]);
        self.cluster.kill(node).await?;
        let location = self.flip_bit(node, group, part, random)?;
        self.record_fault(planned, node, "start", None, &location);
        let responsive = self.restart(&[node]).await?;
        let detail = format!("{location}; responsive: {responsive}");
        self.record_fault(planned, node, "probe", Some(responsive), &detail);
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }

    /// Flips a bit of a stopped member and returns its location. Falls back to the log and then the vote: a
    /// name server or witness has no queues, and a log is empty after a snapshot. It also corrupts every kept file.
    pub(super) fn flip_bit(
        &self,
        node: &str,
        group: &str,
        part: Part,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<String> {
        let dir = self.cluster.data(node).join(group);
        let kept = rot::flip_kept_files(&dir, random)?;
        rot::flip(&dir, part, random)
            .or_else(|_| rot::flip(&dir, Part::OldLog, random))
            .or_else(|_| rot::flip(&dir, Part::Vote, random))
            .map(|location| if kept > 0 { format!("{location}, and {kept} kept files") } else { location })
            .with_context(|| format!("{part:?} of {node}"))
    }
}

pub(super) fn describe_power_cut(cuts: &[PowerCut]) -> String {
    let texts: Vec<_> = cuts.iter().map(ToString::to_string).collect();
    format!("{POWER_CUT}: {}", texts.join("; "))
}
