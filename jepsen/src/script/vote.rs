//! Tests vote durability: a voter loses power while its vote response is in flight.

use std::time::{Duration, Instant};

use super::runner::Runner;
use crate::cluster::{Machines, NodeView, Signal};
use crate::rpc::admin;
use crate::setup;
use crate::workload::log::Member;

const ATTEMPTS: u32 = 20;
/// Time allowed for starting an election or granting a vote. Vote requests time out after it.
const ELECTION_STEP_TIMEOUT: Duration = Duration::from_millis(250);

impl Runner {
    /// Elects `candidate` with only the vote of `voter`, which then loses power without hearing from it
    /// again. The old leader never learns of the new term, and all three end up partitioned from each other.
    /// Returns `false` if no attempt succeeded.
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
            admin::lead(
                &self.cluster.connectors.admin,
                &members,
                setup::BROKER_GROUP,
                first,
                Instant::now() + Duration::from_secs(30),
            )
            .await?;
        }
        Ok(false)
    }

    async fn attempt(&self, leader: &str, candidate: &str, voter: &str) -> anyhow::Result<Option<u64>> {
        let machines = self.cluster.machines()?;
        let (l, c, v) = (Machines::site(leader)?, Machines::site(candidate)?, Machines::site(voter)?);
        let before = self.view(candidate).await.map_or(0, |view| view.group.term);
        // The candidate receives the transfer but cannot request the leader's vote; the voter cannot persist
        // its vote.
        machines.switch().partition_one_way(c, l)?;
        machines.switch().partition(l, v)?;
        machines.disk(voter)?.freeze()?;
        let members = self.members();
        let address = |node: &str| {
            members.iter().find(|member| member.node == node).map(|member: &Member| member.api.clone())
        };
        let (via, target) =
            (address(leader).unwrap_or_default(), self.view(candidate).await.map(|view| view.group.node_id));
        let transfer = admin::transfer(
            &self.cluster.connectors.admin,
            &via,
            setup::BROKER_GROUP,
            target.unwrap_or_default(),
        );
        let watched = async {
            let campaigning = self.term_above(candidate, before).await;
            // Pause the candidate while the vote reaches its socket and the remaining links are partitioned.
            self.cluster.signal(candidate, Signal::STOP);
            machines.disk(voter)?.thaw()?;
            let voted = campaigning && self.term_above(voter, before).await;
            machines.switch().isolate_each(&[c, l])?;
            self.cluster.signal(candidate, Signal::CONT);
            anyhow::Ok(voted)
        };
        let voted = tokio::select! {
            voted = watched => voted?,
            // The transfer times out only after all of this has finished.
            () = async { let _ = transfer.await; std::future::pending::<()>().await } => false,
        };
        machines.disk(voter)?.thaw()?;
        let end = Instant::now() + ELECTION_STEP_TIMEOUT;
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
        let end = Instant::now() + ELECTION_STEP_TIMEOUT;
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
