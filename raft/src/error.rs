//! Error types.

use mq_runtime::exit::Exit;
use mq_store::StoreError;
use thiserror::Error;

use crate::capacity::CapacityExceeded;
use crate::view::LeaderInfo;

/// A data directory or a peer has an unexpected identity.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{place}: {what} is {found:?}, expected {expected:?}")]
pub struct IdentityMismatch {
    /// The directory or peer.
    pub place: String,
    /// The field that differs: cluster, group, group UUID, node id, store id or members.
    pub what: &'static str,
    /// The value from the settings or the local identity.
    pub expected: String,
    /// The actual value.
    pub found: String,
}

/// A decoding error.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("malformed {0}")]
pub(crate) struct Malformed(pub String);

/// A group did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The settings are invalid.
    #[error("{0}")]
    Config(String),
    /// The data directory belongs to another cluster, group or node, or was wiped.
    #[error("{0}")]
    Identity(#[from] IdentityMismatch),
    /// Files cannot be read or written, or are corrupt.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The state machine failed to open.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// The transport does not listen, or already serves this group.
    #[error("{0}")]
    Transport(String),
    /// Raft failed to start.
    #[error("raft: {0}")]
    Raft(String),
}

impl StartError {
    /// Returns the process exit status for this error.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Config(_) | Self::Apply(ApplyError::FeatureLevel { .. }) => Exit::Config,
            Self::Identity(_) => Exit::Identity,
            Self::Store(error) | Self::Apply(ApplyError::Store(error)) => exit_of_store(error),
            Self::Apply(ApplyError::Other(_)) => Exit::Damage,
            Self::Transport(_) | Self::Raft(_) => Exit::Failed,
        }
    }
}

/// Returns the process exit status for a store error.
#[must_use]
pub fn exit_of_store(error: &StoreError) -> Exit {
    match error {
        StoreError::Corrupt { .. }
        | StoreError::Damaged { .. }
        | StoreError::StateDamaged { .. }
        | StoreError::Divergence { .. } => Exit::Damage,
        StoreError::Identity { .. } => Exit::Identity,
        StoreError::Locked { .. } => Exit::Config,
        _ => Exit::Disk,
    }
}

/// The state machine failed.
#[derive(Clone, Debug, Error)]
pub enum ApplyError {
    /// A storage error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The group is at a feature level that this build does not support.
    #[error(
        "the group is at feature level {level}, but this build supports only {supported}: upgrade this node"
    )]
    FeatureLevel {
        /// The group's level.
        level: u32,
        /// The highest level this build supports.
        supported: u32,
    },
    /// A bug or corruption; never a rejected command.
    #[error("{0}")]
    Other(String),
}

/// The group stopped permanently. The process decides whether to exit.
#[derive(Clone, Debug, Error)]
pub enum Fatal {
    /// A write or fsync failed; only a restart with recovery from disk is sound.
    #[error("group {group}: disk: {error}")]
    Disk {
        /// Name of the group.
        group: String,
        /// The failed operation.
        error: StoreError,
    },
    /// Recovery or apply found corrupt files.
    #[error("group {group}: corruption: {error}")]
    Damage {
        /// Name of the group.
        group: String,
        /// Description of the corruption.
        error: String,
    },
    /// This replica's log differs from the leader's where they must be equal.
    #[error("group {group}: replicas differ: {error}")]
    Divergence {
        /// Name of the group.
        group: String,
        /// Description of the difference.
        error: String,
    },
    /// This node's identity differs from the one its peers know.
    #[error("group {group}: {error}")]
    Identity {
        /// Name of the group.
        group: String,
        /// Description of the mismatch.
        error: String,
    },
    /// This build is too old for the group. The data is intact.
    #[error("group {group}: {error}")]
    Unsupported {
        /// Name of the group.
        group: String,
        /// The required and the supported level.
        error: String,
    },
    /// An internal invariant was violated.
    #[error("group {group}: {error}")]
    Internal {
        /// Name of the group.
        group: String,
        /// Description of the failure.
        error: String,
    },
}

impl Fatal {
    /// Returns the exit status for a process that has no other group.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Disk { .. } | Self::Internal { .. } => Exit::Disk,
            Self::Damage { .. } | Self::Divergence { .. } => Exit::Damage,
            Self::Identity { .. } => Exit::Identity,
            Self::Unsupported { .. } => Exit::Config,
        }
    }

    /// Returns the name of the group that stopped.
    #[must_use]
    pub fn group(&self) -> &str {
        match self {
            Self::Disk { group, .. }
            | Self::Damage { group, .. }
            | Self::Divergence { group, .. }
            | Self::Identity { group, .. }
            | Self::Unsupported { group, .. }
            | Self::Internal { group, .. } => group,
        }
    }

    pub(crate) fn from_store(group: &str, error: &StoreError) -> Self {
        let group = group.to_owned();
        match error {
            StoreError::Corrupt { .. } | StoreError::Damaged { .. } | StoreError::StateDamaged { .. } => {
                Self::Damage { group, error: error.to_string() }
            }
            StoreError::Divergence { .. } => Self::Divergence { group, error: error.to_string() },
            StoreError::Identity { .. } => Self::Identity { group, error: error.to_string() },
            _ => Self::Disk { group, error: error.clone() },
        }
    }

    pub(crate) fn from_apply(group: &str, error: &ApplyError) -> Self {
        match error {
            ApplyError::Store(e) => Self::from_store(group, e),
            ApplyError::FeatureLevel { .. } => {
                Self::Unsupported { group: group.to_owned(), error: error.to_string() }
            }
            ApplyError::Other(text) => Self::Damage { group: group.to_owned(), error: text.clone() },
        }
    }
}

/// The reason that a proposal's outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Lost {
    /// The deadline passed.
    #[error("deadline passed")]
    Deadline,
    /// The leader was deposed while the proposal was in flight.
    #[error("leadership was lost")]
    Discarded,
    /// The group stopped meanwhile.
    #[error("the node stopped")]
    Stopped,
}

/// A proposal was not acknowledged. Only after [`Self::Unknown`] may it still be stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// This node is not the leader of that term: nothing was proposed.
    #[error("not the leader of that term")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// The leader has no quorum: nothing was proposed.
    #[error("no majority")]
    NoQuorum,
    /// A load limit is exceeded: nothing was proposed.
    #[error("busy: {}", CapacityExceeded { what, value: *.value, limit: *.limit })]
    Busy {
        /// Name of the resource, or without a limit, the whole cause.
        what: &'static str,
        /// Its current value.
        value: u64,
        /// Its limit, or 0 if the cause is not a limit.
        limit: u64,
    },
    /// The items do not fit into one frame: nothing was proposed.
    #[error("{value} bytes do not fit into a frame of {limit}")]
    TooLarge {
        /// Bytes of the frame body.
        value: u64,
        /// Largest frame body.
        limit: u64,
    },
    /// The command needs a higher feature level: nothing was proposed.
    #[error(
        "this requires feature level {required}, the group is at {level}: run `mqadmin feature-level raise`"
    )]
    FeatureLevel {
        /// The level that introduced the command.
        required: u32,
        /// The group's level.
        level: u32,
    },
    /// No feature level declares the command: nothing was proposed.
    #[error("unknown command: kind {kind}, version {version}")]
    UnknownCommand {
        /// Item kind.
        kind: u8,
        /// Item version.
        version: u16,
    },
    /// It was proposed, and may still be stored.
    #[error("{0}, outcome unknown")]
    Unknown(Lost),
    /// The group stopped: nothing was proposed.
    #[error("stopped")]
    Stopped,
}

impl ProposeError {
    /// Returns whether the proposal can never appear in the log.
    #[must_use]
    pub fn certainly_not_stored(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::NoQuorum
            | Self::Busy { .. }
            | Self::TooLarge { .. }
            | Self::FeatureLevel { .. }
            | Self::UnknownCommand { .. }
            | Self::Stopped => true,
            Self::Unknown(_) => false,
        }
    }
}

/// A read barrier was not reached.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReadError {
    /// No leader is known, or it changed meanwhile.
    #[error("no leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// No quorum confirmed the leader.
    #[error("no majority")]
    NoQuorum,
    /// The deadline passed.
    #[error("deadline passed")]
    Deadline,
    /// The group stopped.
    #[error("stopped")]
    Stopped,
}

/// A leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransferError {
    /// This node is not the leader.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// No eligible target has the whole log.
    #[error("no member is caught up: {0}")]
    NoTarget(String),
    /// No new leader was elected before the deadline.
    #[error("deadline passed")]
    Deadline,
    /// The group stopped.
    #[error("stopped")]
    Stopped,
}

/// A membership change failed or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MemberError {
    /// This node is not a ready leader.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// The previous change has not finished.
    #[error("another membership change is in progress")]
    ChangeInProgress,
    /// No member has that id.
    #[error("node {id} is not a member")]
    NotMember {
        /// The requested id.
        id: u64,
    },
    /// The node is already a member.
    #[error("{node} is already a member, with id {id}")]
    IsMember {
        /// Name of the node.
        node: String,
        /// Its id.
        id: u64,
    },
    /// A member of that name is alive.
    #[error("the name {node} belongs to node {id} at {address}, which is alive")]
    NameInUse {
        /// Name of the node.
        node: String,
        /// The member.
        id: u64,
        /// Its address.
        address: String,
    },
    /// The group is full.
    #[error("{members} members, at most {limit} are allowed")]
    TooMany {
        /// Current number of members.
        members: usize,
        /// Maximum number of members.
        limit: usize,
    },
    /// The node to add is unreachable, has another identity or rejected the invitation.
    #[error("cannot add {node} at {address}: {why}")]
    NotInvited {
        /// Name of the node.
        node: String,
        /// Its Raft address.
        address: String,
        /// The reason.
        why: String,
    },
    /// The new address is unreachable or belongs to another node.
    #[error("cannot verify node {id} at {address}: {why}")]
    NotThatMember {
        /// The member.
        id: u64,
        /// The new address.
        address: String,
        /// The reason.
        why: String,
    },
    /// The member is already a voter.
    #[error("node {id} is already a voter")]
    IsVoter {
        /// The member.
        id: u64,
    },
    /// The member is already a learner.
    #[error("node {id} is a learner")]
    IsLearner {
        /// The member.
        id: u64,
    },
    /// The leader cannot demote or remove itself.
    #[error("node {id} is the leader: transfer leadership first")]
    Leads {
        /// The leader.
        id: u64,
    },
    /// A learner lags too far to be promoted, or a data member too far for another to leave a pair.
    #[error("node {id} is {behind} entries behind, at most {limit} are allowed; retry when it has caught up")]
    TargetBehind {
        /// The member.
        id: u64,
        /// Its lag in entries.
        behind: u64,
        /// The maximum lag.
        limit: u64,
    },
    /// The learner does not respond to heartbeats.
    #[error("node {id} is unresponsive")]
    TargetSilent {
        /// The member.
        id: u64,
    },
    /// The new voters would not have a responsive, caught-up quorum.
    #[error("membership change would lose quorum: {current} of {voters} voters caught up, need {needed}")]
    MajorityAtRisk {
        /// Voters that are responsive and caught up.
        current: usize,
        /// Voters after the step.
        voters: usize,
        /// Their quorum size.
        needed: usize,
    },
    /// The change was rejected for the given reason.
    #[error("{0}")]
    Refused(String),
    /// It was proposed, and the change may still be made.
    #[error("{0}, outcome unknown")]
    Unknown(Lost),
    /// The group stopped: nothing was proposed.
    #[error("stopped")]
    Stopped,
}

impl MemberError {
    /// Returns whether the failed request can never change the membership.
    #[must_use]
    pub fn certainly_not_changed(&self) -> bool {
        !matches!(self, Self::Unknown(_))
    }
}
