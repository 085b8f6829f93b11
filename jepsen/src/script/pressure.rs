//! Overloads the brokers with ten times the write rate of their disks.
//!
//! The load is open-loop, because senders that wait for responses slow down with the brokers. Offered and
//! acknowledged rates cover the same interval; later responses are awaited but not counted towards the rate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::client::{Client, Outcome};
use super::runner::{Runner, StepError, StepResult};
use crate::speed;
use crate::sys::slow::SlowDisks;

/// Write rate of each disk, in bytes per second.
const DISK_BYTES_PER_SECOND: u64 = 2 << 20;
/// Maximum sends in flight, each on its own connection.
const SENDERS_MAX: usize = 512;
/// Minimum ratio of offered to acknowledged sends for a run to count as overloaded.
const MIN_OVERLOAD_RATIO: u64 = 10;
/// Offered load as a multiple of the disk rate. Bounded because rejections use CPU that all nodes share.
const OFFERED_RATIO: u64 = 14;
/// One in this many sends may be indeterminate, since a shared host stalls occasionally.
const SENDS_PER_UNKNOWN: u64 = 1_000;
/// Memory sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Allowed memory use above the budget, in percent.
const MEMORY_SLACK_PERCENT: u64 = 20;

#[derive(Debug, Default)]
struct Counts {
    offered: u64,
    /// Sends acknowledged while load was being offered.
    acknowledged_under_load: u64,
    acknowledged: u64,
    rejected: u64,
    unknown: u64,
}

impl Counts {
    fn record(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Ok => self.acknowledged += 1,
            Outcome::Rejected => self.rejected += 1,
            Outcome::Indeterminate | Outcome::NoResponse => self.unknown += 1,
        }
    }

    fn is_pressure(&self) -> bool {
        self.acknowledged_under_load > 0 && self.offered >= MIN_OVERLOAD_RATIO * self.acknowledged_under_load
    }
}

/// Starts sends at a fixed rate until `is_over`, passing `send` an idle sender if there is one.
async fn offer<S, F>(
    padding: usize,
    is_over: impl Fn(&Counts) -> bool,
    send: impl Fn(Option<S>) -> F,
) -> Counts
where
    F: Future<Output = (S, Outcome)>,
{
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(
        padding as f64 / (OFFERED_RATIO * DISK_BYTES_PER_SECOND) as f64,
    ));
    let (mut counts, mut idle, mut in_flight) = (Counts::default(), Vec::new(), FuturesUnordered::new());
    while !is_over(&counts) {
        tokio::select! {
            biased;
            Some((sender, outcome)) = in_flight.next() => {
                counts.record(outcome);
                counts.acknowledged_under_load = counts.acknowledged;
                idle.push(sender);
            }
            _ = ticks.tick(), if in_flight.len() < SENDERS_MAX => {
                counts.offered += 1;
                in_flight.push(send(idle.pop()));
            }
        }
    }
    while let Some((_, outcome)) = in_flight.next().await {
        counts.record(outcome);
    }
    counts
}

impl Runner {
    /// Overloads throttled disks for `time`, or without speed bounds for longer until the overload is reached.
    /// Asserts that memory stays within 120% of the budget and, under speed bounds, that the term does not
    /// change and nearly all failed sends are definite rejections.
    pub(super) async fn pressure(&mut self, time: Duration, budget_mib: u64, padding: usize) -> StepResult {
        let leader = self.await_any_leader().await?;
        let term = self.view(&leader).await.map(|view| view.group.term);
        let (mut pids, mut disks) = (BTreeMap::new(), Vec::new());
        let machines = Arc::clone(&self.cluster);
        let machines = machines.machines()?;
        for (node, _) in &self.cluster.brokers {
            let pid = self.cluster.process(node).with_context(|| format!("{node} is not running"))?.pid;
            pids.insert(node.clone(), pid);
            disks.push((pid, machines.disk(node)?));
        }
        let dirs: Vec<_> = disks.iter().map(|(pid, disk)| (*pid, disk.dir())).collect();
        let slow = SlowDisks::set(&dirs, DISK_BYTES_PER_SECOND)
            .map_err(|problem| StepError::Unmet(format!("{problem:#}")))?;
        let (shared, to) = (&Arc::clone(&self.shared), &leader);
        let (began, limit) = (Instant::now(), speed::bound(time));
        let is_over = |counts: &Counts| began.elapsed() >= if counts.is_pressure() { time } else { limit };
        let senders = offer(padding, is_over, |idle: Option<Client>| async move {
            let mut client = idle.unwrap_or_else(|| Client::with_padding(shared, padding));
            let outcome = client.send(to, false).await;
            (client, outcome)
        });
        tokio::pin!(senders);
        let mut most = BTreeMap::new();
        let counts = loop {
            if let Ok(counts) = tokio::time::timeout(SAMPLE_INTERVAL, &mut senders).await {
                break counts;
            }
            for (node, pid) in &pids {
                let now = resident_mib(*pid)?;
                let most: &mut u64 = most.entry(node.clone()).or_default();
                *most = now.max(*most);
            }
        };
        drop(slow);
        let after = self.view(&leader).await.map(|view| view.group.term);
        let Counts { offered, acknowledged_under_load, acknowledged, rejected, unknown } = counts;
        let text = format!(
            "{offered} sends of {padding} bytes in at least {time:?}, {acknowledged_under_load} acknowledged under load, {acknowledged} in total, \
             {rejected} rejected, {unknown} unknown; peak memory in MiB {most:?}, budget {budget_mib}"
        );
        println!("         {text}");
        self.record_fault("slow-disk", "all", "probe", Some(counts.is_pressure()), text.clone());
        if most.values().any(|most| *most > budget_mib + budget_mib * MEMORY_SLACK_PERCENT / 100) {
            return Err(StepError::Violation("memory", text));
        }
        if speed::enforced() && after != term {
            return Err(StepError::Violation(
                "leader",
                format!("term {term:?} before, {after:?} after; {text}"),
            ));
        }
        if speed::enforced() && unknown > offered / SENDS_PER_UNKNOWN {
            return Err(StepError::Violation("untyped", text));
        }
        if !counts.is_pressure() {
            return Err(StepError::Unmet(format!("no pressure: {text}")));
        }
        Ok(())
    }
}

/// Returns the resident memory of a process.
fn resident_mib(pid: i32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
    let kib: u64 = line.trim().trim_end_matches(" kB").trim().parse().context("VmRSS")?;
    Ok(kib >> 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn load_is_open_loop_and_late_responses_do_not_count() {
        let (first, over) = (&std::cell::Cell::new(true), &std::cell::Cell::new(false));
        let is_over = |counts: &Counts| {
            over.set(counts.offered >= 2 * MIN_OVERLOAD_RATIO);
            over.get()
        };
        let slow_send = |_| async move {
            let is_late = !first.replace(false);
            while is_late && !over.get() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            ((), Outcome::Ok)
        };
        let counts = offer(128 << 10, is_over, slow_send).await;
        assert!(counts.is_pressure() && counts.acknowledged == counts.offered, "{counts:?}");
        let counts = offer(128 << 10, is_over, |_| async { ((), Outcome::Ok) }).await;
        assert!(!counts.is_pressure(), "all sends succeed immediately: {counts:?}");
    }

    #[test]
    fn reads_resident_memory() {
        let own = super::resident_mib(i32::try_from(std::process::id()).expect("small")).expect("readable");
        assert!((1..10_000).contains(&own), "{own}");
    }
}
