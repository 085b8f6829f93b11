//! Raft on the CommitLog: one [`RaftGroup`] per group that a process is a member of, for name servers and brokers.
//!
//! This crate handles frames, clocks and members; the meaning of a committed frame is behind [`Apply`]. It is the only
//! crate that depends on openraft, and it exposes no openraft types.

mod apply;
pub mod backup;
mod bootstrap;
mod capacity;
mod clock;
mod compat;
mod config;
mod context;
mod cpu_pressure;
mod election;
mod endpoint;
mod error;
mod fatal;
mod group;
mod health;
mod linger;
mod log;
mod membership;
mod network;
mod proposer;
mod read;
pub mod recovery;
mod replication;
mod sections;
mod server;
mod snapshot;
mod state_machine;
mod status;
#[cfg(feature = "testkit")]
pub mod testkit;
mod types;
mod view;
mod witness;

pub use apply::{
    Apply, ApplyDeps, CommittedFrame, Floor, FrameResults, MakeApply, RequiredLevel, RetentionFloor,
    encode_membership,
};
#[doc(hidden)]
pub use capacity::CapacityCheck as Room;
pub use capacity::{CapacityCheck, CapacityExceeded};
#[expect(deprecated, reason = "re-exports the alias")]
pub use compat::NoRoom;
pub use config::{
    Deps, GroupConfig, LATER_IDS, Limits, MAX_FRAME, MemberConfig, NodeId, Role, TimerProfile, Timers,
    TimersSection,
};
pub use error::{
    ApplyError, Fatal, IdentityMismatch, Lost, MemberError, ProposeError, ReadError, StartError,
    TransferError, exit_of_store,
};
pub use group::RaftGroup;
pub use group::admin::{FindGroup, MemberAdminApi, member_admin};
pub use group::witnesses::{WitnessHost, Witnesses};
pub use health::Quorum;
pub use membership::Added;
#[cfg(feature = "testkit")]
pub use network::faults::Faults;
pub use proposer::Proposed;
pub use sections::{GroupSection, MemberSection};
pub use server::connections::{Connection, PENDING_RESETS_MAX, connections};
pub use server::transport::Transport;
pub use view::{GroupState, GroupStatusView, LeaderInfo, Leadership, MemberView, TransferView};

/// Items that only the other crates of the workspace use. They are not API, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::clock::ClockReport;
}

/// Returns a log filter that shows `level` and above, without openraft's own lines.
///
/// openraft warns at every attempt to reach a member, and logs an error for each request that meets a clean shutdown. This
/// crate logs the failures that stop a group.
#[must_use]
pub fn log_filter(level: &str) -> String {
    format!("{level},openraft=off")
}
