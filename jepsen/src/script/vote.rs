//! Tests vote durability: a voter loses power while its vote response is in flight.

use std::time::{Duration, Instant};

use super::runner::Play;
use crate::cluster::{Machines, NodeView, Signal};
use crate::setup;
use crate::wire_queue;
use crate::workload::log::Member;

const ATTEMPTS: u32 = 20;
/// A candidate stands, and a voter answers, within this time; its calls do not wait longer.
const STEP: Duration = Duration::from_millis(250);

impl Play {
    /// Makes `candidate` the leader of a new term by the vote of `voter` alone, which never hears of it again and
    /// loses its power. The old leader knows nothing of the term. All three are cut off from each other then.
    /// `Ok(false)`: it did not come to that, at no attempt.
    pub async fn split_vote(&mut self, leader: &str, candidate: &str, voter: &str) -> anyhow::Result<bool> {
        for _ in 0..ATTEMPTS {
            if let Some(term) = self.attempt(leader, candidate, voter).await? {
                println!("         {candidate} leads term {term} by the vote of {voter}");
                self.cut_power(&[voter.to_owned()], false).await?;
                return Ok(true);
            }
            self.cluster.machines()?.switch().heal_all()?;
            self.observer.wait_until_healthy(Duration::from_secs(30)).await?;
            let members = self.members();
            let Some(first) = members.iter().find(|member| member.node == leader) else { return Ok(false) };
            wire_queue::lead(&members, setup::BROKER_GROUP, first, Instant::now() + Duration::from_secs(30))
                .await?;
        }
        Ok(false)
    }

    async fn attempt(&self, leader: &str, candidate: &str, voter: &str) -> anyhow::Result<Option<u64>> {
        let machines = self.cluster.machines()?;
        let (l, c, v) = (Machines::site(leader)?, Machines::site(candidate)?, Machines::site(voter)?);
        let before = self.view(candidate).await.map_or(0, |view| view.group.term);
        // The candidate is told to stand, but cannot ask the one who told it, and the voter cannot write its vote.
        machines.switch().cut_one_way(c, l)?;
        machines.switch().cut(l, v)?;
        machines.disk(voter)?.freeze()?;
        let members = self.members();
        let address = |node: &str| {
            members.iter().find(|member| member.node == node).map(|member: &Member| member.api.clone())
        };
        let (via, target) =
            (address(leader).unwrap_or_default(), self.view(candidate).await.map(|view| view.group.node_id));
        let told = wire_queue::transfer(&via, setup::BROKER_GROUP, target.unwrap_or_default());
        let watched = async {
            let stands = self.term_above(candidate, before).await;
            // Its process sleeps while the answer comes to its machine and everything else is cut.
            self.cluster.signal(candidate, Signal::STOP);
            machines.disk(voter)?.thaw()?;
            let voted = stands && self.term_above(voter, before).await;
            machines.switch().isolate_each(&[c, l])?;
            self.cluster.signal(candidate, Signal::CONT);
            anyhow::Ok(voted)
        };
        let voted = tokio::select! {
            voted = watched => voted?,
            // The transfer ends late, when the leader hears nothing; until then everything is done.
            () = async { let _ = told.await; std::future::pending::<()>().await } => false,
        };
        machines.disk(voter)?.thaw()?;
        let end = Instant::now() + STEP;
        while voted && Instant::now() < end {
            if let Some(view) = self.view(candidate).await
                && view.group.state == "leader"
                && view.group.term > before
            {
                return Ok(Some(view.group.term));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(None)
    }

    async fn term_above(&self, node: &str, term: u64) -> bool {
        let end = Instant::now() + STEP;
        while Instant::now() < end {
            if self.view(node).await.is_some_and(|view| view.group.term > term) {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        false
    }

    pub(super) async fn view(&self, node: &str) -> Option<NodeView> {
        let views = self.observer.broker(node).await?;
        views.into_iter().find(|view| view.group.group == setup::BROKER_GROUP)
    }
}
