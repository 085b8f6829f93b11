//! The name server: a replicated registry of broker groups, their leaders and their topics, plus a key-value
//! store and the cluster's users.
//!
//! It knows nothing about messages or queue contents, and talks to brokers only through `mq-protocol`.
//!
//! A broker's report is validated and forwarded to the leader (`api::report`), proposed (`node`), and applied
//! on every member ([`state_machine`]) to the [`route_table`]. Queries read [`name_state`].

pub mod acl;
mod api;
mod background;
pub mod command;
mod compat;
mod config;
mod contact;
mod disk;
pub mod dump;
mod error;
pub mod kv;
mod liveness;
mod metrics;
pub mod name_state;
mod node;
pub mod recovery;
pub mod restore;
mod route_changes;
pub mod route_table;
mod server;
pub mod state_machine;
mod sweep;

#[expect(deprecated, reason = "re-exports a deprecated alias")]
pub use compat::Unusable;
pub use config::{
    Config, InvalidSetting, Limits, LogSection, LoggingSection, MemberSection, NameSection, TimerProfile,
    TimersSection, offline,
};
pub use mq_node::Deps;
pub use server::{NameServer, StartError};

/// Items for `mqnamesrv`, which are not API.
#[doc(hidden)]
pub mod internal {
    pub use crate::config::full::FullConfig;
}
