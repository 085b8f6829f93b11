//! Settings of `mqnamesrv`. [`Config::validate`] checks them before anything is opened.

pub(crate) mod full;
pub mod offline;

use std::path::PathBuf;

use mq_auth::AuthSection;
use mq_node::exposure::Exposure;
use mq_node::tls::{NodeTlsSection, TlsSection};
use mq_raft::{GroupConfig, Limits as RaftLimits, MemberConfig, Role};
pub use mq_raft::{GroupSection, TimerProfile, TimersSection};
use mq_runtime::config_file::in_range;
pub use mq_runtime::telemetry::LoggingSection;
use serde::{Deserialize, Serialize};

/// Name of the name servers' Raft group and of its directory.
pub const GROUP: &str = "name";

/// Settings of a name server. Durations and sizes are integers in the stated unit, or strings such as `"30s"`
/// and `"64MiB"`.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Name of the cluster, identical on every name server and broker. Required.
    pub cluster: String,
    /// Name of this node. It must appear in `name.members`. Required.
    pub node: String,
    /// Data directory, locked by one process at a time. Required.
    pub data: PathBuf,
    /// Listen address for brokers, clients and `mqadmin`, over gRPC or remoting. Default 0.0.0.0:9876.
    pub api_listen: String,
    /// Listen address for Raft replication between name servers, and of witnesses. Default 0.0.0.0:9878.
    pub raft_listen: String,
    /// Listen address for the HTTP endpoints `/metrics`, `/livez`, `/readyz` and `/restartz`. Default 0.0.0.0:9879.
    pub metrics_listen: String,
    /// On an empty data directory, wait to be added to the existing name servers with `mqadmin addMember`
    /// instead of bootstrapping a new group; likewise for each witness without a directory. Ignored for groups that
    /// this node already belongs to. Default false.
    pub join: bool,
    /// The name servers.
    pub name: NameSection,
    /// The broker groups that this node is a witness of.
    pub broker: BrokerSection,
    /// Raft timers, also of the witnesses.
    pub timers: TimersSection,
    /// Resource limits and timeouts.
    pub limits: Limits,
    /// The Raft log. Its layout is fixed when the group is created.
    pub log: LogSection,
    /// TLS for clients, administrators and monitoring.
    pub tls: TlsSection,
    /// Authentication and authorization.
    pub auth: AuthSection,
    /// Mutual TLS between nodes.
    pub node_tls: NodeTlsSection,
    /// The log on stderr.
    pub logging: LoggingSection,
}

/// `[name]`: the members of the name servers' Raft group.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct NameSection {
    /// All name servers. Their order assigns the ids 1 to n, so the list must be identical on every member.
    /// With `join`, it needs to contain only this node.
    pub members: Vec<MemberSection>,
}

/// `[broker]`: the witnesses on this node.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct BrokerSection {
    /// The `[[broker.group]]` table of each broker group that lists this node with `witness = true`, as on its
    /// brokers. Default: none.
    pub group: Vec<GroupSection>,
}

/// One name server.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "a table with the keys node, raft and api")]
pub struct MemberSection {
    /// Name of the node.
    pub node: String,
    /// `host:port` of its Raft listener.
    pub raft: String,
    /// `host:port` of its API listener.
    pub api: String,
}

/// `[limits]`: resource limits and timeouts.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Time without a heartbeat after which a broker group is marked lost, in milliseconds. Default 10,000;
    /// range 1,000 to 600,000.
    pub lost_after_ms: u64,
    /// Time without contact with the leader and a quorum after which this node rejects route queries, in
    /// milliseconds. Default 30,000; range 1,000 to 600,000.
    pub route_age_ms_max: u64,
    /// Maximum number of gRPC connections, and separately of remoting connections, reduced if the open-file limit is too low. Default
    /// 10,000; range 1 to 100,000.
    pub connections_max: u32,
    /// Maximum time a request waits for a leader before it fails with a retryable error, in milliseconds.
    /// Default 400; range 0 to 10,000.
    pub leader_wait_ms: u64,
    /// Minimum free space on the data directory's file system, in bytes. Below it writes are rejected; below
    /// half of it this node also rejects log entries from the leader. Witnesses stop growing at four times as
    /// much, or earlier on a large file system. Default 16 MiB; 0 disables the check.
    pub free_bytes_min: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            lost_after_ms: 10_000,
            route_age_ms_max: 30_000,
            connections_max: 10_000,
            leader_wait_ms: 400,
            free_bytes_min: 16 << 20,
        }
    }
}

/// `[log]`: the Raft log.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// Size of a log segment in bytes: a multiple of 4,096 and at least twice `log.frame_limit`. Default 64
    /// MiB; range 64 KiB to 1 GiB.
    pub segment_size: u64,
    /// Maximum size of a frame (one Raft log entry) in bytes. Default 4 MiB; range 16 KiB to 8 MiB.
    pub frame_limit: u32,
    /// Rate limit for sending snapshots to lagging members, in bytes per second. Default 64 MiB; range 64 KiB
    /// to 16 GiB.
    pub snapshot_bytes_per_second: u64,
    /// Log size in bytes above which the oldest segments are purged, once a checkpoint covers them. Default 1
    /// GiB; at least four times `log.segment_size`.
    pub bytes_max: u64,
}

impl Default for LogSection {
    fn default() -> Self {
        Self {
            segment_size: 64 << 20,
            frame_limit: 4 << 20,
            snapshot_bytes_per_second: 64 << 20,
            bytes_max: 1 << 30,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster: String::new(),
            node: String::new(),
            data: PathBuf::new(),
            api_listen: "0.0.0.0:9876".to_owned(),
            raft_listen: "0.0.0.0:9878".to_owned(),
            metrics_listen: "0.0.0.0:9879".to_owned(),
            join: false,
            name: NameSection::default(),
            broker: BrokerSection::default(),
            timers: TimersSection::default(),
            limits: Limits::default(),
            log: LogSection::default(),
            tls: TlsSection::default(),
            auth: AuthSection::default(),
            node_tls: NodeTlsSection::default(),
            logging: LoggingSection::default(),
        }
    }
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidSetting {
    /// The dotted key.
    pub key: String,
    /// Description of the problem.
    pub problem: String,
}

fn invalid(key: impl Into<String>, problem: impl Into<String>) -> Result<(), InvalidSetting> {
    Err(InvalidSetting { key: key.into(), problem: problem.into() })
}

impl Config {
    /// Checks every setting and returns the first error.
    pub fn validate(&self) -> Result<(), InvalidSetting> {
        // Destructured exhaustively, so that adding a setting without a check fails to compile.
        let Self {
            cluster,
            node,
            data,
            api_listen: _,
            raft_listen: _,
            metrics_listen: _,
            join,
            name,
            broker,
            timers: _,
            limits,
            log,
            tls,
            node_tls,
            auth,
            logging: _,
        } = self;
        for (key, value) in [("cluster", cluster), ("node", node)] {
            if value.is_empty() || value.len() > 64 || !value.chars().all(is_name_char) {
                let rule = "1 to 64 of the characters a-z A-Z 0-9 . _ -";
                invalid(key, format!("invalid name {value:?}: expected {rule}"))?;
            }
        }
        if data.as_os_str().is_empty() {
            invalid("data", "must be set to the data directory")?;
        }
        for (key, value) in self.listen_addresses() {
            check_address(key, value)?;
        }
        name.validate(node)?;
        broker.validate(node, *join)?;
        limits.validate()?;
        tls.validate().or_else(|(key, problem)| invalid(key, problem))?;
        node_tls.validate().or_else(|(key, problem)| invalid(key, problem))?;
        auth.validate(node_tls.mode).or_else(|(key, problem)| invalid(key, problem))?;
        log.validate()
    }

    /// Returns the host at which clients reach this node.
    pub(crate) fn advertised_host(&self) -> Option<String> {
        let own = self.name.members.iter().find(|member| member.node == self.node)?;
        Some(own.api.rsplit_once(':')?.0.to_owned())
    }

    fn listen_addresses(&self) -> [(&'static str, &str); 3] {
        [
            ("api_listen", &self.api_listen),
            ("raft_listen", &self.raft_listen),
            ("metrics_listen", &self.metrics_listen),
        ]
    }

    /// Returns the warnings about unprotected listeners, to log at startup.
    #[must_use]
    pub fn security_warnings(&self) -> Vec<String> {
        let listeners = vec![("api_listen", &*self.api_listen), ("metrics_listen", &*self.metrics_listen)];
        let (raft_listen, tls, node_tls) = (&*self.raft_listen, self.tls.mode, self.node_tls.mode);
        let auth_required = self.auth.mode == mq_auth::AuthMode::Required;
        Exposure { listeners, raft_listen, auth_required, tls, node_tls }.warnings()
    }

    /// Returns this node's configuration of the Raft group.
    #[must_use]
    pub fn group(&self) -> GroupConfig {
        let member = |(index, member): (usize, &MemberSection)| MemberConfig {
            id: index as u64 + 1,
            node: member.node.clone(),
            raft_address: member.raft.clone(),
            api_address: member.api.clone(),
            client_address: String::new(),
            role: Role::Data,
        };
        GroupConfig {
            cluster: self.cluster.clone(),
            group: GROUP.to_owned(),
            node_name: self.node.clone(),
            members: self.name.members.iter().enumerate().map(member).collect(),
            join: self.join,
            dir: self.data.join(GROUP),
            segment_size: self.log.segment_size,
            frame_limit: self.log.frame_limit,
            timers: self.timers.timers(),
            limits: RaftLimits {
                ring_bytes: 8 << 20,
                snapshot_bytes_per_second: self.log.snapshot_bytes_per_second,
                ..RaftLimits::default()
            },
        }
    }
}

impl NameSection {
    fn validate(&self, node: &str) -> Result<(), InvalidSetting> {
        if self.members.is_empty() {
            invalid("name.members", "must list all name servers")?;
        }
        for (index, member) in self.members.iter().enumerate() {
            let MemberSection { node, raft, api } = member;
            let key = |part: &str| format!("name.members[{index}].{part}");
            if self.members[..index].iter().any(|other| other.node == *node) {
                invalid(key("node"), format!("{node:?} is listed twice"))?;
            }
            check_address(&key("raft"), raft)?;
            check_address(&key("api"), api)?;
        }
        if !self.members.iter().any(|member| member.node == node) {
            let names: Vec<&str> = self.members.iter().map(|member| member.node.as_str()).collect();
            invalid("node", format!("{node:?} is not one of name.members [{}]", names.join(", ")))?;
        }
        Ok(())
    }
}

impl BrokerSection {
    fn validate(&self, node: &str, join: bool) -> Result<(), InvalidSetting> {
        GroupSection::validate_all(&self.group, node, join)
            .or_else(|(key, problem)| invalid(key, problem))?;
        for (index, group) in self.group.iter().enumerate() {
            let key = |field| format!("broker.group[{index}].{field}");
            if [GROUP, "tls", "LOCK"].contains(&group.name.as_str()) {
                invalid(
                    key("name"),
                    format!("a name server uses `{}` in its data directory itself", group.name),
                )?;
            }
            if !group.has_witness(node) {
                invalid(
                    key("members"),
                    format!("a name server can only be a witness; give `{node}` `witness = true`"),
                )?;
            }
        }
        Ok(())
    }
}

impl Limits {
    fn validate(&self) -> Result<(), InvalidSetting> {
        let Self { lost_after_ms, route_age_ms_max, connections_max, leader_wait_ms, free_bytes_min: _ } =
            *self;
        let check = |key: &str, checked: Result<(), String>| {
            checked.map_err(|problem| InvalidSetting { key: format!("limits.{key}"), problem })
        };
        check("lost_after_ms", in_range(lost_after_ms, 1_000, 600_000))?;
        check("route_age_ms_max", in_range(route_age_ms_max, 1_000, 600_000))?;
        check("connections_max", in_range(connections_max, 1, 100_000))?;
        check("leader_wait_ms", in_range(leader_wait_ms, 0, 10_000))
    }
}

impl LogSection {
    fn validate(&self) -> Result<(), InvalidSetting> {
        let Self { segment_size, frame_limit, snapshot_bytes_per_second, bytes_max } = *self;
        let check = |key: &str, checked: Result<(), String>| {
            checked.map_err(|problem| InvalidSetting { key: format!("log.{key}"), problem })
        };
        check("segment_size", in_range(segment_size, 64 << 10, 1 << 30))?;
        check("frame_limit", in_range(frame_limit, 16 << 10, 8 << 20))?;
        check("snapshot_bytes_per_second", in_range(snapshot_bytes_per_second, 64 << 10, 16 << 30))?;
        if !segment_size.is_multiple_of(4_096) || segment_size < 2 * u64::from(frame_limit) {
            let rule = format!("a multiple of 4096 and at least twice log.frame_limit ({frame_limit})");
            invalid("log.segment_size", format!("{segment_size} must be {rule}"))?;
        }
        if bytes_max / 4 < segment_size {
            invalid(
                "log.bytes_max",
                format!("{bytes_max} must be at least 4 times log.segment_size ({segment_size})"),
            )?;
        }
        Ok(())
    }
}

fn is_name_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || matches!(char, '.' | '_' | '-')
}

/// Checks the syntax of `host:port`, without resolving it.
fn check_address(key: &str, address: &str) -> Result<(), InvalidSetting> {
    mq_runtime::host_port::check(address).or_else(|problem| invalid(key, problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid_config() -> Config {
        let member = |n: u16| MemberSection {
            node: format!("n{n}"),
            raft: format!("127.0.0.1:{}", 9_878 + n),
            api: format!("127.0.0.1:{}", 9_000 + n),
        };
        Config {
            cluster: "prod".into(),
            node: "n2".into(),
            data: "/data".into(),
            name: NameSection { members: (1..=3).map(member).collect() },
            ..Config::default()
        }
    }

    fn rejected(change: impl FnOnce(&mut Config)) -> String {
        let mut config = valid_config();
        change(&mut config);
        config.validate().expect_err("must be rejected").key
    }

    #[test]
    fn each_bad_value_is_named() {
        assert_eq!(valid_config().validate(), Ok(()));
        assert_eq!(rejected(|c| c.cluster.clear()), "cluster");
        assert_eq!(rejected(|c| c.node = "a b".into()), "node");
        assert_eq!(rejected(|c| c.node = "n9".into()), "node");
        assert_eq!(rejected(|c| c.data = PathBuf::new()), "data");
        assert_eq!(rejected(|c| c.api_listen = "9876".into()), "api_listen");
        assert_eq!(rejected(|c| c.name.members.clear()), "name.members");
        assert_eq!(rejected(|c| c.name.members[2].api = "h:70000".into()), "name.members[2].api");
        assert_eq!(rejected(|c| c.name.members[1].node = "n1".into()), "name.members[1].node");
        assert_eq!(rejected(|c| c.name.members[0].raft = "a:1;b:1".into()), "name.members[0].raft");
        assert_eq!(rejected(|c| c.limits.lost_after_ms = 0), "limits.lost_after_ms");
        assert_eq!(rejected(|c| c.limits.connections_max = 0), "limits.connections_max");
        assert_eq!(rejected(|c| c.log.segment_size = 65_537), "log.segment_size");
    }

    #[test]
    fn members_get_their_ids_in_list_order() {
        let group = valid_config().group();
        assert_eq!(group.members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!((group.node_name.as_str(), group.dir), ("n2", PathBuf::from("/data/name")));
    }
}
