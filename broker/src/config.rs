//! Settings of `mqbroker`: plain data, checked once by [`Config::validate`] before anything is opened.

mod validate;
mod warnings;

use std::path::PathBuf;

pub use mq_raft::{TimerProfile, TimersSection};
use serde::{Deserialize, Serialize};

pub use crate::consume::ConsumeSection;

use crate::tls::TlsSection;

/// All settings of one broker process.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Name of the cluster; the same on every name server and broker. Must be set.
    pub cluster: String,
    /// Name of this node; one of the members of each of its broker groups. Must be set.
    pub node: String,
    /// Data folder; one process at a time. Must be set.
    pub data: PathBuf,
    /// Store host of this node's messages, and an extra name in its self-signed certificate. Routes do not use it: they
    /// carry the `client` address from the member list. Default: the host of that address.
    pub advertise: Option<String>,
    /// Clients speak gRPC here. Default 0.0.0.0:8081.
    pub client_listen: String,
    /// Nodes and administrators speak gRPC here. Default 0.0.0.0:10911.
    pub api_listen: String,
    /// Raft between brokers. Default 0.0.0.0:10912.
    pub raft_listen: String,
    /// `/metrics`. Default 0.0.0.0:5557.
    pub metrics_listen: String,
    /// `/livez` and `/readyz`. Default 0.0.0.0:8082.
    pub admin_listen: String,
    /// Unknown topics are created at their first use (route query, send, receive). Default false.
    pub auto_create_topics: bool,
    /// Unknown subscription groups are created at their first receive. Default false.
    pub auto_create_groups: bool,
    /// Groups whose folder is fresh take no part in forming themselves, but wait until this node is added to groups that
    /// exist (`mqadmin addMember`). Ignored for groups that this node is a member of. Default false.
    pub join: bool,
    /// The name servers.
    pub name: NameSection,
    /// The broker groups that this process is a member of.
    pub broker: BrokerSection,
    /// Raft timers.
    pub timers: TimersSection,
    /// Bounds; exceeding one is a named error at the caller.
    pub limits: Limits,
    /// The CommitLog. Fixed for a group at its birth.
    pub log: LogSection,
    /// Room on disk.
    pub disk: DiskSection,
    /// How long messages are kept.
    pub retention: RetentionSection,
    /// TLS on the client port.
    pub tls: TlsSection,
    /// Deliveries that the server renews.
    pub consume: ConsumeSection,
}

/// `[retention]`. The leader decides for its group; what it decides is a command in the log.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct RetentionSection {
    /// A CommitLog file may go when its last message is this old, in seconds of the group's due time, whether or not it was
    /// consumed. Default 259,200 (72 h); 1 – 315,360,000 (10 years).
    pub file_reserved_s: u64,
    /// Hours of the day (UTC) at which files that are old enough go. Default `[4]`; each 0 – 23; empty = at any hour.
    pub delete_when: Vec<u8>,
    /// Bytes of CommitLog per broker group, beyond which the oldest files go, whether or not they are consumed. Default 0 =
    /// no bound; else at least three files.
    pub log_bytes_max: u64,
    /// Pause between two looks in ms. Default 10,000; 100 – 600,000.
    pub clean_interval_ms: u64,
    /// For this long a member that was seen keeps what it lacks from being given up, in seconds. Default 86,400 (24 h);
    /// 0 – 2,592,000.
    pub wait_for_member_s: u64,
    /// What a disk at `disk.clean_forcibly_percent` costs. Default `refuse`: only files of which every consumer group has
    /// settled everything; sends are refused at `disk.refuse_percent`. `delete`: the oldest files.
    pub when_full: WhenFull,
}

/// What goes first when the disk is full.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum WhenFull {
    /// New messages: sends are refused.
    #[default]
    Refuse,
    /// The oldest messages, consumed or not.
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

/// `[disk]`. Shares are of what this process could use of the data folder's file system.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct DiskSection {
    /// From this use on files that are old enough go at any hour. Default 75; 1 – 99.
    pub clean_percent: u64,
    /// From this use on the oldest files go although they are not old enough; see `retention.when_full`. Default 85;
    /// 1 – 99.
    pub clean_forcibly_percent: u64,
    /// Sends are refused as busy while the file system is used to this share or more. Default 90; 1 – 99.
    pub refuse_percent: u64,
    /// Bytes that are kept (in `<data>/headroom`) for the moment when the file system is full, so that acks, deletions and
    /// checkpoints go on. With less than a quarter of it left (4 MiB at least) nothing is taken in any more. Default 64 MiB;
    /// 0 – 16 GiB.
    pub headroom_bytes: u64,
}

impl Default for DiskSection {
    fn default() -> Self {
        Self { clean_percent: 75, clean_forcibly_percent: 85, refuse_percent: 90, headroom_bytes: 64 << 20 }
    }
}

/// `[name]`.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct NameSection {
    /// API addresses (`host:9876`) of the name servers. Default: none; the brokers then answer routes alone.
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

/// `[broker]`.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct BrokerSection {
    /// `[[broker.group]]`, at least one.
    pub group: Vec<GroupSection>,
}

/// One broker group: one Raft group, one CommitLog.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct GroupSection {
    /// Name of the broker group, as clients see it in routes (`brokerName`).
    pub name: String,
    /// Its members in the order that gives them their ids 1…n; the same list on each of them. With `join`, at least this
    /// node itself.
    pub members: Vec<MemberSection>,
}

/// One member of a broker group.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "a table with the keys node, raft, api and client")]
pub struct MemberSection {
    /// Name of the node.
    pub node: String,
    /// `host:port` of its Raft listener.
    pub raft: String,
    /// `host:port` of its API listener.
    pub api: String,
    /// `host:port` of its client listener; what routes show.
    pub client: String,
}

/// `[log]`.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// Bytes of one CommitLog file. Default 1 GiB; 64 KiB – 8 GiB, a multiple of 4,096 and at least
    /// twice the frame limit.
    pub segment_size: u64,
    /// Most bytes of one frame. Default 8 MiB; 16 KiB – 8 MiB.
    pub frame_limit: u32,
    /// Bytes a second that snapshots for members that are behind may take, per broker group. Default 64 MiB; 64 KiB –
    /// 16 GiB.
    pub snapshot_bytes_per_second: u64,
}

impl Default for LogSection {
    fn default() -> Self {
        Self { segment_size: 1 << 30, frame_limit: 8 << 20, snapshot_bytes_per_second: 64 << 20 }
    }
}

/// `[limits]`. Shipped values are those of the design; each is enforced with a named error.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Largest body in bytes as sent. Default 4 MiB; 1 – 4 MiB.
    pub body_bytes_max: u32,
    /// Most bytes of user properties, tag and keys together. Default 16 KiB; 1 – 32,000.
    pub properties_bytes_max: u32,
    /// Most user properties of one message. Default 128; 1 – 1,024.
    pub properties_count_max: u32,
    /// Most messages in one receive answer. Default 32; 1 – 32.
    pub receive_batch_max: u32,
    /// Longest poll of a receive in ms. Default 20,000; 100 – 60,000.
    pub poll_ms_max: u64,
    /// Shortest invisible time of a receive without automatic renewal in ms. Default 10,000.
    pub invisible_ms_min: u64,
    /// Longest invisible time in ms. Default 12 h.
    pub invisible_ms_max: u64,
    /// Bytes of sends that wait for their commit, per broker group; beyond that, or beyond what the group gets through in
    /// about a second, sends are refused as busy. Default 64 MiB; 1 MiB – 4 GiB, at least twice the largest body.
    pub in_flight_bytes_max: u64,
    /// Bytes of the log per broker group that the disk does not have yet; beyond that calls are refused as busy. Default
    /// 32 MiB; 1 MiB – 4 GiB.
    pub unflushed_bytes_max: u64,
    /// Committed entries per broker group that wait for apply; beyond that calls are refused as busy. Their bytes count to
    /// `in_flight_bytes_max`. Default 256; 16 – 65,536.
    pub apply_lag_max: u64,
    /// Bytes per broker group and follower that are sent and not acknowledged, unless one entry alone is longer. Default 8
    /// MiB; 1 MiB – 1 GiB.
    pub follower_bytes_max: u64,
    /// ConsumeQueue files per broker group that are held open; others are opened when they are needed. Default 256; 16 –
    /// 65,536.
    pub queue_files_max: u32,
    /// CommitLog segments per broker group that are held open; others are opened when they are read. Default 256; 16 –
    /// 65,536.
    pub segment_files_max: u32,
    /// Files and sockets of the process, all together. What the files need is set aside, connections get the rest; a process
    /// that may open too few does not start. Default 0: as many as the system allows; else at least 512.
    pub open_files_max: u64,
    /// Receives that wait for a message, per process. Default 20,000.
    pub waiting_receives_max: u32,
    /// Bytes of answers to receives and pulls that clients have not read yet, per process; beyond them further ones are refused.
    /// Default 256 MiB; 32 MiB – 64 GiB.
    pub unread_bytes_max: u64,
    /// Connections to the client listener; the API listener takes a quarter as many (16 at least). Default 10,000.
    pub connections_max: u32,
    /// Clients that are remembered (soft state). Default 20,000.
    pub clients_max: u32,
    /// Longest wait for a leader within one call in ms; then a retryable error. Default 1,800; 0 – 10,000.
    pub leader_wait_ms_max: u64,
    /// Longest wait for one commit in ms; then the outcome is unknown. Default 1,900; 100 – 60,000.
    pub commit_wait_ms_max: u64,
    /// How far ahead the delivery time of a message may lie, in ms. Default 3,456,000,000 (40 days); 1,000 –
    /// 315,360,000,000 (10 years).
    pub delay_ms_max: u64,
    /// A producer is asked for the outcome of a transaction so long after its message was stored, in ms, unless the message
    /// says otherwise. Default 6,000; 100 – 3,600,000.
    pub transaction_check_after_ms: u64,
    /// Pause between two such checks in ms. Default 30,000; 100 – 3,600,000.
    pub transaction_check_interval_ms: u64,
    /// Checks, after which a transaction is given up. Default 15; 1 – 1,000.
    pub transaction_checks_max: u32,
    /// Age at which a transaction is given up although there were not so many producers to ask, in ms. Default 259,200,000
    /// (72 h); 1,000 – 31,536,000,000 (a year).
    pub transaction_age_ms_max: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            body_bytes_max: 4 << 20,
            properties_bytes_max: 16 << 10,
            properties_count_max: 128,
            receive_batch_max: 32,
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
            waiting_receives_max: 20_000,
            unread_bytes_max: 256 << 20,
            connections_max: 10_000,
            clients_max: 20_000,
            leader_wait_ms_max: 1_800,
            commit_wait_ms_max: 1_900,
            delay_ms_max: 40 * 86_400_000,
            transaction_check_after_ms: 6_000,
            transaction_check_interval_ms: 30_000,
            transaction_checks_max: 15,
            transaction_age_ms_max: 72 * 3_600_000,
        }
    }
}

impl Default for Config {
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
            auto_create_groups: false,
            join: false,
            name: NameSection::default(),
            broker: BrokerSection::default(),
            timers: TimersSection::default(),
            limits: Limits::default(),
            log: LogSection::default(),
            disk: DiskSection::default(),
            retention: RetentionSection::default(),
            tls: TlsSection::default(),
            consume: ConsumeSection::default(),
        }
    }
}

/// A setting that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("setting `{key}`: {problem}")]
pub struct ConfigError {
    /// Which one.
    pub key: String,
    /// What is wrong with it, with its value and the allowed range.
    pub problem: String,
}
