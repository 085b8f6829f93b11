//! Metrics of the conditions in `docs/health.md`.

use mq_raft::Quorum;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{BrokerGroupLabel, signed};
use crate::cluster::routes::Routes;
use crate::group::Groups;

#[derive(Debug, Default)]
pub(crate) struct HealthMetrics {
    has_quorum: Family<BrokerGroupLabel, Gauge>,
    unreachable_peers: Family<BrokerGroupLabel, Gauge>,
    registration_rejected: Family<BrokerGroupLabel, Gauge>,
    name_servers_unreachable: Gauge,
}

impl HealthMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        for (name, help, metric) in [
            ("raftmq_has_quorum", "1 while this member is in contact with a quorum", &self.has_quorum),
            ("raftmq_unreachable_peers", "Peers that this member cannot reach", &self.unreachable_peers),
            (
                "raftmq_registration_rejected",
                "1 while the name servers reject this leader's reports",
                &self.registration_rejected,
            ),
        ] {
            registry.register(name, help, metric.clone());
        }
        let help = "1 while no name server can be reached";
        registry.register("raftmq_name_servers_unreachable", help, self.name_servers_unreachable.clone());
    }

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
