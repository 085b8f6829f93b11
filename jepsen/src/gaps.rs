//! Measures failover time: per round, the longest gap between acknowledged sends of the native client at a
//! steady rate while the leader is killed or paused. With several broker groups, their leaders take turns
//! and a gap is measured within a group. In a pair, the [`Victim`]s take turns too.

mod full_load;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use mq_client::Client;

use crate::cluster::{Cluster, NodeView, Observer, Options, Signal};
use crate::demo::checker::{Outcome, Sent, longest_gap};
use crate::demo::send::Sender;
use crate::{setup, speed};
use full_load::{FullLoad, first_receive};

const TOPIC: &str = "gaps";
const QUEUES: u32 = 8;
const CONSUMER_GROUP: &str = "gaps-readers";
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// Seconds of sending before the signal, and per round.
const BEFORE_S: u32 = 1;
const ROUND_S: u32 = 5;
/// Seconds for which a slave is paused to make it lag. Shorter pauses leave all it misses in its sockets.
const LAG_S: u32 = 3;

/// The member that gets the signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Victim {
    /// The leader
    Master,
    /// The other broker of a pair
    Slave,
    /// The name server that hosts the witness
    Witness,
    /// The leader of a pair, while only the witness has its latest entries
    MasterWhileSlaveLags,
}

/// The signal sent to the victim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, and SIGCONT when the round is over.
    Stop,
    /// SIGTERM: a planned stop.
    Terminate,
}

/// Measurement settings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Cluster options.
    pub cluster: Options,
    /// The signal sent to the victim.
    pub fault: Fault,
    /// The victims, which take turns; not empty.
    pub victims: Vec<Victim>,
    /// Number of rounds.
    pub count: u32,
    /// Sends per second.
    pub rate: u32,
    /// Limit for the median gap.
    pub median_max: Option<Duration>,
    /// Limit for the longest gap.
    pub longest_max: Option<Duration>,
    /// Duration of unthrottled load before each signal. If set, the first receive is timed too.
    pub full_load: Option<Duration>,
    /// Limit for the first receive.
    pub receive_max: Option<Duration>,
}

/// Measurements of one round.
#[derive(Debug, Clone, Copy)]
struct Round {
    victim: Victim,
    gap: Duration,
    receive: Option<Duration>,
}

/// Runs all rounds, printing a line for each. Returns exit code 1 if a limit is exceeded or a request was denied.
pub async fn run(settings: Settings) -> anyhow::Result<ExitCode> {
    let cluster = Cluster::up(&settings.cluster).await?;
    let measured = measure(&settings, &cluster).await;
    let denials = cluster.denials()?;
    cluster.down(measured.is_ok() && denials.is_empty()).await?;
    for (node, line) in &denials {
        println!("finding  denied: {node} logged: {line}");
    }
    let rounds = measured?;
    let mut gaps: Vec<Duration> = rounds.iter().map(|round| round.gap).collect();
    gaps.sort_unstable();
    let (first, median, last) = (gaps.first(), median(&gaps), gaps.last());
    let (Some(first), Some(median), Some(last)) = (first, median, last) else {
        bail!("nothing was measured")
    };
    println!(
        "{} rounds: shortest {}, median {}, longest {}",
        gaps.len(),
        millis(*first),
        millis(median),
        millis(*last)
    );
    for victim in settings.victims.iter().filter(|_| settings.victims.len() > 1) {
        let gaps = rounds.iter().filter(|round| round.victim == *victim).map(|round| round.gap);
        if let (Some(longest), Some(name)) = (gaps.max(), victim.to_possible_value()) {
            println!("{}: longest {}", name.get_name(), millis(longest));
        }
    }
    let receive = rounds.iter().filter_map(|round| round.receive).max();
    let above = |limit: Option<Duration>, value: Option<Duration>| {
        limit.zip(value).is_some_and(|(limit, value)| value > limit)
    };
    let failed = !denials.is_empty()
        || above(settings.median_max, Some(median))
        || above(settings.longest_max, Some(*last))
        || above(settings.receive_max, receive);
    Ok(ExitCode::from(u8::from(failed)))
}

/// Returns the upper median.
fn median(sorted: &[Duration]) -> Option<Duration> {
    sorted.get(sorted.len() / 2).copied()
}

async fn measure(settings: &Settings, cluster: &Cluster) -> anyhow::Result<Vec<Round>> {
    let observer = Observer::new(cluster);
    observer.wait_until_healthy(HEALTHY_TIMEOUT).await?;
    setup::topic_and_groups(cluster, TOPIC, QUEUES, &[CONSUMER_GROUP]).await?;
    observer.wait_until_routed(TOPIC, &cluster.clients, HEALTHY_TIMEOUT).await?;
    let client = (cluster.connectors.user.client_builder())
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
    let turn = number as usize - 1;
    let victim = settings.victims[turn % settings.victims.len()];
    let group = &cluster.broker_groups[turn / settings.victims.len() % cluster.broker_groups.len()];
    let seconds = ROUND_S + if victim == Victim::MasterWhileSlaveLags { LAG_S } else { 0 };
    let lines = (0..seconds * settings.rate).map(|line| format!("{number} {line}").into_bytes()).collect();
    let sender = Sender::new(client, TOPIC, Arc::new(lines), settings.rate)?;
    let sending = sender.start();
    let part = u64::from(BEFORE_S * 100 / seconds);
    let end = Instant::now() + HEALTHY_TIMEOUT;
    while sender.percent() < part {
        ensure!(Instant::now() < end, "only {} % are sent after {HEALTHY_TIMEOUT:?}", sender.percent());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let leader =
        observer.wait_for_leader(group, speed::bound(Duration::ZERO)).await.context("no leader to signal")?;
    let (node, note) = signal_victim(settings.fault, victim, (cluster, observer), &leader).await?;
    let receive = match load {
        Some(load) => {
            let took = first_receive(client, TOPIC, CONSUMER_GROUP).await?;
            println!(
                "round {number}: {}; first receive {} after the signal",
                load.stop().await?,
                millis(took)
            );
            Some(took)
        }
        None => None,
    };
    let outcome = sending.outcome().await;
    let next = observer.wait_for_leader(group, speed::bound(Duration::ZERO)).await;
    heal(settings.fault, cluster, &node).await?;
    observer.wait_until_healthy(HEALTHY_TIMEOUT).await?;
    let (sent, _) = outcome?;
    let next = next.context("no new leader at the end of the round")?;
    // The measurement is meaningless without a leader change.
    ensure!(
        node != leader.node || next.group.term > leader.group.term,
        "{node} was not the leader when signalled"
    );
    let failed = sent.iter().filter(|sent| !matches!(sent.outcome, Outcome::Acknowledged { .. })).count();
    let gap = longest_group_gap(&cluster.broker_groups, &sent)?;
    println!(
        "round {number}: {note}{} (term {}) to {} (term {}): longest gap {}, {failed} of {} not acknowledged",
        leader.node,
        leader.group.term,
        next.node,
        next.group.term,
        millis(gap),
        sent.len()
    );
    Ok(Round { victim, gap, receive })
}

fn millis(time: Duration) -> String {
    format!("{}ms", time.as_millis())
}

/// Returns the longest gap within any one broker group.
fn longest_group_gap(groups: &[String], sent: &[Sent]) -> anyhow::Result<Duration> {
    let mut gap = Duration::ZERO;
    for group in groups {
        let own: Vec<_> =
            sent.iter().filter(|sent| sent.broker_group.as_ref() == Some(group)).cloned().collect();
        let (ns, _) =
            longest_gap(&own).with_context(|| format!("{group} acknowledged fewer than two sends"))?;
        gap = gap.max(Duration::from_nanos(ns));
    }
    Ok(gap)
}

/// Signals the victim. Returns its name, and a note unless it is simply the leader.
async fn signal_victim(
    fault: Fault,
    victim: Victim,
    (cluster, observer): (&Cluster, &Observer),
    leader: &NodeView,
) -> anyhow::Result<(String, String)> {
    let mut brokers = cluster.brokers.iter().map(|(node, _)| node);
    let slave = brokers.find(|node| **node != leader.node).context("no second broker")?;
    let (node, note) = match victim {
        Victim::Master => (&leader.node, String::new()),
        Victim::Slave => (slave, format!("slave {slave} signalled, ")),
        Victim::Witness => {
            let (witness, _) = cluster.witness.as_ref().context("no witness")?;
            (witness, format!("witness {witness} signalled, "))
        }
        Victim::MasterWhileSlaveLags => {
            cluster.pause(&[slave]).await?;
            tokio::time::sleep(Duration::from_secs(LAG_S.into())).await;
            let views = observer.broker(&leader.node).await.unwrap_or_default();
            let status =
                views.into_iter().map(|view| view.group).find(|group| group.group == leader.group.group);
            let status = status.context("the master does not respond")?;
            let matched =
                status.members.iter().find(|member| member.node == *slave).and_then(|m| m.matched_index);
            let lag = matched.map_or(0, |matched| status.committed_index.saturating_sub(matched));
            ensure!(lag > 0, "{slave} does not lag behind {}", leader.node);
            (&leader.node, format!("slave {lag} entries behind, "))
        }
    };
    inject(fault, cluster, node).await?;
    if victim == Victim::MasterWhileSlaveLags {
        heal(Fault::Stop, cluster, slave).await?;
    }
    Ok((node.clone(), note))
}

async fn inject(fault: Fault, cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    match fault {
        Fault::Kill => drop(cluster.kill(node).await?),
        Fault::Stop => ensure!(cluster.signal(node, Signal::STOP), "{node} is not running"),
        Fault::Terminate => ensure!(cluster.signal(node, Signal::TERM), "{node} is not running"),
    }
    Ok(())
}

async fn heal(fault: Fault, cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    match fault {
        Fault::Stop => ensure!(cluster.signal(node, Signal::CONT), "{node} is not running"),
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
    fn median_of_an_even_count_is_the_upper_value() {
        let ms = |values: &[u64]| values.iter().copied().map(Duration::from_millis).collect::<Vec<_>>();
        assert_eq!(median(&ms(&[])), None);
        assert_eq!(median(&ms(&[3, 5, 9])), Some(Duration::from_millis(5)));
        assert_eq!(median(&ms(&[3, 5, 9, 11])), Some(Duration::from_millis(9)));
    }
}
