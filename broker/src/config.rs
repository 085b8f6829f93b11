//! Settings of `mqbroker`. [`BrokerConfig::validate`] checks them before anything is opened.

pub(crate) mod changes;
mod compat;
mod console;
mod consume;
mod convert;
pub(crate) mod delay_levels;
pub mod offline;
mod remoting;
mod validate;
mod warnings;

use std::path::PathBuf;

pub use mq_auth::{AuthMode, AuthSection};
use mq_protocol::message::record::PROPERTIES_LIMIT;
pub use mq_raft::{GroupSection, MemberSection, TimerProfile, TimersSection};
pub use mq_runtime::telemetry::LoggingSection;
use serde::{Deserialize, Serialize};

pub use self::compat::{Config, Limits};
pub use self::console::ConsoleSection;
pub use self::consume::ConsumeSection;
pub use self::remoting::{PortSection, RemotingSection};

use crate::tls::{NodeTlsSection, TlsSection};

/// Settings of a broker. Durations and sizes are integers in the stated unit, or strings such as `"30s"` and
/// `"64MiB"`.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct BrokerConfig {
    /// Name of the cluster, identical on every name server and broker. Required.
    pub cluster: String,
    /// Name of this node. It must appear in the member list of each of its broker groups. Required.
    pub node: String,
    /// Data directory, locked by one process at a time. Required.
    pub data: PathBuf,
    /// Host name or IP address under which clients reach this node. It replaces the host of this node's
    /// `client` address in routes, and is the store host of its messages and a name in its self-signed
    /// certificate. Default: the host of that address.
    pub advertise: Option<String>,
    /// Listen address for gRPC clients. Default 0.0.0.0:8081.
    pub client_listen: String,
    /// Listen address for other nodes, `mqadmin` and the remoting clients of one broker group. Default 0.0.0.0:10911.
    pub api_listen: String,
    /// Listen address for Raft replication between brokers. Default 0.0.0.0:10912.
    pub raft_listen: String,
    /// Listen address for the HTTP endpoint `/metrics`. Default 0.0.0.0:5557.
    pub metrics_listen: String,
    /// Listen address for the web console and the HTTP probes `/livez`, `/readyz` and `/restartz`. Default 0.0.0.0:8082.
    pub admin_listen: String,
    /// Create unknown topics on first use (route query, send or receive). Default false.
    pub auto_create_topics: bool,
    /// Create unknown consumer groups on their first receive. Default true.
    pub auto_create_groups: bool,
    /// Ignore the namespaces of gRPC clients, as RocketMQ does, so that they share topics and consumer groups with remoting
    /// clients. Use the same value on every broker. Default false.
    pub ignore_namespaces: bool,
    /// Number of queues of a topic that is created on first use. A remoting producer may ask for fewer, and by default
    /// asks for 4. Default 8; range 1 to 1,024.
    pub default_topic_queues: u32,
    /// Mask for the permission of every topic in this node's broker groups, like RocketMQ's `brokerPermission`: 6 for
    /// read and write, 4 for read only, 2 for write only and 0 for neither. Default 6; range 0 to 7.
    pub permission: u32,
    /// Delays of the levels that remoting producers and retries use, separated by spaces, in the units `s`, `m`, `h` and
    /// `d`. None may exceed `limits.delay_ms_max`. Default: RocketMQ's 18 levels, from 1 s to 2 h.
    pub delay_levels: String,
    /// Age in seconds after which dead letters are deleted, at any hour and whether or not they were redriven, unless their topic
    /// has its own retention. Default 0: `retention.file_reserved_s` applies. Range 0 to 315,360,000 (10 years).
    pub dead_letter_reserved_s: u64,
    /// For a broker group without local data, wait to be added to the existing group with `mqadmin addMember`
    /// instead of bootstrapping it. Ignored for groups that this node already belongs to. Default false.
    pub join: bool,
    /// Transfer surplus leaderships to other members, so that every node leads about as many broker groups.
    /// Default true.
    pub balance_leaders: bool,
    /// Serve applications and RocketMQ's tools without valid credentials. The console, users and rules, backups and
    /// changes of members still need a user. Needs `auth.mode = "required"`; set it on all servers. Default false.
    pub allow_anonymous: bool,
    /// The name servers.
    pub name: NameSection,
    /// The broker groups that this process is a member of.
    pub broker: BrokerSection,
    /// Raft timers.
    pub timers: TimersSection,
    /// Resource limits and timeouts.
    pub limits: LimitsSection,
    /// The CommitLog. Its layout is fixed when a group is created.
    pub log: LogSection,
    /// Disk usage watermarks.
    pub disk: DiskSection,
    /// Message retention.
    pub retention: RetentionSection,
    /// TLS for clients, administrators and monitoring.
    pub tls: TlsSection,
    /// Authentication and authorization.
    pub auth: AuthSection,
    /// The web console.
    pub console: ConsoleSection,
    /// Mutual TLS between nodes.
    pub node_tls: NodeTlsSection,
    /// Automatic renewal of invisible durations.
    pub consume: ConsumeSection,
    /// RocketMQ's remoting protocol.
    pub remoting: RemotingSection,
    /// The log on stderr.
    pub logging: LoggingSection,
    /// Whether a source of settings names `retention.wait_for_member_s`, even with its default.
    #[serde(skip)]
    pub(crate) sets_member_wait: bool,
}

pub(crate) const MEMBER_WAIT: &str = "retention.wait_for_member_s";

impl BrokerConfig {
    /// Returns the loaded settings, which remember what was set explicitly.
    #[doc(hidden)]
    #[must_use]
    pub fn from_loaded(loaded: mq_runtime::config_file::Loaded<Self>) -> Self {
        Self { sets_member_wait: loaded.is_set(MEMBER_WAIT), ..loaded.settings }
    }

    /// Returns the broker groups whose data this node stores, as opposed to those that it is a witness of.
    pub(crate) fn data_groups(&self) -> impl Iterator<Item = &GroupSection> {
        self.broker.group.iter().filter(|group| !group.has_witness(&self.node))
    }

    /// Returns whether a send may create its topic.
    pub(crate) fn creates_topics(&self) -> bool {
        self.auto_create_topics && self.permission & mq_protocol::plan::WRITE != 0
    }

    pub(crate) fn witnessed_groups(&self) -> Vec<GroupSection> {
        self.broker.group.iter().filter(|group| group.has_witness(&self.node)).cloned().collect()
    }
}

/// `[retention]`: when CommitLog segments are deleted. Each group's leader decides and replicates the
/// decision. A value that was set with `mqadmin updateBrokerConfig` overrides the one here.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct RetentionSection {
    /// Age in seconds of a segment's last message after which the segment may be deleted, whether or not it
    /// was consumed, unless the topic has its own retention. Measured in the group's due time. Default 259,200 (72 h); range 1 to 315,360,000 (10
    /// years).
    pub file_reserved_s: u64,
    /// Hours of the day (UTC, 0 to 23) during which expired segments are deleted. An empty list means any
    /// hour. Default `[4]`.
    pub delete_when: Vec<u8>,
    /// Maximum size in bytes of each broker group's CommitLog and kept files. Above it the oldest segments are deleted,
    /// whether or not they were consumed. Default 0 (unlimited); otherwise at least three times
    /// `log.segment_size`.
    pub log_bytes_max: u64,
    /// Interval between retention checks, in milliseconds. Default 10,000; range 100 to 600,000.
    pub clean_interval_ms: u64,
    /// Time in seconds since a member was last seen during which the log entries that it still needs are not
    /// purged. Default 86,400 (24 h), and 10 from `disk.clean_forcibly_percent` on; a value that is set applies to any disk. Range 0
    /// to 2,592,000 (30 days).
    pub wait_for_member_s: u64,
    /// Policy once disk usage reaches `disk.clean_forcibly_percent`. `refuse` (default): delete only messages
    /// that every consumer group has consumed, and reject sends at `disk.refuse_percent`. `delete`:
    /// delete the oldest segments, consumed or not.
    pub when_full: WhenFull,
}

/// The retention policy for a nearly full disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum WhenFull {
    /// Keep unconsumed messages and reject new sends.
    #[default]
    Refuse,
    /// Delete the oldest messages, consumed or not.
    Delete,
}

impl Default for RetentionSection {
    fn default() -> Self {
        Self {
            file_reserved_s: 72 * 3_600,
            delete_when: vec![4],
            log_bytes_max: 0,
            clean_interval_ms: 10_000,
            wait_for_member_s: 86_400,
            when_full: WhenFull::Refuse,
        }
    }
}

/// `[disk]`: usage watermarks, as percentages of the space that this process could use on the data
/// directory's file system.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct DiskSection {
    /// Disk usage in percent from which expired segments are deleted at any hour, ignoring
    /// `retention.delete_when`. Default 75; range 1 to 99.
    pub clean_percent: u64,
    /// Disk usage in percent from which the oldest segments are deleted before they expire, subject to
    /// `retention.when_full`. Default 85; range 1 to 99.
    pub clean_forcibly_percent: u64,
    /// Disk usage in percent from which sends are rejected as busy. Default 90; range 1 to 99.
    pub refuse_percent: u64,
    /// Bytes reserved in `<data>/headroom` so that acks, deletions and checkpoints continue on a full file
    /// system. When less than a quarter of the reserve (at least 4 MiB) remains, no further writes are
    /// accepted. Default 64 MiB; range 0 to 16 GiB.
    pub headroom_bytes: u64,
}

impl Default for DiskSection {
    fn default() -> Self {
        Self { clean_percent: 75, clean_forcibly_percent: 85, refuse_percent: 90, headroom_bytes: 64 << 20 }
    }
}

/// `[name]`: the name servers to register with.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct NameSection {
    /// API addresses (`host:9876`) of the name servers. Default: the variable `NAMESRV_ADDR`. With an empty list,
    /// brokers serve routes on their own.
    /// An entry may itself be a list separated by `;` or `,`, like RocketMQ's `namesrvAddr`.
    #[serde(deserialize_with = "address_lists")]
    pub members: Vec<String>,
}

fn address_lists<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let split = |entry: String| match mq_runtime::host_port::split_list(&entry) {
        // An empty entry is kept so that validation rejects it.
        addresses if addresses.is_empty() => vec![entry],
        addresses => addresses,
    };
    Ok(Vec::<String>::deserialize(deserializer)?.into_iter().flat_map(split).collect())
}

/// `[broker]`: the broker groups on this node.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct BrokerSection {
    /// One `[[broker.group]]` table per broker group. At least one is required, except on a gateway.
    pub group: Vec<GroupSection>,
}

/// `[log]`: the CommitLog.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// Size of a CommitLog segment in bytes: a multiple of 4,096 and at least twice `log.frame_limit`.
    /// Default 1 GiB; range 64 KiB to 8 GiB.
    pub segment_size: u64,
    /// Maximum size of a frame (one Raft log entry) in bytes. The default holds any `limits.body_bytes_max`; a lower value
    /// must exceed it by the size of a message's properties and headers. Default 8 MiB; range 16 KiB to 8 MiB.
    pub frame_limit: u32,
    /// Rate limit per broker group for sending snapshots to lagging members, in bytes per second. Default 64
    /// MiB; range 64 KiB to 16 GiB.
    pub snapshot_bytes_per_second: u64,
}

impl Default for LogSection {
    fn default() -> Self {
        Self { segment_size: 1 << 30, frame_limit: 8 << 20, snapshot_bytes_per_second: 64 << 20 }
    }
}

/// `[limits]`: resource limits and timeouts.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct LimitsSection {
    /// Maximum size of a message body as sent, in bytes. A body above 4 MiB needs feature level 14. Default 4 MiB;
    /// range 1 byte to 8 MiB.
    pub body_bytes_max: u32,
    /// Maximum combined size of a message's user properties, tag and keys, in bytes. Together with the system
    /// properties, they must also fit in 32,767 encoded bytes. Default 32,767; range 1 to 32,767.
    pub properties_bytes_max: u32,
    /// Maximum number of user properties per message. Default 8,192, which is more than fit; range 1 to 8,192.
    pub properties_count_max: u32,
    /// Maximum number of messages in a receive response. Official push consumers are told to ask for at most 32.
    /// Default 256; range 1 to 1,024.
    pub receive_batch_max: u32,
    /// Maximum number of messages in the response to a remoting pull. Default 32, or `limits.receive_batch_max` if that is
    /// lower; range 1 to 1,024.
    pub pull_batch_max: u32,
    /// Maximum stored bytes in the response to a remoting pull, unless its first message alone is larger. Default 256 KiB;
    /// range 1 byte to 4 MiB.
    pub pull_bytes_max: u32,
    /// Maximum long-polling time of a receive, in milliseconds. Default 20,000; range 100 to 60,000.
    pub poll_ms_max: u64,
    /// Minimum invisible duration of a receive without automatic renewal, in milliseconds. Default 10,000;
    /// range 1 to `limits.invisible_ms_max`.
    pub invisible_ms_min: u64,
    /// Maximum invisible duration in milliseconds. Default 12 h; range 1 s to 7 days.
    pub invisible_ms_max: u64,
    /// Maximum bytes of sends awaiting commit, per broker group. Above it, the sends of the topic and user with the
    /// longest queue are rejected as busy. Default 64 MiB; range 1 MiB to 4 GiB, and at
    /// least twice `limits.body_bytes_max`.
    pub in_flight_bytes_max: u64,
    /// Maximum bytes of log not yet flushed to disk, per broker group. Above it requests are rejected as
    /// busy. Default 32 MiB; range 1 MiB to 4 GiB.
    pub unflushed_bytes_max: u64,
    /// Maximum number of committed but unapplied entries, per broker group. Above it requests are rejected as
    /// busy. Their bytes count toward `limits.in_flight_bytes_max`. Default 256; range 16 to 65,536.
    pub apply_lag_max: u64,
    /// Maximum unacknowledged bytes in flight to each follower, per broker group. A single larger entry is
    /// still sent. Default 8 MiB; range 1 MiB to 1 GiB.
    pub follower_bytes_max: u64,
    /// Number of ConsumeQueue files kept open per broker group. Others are opened on demand. Default 256;
    /// range 16 to 65,536.
    pub queue_files_max: u32,
    /// Number of CommitLog segments kept open per broker group. Others are opened on demand. Default 256;
    /// range 16 to 65,536.
    pub segment_files_max: u32,
    /// Maximum number of file descriptors for the process. Files are reserved first and connections get the
    /// rest; the broker does not start if too few remain. Default 0 (the system's limit); otherwise at least
    /// 512.
    pub open_files_max: u64,
    /// Maximum number of waiting receives and pulls per process. A consumer group holds at most as many as remain free.
    /// Default 500,000; range 1 to 1,000,000.
    pub waiting_receives_max: u32,
    /// Maximum bytes of receive and pull responses that clients have not read yet, per process. A consumer
    /// group gets no further messages while it has as many as remain free. Default 256 MiB; range 32 MiB to 64 GiB.
    pub unread_bytes_max: u64,
    /// Maximum number of client connections, over gRPC and remoting together. The API port accepts a quarter as
    /// many gRPC connections, but at least 16. Default 10,000; range 1 to 1,000,000.
    pub connections_max: u32,
    /// Maximum number of clients tracked in memory. A remoting client counts once per consumer group. Default 200,000;
    /// range 1 to 1,000,000.
    pub clients_max: u32,
    /// Maximum number of topics, and of consumer groups, that have metric series of their own. The others are summed under
    /// the name `%OTHER%`. The lag gauges keep this many subscriptions, those with the most lag. Default 1,000,000;
    /// range 0 to 1,000,000.
    pub metric_names_max: u32,
    /// Maximum time a request waits for a leader before it fails with a retryable error, in milliseconds.
    /// Default 1,800; range 0 to 10,000.
    pub leader_wait_ms_max: u64,
    /// Maximum time a request waits for its commit before the outcome is reported as unknown, in
    /// milliseconds. Default 1,900; range 100 to 60,000.
    pub commit_wait_ms_max: u64,
    /// Maximum delay of a message's delivery time, in milliseconds. Default 40 days; range 1 s to 3,650 days.
    pub delay_ms_max: u64,
    /// Time from storing a half message to its first transaction check, in milliseconds, unless the message
    /// overrides it. Default 6,000; range 100 to 3,600,000.
    pub transaction_check_after_ms: u64,
    /// Interval between checks of a transaction, in milliseconds. Default 30,000; range 100 to 3,600,000.
    pub transaction_check_interval_ms: u64,
    /// Number of checks after which an unresolved transaction expires. Default 15; range 1 to 1,000.
    pub transaction_checks_max: u32,
    /// Age in milliseconds at which an unresolved transaction expires even if it was not checked that often
    /// because no producer was connected. Default 72 h; range 1 s to 365 days.
    pub transaction_age_ms_max: u64,
}

impl LimitsSection {
    /// Messages per response for a client that does not choose, as in RocketMQ.
    pub(crate) const DEFAULT_RECEIVE_BATCH: u32 = 32;
    /// The highest value of `receive_batch_max`.
    pub(crate) const RECEIVE_BATCH_LIMIT: u32 = 1_024;
    /// The highest value of `properties_count_max`. An encoded property with a value takes at least four bytes.
    pub(crate) const PROPERTIES_COUNT_LIMIT: u32 = 8_192;

    /// Returns the latest first check of a transaction that leaves time for all others before it expires.
    pub(crate) fn last_first_check_ms(&self) -> u64 {
        let checking = self.transaction_check_interval_ms.saturating_mul(self.transaction_checks_max.into());
        self.transaction_age_ms_max.saturating_sub(checking)
    }

    /// Returns the most messages in the response to a remoting pull.
    pub(crate) fn pull_batch(&self) -> u32 {
        match self.pull_batch_max {
            Self::DEFAULT_RECEIVE_BATCH => self.default_receive_batch(),
            configured => configured,
        }
    }

    /// Returns the batch size for clients that do not choose one.
    pub(crate) fn default_receive_batch(&self) -> u32 {
        self.receive_batch_max.min(Self::DEFAULT_RECEIVE_BATCH)
    }
}

impl Default for LimitsSection {
    fn default() -> Self {
        Self {
            body_bytes_max: 4 << 20,
            properties_bytes_max: PROPERTIES_LIMIT as u32,
            properties_count_max: Self::PROPERTIES_COUNT_LIMIT,
            receive_batch_max: 256,
            pull_batch_max: Self::DEFAULT_RECEIVE_BATCH,
            pull_bytes_max: 256 << 10,
            poll_ms_max: 20_000,
            invisible_ms_min: 10_000,
            invisible_ms_max: 12 * 3_600_000,
            in_flight_bytes_max: 64 << 20,
            unflushed_bytes_max: 32 << 20,
            apply_lag_max: 256,
            follower_bytes_max: 8 << 20,
            queue_files_max: 256,
            segment_files_max: 256,
            open_files_max: 0,
            waiting_receives_max: 500_000,
            unread_bytes_max: 256 << 20,
            connections_max: 10_000,
            clients_max: 200_000,
            metric_names_max: 1_000_000,
            leader_wait_ms_max: 1_800,
            commit_wait_ms_max: 1_900,
            delay_ms_max: mq_protocol::internal::DEFAULT_DELAY_MS_MAX,
            transaction_check_after_ms: 6_000,
            transaction_check_interval_ms: 30_000,
            transaction_checks_max: 15,
            transaction_age_ms_max: 72 * 3_600_000,
        }
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            cluster: String::new(),
            node: String::new(),
            data: PathBuf::new(),
            advertise: None,
            client_listen: "0.0.0.0:8081".into(),
            api_listen: "0.0.0.0:10911".into(),
            raft_listen: "0.0.0.0:10912".into(),
            metrics_listen: "0.0.0.0:5557".into(),
            admin_listen: "0.0.0.0:8082".into(),
            auto_create_topics: false,
            auto_create_groups: true,
            ignore_namespaces: false,
            default_topic_queues: mq_protocol::placement::DEFAULT_QUEUES,
            permission: 6,
            delay_levels: delay_levels::DEFAULT.to_owned(),
            dead_letter_reserved_s: 0,
            sets_member_wait: false,
            join: false,
            balance_leaders: true,
            allow_anonymous: false,
            name: NameSection::default(),
            broker: BrokerSection::default(),
            timers: TimersSection::default(),
            limits: LimitsSection::default(),
            log: LogSection::default(),
            disk: DiskSection::default(),
            retention: RetentionSection::default(),
            tls: TlsSection::default(),
            auth: AuthSection::default(),
            console: ConsoleSection::default(),
            node_tls: NodeTlsSection::default(),
            consume: ConsumeSection::default(),
            remoting: RemotingSection::default(),
            logging: LoggingSection::default(),
        }
    }
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("setting `{key}`: {problem}")]
pub struct ConfigError {
    /// The dotted key.
    pub key: String,
    /// Description of the problem, including the value and the allowed range.
    pub problem: String,
}
