//! Raft fitted to our log, network and state: one [`RaftGroup`] per group that a process takes part in, used by name
//! servers and brokers alike.
//!
//! Knows bodies, counts, clocks, members. Does not know topics, queues, messages or routes: what a committed frame
//! means is behind [`Apply`]. The only crate that names openraft, none of whose types leave it.

mod apply;
mod bootstrap;
mod capacity;
mod clock;
mod config;
mod context;
mod election;
mod error;
mod fatal;
mod group;
mod health;
mod log;
mod membership;
mod network;
mod proposer;
mod read;
mod responder;
mod snapshot;
mod state_machine;
mod status;
#[cfg(feature = "testkit")]
pub mod testkit;
mod types;
mod uncommitted;
mod view;

pub use apply::{
    Apply, ApplyDeps, CommittedFrame, Floor, FrameResults, MakeApply, RequiredLevel, RetentionFloor,
    encode_membership,
};
pub use capacity::{NoRoom, Room};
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
pub use health::Quorum;
pub use membership::Added;
pub use network::connections::{Connection, PENDING_RESETS_MAX, connections};
#[cfg(feature = "testkit")]
pub use network::faults::Faults;
pub use network::transport::Transport;
pub use proposer::Proposed;
pub use view::{GroupState, GroupStatusView, LeaderInfo, Leadership, MemberView, TransferView};

/// Returns a log filter that shows `level` and above, without openraft's own lines.
///
/// openraft warns at every attempt to reach a member, and logs an error for each request that meets a clean shutdown. This
/// crate logs the failures that stop a group.
#[must_use]
pub fn log_filter(level: &str) -> String {
    format!("{level},openraft=off")
}
