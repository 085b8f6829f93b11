//! Measures failover time: per round, the longest gap between acknowledged sends of the native client at a
//! steady rate while the leader is killed or paused.

mod full_load;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use mq_client::Client;

use crate::cluster::{Cluster, Observer, Options, Signal};
use crate::demo::checker::{Outcome, longest_gap};
use crate::demo::send::Sender;
use crate::setup;
use full_load::{FullLoad, first_receive};

const TOPIC: &str = "gaps";
const QUEUES: u32 = 8;
const CONSUMER_GROUP: &str = "gaps-readers";
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// Sends before the signal, and of a whole round.
const BEFORE_S: u32 = 1;
const ROUND_S: u32 = 5;

/// What happens to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, and SIGCONT when the round is over.
    Stop,
    /// SIGTERM: a planned stop.
    Terminate,
}

/// What to measure.
#[derive(Debug, Clone)]
pub struct Settings {
    /// How to start the cluster.
    pub cluster: Options,
    /// What happens to the leader.
    pub fault: Fault,
    /// Rounds.
    pub count: u32,
    /// Sends per second.
    pub rate: u32,
    /// Exit 1 when the median is longer.
    pub median_max: Option<Duration>,
    /// Exit 1 when one round is longer.
    pub longest_max: Option<Duration>,
    /// Sends as fast as they are confirmed for this long before each signal; then the first receive is measured, too.
    pub full_load: Option<Duration>,
    /// Exit 1 when the first receive takes longer.
    pub receive_max: Option<Duration>,
}

/// What one round saw.
#[derive(Debug, Clone, Copy)]
struct Round {
    gap: Duration,
    receive: Option<Duration>,
}

/// Runs all rounds and prints a line for each; 1 when something exceeds its limit.
pub async fn run(settings: Settings) -> anyhow::Result<ExitCode> {
    let cluster = Cluster::up(&settings.cluster).await?;
    let measured = measure(&settings, &cluster).await;
    cluster.down(measured.is_ok()).await?;
    let rounds = measured?;
    let mut gaps: Vec<Duration> = rounds.iter().map(|round| round.gap).collect();
    gaps.sort_unstable();
    let (first, median, last) = (gaps.first(), median(&gaps), gaps.last());
    let (Some(first), Some(median), Some(last)) = (first, median, last) else {
        bail!("nothing was measured")
    };
    println!("{} rounds: shortest {first:.0?}, median {median:.0?}, longest {last:.0?}", gaps.len());
    let receive = rounds.iter().filter_map(|round| round.receive).max();
    let above = |limit: Option<Duration>, value: Option<Duration>| {
        limit.zip(value).is_some_and(|(limit, value)| value > limit)
    };
    let failed = above(settings.median_max, Some(median))
        || above(settings.longest_max, Some(*last))
        || above(settings.receive_max, receive);
    Ok(ExitCode::from(u8::from(failed)))
}

/// Of an even number the upper one: never better than what was seen.
fn median(sorted: &[Duration]) -> Option<Duration> {
    sorted.get(sorted.len() / 2).copied()
}

async fn measure(settings: &Settings, cluster: &Cluster) -> anyhow::Result<Vec<Round>> {
    let observer = Observer::new(cluster);
    observer.wait_until_healthy(HEALTHY_TIMEOUT).await?;
    setup::topic_and_groups(cluster, TOPIC, QUEUES, &[CONSUMER_GROUP]).await?;
    let client = Client::builder()
        .name_servers(cluster.names.iter().map(|(_, address)| address.clone()))
        .brokers(cluster.clients.iter().map(|(_, address)| address.clone()))
        .build()?;
    let mut rounds = Vec::new();
    for number in 1..=settings.count {
        rounds.push(round(settings, cluster, &observer, &client, number).await?);
    }
    Ok(rounds)
}

async fn round(
    settings: &Settings,
    cluster: &Cluster,
    observer: &Observer,
    client: &Client,
    number: u32,
) -> anyhow::Result<Round> {
    let load = match settings.full_load {
        Some(time) => {
            let load = FullLoad::start(client, TOPIC)?;
            tokio::time::sleep(time).await;
            Some(load)
        }
        None => None,
    };
    let lines = (0..ROUND_S * settings.rate).map(|line| format!("{number} {line}").into_bytes()).collect();
    let sender = Sender::new(client, TOPIC, Arc::new(lines), settings.rate)?;
    let sending = sender.start();
    let part = u64::from(BEFORE_S * 100 / ROUND_S);
    let end = Instant::now() + HEALTHY_TIMEOUT;
    while sender.percent() < part {
        ensure!(Instant::now() < end, "only {} % are sent after {HEALTHY_TIMEOUT:?}", sender.percent());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let leader = observer.broker_leader().await.context("no leader to hit")?;
    hit(settings.fault, cluster, &leader.node).await?;
    let receive = match load {
        Some(load) => {
            let took = first_receive(client, TOPIC, CONSUMER_GROUP).await?;
            println!("round {number}: {}; first receive {took:.0?} after the signal", load.stop().await?);
            Some(took)
        }
        None => None,
    };
    let outcome = sending.outcome().await;
    let next = observer.broker_leader().await;
    undo(settings.fault, cluster, &leader.node).await?;
    observer.wait_until_healthy(HEALTHY_TIMEOUT).await?;
    let (sent, _) = outcome?;
    let next = next.context("no new leader at the end of the round")?;
    // A round that did not move the leadership has measured nothing.
    ensure!(next.group.term > leader.group.term, "{} did not lead when it was hit", leader.node);
    let failed = sent.iter().filter(|sent| !matches!(sent.outcome, Outcome::Confirmed { .. })).count();
    let (gap, _) = longest_gap(&sent).context("fewer than two confirmed sends")?;
    let gap = Duration::from_nanos(gap);
    println!(
        "round {number}: {} (term {}) to {} (term {}): longest gap {gap:.0?}, {failed} of {} not confirmed",
        leader.node,
        leader.group.term,
        next.node,
        next.group.term,
        sent.len()
    );
    Ok(Round { gap, receive })
}

async fn hit(fault: Fault, cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    match fault {
        Fault::Kill => drop(cluster.kill(node).await?),
        Fault::Stop => ensure!(cluster.signal(node, Signal::STOP), "{node} is gone"),
        Fault::Terminate => ensure!(cluster.signal(node, Signal::TERM), "{node} is gone"),
    }
    Ok(())
}

async fn undo(fault: Fault, cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    match fault {
        Fault::Stop => ensure!(cluster.signal(node, Signal::CONT), "{node} is gone"),
        Fault::Kill | Fault::Terminate => {
            cluster.wait_for_exit(node).await?;
            cluster.start(node).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_never_better_than_what_was_seen() {
        let ms = |values: &[u64]| values.iter().copied().map(Duration::from_millis).collect::<Vec<_>>();
        assert_eq!(median(&ms(&[])), None);
        assert_eq!(median(&ms(&[3, 5, 9])), Some(Duration::from_millis(5)));
        assert_eq!(median(&ms(&[3, 5, 9, 11])), Some(Duration::from_millis(9)));
    }
}
