//! Settings of a group and of its members: plain data, checked once at start.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mq_runtime::clock::Clock;
use mq_store::fs::FileSystem;
use serde::{Deserialize, Serialize};

use crate::error::{Fatal, StartError};

/// A member's id: 1 to n in list order at bootstrap, and [`LATER_IDS`] plus a log index for members added
/// later.
pub type NodeId = u64;

/// Members added after bootstrap have ids above this value.
pub const LATER_IDS: NodeId = 1_000;

/// A member's role in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Role {
    /// Votes, stores and serves.
    #[default]
    Data,
    /// Votes and stores the log's tail; never serves.
    Witness,
    /// Stores and applies, does not vote.
    Learner,
}

impl Role {
    /// Returns the name used in status output.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Witness => "witness",
            Self::Learner => "learner",
        }
    }
}

/// One member as the settings list it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConfig {
    /// 1…n in list order.
    pub id: NodeId,
    /// Node name.
    pub node: String,
    /// `host:port` that the other members connect to.
    pub raft_address: String,
    /// `host:port` of the API between nodes.
    pub api_address: String,
    /// `host:port` for clients; empty where there is none.
    pub client_address: String,
    /// Its role.
    pub role: Role,
}

/// Election and replication timers. Equal on all members of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timers {
    /// Interval between heartbeats.
    pub heartbeat: Duration,
    /// Shortest election timeout, also the timeout of heartbeat and vote requests: it must exceed the round trip.
    pub election_min: Duration,
    /// Longest election timeout, also the follower's lease.
    pub election_max: Duration,
    /// A leader without a quorum is alternately silent and active for this long, so that its followers can elect another.
    pub quorum_loss_probe: Duration,
    /// Backoff schedule for an unreachable member.
    pub backoff: &'static str,
    /// A snapshot transfer fails after this long without data or a progress event. After the disk ran full,
    /// snapshots are rejected for twice as long.
    pub transfer_silence: Duration,
    /// Idle timeout of a snapshot offered to another member. The offer expires after this long without a
    /// request, because it blocks retention.
    pub offer_unused: Duration,
}

impl Timers {
    /// Returns the defaults, for dedicated machines on a local network.
    #[must_use]
    pub fn lan() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(300),
            quorum_loss_probe: Duration::from_millis(600),
            backoff: "20ms 40ms 60ms 80ms 100ms 150ms ...200ms",
            transfer_silence: Duration::from_secs(30),
            offer_unused: Duration::from_secs(300),
        }
    }

    /// Returns timers for loaded two-core test machines.
    #[must_use]
    pub fn test() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            quorum_loss_probe: Duration::from_millis(1200),
            ..Self::lan()
        }
    }

    /// Returns timers for members in different regions, with round trips of up to 250 ms.
    #[must_use]
    pub fn wan() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(1000),
            election_max: Duration::from_millis(1500),
            quorum_loss_probe: Duration::from_millis(3000),
            backoff: "100ms 200ms ...1s",
            ..Self::lan()
        }
    }

    /// Returns how long an append stream waits for an acknowledgement before it is closed.
    pub(crate) fn append_stall(&self) -> Duration {
        (self.heartbeat * 4).max(Duration::from_millis(500))
    }
}

/// `[timers]` of a server's settings.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct TimersSection {
    /// `lan` (default; round trips of up to 100 ms), `wan` (up to 250 ms) or `test` (a whole cluster on one loaded machine).
    /// Equal on all members of a group.
    pub profile: TimerProfile,
}

impl TimersSection {
    /// Returns the timers of the selected profile.
    #[must_use]
    pub fn timers(&self) -> Timers {
        match self.profile {
            TimerProfile::Lan => Timers::lan(),
            TimerProfile::Test => Timers::test(),
            TimerProfile::Wan => Timers::wan(),
        }
    }
}

/// A preset of Raft timers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TimerProfile {
    /// Heartbeat 50 ms, election 150–300 ms.
    #[default]
    Lan,
    /// Slower timers for machines that run a whole cluster and its tests.
    Test,
    /// Heartbeat 250 ms, election 1–1.5 s.
    Wan,
}

/// Limits on a group's memory use and batch sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes proposed and not yet applied. Above this, proposals of the longest queue get `Busy`. Default 64 MiB.
    pub uncommitted_bytes: usize,
    /// Bytes appended locally and not yet flushed. Above this, `propose` returns `Busy`. Default 32 MiB.
    pub unflushed_bytes: u64,
    /// Committed entries that may wait for apply. Above this, `propose` returns `Busy`. Default 256.
    pub apply_lag: u64,
    /// Proposals that may be queued. Above this, the same happens. Default 16,384.
    pub waiting_calls: usize,
    /// A batch of this size is proposed even while two frames are in flight. Default 256 KiB.
    pub batch_bytes: usize,
    /// Like `batch_bytes`, in items. Default 512.
    pub batch_items: u32,
    /// Bytes of one read of the log for replication or apply. Default 1 MiB.
    pub read_bytes: usize,
    /// Unacknowledged append requests per follower. Default 4.
    pub append_window: usize,
    /// Bytes of unacknowledged append requests per follower, unless one request alone is longer. Default 8 MiB.
    pub follower_bytes: u64,
    /// Bytes of the newest entries kept in memory. Default 8 MiB.
    pub ring_bytes: usize,
    /// Segments of the log that are held open; others are opened when they are read. Default 256.
    pub open_segments: usize,
    /// Largest write batch of the log writer. A slow disk must finish one before it is considered hung.
    /// Default 4 MiB.
    pub write_batch_bytes: usize,
    /// Combined rate limit of the group's outgoing snapshots, which compete with replication. Default 64 MiB.
    pub snapshot_bytes_per_second: u64,
    /// Longer corrupt log ranges are repaired in chunks of about this size. Default 64 MiB.
    pub repair_bytes: u64,
    /// Highest feature level this member supports. Tests change it to act as an older or newer release.
    pub max_feature_level: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            uncommitted_bytes: 64 << 20,
            unflushed_bytes: 32 << 20,
            apply_lag: 256,
            waiting_calls: 16_384,
            batch_bytes: 256 << 10,
            batch_items: 512,
            read_bytes: 1 << 20,
            append_window: 4,
            follower_bytes: 8 << 20,
            ring_bytes: 8 << 20,
            open_segments: 256,
            write_batch_bytes: 4 << 20,
            snapshot_bytes_per_second: 64 << 20,
            repair_bytes: 64 << 20,
            max_feature_level: mq_protocol::feature_level::LATEST,
        }
    }
}

/// Settings of one group on this node.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// Cluster name.
    pub cluster: String,
    /// Group name, unique in the cluster.
    pub group: String,
    /// Name of this node; must be in `members`.
    pub node_name: String,
    /// All members at bootstrap, ids 1…n in list order, equal on all of them. On a node that is added later: at least the
    /// node itself, with its addresses.
    pub members: Vec<MemberConfig>,
    /// With an empty directory, skip bootstrap and wait to be added to an existing group.
    pub join: bool,
    /// Directory of the group.
    pub dir: PathBuf,
    /// Bytes of a log segment; a constant of the group once it is formed.
    pub segment_size: u64,
    /// Largest frame; a constant of the group once it is formed.
    pub frame_limit: u32,
    /// Timers.
    pub timers: Timers,
    /// Limits.
    pub limits: Limits,
}

impl GroupConfig {
    pub(crate) fn me(&self) -> Result<&MemberConfig, StartError> {
        self.members.iter().find(|m| m.node == self.node_name).ok_or_else(|| {
            StartError::Config(format!(
                "group {}: node {} is not in its member list [{}]",
                self.group,
                self.node_name,
                self.member_names().join(", ")
            ))
        })
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.me().is_ok_and(|me| me.role == Role::Witness)
    }

    pub(crate) fn member_names(&self) -> Vec<String> {
        self.members.iter().map(|m| m.node.clone()).collect()
    }

    pub(crate) fn validate(&self) -> Result<(), StartError> {
        let bad = |text: String| Err(StartError::Config(format!("group {}: {text}", self.group)));
        if self.group.is_empty() || self.group.contains(['/', '\0']) || self.group.starts_with('.') {
            return bad(format!("invalid group name {:?}", self.group));
        }
        if self.members.is_empty() {
            return bad("the member list is empty".into());
        }
        for (position, member) in self.members.iter().enumerate() {
            if member.id != position as u64 + 1 {
                return bad(format!(
                    "member {} has id {}, expected {}",
                    member.node,
                    member.id,
                    position + 1
                ));
            }
            if member.role == Role::Learner {
                return bad(format!("member {}: a learner cannot found a group; add it later", member.node));
            }
            if self.members[..position].iter().any(|m| m.node == member.node) {
                return bad(format!("member {} is listed twice", member.node));
            }
        }
        if !self.join {
            let roles: Vec<_> = self.members.iter().map(|member| member.role).collect();
            check_founders(&roles).or_else(bad)?;
        }
        if self.frame_limit < 4096 || self.frame_limit > MAX_FRAME {
            return bad(format!("frame limit {} is not in 4096..={MAX_FRAME}", self.frame_limit));
        }
        if self.segment_size < u64::from(self.frame_limit) || !self.segment_size.is_multiple_of(4096) {
            return bad(format!(
                "segment size {} must be a multiple of 4096 and at least the frame limit {}",
                self.segment_size, self.frame_limit
            ));
        }
        self.me().map(|_| ())
    }
}

/// Checks the roles of a group's founding members, in list order.
pub(crate) fn check_founders(roles: &[Role]) -> Result<(), String> {
    if roles.first() == Some(&Role::Witness) {
        return Err("the first member forms the group and must not be a witness".to_owned());
    }
    check_witnesses(roles.iter().filter(|role| **role == Role::Witness).count(), roles.len())
}

/// Checks that every quorum includes a data member.
pub(crate) fn check_witnesses(witnesses: usize, voters: usize) -> Result<(), String> {
    match voters / 2 {
        limit if witnesses > limit => {
            Err(format!("{witnesses} of {voters} voters would be witnesses; the limit is {limit}"))
        }
        _ => Ok(()),
    }
}

/// Largest configurable frame, bounded by the size of a message between nodes.
pub const MAX_FRAME: u32 = 8 << 20;

/// Dependencies that the process supplies to a group.
#[derive(Clone)]
pub struct Deps {
    /// The file system.
    pub fs: Arc<dyn FileSystem>,
    /// Wall and monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Source of UUIDs and store ids.
    pub random: mq_runtime::random::Random,
    /// Called once when the group stops with a fatal error.
    pub on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
}
