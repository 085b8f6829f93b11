//! The first phase of a planned stop. Remoting clients learn of a new leader only from their periodic route query, so
//! the old one keeps forwarding until then.

use std::time::Duration;

use futures::future::join_all;
use mq_raft::{GroupStatusView, Quorum};

use super::Broker;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Broker {
    /// Gives up leadership for good and keeps serving for `remoting.stop_grace_ms`. Returns early once no remoting
    /// client is connected that could move to another member. Call [`Broker::stop`] afterwards.
    pub async fn prepare_stop(&self) {
        let service = self.service();
        let grace = Duration::from_millis(service.config.remoting.stop_grace_ms);
        let any_in_use = |condition: fn(&GroupStatusView) -> bool| {
            let sessions = service.sessions.local();
            let mut in_use = self
                .groups()
                .serving()
                .filter(|group| sessions.iter().any(|session| session.broker_group == group.name));
            in_use.any(|group| condition(&group.raft.status()))
        };
        // Without name servers, routes name this node only.
        if grace.is_zero() || !self.cluster.routes.has_name_servers() || !any_in_use(has_other_voter) {
            return;
        }
        tracing::info!(?grace, "serving remoting clients until they have moved; another signal ends this");
        self.leaving.cancel();
        join_all(self.groups().iter().map(|group| group.raft.step_aside())).await;
        let serving = async {
            while any_in_use(is_led_elsewhere) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(grace, serving).await;
    }
}

fn has_other_voter(status: &GroupStatusView) -> bool {
    status.data_members().any(|member| member.voter && member.id != status.node_id)
}

/// Also holds during an ordinary election.
fn is_led_elsewhere(status: &GroupStatusView) -> bool {
    status.quorum == Quorum::Reached
        && status.leader.as_ref().is_none_or(|leader| leader.id != status.node_id)
}
