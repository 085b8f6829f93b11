//! Name server metrics.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::node::Node;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Code {
    code: i32,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Group {
    group: String,
}

/// Counters and gauges; clones share them.
#[derive(Clone, Debug, Default)]
pub struct NameMetrics {
    reports: Family<Code, Counter>,
    route_queries: Family<Code, Counter>,
    term: Gauge,
    has_quorum: Gauge,
    unreachable_peers: Gauge,
    voters: Gauge,
    feature_level: Gauge,
    max_feature_level: Gauge,
    leads: Gauge,
    applied: Gauge,
    committed: Gauge,
    groups: Gauge,
    lost_groups: Gauge,
    topics: Gauge,
    contact_age_ms: Gauge,
    witness_log_bytes: Family<Group, Gauge>,
}

impl NameMetrics {
    /// Registers all metrics.
    pub fn register(&self, registry: &mut Registry) {
        for (name, help, counter) in [
            ("raftmq_name_reports", "Broker reports and heartbeats, by response code", &self.reports),
            ("raftmq_name_route_queries", "Route queries, by response code", &self.route_queries),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry.register(
            "raftmq_name_witness_log_bytes",
            "Bytes of the log of a witness on this name server",
            self.witness_log_bytes.clone(),
        );
        let mut add = |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        add("raftmq_name_feature_level", "Feature level of the name server group", &self.feature_level);
        add(
            "raftmq_name_feature_level_max",
            "Highest feature level this node supports",
            &self.max_feature_level,
        );
        add("raftmq_name_has_quorum", "1 while this node is in contact with a quorum", &self.has_quorum);
        add(
            "raftmq_name_unreachable_peers",
            "Name servers that this node cannot reach",
            &self.unreachable_peers,
        );
        add("raftmq_name_voters", "Voting members of the name server group", &self.voters);
        add("raftmq_name_term", "Highest Raft term seen", &self.term);
        add("raftmq_name_leads", "1 while this node is the name servers' leader", &self.leads);
        add("raftmq_name_applied_index", "Last applied log index", &self.applied);
        add("raftmq_name_committed_index", "Last log index known to be committed", &self.committed);
        add("raftmq_name_broker_groups", "Registered broker groups", &self.groups);
        add("raftmq_name_broker_groups_lost", "Broker groups whose heartbeats timed out", &self.lost_groups);
        add("raftmq_name_topics", "Topics that have a route", &self.topics);
        let help =
            "Milliseconds since the last confirmed contact with the leader and a quorum, or -1 if none";
        add("raftmq_name_contact_age_ms", help, &self.contact_age_ms);
    }

    /// Counts a report.
    pub fn count_report(&self, code: i32) {
        self.reports.get_or_create(&Code { code }).inc();
    }

    /// Counts a route query.
    pub fn count_route_query(&self, code: i32) {
        self.route_queries.get_or_create(&Code { code }).inc();
    }

    /// Updates the gauges from the node's state.
    pub(crate) fn refresh(&self, node: &Node) {
        let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let status = node.raft.status();
        self.feature_level.set(status.feature_level.into());
        self.max_feature_level.set(status.max_feature_level.into());
        self.term.set(to_i64(status.term.0));
        let has_quorum = status.quorum == mq_raft::Quorum::Reached;
        self.has_quorum.set(has_quorum.into());
        self.unreachable_peers.set(to_i64(status.unreachable.len() as u64));
        self.voters.set(to_i64(status.members.iter().filter(|member| member.voter).count() as u64));
        self.leads.set(i64::from(status.leader_ready && has_quorum));
        self.applied.set(to_i64(status.applied.map_or(0, |index| index.0)));
        self.committed.set(to_i64(status.committed.map_or(0, |index| index.0)));
        self.contact_age_ms.set(node.contact.age_ms(node.now_ms()).map_or(-1, to_i64));
        for witness in node.witnesses.all().iter() {
            let bytes = witness.log().map_or(0, |log| log.used_bytes());
            self.witness_log_bytes.get_or_create(&Group { group: witness.status().group }).set(to_i64(bytes));
        }
        let tables = node.state.read();
        self.groups.set(to_i64(tables.table.groups().count() as u64));
        self.lost_groups
            .set(to_i64(tables.table.groups().filter(|group| group.record().lost).count() as u64));
        self.topics.set(to_i64(tables.table.topic_count() as u64));
    }
}
