//! Kills the broker and name server leaders while sends are in flight.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

use super::send::Sender;
use crate::cluster::{Cluster, NodeView, Observer};
use crate::speed;

const NEW_LEADER_LIMIT: Duration = Duration::from_secs(20);
const PROGRESS_LIMIT: Duration = Duration::from_secs(120);
/// Sending waits at these points for the kills, so that lines remain however long it takes to find a leader.
pub(super) const BROKER_KILL_BY_PERCENT: u64 = 50;
const NAME_KILL_BY_PERCENT: u64 = 83;

/// A killed leader and its successor.
#[derive(Debug, Clone)]
pub struct Killed {
    /// `broker-a` or `name servers`.
    pub group: &'static str,
    /// Node name.
    pub node: String,
    /// Process id.
    pub pid: i32,
    /// Term in which it was leader.
    pub term: u64,
    /// Sends in flight when it was killed.
    pub in_flight: usize,
    /// The next leader.
    pub successor: String,
    /// Its term.
    pub successor_term: u64,
    /// Time from the signal until the new leader was observed ready.
    pub after: Duration,
}

impl Killed {
    /// Returns the reason why this kill did not exercise a failover, if any.
    pub fn invalid_reason(&self) -> Option<String> {
        if self.in_flight == 0 {
            return Some(format!("no send was in flight when {} was killed", self.node));
        }
        if self.successor_term <= self.term {
            let (node, term, next) = (&self.node, self.term, self.successor_term);
            return Some(format!(
                "{node} was not the leader: killed in term {term}, but its successor has term {next}"
            ));
        }
        None
    }
}

/// Kills the broker leader after one third of the sends, and the name server leader after two thirds.
pub async fn kill_both(
    cluster: &Cluster,
    observer: &Observer,
    sender: &Sender,
) -> anyhow::Result<[Killed; 2]> {
    await_percent(sender, 33).await?;
    let broker = kill(cluster, observer, sender, Group::Brokers).await?;
    await_percent(sender, 66).await?;
    let name_server = kill(cluster, observer, sender, Group::Names).await?;
    Ok([broker, name_server])
}

#[derive(Clone, Copy)]
enum Group {
    Brokers,
    Names,
}

impl Group {
    async fn leader(self, observer: &Observer) -> Option<NodeView> {
        match self {
            Self::Brokers => observer.broker_leader().await,
            Self::Names => observer.name_leader().await,
        }
    }

    /// Queries only `leader`, to minimize the time between confirming leadership and the kill.
    async fn still_leads(self, observer: &Observer, leader: &NodeView) -> bool {
        let view = match self {
            Self::Brokers => observer.broker(&leader.node).await.and_then(|views| views.into_iter().next()),
            Self::Names => observer.name_server(&leader.node).await,
        };
        view.is_some_and(|view| view.leads() && view.group.term == leader.group.term)
    }
}

async fn await_percent(sender: &Sender, percent: u64) -> anyhow::Result<()> {
    let end = Instant::now() + PROGRESS_LIMIT;
    while sender.percent() < percent {
        ensure!(Instant::now() < end, "only {}% sent after {} s", sender.percent(), PROGRESS_LIMIT.as_secs());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

async fn kill(
    cluster: &Cluster,
    observer: &Observer,
    sender: &Sender,
    group: Group,
) -> anyhow::Result<Killed> {
    let limit = speed::bound(NEW_LEADER_LIMIT);
    let end = Instant::now() + limit;
    let leader = loop {
        ensure!(Instant::now() < end, "no leader to kill within {} s", limit.as_secs());
        if let Some(leader) = group.leader(observer).await
            && group.still_leads(observer, &leader).await
        {
            break leader;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    // Waits a few milliseconds at most, as long as lines remain to be sent.
    let mut in_flight = sender.in_flight();
    while in_flight == 0 && Instant::now() < end {
        // The percentage is rounded down, so one more might release no line.
        sender.release_to(sender.percent() + 2);
        tokio::time::sleep(Duration::from_micros(200)).await;
        in_flight = sender.in_flight();
    }
    let began = Instant::now();
    let process = cluster.kill(&leader.node).await?;
    sender.release_to(match group {
        Group::Brokers => NAME_KILL_BY_PERCENT,
        Group::Names => 100,
    });
    let successor = loop {
        match group.leader(observer).await {
            Some(next) if next.node != leader.node => break next,
            _ if Instant::now() > began + limit => {
                bail!("no new leader within {} s after {} was killed", limit.as_secs(), leader.node)
            }
            _ => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    let name = match group {
        Group::Brokers => crate::setup::BROKER_GROUP,
        Group::Names => "name servers",
    };
    Ok(Killed {
        group: name,
        node: leader.node,
        pid: process.pid,
        term: leader.group.term,
        in_flight,
        successor: successor.node,
        successor_term: successor.group.term,
        after: began.elapsed(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn killed(in_flight: usize, successor_term: u64) -> Killed {
        Killed {
            group: "broker-a",
            node: "b1".into(),
            pid: 1,
            term: 4,
            in_flight,
            successor: "b2".into(),
            successor_term,
            after: Duration::ZERO,
        }
    }

    #[test]
    fn kill_is_invalid_without_sends_in_flight_or_a_new_term() {
        assert_eq!(killed(3, 5).invalid_reason(), None);
        assert!(killed(0, 5).invalid_reason().expect("nothing in flight").contains("in flight"));
        assert!(killed(3, 4).invalid_reason().expect("not the leader").contains("was not the leader"));
    }
}
