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

use super::client::{Client, End};
use super::runner::{Done, Play, Stop};
use crate::sys::slow::SlowDisks;

/// Bytes a second that each disk takes.
const DISK: u64 = 2 << 20;
/// Sends that wait for their answers, each on a connection of its own; beyond them the next one waits, too.
const SENDERS_MAX: usize = 512;
/// So many times what is confirmed must be offered, else there was no pressure.
const TIMES: u64 = 10;
/// So many times what the disks take is offered: not as many as the machine can refuse, whose processors all nodes share.
const OFFERED: u64 = 14;
/// One send of so many may end with an unknown outcome: a machine that runs everything stalls now and then, too.
const UNKNOWN: u64 = 1_000;
/// Between two looks at the processes.
const LOOK: Duration = Duration::from_millis(250);
/// Memory may be so much above the budget, in percent.
const ABOVE: u64 = 20;

#[derive(Debug, Default)]
struct Counts {
    offered: u64,
    /// Of `confirmed`, those that were confirmed while sends were offered.
    confirmed_meanwhile: u64,
    confirmed: u64,
    refused: u64,
    unknown: u64,
}

impl Counts {
    fn ended(&mut self, end: End) {
        match end {
            End::Done => self.confirmed += 1,
            End::Refused => self.refused += 1,
            End::Open | End::Silent => self.unknown += 1,
        }
    }

    fn is_pressure(&self) -> bool {
        self.confirmed_meanwhile > 0 && self.offered >= TIMES * self.confirmed_meanwhile
    }
}

/// Begins a send of `filling` bytes at each turn within `time`; `send` gets a sender that is free, if there is one.
async fn offer<S, F>(filling: usize, time: Duration, send: impl Fn(Option<S>) -> F) -> Counts
where
    F: Future<Output = (S, End)>,
{
    let mut turns = tokio::time::interval(Duration::from_secs_f64(filling as f64 / (OFFERED * DISK) as f64));
    let (mut counts, mut free, mut under_way) = (Counts::default(), Vec::new(), FuturesUnordered::new());
    let end = Instant::now() + time;
    while Instant::now() < end {
        tokio::select! {
            biased;
            Some((sender, end)) = under_way.next() => {
                counts.ended(end);
                free.push(sender);
            }
            _ = turns.tick(), if under_way.len() < SENDERS_MAX => {
                counts.offered += 1;
                under_way.push(send(free.pop()));
            }
        }
    }
    counts.confirmed_meanwhile = counts.confirmed;
    while let Some((_, end)) = under_way.next().await {
        counts.ended(end);
    }
    counts
}

impl Play {
    /// For so long the disks are slow and the senders are not. Nobody needs more memory than its budget and a fifth, nobody
    /// else leads; most of what is not confirmed is refused before it is stored.
    pub(super) async fn pressure(&mut self, time: Duration, budget_mib: u64, filling: usize) -> Done {
        let leader = self.await_some_leader().await?;
        let term = self.view(&leader).await.map(|view| view.group.term);
        let (mut pids, mut disks) = (BTreeMap::new(), Vec::new());
        let machines = Arc::clone(&self.cluster);
        let machines = machines.machines()?;
        for (node, _) in &self.cluster.brokers {
            let pid = self.cluster.process(node).with_context(|| format!("{node} does not run"))?.pid;
            pids.insert(node.clone(), pid);
            disks.push((pid, machines.disk(node)?));
        }
        let folders: Vec<_> = disks.iter().map(|(pid, disk)| (*pid, disk.folder())).collect();
        let slow = SlowDisks::set(&folders, DISK).map_err(|problem| Stop::Unmet(format!("{problem:#}")))?;
        let (shared, to) = (&Arc::clone(&self.shared), &leader);
        let senders = offer(filling, time, |free: Option<Client>| async move {
            let mut client = free.unwrap_or_else(|| Client::filled(shared, filling));
            let end = client.send(to, false).await;
            (client, end)
        });
        tokio::pin!(senders);
        let mut most = BTreeMap::new();
        let counts = loop {
            if let Ok(counts) = tokio::time::timeout(LOOK, &mut senders).await {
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
        let Counts { offered, confirmed_meanwhile, confirmed, refused, unknown } = counts;
        let text = format!(
            "{offered} sends of {filling} bytes in {time:?}, {confirmed_meanwhile} confirmed meanwhile, {confirmed} in all, \
             {refused} refused, {unknown} unknown; most memory in MiB {most:?}, budget {budget_mib}"
        );
        println!("         {text}");
        self.note("slow-disk", "all", "probe", Some(counts.is_pressure()), text.clone());
        if most.values().any(|most| *most > budget_mib + budget_mib * ABOVE / 100) {
            return Err(Stop::Broken("memory", text));
        }
        if after != term {
            return Err(Stop::Broken("leader", format!("term {term:?} before, {after:?} after; {text}")));
        }
        if unknown > offered / UNKNOWN {
            return Err(Stop::Broken("untyped", text));
        }
        if !counts.is_pressure() {
            return Err(Stop::Unmet(format!("no pressure: {text}")));
        }
        Ok(())
    }
}

/// Memory of a process that is in use now.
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
    async fn senders_that_are_kept_waiting_offer_no_less_and_late_answers_are_no_rate() {
        const TIME: Duration = Duration::from_secs(1);
        let first = &std::cell::Cell::new(true);
        let keeps_waiting = |_| async move {
            if !first.replace(false) {
                tokio::time::sleep(3 * TIME).await;
            }
            ((), End::Done)
        };
        let counts = offer(128 << 10, TIME, keeps_waiting).await;
        assert!(counts.is_pressure() && counts.confirmed == counts.offered, "{counts:?}");
        let counts = offer(128 << 10, TIME, |_| async { ((), End::Done) }).await;
        assert!(!counts.is_pressure(), "everything is confirmed at once: {counts:?}");
    }

    #[test]
    fn a_process_has_its_memory() {
        let own = super::resident_mib(i32::try_from(std::process::id()).expect("small")).expect("readable");
        assert!((1..10_000).contains(&own), "{own}");
    }
}
