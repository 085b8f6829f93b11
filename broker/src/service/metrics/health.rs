//! Health metrics; `docs/operations/monitoring.md` explains how to alert on them.

use mq_raft::Quorum;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::series::Series;
use super::{BrokerGroupLabel, GroupGauge, define_metrics, label_value, signed};
use crate::cluster::routes::Routes;
use crate::group::Groups;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct MemberLabel {
    group: String,
    member: u64,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct NamedMemberLabels {
    group: String,
    member: u64,
    member_node: String,
    role: &'static str,
    voter: bool,
}

define_metrics! {
    pub(crate) struct HealthMetrics {}
    fn register {
        has_quorum: GroupGauge = "raftmq_has_quorum", "1 while this member is in contact with a quorum",
        unreachable_peers: GroupGauge = "raftmq_unreachable_peers", "Peers that this member cannot reach",
        voters: GroupGauge = "raftmq_voters", "Voting members of the group, including witnesses",
        member_up: Series<NamedMemberLabels> = "raftmq_member_up",
            "1 for this member and for each member that it can reach, otherwise 0",
        member_lag: Series<MemberLabel> = "raftmq_member_lag_entries",
            "Log entries by which a member lags (leader only)",
        member_in_flight: Series<MemberLabel> = "raftmq_member_in_flight_bytes",
            "Bytes sent to a member and not yet acknowledged (leader only)",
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
        let (mut up, mut lag, mut in_flight) = (Vec::new(), Vec::new(), Vec::new());
        for group in groups.iter() {
            let (label, status) = (BrokerGroupLabel { group: group.name.clone() }, group.raft.status());
            self.has_quorum.get_or_create(&label).set((status.quorum == Quorum::Reached).into());
            self.unreachable_peers.get_or_create(&label).set(signed(status.unreachable.len() as u64));
            self.registration_rejected
                .get_or_create(&label)
                .set(group.registration.reason().is_some().into());
            let voters = status.members.iter().filter(|member| member.voter).count();
            self.voters.get_or_create(&label).set(signed(voters as u64));
            for member in &status.members {
                let named = NamedMemberLabels {
                    group: group.name.clone(),
                    member: member.id,
                    member_node: label_value(&member.node),
                    role: member.role.as_str(),
                    voter: member.voter,
                };
                up.push((named, u64::from(!status.unreachable.contains_key(&member.id))));
                if let Some(matched) = member.matched.filter(|_| status.leader_ready) {
                    let label = MemberLabel { group: group.name.clone(), member: member.id };
                    lag.push((label.clone(), status.last.map_or(0, |last| last.0.saturating_sub(matched.0))));
                    in_flight.push((label, member.in_flight_bytes));
                }
            }
        }
        self.member_up.set_all(up);
        self.member_lag.set_all(lag);
        self.member_in_flight.set_all(in_flight);
    }
}
