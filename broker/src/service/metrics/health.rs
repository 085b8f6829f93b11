//! Health metrics; `docs/operations/monitoring.md` explains how to alert on them.

use mq_raft::Quorum;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{BrokerGroupLabel, GroupGauge, define_metrics, signed};
use crate::cluster::routes::Routes;
use crate::group::Groups;

define_metrics! {
    pub(crate) struct HealthMetrics {}
    fn register {
        has_quorum: GroupGauge = "raftmq_has_quorum", "1 while this member is in contact with a quorum",
        unreachable_peers: GroupGauge = "raftmq_unreachable_peers", "Peers that this member cannot reach",
        registration_rejected: GroupGauge = "raftmq_registration_rejected",
            "1 while the name servers reject this leader's reports",
        name_servers_unreachable: Gauge = "raftmq_name_servers_unreachable",
            "1 while no name server can be reached",
    }
}

impl HealthMetrics {
    pub(crate) fn refresh(&self, groups: &Groups, routes: &Routes) {
        self.name_servers_unreachable.set(routes.name_server_error().is_some().into());
        for (name, _) in groups.absent() {
            self.has_quorum.get_or_create(&BrokerGroupLabel { group: name.to_owned() }).set(0);
        }
        for group in groups.iter() {
            let (label, status) = (BrokerGroupLabel { group: group.name.clone() }, group.raft.status());
            self.has_quorum.get_or_create(&label).set((status.quorum == Quorum::Reached).into());
            self.unreachable_peers.get_or_create(&label).set(signed(status.unreachable.len() as u64));
            self.registration_rejected
                .get_or_create(&label)
                .set(group.registration.reason().is_some().into());
        }
    }
}
