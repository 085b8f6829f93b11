//! Status types.

use std::collections::BTreeMap;

use mq_protocol::cluster as wire;
use mq_store::{LogIndex, LogOffset, Term};

use crate::config::{NodeId, Role};
use crate::health::Quorum;

/// A leader and its addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderInfo {
    /// Its id.
    pub id: NodeId,
    /// Its node name.
    pub node: String,
    /// Its API address between nodes.
    pub api_address: String,
    /// Its address for clients.
    pub client_address: String,
}

/// The current term and its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The newest term seen.
    pub term: Term,
    /// Its leader, when known and not a witness.
    pub leader: Option<LeaderInfo>,
    /// Whether this node is the leader.
    pub me: bool,
    /// Whether this node leads and has applied the first entry of its term. Only then may it deliver and
    /// propose.
    pub ready: bool,
}

/// A member's Raft state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GroupState {
    /// Bootstrap is not finished.
    #[default]
    Waiting,
    /// Follows a leader or waits for one.
    Follower,
    /// Is campaigning.
    Candidate,
    /// Leads.
    Leader,
    /// Receives the log without a vote.
    Learner,
    /// Has stopped permanently.
    Stopped,
}

impl GroupState {
    /// Returns the name used in status output.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Learner => "learner",
            Self::Stopped => "stopped",
        }
    }
}

/// A member and its replication progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberView {
    /// Its id.
    pub id: NodeId,
    /// Its node name.
    pub node: String,
    /// `host:port` of its Raft port.
    pub raft_address: String,
    /// `host:port` of its API port.
    pub api_address: String,
    /// `host:port` for clients.
    pub client_address: String,
    /// Its role.
    pub role: Role,
    /// Whether it is a voter.
    pub voter: bool,
    /// Its match index; on the leader only.
    pub matched: Option<LogIndex>,
    /// Bytes sent there and not acknowledged yet; on the leader only.
    pub in_flight_bytes: u64,
}

/// The status of a group on this node.
#[derive(Clone, Debug, Default)]
pub struct GroupStatusView {
    /// Name of the group.
    pub group: String,
    /// Its UUID; empty while it has none.
    pub group_uuid: String,
    /// This member.
    pub node_id: NodeId,
    /// Its Raft state.
    pub state: GroupState,
    /// The condition that it waits for; empty unless waiting.
    pub waiting_for: String,
    /// The fatal error that stopped the group, if any; otherwise empty.
    pub stopped_by: String,
    /// Newest term seen.
    pub term: Term,
    /// Leader of that term.
    pub leader: Option<LeaderInfo>,
    /// The leader is this node and has applied its own term's first entry.
    pub leader_ready: bool,
    /// Last entry in the log here.
    pub last: Option<LogIndex>,
    /// Last entry known to be committed.
    pub committed: Option<LogIndex>,
    /// Last entry applied here.
    pub applied: Option<LogIndex>,
    /// Last entry flushed here.
    pub flushed: Option<LogIndex>,
    /// Physical offset of the log's first byte.
    pub log_start: LogOffset,
    /// Physical offset of the end of the log.
    pub log_end: LogOffset,
    /// Members by id.
    pub members: Vec<MemberView>,
    /// Bytes proposed here and not applied yet.
    pub uncommitted_bytes: u64,
    /// The limit on `uncommitted_bytes`.
    pub uncommitted_bytes_max: u64,
    /// Snapshot transfers to or from this member.
    pub transfers: Vec<TransferView>,
    /// Bytes appended locally and not yet flushed.
    pub unflushed_bytes: u64,
    /// The group's committed feature level.
    pub feature_level: u32,
    /// The highest feature level this node supports.
    pub max_feature_level: u32,
    /// Whether this member is in contact with a quorum.
    pub quorum: Quorum,
    /// The peers that this member cannot reach, each with the reason.
    pub unreachable: BTreeMap<NodeId, String>,
}

/// A snapshot transfer in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferView {
    /// Whether this member is the receiver.
    pub incoming: bool,
    /// The member at the other end.
    pub peer: NodeId,
    /// Bytes transferred in this attempt.
    pub done: u64,
    /// Total bytes to transfer in this attempt; 0 until known.
    pub of: u64,
}

impl MemberView {
    /// Returns whether it is a witness, which serves no requests.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.role == Role::Witness
    }

    /// Converts to the message for administrators and name servers.
    #[must_use]
    pub fn to_wire(&self) -> wire::MemberStatus {
        wire::MemberStatus {
            node_id: self.id,
            node: self.node.clone(),
            raft_address: self.raft_address.clone(),
            api_address: self.api_address.clone(),
            client_address: self.client_address.clone(),
            role: self.role.as_str().to_owned(),
            voter: self.voter,
            matched_index: self.matched.map(|index| index.0),
        }
    }
}

impl GroupStatusView {
    /// Returns the members that store messages and serve requests: all but the witnesses.
    #[doc(hidden)]
    pub fn data_members(&self) -> impl Iterator<Item = &MemberView> {
        self.members.iter().filter(|member| !member.is_witness())
    }

    /// Describes how the configured Raft, API and client addresses of `node` differ from the stored membership, which wins.
    #[must_use]
    pub fn address_warning(&self, node: &str, configured: [&str; 3]) -> Option<String> {
        let member = self.members.iter().rfind(|member| member.node == node)?;
        let stored = [&member.raft_address, &member.api_address, &member.client_address];
        let (configured, stored) = configured
            .into_iter()
            .zip(stored)
            .find(|(configured, stored)| configured != stored && !configured.ends_with(":0"))?;
        Some(format!(
            "{} still has {stored} for this node instead of the configured {configured}; apply the change with \
             `mqadmin updateMemberAddress`",
            self.group
        ))
    }

    /// Returns why this member is not ready to serve, or `None` if it is.
    #[must_use]
    pub fn not_ready(&self) -> Option<&str> {
        [self.stopped_by.as_str(), self.waiting_for.as_str()]
            .into_iter()
            .find(|reason| !reason.is_empty())
            .or(self.quorum.problem())
    }

    /// Returns the leader's node name while this member is in contact with a quorum.
    #[must_use]
    pub fn confirmed_leader(&self) -> Option<String> {
        self.leader.as_ref().filter(|_| self.quorum == Quorum::Reached).map(|leader| leader.node.clone())
    }

    /// Converts to the message for administrators.
    #[must_use]
    pub fn into_wire(self) -> wire::GroupStatus {
        let index = |index: Option<LogIndex>| index.map_or(0, |index| index.0);
        let snapshots = self.transfers.iter().filter(|transfer| !transfer.incoming).map(|transfer| {
            wire::SnapshotProgress {
                node_id: transfer.peer,
                copied_bytes: transfer.done,
                total_bytes: transfer.of,
            }
        });
        wire::GroupStatus {
            snapshots: snapshots.collect(),
            members: self.members.iter().map(MemberView::to_wire).collect(),
            group: self.group,
            group_uuid: self.group_uuid,
            node_id: self.node_id,
            state: self.state.as_str().to_owned(),
            waiting_for: if self.stopped_by.is_empty() { self.waiting_for } else { self.stopped_by },
            term: self.term.0,
            leader_id: self.leader.map_or(0, |leader| leader.id),
            last_index: index(self.last),
            committed_index: index(self.committed),
            applied_index: index(self.applied),
            flushed_index: index(self.flushed),
            log_start: self.log_start.0,
            log_end: self.log_end.0,
            leader_ready: self.leader_ready,
            feature_level: self.feature_level,
            max_feature_level: self.max_feature_level,
            unavailable: self.quorum.problem().unwrap_or_default().to_owned(),
            unreachable: self
                .unreachable
                .into_iter()
                .map(|(node_id, reason)| wire::UnreachablePeer { node_id, reason })
                .collect(),
            ..wire::GroupStatus::default()
        }
    }
}
